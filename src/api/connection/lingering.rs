//! Closes a connection without losing the end of its last response.
//!
//! An HTTP/2 client sends window updates while it reads. If one arrives at a closed socket, the kernel
//! resets the connection and discards what it has not sent yet. So after its last write, the server
//! reads on until the client has closed its side too.

use crate::api::hyper_runtime::sleep;
use quorate_engine::io::{BoxFuture, Clock};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct Lingering<S> {
    inner: S,
    /// Set for a graceful stop, whose time limit also ends the wait for a client that keeps sending.
    is_enabled: Arc<AtomicBool>,
    /// A client that sends nothing for this long is not reading.
    silence_max: Duration,
    /// Runs from the shutdown or the last input, whichever is later.
    silence: Option<BoxFuture<()>>,
    clock: Arc<dyn Clock>,
}

impl<S> Lingering<S> {
    pub(super) fn new(
        inner: S,
        is_enabled: Arc<AtomicBool>,
        silence_max: Duration,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Lingering { inner, is_enabled, silence_max, silence: None, clock }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lingering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.silence.is_none() {
            ready!(Pin::new(&mut this.inner).poll_shutdown(cx))?;
        }
        if !this.is_enabled.load(Relaxed) {
            return Poll::Ready(Ok(()));
        }

        let silence = this.silence.get_or_insert_with(|| sleep(&*this.clock, this.silence_max));
        loop {
            let mut bytes = [0; 1024];
            let mut input = ReadBuf::new(&mut bytes);
            match Pin::new(&mut this.inner).poll_read(cx, &mut input) {
                Poll::Ready(Ok(())) if !input.filled().is_empty() => {
                    *silence = sleep(&*this.clock, this.silence_max);
                }
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return silence.as_mut().poll(cx).map(Ok),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use quorate_engine::io::tokio_backend::TokioClock;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn a_shutdown_ends_the_output_and_waits_for_the_end_of_the_input() {
        let (mut client, server) = tokio::io::duplex(64);
        let clock = Arc::new(TokioClock::start());
        let mut server =
            Lingering::new(server, Arc::new(true.into()), Duration::from_secs(3600), clock);

        assert!(server.shutdown().now_or_never().is_none());
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);

        client.write_all(b"a window update").await.unwrap();
        assert!(server.shutdown().now_or_never().is_none());

        drop(client);
        server.shutdown().await.unwrap();
    }
}
