//! The RPCs that read one keyspace from a Quorate or etcd server.

use super::DEFAULT;
use super::connection::{Client, serially_if_refused};
use crate::proto::etcdserverpb as etcd;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::mvccpb::{Event, KeyValue, event::EventType};
use crate::proto::quorate as pb;
use crate::proto::quorate::keyspaces_client::KeyspacesClient;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_kv::auth::AuthState;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::load::Version;
use quorate_kv::types::migration::LogPosition;
use quorate_kv::types::{ApiError, LeaseId, Revision};
use quorate_raft::buggify;
use quorate_raft::probes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status, Streaming};

/// Timeout for RPCs in which the server reads the whole keyspace before it responds. A longer
/// `Source::timeout` replaces it.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// etcd's API needs one call for each lease, user or role. This many run at once.
pub const CALLS_MAX: usize = 64;
/// The largest store of which etcd is asked for a hash while it accepts writes.
const HASHED_BYTES_MAX: i64 = 16 << 20;
pub(super) const ALL_KEYS: Bytes = Bytes::from_static(b"\0");

/// Calls a unary or server-streaming RPC through `Client::call`.
#[macro_export]
macro_rules! rpc {
    ($client:expr, $timeout:expr, $Service:ident . $method:ident($request:expr)) => {{
        let request = $request;
        $client.call($timeout, move |connection| {
            let request = Clone::clone(&request);
            async move { Ok($Service::new(connection).$method(request).await?.into_inner()) }
        })
    }};
}
pub use rpc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Quorate's `Keyspaces.Probe` and `Keyspaces.Follow` RPCs.
    Native,
    /// etcd's API. It is also used for a Quorate server whose `Keyspaces` service is not available, as
    /// on a connection that is restricted to a named keyspace.
    Etcd,
}

#[derive(Clone)]
pub struct Source {
    pub protocol: Protocol,
    /// A client that is connected to the default keyspace, for the `Keyspaces` and snapshot RPCs.
    pub admin: Arc<Client>,
    /// The client for watches and other reads. With `Protocol::Etcd` it is connected to the
    /// keyspace that is followed. Otherwise it is the same client as `admin`.
    pub client: Arc<Client>,
    pub timeout: Duration,
    id: u64,
    pub(super) is_quorate: bool,
    name: String,
}

/// The argument of `Source::probe`: what the follower already knows about the keyspace. It lets the
/// server omit data that has not changed.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// Whether to read leases and users as well.
    pub details: bool,
    /// The keyspace's applied Raft index at an earlier poll, or 0 to force a read barrier. If the
    /// index is still the same, the server may reply "unchanged" without a read barrier.
    pub applied_index: u64,
    pub compact_revision: i64,
    pub users_version: u64,
    pub leases_digest: u64,
    pub leases: Arc<BTreeMap<i64, i64>>,
    /// The number of the newest audit event, if the follower keeps them.
    pub event: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Probe {
    pub cluster_id: u64,
    /// The keyspace's revision, which includes every write that was acknowledged before the
    /// request. It is 0 if the server replied that nothing has changed since
    /// `Known::applied_index`.
    pub revision: i64,
    pub applied_index: u64,
    /// Whether the server's compact revision differs from `Known::compact_revision`.
    pub is_compacted: bool,
    /// The server's compact revision, if the protocol reports it.
    pub compact_revision: Option<i64>,
    pub members: Vec<u64>,
    /// Whether the server compared its leases and users with those that the follower already has. If
    /// so, `None` in the field `users` or `leases` means "unchanged". If not, it means "unknown".
    pub has_details: bool,
    /// The server's users, or `None` if they were not read or have not changed. The field `leases`
    /// below is `None` in the same cases. Otherwise it holds (digest of all leases, TTL by lease
    /// ID).
    pub users: Option<Users>,
    pub leases: Option<(u64, BTreeMap<i64, i64>)>,
    /// A revision from before the leases were listed, if `revision` was read afterwards.
    pub leases_revision: Option<i64>,
    /// The first audit events after `Known::event`.
    pub events: Vec<pb::AuditEvent>,
}

impl Probe {
    /// Returns the digest of the source's leases, if this probe has listed them.
    pub fn leases_digest(&self) -> Option<u64> {
        self.leases.as_ref().map(|(digest, _)| *digest)
    }
}

