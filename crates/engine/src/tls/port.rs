//! How a port rejects a connection, with or without TLS.
#![allow(clippy::disallowed_methods, reason = "the linger timeout uses the real clock")]

use crate::io::LogLimiter;
use crate::io::sockets::Origin;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Maximum number of bytes to drain from a rejected client before closing. Closing with unread data
/// would reset the connection and could discard the error sent to the client.
const LINGER_BYTES: usize = 64 << 10;
/// A slower client loses only the text of its rejection.
const LINGER: Duration = Duration::from_secs(1);

/// The kind of port that a connection uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// A port for clients.
    Clients,
    /// A port for other members.
    Peers,
}

impl Port {
    pub(super) fn rejection_message(self) -> &'static str {
        match self {
            Port::Clients => "rejected connection on client endpoint",
            Port::Peers => "rejected connection on peer endpoint",
        }
    }

    /// Logs the rejection of a connection that has presented no certificate. `lines` suppresses
    /// repeats with the same IP address and error.
    pub(super) fn reject(self, lines: &LogLimiter, from: Origin, error: &str) {
        if let Some(left_out) = lines.due(&format!("{:?} {error}", from.ip())) {
            let message = self.rejection_message();
            tracing::warn!("remote-addr" = %from, error, "left-out" = left_out, "{message}");
        }
    }
}

/// Closes a stream so that the last data sent still arrives: shuts down the write side, then drains
/// incoming data for a moment.
pub async fn linger<S>(mut stream: S)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let read = async {
        if stream.shutdown().await.is_ok() {
            let mut rest = [0; 1024];
            let mut total = 0;
            while let Ok(read @ 1..) = stream.read(&mut rest).await {
                total += read;
                if total > LINGER_BYTES {
                    break;
                }
            }
        }
    };
    let _ = tokio::time::timeout(LINGER, read).await;
}
