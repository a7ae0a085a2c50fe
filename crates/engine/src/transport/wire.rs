//! Reading and writing frames on a connection, with idle timeouts.

use super::frame::{Greeting, PeerFrame, decode_greeting, encode_greeting, encode_peer_frame};
use super::hello::Hello;
use super::timeouts::Timeouts;
use crate::codec::DecodeError;
use crate::codec::frame::{Framing, begin_frame, end_frame, frame_bytes_missing, split_frame};
use crate::io::{Clock, Connection, Io, ReadHalf, WriteHalf, until};
use crate::types::limits;
use crate::types::version::ClusterVersion;
use bytes::{Bytes, BytesMut};
use quorate_raft::buggify;
use std::io;
use std::time::Duration;

/// Minimum and maximum buffer capacity reserved for one read. The maximum keeps a peer from causing
/// a large allocation just by announcing a long frame.
const READ_BYTES_MIN: usize = 64 << 10;
const READ_BYTES_MAX: usize = 1 << 20;
/// Payloads up to this size are copied out of the read buffer instead of sharing it. Otherwise a
/// small entry would keep the whole buffer allocated for as long as the Raft log holds that entry.
const COPY_BYTES_MAX: usize = 16 << 10;

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other end closed the stream between two frames.
    #[error("closed by the peer")]
    Closed,
    /// Nothing could be read or written for too long.
    #[error("connection timed out")]
    Silent,
    /// The other end sent bytes that cannot be decoded.
    #[error("peer protocol error: {0}")]
    Garbage(#[from] DecodeError),
    /// A Raft message's sender or recipient did not match the two members that the stream connects.
    #[error("received a message with the wrong sender or recipient ID")]
    Forged,
    /// This end closed the stream for the given reason.
    #[error("{0}")]
    Ended(&'static str),
}

/// The reason for ending a stream whose other end is an HTTP server.
pub const ANSWERS_IN_HTTP: &str = "the peer URL answers in HTTP instead of Quorate's peer \
    protocol. It leads to an HTTP proxy, a client URL or an etcd member. A proxy between members \
    must run in TCP mode. etcd and Quorate members cannot be mixed in one cluster (see \
    docs/from-etcd/migration.md)";
/// The reason for ending a handshake that the other end has closed without a word.
pub(super) const NO_GREETING: &str = "closed by the peer before the handshake. If the peer URL \
    leads through a proxy, that must run in TCP mode and be able to reach the member";

/// Splits the bytes of a connection into frames.
pub struct FrameReader {
    half: Box<dyn ReadHalf>,
    buf: BytesMut,
}

impl FrameReader {
    pub fn new(half: Box<dyn ReadHalf>) -> FrameReader {
        FrameReader { half, buf: BytesMut::new() }
    }

    /// Returns the payload of the next frame. Dropping the future loses no data.
    pub async fn next(
        &mut self,
        bytes_max: usize,
        clock: &dyn Clock,
        silence: Duration,
    ) -> Result<Bytes, StreamError> {
        loop {
            // Detect an HTTP response. This cannot match a valid frame, because the bytes "HTTP",
            // read as a frame's length, exceed every size limit.
            if self.buf.starts_with(b"HTTP") {
                return Err(StreamError::Ended(ANSWERS_IN_HTTP));
            }
            if let Some(payload) = split_frame(&mut self.buf, bytes_max)? {
                let is_small = payload.len() <= buggify::limit("frame-copy", COPY_BYTES_MAX, 64);
                return Ok(if is_small { Bytes::copy_from_slice(&payload) } else { payload });
            }

            // Free the capacity that a large frame has added to the buffer.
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

    /// Returns the next unframed bytes, for a tunnel. The result is empty at the end of the stream.
    pub async fn bytes(&mut self) -> io::Result<BytesMut> {
        if self.buf.is_empty() {
            self.buf.reserve(READ_BYTES_MIN);
            self.half.read(&mut self.buf).await?;
        }
        Ok(self.buf.split())
    }

    /// Reads and decodes the next handshake frame.
    pub async fn greeting(
        &mut self,
        clock: &dyn Clock,
        timeouts: Timeouts,
    ) -> Result<Greeting, StreamError> {
        let payload = self.next(limits::PEER_HELLO_BYTES_MAX, clock, timeouts.handshake()).await?;
        Ok(decode_greeting(&payload)?)
    }
}

/// Writes all bytes. Fails with `StreamError::Silent` if that takes longer than the timeout
/// `silence`.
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

/// Encodes a greeting as a complete frame.
pub fn greeting_bytes(greeting: &Greeting) -> Bytes {
    let mut out = BytesMut::new();
    let start = begin_frame(&mut out);
    encode_greeting(greeting, &mut out);
    end_frame(&mut out, start);
    out.freeze()
}

/// Appends a complete frame, including its header.
pub fn put_peer_frame(frame: &PeerFrame, framing: Framing, out: &mut BytesMut) {
    let start = framing.begin(out);
    encode_peer_frame(frame, out);
    framing.end(out, start);
}

/// Returns the form of frames to write to the peer that sent `hello`.
pub fn framing_for(hello: &Hello) -> Framing {
    if hello.protocol_version >= ClusterVersion::V3.0 { Framing::Guarded } else { Framing::Plain }
}

/// A connection on which the handshake has succeeded.
pub(super) struct Stream {
    pub reader: FrameReader,
    pub writer: Box<dyn WriteHalf>,
}

impl From<Connection> for Stream {
    fn from(connection: Connection) -> Stream {
        Stream { reader: FrameReader::new(connection.reader), writer: connection.writer }
    }
}

/// Connects to `addr` within `Timeouts::dial`.
pub(super) async fn dial(
    io: &Io,
    addr: &str,
    timeouts: Timeouts,
) -> Result<Connection, StreamError> {
    let dialed = until(&*io.clock, io.clock.now() + timeouts.dial(), io.net.dial(addr.to_owned()));
    Ok(dialed.await.ok_or(StreamError::Silent)??)
}
