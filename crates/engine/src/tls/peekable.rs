//! A stream whose first bytes can be inspected, to detect its protocol, before they are read.

use bytes::{Buf as _, BytesMut};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// A stream that supports peeking. Reads return the peeked bytes first.
#[derive(Debug)]
pub struct Peekable<S> {
    seen: BytesMut,
    stream: S,
}

/// Buffer space reserved for each peek, which usually receives the client's first request.
const PEEK_BYTES: usize = 4 << 10;

impl<S: AsyncRead + Unpin> Peekable<S> {
    /// Wraps `stream`, with nothing peeked yet.
    pub fn new(stream: S) -> Peekable<S> {
        Peekable { seen: BytesMut::new(), stream }
    }

    /// Waits for more bytes, and returns all bytes that have been peeked but not yet read. If the
    /// stream has ended, the result has the same length as before the call.
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        self.seen.reserve(PEEK_BYTES);
        self.stream.read_buf(&mut self.seen).await?;
        Ok(&self.seen)
    }

    /// Returns the bytes that have been peeked but not yet read.
    pub fn seen(&self) -> &[u8] {
        &self.seen
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Peekable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.seen.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let len = self.seen.len().min(buf.remaining());
        buf.put_slice(&self.seen[..len]);
        self.seen.advance(len);
        if self.seen.is_empty() {
            // Free the buffer, because there may be many idle connections.
            self.seen = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Peekable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
