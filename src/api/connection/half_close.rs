//! Answers an HTTP/1 client that has closed its sending side, as `nc -N` does, but still cancels
//! the request of a client that is gone.
//!
//! The two look the same until something is written. hyper either cancels the request at the end of
//! the input, or stops reading until it has responded. It is configured to do the latter, and this
//! stream reads one byte ahead to notice the end of the input itself.

use crate::api::admission::require_leader::is_go_client;
use crate::api::hyper_runtime::sleep;
use quorate_engine::io::{BoxFuture, Clock};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The JSON routes that the end of the input cancels at once, as in etcd. A client that is gone must not
/// acquire a lock, nor release one that it has since acquired again on another connection.
const CANCELLED_ROUTES: [&str; 6] =
    ["/watch", "/lock", "/unlock", "/campaign", "/resign", "/observe"];
/// The routes that hash a password, and their shorter wait. Otherwise clients that are gone would fill
/// the queue for hashing, and nobody could log in. etcd does not wait at all.
const HASHING_ROUTES: [&str; 3] = ["/authenticate", "/user/add", "/user/changepw"];
const HASHING_WAIT: Duration = Duration::from_secs(1);

/// What a connection's stream knows about its latest request.
#[derive(Debug, Default)]
pub(super) struct LatestRequest {
    has_arrived: AtomicBool,
    is_http1: AtomicBool,
    is_from_go_client: AtomicBool,
    is_cancellable: AtomicBool,
    is_hashing: AtomicBool,
}

impl LatestRequest {
    pub(super) fn has_arrived(&self) -> bool {
        self.has_arrived.load(Relaxed)
    }

    pub(super) fn is_http1(&self) -> bool {
        self.is_http1.load(Relaxed)
    }

    pub(super) fn is_from_go_client(&self) -> bool {
        self.is_from_go_client.load(Relaxed)
    }

    pub(super) fn set<B>(&self, request: &http::Request<B>) {
        if !self.has_arrived() {
            self.has_arrived.store(true, Relaxed);
            self.is_from_go_client.store(is_go_client(request.headers()), Relaxed);
        }

        if request.version() < http::Version::HTTP_2 {
            let path = request.uri().path();
            self.is_http1.store(true, Relaxed);
            let is_in = |routes: &[&str]| routes.iter().any(|route| path.ends_with(route));
            self.is_cancellable.store(is_in(&CANCELLED_ROUTES), Relaxed);
            self.is_hashing.store(is_in(&HASHING_ROUTES), Relaxed);
        }
    }
}

pub(super) struct HalfClose<S> {
    inner: S,
    request: Arc<LatestRequest>,
    ahead: Ahead,
    /// How long the connection stays open without output after its input has ended.
    response_wait: Duration,
    /// Runs from the end of the input or the last write, whichever is later.
    timeout: Option<BoxFuture<()>>,
    clock: Arc<dyn Clock>,
}

/// The result of reading ahead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ahead {
    Nothing,
    Byte(u8),
    End,
}

impl<S: AsyncRead + Unpin> HalfClose<S> {
    pub(super) fn new(
        inner: S,
        request: Arc<LatestRequest>,
        response_wait: Duration,
        clock: Arc<dyn Clock>,
    ) -> Self {
        HalfClose { inner, request, ahead: Ahead::Nothing, response_wait, timeout: None, clock }
    }

    /// Completes with the error that closes the connection, once the client counts as gone.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.ahead == Ahead::Nothing {
            let mut byte = [0];
            let mut buf = ReadBuf::new(&mut byte);
            self.ahead = match ready!(Pin::new(&mut self.inner).poll_read(cx, &mut buf)) {
                Ok(()) => buf.filled().first().map_or(Ahead::End, |byte| Ahead::Byte(*byte)),
                // A TLS client has closed its sending side without a close_notify alert.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ahead::End,
                Err(error) => return Poll::Ready(error),
            };

            // hyper may be waiting for this input. It would also poll the handler again, which a
            // cancelled request must not get.
            if self.ahead != Ahead::End || !self.request.is_cancellable.load(Relaxed) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        if self.ahead != Ahead::End {
            return Poll::Pending;
        }
        if !self.request.is_cancellable.load(Relaxed) {
            let is_hashing = self.request.is_hashing.load(Relaxed);
            let wait = if is_hashing { HASHING_WAIT } else { self.response_wait };
            let start = || sleep(&*self.clock, wait);
            ready!(self.timeout.get_or_insert_with(start).as_mut().poll(cx));
        }
        Poll::Ready(io::ErrorKind::ConnectionAborted.into())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HalfClose<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.ahead {
            Ahead::Nothing => return Pin::new(&mut self.inner).poll_read(cx, buf),
            Ahead::Byte(byte) if buf.remaining() > 0 => {
                buf.put_slice(&[byte]);
                self.ahead = Ahead::Nothing;
                // Add what else has arrived. hyper flushes after each chunk of a request's body, and
                // would otherwise receive the whole body one byte at a time.
                if let Poll::Ready(Err(_)) = Pin::new(&mut self.inner).poll_read(cx, buf) {
                    self.ahead = Ahead::End;
                }
            }
            Ahead::Byte(_) | Ahead::End => {}
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for HalfClose<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.timeout = None;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    /// hyper flushes whenever the connection's task runs, even if it has written nothing.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_flush(cx))?;
        if self.request.is_http1.load(Relaxed)
            && let Poll::Ready(error) = self.poll_gone(cx)
        {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::io::tokio_backend::TokioClock;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn reading_ahead_does_not_split_the_input() {
        let (mut client, server) = tokio::io::duplex(64);
        let request = Arc::new(LatestRequest::default());
        request.set(&http::Request::new(()));
        let clock = Arc::new(TokioClock::start());
        let mut stream = HalfClose::new(server, request, Duration::from_secs(10), clock);
        client.write_all(b"a body").await.unwrap();
        stream.flush().await.unwrap();
        let mut bytes = [0_u8; 64];
        let count = stream.read(&mut bytes).await.unwrap();
        assert_eq!(&bytes[..count], b"a body");
    }
}
