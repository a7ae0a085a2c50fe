//! Finds out whether anything runs at a source's endpoint.
//!
//! Only the source's own address can show that it is absent. A failure on the way there, as of a
//! proxy, of DNS or of this machine, leaves the question open.

use crate::client::address::Address;
use crate::client::connection::Connection;
use crate::client::proxy::Proxy;
use futures_util::future::{join, join_all};
use quorate::migration::Presence;
use quorate_engine::io::sockets::{self, Socket, SocketAddress};
use quorate_engine::tls::Port;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// HTTP/2's preface, and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// `limit` applies to each step.
pub(super) async fn at(endpoint: &str, limit: Duration) -> Presence {
    let attempt = async |has_tls| match answers(endpoint, has_tls, limit).await {
        Ok(true) => Presence::Answers(endpoint.to_string()),
        Ok(false) => Presence::Absent,
        Err(why) => Presence::Unknown(format!("{endpoint}: {why}")),
    };

    let (plain, secure) = join(attempt(false), attempt(true)).await;
    plain.max(secure)
}

async fn answers(endpoint: &str, has_tls: bool, limit: Duration) -> io::Result<bool> {
    let address = Address::parse(endpoint).map_err(io::Error::other)?;
    let Some(mut socket) = connect(&address.place, limit).await? else { return Ok(false) };

    let greeting = async {
        if has_tls {
            let settings = Connection { insecure_skip_tls_verify: true, ..Connection::default() };
            let context = settings.tls_context(Port::Clients, None).map_err(io::Error::other)?;
            return context.dial(socket, &address.server_name).await.map(drop);
        }
        socket.write_all(PREFACE).await?;
        socket.read_u8().await.map(drop)
    };

    // A paused etcd is silent, and so is one that has started and waits for its quorum.
    let silence = "it accepts connections, but has not answered";
    let Err(error) = within(limit, silence, greeting).await else { return Ok(true) };
    match error.kind() {
        // The server has refused the TLS handshake.
        ErrorKind::InvalidData => Ok(true),
        // A load balancer without a live member accepts connections, and closes them.
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Ok(false),
        _ => Err(error),
    }
}

/// Returns `None` if the address refuses or ignores connections.
async fn connect(place: &SocketAddress, limit: Duration) -> io::Result<Option<Socket>> {
    if let Some(proxy) = Proxy::from_environment(place).map_err(io::Error::other)? {
        let silence = "the proxy from HTTPS_PROXY has not answered";
        return within(limit, silence, proxy.connect()).await.map(Some);
    }

    // `sockets::dial` resolves names too, but a silent resolver would then look like a silent host.
    let (SocketAddress::Tcp(name) | SocketAddress::Unix(name)) = place;
    let addresses = within(limit, "DNS has not answered", sockets::resolve(name)).await?;
    let dial = |address: SocketAddr| async move {
        let dialed = timeout(limit, sockets::dial(&SocketAddress::Tcp(address.to_string()))).await;
        dialed.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    };

    let mut errors = Vec::new();
    for dialed in join_all(addresses.into_iter().map(dial)).await {
        match dialed {
            Ok(socket) => return Ok(Some(socket)),
            Err(error) => errors.push(error),
        }
    }

    // One address is enough, because this machine may lack IPv4 or IPv6.
    let signs = [ErrorKind::ConnectionRefused, ErrorKind::HostUnreachable, ErrorKind::TimedOut];
    if errors.iter().any(|error| signs.contains(&error.kind())) {
        return Ok(None);
    }
    Err(errors.pop().unwrap_or_else(|| io::Error::other("its name has no address")))
}

async fn within<T>(
    limit: Duration,
    silence: &str,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, step).await.map_err(|_| io::Error::other(format!("{silence} in {limit:?}")))?
}
