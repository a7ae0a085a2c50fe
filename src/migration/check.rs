//! Checks whether a keyspace can follow a source. It changes nothing on either side.

use crate::member::NodeHandle;
use crate::member::following::Migrations;
use futures_util::future::join_all;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::follower::link::{Link, TIMEOUT, is, is_fence};
use quorate_etcd_api::follower::source::{Protocol, rpc};
use quorate_etcd_api::follower::{Stop, describe};
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd_api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_etcd_api::proto::{etcdserverpb as etcd, quorate as pb};
use quorate_kv::types::ApiError;
use quorate_kv::types::keyspace::{DEFAULT_KEYSPACE, is_keyspace_name};
use quorate_kv::types::limits::GRPC_OVERHEAD_BYTES;
use quorate_kv::types::migration::{Access, Migration};
use std::fmt::Display;
use std::sync::Arc;
use tonic::{Code, Status};

const ENDPOINTS_MAX: usize = 32;
/// Maximum size of the endpoints and credentials, which are stored with each change of the stage.
const ACCESS_BYTES_MAX: usize = 512 << 10;
/// The minor versions of etcd 3 whose behaviour a migration is tested with.
const MINOR_VERSIONS: std::ops::RangeInclusive<u32> = 4..=7;

pub(super) fn refuse(why: impl Display) -> Status {
    Status::failed_precondition(format!("quorate: {why}"))
}

fn access_of(request: pb::MigrationStartRequest) -> Result<Access, Status> {
    let invalid = |why: &str| Err(Status::invalid_argument(format!("quorate: {why}")));
    if prost::Message::encoded_len(&request) > ACCESS_BYTES_MAX {
        return invalid("the source's endpoints and credentials exceed 512 KiB");
    }
    let pb::MigrationStartRequest { mut endpoints, user, password, ca, certificate, key, .. } =
        request;
    let keyspace =
        Some(request.source_keyspace).filter(|name| name != DEFAULT_KEYSPACE).unwrap_or_default();
    let mut seen = std::collections::BTreeSet::new();
    endpoints.retain(|endpoint| seen.insert(endpoint.clone()));
    let is_default = ["", DEFAULT_KEYSPACE].contains(&request.keyspace.as_str());
    if !(1..=ENDPOINTS_MAX).contains(&endpoints.len()) {
        invalid(&format!("a source needs 1 to {ENDPOINTS_MAX} endpoints"))
    } else if endpoints.iter().any(|endpoint| endpoint.contains('@')) {
        invalid("an endpoint must not contain credentials, because endpoints are shown and logged")
    } else if !keyspace.is_empty() && !is_keyspace_name(&keyspace) {
        invalid("the source's keyspace name is not valid")
    } else if request.all_keyspaces && !(is_default && keyspace.is_empty()) {
        invalid("following all keyspaces cannot be combined with naming one")
    } else if certificate.is_empty() != key.is_empty() {
        invalid("a client certificate for the source needs its key, and a key its certificate")
    } else {
        let skips_verification = request.skip_tls_verify;
        Ok(Access { endpoints, keyspace, user, password, ca, certificate, key, skips_verification })
    }
}

