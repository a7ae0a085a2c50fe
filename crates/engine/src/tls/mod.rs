//! TLS for the client and peer ports, and the handling of connections before they are
//! authenticated.
//!
//! - Changed certificate files take effect with the next handshake. Unusable files never replace
//!   working ones.
//! - An open connection ends once the other end's certificate is no longer accepted.
//! - A rejected connection is logged on one line, with the certificate's subject and serial number
//!   and the reason.
//! - A client that sends nothing is disconnected after a timeout.
//! - An unauthenticated client costs no more than the work of verifying it.
//!
//! This module does not interpret the traffic on a connection, apart from using the first bytes to
//! distinguish the peer protocol from HTTP.
//!
//! Read first: `context` (handshakes), `acceptor` (TLS detection), `net` (peer connections). The
//! crate `quorate-tls` decides which certificates are accepted.

pub mod acceptor;
#[cfg(feature = "tls")]
pub mod context;
#[cfg(not(feature = "tls"))]
mod disabled;
pub mod net;
#[cfg(feature = "tls")]
mod open_connections;
mod peekable;
mod port;
#[cfg(feature = "tls")]
mod secure;
pub mod stream;
#[cfg(all(test, feature = "tls"))]
mod tests;

pub use acceptor::PortAcceptor;
#[cfg(feature = "tls")]
pub use context::TlsContext;
#[cfg(not(feature = "tls"))]
pub use disabled::TlsContext;
pub use net::PeerNet;
pub use port::Port;
#[cfg(all(feature = "inside", feature = "tls"))]
pub use quorate_tls::fuzz_chain;
#[cfg(feature = "tls")]
pub use quorate_tls::{TlsOptions, keys, peer_address::ReverseDns, pem, suites};
pub use stream::AcceptedConnection;
