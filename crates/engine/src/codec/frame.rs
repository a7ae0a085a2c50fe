//! Framing for byte streams: each payload is preceded by its length and checksum.
//!
//! ```text
//! 0        4        8
//! +--------+--------+-------------------+
//! | length | crc32  | payload           |   both u32, little-endian; crc32 of the payload
//! +--------+--------+-------------------+
//! ```
//! An empty payload is invalid, because otherwise a run of zeros would parse as valid frames.

use super::checksum::crc32;
use super::reader::DecodeError;
use bytes::{Buf, Bytes, BytesMut};

/// Size of a frame's header: the length and the checksum.
pub const FRAME_HEADER_BYTES: usize = 8;

/// Appends a frame that contains an already encoded payload.
pub fn put_frame(out: &mut BytesMut, payload: &[u8]) {
    let start = begin_frame(out);
    out.extend_from_slice(payload);
    end_frame(out, start);
}

/// Appends a blank header and returns its offset. Everything appended until `end_frame` is the
/// payload.
pub fn begin_frame(out: &mut BytesMut) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    start
}

/// Fills in the header of the frame that begins at `start`.
pub fn end_frame(out: &mut BytesMut, start: usize) {
    let payload = &out[start + FRAME_HEADER_BYTES..];
    assert!(!payload.is_empty(), "an empty frame");
    let len = u32::try_from(payload.len()).expect("frames are bounded far below 4 GiB");
    let crc = crc32(payload);
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Removes the first frame from `buf` and returns its payload, or `None` if more bytes are needed.
/// After an error, the rest of the stream cannot be parsed.
pub fn split_frame(buf: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, DecodeError> {
    let Some(header) = buf.first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
    let [l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    let crc = u32::from_le_bytes([c0, c1, c2, c3]);
    if len == 0 || len > bytes_max {
        return Err(DecodeError { what: "a frame length within the limit", offset: 0 });
    }
    if buf.len() < FRAME_HEADER_BYTES + len {
        return Ok(None);
    }
    buf.advance(FRAME_HEADER_BYTES);
    let payload = buf.split_to(len).freeze();
    if crc32(&payload) != crc {
        return Err(DecodeError { what: "a frame payload that matches its checksum", offset: 4 });
    }
    Ok(Some(payload))
}

/// Returns how many bytes the first frame in `buf` still lacks, so that the caller can reserve
/// capacity. Returns 0 if the frame is complete or its header is incomplete.
pub fn frame_bytes_missing(buf: &[u8]) -> usize {
    let Some([l0, l1, l2, l3, ..]) = buf.first_chunk::<FRAME_HEADER_BYTES>() else { return 0 };
    let len = u32::from_le_bytes([*l0, *l1, *l2, *l3]) as usize;
    (FRAME_HEADER_BYTES + len).saturating_sub(buf.len())
}
