//! The clients of a member: each connection, and what each user does over it in each keyspace.
//!
//! A request is counted by the member that serves it, because only that one knows the user. So a member
//! also knows the connections whose requests are forwarded to it. Nothing tells it when those close, and
//! it forgets them when they have been idle for long.

mod holdings;
mod load;
mod rates;

pub(crate) use holdings::Holdings;
pub(super) use rates::{ClientRates, Rates};

use super::NodeHandle;
use load::Load;
use quorate_engine::io::Mono;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::types::audit::{Author, ClientName, Identity, shortened, split_address};
use quorate_kv::types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::SetOnce;

/// A forwarded connection is forgotten after this time without a request, or earlier if there are more
/// than `FORWARDED_MAX`. That loses only its counts and the name of its user.
const FORWARDED_IDLE: Duration = Duration::from_secs(600);
const FORWARDED_MAX: usize = 32_768;
/// A client with more requests in flight than this is the first to be refused when a queue is full.
const LIGHT_REQUESTS_MAX: u64 = 8;

/// A connection's member, and its number there.
pub(crate) type ConnectionId = (NodeId, u64);

/// The connections that a member knows.
#[derive(Default)]
pub(super) struct Connections {
    own: Mutex<BTreeMap<u64, Arc<Connection>>>,
    last_number: AtomicU64,
    forwarded: Mutex<Forwarded>,
}

#[derive(Default)]
struct Forwarded {
    /// Each with the time of its last request.
    connections: BTreeMap<ConnectionId, (Arc<Connection>, Mono)>,
    swept: Mono,
}

#[derive(Debug)]
pub struct Connection {
    /// Without the user agent.
    description: pb::ClientConnection,
    user_agent: OnceLock<String>,
    /// When this member got to know the connection.
    since: Mono,
    clients: Mutex<BTreeMap<GroupId, Vec<Arc<Client>>>>,
    must_close: SetOnce<()>,
}

/// Keeps a connection in its member's list.
pub struct OpenConnection {
    node: NodeHandle,
    pub connection: Arc<Connection>,
}

/// Where a request comes from.
#[derive(Clone, Debug)]
pub struct Source {
    pub connection: Arc<Connection>,
    /// The user of the default keyspace who acts as the root of the request's keyspace.
    pub administrator: Option<Arc<str>>,
}

/// One user of one keyspace on one connection.
#[derive(Debug)]
pub struct Client {
    connection: Weak<Connection>,
    connection_id: ConnectionId,
    pub(crate) identity: Identity,
    pub(crate) address: String,
    pub(crate) author: Author,
    load: Mutex<Load>,
    in_flight: AtomicU64,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        lock(&self.node.connections().own).remove(&self.connection.description.number);
    }
}

impl Connection {
    fn new(mut description: pb::ClientConnection, since: Mono) -> Arc<Connection> {
        let agent = std::mem::take(&mut description.user_agent);
        let user_agent = if agent.is_empty() { OnceLock::new() } else { agent.into() };
        let (clients, must_close) = Default::default();
        Arc::new(Connection { description, user_agent, since, clients, must_close })
    }

    pub(crate) fn id(&self) -> ConnectionId {
        (NodeId(self.description.member), self.description.number)
    }

    pub(crate) fn describe(&self) -> pb::ClientConnection {
        let user_agent = self.user_agent.get().cloned().unwrap_or_default();
        pb::ClientConnection { user_agent, ..self.description.clone() }
    }

    pub(crate) fn certificate(&self) -> Option<&pb::ClientCertificate> {
        self.description.certificate.as_ref()
    }

    /// Keeps the user agent of the first request.
    pub(crate) fn note_user_agent<'a>(&self, sent: impl FnOnce() -> &'a [u8]) {
        self.user_agent.get_or_init(|| shortened(&String::from_utf8_lossy(sent())));
    }

    /// Returns the client that `user` is in `group`, which is listed from now on.
    pub(crate) fn client(
        self: &Arc<Connection>,
        group: GroupId,
        user: &str,
        is_administrator: bool,
    ) -> Arc<Client> {
        let mut clients = lock(&self.clients);
        let clients = clients.entry(group).or_default();
        let is_same = |it: &&Arc<Client>| {
            it.identity.user == user && it.identity.is_administrator == is_administrator
        };
        if let Some(client) = clients.iter().find(is_same) {
            return client.clone();
        }

        let address = self.description.address.clone();
        let (host, port) = split_address(&address);
        let identity = Identity {
            user: user.to_string(),
            certificate: self.certificate().map(|it| it.name.clone()).unwrap_or_default(),
            host: host.to_string(),
            is_administrator,
        };
        let client = Arc::new(Client {
            connection: Arc::downgrade(self),
            connection_id: self.id(),
            author: Author::new(&identity, port),
            identity,
            address,
            load: Mutex::new(Load::new(self.since)),
            in_flight: 0.into(),
        });
        clients.push(client.clone());
        client
    }

    /// Returns the connection's clients, each with its keyspace.
    pub(crate) fn clients(&self) -> Vec<(GroupId, Arc<Client>)> {
        let clients = lock(&self.clients);
        let of_group = |(group, all): (&GroupId, &Vec<Arc<Client>>)| {
            Vec::from_iter(all.iter().map(|client| (*group, client.clone())))
        };
        clients.iter().flat_map(of_group).collect()
    }

    /// Returns whether an administrator has acted as the root of `group` over this connection.
    pub(crate) fn has_administered(&self, group: GroupId) -> bool {
        let clients = lock(&self.clients);
        clients.get(&group).is_some_and(|all| all.iter().any(|it| it.identity.is_administrator))
    }

    pub(crate) fn close(&self) {
        _ = self.must_close.set(());
    }

    /// Resolves once an operator has disconnected the client.
    pub async fn closed(&self) {
        self.must_close.wait().await;
    }

    /// Returns whether a request, a stream or a watcher refers to one of the clients.
    fn is_in_use(&self) -> bool {
        lock(&self.clients).values().flatten().any(|client| Arc::strong_count(client) > 1)
    }
}