/// A keyspace's users and roles. A continuous backup stores this message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Users {
    /// A number that changes whenever users or roles change, or auth is enabled or disabled.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The auth state, as returned by `AuthState::rows`.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<pb::KeyspaceRow>,
}

pub fn is_delete(event: &Event) -> bool {
    event.r#type == EventType::Delete as i32
}

/// Converts a watch event to the key version that it has written at `revision`.
pub fn to_version(event: Event, revision: Revision) -> Version {
    let is_delete = is_delete(&event);
    let kv = event.kv.unwrap_or_default();

    Version {
        revision,
        create: kv.create_revision,
        version: kv.version,
        lease: LeaseId(kv.lease),
        key: kv.key,
        value: (!is_delete).then_some(kv.value),
    }
}

/// Returns a copy of `put` with the value replaced by its CRC-32, for `Source::contradicts`. The
/// copy shares no buffer with `put`.
pub fn witness(put: &KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&put.key),
        value: Bytes::copy_from_slice(&crc32fast::hash(&put.value).to_be_bytes()),
        ..*put
    }
}

/// Returns the minor and the patch number of a version of etcd 3.
pub fn etcd_release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.strip_prefix("3.")?.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

pub fn is_compacted(status: &Status) -> bool {
    status.message().contains("has been compacted")
}

/// Returns whether `status` means that the server does not support keyspaces, or that the
/// connection is restricted to a named keyspace.
fn lacks_keyspaces(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || status.message().ends_with("ask in the default keyspace")
}

impl Source {
    /// Detects which protocol the server supports for keyspace `id`. Returns the source and its
    /// first probe.
    pub async fn open(
        admin: &Arc<Client>,
        timeout: Duration,
        id: u64,
        name: &str,
    ) -> Result<(Source, Probe), Status> {
        let (admin, client, name) = (admin.clone(), admin.clone(), name.to_string());
        let protocol = Protocol::Native;
        let mut source = Source { protocol, admin, client, timeout, id, is_quorate: true, name };
        match source.probe(&Known::default()).await {
            Err(status) if lacks_keyspaces(&status) => {
                source.protocol = Protocol::Etcd;
                source.is_quorate = status.code() != Code::Unimplemented;
            }
            probe => return Ok((source, probe?)),
        }
        probes::probe("backup/etcd-protocol-chosen");
        if id != DEFAULT {
            source.client = Arc::new(source.admin.for_keyspace(&source.name));
        }
        let probe = source.probe(&Known::default()).await?;
        Ok((source, probe))
    }

    /// Like `open`, for the keyspace that `admin` is connected to.
    pub async fn open_default(
        admin: &Arc<Client>,
        timeout: Duration,
    ) -> Result<(Source, Probe), Status> {
        Source::open(admin, timeout, DEFAULT, DEFAULT_KEYSPACE).await
    }

    /// Lists the named keyspaces, except those that are still being loaded. Returns `None` if
    /// keyspaces are not available on this connection.
    pub async fn catalogue(&self) -> Result<Option<Vec<pb::Keyspace>>, Status> {
        let request = pb::KeyspaceListRequest::default();
        let listed = match rpc!(self.admin, self.timeout, KeyspacesClient.list(request)).await {
            Err(status) if lacks_keyspaces(&status) => return Ok(None),
            listed => listed?.keyspaces,
        };
        Ok(Some(
            listed
                .into_iter()
                .filter(|keyspace| keyspace.phase() != pb::KeyspacePhase::Loading)
                .collect(),
        ))
    }

    /// Returns the ID of the named keyspace `name`, if the server has it.
    pub async fn keyspace_id(&self, name: &str) -> Result<Option<u64>, Status> {
        let request = pb::KeyspaceListRequest { name: name.to_string() };
        match rpc!(self.admin, self.timeout, KeyspacesClient.list(request)).await {
            Err(status) if lacks_keyspaces(&status) || status.code() == Code::NotFound => Ok(None),
            listed => Ok(listed?.keyspaces.first().map(|keyspace| keyspace.cluster_id)),
        }
    }

    fn scan_timeout(&self) -> Duration {
        SCAN_TIMEOUT.max(self.timeout)
    }

