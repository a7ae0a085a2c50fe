//! A connection to one member of a source, whose identity has been checked.

use crate::KEYSPACE_HEADER;
use crate::follower::connection::{Client, Connection, Connector};
use crate::follower::source::{Probe, Source, rpc};
use crate::follower::{Stop, describe};
use crate::grpc::headers;
use crate::proto::etcdserverpb as etcd;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue};
use quorate_engine::io::{BoxFutureRef, Clock, until};
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::{Access, Migration};
use quorate_raft::probes::probe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::Status;

/// The next endpoint is tried after this time, while the earlier ones may still answer.
const STAGGER: Duration = Duration::from_millis(200);

const VERSION_HEADER: &str = "client-api-version";
/// The value of `VERSION_HEADER` in requests to a source. etcd counts requests by that header, which
/// tells a switch whether the source has other clients.
pub const FOLLOWER: &str = "quorate-follower";

/// The error of a request that was not sent, because its connection had been closed.
pub const CONNECTION_CLOSED: &str = "the connection has been closed";

/// What an attempt to reach a source has shown. Stronger evidence that it runs is greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// Its address refuses, closes or ignores connections.
    Absent,
    /// The attempt has failed for this reason, which says nothing about the source.
    Unknown(String),
    /// A server answers at this endpoint, if only with an error.
    Answers(String),
}

/// Opens connections to a source. Errors are messages for the operator.
pub trait Dialer: Send + Sync {
    /// Opens a gRPC connection. It must not reconnect, because another cluster may have the address by
    /// then. It fails requests with `CONNECTION_CLOSED` instead.
    fn dial<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
    ) -> BoxFutureRef<'a, Result<Connection, String>>;

    /// Fetches an HTTP page.
    fn page<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
        path: &'a str,
    ) -> BoxFutureRef<'a, Result<String, String>>;

    /// Finds out whether a server sends anything at all, with TLS or without. Unlike the other
    /// methods, it limits its own waits, because the result depends on which of them times out.
    fn presence<'a>(&'a self, endpoint: &'a str, timeout: Duration) -> BoxFutureRef<'a, Presence>;

    /// Returns the common name of the client certificate.
    fn certificate_user(&self, _: &Access) -> Option<String> {
        None
    }
}

/// Returns whether the endpoint rules out TLS.
pub fn is_plain(endpoint: &str) -> bool {
    endpoint.get(..7).is_some_and(|scheme| scheme.eq_ignore_ascii_case("http://"))
}

/// Returns whether a request comes from a keyspace that follows this cluster.
pub fn is_follower(headers: &HeaderMap) -> bool {
    headers::first(headers, VERSION_HEADER).is_some_and(|version| version == FOLLOWER)
}

/// Returns whether the source has answered with `error`.
pub fn is(status: &Status, error: &ApiError) -> bool {
    status.message() == quorate_kv::status::row(error).1
}

struct Login {
    dialer: Arc<dyn Dialer>,
    access: Arc<Access>,
    clock: Arc<dyn Clock>,
    timeout: Duration,
}

impl Login {
    async fn log_in(&self, endpoint: &str, keyspace: Option<&str>) -> Result<Connection, String> {
        let value = |text: &str| HeaderValue::from_str(text).map_err(|error| error.to_string());
        let is_secure = |endpoint: &String| self.access.has_tls() && !is_plain(endpoint);
        if is_plain(endpoint) && self.access.endpoints.iter().any(is_secure) {
            return Err("it does not use TLS, as the other endpoints do".into());
        }
        let connection = self.dialer.dial(&self.access, endpoint).await?;
        let mut connection = connection.with_header(VERSION_HEADER, value(FOLLOWER)?);
        if let Some(keyspace) = keyspace {
            connection = connection.with_header(KEYSPACE_HEADER, value(keyspace)?);
        }
        if self.access.user.is_empty() {
            return Ok(connection);
        }
        let (name, password) = (self.access.user.clone(), self.access.password.clone());
        let request = etcd::AuthenticateRequest { name, password };
        match AuthClient::new(connection.clone()).authenticate(request).await {
            Ok(response) => Ok(connection.with_header("token", value(&response.get_ref().token)?)),
            Err(status) if is(&status, &ApiError::AuthNotEnabled) => Ok(connection),
            Err(status) => Err(describe(&status)),
        }
    }
}

impl Connector for Login {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        Box::pin(async { Ok(self.access.endpoints.clone()) })
    }

    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        keyspace: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        Box::pin(async move {
            let deadline = self.clock.now() + self.timeout;
            let outcome = until(&*self.clock, deadline, self.log_in(endpoint, keyspace)).await;
            outcome.unwrap_or_else(|| Err(format!("no answer in {:?}", self.timeout)))
        })
    }
}

