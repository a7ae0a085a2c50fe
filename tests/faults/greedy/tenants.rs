//! Creates the keyspaces with their data and users, and logs in.

use crate::grpc::{Connection, Outcome};
use crate::harness::{Cluster, Member};
use base64::Engine as _;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use quorate::api::gateway::descriptors;
use quorate::api::proto::etcdserverpb as pb;
use quorate_raft::types::prng::Prng;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub const DEFAULT: &str = "default";
pub const POLITE: &str = "polite";
/// A greedy tenant that has only a quota.
pub const UNLIMITED: &str = "unlimited";
/// A greedy tenant that also has limits on its watchers and rates.
pub const LIMITED: &str = "limited";
pub const PASSWORD: &str = "secret";
/// The lease of all small keys below `k/`.
pub const LEASE: i64 = 1;
/// The lease that holds the lock and has won the election, both named `held`.
pub const HOLDER_LEASE: i64 = 2;
/// No compaction goes beyond this revision, so the history of `k/` stays expensive to watch.
pub const OLDEST_KEPT: i64 = 5;
const KEYS: usize = 20_000;
const KEYS_PER_TXN: usize = 2_500;
const LARGE_VALUES: usize = 8;

pub fn b64(bytes: impl AsRef<[u8]>) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// Returns 1 MB that cannot be compressed, in base64.
pub fn large_value() -> String {
    let mut prng = Prng::new(1);
    b64((0..125_000).flat_map(|_| prng.next_u64().to_le_bytes()).collect::<Vec<u8>>())
}

/// Returns a txn that puts `KEYS_PER_TXN` keys, which are numbered from `first`.
pub fn many_puts(prefix: &str, first: usize, lease: i64) -> Value {
    let put = |number: usize| {
        let (key, value) = (b64(format!("{prefix}{number:07}")), b64(number.to_string()));
        json!({"request_put": {"key": key, "value": value, "lease": lease}})
    };
    let puts: Vec<Value> = (first..first + KEYS_PER_TXN).map(put).collect();
    let nested = puts.chunks(50).map(|puts| json!({"request_txn": {"success": puts}}));
    json!({"success": nested.collect::<Value>()})
}

/// Returns every RPC in the protobuf definitions, by its path.
pub fn methods() -> BTreeMap<String, MethodDescriptor> {
    let mut methods = BTreeMap::new();
    for service in descriptors().services() {
        for method in service.methods() {
            methods.insert(format!("/{}/{}", service.full_name(), method.name()), method);
        }
    }
    methods
}

pub fn message(method: &MethodDescriptor, request: &Value) -> DynamicMessage {
    DynamicMessage::deserialize(method.input(), request)
        .unwrap_or_else(|error| panic!("{}: {error}", method.full_name()))
}

/// Calls the RPC named `Service/Method`, which must succeed.
async fn call(connection: &Connection, name: &str, request: Value) {
    let (path, method) = methods().into_iter().find(|(path, _)| path.ends_with(name)).expect(name);
    connection.measure(&path, &message(&method, &request)).await.expect(name);
}

pub async fn connect(address: &str, keyspace: &str) -> Outcome<Connection> {
    Ok(Connection::open(&format!("http://{address}")).await?.for_keyspace(keyspace))
}

pub async fn log_in(connection: &Connection, user: &str) -> Outcome<String> {
    let request = pb::AuthenticateRequest { name: user.into(), password: PASSWORD.into() };
    let response: pb::AuthenticateResponse =
        connection.call("/etcdserverpb.Auth/Authenticate", &request).await?;
    Ok(response.token)
}

pub struct Tenants {
    /// The members' client addresses.
    pub addresses: Vec<String>,
    pub member_ids: Vec<u64>,
    /// By member, keyspace and user.
    pub tokens: BTreeMap<(usize, &'static str, &'static str), String>,
}

impl Tenants {
    pub async fn create(cluster: &Cluster) -> Tenants {
        let addresses: Vec<String> = cluster.members.iter().map(Member::client).collect();
        let operator = connect(&addresses[0], DEFAULT).await.expect("a connection");
        let list: pb::MemberListResponse =
            operator.call("/etcdserverpb.Cluster/MemberList", &()).await.expect("the members");
        for name in [POLITE, UNLIMITED, LIMITED] {
            call(&operator, "Keyspaces/Create", json!({"name": name, "quota_bytes": 1 << 29}))
                .await;
        }
        for keyspace in [UNLIMITED, LIMITED, DEFAULT] {
            fill(&operator.for_keyspace(keyspace)).await;
        }
        let limits =
            json!({"watchers": 1000, "requests_per_second": 1000, "bytes_per_second": 2_000_000});
        call(&operator, "Keyspaces/Change", json!({"name": LIMITED, "limits": limits})).await;

        let mut tokens = BTreeMap::new();
        for keyspace in [POLITE, UNLIMITED, LIMITED, DEFAULT] {
            // The default keyspace has no quota of its own, so a writer there may fill the store.
            let permission = if keyspace == DEFAULT { "READ" } else { "READWRITE" };
            enable_auth(&operator.for_keyspace(keyspace), permission).await;
            for (member, address) in addresses.iter().enumerate() {
                let connection = connect(address, keyspace).await.expect("a connection");
                for user in ["root", "user"] {
                    let token = log_in(&connection, user).await.expect("a token");
                    tokens.insert((member, keyspace, user), token);
                }
            }
        }
        let member_ids = list.members.iter().map(|member| member.id).collect();
        Tenants { addresses, member_ids, tokens }
    }
}

/// Writes the keys below `k/`, which stay, and those below `w/`, which the greedy clients change.
async fn fill(connection: &Connection) {
    for lease in [LEASE, HOLDER_LEASE] {
        call(connection, "Lease/LeaseGrant", json!({"ID": lease, "TTL": 86_400})).await;
    }
    // At revision 2.
    call(connection, "Election/Campaign", json!({"name": b64("held"), "lease": HOLDER_LEASE}))
        .await;
    for _ in 2..OLDEST_KEPT {
        call(connection, "KV/Txn", many_puts("w/", 0, 0)).await;
    }
    for first in (0..KEYS).step_by(KEYS_PER_TXN) {
        call(connection, "KV/Txn", many_puts("k/", first, LEASE)).await;
    }
    let value = large_value();
    for number in 0..LARGE_VALUES {
        let key = b64(format!("k/large/{number}"));
        call(connection, "KV/Put", json!({"key": key, "value": value})).await;
    }
}

async fn enable_auth(connection: &Connection, permission: &str) {
    // The greedy clients change only `spare`, so their own tokens stay valid.
    for name in ["root", "user", "spare"] {
        call(connection, "Auth/UserAdd", json!({"name": name, "password": PASSWORD})).await;
        call(connection, "Auth/RoleAdd", json!({"name": name})).await;
        call(connection, "Auth/UserGrantRole", json!({"user": name, "role": name})).await;
    }
    let keys = json!({"permType": permission, "key": b64("a"), "range_end": b64("z")});
    call(connection, "Auth/RoleGrantPermission", json!({"name": "user", "perm": keys})).await;
    call(connection, "Auth/AuthEnable", json!({})).await;
}
