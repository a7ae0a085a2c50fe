//! Checks whether a keyspace can follow a source. It changes nothing on either side.

use super::{clients, page, refuse, report, users};
use crate::member::NodeHandle;
use crate::member::following::{ClientSample, Migrations, SourceState};
use futures_util::future::join_all;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::follower::link::{Link, is, is_plain};
use quorate_etcd_api::follower::source::{Protocol, etcd_release, rpc};
use quorate_etcd_api::follower::{Stop, describe};
use quorate_etcd_api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_etcd_api::proto::{etcdserverpb as etcd, quorate as pb};
use quorate_kv::types::ApiError;
use quorate_kv::types::keyspace::{DEFAULT_KEYSPACE, is_keyspace_name};
use quorate_kv::types::limits::DISK_RESERVE_BYTES;
use quorate_kv::types::limits::GRPC_OVERHEAD_BYTES;
use quorate_kv::types::migration::{Access, Migration};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

const ENDPOINTS_MAX: usize = 32;
/// Maximum size of the endpoints and credentials, which are stored with each change of the stage.
const ACCESS_BYTES_MAX: usize = 512 << 10;
/// The minor versions of etcd 3 whose behaviour a migration is tested with.
const MINOR_VERSIONS: std::ops::RangeInclusive<u32> = 4..=7;
/// Only delays an answer, so it need not grow with the timeouts.
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    } else if (!ca.is_empty() || !certificate.is_empty() || request.skip_tls_verify)
        && endpoints.iter().all(|endpoint| is_plain(endpoint))
    {
        invalid(
            "the TLS flags have no effect on http:// endpoints, which get the password in clear text",
        )
    } else {
        let skips_verification = request.skip_tls_verify;
        Ok(Access { endpoints, keyspace, user, password, ca, certificate, key, skips_verification })
    }
}

/// Returns whether the cluster has `version`. A new cluster serves for a moment before its first
/// version is in force, so this waits if this member has prepared for it.
async fn reaches_version(root: &NodeHandle, version: ClusterVersion) -> bool {
    // The refusal should reach the client before its own deadline.
    let deadline = root.now() + root.request_timeout() / 2;

    while root.cluster_state().version < version {
        let is_imminent = root.upgrade_status().await.is_ok_and(|status| {
            let own = status.members.get(&root.member_id()).and_then(|member| member.report);
            status.cluster_version >= version || own.is_some_and(|own| own.prepared >= version)
        });
        if !is_imminent || root.now() >= deadline {
            return false;
        }
        root.sleep_until(root.now() + VERSION_POLL_INTERVAL).await;
    }
    true
}

