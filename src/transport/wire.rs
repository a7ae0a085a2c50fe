//! Frames over a connection's two halves, with a limit on silence.

use super::dial::HANDSHAKE_TIMEOUT;
use super::frame::{Greeting, PeerFrame, decode_greeting, encode_greeting, encode_peer_frame};
use crate::codec::DecodeError;
use crate::codec::frame::{begin_frame, end_frame, frame_bytes_missing, split_frame};
use crate::io::{Clock, ReadHalf, WriteHalf, until};
use crate::types::limits;
use bytes::{Bytes, BytesMut};
use std::io;
use std::time::Duration;

/// Room for one read: at least, and at most on the word of a frame's header.
const READ_BYTES_MIN: usize = 64 << 10;
const READ_BYTES_MAX: usize = 1 << 20;
/// Payloads up to this size are copied out of the read buffer: an entry that stays in a log must
/// not keep the heartbeats around it in memory.
const COPY_BYTES_MAX: usize = 16 << 10;

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other end closed it between two frames.
    #[error("closed by the peer")]
    Closed,
    /// Nothing came, or nothing could be written, for too long.
    #[error("connection timed out")]
    Silent,
    #[error("peer protocol error: {0}")]
    Garbage(#[from] DecodeError),
    #[error("received a message with the wrong sender or recipient ID")]
    Forged,
    /// This end wants it so.
    #[error("{0}")]
    Ended(&'static str),
}

const ANSWERS_IN_HTTP: &str = "the peer URL answers in HTTP, so it is an etcd member or a client \
                               URL; etcd and Quorate members cannot be mixed in one cluster (see \
                               docs/migration.md)";

pub struct FrameReader {
    half: Box<dyn ReadHalf>,
    buf: BytesMut,
}

impl FrameReader {
    pub fn new(half: Box<dyn ReadHalf>) -> FrameReader {
        FrameReader { half, buf: BytesMut::new() }
    }

    /// The payload of the next frame. Dropping the future loses nothing.
    pub async fn next(
        &mut self,
        bytes_max: usize,
        clock: &dyn Clock,
        silence: Duration,
    ) -> Result<Bytes, StreamError> {
        loop {
            // As a frame's length, these bytes are far above every limit.
            if self.buf.starts_with(b"HTTP") {
                return Err(StreamError::Ended(ANSWERS_IN_HTTP));
            }
            if let Some(payload) = split_frame(&mut self.buf, bytes_max)? {
                let small = payload.len() <= COPY_BYTES_MAX;
                return Ok(if small { Bytes::copy_from_slice(&payload) } else { payload });
            }
            if self.buf.is_empty() && self.buf.capacity() > 4 * READ_BYTES_MIN {
                self.buf = BytesMut::new();
            }
            let missing = frame_bytes_missing(&self.buf);
            self.buf.reserve(missing.clamp(READ_BYTES_MIN, READ_BYTES_MAX));
            let deadline = clock.now() + silence;
            match until(clock, deadline, self.half.read(&mut self.buf)).await {
                None => return Err(StreamError::Silent),
                Some(Ok(0)) if self.buf.is_empty() => return Err(StreamError::Closed),
                Some(Ok(0)) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error.into()),
            }
        }
    }

    /// Whatever comes, where frames have ended. Nothing at the stream's end.
    pub async fn bytes(&mut self) -> io::Result<BytesMut> {
        if self.buf.is_empty() {
            self.buf.reserve(READ_BYTES_MIN);
            self.half.read(&mut self.buf).await?;
        }
        Ok(self.buf.split())
    }

    pub async fn greeting(&mut self, clock: &dyn Clock) -> Result<Greeting, StreamError> {
        let payload = self.next(limits::PEER_HELLO_BYTES_MAX, clock, HANDSHAKE_TIMEOUT).await?;
        Ok(decode_greeting(&payload)?)
    }
}

/// Writes everything, unless that takes longer than `silence`.
pub async fn write(
    half: &mut dyn WriteHalf,
    bytes: Bytes,
    clock: &dyn Clock,
    silence: Duration,
) -> Result<(), StreamError> {
    match until(clock, clock.now() + silence, half.write_all(bytes)).await {
        None => Err(StreamError::Silent),
        Some(result) => Ok(result?),
    }
}

pub fn greeting_bytes(greeting: &Greeting) -> Bytes {
    let mut out = BytesMut::new();
    let start = begin_frame(&mut out);
    encode_greeting(greeting, &mut out);
    end_frame(&mut out, start);
    out.freeze()
}

pub fn put_peer_frame(frame: &PeerFrame, out: &mut BytesMut) {
    let start = begin_frame(out);
    encode_peer_frame(frame, out);
    end_frame(out, start);
}
