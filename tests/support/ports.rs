//! Finds free ports.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use tokio::net::TcpSocket;

/// Returns `address` if a server can listen there, with a free port in place of port 0.
///
/// The socket never listens: a child process that another test is starting holds a copy of it
/// until it executes its program, and a listening copy would keep the port from the server.
pub fn probe(address: SocketAddrV4) -> io::Result<SocketAddr> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address.into())?;
    socket.local_addr()
}