/// Checks whether `target` can follow the source in `request`. `target` is `None` for a keyspace that
/// does not exist yet.
pub(crate) async fn check(
    root: &NodeHandle,
    target: Option<&NodeHandle>,
    request: pb::MigrationStartRequest,
) -> Result<(Arc<Access>, pb::MigrationCheckResponse), Status> {
    let has_all_keyspaces = request.all_keyspaces;
    let access = Arc::new(access_of(request)?);
    if root.cluster_state().version < ClusterVersion::V3 {
        return Err(refuse(
            "following another cluster needs cluster version 3. Upgrade all members, and run \
             \"quorate ctl upgrade finalize\"",
        ));
    }
    let current = target.map(check_target).transpose()?.flatten();
    let links =
        connect_all(root, &access, current.as_ref().map_or(0, |migration| migration.source_id))
            .await?;
    let (link, id) = (&links[0], links[0].head.cluster_id);
    // Clients such as Patroni refuse a known cluster ID with a lower Raft term.
    if target.is_some_and(|keyspace| keyspace.cluster_id().0 == id) {
        return Err(refuse(format!(
            "the source has this keyspace's own cluster ID, {id:x}. If it is another cluster, create \
             this one with a different --initial-cluster-token"
        )));
    }
    if has_all_keyspaces && link.source.protocol != Protocol::Native {
        return Err(refuse(
            "only a Quorate cluster of release 0.2 or later has keyspaces to follow",
        ));
    }
    let mut found = pb::MigrationCheckResponse {
        source_cluster_id: id,
        revision: link.head.revision,
        ..Default::default()
    };
    let (mut answering, mut quota_bytes) = (Vec::new(), 0);
    for link in &links {
        let at = |why: String| refuse(format!("{}: {why}", link.endpoint));
        let request = etcd::StatusRequest {};
        let status = rpc!(link.source.admin, TIMEOUT, MaintenanceClient.status(request)).await;
        let status = status.map_err(|status| at(explain(&describe(&status))))?;
        check_version(&status.version).map_err(at)?;
        check_role(link).await.map_err(at)?;
        check_limits(root, link).await.map_err(at)?;
        answering.push(status.header.unwrap_or_default().member_id);
        found.bytes = found.bytes.max(status.db_size_in_use.max(0) as u64);
        found.version = status.version;
        quota_bytes = status.db_size_quota.max(0) as u64;
    }
    let failed = |status: Status| refuse(format!("{}: {}", link.endpoint, describe(&status)));
    if link.source.protocol == Protocol::Native && !has_all_keyspaces {
        let name = access.keyspace.clone();
        let list = rpc!(
            link.source.admin,
            TIMEOUT,
            KeyspacesClient.list(pb::KeyspaceListRequest { name })
        );
        let bytes: u64 =
            list.await.map_err(failed)?.keyspaces.iter().map(|keyspace| keyspace.bytes).sum();
        let is_named = !access.keyspace.is_empty();
        found.bytes = if is_named { bytes } else { found.bytes.saturating_sub(bytes) };
        quota_bytes = 0;
    }
    if current.is_none() {
        check_alarms(link, None).await?;
        check_auth(target, link).await?;
    }
    check_quota(root, target, &mut found, quota_bytes)?;
    let missing = missing_members(link, &answering).await.map_err(failed)?;
    if !missing.is_empty() {
        found.notes.push(format!(
            "no endpoint leads to the source's member {missing}, so a switch cannot tell whether \
             it has clients"
        ));
    }
    Ok((access, found))
}

/// Returns the keyspace's migration, if it has one.
fn check_target(node: &NodeHandle) -> Result<Option<Arc<Migration>>, Status> {
    let view = node.view();
    let is_empty = view.revision() == 1 && view.lease_count() == 0 && view.compact_revision() < 0;
    match view.source() {
        Some(it) => Ok(Some(it.clone())),
        None if view.migration().is_some() => {
            Err(refuse("the keyspace has taken over from its source, and cannot follow again"))
        }
        None if is_empty => Ok(None),
        None => Err(refuse(format!(
            "only a keyspace that was never written to can follow another cluster, and this one \
             is at revision {} and has {} leases. Name a new keyspace, or start a new cluster",
            view.revision(),
            view.lease_count()
        ))),
    }
}

