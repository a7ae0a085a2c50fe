//! Byte streams between processes, independent of any protocol.
//!
//! The only guarantee is the order of bytes within one stream. A successful write may never arrive,
//! and a dead peer may go unnoticed for minutes. Callers must set their own deadlines.

use super::{BoxFuture, BoxFutureRef};
use bytes::{Bytes, BytesMut};
use core::net::{IpAddr, SocketAddr};
use std::io;

/// A network on which to listen and dial.
pub trait Net: Send + Sync {
    /// Listens on `host:port`, where port 0 means any free port. Fails with `AddrInUse` if the
    /// address is taken.
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>>;
    /// Connects to `host:port`. Small writes are sent immediately (TCP_NODELAY).
    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>>;
    /// Resolves a host name. The default returns no addresses, for a network without a resolver.
    /// Callers then compare host names as text.
    fn resolve(&self, _host: String) -> BoxFuture<io::Result<Vec<IpAddr>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    /// Returns whether every listener accepts only callers that have a trusted certificate.
    fn authenticates_callers(&self) -> bool {
        false
    }
}

/// A socket that accepts connections.
pub trait Listener: Send {
    /// Returns the bound `host:port`, with the actual port.
    fn local_addr(&self) -> String;
    /// Waits for the next connection. An error affects only that connection, not the listener.
    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>>;
}

/// A stream, split in two so that reading never waits for writing. Dropping both halves closes it.
pub struct Connection {
    /// The remote address, for log output.
    pub peer: String,
    /// The receiving half.
    pub reader: Box<dyn ReadHalf>,
    /// The sending half.
    pub writer: Box<dyn WriteHalf>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("peer", &self.peer).finish_non_exhaustive()
    }
}

/// The receiving half of a `Connection`.
pub trait ReadHalf: Send {
    /// Waits for bytes and appends them to the spare capacity of `buf`, reserving some if there is
    /// none. Returns 0 at the end of the stream. Dropping the future loses no bytes.
    fn read<'a>(&'a mut self, buf: &'a mut BytesMut) -> BoxFutureRef<'a, io::Result<usize>>;
}

/// The sending half of a `Connection`.
pub trait WriteHalf: Send {
    /// Writes and flushes all bytes. Dropping the future may leave a partial write, so the stream
    /// must then be closed.
    fn write_all(&mut self, bytes: Bytes) -> BoxFutureRef<'_, io::Result<()>>;
    /// Signals the end of the stream to the remote side.
    fn shutdown(&mut self) -> BoxFutureRef<'_, io::Result<()>>;
}

/// The remote end of an accepted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A TCP peer at this address.
    Tcp(SocketAddr),
    /// A local process, connected through a Unix socket.
    Unix,
}

impl Origin {
    /// Returns the remote IP address, or `None` for a Unix socket.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Origin::Tcp(address) => Some(address.ip()),
            Origin::Unix => None,
        }
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Tcp(address) => address.fmt(f),
            // Go prints the address of an unnamed Unix socket as "@".
            Origin::Unix => f.write_str("@"),
        }
    }
}
