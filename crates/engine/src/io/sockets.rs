//! Operating system sockets: listeners that behave like Go's, and the options set on each
//! connection.
//!
//! A wildcard host (empty, `0.0.0.0` or `::`) listens on both IPv4 and IPv6 if the machine has
//! both. A host name listens on its first IPv4 address, if it has one. A stale Unix socket file is
//! replaced. On Linux, keepalives and a timeout on unacknowledged data detect a vanished peer in
//! about two minutes. Other systems have only the keepalives. An IPv6 address may have a zone, which
//! is the name or number of a network interface.
//!
//! TLS and the protocols are handled elsewhere.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "sockets are what this file is for"
)]

use super::descriptors::{ConnectionLimit, ConnectionPermit};
pub use super::net::Origin;
use super::readers::LentSocket;
use super::{platform, threads};
use rustix::net::{AddressFamily, sockopt};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Length of the accept queue. It is large enough that a thousand clients connecting at once do not
/// run into a retransmission timeout.
const BACKLOG: i32 = 4096;
/// TCP keepalive settings, in this and the next two constants: the idle time before the first
/// probe, the interval between probes, and the number of unanswered probes that drops the
/// connection. Linux ignores that number, and drops the connection after `USER_TIMEOUT`. The peer's
/// kernel answers the probes, so a slow disk or a busy process does not delay the answers.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
/// How long sent data may stay unacknowledged before the connection is dropped (TCP_USER_TIMEOUT).
/// Keepalives do not cover this case, because none are sent while data is in flight. The timeout
/// also drops a peer that reads nothing for this long.
const USER_TIMEOUT: Duration = Duration::from_secs(120);

/// An address to listen on or dial, without its scheme.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SocketAddress {
    /// `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(String),
}

/// Options for listening sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketOptions {
    /// Lets other sockets listen on the same port (SO_REUSEPORT). SO_REUSEADDR is always set, so an
    /// address in TIME_WAIT can always be bound.
    pub reuse_port: bool,
}

/// A listening socket that is not yet registered with a Tokio runtime.
#[derive(Debug)]
pub enum Bound {
    /// A TCP listener.
    Tcp(std::net::TcpListener),
    /// A Unix socket listener and the path of its file.
    Unix(std::os::unix::net::UnixListener, String),
}

/// Creates a listening socket. Fails with `AddrInUse` if the address is taken.
pub fn bind(place: &SocketAddress, options: SocketOptions) -> io::Result<Bound> {
    match place {
        SocketAddress::Tcp(address) => bind_tcp(address, options).map(Bound::Tcp),
        SocketAddress::Unix(path) => {
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let listener = std::os::unix::net::UnixListener::bind(path)?;
            listener.set_nonblocking(true)?;
            Ok(Bound::Unix(listener, path.clone()))
        }
    }
}

fn bind_tcp(address: &str, options: SocketOptions) -> io::Result<std::net::TcpListener> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if matches!(host, "" | "0.0.0.0" | "[::]" | "::") {
        let port = port
            .parse()
            .map_err(|_| io::Error::other("the port is not a number from 0 to 65535"))?;
        let all = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port);
        return match listen(all, options) {
            // Fall back to IPv4 on a machine without IPv6.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                listen(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port), options)
            }
            other => other,
        };
    }
    let all = resolve_blocking(address)?;
    let first = all.iter().find(|a| a.is_ipv4()).or(all.first());
    listen(
        *first.ok_or_else(|| io::Error::other("the host name does not resolve to any address"))?,
        options,
    )
}

fn listen(address: SocketAddr, options: SocketOptions) -> io::Result<std::net::TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = platform::stream_socket(family)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if options.reuse_port {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    if let IpAddr::V6(host) = address.ip() {
        sockopt::set_ipv6_v6only(&socket, !host.is_unspecified())?;
    }
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

impl Bound {
    /// Returns the bound address, or `None` for a Unix socket.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Bound::Tcp(listener) => listener.local_addr().ok(),
            Bound::Unix(..) => None,
        }
    }

    /// Registers the listener with the current Tokio runtime. `limit` limits its open connections.
    pub fn watch(self, limit: &'static ConnectionLimit) -> io::Result<Acceptor> {
        let listener = match self {
            Bound::Tcp(listener) => Listening::Tcp(TcpListener::from_std(listener)?),
            Bound::Unix(listener, path) => {
                Listening::Unix(UnixListener::from_std(listener)?, SocketFile(path))
            }
        };
        Ok(Acceptor { listener, limit })
    }
}

/// A listening socket that is registered with a Tokio runtime.
#[derive(Debug)]
pub struct Acceptor {
    listener: Listening,
    limit: &'static ConnectionLimit,
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        // Closing does not free the port while a child process that another thread is starting
        // shares the descriptor. Some systems cannot shut a listener down, and only close it.
        if let Listening::Tcp(listener) = &self.listener {
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Read);
        }
    }
}

#[derive(Debug)]
enum Listening {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

/// The path of a Unix socket's file, which is removed on drop.
#[derive(Debug)]
struct SocketFile(String);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The file may already be gone, which is fine.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Acceptor {
    /// Returns the bound `host:port`, or the path of the Unix socket.
    pub fn address(&self) -> String {
        match &self.listener {
            Listening::Tcp(listener) => {
                listener.local_addr().map(|address| address.to_string()).unwrap_or_default()
            }
            Listening::Unix(_, file) => file.0.clone(),
        }
    }