/// Connects to every endpoint. They must all lead to one cluster, which is `source_id` unless that is 0.
async fn connect_all(
    root: &NodeHandle,
    access: &Arc<Access>,
    source_id: u64,
) -> Result<Vec<Link>, Status> {
    let service = Migrations::of(root)?;
    let open = access
        .endpoints
        .iter()
        .map(|endpoint| Link::open(root.clock(), &service.dialer, access, endpoint, source_id));
    let (mut links, mut failures) = (Vec::new(), Vec::new());
    for (endpoint, opened) in access.endpoints.iter().zip(join_all(open).await) {
        match opened {
            Ok(link) => links.push(link),
            Err(Stop::Diverged(why)) => failures
                .push(format!("{endpoint} is not the source that the keyspace follows: {why}")),
            Err(stop) => failures.push(format!("{endpoint}: {}", explain(&stop.to_string()))),
        }
    }
    if !failures.is_empty() {
        return Err(refuse(format!("cannot use the source: {}", failures.join("; "))));
    }
    if let Some(other) = links.iter().find(|link| link.head.cluster_id != links[0].head.cluster_id)
    {
        let (a, b) = (&links[0].endpoint, &other.endpoint);
        return Err(refuse(format!("{a} and {b} belong to different clusters")));
    }
    Ok(links)
}

/// Adds the likely remedy to an error of the source.
fn explain(error: &str) -> String {
    let has = |texts: &[&str]| texts.iter().any(|text| error.to_lowercase().contains(text));
    let remedy = if has(&["user name is empty"]) {
        "the source requires a user with the root role"
    } else if has(&["permission denied"]) {
        "the source's user needs the root role"
    } else if has(&["closed", "reset", "broken pipe", "frame", "alert", "eof", "corrupt message"]) {
        "check whether the source uses TLS, and whether it requires a client certificate"
    } else {
        return error.to_string();
    };
    format!("{error} ({remedy})")
}

fn check_version(version: &str) -> Result<(), String> {
    let minor = version.strip_prefix("3.").and_then(|rest| rest.split('.').next()?.parse().ok());
    match minor.is_some_and(|minor| MINOR_VERSIONS.contains(&minor)) {
        true => Ok(()),
        false => {
            Err(format!("the source runs etcd {version}, and only 3.4 to 3.7 can be followed"))
        }
    }
}

async fn check_role(link: &Link) -> Result<(), String> {
    let request = etcd::AuthUserListRequest {};
    let listed = rpc!(link.source.client, TIMEOUT, AuthClient.user_list(request)).await;
    listed.map(drop).map_err(|status| explain(&describe(&status)))
}

/// Checks that the source refuses the requests that this member would. It publishes no limits, so this
/// sends it reads that are just too large.
async fn check_limits(root: &NodeHandle, link: &Link) -> Result<(), String> {
    let (limits, client) = (root.limits(), &link.source.admin);
    let compare = etcd::Compare { key: "\0".into(), ..Default::default() };
    // A larger limit cannot be tested within the size of one request.
    let txn_ops_max = limits.txn_ops_max.min(100_000);
    let txn = etcd::TxnRequest { compare: vec![compare; txn_ops_max + 1], ..Default::default() };
    match rpc!(client, TIMEOUT, KvClient.txn(txn)).await {
        Ok(_) if txn_ops_max == limits.txn_ops_max => {
            return Err(format!(
                "the source accepts transactions with more than this member's {txn_ops_max} \
                 operations. Set --max-txn-ops to the source's value"
            ));
        }
        Err(status) if !is(&status, &ApiError::TooManyOps) && !is_too_large(&status) => {
            return Err(describe(&status));
        }
        _ => {}
    }
    let key = vec![0; limits.request_bytes_max + GRPC_OVERHEAD_BYTES].into();
    let range = etcd::RangeRequest { key, serializable: true, ..Default::default() };
    match rpc!(client, TIMEOUT * 10, KvClient.range(range)).await {
        Ok(_) => Err(format!(
            "the source accepts requests of more than this member's {} bytes. Set \
             --max-request-bytes to the source's value",
            limits.request_bytes_max
        )),
        Err(status) if is_too_large(&status) => Ok(()),
        Err(status) => Err(describe(&status)),
    }
}

fn is_too_large(status: &Status) -> bool {
    matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange)
}

