//! The real peer network: an `io::Net` over TCP or Unix sockets, with or without TLS as the
//! address's scheme says. Its listeners screen each connection before the transport sees it.
//!
//! ```text
//!   accept -> under the limit? -> TLS or plain -> first frame complete? -> transport
//!                                             \-> HTTP request? ---------> API server
//! ```
//!
//! A connection reaches the transport only after its TLS handshake and a complete first frame, so
//! slow clients cost the transport nothing. The number of connections that have not got that far is
//! limited per IP address and in total, so that slow clients cannot keep members from connecting.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this module implements io's network traits on real sockets"
)]

use super::acceptor::PortAcceptor;
use super::stream::{AcceptedConnection, Stream};
use super::{Port, TlsContext};
use crate::codec::frame::FRAME_HEADER_BYTES;
use crate::io::descriptors::PEERS;
use crate::io::sockets::{self, AcceptedSocket, Acceptor, Bound, SocketAddress, SocketOptions};
use crate::io::tokio_backend::connection;
use crate::io::{BoxFuture, BoxFutureRef, Connection, Listener, Net, biased_select};
use crate::types::limits;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Timeout for the TLS handshake, and then again for the first frame. At the accepting side, each
/// takes at most one round trip and no sync. The longest election timeout suits round trips of 5 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of accepted connections that have not yet sent their first frame.
/// `PENDING_PER_IP_MAX` limits those from one IP address. That limit must allow for two connections
/// from each member, even if several members share an address.
const PENDING_MAX: usize = 256;
const PENDING_PER_IP_MAX: usize = 32;

/// Passes HTTP connections that arrive on a peer port to the API server.
pub type HttpSender = mpsc::Sender<AcceptedConnection>;
/// Maximum number of HTTP connections that arrived on a peer port and are queued for the API
/// server. Any more are closed.
const HTTP_QUEUE_MAX: usize = 64;

/// Creates the channel that passes HTTP connections from the peer ports to the API server.
pub fn http_channel() -> (HttpSender, mpsc::Receiver<AcceptedConnection>) {
    mpsc::channel(HTTP_QUEUE_MAX)
}

type LoadTls = dyn Fn() -> Result<Arc<TlsContext>, String> + Send + Sync;

/// The network over which members listen for and dial each other.
pub struct PeerNet {
    secure: OnceLock<Arc<TlsContext>>,
    /// Provides `secure` when it is first needed.
    load_tls: Box<LoadTls>,
    http_channel: Option<HttpSender>,
    /// Sockets that `bind` has bound and `listen` has not yet taken over, by address.
    bound: Mutex<BTreeMap<String, Bound>>,
    has_plaintext_listener: AtomicBool,
}

impl PeerNet {
    /// Creates the network. `secure` is required for `https://` and `unixs://` addresses. HTTP
    /// connections are sent to `http_channel`, or closed if it is `None`.
    pub fn new(secure: Option<Arc<TlsContext>>, http_channel: Option<HttpSender>) -> PeerNet {
        let missing = "https needs certificates, and this member has none";
        PeerNet::with_tls_on_demand(
            move || secure.clone().ok_or_else(|| missing.into()),
            http_channel,
        )
    }

    /// Like `new`, but calls `load_tls` whenever an address needs TLS, until a call succeeds.
    pub fn with_tls_on_demand(
        load_tls: impl Fn() -> Result<Arc<TlsContext>, String> + Send + Sync + 'static,
        http_channel: Option<HttpSender>,
    ) -> PeerNet {
        PeerNet {
            secure: OnceLock::new(),
            load_tls: Box::new(load_tls),
            http_channel,
            bound: Mutex::default(),
            has_plaintext_listener: false.into(),
        }
    }

    /// Binds `address` immediately, so that a port in use is detected early in startup. A later
    /// `listen` takes over the socket. `address` has the form that `Url::address` returns.
    pub fn bind(&self, address: &str, options: SocketOptions) -> io::Result<()> {
        let bound = sockets::bind(&place(address).0, options)?;
        self.bound().insert(address.to_string(), bound);
        Ok(())
    }

