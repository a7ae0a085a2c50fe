//! Expensive requests for every RPC and HTTP route. The RPCs come from the protobuf descriptors, and the
//! test fails if one has no requests here.

use super::tenants::{
    self, HOLDER_LEASE, LEASE, OLDEST_KEPT, PASSWORD, Tenants, UNLIMITED, b64, large_value,
    many_puts,
};
use bytes::Bytes;
use prost::Message as _;
use quorate::api::gateway::internals::PATHS;
use quorate::kv::types::limits::ORIGINS_MAX;
use serde_json::{Value, json};

/// What a request does if it is permitted. This decides who sends it.
#[derive(Clone, Copy)]
pub enum Effect {
    Reads,
    Writes,
    /// It needs the root role of a keyspace, and changes no data.
    Inspects,
    /// It needs the root role of a keyspace, and changes only that keyspace.
    Administers,
    /// It needs the root role of the default keyspace, and changes no data.
    InspectsCluster,
    /// It would rightly disturb others or undo the test's setup, so it is sent without permission.
    Destroys,
    /// It needs no login.
    Public,
}

/// A path with a body. An empty body makes it a GET.
#[derive(Clone)]
pub struct Request {
    pub path: String,
    pub body: Bytes,
}

/// An RPC or an HTTP route.
pub struct Target {
    /// `Service/Method`, or the route's path.
    pub name: String,
    pub effect: Effect,
    /// Whether one request can carry many messages.
    pub is_client_streaming: bool,
    pub grpc: Vec<Request>,
    pub http: Vec<Request>,
}

pub fn all(tenants: &Tenants) -> Vec<Target> {
    let mut targets = pages();
    for (path, method) in tenants::methods() {
        let name = format!("{}/{}", method.parent_service().name(), method.name());
        let (effect, requests) = arguments(&name, tenants);
        let route = PATHS.iter().find(|(_, rpc)| *rpc == path);
        let (mut grpc, mut http) = (Vec::new(), Vec::new());
        for request in requests.as_array().expect("a list of requests") {
            let message = tenants::message(&method, request).encode_to_vec();
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            grpc.push(Request { path: path.clone(), body: frame.into() });
            if let Some((tail, _)) = route {
                http.push(Request {
                    path: format!("/v3/{tail}"),
                    body: request.to_string().into(),
                });
            }
        }
        let is_client_streaming = method.is_client_streaming();
        targets.push(Target { name, effect, is_client_streaming, grpc, http });
    }
    targets
}

fn pages() -> Vec<Target> {
    let excluded = format!("?verbose{}", "&exclude=unknown".repeat(1_000));
    let metrics: String = (0..250)
        .map(|number| format!("quorate_keyspace_has_leader{{keyspace=\"k{number}\"}} 0\n"))
        .collect();
    let report =
        |number| json!({"endpoint": format!("m{number}"), "status": {}, "metrics": metrics});
    let reports = (0..64).map(report).collect::<Value>().to_string();
    let page = |name: &str, suffixes: &[&str], body: &str| {
        let request =
            |suffix| Request { path: format!("{name}{suffix}"), body: body.to_string().into() };
        Target {
            name: name.into(),
            effect: Effect::Public,
            is_client_streaming: false,
            grpc: Vec::new(),
            http: suffixes.iter().map(request).collect(),
        }
    };
    vec![
        page("/metrics", &[""], ""),
        page("/version", &[""], ""),
        page("/debug/vars", &[""], ""),
        page("/health", &["", &excluded], ""),
        page("/livez", &["/serializable_read", &excluded], ""),
        page("/readyz", &["/linearizable_read", &excluded], ""),
        page("/console", &["", "/vendor/uplot.js"], ""),
        page("/console/identity", &[""], ""),
        page("/console/findings", &[""], &reports),
        page("/unknown", &[&excluded], ""),
    ]
}

/// Adds the range of the permanent keys to `request`.
fn over_all_keys(mut request: Value) -> Value {
    request["key"] = b64("k/").into();
    request["range_end"] = b64("k0").into();
    request
}

fn txns() -> Value {
    let compare =
        over_all_keys(json!({"target": "VALUE", "result": "NOT_EQUAL", "value": b64("z")}));
    let put = json!({"request_put": {"key": b64("w/txn")}});
    let compares = vec![json!({"request_txn": {"compare": vec![&compare; 64]}}); 63];
    let ranges = vec![json!({"request_range": over_all_keys(json!({}))}); 127];
    let and_put =
        |operations: &[Value]| operations.iter().chain([&put]).cloned().collect::<Value>();
    json!([
        {"success": compares},
        {"success": and_put(&compares)},
        {"compare": vec![&compare; 4], "success": [put]},
        {"success": ranges},
        {"success": and_put(&ranges)},
        many_puts("w/", 0, 0),
    ])
}

