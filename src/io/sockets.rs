//! Plain sockets of the operating system: listening as Go's servers do, and what each connection
//! gets.
//!
//! A host that is "every address" (none, `0.0.0.0`, `::`) listens for IPv4 and IPv6 at once where
//! the machine has both; a name listens at its first IPv4 address if it has one. A socket's file
//! that was left behind is replaced. Who is gone without a word is noticed within a minute, two if
//! something was under way to it.
//!
//! Knows nothing of certificates and of what is spoken.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "sockets are what this file is for"
)]

use super::descriptors::{Room, Stay};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Connections that the kernel keeps until they are accepted: a thousand clients that start at
/// once should not run into a retransmission timeout.
const BACKLOG: i32 = 4096;
/// A silent connection is asked after this, and then this often, and dropped after so many
/// questions without an answer. Linux waits for `UNACKNOWLEDGED` instead of counting them.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
/// While something is under way nobody is asked: how long it may stay unacknowledged. Whoever
/// reads nothing for as long is gone as well.
const UNACKNOWLEDGED: Duration = Duration::from_secs(120);

/// What to listen at, without its scheme.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// `host:port`.
    Tcp(String),
    /// A socket's file.
    Unix(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketOptions {
    /// Others may listen at the same port (SO_REUSEPORT). An address in TIME_WAIT can always be
    /// had again.
    pub reuse_port: bool,
}

/// A socket that listens already and that no runtime watches yet.
#[derive(Debug)]
pub enum Bound {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener, String),
}

/// Listens. The error's kind is `AddrInUse` when somebody else does.
pub fn bind(place: &Place, options: SocketOptions) -> io::Result<Bound> {
    match place {
        Place::Tcp(address) => bind_tcp(address, options).map(Bound::Tcp),
        Place::Unix(path) => {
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
            // A machine without IPv6.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                listen(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port), options)
            }
            other => other,
        };
    }
    let all: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    let first = all.iter().find(|a| a.is_ipv4()).or(all.first());
    listen(
        *first.ok_or_else(|| io::Error::other("the host name does not resolve to any address"))?,
        options,
    )
}

fn listen(address: SocketAddr, options: SocketOptions) -> io::Result<std::net::TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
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
    /// `None` for a socket's file.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Bound::Tcp(listener) => listener.local_addr().ok(),
            Bound::Unix(..) => None,
        }
    }

    /// Hands it to the runtime that this is called on. `room` is what its connections may take.
    pub fn watch(self, room: &'static Room) -> io::Result<Acceptor> {
        let listener = match self {
            Bound::Tcp(listener) => Listening::Tcp(TcpListener::from_std(listener)?),
            Bound::Unix(listener, path) => {
                Listening::Unix(UnixListener::from_std(listener)?, Leftover(path))
            }
        };
        Ok(Acceptor { listener, room })
    }
}

/// A socket that is listened on.
#[derive(Debug)]
pub struct Acceptor {
    listener: Listening,
    room: &'static Room,
}

#[derive(Debug)]
enum Listening {
    Tcp(TcpListener),
    Unix(UnixListener, Leftover),
}

/// The file of a socket, removed with it.
#[derive(Debug)]
struct Leftover(String);

impl Drop for Leftover {
    fn drop(&mut self) {
        // It may be gone already: nobody minds.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Acceptor {
    pub fn address(&self) -> String {
        match &self.listener {
            Listening::Tcp(listener) => {
                listener.local_addr().map(|address| address.to_string()).unwrap_or_default()
            }
            Listening::Unix(_, leftover) => leftover.0.clone(),
        }
    }

    /// The next connection that there is room for; others are closed at once. An error concerns
    /// one connection, or says that there is no descriptor.
    pub async fn accept(&self) -> io::Result<Loose> {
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
            if let Some(stay) = self.room.enter(from) {
                return Ok(Loose { socket, from, stay });
            }
        }
    }
}

/// Small writes leave at once, and who is gone is noticed. A socket that takes no option works
/// without it.
fn prepare(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE);
    let _ = sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES);
    let _ = sockopt::set_tcp_user_timeout(socket, UNACKNOWLEDGED.as_millis() as u32);
}

/// Who is at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Tcp(SocketAddr),
    /// A process of this machine.
    Unix,
}

impl Origin {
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
            // As Go shows it.
            Origin::Unix => f.write_str("@"),
        }
    }
}

/// An accepted connection that no runtime watches: on its way to a thread.
#[derive(Debug)]
pub struct Loose {
    socket: OwnedFd,
    pub from: Origin,
    stay: Stay,
}

impl Loose {
    /// Hands it to the runtime that this is called on.
    pub fn watch(self) -> io::Result<Socket> {
        let stream = match self.from {
            Origin::Tcp(_) => Either::Tcp(TcpStream::from_std(self.socket.into())?),
            Origin::Unix => Either::Unix(UnixStream::from_std(self.socket.into())?),
        };
        Ok(Socket { stream, _stay: Some(self.stay) })
    }
}

/// Connects.
pub async fn dial(place: &Place) -> io::Result<Socket> {
    let stream = match place {
        Place::Tcp(address) => {
            let stream = TcpStream::connect(address.as_str()).await?;
            prepare(&stream);
            Either::Tcp(stream)
        }
        Place::Unix(path) => Either::Unix(UnixStream::connect(path).await?),
    };
    Ok(Socket { stream, _stay: None })
}

/// One connection.
#[derive(Debug)]
pub struct Socket {
    stream: Either,
    /// Of one that was accepted.
    _stay: Option<Stay>,
}

#[derive(Debug)]
enum Either {
    Tcp(TcpStream),
    Unix(UnixStream),
}

macro_rules! either {
    ($socket:expr, $stream:ident => $call:expr) => {
        match &mut $socket.get_mut().stream {
            Either::Tcp($stream) => $call,
            Either::Unix($stream) => $call,
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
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
