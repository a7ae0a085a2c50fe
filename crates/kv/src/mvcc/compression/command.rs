//! Compresses a write's values once, before it is proposed, instead of on every replica.

use super::{Codec, Frame};
use crate::types::Command;
use crate::types::compressed::LoggedValue;
use crate::types::limits::COMPRESSION_STEP_BYTES;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::varint::{put_varint, varint_len};

/// Compresses the values of one write in steps.
#[derive(Debug)]
pub struct Compressor {
    codec: Codec,
    /// The frame of each value so far, or `None` if the value is logged as it is.
    frames: Vec<Option<Vec<u8>>>,
}

impl Compressor {
    pub fn new(codec: Codec) -> Compressor {
        Compressor { codec, frames: Vec::new() }
    }

    /// Compresses about `COMPRESSION_STEP_BYTES` more of `write`, but only whole values. After the last
    /// one it returns true, and replaces `write` with a `Command::Compressed` if that is shorter.
    ///
    /// `Request::compressible_bytes` must have accepted the write.
    pub fn advance(&mut self, write: &mut Command) -> bool {
        let mut skipped = 0..self.frames.len();
        let mut step_bytes = 0;
        let is_finished = write.all_values(|value| {
            if skipped.next().is_some() {
                return true;
            }
            if step_bytes >= COMPRESSION_STEP_BYTES {
                return false;
            }

            step_bytes += value.len();
            self.frames.push(self.codec.compress(value));
            true
        });

        if is_finished && let Some(compressed) = self.compressed(write) {
            *write = compressed;
        }
        is_finished
    }

    /// Takes all remaining steps.
    pub fn finish(mut self, write: &mut Command) {
        while !self.advance(write) {}
    }

    fn compressed(&self, write: &Command) -> Option<Command> {
        if self.frames.iter().all(Option::is_none) {
            return None;
        }

        let mut frames = self.frames.iter();
        let mut original_bytes = 0;
        // The tag of the inner command takes one byte.
        let mut logged_bytes = 1;
        let write = write.map_values(|value| {
            let frame = frames.next().expect("every value has had its turn");
            let logged = logged_form(value.len(), frame.as_deref().unwrap_or(value));
            original_bytes += varint_len(value.len() as u64) + value.len();
            logged_bytes += varint_len(logged.len() as u64) + logged.len();
            logged
        });

        logged_bytes += write.padding_bytes()?;
        (logged_bytes < original_bytes).then(|| Command::Compressed(Box::new(write)))
    }
}

impl Command {
    /// Returns whether every frame in this command yields a value of its stated length and checksum.
    pub fn has_valid_frames(&self) -> bool {
        let Command::Compressed(write) = self else { return true };
        write.all_values(|logged| original(logged).is_some())
    }

    /// Returns the command as its client has sent it.
    ///
    /// # Panics
    ///
    /// Panics if a frame is invalid.
    #[cfg(any(test, feature = "inside"))]
    pub fn decompressed(self) -> Command {
        let Command::Compressed(write) = self else { return self };
        write.map_values(|logged| original(logged).expect("the frame is valid"))
    }
}

fn logged_form(original_len: usize, body: &[u8]) -> Bytes {
    let mut logged = BytesMut::with_capacity(varint_len(original_len as u64) + body.len());
    put_varint(&mut logged, original_len as u64);
    logged.put_slice(body);
    logged.freeze()
}

fn original(logged: &Bytes) -> Option<Bytes> {
    let value = LoggedValue::of(logged);
    if !value.is_frame() {
        return Some(logged.slice_ref(value.body));
    }

    let frame = Frame::new(value.body, value.original_len)?;
    let original = frame.decompress()?;
    frame.stated_crc().is_none_or(|crc| crc == crc32c::crc32c(&original)).then(|| original.into())
}
