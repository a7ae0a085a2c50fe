//! Compresses values, one at a time, into *frames*.
//!
//! The result depends only on the value and the codec, so replicas store equal records and can rebuild each
//! other's damaged leaves. A value never refers to another version of its key: a read would then
//! need several lookups, and a compaction would have to rewrite the versions that it keeps.
//!
//! `dictionary.txt` holds strings that most Kubernetes objects contain, which helps small objects
//! most. It is part of the store format, and must never change.

mod command;
mod lz4;
mod zstd;

pub use command::Compressor;

use crate::types::compressed::LZ4_TAG;
use crate::types::limits::COMPRESSED_VALUE_BYTES_MIN;
use quorate_engine::types::version::ClusterVersion;

const DICTIONARY: &[u8] = include_bytes!("dictionary.txt");
/// Longer values are not compressed. This bounds what a stored record can make a reader allocate.
pub(super) const VALUE_BYTES_MAX: usize = 16 << 20;
/// A value is stored compressed only if that saves at least `1 / SAVING_DIVISOR` of its length.
const SAVING_DIVISOR: usize = 8;
/// Number of bytes that `looks_random` samples from a value. The value counts as random if the
/// sample has at least `RANDOM_DISTINCT_MIN` distinct bytes. A 128-byte sample of random data has
/// about 101 distinct bytes, and one of text has fewer than 60.
const SAMPLE_BYTES: usize = 128;
const RANDOM_DISTINCT_MIN: u32 = 90;

/// How new values are compressed. Every frame names its own codec, so the two can be mixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Codec {
    /// The only one that releases before 0.6 can read.
    Zstd,
    /// Saves less, but a list spends a fifth as long on each value (docs/internals/compression.md).
    Lz4,
}

impl Codec {
    /// Returns the best codec that every member can read at `version`.
    pub fn of(version: ClusterVersion) -> Codec {
        if version >= ClusterVersion::V6 { Codec::Lz4 } else { Codec::Zstd }
    }

    /// Returns `value` as a frame, or `None` if it should be stored as it is.
    pub(super) fn compress(self, value: &[u8]) -> Option<Vec<u8>> {
        if !is_worth_trying(value) {
            return None;
        }

        let frame = match self {
            Codec::Zstd => zstd::compress(value)?,
            Codec::Lz4 => lz4::compress(value)?,
        };
        (frame.len() <= value.len() - value.len() / SAVING_DIVISOR).then_some(frame)
    }
}

/// A compressed value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    bytes: &'a [u8],
    value_len: usize,
}

impl<'a> Frame<'a> {
    /// Returns `None` if no frame can hold a value of that length.
    pub fn new(bytes: &'a [u8], value_len: usize) -> Option<Frame<'a>> {
        (value_len <= VALUE_BYTES_MAX).then_some(Frame { bytes, value_len })
    }

    pub fn value_len(&self) -> usize {
        self.value_len
    }

    pub fn codec(&self) -> Codec {
        if self.bytes.starts_with(&[LZ4_TAG]) { Codec::Lz4 } else { Codec::Zstd }
    }

    /// Returns the value's CRC-32C, if the frame states it.
    pub fn stated_crc(&self) -> Option<u32> {
        lz4::split(self.bytes).map(|(crc, _)| crc)
    }

    /// Appends the value to `out`. Returns `None` unless the frame holds exactly `value_len` bytes.
    pub fn decompress_into(&self, out: &mut Vec<u8>) -> Option<()> {
        let start = out.len();
        out.resize(start + self.value_len, 0);

        let written = match self.codec() {
            Codec::Zstd => zstd::decompress(self.bytes, &mut out[start..]),
            Codec::Lz4 => lz4::decompress(self.bytes, &mut out[start..]),
        };
        (written? == self.value_len).then_some(())
    }

    pub fn decompress(&self) -> Option<Vec<u8>> {
        let mut value = Vec::with_capacity(self.value_len);
        self.decompress_into(&mut value).map(|()| value)
    }
}

/// Returns whether `value` has a suitable length, and does not look random.
pub(crate) fn is_worth_trying(value: &[u8]) -> bool {
    (COMPRESSED_VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) && !looks_random(value)
}

/// Recognizes encrypted and already compressed values from a sample, which costs far less than an
/// attempt to compress them.
fn looks_random(value: &[u8]) -> bool {
    let mut seen = [0_u64; 4];
    for i in 0..SAMPLE_BYTES {
        let byte = value[i * value.len() / SAMPLE_BYTES];
        seen[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }
    seen.iter().map(|word| word.count_ones()).sum::<u32>() >= RANDOM_DISTINCT_MIN
}

/// Returns text of exactly `len` bytes that is stored uncompressed, for tests that must fill a
/// quota or a disk. It starts with a letter and contains no NUL, so it can be a program's argument.
#[cfg(any(test, feature = "inside"))]
pub fn incompressible_text(len: usize) -> String {
    let (mut prng, mut text) = (quorate_raft::types::prng::Prng::new(len as u64), String::new());
    while text.len() < len {
        let end = if text.len() + 2 <= len && prng.chance(1, 6) { 0x800 } else { 0x80 };
        let random = char::from_u32(prng.between(1, end - 1) as u32).expect("below the surrogates");
        text.push(if text.is_empty() { 'v' } else { random });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_raft::types::prng::Prng;

    #[test]
    fn the_dictionary_never_changes() {
        assert_eq!(crc32fast::hash(DICTIONARY), 0xf769134e);
    }

    const CODECS: [Codec; 2] = [Codec::Zstd, Codec::Lz4];

    fn decompress(frame: &[u8], value_len: usize) -> Option<Vec<u8>> {
        Frame::new(frame, value_len)?.decompress()
    }

    #[test]
    fn text_is_compressed_and_comes_back() {
        // The longer one does without the dictionary in LZ4.
        for (codec, lines) in CODECS.into_iter().flat_map(|codec| [(codec, 100), (codec, 5_000)]) {
            let value = "key: value\n".repeat(lines).into_bytes();
            let frame = codec.compress(&value).unwrap();
            assert!(frame.len() < lines);
            assert_eq!(decompress(&frame, value.len()), Some(value));
        }
    }

    #[test]
    fn short_random_and_huge_values_are_left_alone() {
        let mut prng = Prng::new(1);
        for codec in CODECS {
            for len in (COMPRESSED_VALUE_BYTES_MIN..20_000).step_by(997) {
                let random: Vec<u8> = (0..len).map(|_| prng.below(256) as u8).collect();
                assert!(looks_random(&random), "{len} bytes");
                assert_eq!(codec.compress(incompressible_text(len * 9).as_bytes()), None);
            }
            assert_eq!(codec.compress(&[0; COMPRESSED_VALUE_BYTES_MIN - 1]), None);
            assert_eq!(codec.compress(&vec![0; VALUE_BYTES_MAX + 1]), None);
        }
    }

    #[test]
    fn a_frame_must_have_the_recorded_length() {
        for frame in CODECS.map(|codec| codec.compress(&[7; 1000]).unwrap()) {
            for len in [0, 999, 1001, VALUE_BYTES_MAX + 1, usize::MAX] {
                assert_eq!(decompress(&frame, len), None);
            }
            for end in 0..frame.len() {
                assert_eq!(decompress(&frame[..end], 1000), None);
            }
        }
    }
}