    fn bound(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Bound>> {
        self.bound.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn side(&self) -> io::Result<Arc<TlsContext>> {
        if let Some(context) = self.secure.get() {
            return Ok(context.clone());
        }
        let context = (self.load_tls)().map_err(io::Error::other)?;
        Ok(self.secure.get_or_init(|| context).clone())
    }
}

/// Parses an address into its socket address and whether it uses TLS.
fn place(address: &str) -> (SocketAddress, bool) {
    match address.split_once("://") {
        Some((scheme @ ("unix" | "unixs"), path)) => {
            (SocketAddress::Unix(path.into()), scheme == "unixs")
        }
        Some((scheme, authority)) => (SocketAddress::Tcp(authority.into()), scheme == "https"),
        None => (SocketAddress::Tcp(address.into()), false),
    }
}

impl Net for PeerNet {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let (place, is_secure) = place(&addr);
        self.has_plaintext_listener.fetch_or(!is_secure, Relaxed);
        let bound = match self.bound().remove(&addr) {
            Some(bound) => Ok(bound),
            None => sockets::bind(&place, SocketOptions::default()),
        };
        let side = if is_secure { self.side().map(Some) } else { Ok(None) };
        let http_channel = self.http_channel.clone();
        Box::pin(async move {
            let port = PortAcceptor::new(Port::Peers, !is_secure, side?, HANDSHAKE_TIMEOUT);
            let acceptor = bound?.watch(&PEERS)?;
            let admission = Arc::new(Admission { port, http_channel, pending: Mutex::default() });
            Ok(Box::new(PeerListener { acceptor, admission, arriving: JoinSet::new() })
                as Box<dyn Listener>)
        })
    }

    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>> {
        let (place, is_secure) = place(&addr);
        let side = if is_secure { self.side().map(Some) } else { Ok(None) };
        Box::pin(async move {
            let side = side?;
            let socket = sockets::dial(&place).await?;
            let Some(side) = side else { return Ok(connection(socket, addr)) };
            let stream = side.dial_peer(socket, &host(&place)).await?;
            Ok(connection(stream, addr))
        })
    }

    fn authenticates_callers(&self) -> bool {
        !self.has_plaintext_listener.load(Relaxed)
            && self.secure.get().is_some_and(|tls| tls.requires_client_certificate())
    }

    fn resolve(&self, host: String) -> BoxFuture<io::Result<Vec<std::net::IpAddr>>> {
        crate::io::tokio_backend::TokioNet.resolve(host)
    }
}

/// Returns the host name that the dialed server's certificate must be valid for.
fn host(place: &SocketAddress) -> String {
    let (SocketAddress::Tcp(text) | SocketAddress::Unix(text)) = place;
    let host = text.rsplit_once(':').map_or(text.as_str(), |(host, _)| host);
    match place {
        // A Unix socket has no host name. If its path contains a slash, use `localhost`. Otherwise
        // take the socket's name as the host, without any `:port` suffix.
        SocketAddress::Unix(_) if host.contains('/') => "localhost".to_string(),
        _ => host.trim_matches(['[', ']']).to_string(),
    }
}

struct PeerListener {
    acceptor: Acceptor,
    admission: Arc<Admission>,
    arriving: JoinSet<Option<Connection>>,
}

impl Listener for PeerListener {
    fn local_addr(&self) -> String {
        self.acceptor.address()
    }

    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(async move {
            loop {
                let accepted = biased_select! {
                    arrived = self.arriving.join_next(), if !self.arriving.is_empty() => {
                        match arrived {
                            Some(Ok(Some(connection))) => return Ok(connection),
                            _ => continue,
                        }
                    },
                    accepted = self.acceptor.accept() => accepted?,
                };
                if let Some(place) = self.admission.clone().admit(&accepted) {
                    self.arriving.spawn(place.receive(accepted));
                }
            }
        })
    }
}

struct Admission {
    port: PortAcceptor,
    http_channel: Option<HttpSender>,
    /// For each IP address, the number of connections that have not yet sent their first frame. All
    /// Unix sockets share the key `None`.
    pending: Mutex<BTreeMap<Option<IpAddr>, usize>>,
}

impl Admission {
    fn pending(&self) -> std::sync::MutexGuard<'_, BTreeMap<Option<IpAddr>, usize>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(self: Arc<Admission>, accepted: &AcceptedSocket) -> Option<Pending> {
        let ip = accepted.from.ip();
        let mut pending = self.pending();
        let all: usize = pending.values().sum();
        let own = pending.entry(ip).or_default();
        if all >= PENDING_MAX || *own >= PENDING_PER_IP_MAX {
            if *own == 0 {
                pending.remove(&ip);
            }
            drop(pending);
            self.port.reject(
                accepted.from,
                "too many connections are waiting to complete the peer handshake",
            );
            return None;
        }
        *own += 1;
        drop(pending);
        Some(Pending { admission: self, ip })
    }
}