    /// Returns the next connection. Connections that would exceed the connection limit are closed
    /// immediately. The listener stays usable after an error, which either affects one connection
    /// or means that no descriptor is free.
    pub async fn accept(&self) -> io::Result<AcceptedSocket> {
        loop {
            let (socket, from): (OwnedFd, Origin) = match &self.listener {
                Listening::Tcp(listener) => {
                    let (stream, from) = listener.accept().await?;
                    prepare(&stream);
                    let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                    (stream.into_std()?.into(), Origin::Tcp(from))
                }
                Listening::Unix(listener, _) => {
                    (listener.accept().await?.0.into_std()?.into(), Origin::Unix)
                }
            };
            if let Some(permit) = self.limit.try_acquire(from) {
                return Ok(AcceptedSocket { socket, from, permit });
            }
        }
    }
}

/// Sets TCP_NODELAY, TCP keepalives and TCP_USER_TIMEOUT. Errors are ignored, because the socket
/// also works without these options.
fn prepare(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE);
    let _ = sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES);
    let _ = platform::set_user_timeout(socket, USER_TIMEOUT);
}

/// An accepted connection that is not registered with a Tokio runtime, so it can move to another
/// thread.
#[derive(Debug)]
pub struct AcceptedSocket {
    socket: OwnedFd,
    /// The remote end.
    pub from: Origin,
    permit: ConnectionPermit,
}

impl AcceptedSocket {
    /// Registers the connection with the current Tokio runtime.
    pub fn watch(self) -> io::Result<Socket> {
        let stream = match self.from {
            Origin::Tcp(_) => Either::Tcp(TcpStream::from_std(self.socket.into())?),
            Origin::Unix => Either::Unix(UnixStream::from_std(self.socket.into())?),
        };
        Ok(Socket { stream, _permit: Some(self.permit) })
    }
}

/// Returns the addresses of `host:port`, if necessary from the system's resolver.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.parse() {
        return Ok(vec![numeric]);
    }

    let address = address.to_string();
    threads::run_blocking("lookup", move || resolve_blocking(&address)).await?
}

fn resolve_blocking(address: &str) -> io::Result<Vec<SocketAddr>> {
    let Some((ip, zone, port)) = split_zone(address) else {
        return Ok(address.to_socket_addrs()?.collect());
    };

    // Only a link-local address needs its zone. For any other, the resolver rejects a zone's name,
    // which Go accepts.
    if !ip.is_unicast_link_local() {
        return Ok(vec![SocketAddr::new(ip.into(), port)]);
    }

    // The resolver knows the names of the interfaces, but takes no brackets.
    let found = (format!("{ip}%{zone}"), port).to_socket_addrs();
    let unknown = |_| io::Error::other(format!("this machine has no network interface {zone:?}"));
    Ok(found.map_err(unknown)?.collect())
}

/// Splits `[IP%ZONE]:PORT`. Returns `None` for any other address.
fn split_zone(address: &str) -> Option<(Ipv6Addr, &str, u16)> {
    let (host, port) = address.strip_prefix('[')?.rsplit_once("]:")?;
    let (ip, zone) = host.split_once('%')?;
    Some((ip.parse().ok()?, zone, port.parse().ok()?))
}

/// Connects to a TCP address or a Unix socket.
pub async fn dial(place: &SocketAddress) -> io::Result<Socket> {
    let stream = match place {
        SocketAddress::Tcp(address) => {
            let stream = super::happy_eyeballs::connect(resolve(address).await?).await?;
            prepare(&stream);
            Either::Tcp(stream)
        }
        SocketAddress::Unix(path) => Either::Unix(UnixStream::connect(path).await?),
    };
    Ok(Socket { stream, _permit: None })
}

/// A TCP or Unix socket connection.
#[derive(Debug)]
pub struct Socket {
    stream: Either,
    /// Counts this connection against its `ConnectionLimit`. Only accepted connections have a
    /// permit.
    _permit: Option<ConnectionPermit>,
}

#[derive(Debug)]
enum Either {
    Tcp(TcpStream),
    Unix(UnixStream),
    Lent(LentSocket),
}

macro_rules! either {
    ($socket:expr, $stream:ident => $call:expr) => {
        match &mut $socket.get_mut().stream {
            Either::Tcp($stream) => $call,
            Either::Unix($stream) => $call,
            Either::Lent($stream) => $call,
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Either::Tcp(stream) = &self.stream
            && let Some(lent) = LentSocket::replacing(stream.as_fd())
        {
            self.stream = Either::Lent(lent);
        }

        either!(self, stream => Pin::new(stream).poll_read(cx, buf))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => Pin::new(stream).poll_write(cx, buf))
    }
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => Pin::new(stream).poll_write_vectored(cx, bufs))
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => Pin::new(stream).poll_flush(cx))
    }
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::io::descriptors::PEERS;

    #[tokio::test]
    async fn a_copy_of_the_descriptor_does_not_keep_the_port() {
        // No other test uses this host, so none can take the port in between.
        let listener = bind_tcp("127.0.7.1:0", SocketOptions::default()).unwrap();
        let _inherited = listener.try_clone().unwrap();
        let acceptor = Bound::Tcp(listener).watch(&PEERS).unwrap();
        let address = acceptor.address();
        drop(acceptor);
        bind_tcp(&address, SocketOptions::default()).unwrap();
    }
}