pub struct Link {
    pub endpoint: String,
    pub source: Source,
    /// The first probe.
    pub head: Probe,
    /// A client of the source's keyspace itself, for forwarded requests.
    pub keyspace: Arc<Client>,
    pub access: Arc<Access>,
    is_broken: AtomicBool,
}

/// Connects to the first member of the source that serves a linearizable read.
pub async fn connect(
    clock: &Arc<dyn Clock>,
    dialer: &Arc<dyn Dialer>,
    migration: &Migration,
    timeout: Duration,
) -> Result<Link, Stop> {
    let began = clock.now();
    let attempt = async |number: u32, endpoint: &str| {
        clock.sleep_until(began + STAGGER * number).await;
        let opened =
            Link::open(clock, dialer, &migration.source, endpoint, migration.source_id, timeout);
        opened.await.map_err(|stop| (format!("{endpoint}: {stop}"), stop))
    };
    let mut attempts = FuturesUnordered::new();
    for (number, endpoint) in (0..).zip(&migration.source.endpoints) {
        attempts.push(attempt(number, endpoint));
    }
    let (mut failures, mut is_replaced) = (Vec::new(), true);
    while let Some(outcome) = attempts.next().await {
        match outcome {
            Ok(link) => return Ok(link),
            Err((why, stop)) => {
                is_replaced &= matches!(stop, Stop::Diverged(_));
                failures.push(why);
            }
        }
    }
    failures.sort();
    Err(if is_replaced { Stop::Diverged } else { Stop::Failed }(failures.join("; ")))
}

/// Finds out whether the source is running, whether or not it serves this follower.
pub async fn presence(
    clock: &Arc<dyn Clock>,
    dialer: &Arc<dyn Dialer>,
    migration: &Migration,
    timeout: Duration,
) -> Presence {
    let at = async |endpoint: &String| {
        let opened =
            Link::open(clock, dialer, &migration.source, endpoint, migration.source_id, timeout);
        match join(opened, dialer.presence(endpoint, timeout)).await {
            (Ok(_), _) => Presence::Answers(endpoint.clone()),
            // Another cluster has the address now.
            (Err(Stop::Diverged(_)), _) => Presence::Absent,
            (Err(_), presence) => presence,
        }
    };

    let found = join_all(migration.source.endpoints.iter().map(at)).await;
    found.into_iter().max().unwrap_or(Presence::Absent)
}

impl Link {
    /// Connects to one member. Unless `source_id` is 0, the source must have that cluster ID.
    /// `timeout` applies to the login, and to each request.
    pub async fn open(
        clock: &Arc<dyn Clock>,
        dialer: &Arc<dyn Dialer>,
        access: &Arc<Access>,
        endpoint: &str,
        source_id: u64,
        timeout: Duration,
    ) -> Result<Link, Stop> {
        let (clock, name) = (clock.clone(), access.keyspace.as_str());
        let login =
            Login { dialer: dialer.clone(), access: access.clone(), clock: clock.clone(), timeout };
        let admin = Arc::new(Client::new(Arc::new(login), clock, endpoint.to_string()));
        let (mut source, mut head) = Source::open_default(&admin, timeout).await?;
        let mut keyspace = admin.clone();
        if !name.is_empty() {
            let id = match source.keyspace_id(name).await? {
                Some(id) => id,
                None if source_id == 0 => {
                    return Err(Stop::Failed(format!("the source has no keyspace {name:?}")));
                }
                None => return Err(Stop::Diverged(format!("its keyspace {name:?} was deleted"))),
            };
            (source, head) = Source::open(&admin, timeout, id, name).await?;

            // Find out now whether the member serves the keyspace to this user. A suspended keyspace
            // refuses the request, but can still be followed.
            let root = admin.as_root_of(name).ok_or(ApiError::BadKeyspaceName)?;
            let tried = rpc!(root, timeout, MaintenanceClient.status(etcd::StatusRequest {})).await;
            if let Err(status) = tried
                && !is(&status, &ApiError::KeyspaceSuspended)
            {
                return Err(status.into());
            }
            keyspace = Arc::new(root);
        }
        if source_id != 0 && head.cluster_id != source_id {
            probe("migration/other-cluster-id-refused");
            return Err(Stop::Diverged(format!(
                "the source has been replaced: its cluster ID is {:x} instead of {source_id:x}",
                head.cluster_id
            )));
        }
        let (endpoint, access) = (endpoint.to_string(), access.clone());
        Ok(Link { endpoint, source, head, keyspace, access, is_broken: AtomicBool::new(false) })
    }

    pub fn is_usable(&self, access: &Arc<Access>) -> bool {
        !self.is_discarded() && self.access == *access
    }

    pub fn is_discarded(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }

    /// Makes later requests use a new connection.
    pub fn discard(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
    }
}