impl Source {
    /// Returns the client of a request in `group`, whose login is that of `user`.
    pub(crate) fn client(&self, group: GroupId, user: &str) -> Arc<Client> {
        let administrator = self.administrator.as_deref();
        self.connection.client(group, administrator.unwrap_or(user), administrator.is_some())
    }
}

impl Client {
    pub(crate) fn count(&self, now: Mono, requests: u64, bytes: u64) {
        lock(&self.load).add(now, requests, bytes);
    }

    pub(crate) fn begin_request(&self) {
        self.in_flight.fetch_add(1, Relaxed);
    }

    pub(crate) fn end_request(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    pub(super) fn is_light(&self) -> bool {
        self.in_flight.load(Relaxed) <= LIGHT_REQUESTS_MAX
    }

    pub(crate) fn connection_id(&self) -> ConnectionId {
        self.connection_id
    }

    fn is_named(&self, name: &ClientName) -> bool {
        name.matches(&self.identity.user, &self.identity.certificate, &self.address)
    }

    /// Returns the client's user and counts.
    pub(crate) fn describe(&self, now: Mono) -> pb::Client {
        pb::Client {
            user: self.identity.user.clone(),
            administrator: self.identity.is_administrator,
            ..lock(&self.load).describe(now)
        }
    }
}

impl Forwarded {
    fn sweep(&mut self, now: Mono) {
        let is_full = self.connections.len() >= FORWARDED_MAX;
        let pause = if is_full { Duration::from_secs(1) } else { FORWARDED_IDLE / 10 };
        if now.since(self.swept) < pause {
            return;
        }

        self.swept = now;
        let idle_max = if is_full { pause } else { FORWARDED_IDLE };
        self.connections.retain(|_, (it, used)| now.since(*used) < idle_max || it.is_in_use());
    }
}

impl NodeHandle {
    fn connections(&self) -> &Connections {
        &self.shared.frontend.connections
    }

    /// Lists a connection to this member, until the result is dropped.
    pub(crate) fn open_connection(
        &self,
        address: String,
        certificate: Option<pb::ClientCertificate>,
    ) -> OpenConnection {
        // The numbers begin at the time, because other members may remember those before a restart.
        let opened_ms = self.wall_ms();
        let last_number = &self.connections().last_number;
        last_number.fetch_max(opened_ms.wrapping_mul(1_000), Relaxed);
        let number = last_number.fetch_add(1, Relaxed) + 1;

        let member = self.member_id().0;
        let user_agent = String::new();
        let description =
            pb::ClientConnection { member, number, address, certificate, user_agent, opened_ms };
        let connection = Connection::new(description, self.now());
        lock(&self.connections().own).insert(number, connection.clone());
        OpenConnection { node: self.of_default_keyspace(), connection }
    }

    /// Returns the connection that a forwarded request describes.
    pub(crate) fn forwarded_connection(&self, described: pb::ClientConnection) -> Arc<Connection> {
        let id = (NodeId(described.member), described.number);
        if id.0 == self.member_id()
            && let Some(own) = self.own_connection(id.1)
        {
            return own;
        }

        let now = self.now();
        let mut forwarded = lock(&self.connections().forwarded);
        forwarded.sweep(now);

        let new = || (Connection::new(described, now), now);
        let (connection, used) = forwarded.connections.entry(id).or_insert_with(new);
        *used = now;
        connection.clone()
    }

    pub(crate) fn own_connection(&self, number: u64) -> Option<Arc<Connection>> {
        lock(&self.connections().own).get(&number).cloned()
    }

    pub(crate) fn own_connections(&self) -> Vec<Arc<Connection>> {
        lock(&self.connections().own).values().cloned().collect()
    }

    /// Returns the connections to other members whose requests this one has served. Some may be closed.
    pub(crate) fn forwarded_connections(&self) -> Vec<Arc<Connection>> {
        let forwarded = lock(&self.connections().forwarded);
        forwarded.connections.values().map(|(connection, _)| connection.clone()).collect()
    }

    /// Returns a handle whose writes have `client` as their author, and count towards its limits.
    pub(crate) fn for_client(&self, client: Option<Arc<Client>>) -> NodeHandle {
        let NodeHandle { shared, slot, wake_queue, .. } = self;
        NodeHandle {
            shared: shared.clone(),
            slot: slot.clone(),
            wake_queue: wake_queue.clone(),
            client,
        }
    }

    /// Returns the handle of a stream whose client has turned out to be `user`.
    pub(crate) fn for_user(&self, user: &str) -> NodeHandle {
        let client = self.client().filter(|client| !client.identity.is_administrator);
        match client.and_then(|client| client.connection.upgrade()) {
            Some(connection) => self.for_client(Some(connection.client(self.group(), user, false))),
            None => self.clone(),
        }
    }

    pub(crate) fn client(&self) -> Option<&Arc<Client>> {
        self.client.as_ref()
    }

    /// Counts a message on a stream as a request of the handle's client.
    pub(crate) fn count_message(&self) {
        if let Some(client) = self.client() {
            client.count(self.now(), 1, 0);
        }
    }
}
