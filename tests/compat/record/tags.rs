//! Finds the bytes that a release's decoders accept at each position of the samples.

use super::codec::{complete, decode, encode, hex};
use bytes::Bytes;
use std::collections::BTreeSet;

/// A byte that may have more values than this is taken for a number, not for a tag.
const TAG_VALUES_MAX: usize = 32;

/// Reads the files of tests/compat/wire/ from standard input. Checks their samples against the
/// release's codec, and prints the `next` lines that they lack.
pub fn print() {
    let known: BTreeSet<String> = std::io::stdin().lines().map(Result::unwrap).collect();
    let mut prefixes = BTreeSet::new();
    for line in &known {
        let words: Vec<&str> = line.split([' ', '(']).collect();
        let ["sample", _, digits, decoder, ..] = words[..] else { continue };
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let bytes: Bytes = (0..digits.len()).step_by(2).map(byte).collect();
        assert_eq!(encode(&decode(decoder, &bytes).expect(line)), bytes);
        if decoder != "Frame" {
            let prefix = |end| (decoder, bytes.slice(..end), end == bytes.len());
            prefixes.extend((0..=bytes.len()).map(prefix));
        }
    }
    for (decoder, prefix, is_whole) in prefixes {
        let accepted = (0..=u8::MAX).filter(|next| complete(decoder, &prefix, *next).is_some());
        let accepted: Vec<u8> = accepted.take(TAG_VALUES_MAX + 1).collect();
        let is_tag = accepted.len() <= TAG_VALUES_MAX && (is_whole || !accepted.is_empty());
        let line = format!("next {decoder} [{}] [{}]", hex(&prefix), hex(&accepted));
        if is_tag && !known.contains(&line) {
            println!("{line}");
        }
    }
}
