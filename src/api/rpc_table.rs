//! The table of all RPCs, and their counters.
//!
//! The counters are sharded by client thread, so that threads share no cache line on the hot path.
//! Readers sum over the shards.

use crate::api::health_checks::Checks;
use crate::api::rpc_latency::Timing;
use crate::api::scrapes::Scrapes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tonic::Code;
use tonic::codegen::http::HeaderValue;

/// Whether an RPC is unary or streaming. The names follow grpc-prometheus' labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Unary,
    ServerStream,
    BidiStream,
}

impl Kind {
    pub fn label(self) -> &'static str {
        match self {
            Kind::Unary => "unary",
            Kind::ServerStream => "server_stream",
            Kind::BidiStream => "bidi_stream",
        }
    }
}

/// The access level that an RPC requires while auth is enabled. Every row of `ROWS` must state one,
/// so no RPC is open by omission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No authentication is required.
    Open,
    /// Any authenticated user.
    Known,
    /// Users with the root role.
    Admin,
    /// Like `Admin`, but the root role is checked after a read barrier, so that the check sees the
    /// latest roles. Used for RPCs that propose a Raft command if applying that command does not
    /// check permissions again.
    AdminNow,
    /// The required permission depends on the request's content. It is checked by the service, or
    /// when the Raft entry is applied.
    ByRequest,
}

#[derive(Debug)]
pub struct Rpc {
    /// The request path, `/package.Service/Method`.
    pub path: &'static str,
    pub kind: Kind,
    /// Whether a learner may serve the RPC. A learner serves Range only if the request is
    /// serializable.
    pub on_learner: bool,
    pub access: Access,
    /// Whether the RPC is cluster-wide, and so available only in the default keyspace.
    pub of_cluster: bool,
}

impl Rpc {
    /// Returns whether the RPC counts against the keyspace's rate limits. These RPCs are exempt:
    ///
    /// - Those that need no authentication.
    /// - LeaseKeepAlive, so that a client does not lose its leases because it reads too much.
    /// - Watch, because that service rate-limits its own events.
    /// - Those with which an operator finds and limits the client that uses up the rates.
    pub fn is_rate_limited(&self) -> bool {
        self.access != Access::Open
            && self.kind != Kind::BidiStream
            && !self.path.starts_with("/quorate.Clients/")
    }
    /// Returns whether the response depends on the applied state, which is true of all RPCs except
    /// the gRPC health service.
    pub fn needs_state(&self) -> bool {
        self.service() != "grpc.health.v1.Health"
    }
    /// Returns whether the RPC can last for any length of time on a healthy server.
    pub(crate) fn is_open_ended(&self) -> bool {
        self.kind == Kind::BidiStream || self.is_subscription() || self.waits_for_turn()
    }
    /// Returns whether the RPC sends changes until its client leaves.
    pub(crate) fn is_subscription(&self) -> bool {
        self.kind != Kind::Unary && matches!(self.method(), "Watch" | "Observe" | "Follow")
    }
    pub(crate) fn waits_for_turn(&self) -> bool {
        matches!(self.method(), "Lock" | "Campaign")
    }
    /// Returns whether the RPC can have changed keys or leases by the time that it has a large response.
    pub(crate) fn writes_keys(&self) -> bool {
        self.waits_for_turn() || matches!(self.method(), "Put" | "Txn" | "DeleteRange" | "Revert")
    }
    /// Returns whether the RPC reads or changes keys or leases.
    pub(crate) fn uses_keys(&self) -> bool {
        let services = ["/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Watch/", "/v3"];
        services.iter().any(|service| self.path.starts_with(service))
    }
    /// Returns whether another member can answer the RPC in place of the one that gets it.
    pub(crate) fn is_for_any_member(&self) -> bool {
        let method = self.method();
        match self.service() {
            "etcdserverpb.Auth" | "etcdserverpb.Cluster" | "quorate.Members" => true,
            "quorate.Audit" => true,
            "quorate.Clients" => method == "Limit",
            "etcdserverpb.Maintenance" => matches!(method, "Alarm" | "Downgrade"),
            "quorate.Keyspaces" => {
                matches!(method, "Create" | "List" | "Change" | "Delete" | "Sites")
            }
            _ => self.uses_keys(),
        }
    }
    /// Returns whether the RPC does no harm if it runs twice, given the right request.
    pub(crate) fn may_be_repeatable(&self) -> bool {
        let reads = ["/Range", "/RangeStream", "/LeaseTimeToLive", "/Leader", "/MemberList"];
        let others = ["/Authenticate", "/Lock", "/Campaign"];
        reads.iter().chain(&others).any(|method| self.path.ends_with(method))
    }
    pub fn service(&self) -> &'static str {
        split(self.path).map_or("", |(service, _)| service)
    }
    pub fn method(&self) -> &'static str {
        split(self.path).map_or("", |(_, method)| method)
    }
}