/// Checks whether `target` can follow the source in `request`. `target` is `None` for a keyspace that
/// does not exist yet.
pub(crate) async fn check(
    root: &NodeHandle,
    target: Option<&NodeHandle>,
    request: pb::MigrationStartRequest,
) -> Result<(Arc<Access>, pb::MigrationCheckResponse), Status> {
    let has_all_keyspaces = request.all_keyspaces;
    let must_stay_closed = !request.open && target.unwrap_or(root).auth_enabled();
    let access = Arc::new(access_of(request)?);
    if !reaches_version(root, ClusterVersion::V3).await {
        return Err(refuse(
            "following another cluster needs cluster version 3. Upgrade all members, and run \
             \"quorate ctl upgrade finalize\"",
        ));
    }

    let current = target.map(check_target).transpose()?.flatten();
    let links =
        connect_all(root, &access, current.as_ref().map_or(0, |migration| migration.source_id))
            .await?;
    let link = &links[0];
    let id = links[0].head.cluster_id;

    // Clients such as Patroni refuse a known cluster ID with a lower Raft term.
    if target.is_some_and(|keyspace| keyspace.cluster_id().0 == id) {
        return Err(refuse(format!(
            "the source has this keyspace's own cluster ID, {id:x}. If it is another cluster, create \
             this one with a different --initial-cluster-token"
        )));
    }

    if has_all_keyspaces && link.source.protocol != Protocol::Native {
        return Err(refuse("only a Quorate cluster has keyspaces to follow"));
    }

    let mut found = pb::MigrationCheckResponse {
        source_cluster_id: id,
        revision: link.head.revision,
        ..Default::default()
    };
    let mut file_bytes = 0;
    let mut quota_bytes = 0;
    for link in &links {
        let at = |why: String| refuse(format!("{}: {why}", link.endpoint));
        let status =
            link.source.status().await.map_err(|status| at(explain(&describe(&status))))?;
        check_version(&status.version).map_err(at)?;
        check_role(link).await.map_err(at)?;
        check_limits(root, link).await.map_err(at)?;
        file_bytes = file_bytes.max(status.db_size.max(0) as u64);
        found.bytes = found.bytes.max(status.db_size_in_use.max(0) as u64);
        found.version = status.version;
        quota_bytes = status.db_size_quota.max(0) as u64;
    }

    let failed = |status: Status| refuse(format!("{}: {}", link.endpoint, describe(&status)));
    if link.source.protocol == Protocol::Native && !has_all_keyspaces {
        let name = access.keyspace.clone();
        let list = rpc!(
            link.source.admin,
            link.source.timeout,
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
    }
    if current.is_none() && must_stay_closed {
        check_auth(link).await?;
    }
    if !has_all_keyspaces {
        check_login(target, link).await?;
    }

    // etcd's snapshot is its whole file, with the free pages.
    let snapshot_bytes =
        if link.source.protocol == Protocol::Native { found.bytes } else { file_bytes };
    check_quota(root, target, &mut found, quota_bytes, snapshot_bytes)?;

    let known = target.map(SourceState::report_of).unwrap_or_default();
    found.notes.extend(report::obstacle(known.source_alarm, known.other_claim));
    found.notes.extend(has_v2_keys(root, link).await.then(|| V2_KEYS.to_string()));
    for gap in clients::survey(root, link, Duration::ZERO, 0).await.gaps {
        found
            .notes
            .push(format!("a switch cannot tell whether the source has other clients: {gap}"));
    }
    Ok((access, found))
}

pub(super) const V2_KEYS: &str =
    "the source has keys in etcd's v2 API, which are neither copied nor fenced";

pub(super) async fn has_v2_keys(node: &NodeHandle, link: &Link) -> bool {
    for endpoint in link.access.endpoints.iter().filter(|_| link.source.protocol == Protocol::Etcd)
    {
        match page(node, &link.access, endpoint, "/v2/keys").await.map_err(|why| why.to_string()) {
            Ok(page) => return page.contains("\"nodes\""),
            // Somebody has set up v2's own authentication.
            Err(why) if why.contains(" 401 ") => return true,
            Err(_) => {}
        }
    }
    false
}

/// Without authentication, a source accepts any password, until somebody enables it.
async fn check_login(target: Option<&NodeHandle>, link: &Link) -> Result<(), Status> {
    if link.access.user.is_empty()
        || link.source.admin.has_auth(link.source.timeout).await?
        || link.keyspace.has_auth(link.source.timeout).await?
    {
        return Ok(());
    }
    match target.filter(|node| node.has_source()) {
        Some(node) if users::would_log_in(node, &link.access).await? => Ok(()),
        _ => Err(refuse(
            "the source has authentication disabled, so it cannot test --source-user: omit it. To \
             prepare for `auth enable`, follow without it, add that user with the root role, and run this again",
        )),
    }
}

/// Returns the keyspace's migration, if it has one.
fn check_target(node: &NodeHandle) -> Result<Option<Arc<Migration>>, Status> {
    let view = node.view();
    let is_empty = view.revision() == 1 && view.lease_count() == 0 && view.compact_revision() < 0;
    match view.migration() {
        Some(migration) if !migration.is_over() => Ok(Some(migration.clone())),
        Some(_) => {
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
    let open = access.endpoints.iter().map(|endpoint| {
        Link::open(
            root.clock(),
            &service.dialer,
            access,
            endpoint,
            source_id,
            root.request_timeout(),
        )
    });

    let mut links = Vec::new();
    let mut others = Vec::new();
    let mut failures = Vec::new();
    for (endpoint, opened) in access.endpoints.iter().zip(join_all(open).await) {
        match opened {
            Ok(link) => links.push(link),
            Err(Stop::Diverged(why)) => failures
                .push(format!("{endpoint} is not the source that the keyspace follows: {why}")),
            Err(stop) => others.push((endpoint, stop)),
        }
    }

    // A learner, or a port without gRPC, still shows a member's clients.
    for (endpoint, stop) in others {
        let like = ClientSample { endpoint: endpoint.clone(), ..ClientSample::default() };
        if let Some(link) = links.first()
            && let Ok(sample) = clients::sample(root, access, &like).await
            && let Ok(members) = clients::members(link).await
            && members.iter().any(|member| member.id == sample.member)
        {
            continue;
        }
        failures.push(format!("{endpoint}: {}", explain(&stop.to_string())));
    }

    if !failures.is_empty() {
        return Err(refuse(format!("cannot use the source: {}", failures.join("; "))));
    }
    if let Some(other) = links.iter().find(|link| link.head.cluster_id != links[0].head.cluster_id)
    {
        let a = &links[0].endpoint;
        let b = &other.endpoint;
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
    if etcd_release(version).is_some_and(|(minor, _)| MINOR_VERSIONS.contains(&minor)) {
        Ok(())
    } else {
        Err(format!("the source runs etcd {version}, and only 3.4 to 3.7 can be followed"))
    }
}

async fn check_role(link: &Link) -> Result<(), String> {
    let request = etcd::AuthUserListRequest {};
    let listed = rpc!(link.source.client, link.source.timeout, AuthClient.user_list(request)).await;
    listed.map(drop).map_err(|status| explain(&describe(&status)))
}

/// Checks that the source refuses the requests that this member would. It publishes no limits, so this
/// sends it reads that are just too large.
async fn check_limits(root: &NodeHandle, link: &Link) -> Result<(), String> {
    let limits = root.limits();
    let client = &link.source.admin;
    let compare = etcd::Compare { key: "\0".into(), ..Default::default() };
    // A larger limit cannot be tested within the size of one request.
    let txn_ops_max = limits.txn_ops_max.min(100_000);
    let txn = etcd::TxnRequest { compare: vec![compare; txn_ops_max + 1], ..Default::default() };
    match rpc!(client, link.source.timeout, KvClient.txn(txn)).await {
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
    match rpc!(client, link.source.timeout * 10, KvClient.range(range)).await {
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
    let alarm = match migration {
        Some(migration) => report::other_alarm(migration, &alarms),
        None => report::gravest(alarms.iter()),
    };
    report::obstacle(alarm, None).map_or(Ok(()), |why| Err(refuse(why)))
}

/// The keyspace gets the source's users, which must not open it to everyone unnoticed.
async fn check_auth(link: &Link) -> Result<(), Status> {
    match link.keyspace.has_auth(link.source.timeout).await {
        Ok(false) => Err(refuse(
            "this cluster has authentication enabled and the source has not, so following would \
             open the keyspace to every client. Enable it in the source, or pass --open",
        )),
        // A slow answer may be a "no".
        Err(status) if status.code() == Code::DeadlineExceeded => {
            Err(refuse(format!("{}: {}", link.endpoint, describe(&status))))
        }
        _ => Ok(()),
    }
}

fn check_quota(
    root: &NodeHandle,
    target: Option<&NodeHandle>,
    found: &mut pb::MigrationCheckResponse,
    source_quota_bytes: u64,
    snapshot_bytes: u64,
) -> Result<(), Status> {
    // Once the keyspace has the data, its own alarms report a lack of space.
    if target.is_some_and(|keyspace| {
        keyspace.view().migration().is_some_and(|migration| migration.stage.copy().is_none())
    }) {
        return Ok(());
    }

    let member = root.status();
    let own = target.map(NodeHandle::status);
    let used =
        member.db_bytes_in_use.saturating_sub(target.map_or(0, |keyspace| keyspace.view().bytes()));
    let named = own
        .filter(|status| status.quota_bytes != member.quota_bytes)
        .map(|member| member.quota_bytes);
    for (quota, used, remedy) in [
        (member.quota_bytes, used, "--quota-backend-bytes"),
        (named.unwrap_or(0), 0, "the keyspace's quota"),
    ] {
        let needed = found.bytes;
        let left = quota.saturating_sub(used);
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
    if free < found.bytes.saturating_add(snapshot_bytes).saturating_add(DISK_RESERVE_BYTES) {
        return Err(refuse(format!(
            "this member's disk has {free} bytes free. It needs space for the source's {} bytes of \
             data, and for a snapshot of {snapshot_bytes}. Defragmenting etcd shrinks its snapshot",
            found.bytes
        )));
    }
    Ok(())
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