fn watches() -> Value {
    json!([
        {"create_request": {"key": b64("missing"), "start_revision": OLDEST_KEPT}},
        {"create_request": over_all_keys(json!({"start_revision": OLDEST_KEPT, "prev_kv": true}))},
        {"create_request": over_all_keys(json!({"start_revision": OLDEST_KEPT, "fragment": true}))},
        {"create_request": over_all_keys(json!({"start_revision": OLDEST_KEPT, "filters": ["NOPUT"]}))},
        {"create_request": {"key": b64("w/"), "range_end": b64("w0"), "prev_kv": true}},
        {"progress_request": {}},
    ])
}

/// Only the keys that the greedy clients write are changed.
fn reverts() -> Value {
    let (before, after) = (json!({"revision": OLDEST_KEPT}), json!({"revision": OLDEST_KEPT + 1}));
    let kvs = Vec::from_iter((0..10_000).map(|number| json!({"key": b64(format!("w/{number}"))})));
    let saved = json!({"revision": OLDEST_KEPT, "saved": true, "kvs": kvs});
    json!([
        over_all_keys(json!({"before": before, "after": after, "overwrite_until": i64::MAX})),
        {"key": b64("w/"), "range_end": b64("w0"), "before": saved, "after": after, "apply": true},
    ])
}