const fn unary(access: Access, path: &'static str) -> Rpc {
    Rpc { path, kind: Kind::Unary, on_learner: false, access, of_cluster: false }
}
const fn learner(access: Access, path: &'static str, kind: Kind) -> Rpc {
    Rpc { path, kind, on_learner: true, access, of_cluster: false }
}
const fn streaming(access: Access, path: &'static str, kind: Kind) -> Rpc {
    Rpc { path, kind, on_learner: false, access, of_cluster: false }
}

const fn cluster(access: Access, path: &'static str) -> Rpc {
    Rpc { of_cluster: true, ..unary(access, path) }
}
const fn cluster_on_learner(access: Access, path: &'static str) -> Rpc {
    Rpc { on_learner: true, ..cluster(access, path) }
}
const fn cluster_stream(access: Access, path: &'static str) -> Rpc {
    Rpc { kind: Kind::ServerStream, ..cluster(access, path) }
}

/// An RPC and its paths in the JSON gateway. The paths are not a field of `Rpc`, because a new field
/// would break code that constructs that public type.
struct Row {
    rpc: Rpc,
    json_paths: &'static [&'static str],
}

impl Rpc {
    /// Gives the RPC its paths in the JSON gateway. They follow the prefix `/v3/`, or, as in etcd,
    /// its alias `/v3beta/`.
    const fn json(self, json_paths: &'static [&'static str]) -> Row {
        Row { rpc: self, json_paths }
    }

    const fn grpc_only(self) -> Row {
        self.json(&[])
    }
}

