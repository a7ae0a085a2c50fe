//! The frames of cluster version 6.
//!
//! ```text
//! LZ4_TAG (1) │ CRC-32C of the value (4, little endian) │ one LZ4 block
//! ```
//!
//! With the checksum, `HashKV` need not decompress the value.

use super::DICTIONARY;
use crate::types::compressed::LZ4_TAG;
use lz4_flex::block;

const HEADER_BYTES: usize = 5;
/// A longer value does without the dictionary, which would save it nothing and halve the speed.
const DICTIONARY_VALUE_BYTES_MAX: usize = 32 << 10;

pub(super) fn compress(value: &[u8]) -> Option<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES + block::get_maximum_output_size(value.len())];
    let (header, rest) = frame.split_at_mut(HEADER_BYTES);
    header[0] = LZ4_TAG;
    header[1..].copy_from_slice(&crc32c::crc32c(value).to_le_bytes());

    let written = match value.len() <= DICTIONARY_VALUE_BYTES_MAX {
        true => block::compress_into_with_dict(value, rest, DICTIONARY),
        false => block::compress_into(value, rest),
    };
    frame.truncate(HEADER_BYTES + written.ok()?);
    Some(frame)
}

/// Returns the checksum and the block, or `None` if this is no LZ4 frame.
pub(super) fn split(frame: &[u8]) -> Option<(u32, &[u8])> {
    let (crc, block) = frame.strip_prefix(&[LZ4_TAG])?.split_first_chunk()?;
    Some((u32::from_le_bytes(*crc), block))
}

/// Returns the number of bytes that it has written to `value`, which must have the original length.
pub(super) fn decompress(frame: &[u8], value: &mut [u8]) -> Option<usize> {
    let (_, compressed) = split(frame)?;
    match value.len() <= DICTIONARY_VALUE_BYTES_MAX {
        true => block::decompress_into_with_dict(compressed, value, DICTIONARY).ok(),
        false => block::decompress_into(compressed, value).ok(),
    }
}