    pub fn request(&self) -> pb::KeyspaceProbeRequest {
        pb::KeyspaceProbeRequest {
            name: self.name.clone(),
            cluster_id: self.id,
            ..Default::default()
        }
    }

    pub async fn probe(&self, known: &Known) -> Result<Probe, Status> {
        let probe = match self.protocol {
            Protocol::Native => self.probe_native(known).await?,
            Protocol::Etcd => self.probe_etcd(known).await?,
        };
        if self.id != DEFAULT && probe.cluster_id != self.id {
            probes::probe("backup/recreated-keyspace-refused");
            return Err(ApiError::KeyspaceNotFound.into());
        }
        Ok(probe)
    }

    async fn probe_native(&self, known: &Known) -> Result<Probe, Status> {
        let request = pb::KeyspaceProbeRequest {
            unless_applied: known.applied_index,
            details: known.details,
            users_version: known.users_version,
            leases_digest: known.leases_digest,
            events_after: known.event,
            ..self.request()
        };
        let response = rpc!(self.admin, self.timeout, KeyspacesClient.probe(request)).await?;
        let (cluster_id, applied_index) = (response.cluster_id, known.applied_index);
        if response.unchanged {
            return Ok(Probe { cluster_id, applied_index, ..Probe::default() });
        }
        let leases = response.leases.iter().map(|lease| (lease.id, lease.ttl));
        Ok(Probe {
            cluster_id,
            revision: response.revision,
            applied_index: response.applied_index,
            is_compacted: response.compact_revision != known.compact_revision,
            compact_revision: Some(response.compact_revision),
            leases: (known.details && response.leases_digest != known.leases_digest)
                .then(|| (response.leases_digest, leases.collect())),
            leases_revision: None,
            events: response.events,
            members: response.members,
            has_details: known.details,
            users: (!response.users.is_empty())
                .then_some(Users { version: response.users_version, rows: response.users }),
        })
    }

    async fn range(&self, key: Bytes, revision: i64) -> Result<etcd::RangeResponse, Status> {
        let request = etcd::RangeRequest { key, revision, ..Default::default() };
        rpc!(self.client, self.timeout, KvClient.range(request)).await
    }

    async fn probe_etcd(&self, known: &Known) -> Result<Probe, Status> {
        let mut probe = Probe::default();
        if known.details {
            // The leases are listed below with `LeaseLeases`, which a member answers from possibly
            // stale local state. So do a linearizable read first, which makes the member catch up.
            // The read is at the last known compact revision, so it also detects a new compaction.
            let before = match self.range(ALL_KEYS, known.compact_revision.max(1)).await {
                Err(status) if is_compacted(&status) => {
                    probe.is_compacted = true;
                    self.range(ALL_KEYS, 0).await?
                }
                response => response?,
            };
            probe.leases_revision = Some(before.header.unwrap_or_default().revision);
            let request = etcd::LeaseLeasesRequest {};
            let listed = rpc!(self.client, self.timeout, LeaseClient.lease_leases(request)).await?;
            let (mut leases, mut new) = (BTreeMap::new(), Vec::new());
            for etcd::LeaseStatus { id } in listed.leases {
                match known.leases.get(&id) {
                    Some(ttl) => drop(leases.insert(id, *ttl)),
                    None => new.push(id),
                }
            }
            leases.extend(self.lease_ttls(new).await?);
            probe.leases = Some((0, leases));
        }
        let header = self.range(ALL_KEYS, 0).await?.header.unwrap_or_default();
        Ok(Probe { cluster_id: header.cluster_id, revision: header.revision, ..probe })
    }

    /// Returns the granted TTL, in seconds, of each lease in `ids` that still exists.
    pub async fn lease_ttls(&self, ids: Vec<i64>) -> Result<BTreeMap<i64, i64>, Status> {
        if self.protocol == Protocol::Native {
            let request = pb::KeyspaceProbeRequest { lease_ids: ids, ..self.request() };
            let response = rpc!(self.admin, self.timeout, KeyspacesClient.probe(request)).await?;
            return Ok(response.leases.iter().map(|lease| (lease.id, lease.ttl)).collect());
        }
        let responses: Vec<_> = self.times_to_live(ids).try_collect().await?;
        let alive = responses.iter().filter(|response| response.granted_ttl > 0);
        Ok(alive.map(|response| (response.id, response.granted_ttl)).collect())
    }

