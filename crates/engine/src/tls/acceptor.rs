//! Prepares an accepted connection for use. A port may serve plain text, TLS or both, and the first
//! bytes show which of them the client speaks.
#![allow(clippy::disallowed_methods, reason = "the handshake timeout uses the real clock")]

use super::TlsContext;
use super::port::{Port, linger};
use super::stream::{AcceptedConnection, Peekable, Stream};
use crate::io::LogLimiter;
use crate::io::sockets::{AcceptedSocket, Origin, Socket};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

/// Whether `seen`, the first bytes of a connection, start a TLS handshake record of version 1.0 to
/// 1.3. Returns `None` if more bytes are needed.
///
/// A plain-text peer connection never matches. It starts with the length of its hello frame, and
/// the start of a TLS record, read as a length, exceeds the limit for that frame.
fn is_handshake(seen: &[u8]) -> Option<bool> {
    match seen {
        [0x16, 0x03, minor, ..] => Some((1..=4).contains(minor)),
        [0x16, 0x03] | [0x16] | [] => None,
        _ => Some(false),
    }
}

/// The per-port acceptor that detects TLS on new connections and runs the handshake.
#[derive(Debug)]
pub struct PortAcceptor {
    port: Port,
    /// Whether plain-text connections are served.
    plain: bool,
    secure: Option<Arc<TlsContext>>,
    /// Timeout for the first bytes and the whole TLS handshake together.
    timeout: Duration,
    lines: LogLimiter,
}

impl PortAcceptor {
    /// Creates an acceptor that serves plain text if `plain` is set, and TLS if `secure` is given.
    /// Panics if it would serve neither. The timeout covers the first bytes and the TLS handshake.
    pub fn new(
        port: Port,
        plain: bool,
        secure: Option<Arc<TlsContext>>,
        timeout: Duration,
    ) -> PortAcceptor {
        assert!(plain || secure.is_some(), "a port must serve plain text, TLS or both");
        PortAcceptor { port, plain, secure, timeout, lines: LogLimiter::default() }
    }

    /// Detects the protocol of a new connection and completes any TLS handshake. Returns `None` if
    /// the client disconnects or is rejected. A rejection is logged.
    pub async fn receive(&self, accepted: AcceptedSocket) -> Option<AcceptedConnection> {
        let from = accepted.from;
        let socket = Peekable::new(accepted.watch().ok()?);
        match tokio::time::timeout(self.timeout, self.negotiate(socket, from)).await {
            Ok(guest) => guest,
            Err(_) => {
                self.reject(from, "timed out waiting for the TLS handshake or the first request");
                None
            }
        }
    }

    async fn negotiate(
        &self,
        mut socket: Peekable<Socket>,
        from: Origin,
    ) -> Option<AcceptedConnection> {
        let is_secure = loop {
            let before = socket.seen().len();
            // A client that disconnects without sending anything is only probing the port.
            let seen = socket.peek().await.ok()?;
            if seen.len() == before {
                return None;
            }
            if let Some(is_secure) = is_handshake(seen) {
                break is_secure;
            }
        };
        match (is_secure, &self.secure) {
            (true, Some(side)) => side.accept(socket, from).await,
            (true, None) => {
                self.reject(
                    from,
                    "received a TLS handshake on a port that does not serve TLS: connect with \
                     http://",
                );
                None
            }
            (false, _) if self.plain => Some(AcceptedConnection {
                stream: Stream::Plain(socket),
                from,
                #[cfg(feature = "tls")]
                certificate: None,
                server_name: None,
            }),
            (false, _) => {
                if socket.seen()[0].is_ascii_uppercase() && !socket.seen().starts_with(b"PRI") {
                    self.reject(from, "client sent an HTTP request to an HTTPS server");
                    // This response is identical to that of Go's HTTP server.
                    let answer = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to \
                                   an HTTPS server.\n";
                    if socket.write_all(answer).await.is_ok() {
                        linger(socket).await;
                    }
                } else {
                    self.reject(from, "tls: first record does not look like a TLS handshake");
                }
                None
            }
        }
    }

    /// Logs a failed accept, with rate limiting. The usual cause is a lack of file descriptors.
    pub fn cannot_accept(&self, error: &std::io::Error) {
        if let Some(left_out) = self.lines.due("accept") {
            tracing::warn!(%error, "left-out" = left_out, "cannot accept a connection");
        }
    }

    /// Writes a rate-limited log line about a rejected connection. The line has no certificate
    /// details.
    pub fn reject(&self, from: Origin, error: &str) {
        self.port.reject(&self.lines, from, error);
    }
}