/// Returns the effect of an RPC, and a list of requests for it.
fn arguments(rpc: &str, tenants: &Tenants) -> (Effect, Value) {
    use Effect::*;
    let long_name = "n".repeat(100_000);
    let (member, url) = (tenants.member_ids[0], format!("http://{}", tenants.addresses[0]));
    let held = b64("held");
    let leader = json!({"name": held, "key": b64("held/2"), "rev": 2, "lease": HOLDER_LEASE});
    match rpc {
        "KV/Range" | "KV/RangeStream" => {
            let options = [
                json!({}),
                json!({"sort_order": "DESCEND", "sort_target": "VALUE", "serializable": true}),
                json!({"min_mod_revision": i64::MAX}),
                json!({"revision": OLDEST_KEPT + 1, "count_only": true}),
            ];
            (Reads, json!(options.map(over_all_keys)))
        }
        "KV/Put" => {
            let large = json!({"key": b64("w/large"), "value": large_value(), "prev_kv": true});
            let rewrite = json!({"key": b64("k/large/0"), "ignore_value": true});
            (Writes, json!([large, rewrite, {"key": b64("w/small")}]))
        }
        "KV/DeleteRange" => {
            (Writes, json!([{"key": b64("w/"), "range_end": b64("w0"), "prev_kv": true}]))
        }
        "KV/Txn" => (Writes, txns()),
        "KV/Compact" => (Administers, json!([{"revision": OLDEST_KEPT, "physical": true}])),
        "Watch/Watch" => (Reads, watches()),

        "Lease/LeaseGrant" => (Writes, json!([{"TTL": 1}, {"TTL": 60}])),
        "Lease/LeaseRevoke" => (Writes, json!([{"ID": 404}])),
        "Lease/LeaseKeepAlive" => (Writes, json!([{"ID": LEASE}, {"ID": 404}])),
        "Lease/LeaseTimeToLive" => (Reads, json!([{"ID": LEASE, "keys": true}])),

        // With the name `k`, every permanent key counts as a candidate.
        "Lock/Lock" | "Election/Campaign" => {
            (Writes, json!([{"name": held, "lease": LEASE}, {"name": b64("k"), "lease": LEASE}]))
        }
        "Election/Leader" | "Election/Observe" => {
            (Reads, json!([{"name": held}, {"name": b64("k")}]))
        }
        "Election/Proclaim" => (Writes, json!([{"leader": leader, "value": large_value()}])),
        "Election/Resign" => {
            (Writes, json!([{"leader": {"name": held, "key": b64("held/1"), "rev": 1}}]))
        }
        "Lock/Unlock" => (Writes, json!([{"key": b64("held/1")}])),

        "Auth/Authenticate" => {
            let logins = [("user", PASSWORD), ("root", "wrong"), (&long_name, "wrong")];
            (
                Public,
                json!(logins.map(|(name, password)| json!({"name": name, "password": password}))),
            )
        }
        "Auth/UserAdd" | "Auth/UserChangePassword" => {
            (Administers, json!([{"name": "spare", "password": PASSWORD}]))
        }
        "Auth/UserGet" | "Auth/UserDelete" | "Auth/RoleAdd" => {
            (Administers, json!([{"name": "spare"}, {"name": long_name}]))
        }
        "Auth/RoleGet" | "Auth/RoleDelete" => {
            (Administers, json!([{"role": "spare"}, {"role": long_name}]))
        }
        "Auth/UserGrantRole" => (Administers, json!([{"user": "spare", "role": "user"}])),
        "Auth/UserRevokeRole" => (Administers, json!([{"name": "spare", "role": "user"}])),
        "Auth/RoleGrantPermission" => {
            (Administers, json!([{"name": "spare", "perm": {"key": b64(long_name)}}]))
        }
        "Auth/RoleRevokePermission" => {
            (Administers, json!([{"role": "spare", "key": b64(long_name)}]))
        }
        "Auth/AuthEnable" => (Administers, json!([{}])),
        "Auth/AuthStatus" | "Auth/UserList" | "Auth/RoleList" => (Inspects, json!([{}])),

        "Health/Check" | "Health/Watch" => (Public, json!([{}, {"service": long_name}])),
        "Health/List" => (Public, json!([{}])),
        "Lease/LeaseLeases" | "Maintenance/Status" => (Reads, json!([{}])),
        "Cluster/MemberList" => (Reads, json!([{"linearizable": true}])),
        "Maintenance/Alarm" => (
            Administers,
            json!([{}, {"action": "DEACTIVATE", "memberID": member, "alarm": "NOSPACE"}]),
        ),
        "Maintenance/Hash" | "Maintenance/HashKV" => (Inspects, json!([{}])),
        "Maintenance/Snapshot" | "Maintenance/Defragment" => (Inspects, json!([{}])),
        "Maintenance/MoveLeader" => {
            (Administers, tenants.member_ids.iter().map(|id| json!({"targetID": id})).collect())
        }

        "Audit/Origins" => {
            let revisions = Vec::from_iter((OLDEST_KEPT..).take(ORIGINS_MAX));
            (Reads, json!([{"revisions": revisions}]))
        }
        "Audit/RevisionAt" => (Reads, json!([{"time_ms": 1}, {"time_ms": i64::MAX}])),
        "Audit/Events" | "Clients/List" => (Inspects, json!([{}])),
        "Audit/Revert" => (Writes, reverts()),
        "Clients/Disconnect" => (Inspects, json!([{"clients": {"user": "spare"}}])),
        "Clients/Limit" => {
            let limit = |user: &str| json!({"clients": {"user": user}, "requests_per_second": 1});
            (Administers, json!([limit("spare"), limit(&long_name)]))
        }

        "Keyspaces/List" | "Keyspaces/Status" | "Keyspaces/Sites" => (InspectsCluster, json!([{}])),
        "Storage/Status" | "Storage/Scrub" => (InspectsCluster, json!([{}])),
        "Upgrade/Status" | "Upgrade/Finalize" | "Migration/Status" => {
            (InspectsCluster, json!([{}]))
        }
        "Keyspaces/Export" => (InspectsCluster, json!([{"name": UNLIMITED}])),
        "Keyspaces/Follow" => {
            (InspectsCluster, json!([{"name": UNLIMITED, "start_revision": OLDEST_KEPT}]))
        }
        "Keyspaces/Probe" => {
            (InspectsCluster, json!([{"name": UNLIMITED, "details": true, "hash_revision": 0}]))
        }
        "Migration/Check" => (InspectsCluster, json!([{"endpoints": [url]}])),

        "Auth/AuthDisable" => (Destroys, json!([{}])),
        "Cluster/MemberAdd" | "Cluster/MemberUpdate" => {
            (Destroys, json!([{"peerURLs": vec![url; 10_000]}]))
        }
        "Cluster/MemberRemove" | "Cluster/MemberPromote" => (Destroys, json!([{"ID": member}])),
        "Members/PromoteWhenReady" => (Destroys, json!([{"id": member}])),
        "Maintenance/Downgrade" => (Destroys, json!([{"action": "ENABLE", "version": "3.5"}])),
        "Keyspaces/Create" => (Destroys, json!([{"name": long_name}])),
        "Keyspaces/Change" => (Destroys, json!([{"name": tenants::POLITE, "phase": "SUSPENDED"}])),
        "Keyspaces/Delete" => (Destroys, json!([{"name": tenants::POLITE, "now": true}])),
        "Keyspaces/Load" => (Destroys, json!([{"name": tenants::POLITE, "piece": large_value()}])),
        "Migration/Start" => (Destroys, json!([{"endpoints": [url], "ca": large_value()}])),
        "Migration/Forward"
        | "Migration/Switch"
        | "Migration/Abort"
        | "Migration/Promote"
        | "Migration/Stop"
        | "Migration/Fence"
        | "Migration/Finish"
        | "Migration/ForgetCredentials" => (Destroys, json!([{"keyspace": tenants::POLITE}])),
        _ => panic!("add the most expensive requests of {rpc} here"),
    }
}
