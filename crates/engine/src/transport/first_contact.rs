//! Listens at the peer port before a member exists, to learn whether a running cluster already has
//! a member at this address. Such a cluster keeps dialing it.

use super::dial::ABSENT_BACKOFF_MAX;
use super::frame::Greeting;
use super::hello::Hello;
use super::peers::StartError;
use super::state::lock;
use super::timeouts::Timeouts;
use super::wire::FrameReader;
use crate::io::{BoxFuture, Connection, Io, Listener, Net, biased_select};
use crate::types::limits;
use core::net::IpAddr;
use futures_util::StreamExt as _;
use futures_util::future::select_all;
use futures_util::stream::FuturesUnordered;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The time within which a reachable peer calls: its longest backoff, and a TLS handshake. A peer
/// on a slower link calls after the member has started, and `runtime::probation` acts on that.
pub const CALL_EXPECTED_WITHIN: Duration =
    ABSENT_BACKOFF_MAX.saturating_add(Duration::from_millis(10));

type Listeners = Vec<(String, Box<dyn Listener>)>;

/// The peer listeners of a process that is not a member yet.
pub struct FirstContact {
    io: Io,
    listeners: Listeners,
}

impl FirstContact {
    /// Listens on each of `addrs`.
    pub async fn listen(io: &Io, addrs: &[String]) -> Result<FirstContact, StartError> {
        let mut listeners = Vec::new();
        for addr in addrs {
            let failed = |source| StartError::Bind { addr: addr.clone(), source };
            listeners.push((addr.clone(), io.net.listen(addr.clone()).await.map_err(failed)?));
        }
        Ok(FirstContact { io: io.clone(), listeners })
    }

    /// Returns the next caller's hello, which proves nothing. Every connection is closed without a
    /// reply, so that members that start together do not wait for each other.
    pub async fn next_hello(&mut self) -> Hello {
        let clock = &*self.io.clock;
        let mut greetings = FuturesUnordered::new();
        while !self.listeners.is_empty() {
            let accepts =
                select_all(self.listeners.iter_mut().map(|(_, listener)| listener.accept()));
            let accepted = biased_select! {
                greeting = greetings.next(), if !greetings.is_empty() => match greeting {
                    Some(Ok(Greeting::Hello(hello))) => return hello,
                    _ => continue,
                },
                accepted = accepts => accepted.0,
            };

            let Ok(Connection { reader, writer, .. }) = accepted else { break };
            if greetings.len() < limits::PEER_INBOUND_MAX {
                greetings.push(async move {
                    let _open = writer;
                    // A caller sends its hello without waiting for a round trip.
                    FrameReader::new(reader).greeting(clock, Timeouts::default()).await
                });
            }
        }
        std::future::pending().await
    }

    /// Returns an `Io` that passes these listeners on to the transport, so that the ports stay bound.
    pub fn into_io(self) -> Io {
        let net = Listening { net: self.io.net.clone(), listeners: Mutex::new(self.listeners) };
        Io { net: Arc::new(net), ..self.io }
    }
}

struct Listening {
    net: Arc<dyn Net>,
    listeners: Mutex<Listeners>,
}

impl Net for Listening {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let mut listeners = lock(&self.listeners);
        match listeners.iter().position(|(bound, _)| *bound == addr) {
            Some(at) => Box::pin(std::future::ready(Ok(listeners.remove(at).1))),
            None => self.net.listen(addr),
        }
    }
    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>> {
        self.net.dial(addr)
    }
    fn resolve(&self, host: String) -> BoxFuture<io::Result<Vec<IpAddr>>> {
        self.net.resolve(host)
    }
    fn authenticates_callers(&self) -> bool {
        self.net.authenticates_callers()
    }
}