/// One row for each RPC. The most frequent come first, because `find` searches linearly.
const ROWS: &[Row] = &[
    unary(Access::ByRequest, "/etcdserverpb.KV/Put").json(&["kv/put"]),
    learner(Access::ByRequest, "/etcdserverpb.KV/Range", Kind::Unary).json(&["kv/range"]),
    unary(Access::ByRequest, "/etcdserverpb.KV/Txn").json(&["kv/txn"]),
    unary(Access::ByRequest, "/etcdserverpb.KV/DeleteRange").json(&["kv/deleterange"]),
    unary(Access::Admin, "/etcdserverpb.KV/Compact").json(&["kv/compaction"]),
    streaming(Access::ByRequest, "/etcdserverpb.KV/RangeStream", Kind::ServerStream).grpc_only(),
    streaming(Access::ByRequest, "/etcdserverpb.Watch/Watch", Kind::BidiStream).json(&["watch"]),
    streaming(Access::ByRequest, "/etcdserverpb.Lease/LeaseKeepAlive", Kind::BidiStream)
        .json(&["lease/keepalive"]),
    unary(Access::Known, "/etcdserverpb.Lease/LeaseGrant").json(&["lease/grant"]),
    unary(Access::Known, "/etcdserverpb.Lease/LeaseRevoke")
        .json(&["lease/revoke", "kv/lease/revoke"]),
    unary(Access::Known, "/etcdserverpb.Lease/LeaseTimeToLive")
        .json(&["lease/timetolive", "kv/lease/timetolive"]),
    unary(Access::ByRequest, "/etcdserverpb.Lease/LeaseLeases")
        .json(&["lease/leases", "kv/lease/leases"]),
    learner(Access::Open, "/grpc.health.v1.Health/Check", Kind::Unary).grpc_only(),
    learner(Access::Open, "/grpc.health.v1.Health/Watch", Kind::ServerStream).grpc_only(),
    cluster(Access::AdminNow, "/etcdserverpb.Cluster/MemberAdd").json(&["cluster/member/add"]),
    cluster(Access::AdminNow, "/etcdserverpb.Cluster/MemberRemove")
        .json(&["cluster/member/remove"]),
    cluster(Access::AdminNow, "/etcdserverpb.Cluster/MemberUpdate")
        .json(&["cluster/member/update"]),
    unary(Access::Known, "/etcdserverpb.Cluster/MemberList").json(&["cluster/member/list"]),
    cluster(Access::AdminNow, "/etcdserverpb.Cluster/MemberPromote")
        .json(&["cluster/member/promote"]),
    unary(Access::ByRequest, "/etcdserverpb.Maintenance/Alarm").json(&["maintenance/alarm"]),
    learner(Access::Known, "/etcdserverpb.Maintenance/Status", Kind::Unary)
        .json(&["maintenance/status"]),
    unary(Access::Admin, "/etcdserverpb.Maintenance/Defragment").json(&["maintenance/defragment"]),
    unary(Access::Admin, "/etcdserverpb.Maintenance/Hash").json(&["maintenance/hash"]),
    unary(Access::Admin, "/etcdserverpb.Maintenance/HashKV").json(&["maintenance/hashkv"]),
    learner(Access::Admin, "/etcdserverpb.Maintenance/Snapshot", Kind::ServerStream)
        .json(&["maintenance/snapshot"]),
    unary(Access::Admin, "/etcdserverpb.Maintenance/MoveLeader")
        .json(&["maintenance/transfer-leadership"]),
    cluster(Access::AdminNow, "/etcdserverpb.Maintenance/Downgrade")
        .json(&["maintenance/downgrade"]),
    unary(Access::Admin, "/etcdserverpb.Auth/AuthEnable").json(&["auth/enable"]),
    unary(Access::Admin, "/etcdserverpb.Auth/AuthDisable").json(&["auth/disable"]),
    unary(Access::Open, "/etcdserverpb.Auth/AuthStatus").json(&["auth/status"]),
    unary(Access::Open, "/etcdserverpb.Auth/Authenticate").json(&["auth/authenticate"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserAdd").json(&["auth/user/add"]),
    unary(Access::ByRequest, "/etcdserverpb.Auth/UserGet").json(&["auth/user/get"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserList").json(&["auth/user/list"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserDelete").json(&["auth/user/delete"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserChangePassword").json(&["auth/user/changepw"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserGrantRole").json(&["auth/user/grant"]),
    unary(Access::Admin, "/etcdserverpb.Auth/UserRevokeRole").json(&["auth/user/revoke"]),
    unary(Access::Admin, "/etcdserverpb.Auth/RoleAdd").json(&["auth/role/add"]),
    unary(Access::ByRequest, "/etcdserverpb.Auth/RoleGet").json(&["auth/role/get"]),
    unary(Access::Admin, "/etcdserverpb.Auth/RoleList").json(&["auth/role/list"]),
    unary(Access::Admin, "/etcdserverpb.Auth/RoleDelete").json(&["auth/role/delete"]),
    unary(Access::Admin, "/etcdserverpb.Auth/RoleGrantPermission").json(&["auth/role/grant"]),
    unary(Access::Admin, "/etcdserverpb.Auth/RoleRevokePermission").json(&["auth/role/revoke"]),
    unary(Access::ByRequest, "/v3lockpb.Lock/Lock").json(&["lock/lock"]),
    unary(Access::ByRequest, "/v3lockpb.Lock/Unlock").json(&["lock/unlock"]),
    unary(Access::ByRequest, "/v3electionpb.Election/Campaign").json(&["election/campaign"]),
    unary(Access::ByRequest, "/v3electionpb.Election/Proclaim").json(&["election/proclaim"]),
    unary(Access::ByRequest, "/v3electionpb.Election/Leader").json(&["election/leader"]),
    streaming(Access::ByRequest, "/v3electionpb.Election/Observe", Kind::ServerStream)
        .json(&["election/observe"]),
    unary(Access::ByRequest, "/v3electionpb.Election/Resign").json(&["election/resign"]),
    cluster(Access::AdminNow, "/quorate.Keyspaces/Create").json(&["keyspace/create"]),
    cluster(Access::Admin, "/quorate.Keyspaces/List").json(&["keyspace/list"]),
    cluster_on_learner(Access::Admin, "/quorate.Keyspaces/Status").json(&["keyspace/status"]),
    cluster(Access::AdminNow, "/quorate.Keyspaces/Change").json(&["keyspace/change"]),
    cluster(Access::AdminNow, "/quorate.Keyspaces/Delete").json(&["keyspace/delete"]),
    cluster_stream(Access::AdminNow, "/quorate.Keyspaces/Export").json(&["keyspace/export"]),
    cluster(Access::AdminNow, "/quorate.Keyspaces/Load").json(&["keyspace/load"]),
    cluster(Access::AdminNow, "/quorate.Keyspaces/Sites").json(&["keyspace/sites"]),
    cluster(Access::Admin, "/quorate.Keyspaces/Probe").json(&["keyspace/probe"]),
    cluster_stream(Access::AdminNow, "/quorate.Keyspaces/Follow").json(&["keyspace/follow"]),
    cluster(Access::AdminNow, "/quorate.Members/PromoteWhenReady")
        .json(&["members/promote-when-ready"]),
    cluster_on_learner(Access::Known, "/quorate.Upgrade/Status").json(&["upgrade/status"]),
    cluster(Access::AdminNow, "/quorate.Upgrade/Finalize").json(&["upgrade/finalize"]),
    cluster(Access::AdminNow, "/quorate.Migration/Check").json(&["migration/check"]),
    cluster(Access::AdminNow, "/quorate.Migration/Start").json(&["migration/start"]),
    cluster(Access::Admin, "/quorate.Migration/Status").json(&["migration/status"]),
    cluster(Access::AdminNow, "/quorate.Migration/Forward").json(&["migration/forward"]),
    cluster(Access::AdminNow, "/quorate.Migration/Switch").json(&["migration/switch"]),
    cluster(Access::AdminNow, "/quorate.Migration/Abort").json(&["migration/abort"]),
    cluster(Access::AdminNow, "/quorate.Migration/Promote").json(&["migration/promote"]),
    cluster(Access::AdminNow, "/quorate.Migration/Stop").json(&["migration/stop"]),
    cluster(Access::AdminNow, "/quorate.Migration/Finish").json(&["migration/finish"]),
    cluster(Access::AdminNow, "/quorate.Migration/ForgetCredentials")
        .json(&["migration/forget-credentials"]),
    cluster(Access::AdminNow, "/quorate.Migration/Fence").json(&["migration/fence"]),
    cluster_on_learner(Access::Admin, "/quorate.Storage/Status").json(&["storage/status"]),
    cluster_on_learner(Access::Admin, "/quorate.Storage/Scrub").json(&["storage/scrub"]),
    learner(Access::Open, "/grpc.health.v1.Health/List", Kind::Unary).grpc_only(),
    unary(Access::Known, "/quorate.Audit/Origins").json(&["audit/origins"]),
    unary(Access::Known, "/quorate.Audit/RevisionAt").json(&["audit/revision-at"]),
    unary(Access::Admin, "/quorate.Audit/Events").json(&["audit/events"]),
    unary(Access::ByRequest, "/quorate.Audit/Revert").json(&["audit/revert"]),
    learner(Access::Admin, "/quorate.Clients/List", Kind::Unary).json(&["clients/list"]),
    learner(Access::Admin, "/quorate.Clients/Disconnect", Kind::Unary)
        .json(&["clients/disconnect"]),
    unary(Access::Admin, "/quorate.Clients/Limit").json(&["clients/limit"]),
];

/// All RPCs.
pub static RPCS: &[Rpc] = &{
    // Iterators are not available at compile time.
    let mut rpcs = [const { unary(Access::Admin, "") }; ROWS.len()];
    let mut index = 0;
    while index < ROWS.len() {
        rpcs[index] = Rpc { ..ROWS[index].rpc };
        index += 1;
    }
    rpcs
};

/// Returns each path of the JSON gateway, without its prefix, and the index of its RPC in `RPCS`.
pub(crate) fn json_paths() -> impl Iterator<Item = (&'static str, usize)> {
    let rows = ROWS.iter().enumerate();
    rows.flat_map(|(index, row)| row.json_paths.iter().map(move |path| (*path, index)))
}

/// Index in `RPCS` of the Watch stream, whose service counts the messages itself.
pub const WATCH: usize = 6;
/// Index in `RPCS` of the LeaseKeepAlive stream, whose service counts the messages itself.
pub const KEEP_ALIVE: usize = 7;

/// Returns the index in `RPCS` of a request path.
pub fn find(path: &str) -> Option<usize> {
    RPCS.iter().position(|rpc| rpc.path == path)
}

/// Returns grpc-go's error message for a path that is not in `RPCS`.
pub fn unknown(path: &str) -> String {
    match split(path) {
        Some((service, method)) if RPCS.iter().any(|rpc| rpc.service() == service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
        None => format!("malformed method name: \"{path}\""),
    }
}

fn split(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.rsplit_once('/')
}

/// Number of gRPC status codes, from OK (0) to Unauthenticated (16).
pub const CODES: usize = 17;

/// The names of the gRPC status codes, used as labels of `grpc_server_handled_total`.
pub const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// One thread's counters for one RPC.
#[derive(Debug, Default)]
pub struct RpcCounts {
    pub started: AtomicU64,
    pub received: AtomicU64,
    pub sent: AtomicU64,
    pub handled: [AtomicU64; CODES],
}

/// One client thread's counters. Only that thread writes them, so `Relaxed` ordering is sufficient.
#[derive(Debug, Default)]
pub struct Counters {
    pub rpcs: Vec<RpcCounts>,
    pub bytes_received: AtomicU64,
    pub bytes_sent: AtomicU64,
    /// Response bytes that clients have not read yet. Small frames are not counted.
    pub bytes_unsent: AtomicU64,
    /// Number of in-flight requests.
    pub requests_open: AtomicU64,
    pub bytes_unfinished: AtomicU64,
    /// Bytes of the large requests that have been received, and are in flight.
    pub(crate) bytes_held: AtomicU64,
    /// An upper bound on the request bytes that h2 has buffered.
    pub(crate) bytes_unread: AtomicU64,
    /// If set, replaces the default value of two limits: on this thread's unsent response bytes,
    /// and on its partially received request bytes.
    buffer_bytes_max: OnceLock<AtomicU64>,
    /// Request counts by client API version: first for unary RPCs, then for streams.
    versions: Mutex<[BTreeMap<String, u64>; 2]>,
    /// Latency histograms, present only with `--metrics=extensive`.
    timing: OnceLock<Timing>,
    /// Health check counters. All shards share them, because health checks are infrequent.
    pub checks: Arc<Checks>,
    /// The requests for the member's metrics: those of other callers, and those of root.
    pub(crate) scrapes: [Scrapes; 2],
}

/// The version label for a client that sends no usable version.
const VERSION_UNKNOWN: &str = "unknown";
/// Maximum number of distinct client versions that are counted. Clients choose the value, and
/// entries are never removed.
const VERSIONS_MAX: usize = 32;
/// Maximum length of a client version: enough for `3.10.100`, with some to spare.
const VERSION_BYTES_MAX: usize = 16;

impl Counters {
    /// Creates one set of counters (a shard) per client thread.
    pub fn shards(threads: usize) -> Arc<[Arc<Counters>]> {
        let checks = Arc::new(Checks::default());
        let shard = || {
            let rpcs = RPCS.iter().map(|_| RpcCounts::default()).collect();
            Arc::new(Counters { rpcs, checks: checks.clone(), ..Counters::default() })
        };
        (0..threads).map(|_| shard()).collect()
    }

    /// Sets two limits of this thread to `bytes`: the limit on unsent response bytes, and the limit
    /// on partially received request bytes.
    pub fn limit_buffers(&self, bytes: usize) {
        self.buffer_bytes_max
            .get_or_init(|| AtomicU64::new(bytes as u64))
            .store(bytes as u64, Ordering::Relaxed);
    }
    pub(crate) fn buffer_bytes_max(&self) -> u64 {
        let default = quorate_kv::types::limits::CLIENT_BUFFER_BYTES_MAX as u64;
        self.buffer_bytes_max.get().map_or(default, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Enables the RPC latency histograms.
    pub fn time(&self) {
        self.timing.get_or_init(|| Timing::new(RPCS.len()));
    }
    pub fn timing(&self) -> Option<&Timing> {
        self.timing.get()
    }

    pub fn start(&self, rpc: usize) {
        add(&self.rpcs[rpc].started, 1);
        if RPCS[rpc].kind != Kind::BidiStream {
            add(&self.rpcs[rpc].received, 1);
        }
    }
    /// Counts a request under the API version that its client reports.
    pub fn count_client_version(&self, rpc: usize, version: Option<&HeaderValue>) {
        let version = version.and_then(|version| version.to_str().ok());
        let version = version.filter(|version| version.len() <= VERSION_BYTES_MAX);
        let mut versions = self.versions();
        let versions = &mut versions[usize::from(RPCS[rpc].kind != Kind::Unary)];
        let mut version = version.unwrap_or(VERSION_UNKNOWN);
        if versions.len() >= VERSIONS_MAX && !versions.contains_key(version) {
            version = VERSION_UNKNOWN;
        }
        match versions.get_mut(version) {
            Some(count) => *count += 1,
            None => drop(versions.insert(version.to_string(), 1)),
        }
    }
    /// Returns the request counts by client API version: first for unary RPCs, then for streams.
    pub fn versions(&self) -> MutexGuard<'_, [BTreeMap<String, u64>; 2]> {
        self.versions.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub fn end(&self, rpc: usize, code: Code) {
        add(&self.rpcs[rpc].handled[code as usize], 1);
        if RPCS[rpc].kind == Kind::Unary && code == Code::Ok {
            add(&self.rpcs[rpc].sent, 1);
        }
    }
    pub fn received(&self, rpc: usize) {
        add(&self.rpcs[rpc].received, 1);
    }
    pub fn sent(&self, rpc: usize, messages: u64) {
        add(&self.rpcs[rpc].sent, messages);
    }
}

/// Adds `n` to a counter with relaxed ordering.
pub fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_method_of_the_protocol_is_listed_once() {
        let listed: BTreeSet<&str> = RPCS.iter().map(|rpc| rpc.path).collect();
        assert_eq!(listed.len(), RPCS.len());
        // Parse the service definitions as text: lines with `rpc Name(` below `service Service {`.
        let mut declared = BTreeSet::new();
        for text in [
            include_str!("../../proto/rpc.proto"),
            include_str!("../../proto/audit.proto"),
            include_str!("../../proto/clients.proto"),
            include_str!("../../proto/health.proto"),
            include_str!("../../proto/keyspaces.proto"),
            include_str!("../../proto/storage.proto"),
            include_str!("../../proto/members.proto"),
            include_str!("../../proto/upgrade.proto"),
            include_str!("../../proto/migration.proto"),
            include_str!("../../proto/v3lock.proto"),
            include_str!("../../proto/v3election.proto"),
        ] {
            let word = |line: &str, key: &str| {
                let rest = line.trim().strip_prefix(key)?;
                Some(rest.split([' ', '(', ';']).next().unwrap_or_default().to_string())
            };
            let package = text.lines().find_map(|line| word(line, "package ")).expect("a package");
            let mut service = String::new();
            for line in text.lines() {
                if let Some(name) = word(line, "service ") {
                    service = name;
                } else if let Some(method) = word(line, "rpc ") {
                    declared.insert(format!("/{package}.{service}/{method}"));
                }
            }
        }
        assert_eq!(declared, listed.into_iter().map(String::from).collect());
    }

    #[test]
    fn paths_are_found_or_explained() {
        assert_eq!(find("/etcdserverpb.Watch/Watch"), Some(WATCH));
        assert_eq!(find("/etcdserverpb.Lease/LeaseKeepAlive"), Some(KEEP_ALIVE));
        for (path, text) in [
            ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
            ("/v3lockpb.Locks/Lock", "unknown service v3lockpb.Locks"),
            ("nonsense", "malformed method name: \"nonsense\""),
        ] {
            assert_eq!(find(path), None);
            assert_eq!(unknown(path), text);
        }
    }

    #[test]
    fn a_unary_call_counts_once_each_way() {
        let shards = Counters::shards(2);
        shards[1].start(0);
        shards[1].end(0, Code::Ok);
        shards[1].start(0);
        shards[1].end(0, Code::Unavailable);
        let counts = &shards[1].rpcs[0];
        let read = |c: &AtomicU64| c.load(Ordering::Relaxed);
        assert_eq!((read(&counts.started), read(&counts.received), read(&counts.sent)), (2, 2, 1));
        assert_eq!((read(&counts.handled[0]), read(&counts.handled[14])), (1, 1));
        assert_eq!(read(&shards[0].rpcs[0].started), 0);
    }
}
