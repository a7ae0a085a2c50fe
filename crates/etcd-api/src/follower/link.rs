//! A connection to one member of a source, whose identity has been checked, and the fence.

use crate::KEYSPACE_HEADER;
use crate::follower::connection::{Client, Connection, Connector};
use crate::follower::source::{Probe, Protocol, Source, rpc};
use crate::follower::{DEFAULT, Stop, describe};
use crate::grpc::headers;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{self as etcd, AlarmType};
use crate::proto::quorate as pb;
use crate::proto::quorate::migration_client::MigrationClient;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue};
use quorate_engine::io::{BoxFutureRef, Clock, until};
use quorate_kv::types::ApiError;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::migration::{Access, Migration};
use quorate_raft::probes::probe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::{Code, Status};

/// Timeout of a short request to the source. It outlasts one of etcd's elections.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The next endpoint is tried after this time, while the earlier ones may still answer.
const STAGGER: Duration = Duration::from_millis(200);

const VERSION_HEADER: &str = "client-api-version";
/// The value of `VERSION_HEADER` in requests to a source. etcd counts requests by that header, which
/// tells a switch whether the source has other clients.
pub const FOLLOWER: &str = "quorate-follower";

/// The error of a request that was not sent, because its connection had been closed.
pub const CONNECTION_CLOSED: &str = "the connection has been closed";

/// Opens connections to a source. Errors are messages for the operator.
pub trait Dialer: Send + Sync {
    /// Opens a gRPC connection. It must not reconnect, because another cluster may have the address by
    /// then. It fails requests with `CONNECTION_CLOSED` instead.
    fn dial<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
    ) -> BoxFutureRef<'a, Result<Connection, String>>;

    /// Fetches the page `/metrics`.
    fn metrics<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
    ) -> BoxFutureRef<'a, Result<String, String>>;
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
}

impl Login {
    async fn log_in(&self, endpoint: &str, keyspace: Option<&str>) -> Result<Connection, String> {
        let value = |text: &str| HeaderValue::from_str(text).map_err(|error| error.to_string());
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
            let deadline = self.clock.now() + TIMEOUT;
            let outcome = until(&*self.clock, deadline, self.log_in(endpoint, keyspace)).await;
            outcome.unwrap_or_else(|| Err(format!("no answer in {TIMEOUT:?}")))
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
    access: Arc<Access>,
    is_broken: AtomicBool,
}

/// Connects to the first member of the source that serves a linearizable read.
pub async fn connect(
    clock: &Arc<dyn Clock>,
    dialer: &Arc<dyn Dialer>,
    migration: &Migration,
) -> Result<Link, Stop> {
    let began = clock.now();
    let attempt = async |number: u32, endpoint: &str| {
        clock.sleep_until(began + STAGGER * number).await;
        let opened = Link::open(clock, dialer, &migration.source, endpoint, migration.source_id);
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

impl Link {
    /// Connects to one member. Unless `source_id` is 0, the source must have that cluster ID.
    pub async fn open(
        clock: &Arc<dyn Clock>,
        dialer: &Arc<dyn Dialer>,
        access: &Arc<Access>,
        endpoint: &str,
        source_id: u64,
    ) -> Result<Link, Stop> {
        let (clock, name) = (clock.clone(), access.keyspace.as_str());
        let login = Login { dialer: dialer.clone(), access: access.clone(), clock: clock.clone() };
        let admin = Arc::new(Client::new(Arc::new(login), clock, endpoint.to_string()));
        let (mut source, mut head) =
            Source::open(&admin, TIMEOUT, DEFAULT, DEFAULT_KEYSPACE, true).await?;
        let mut keyspace = admin.clone();
        if !name.is_empty() {
            let id = match source.keyspace_id(name).await? {
                Some(id) => id,
                None if source_id == 0 => {
                    return Err(Stop::Failed(format!("the source has no keyspace {name:?}")));
                }
                None => return Err(Stop::Diverged(format!("its keyspace {name:?} was deleted"))),
            };
            (source, head) = Source::open(&admin, TIMEOUT, id, name, true).await?;
            keyspace = Arc::new(admin.for_keyspace(name));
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

    async fn alarm(&self, request: etcd::AlarmRequest) -> Result<Vec<etcd::AlarmMember>, Status> {
        if !self.access.keyspace.is_empty() {
            let (keyspace, cluster_id) = (self.access.keyspace.clone(), self.head.cluster_id);
            let fence = pb::MigrationFenceRequest { keyspace, cluster_id, alarm: Some(request) };
            match rpc!(self.source.admin, TIMEOUT, MigrationClient.fence(fence)).await {
                // Release 0.2 needs a user of the keyspace for this.
                Err(status) if status.code() == Code::Unimplemented => {}
                response => return Ok(response?.alarms),
            }
        }
        Ok(rpc!(self.keyspace, TIMEOUT, MaintenanceClient.alarm(request)).await?.alarms)
    }

    /// Returns the source's alarms.
    pub async fn alarms(&self) -> Result<Vec<etcd::AlarmMember>, Status> {
        self.alarm(etcd::AlarmRequest::default()).await
    }

    async fn set_fence(&self, member_id: u64, action: AlarmAction) -> Result<(), Status> {
        let alarm = AlarmType::Corrupt as i32;
        self.alarm(etcd::AlarmRequest { action: action as i32, member_id, alarm }).await.map(drop)
    }

    /// Raises the CORRUPT alarm of the switch that `migration` is holding for. The source then refuses
    /// every change to keys and leases.
    pub async fn fence(&self, migration: &Migration) -> Result<(), Status> {
        self.set_fence(migration.fence(migration.switches), AlarmAction::Activate).await
    }

    /// Checks that the source refuses writes. In etcd 3.4 and 3.5, a NOSPACE alarm lifts a fence.
    pub async fn confirm_fence(&self, migration: &Migration) -> Result<(), Stop> {
        if self.source.protocol == Protocol::Native {
            return Ok(());
        }
        let request = etcd::LeaseRevokeRequest { id: migration.id as i64 };
        match rpc!(self.keyspace, TIMEOUT, LeaseClient.lease_revoke(request)).await {
            Err(status) if is(&status, &ApiError::Corrupt) => Ok(()),
            Err(status) if !is(&status, &ApiError::LeaseNotFound) => Err(status.into()),
            _ => Err(Stop::Failed("the source accepts writes despite its CORRUPT alarm".into())),
        }
    }

    /// Lifts the fences of the switches up to `migration.switches`, which must all be aborted.
    pub async fn unfence(&self, migration: &Migration) -> Result<(), Status> {
        for alarm in self.alarms().await? {
            if is_fence(migration, &alarm) {
                probe("migration/fence-lifted");
                self.set_fence(alarm.member_id, AlarmAction::Deactivate).await?;
            }
        }
        Ok(())
    }
}

/// Returns whether one of the migration's switches has raised `alarm`.
pub fn is_fence(migration: &Migration, alarm: &etcd::AlarmMember) -> bool {
    let switch = alarm.member_id.wrapping_sub(migration.fence(0));
    alarm.alarm() == AlarmType::Corrupt && (1..=migration.switches).contains(&switch)
}