    /// Asks for each lease through etcd's API.
    pub fn times_to_live(
        &self,
        ids: Vec<i64>,
    ) -> impl Stream<Item = Result<etcd::LeaseTimeToLiveResponse, Status>> + Send {
        let turn = Arc::default();
        let calls = stream::iter(ids).map(move |id| {
            let request = etcd::LeaseTimeToLiveRequest { id, keys: false };
            serially_if_refused(Arc::clone(&turn), move || {
                rpc!(self.client, self.timeout, LeaseClient.lease_time_to_live(request))
            })
        });
        calls.buffered(CALLS_MAX)
    }

    pub async fn status(&self) -> Result<etcd::StatusResponse, Status> {
        rpc!(self.client, self.timeout, MaintenanceClient.status(etcd::StatusRequest {})).await
    }

    /// Returns `found`, a revision that a probe has read, unless it is lower than `expected` and stale.
    /// etcd before 3.5.28 and 3.6.9 can serve a stale read after its process was paused.
    pub async fn confirm_revision(&self, found: i64, expected: i64) -> Result<i64, Status> {
        if found >= expected || self.protocol != Protocol::Etcd {
            return Ok(found);
        }
        self.pass_through_log().await?;
        Ok(self.probe(&Known::default()).await?.revision)
    }

    /// Returns once the member has applied a new log entry, which changes nothing.
    async fn pass_through_log(&self) -> Result<(), Status> {
        let request = etcd::AlarmRequest::default();
        rpc!(self.client, self.timeout, MaintenanceClient.alarm(request)).await.map(drop)
    }

    /// Returns a position that the keyspace's Raft log has certainly reached.
    pub async fn log_position(&self) -> Result<LogPosition, Status> {
        let probe = self.probe(&Known::default()).await?;
        if self.protocol == Protocol::Native {
            return Ok(LogPosition { term: 0, index: probe.applied_index });
        }
        let status = self.status().await?;
        // A candidate's term may never reach the other members.
        let term = if status.leader == 0 { 0 } else { status.raft_term };
        Ok(LogPosition { term, index: status.raft_index })
    }

    /// Returns the evidence if the Raft log ends before a position that it once had.
    pub async fn log_regression(&self, earlier: LogPosition) -> Result<Option<String>, Status> {
        if !self.log_position().await?.is_behind(earlier) {
            return Ok(None);
        }
        self.pass_through_log().await?;
        let now = self.log_position().await?;
        Ok(now.is_behind(earlier).then(|| match now.index < earlier.index {
            true => format!("its Raft index is {}, and was {}", now.index, earlier.index),
            false => format!("its Raft term is {}, and was {}", now.term, earlier.term),
        }))
    }

    /// Returns whether a hash would hold up the server's clients. An etcd member applies no writes
    /// while it computes one.
    pub async fn is_too_large_to_hash(&self) -> Result<bool, Status> {
        let bytes_max = buggify::limit("source-hashed", HASHED_BYTES_MAX, 0);
        Ok(self.protocol == Protocol::Etcd && self.status().await?.db_size_in_use > bytes_max)
    }

    /// Returns the HashKV at `revision` and the compact revision that the hash depends on, or
    /// `None` if the server cannot compute the hash.
    pub async fn hash(&self, revision: i64) -> Result<Option<(u32, i64)>, Status> {
        // The server refuses a request that names its compact revision. But if that revision is
        // also its newest, a request for revision 0 (meaning "newest") returns the wanted hash. So
        // if the first request fails, ask for revision 0, and check that the server hashed
        // `revision`.
        self.hash_by(&[revision, 0], revision).await
    }

