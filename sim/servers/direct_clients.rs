//! Gives the direct calls of one client one connection, because a member counts its refusals by connection.

use crate::isolation::lock;
use quorate::api::connection::server::ConnectionInfo;
use quorate::member::clients::{OpenConnection, Source};
use quorate_raft::types::prng::Prng;
use std::sync::{Arc, Mutex, Weak};

/// What one process knows of its clients' connections.
#[derive(Default)]
pub struct DirectClients(Mutex<Vec<DirectClient>>);

struct DirectClient {
    identity: Weak<Mutex<Prng>>,
    connection: Arc<ConnectionInfo>,
    _listed: Option<OpenConnection>,
}

impl DirectClients {
    /// Without `delays`, the request gets a connection of its own.
    pub fn connection_of(
        &self,
        delays: Option<&Arc<Mutex<Prng>>>,
        connect: impl FnOnce() -> Option<OpenConnection>,
    ) -> Arc<ConnectionInfo> {
        let Some(identity) = delays.map(Arc::downgrade) else { return Arc::default() };
        let mut clients = lock(&self.0);
        if let Some(known) = clients.iter().find(|it| it.identity.ptr_eq(&identity)) {
            return known.connection.clone();
        }

        let listed = connect();
        let source = listed
            .as_ref()
            .map(|it| Source { connection: it.connection.clone(), administrator: None });
        let connection = Arc::new(ConnectionInfo { source, ..ConnectionInfo::default() });
        clients.retain(|it| it.identity.strong_count() > 0);
        clients.push(DirectClient { identity, connection: connection.clone(), _listed: listed });
        connection
    }

    /// A listed connection holds the member, which holds the process.
    pub fn close_all(&self) {
        lock(&self.0).clear();
    }
}
