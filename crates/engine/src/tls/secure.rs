//! An established TLS connection, which carries no more bytes once its permit is withdrawn.

use super::open_connections::Permit;
use super::peekable::Peekable;
use crate::io::sockets::Socket;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

type Session = tokio_rustls::TlsStream<Peekable<Socket>>;

/// The client or server end of a TLS connection.
#[derive(Debug)]
pub struct Secure {
    pub(super) session: Session,
    /// `None` if the other end's certificate is not checked after the handshake.
    pub(super) permit: Option<Arc<Permit>>,
}

impl Secure {
    pub(super) fn new(session: Session) -> Secure {
        Secure { session, permit: None }
    }

    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Session>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let session = Pin::new(&mut self.session);
        match &self.permit {
            Some(permit) => permit.write(cx, |cx| poll(session, cx)),
            None => poll(session, cx),
        }
    }
}

impl AsyncRead for Secure {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Secure { session, permit } = self.get_mut();
        match permit {
            Some(permit) => permit.read(cx, |cx| Pin::new(session).poll_read(cx, buf)),
            None => Pin::new(session).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Secure {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_output(cx, |session, cx| session.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_output(cx, |session, cx| session.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.session.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_output(cx, Session::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_output(cx, Session::poll_shutdown)
    }
}
