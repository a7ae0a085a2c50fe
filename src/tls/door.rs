//! What happens to a connection between its accept and its first byte of use: a port may be plain,
//! have certificates, or both, and the first byte tells which the caller means.
#![allow(
    clippy::disallowed_methods,
    reason = "a caller that says nothing is waited for in real time"
)]

use super::certificate::Shown;
use super::side::{Port, Side, linger, reject};
use super::stream::{Ahead, Guest, Stream};
use crate::io::Lines;
use crate::io::sockets::{Loose, Origin, Socket};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

/// Whether somebody begins a TLS handshake: a record of that kind, in a version from 1.0 to 1.3.
/// `None` needs more bytes. A peer's first frame never looks so: these bytes would be a length
/// above every greeting's.
fn is_handshake(seen: &[u8]) -> Option<bool> {
    match seen {
        [0x16, 0x03, minor, ..] => Some((1..=4).contains(minor)),
        [0x16, 0x03] | [0x16] | [] => None,
        _ => Some(false),
    }
}

#[derive(Debug)]
pub struct Door {
    port: Port,
    /// Whether callers without TLS are served.
    plain: bool,
    secure: Option<Arc<Side>>,
    /// For the first byte and the whole handshake. Whoever needs longer is closed.
    patience: Duration,
    lines: Lines,
}

impl Door {
    pub fn new(port: Port, plain: bool, secure: Option<Arc<Side>>, patience: Duration) -> Door {
        assert!(plain || secure.is_some(), "a door that nobody can pass");
        Door { port, plain, secure, patience, lines: Lines::default() }
    }

    /// Lets somebody in, or says in the log why not.
    pub async fn receive(&self, loose: Loose) -> Option<Guest> {
        let from = loose.from;
        let socket = Ahead::new(loose.watch().ok()?);
        match tokio::time::timeout(self.patience, self.look(socket, from)).await {
            Ok(guest) => guest,
            Err(_) => {
                self.reject(from, "timed out waiting for the TLS handshake or the first request");
                None
            }
        }
    }

    async fn look(&self, mut socket: Ahead<Socket>, from: Origin) -> Option<Guest> {
        let is_secure = loop {
            let before = socket.seen().len();
            // Whoever leaves without a word has only looked whether the port is open.
            let seen = socket.look().await.ok()?;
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
            (false, _) if self.plain => {
                Some(Guest { stream: Stream::Plain(socket), common_name: None, server_name: None })
            }
            (false, _) => {
                if socket.seen()[0].is_ascii_uppercase() && !socket.seen().starts_with(b"PRI") {
                    self.reject(from, "client sent an HTTP request to an HTTPS server");
                    // Go's answer, to the byte.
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

    /// For an accept that failed: out of descriptors, mostly.
    pub fn cannot_accept(&self, error: &std::io::Error) {
        if let Some(left_out) = self.lines.due("accept") {
            tracing::warn!(%error, "left-out" = left_out, "cannot accept a connection");
        }
    }

    pub fn reject(&self, from: Origin, error: &str) {
        reject(&self.lines, self.port, from, &Shown::default(), error);
    }
}
