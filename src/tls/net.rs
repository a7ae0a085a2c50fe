//! The peers' network of a real member: `io::Net` with certificates and socket files, chosen by an
//! address's scheme, and with a porter at the listening end.
//!
//! ```text
//!   accept -> room? -> TLS or plain (door) -> first frame whole? ----------------> transport
//!                                        \--> speaks HTTP? -> guests (the API's server)
//! ```
//!
//! What reaches transport has passed its handshake of certificates and has said a whole first
//! frame, so whoever dawdles costs nothing there. How many may dawdle is bounded, for each address
//! and in all, so that members still get in.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is a network that the rest reaches through io's traits"
)]

use super::door::Door;
use super::side::{Port, Side};
use super::stream::{Guest, Stream};
use crate::codec::frame::FRAME_HEADER_BYTES;
use crate::io::descriptors::PEERS;
use crate::io::sockets::{self, Acceptor, Bound, Loose, Place, SocketOptions};
use crate::io::tokio_backend::connection;
use crate::io::{BoxFuture, BoxFutureRef, Connection, Listener, Net, biased_select};
use crate::types::limits;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// For the handshake and the first frame together.
const PATIENCE: Duration = Duration::from_secs(5);
/// Connections that have not said their first frame: in all, and of one address. Members open two
/// each, and several may share an address.
const PENDING_MAX: usize = 256;
const PENDING_OF_ONE_MAX: usize = 32;

/// Whoever speaks HTTP on a peers' port, for the API's server.
pub type Guests = mpsc::Sender<Guest>;
/// HTTP callers that wait for the API's server to start; others are closed.
const GUESTS_MAX: usize = 64;

pub fn guests() -> (Guests, mpsc::Receiver<Guest>) {
    mpsc::channel(GUESTS_MAX)
}

/// Where members listen and how they reach each other.
pub struct PeerNet {
    secure: Option<Arc<Side>>,
    guests: Option<Guests>,
    /// Listened on already, by address.
    bound: Mutex<BTreeMap<String, Bound>>,
}

impl PeerNet {
    /// `secure` is needed for addresses with `https://` or `unixs://`.
    pub fn new(secure: Option<Arc<Side>>, guests: Option<Guests>) -> PeerNet {
        PeerNet { secure, guests, bound: Mutex::default() }
    }

    /// Listens at once, so that a port in use is found before anything else is done; `listen`
    /// takes it over. `address` as `Url::address` gives it.
    pub fn bind(&self, address: &str, options: SocketOptions) -> io::Result<()> {
        let bound = sockets::bind(&place(address).0, options)?;
        self.bound().insert(address.to_string(), bound);
        Ok(())
    }

    fn bound(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Bound>> {
        self.bound.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn side(&self) -> io::Result<Arc<Side>> {
        let missing = "https needs certificates: set --peer-cert-file and --peer-key-file";
        self.secure.clone().ok_or_else(|| io::Error::other(missing))
    }
}

/// Where, and whether with certificates.
fn place(address: &str) -> (Place, bool) {
    match address.split_once("://") {
        Some((scheme @ ("unix" | "unixs"), path)) => (Place::Unix(path.into()), scheme == "unixs"),
        Some((scheme, authority)) => (Place::Tcp(authority.into()), scheme == "https"),
        None => (Place::Tcp(address.into()), false),
    }
}

impl Net for PeerNet {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let (place, is_secure) = place(&addr);
        let bound = match self.bound().remove(&addr) {
            Some(bound) => Ok(bound),
            None => sockets::bind(&place, SocketOptions::default()),
        };
        let side = if is_secure { self.side().map(Some) } else { Ok(None) };
        let guests = self.guests.clone();
        Box::pin(async move {
            let door = Door::new(Port::Peers, !is_secure, side?, PATIENCE);
            let acceptor = bound?.watch(&PEERS)?;
            let porter = Arc::new(Porter { door, guests, pending: Mutex::default() });
            Ok(Box::new(PeerListener { acceptor, porter, arriving: JoinSet::new() })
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
            let stream = side.dial(socket, &host(&place)).await?;
            Ok(connection(stream, addr))
        })
    }

    fn resolve(&self, host: String) -> BoxFuture<io::Result<Vec<std::net::IpAddr>>> {
        crate::io::tokio_backend::TokioNet.resolve(host)
    }
}

/// What the other end's certificate must cover.
fn host(place: &Place) -> String {
    let (Place::Tcp(text) | Place::Unix(text)) = place;
    let host = text.rsplit_once(':').map_or(text.as_str(), |(host, _)| host);
    match place {
        // A file has no name that a certificate could cover, unless it looks like one.
        Place::Unix(_) if host.contains('/') => "localhost".to_string(),
        _ => host.trim_matches(['[', ']']).to_string(),
    }
}

struct PeerListener {
    acceptor: Acceptor,
    porter: Arc<Porter>,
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
                if let Some(place) = self.porter.clone().admit(&accepted) {
                    self.arriving.spawn(place.receive(accepted));
                }
            }
        })
    }
}

