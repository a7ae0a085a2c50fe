//! Framing for byte streams: each payload is preceded by its length and checksum.
//!
//! ```text
//! 0        4        8
//! +--------+--------+-------------------+
//! | length | crc32  | payload           |   both u32, little-endian; crc32 of the payload
//! +--------+--------+-------------------+
//! ```
//! An empty payload is invalid, because otherwise a run of zeros would parse as valid frames.
//!
//! The checksum can be verified only once `length` bytes have arrived, so a damaged length would
//! stall the stream. A *guarded* frame is therefore preceded by the complement of its length. The
//! complement has its top bit set and no valid length has, so a reader accepts both forms.

use super::checksum::crc32;
use super::reader::DecodeError;
use bytes::{Buf, Bytes, BytesMut};

/// Size of a frame's header: the length and the checksum.
pub const FRAME_HEADER_BYTES: usize = 8;

const GUARD_BYTES: usize = 4;

/// The form in which frames are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Plain,
    /// Only for a reader that supports cluster version 3.
    Guarded,
}

impl Framing {
    /// Like `begin_frame`, for this form.
    pub fn begin(self, out: &mut BytesMut) -> usize {
        if self == Framing::Guarded {
            out.extend_from_slice(&[0; GUARD_BYTES]);
        }
        begin_frame(out)
    }

    /// Like `end_frame`, for this form.
    pub fn end(self, out: &mut BytesMut, start: usize) {
        end_frame(out, start);
        if self == Framing::Guarded {
            (start..start + GUARD_BYTES).for_each(|at| out[at - GUARD_BYTES] = !out[at]);
        }
    }
}

/// Splits `buf` into the first frame's guard, which is empty for a plain frame, and the rest.
fn split_guard(buf: &[u8]) -> (&[u8], &[u8]) {
    let is_guarded = buf.get(GUARD_BYTES - 1).is_some_and(|byte| byte & 0x80 != 0);
    buf.split_at(if is_guarded { GUARD_BYTES } else { 0 })
}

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
    let (guard, rest) = split_guard(buf);
    if guard.iter().zip(rest).any(|(guard, length)| *guard != !length) {
        return Err(DecodeError { what: "a frame length that matches its guard", offset: 0 });
    }
    let Some(header) = rest.first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
    let [l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    let crc = u32::from_le_bytes([c0, c1, c2, c3]);
    if len == 0 || len > bytes_max {
        return Err(DecodeError { what: "a frame length within the limit", offset: 0 });
    }
    if rest.len() < FRAME_HEADER_BYTES + len {
        return Ok(None);
    }
    buf.advance(guard.len() + FRAME_HEADER_BYTES);
    let payload = buf.split_to(len).freeze();
    if crc32(&payload) != crc {
        return Err(DecodeError { what: "a frame payload that matches its checksum", offset: 4 });
    }
    Ok(Some(payload))
}

/// Returns how many bytes the first frame in `buf` still lacks, so that the caller can reserve
/// capacity. Returns 0 if the frame is complete or its header is incomplete.
pub fn frame_bytes_missing(buf: &[u8]) -> usize {
    let (_, buf) = split_guard(buf);
    let Some([l0, l1, l2, l3, ..]) = buf.first_chunk::<FRAME_HEADER_BYTES>() else { return 0 };
    let len = u32::from_le_bytes([*l0, *l1, *l2, *l3]) as usize;
    (FRAME_HEADER_BYTES + len).saturating_sub(buf.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::limits::FRAME_BYTES_MAX;

    #[test]
    fn any_flipped_bit_in_a_guarded_frame_is_detected_without_further_bytes() {
        let mut frame = BytesMut::new();
        let start = Framing::Guarded.begin(&mut frame);
        frame.extend_from_slice(b"payload");
        Framing::Guarded.end(&mut frame, start);
        assert_eq!(&frame[..], b"\xf8\xff\xff\xff\x07\0\0\0\x15\x6a\x2c\x42payload");
        for len in 0..frame.len() {
            assert_eq!(split_frame(&mut frame[..len].into(), FRAME_BYTES_MAX), Ok(None));
        }
        for bit in 0..8 * frame.len() {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(split_frame(&mut damaged, FRAME_BYTES_MAX).is_err(), "bit {bit}");
        }
        assert_eq!(split_frame(&mut frame, FRAME_BYTES_MAX), Ok(Some("payload".into())));
        assert!(frame.is_empty());
    }
}
