//! The prefix that precedes each gRPC message in a body, for code that reads or writes bodies
//! without tonic's codec.
//!
//! ```text
//! compressed flag (1) │ length (4, big-endian) │ message (length)
//! ```

use bytes::BytesMut;
use prost::Message;
use tonic::Status;

pub const PREFIX_BYTES: usize = 5;

/// A decoded prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    pub is_compressed: bool,
    /// The length of the message, without the prefix.
    pub message_bytes: usize,
}

impl Prefix {
    /// Decodes the prefix at the start of `bytes`. Returns `None` if it is incomplete.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Prefix> {
        let [flag, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
        Some(Prefix {
            is_compressed: flag != 0,
            message_bytes: u32::from_be_bytes(length) as usize,
        })
    }

    /// Returns the prefix of an uncompressed message, or an error if it cannot express the length.
    pub fn encode(message_bytes: usize) -> Result<[u8; PREFIX_BYTES], Status> {
        let Ok(length) = u32::try_from(message_bytes) else {
            let text = format!("grpc: message too large ({message_bytes} bytes)");
            return Err(Status::resource_exhausted(text));
        };

        let mut prefix = [0; PREFIX_BYTES];
        prefix[1..].copy_from_slice(&length.to_be_bytes());
        Ok(prefix)
    }
}

/// Encodes `message` with its prefix.
pub fn framed(message: &impl Message) -> Result<BytesMut, Status> {
    let message_bytes = message.encoded_len();
    let prefix = Prefix::encode(message_bytes)?;

    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + message_bytes);
    bytes.extend_from_slice(&prefix);
    message.encode_raw(&mut bytes);
    Ok(bytes)
}

/// Tracks how much of a body's current message has been transferred, without keeping the message.
#[derive(Debug, Default)]
pub struct PartialMessage {
    prefix: [u8; PREFIX_BYTES],
    /// How many bytes of `prefix` have been received, while it is incomplete.
    prefix_bytes: usize,
    /// Payload bytes still to be received.
    remaining: usize,
    /// Payload bytes received so far.
    received: usize,
}

impl PartialMessage {
    /// Tracks a body that is not gRPC as one message that never ends.
    pub fn endless() -> PartialMessage {
        PartialMessage { remaining: usize::MAX, ..PartialMessage::default() }
    }

    /// Returns whether a part of a message has been transferred, but not all of it.
    pub fn has_begun(&self) -> bool {
        self.prefix_bytes > 0 || self.remaining > 0
    }

    /// Returns how many bytes of an incomplete message have been transferred, without its prefix.
    pub fn received(&self) -> usize {
        self.received
    }

    #[inline]
    pub fn feed(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.remaining > 0 {
                let part = self.remaining.min(data.len());
                self.remaining -= part;
                self.received = if self.remaining == 0 { 0 } else { self.received + part };
                data = &data[part..];
                continue;
            }

            let part = data.len().min(PREFIX_BYTES - self.prefix_bytes);
            self.prefix[self.prefix_bytes..][..part].copy_from_slice(&data[..part]);
            self.prefix_bytes += part;
            data = &data[part..];

            if let Some(prefix) = Prefix::decode(&self.prefix[..self.prefix_bytes]) {
                self.remaining = prefix.message_bytes;
                self.prefix_bytes = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn a_prefix_is_a_flag_and_a_big_endian_length() {
        assert_eq!(Prefix::encode(258).unwrap(), [0, 0, 0, 1, 2]);
        assert_eq!(Prefix::encode(usize::MAX).unwrap_err().code(), Code::ResourceExhausted);
        assert_eq!(&framed(&7_u32).unwrap()[..], [0, 0, 0, 0, 2, 8, 7]);

        let compressed = Prefix { is_compressed: true, message_bytes: 258 };
        assert_eq!(Prefix::decode(&[1, 0, 0, 1, 2, 9]), Some(compressed));
        assert_eq!(Prefix::decode(&[0, 0, 0, 1]), None);
    }

    #[test]
    fn only_partial_messages_are_counted() {
        let message =
            |length: u32| [&[0][..], &length.to_be_bytes(), &vec![7; length as usize]].concat();
        let all = [message(3), message(0), message(1000), message(20)].concat();
        for step in [1, 2, 7, 999, 2000] {
            let mut seen = PartialMessage::default();
            let mut most = 0;
            for part in all.chunks(step) {
                seen.feed(part);
                most = most.max(seen.received);
            }
            assert_eq!(
                (seen.received, seen.remaining, seen.prefix_bytes),
                (0, 0, 0),
                "steps of {step}"
            );
            assert!(most < 1000, "{most} held in steps of {step}");
        }
        let mut cut = PartialMessage::default();
        cut.feed(&all[..all.len() - 1]);
        assert_eq!(cut.received, 19);
    }
}
