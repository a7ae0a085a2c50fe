//! Compresses values with zstd, one value at a time.
//!
//! The result depends only on the value, so replicas store equal records and can rebuild each
//! other's damaged leaves. A value never refers to another version of its key: a read would then
//! need several lookups, and a compaction would have to rewrite the versions that it keeps.
//!
//! `dictionary.txt` holds strings that most Kubernetes objects contain, which helps small objects
//! most. It is part of the store format, and must never change.

mod command;

pub use command::Compressor;

use crate::types::limits::COMPRESSED_VALUE_BYTES_MIN;
use std::cell::RefCell;
use zstd::zstd_safe::{CCtx, CDict, DCtx, DDict};

const DICTIONARY: &[u8] = include_bytes!("dictionary.txt");
/// The zstd compression level. It is the fastest regular level, because a write waits for it.
const LEVEL: i32 = 1;
/// The level for values shorter than `SHORT_BYTES`. It omits Huffman coding, because building the
/// code table would take most of the time spent on such a value.
const SHORT_LEVEL: i32 = -1;
const SHORT_BYTES: usize = 1024;
/// Longer values are not compressed. This bounds what a stored record can make a reader allocate.
pub(super) const VALUE_BYTES_MAX: usize = 16 << 20;
/// A value is stored compressed only if that saves at least `1 / SAVING_DIVISOR` of its length.
const SAVING_DIVISOR: usize = 8;
/// Number of bytes that `looks_random` samples from a value. The value counts as random if the
/// sample has at least `RANDOM_DISTINCT_MIN` distinct bytes. A 128-byte sample of random data has
/// about 101 distinct bytes, and one of text has fewer than 60.
const SAMPLE_BYTES: usize = 128;
const RANDOM_DISTINCT_MIN: u32 = 90;

// zstd's working memory. It is expensive to set up, and does not affect the results.
thread_local! {
    static COMPRESSOR: RefCell<(CCtx<'static>, [CDict<'static>; 2])> = RefCell::new((
        CCtx::create(),
        [SHORT_LEVEL, LEVEL].map(|level| CDict::create(DICTIONARY, level)),
    ));
    static DECOMPRESSOR: RefCell<(DCtx<'static>, DDict<'static>)> =
        RefCell::new((DCtx::create(), DDict::create(DICTIONARY)));
}

/// Returns `value` as a zstd frame, or `None` if it should be stored as it is.
pub(super) fn compress(value: &[u8]) -> Option<Vec<u8>> {
    if !(COMPRESSED_VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) || looks_random(value)
    {
        return None;
    }
    let mut frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(value.len()));
    COMPRESSOR
        .with_borrow_mut(|(context, [short, long])| {
            let dictionary = if value.len() < SHORT_BYTES { short } else { long };
            context.compress_using_cdict(&mut frame, value, dictionary)
        })
        .ok()?;
    (frame.len() <= value.len() - value.len() / SAVING_DIVISOR).then_some(frame)
}

/// Returns the value in `frame`, or `None` if that is not a valid frame of exactly `len` bytes.
pub(super) fn decompress(frame: &[u8], len: usize) -> Option<Vec<u8>> {
    if len > VALUE_BYTES_MAX {
        return None;
    }
    let mut value = Vec::with_capacity(len);
    let written = DECOMPRESSOR.with_borrow_mut(|(context, dictionary)| {
        context.decompress_using_ddict(&mut value, frame, dictionary)
    });
    (written == Ok(len)).then_some(value)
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

    #[test]
    fn text_is_compressed_and_comes_back() {
        let value = "key: value\n".repeat(100).into_bytes();
        let frame = compress(&value).unwrap();
        assert!(frame.len() < 100);
        assert_eq!(decompress(&frame, value.len()), Some(value));
    }

    #[test]
    fn short_random_and_huge_values_are_left_alone() {
        let mut prng = Prng::new(1);
        for len in (COMPRESSED_VALUE_BYTES_MIN..20_000).step_by(997) {
            let random: Vec<u8> = (0..len).map(|_| prng.below(256) as u8).collect();
            assert!(looks_random(&random), "{len} bytes");
            assert_eq!(compress(incompressible_text(len * 9).as_bytes()), None);
        }
        assert_eq!(compress(&[0; COMPRESSED_VALUE_BYTES_MIN - 1]), None);
        assert_eq!(compress(&vec![0; VALUE_BYTES_MAX + 1]), None);
    }

    #[test]
    fn a_frame_must_have_the_recorded_length() {
        let frame = compress(&[7; 1000]).unwrap();
        for len in [0, 999, 1001, VALUE_BYTES_MAX + 1, usize::MAX] {
            assert_eq!(decompress(&frame, len), None);
        }
        for end in 0..frame.len() {
            assert_eq!(decompress(&frame[..end], 1000), None);
        }
    }
}