struct Porter {
    door: Door,
    guests: Option<Guests>,
    /// How many of each address have not said their first frame; one key for all files.
    pending: Mutex<BTreeMap<Option<IpAddr>, usize>>,
}

impl Porter {
    fn pending(&self) -> std::sync::MutexGuard<'_, BTreeMap<Option<IpAddr>, usize>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(self: Arc<Porter>, loose: &Loose) -> Option<Pending> {
        let ip = loose.from.ip();
        let mut pending = self.pending();
        let all: usize = pending.values().sum();
        let own = pending.entry(ip).or_default();
        if all >= PENDING_MAX || *own >= PENDING_OF_ONE_MAX {
            if *own == 0 {
                pending.remove(&ip);
            }
            drop(pending);
            self.door.reject(
                loose.from,
                "too many connections are waiting to complete the peer handshake",
            );
            return None;
        }
        *own += 1;
        drop(pending);
        Some(Pending { porter: self, ip })
    }
}

/// One that has not said its first frame.
struct Pending {
    porter: Arc<Porter>,
    ip: Option<IpAddr>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut pending = self.porter.pending();
        if let Some(own) = pending.get_mut(&self.ip) {
            *own -= 1;
            if *own == 0 {
                pending.remove(&self.ip);
            }
        }
    }
}

impl Pending {
    async fn receive(self, loose: Loose) -> Option<Connection> {
        let from = loose.from;
        let door = &self.porter.door;
        let mut guest = door.receive(loose).await?;
        match tokio::time::timeout(PATIENCE, first(&mut guest.stream)).await {
            Ok(First::Frame) => Some(connection(guest.stream, from.to_string())),
            Ok(First::Http) => {
                // Without a server, or with too many before it, there is nobody to answer.
                if let Some(guests) = &self.porter.guests {
                    let _ = guests.try_send(guest);
                }
                None
            }
            Ok(First::Nothing) => None,
            Ok(First::Other) => {
                door.reject(from, "the connection uses neither the peer protocol nor HTTP");
                None
            }
            Err(_) => {
                door.reject(from, "timed out waiting for the peer handshake");
                None
            }
        }
    }
}

/// What somebody opens a connection with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum First {
    /// A whole frame that may be a greeting.
    Frame,
    Http,
    /// It left.
    Nothing,
    Other,
}

async fn first(stream: &mut Stream) -> First {
    loop {
        if let Some(first) = judge(stream.seen()) {
            return first;
        }
        let before = stream.seen().len();
        match stream.look().await {
            Ok(seen) if seen.len() > before => {}
            _ => return First::Nothing,
        }
    }
}

/// `None` needs more bytes.
fn judge(seen: &[u8]) -> Option<First> {
    let length = u32::from_le_bytes(*seen.first_chunk()?) as usize;
    if (1..=limits::PEER_HELLO_BYTES_MAX).contains(&length) {
        return (seen.len() >= FRAME_HEADER_BYTES + length).then_some(First::Frame);
    }
    // A method, or HTTP/2's preface.
    let is_method = seen[..4].iter().all(|byte| byte.is_ascii_uppercase() || *byte == b' ');
    Some(if is_method && seen[0] != b' ' { First::Http } else { First::Other })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::frame::put_frame;
    use crate::types::url::address_of;
    use bytes::BytesMut;

    #[test]
    fn a_frame_is_told_from_http_and_rubbish() {
        let mut frame = BytesMut::new();
        put_frame(&mut frame, b"hello");
        for len in 0..frame.len() {
            assert_eq!(judge(&frame[..len]), None);
        }
        assert_eq!(judge(&frame), Some(First::Frame));
        for text in ["GET / HTTP/1.1", "PRI * HTTP/2.0", "POST /raft", "PUT /"] {
            assert_eq!(judge(text.as_bytes()), Some(First::Http), "{text}");
        }
        for other in [&b"\0\0\0\0"[..], b"hello", b"\xff\xff\xff\xff", b"    "] {
            assert_eq!(judge(other), Some(First::Other));
        }
    }

    #[test]
    fn an_address_says_where_and_how() {
        assert_eq!(place("a:1"), (Place::Tcp("a:1".into()), false));
        assert_eq!(place(&address_of("https://[::1]:2/")), (Place::Tcp("[::1]:2".into()), true));
        assert_eq!(place("unixs:///x"), (Place::Unix("/x".into()), true));
        assert_eq!(host(&place("https://[::1]:2").0), "::1");
        assert_eq!(host(&place("unixs://localhost:1").0), "localhost");
        assert_eq!(host(&place("unixs:///a/b").0), "localhost");
    }
}