/// Refuses a source with an alarm, other than the fence of an aborted switch.
pub(super) async fn check_alarms(link: &Link, migration: Option<&Migration>) -> Result<(), Status> {
    let alarms = link
        .alarms()
        .await
        .map_err(|status| refuse(format!("{}: {}", link.endpoint, describe(&status))))?;
    match alarms.iter().find(|alarm| migration.is_none_or(|migration| !is_fence(migration, alarm)))
    {
        Some(alarm) => Err(refuse(format!(
            "the source has a {} alarm for member {:x}. Resolve it first",
            alarm.alarm().as_str_name(),
            alarm.member_id
        ))),
        None => Ok(()),
    }
}

/// The keyspace gets the source's users, which must not open it to everyone unnoticed.
async fn check_auth(target: Option<&NodeHandle>, link: &Link) -> Result<(), Status> {
    if !target.is_some_and(NodeHandle::auth_enabled) {
        return Ok(());
    }
    // This always fails, and the error shows whether auth is enabled.
    let request = etcd::AuthenticateRequest::default();
    match rpc!(link.keyspace, TIMEOUT, AuthClient.authenticate(request)).await {
        Err(status) if is(&status, &ApiError::AuthNotEnabled) => Err(refuse(
            "the keyspace has authentication enabled and the source has not, so following would \
             disable it. Enable it in the source, disable it here, or name a new keyspace",
        )),
        _ => Ok(()),
    }
}

fn check_quota(
    root: &NodeHandle,
    target: Option<&NodeHandle>,
    found: &mut pb::MigrationCheckResponse,
    source_quota_bytes: u64,
) -> Result<(), Status> {
    // Once the keyspace has the data, its own alarms report a lack of space.
    if target.is_some_and(|keyspace| {
        keyspace.view().source().is_some_and(|migration| migration.stage.copy().is_none())
    }) {
        return Ok(());
    }
    let (member, own) = (root.status(), target.map(NodeHandle::status));
    let used =
        member.db_bytes_in_use.saturating_sub(target.map_or(0, |keyspace| keyspace.view().bytes()));
    let named = own
        .filter(|status| status.quota_bytes != member.quota_bytes)
        .map(|member| member.quota_bytes);
    for (quota, used, remedy) in [
        (member.quota_bytes, used, "--quota-backend-bytes"),
        (named.unwrap_or(0), 0, "the keyspace's quota"),
    ] {
        let (needed, left) = (found.bytes, quota.saturating_sub(used));
        if quota > 0 && left < needed {
            return Err(refuse(format!(
                "the source has {needed} bytes of data, and the quota here leaves {left}. Raise {remedy}"
            )));
        }
        if quota > 0 && quota < source_quota_bytes {
            found.notes.push(format!(
                "the source may grow to {source_quota_bytes} bytes, but {remedy} is {quota}"
            ));
        }
    }
    let dir = root.view().store_path().parent().expect("the store is in a directory").to_path_buf();
    let free = root.disk().free_bytes(&dir).map_err(refuse)?;
    if free / 2 < found.bytes {
        return Err(refuse(format!(
            "the source has {} bytes of data, and this member's disk has {free} free. It needs space \
             for a snapshot and for the copy",
            found.bytes
        )));
    }
    Ok(())
}

/// Returns the names of the source's members whose IDs are not in `answering`.
pub(super) async fn missing_members(link: &Link, answering: &[u64]) -> Result<String, Status> {
    let request = etcd::MemberListRequest::default();
    let members =
        rpc!(link.source.admin, TIMEOUT, ClusterClient.member_list(request)).await?.members;
    let missing =
        members.iter().filter(|member| !member.is_learner && !answering.contains(&member.id));
    Ok(missing
        .map(|member| format!("{:x} ({})", member.id, member.name))
        .collect::<Vec<_>>()
        .join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tested_versions_are_followed() {
        for (version, is_known) in [
            ("3.4.0", true),
            ("3.7.1", true),
            ("3.3.27", false),
            ("3.8.0", false),
            ("4.5.0", false),
            ("", false),
        ] {
            assert_eq!(check_version(version).is_ok(), is_known, "{version}");
        }
    }
}