    /// Like `hash`, but requests each of `numbers` in turn. A request for 0 avoids etcd's cache.
    pub async fn hash_by(
        &self,
        numbers: &[i64],
        revision: i64,
    ) -> Result<Option<(u32, i64)>, Status> {
        for &hash_at in numbers {
            let response = match self.protocol {
                Protocol::Native => {
                    let request =
                        pb::KeyspaceProbeRequest { hash_revision: Some(hash_at), ..self.request() };
                    let response =
                        rpc!(self.admin, self.scan_timeout(), KeyspacesClient.probe(request)).await;
                    response.map(|response| {
                        (response.hash, response.compact_revision, response.revision)
                    })
                }
                Protocol::Etcd => {
                    let request = etcd::HashKvRequest { revision: hash_at };
                    let response =
                        rpc!(self.client, self.scan_timeout(), MaintenanceClient.hash_kv(request))
                            .await;
                    response.map(|response| {
                        (
                            response.hash,
                            response.compact_revision,
                            response.header.unwrap_or_default().revision,
                        )
                    })
                }
            };
            match response {
                Ok((hash, compact_revision, newest)) => {
                    return Ok(
                        (hash_at != 0 || newest == revision).then_some((hash, compact_revision))
                    );
                }
                Err(status) if is_compacted(&status) => {}
                Err(status)
                    if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
                {
                    break;
                }
                Err(status) => return Err(status),
            }
        }
        Ok(None)
    }

    /// Returns whether the server's compact revision has reached `revision`, by trying to read the
    /// revision before it. Only `Protocol::Etcd` needs this check, so other protocols return false.
    pub async fn is_compact_revision(&self, revision: i64) -> Result<bool, Status> {
        if self.protocol != Protocol::Etcd || revision <= 1 {
            return Ok(false);
        }
        match self.range(ALL_KEYS, revision - 1).await {
            Err(status) if is_compacted(&status) => Ok(true),
            response => response.map(|_| false),
        }
    }

    /// Returns the server's compact revision, which `probe` has found to be above `known`. With etcd's
    /// API that takes a binary search, because the only direct answer comes with a scan of all keys.
    pub async fn compact_revision(&self, probe: &Probe, known: i64) -> Result<i64, Status> {
        let (mut low, mut high) = (known.max(1), probe.revision);
        while probe.compact_revision.is_none() && low < high {
            let middle = high - (high - low) / 2;
            match self.is_compact_revision(middle).await? {
                true => low = middle,
                false => high = middle - 1,
            }
        }
        Ok(probe.compact_revision.unwrap_or(low))
    }

    /// Returns whether a recovery of the server has skipped `revision`. The server then refuses it as
    /// compacted, although its compact revision is lower. Otherwise this costs a hash of the history.
    pub async fn has_skipped(&self, revision: i64) -> Result<bool, Status> {
        if self.protocol != Protocol::Native || self.hash_by(&[revision], revision).await?.is_some()
        {
            return Ok(false);
        }
        let probe = self.probe(&Known::default()).await?;
        Ok(probe.compact_revision.is_some_and(|compacted| compacted < revision))
    }

    /// Returns true if the server's data proves that the put `expected` never happened in this
    /// keyspace. `expected` has a checksum in place of its value (see `witness`).
    pub async fn contradicts(&self, expected: &KeyValue) -> Result<bool, Status> {
        if self.protocol != Protocol::Etcd && self.id != DEFAULT {
            return Ok(false);
        }
        match self.range(expected.key.clone(), expected.mod_revision).await {
            Err(status) if is_compacted(&status) => {}
            response => return Ok(response?.kvs.first().map(witness).as_ref() != Some(expected)),
        }
        let current = self.range(expected.key.clone(), 0).await?.kvs;
        Ok(current.first().is_some_and(|kv| {
            let existed = kv.create_revision <= expected.mod_revision;
            existed && kv.create_revision != expected.create_revision
                || kv.mod_revision <= expected.mod_revision && witness(kv) != *expected
        }))
    }

    /// Begins the download of a snapshot. Even a named keyspace is the default keyspace in it.
    pub async fn snapshot(&self) -> Result<Download, Status> {
        // etcd with TLS reports an error only in the trailers, so the first message belongs to the call.
        let begin = async |response: tonic::Response<Streaming<etcd::SnapshotResponse>>| {
            let mut chunks = response.into_inner();
            Ok(Download {
                client: self.admin.clone(),
                timeout: self.scan_timeout(),
                first: Some(chunks.message().await?),
                chunks,
            })
        };
        let export = async |connection| {
            let request = pb::KeyspaceExportRequest { name: self.name.clone() };
            begin(KeyspacesClient::new(connection).export(request).await?).await
        };
        let snapshot = async |connection| {
            begin(MaintenanceClient::new(connection).snapshot(etcd::SnapshotRequest {}).await?)
                .await
        };
        match self.admin.call(self.scan_timeout(), export).await {
            Err(status)
                if self.id == DEFAULT
                    && (lacks_keyspaces(&status) || status.code() == Code::NotFound) =>
            {
                self.admin.call(self.scan_timeout(), snapshot).await
            }
            download => download,
        }
    }
}

