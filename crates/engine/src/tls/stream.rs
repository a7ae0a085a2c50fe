//! Established connections, plain or TLS, including the bytes already read to detect the protocol.

pub use super::peekable::Peekable;
#[cfg(feature = "tls")]
pub use super::secure::Secure;
use crate::io::sockets::{Origin, Socket};
#[cfg(feature = "tls")]
pub use quorate_tls::{CertificateSummary, with_go_wording};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

/// The byte stream of an established connection.
#[derive(Debug)]
pub enum Stream {
    /// A plain-text socket.
    Plain(Peekable<Socket>),
    /// A TLS connection whose handshake is complete.
    #[cfg(feature = "tls")]
    Secure(Box<Peekable<Secure>>),
    /// An in-memory stream whose bytes travel through a tunnel from another member, which relays
    /// its clients' requests.
    Inside(Peekable<DuplexStream>),
}

impl Stream {
    /// Waits for more bytes without consuming them; see [`Peekable::peek`].
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        match self {
            Stream::Plain(stream) => stream.peek().await,
            Stream::Inside(stream) => stream.peek().await,
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => stream.peek().await,
        }
    }
    /// Returns the bytes that have been peeked but not yet read.
    pub fn seen(&self) -> &[u8] {
        match self {
            Stream::Plain(stream) => stream.seen(),
            Stream::Inside(stream) => stream.seen(),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => stream.seen(),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Inside(stream) => Pin::new(stream).poll_read(cx, buf),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => {
                match std::task::ready!(Pin::new(&mut **stream).poll_read(cx, buf)) {
                    // Treat a close without TLS's close_notify as a normal EOF. Truncation is still
                    // detected, because frames and requests carry their own lengths.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        Poll::Ready(Ok(()))
                    }
                    other => Poll::Ready(other.map_err(with_go_wording)),
                }
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Inside(stream) => Pin::new(stream).poll_write(cx, buf),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => Pin::new(&mut **stream).poll_write(cx, buf),
        }
    }
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Inside(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => Pin::new(&mut **stream).poll_write_vectored(cx, bufs),
        }
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Inside(stream) => Pin::new(stream).poll_flush(cx),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => Pin::new(&mut **stream).poll_flush(cx),
        }
    }
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Inside(stream) => Pin::new(stream).poll_shutdown(cx),
            #[cfg(feature = "tls")]
            Stream::Secure(stream) => Pin::new(&mut **stream).poll_shutdown(cx),
        }
    }
}

/// An accepted connection, with the names from its TLS handshake.
#[derive(Debug)]
pub struct AcceptedConnection {
    /// The connection's byte stream.
    pub stream: Stream,
    /// The remote end.
    pub from: Origin,
    /// The verified client certificate, on a client port.
    #[cfg(feature = "tls")]
    pub certificate: Option<Box<CertificateSummary>>,
    /// The server name that the client requested through SNI, if any.
    pub server_name: Option<String>,
}
