//! A client connection's byte stream, which counts bytes, combines short writes and shares its
//! thread fairly.

use crate::api::rpc_table::{Counters, add};
use quorate_engine::tls::stream::Stream;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes that a connection may read and write before it yields to the other connections of its
/// thread. This allows a few hundred small requests, which take few bytes each because HPACK
/// compresses their repeated headers.
pub(super) const YIELD_BYTES: usize = 16 << 10;

/// Capacity of the buffer that holds a short write until the next write or flush. h2 writes a large
/// frame in two parts, and the first is the frame header plus 1 KiB of payload. That part fits in
/// the buffer, so both parts can be sent together.
pub(super) const WRITE_BUFFER_BYTES: usize = 2 << 10;

/// A stream that counts the bytes transferred and periodically yields to the other connections of
/// its thread. Without yielding, a busy client would keep the thread until it ran out of data.
pub(super) struct CountedStream {
    stream: Stream,
    counters: Arc<Counters>,
    /// Short writes that are buffered until the next long write or flush.
    buffered: Vec<u8>,
    /// Bytes read and written since the connection last yielded or waited for input.
    bytes_since_yield: usize,
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_yield(cx));
        let before = buf.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buf);
        let read = buf.filled().len() - before;
        add(&self.counters.bytes_received, read as u64);
        self.bytes_since_yield =
            if outcome.is_pending() { 0 } else { self.bytes_since_yield + read };
        outcome
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_yield(cx));
        if self.buffered.len() + buf.len() <= WRITE_BUFFER_BYTES {
            self.buffered.extend_from_slice(buf);
            return Poll::Ready(Ok(buf.len()));
        }
        loop {
            let sent = ready!(self.poll_send(cx, buf))?;
            if sent > 0 {
                return Poll::Ready(Ok(sent));
            }
        }
    }
    /// Returns false, which makes h2 combine frames below 1 KiB into one write. If this returned
    /// true, h2 would send each frame above 256 bytes separately, at one system call per small
    /// response or event.
    ///
    /// The drawback is that h2 writes a longer frame in two parts. `buffered` holds the first part,
    /// so that both are sent together.
    fn is_write_vectored(&self) -> bool {
        false
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffered.is_empty() {
            ready!(self.poll_send(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffered.is_empty() {
            ready!(self.poll_send(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl CountedStream {
    pub(super) fn new(stream: Stream, counters: Arc<Counters>) -> CountedStream {
        CountedStream { stream, counters, buffered: Vec::new(), bytes_since_yield: 0 }
    }

    /// Returns `Pending` once when the connection has used up `YIELD_BYTES`. The task is
    /// rescheduled behind the other ready tasks.
    fn poll_yield(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.bytes_since_yield < YIELD_BYTES {
            return Poll::Ready(());
        }
        self.bytes_since_yield = 0;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes the buffered bytes, followed by as much of `more` as the socket accepts. Returns the
    /// number of bytes written from `more`, which is 0 if only buffered bytes were written.
    fn poll_send(&mut self, cx: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        let buffered = std::mem::take(&mut self.buffered);
        let slices = [io::IoSlice::new(&buffered), io::IoSlice::new(more)];
        let stream = Pin::new(&mut self.stream);
        let outcome = match buffered.is_empty() {
            true => stream.poll_write(cx, more),
            false => stream.poll_write_vectored(cx, &slices),
        };
        let sent = match &outcome {
            Poll::Ready(Ok(sent)) => *sent,
            _ => 0,
        };
        add(&self.counters.bytes_sent, sent as u64);
        self.bytes_since_yield += sent;
        if sent < buffered.len() {
            self.buffered = buffered[sent..].to_vec();
        }
        match ready!(outcome)? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            _ => Poll::Ready(Ok(sent.saturating_sub(buffered.len()))),
        }
    }
}