pub struct Download {
    client: Arc<Client>,
    timeout: Duration,
    /// The result of the first read, until `next` has returned it.
    first: Option<Option<etcd::SnapshotResponse>>,
    chunks: Streaming<etcd::SnapshotResponse>,
}

impl Download {
    pub async fn next(&mut self) -> Result<Option<etcd::SnapshotResponse>, Status> {
        match self.first.take() {
            Some(first) => Ok(first),
            None => self.client.with_timeout(self.timeout, self.chunks.message()).await,
        }
    }
}

/// Clears the event fields that differ between server implementations, so that the event's digest
/// is the same for all servers.
pub fn canonical(event: Event) -> Event {
    let is_delete = is_delete(&event);
    let kv = event.kv.map(|kv| match is_delete {
        true => KeyValue { key: kv.key, mod_revision: kv.mod_revision, ..KeyValue::default() },
        false => kv,
    });
    Event { r#type: event.r#type, kv, prev_kv: None }
}

impl Users {
    pub fn new(version: u64, users: &AuthState) -> Users {
        let rows = users.rows().into_iter().map(|(key, value)| pb::KeyspaceRow { key, value });
        Users { version, rows: rows.collect() }
    }

    pub fn decode_rows(&self) -> Option<AuthState> {
        let rows = self.rows.iter().map(|row| (row.key.clone(), row.value.clone()));
        AuthState::load(rows).ok().filter(|_| !self.rows.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::follower::connection::{Connection, Connector};
    use quorate_engine::io::{BoxFutureRef, tokio_backend};
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::task::{Context, Poll};

    /// An etcd at revision 9 that reads revision 5 until something has passed through its log.
    #[derive(Clone, Default)]
    struct Paused(Arc<AtomicBool>);

    impl<B> tonic::codegen::Service<http::Request<B>> for Paused {
        type Response = http::Response<String>;
        type Error = http::Error;
        type Future = std::future::Ready<http::Result<Self::Response>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<http::Result<()>> {
            Poll::Ready(Ok(()))
        }
        fn call(&mut self, request: http::Request<B>) -> Self::Future {
            let path = request.uri().path();
            let revision =
                if self.0.fetch_or(path.ends_with("/Alarm"), Relaxed) { '\x09' } else { '\x05' };
            let code = if path.starts_with("/quorate.") { Code::Unimplemented } else { Code::Ok };
            let response = http::Response::builder().header("grpc-status", code as i32);
            std::future::ready(response.body(format!("\0\0\0\0\x04\x0a\x02\x18{revision}")))
        }
    }

    impl Connector for Paused {
        fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
            unreachable!()
        }
        fn connect(
            &self,
            _: &str,
            _: Option<&str>,
        ) -> BoxFutureRef<'_, Result<Connection, String>> {
            Box::pin(async { Ok(Connection::new(self.clone())) })
        }
    }

    #[tokio::test]
    async fn a_stale_read_is_not_taken_for_a_restore() {
        let clock = tokio_backend::io(tokio::runtime::Handle::current()).clock;
        let client = Arc::new(Client::new(Arc::new(Paused::default()), clock, String::new()));
        let (source, head) = Source::open(&client, SCAN_TIMEOUT, DEFAULT, "").await.unwrap();
        assert_eq!(head.revision, 5);
        assert_eq!(source.confirm_revision(head.revision, 8).await.unwrap(), 9);
    }

    #[test]
    fn recognizes_a_connection_to_a_named_keyspace() {
        assert!(lacks_keyspaces(&ApiError::OnlyInDefaultKeyspace.into()));
        assert!(!lacks_keyspaces(&ApiError::PermissionDenied.into()));
    }
}