/// A connection that has not yet sent its first frame. It counts toward `PENDING_MAX` and
/// `PENDING_PER_IP_MAX` until this value is dropped.
struct Pending {
    admission: Arc<Admission>,
    ip: Option<IpAddr>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut pending = self.admission.pending();
        if let Some(own) = pending.get_mut(&self.ip) {
            *own -= 1;
            if *own == 0 {
                pending.remove(&self.ip);
            }
        }
    }
}

impl Pending {
    async fn receive(self, accepted: AcceptedSocket) -> Option<Connection> {
        let from = accepted.from;
        let port = &self.admission.port;
        let mut incoming = port.receive(accepted).await?;
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, read_preamble(&mut incoming.stream)).await {
            Ok(Preamble::Frame) => Some(connection(incoming.stream, from.to_string())),
            Ok(Preamble::Http) => {
                // Pass the connection to the API server. If there is no API server or its queue is
                // full, the connection is dropped, which closes it.
                if let Some(http_channel) = &self.admission.http_channel {
                    let _ = http_channel.try_send(incoming);
                }
                None
            }
            Ok(Preamble::Nothing) => None,
            Ok(Preamble::Other) => {
                port.reject(from, "the connection uses neither the peer protocol nor HTTP");
                None
            }
            Err(_) => {
                port.reject(from, "timed out waiting for the peer handshake");
                None
            }
        }
    }
}

/// The kind of data that a connection starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Preamble {
    /// A complete frame, which may be a peer's hello.
    Frame,
    Http,
    /// The connection was closed before it sent enough data to classify.
    Nothing,
    Other,
}

async fn read_preamble(stream: &mut Stream) -> Preamble {
    loop {
        if let Some(first) = classify(stream.seen()) {
            return first;
        }
        let before = stream.seen().len();
        match stream.peek().await {
            Ok(seen) if seen.len() > before => {}
            _ => return Preamble::Nothing,
        }
    }
}

/// Classifies the first bytes of a connection. Returns `None` if more bytes are needed.
fn classify(seen: &[u8]) -> Option<Preamble> {
    let length = u32::from_le_bytes(*seen.first_chunk()?) as usize;
    if (1..=limits::PEER_HELLO_BYTES_MAX).contains(&length) {
        return (seen.len() >= FRAME_HEADER_BYTES + length).then_some(Preamble::Frame);
    }
    // An HTTP method, or the HTTP/2 preface.
    let is_method = seen[..4].iter().all(|byte| byte.is_ascii_uppercase() || *byte == b' ');
    Some(if is_method && seen[0] != b' ' { Preamble::Http } else { Preamble::Other })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::frame::put_frame;
    use crate::types::url::address_of;
    use bytes::BytesMut;

    #[test]
    fn classifies_frames_http_and_garbage() {
        let mut frame = BytesMut::new();
        put_frame(&mut frame, b"hello");
        for len in 0..frame.len() {
            assert_eq!(classify(&frame[..len]), None);
        }
        assert_eq!(classify(&frame), Some(Preamble::Frame));
        for text in ["GET / HTTP/1.1", "PRI * HTTP/2.0", "POST /raft", "PUT /"] {
            assert_eq!(classify(text.as_bytes()), Some(Preamble::Http), "{text}");
        }
        for other in [&b"\0\0\0\0"[..], b"hello", b"\xff\xff\xff\xff", b"    "] {
            assert_eq!(classify(other), Some(Preamble::Other));
        }
    }

    #[test]
    fn an_address_says_where_and_how() {
        assert_eq!(place("a:1"), (SocketAddress::Tcp("a:1".into()), false));
        assert_eq!(
            place(&address_of("https://[::1]:2/")),
            (SocketAddress::Tcp("[::1]:2".into()), true)
        );
        assert_eq!(place("unixs:///x"), (SocketAddress::Unix("/x".into()), true));
        assert_eq!(host(&place("https://[::1]:2").0), "::1");
        assert_eq!(host(&place("unixs://localhost:1").0), "localhost");
        assert_eq!(host(&place("unixs:///a/b").0), "localhost");
    }
}
