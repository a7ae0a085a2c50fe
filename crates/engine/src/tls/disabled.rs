//! Replaces `context` in a build without the feature `tls`, so that plain connections are screened
//! by the same code in both builds.

use super::stream::{AcceptedConnection, Peekable, Stream};
use crate::io::sockets::{Origin, Socket};

/// A type without values: an `Option<Arc<TlsContext>>` is always `None`.
#[derive(Debug)]
pub struct TlsContext(std::convert::Infallible);

impl TlsContext {
    pub(super) fn requires_client_certificate(&self) -> bool {
        match self.0 {}
    }

    pub(super) async fn accept(
        &self,
        _: Peekable<Socket>,
        _: Origin,
    ) -> Option<AcceptedConnection> {
        match self.0 {}
    }

    pub(super) async fn dial_peer(&self, _: Socket, _: &str) -> std::io::Result<Stream> {
        match self.0 {}
    }
}
