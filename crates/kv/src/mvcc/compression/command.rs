//! Compresses a write's values once, before it is proposed, instead of on every replica.

use super::{compress, decompress};
use crate::types::Command;
use crate::types::compressed::LoggedValue;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::varint::{put_varint, varint_len};

impl Command {
    /// Returns this write with its values compressed, or `None` if that would not shorten it. It must
    /// not exceed `COMPRESSED_COMMAND_BYTES_MAX`.
    pub(crate) fn compressed(&self) -> Option<Command> {
        // The tag of the inner command takes one byte.
        let (mut original_bytes, mut logged_bytes) = (0, 1);
        let write = self.map_values(|value| {
            let logged = logged_form(value);
            original_bytes += varint_len(value.len() as u64) + value.len();
            logged_bytes += varint_len(logged.len() as u64) + logged.len();
            logged
        });

        (logged_bytes < original_bytes).then(|| Command::Compressed(Box::new(write)))
    }

    /// Returns whether every frame in this command yields a value of its stated length.
    #[doc(hidden)]
    pub fn has_valid_frames(&self) -> bool {
        let Command::Compressed(write) = self else { return true };
        write.all_values(|logged| original(logged).is_some())
    }

    /// Returns the command as its client has sent it.
    ///
    /// # Panics
    ///
    /// Panics if a frame is invalid.
    #[doc(hidden)]
    #[cfg(any(test, feature = "inside"))]
    pub fn decompressed(self) -> Command {
        let Command::Compressed(write) = self else { return self };
        write.map_values(|logged| original(logged).expect("the frame is valid"))
    }
}

fn logged_form(value: &[u8]) -> Bytes {
    let frame = compress(value);
    let body = frame.as_deref().unwrap_or(value);

    let mut logged = BytesMut::with_capacity(varint_len(value.len() as u64) + body.len());
    put_varint(&mut logged, value.len() as u64);
    logged.put_slice(body);
    logged.freeze()
}

fn original(logged: &Bytes) -> Option<Bytes> {
    let value = LoggedValue::of(logged);
    if !value.is_frame() {
        return Some(logged.slice_ref(value.body));
    }
    decompress(value.body, value.original_len).map(Bytes::from)
}
