//! What one member knows of the clients.

use crate::api::services::access::{KeyspaceAccess, MayLag};
use crate::member::clients::Connection;
use crate::member::time_slice::TimeSlice;
use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{ApiError, GroupId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns a row for each client of `scope`, which stands for all keyspaces if it is the default one. The
/// holders of leases get rows of their own, whose connections have the number 0.
pub(super) async fn of(node: &KeyspaceAccess, scope: GroupId) -> Result<Vec<pb::Client>, ApiError> {
    let root = node.cluster_state();
    // An empty report would say that the keyspace's connections to this member have closed.
    if scope != GroupId::ROOT && !root.catalogue.groups.contains_key(&scope) {
        return Err(ApiError::KeyspaceNotFound);
    }

    let name_of = |group: GroupId| match root.catalogue.groups.get(&group) {
        _ if scope != GroupId::ROOT && scope != group => None,
        Some(listed) => Some(listed.keyspace.name.clone()),
        None => (group == GroupId::ROOT).then(|| DEFAULT_KEYSPACE.to_string()),
    };

    // The list keeps the clients alive, so that their addresses identify them.
    let streams = node.all_watchers_by_client();
    let mut watches = BTreeMap::<usize, u64>::new();
    for (client, count) in &streams {
        *watches.entry(Arc::as_ptr(client).addr()).or_default() += count;
    }

    let rows_of = |connection: &Connection| {
        let mut rows = Vec::new();
        for (group, client) in connection.clients() {
            let Some(keyspace) = name_of(group) else { continue };
            let watches = watches.get(&Arc::as_ptr(&client).addr()).copied().unwrap_or(0);
            rows.push(pb::Client { keyspace, watches, ..client.describe(node.now()) });
        }

        rows.extend((rows.is_empty() && scope == GroupId::ROOT).then(pb::Client::default));
        rows.iter_mut().for_each(|row| row.connection = Some(connection.describe()));
        rows
    };

    let mut rows = Vec::new();
    let mut time_slice = TimeSlice::begin(node);
    for connection in node.own_connections().into_iter().chain(node.forwarded_connections()) {
        rows.extend(rows_of(&connection));
        time_slice.yield_if_over(node).await;
    }

    for group in root.catalogue.groups.keys().copied().chain([GroupId::ROOT]) {
        if let Some((keyspace, replica)) = name_of(group).zip(node.of_group(group)) {
            rows.extend(lease_holders(&replica, &keyspace).await?);
        }
    }
    Ok(rows)
}

/// Counts the leases of a keyspace, unless its leader is there to do that. An evicted one has none.
async fn lease_holders(node: &KeyspaceAccess, keyspace: &str) -> Result<Vec<pb::Client>, ApiError> {
    let leader = node.status().leader;
    let is_left_to_leader = leader != node.member_id() && node.reaches(leader);
    if is_left_to_leader || node.local_view(MayLag).lease_count() == 0 {
        return Ok(Vec::new());
    }

    let holdings = node.lease_holdings().await?;
    let rows = holdings.iter().map(|(author, leases)| {
        let identity = author.identity();
        let address = identity.address(author.port);
        let certificate = Some(identity.certificate)
            .filter(|name| !name.is_empty())
            .map(|name| pb::ClientCertificate { name, ..Default::default() });

        pb::Client {
            connection: Some(pb::ClientConnection { address, certificate, ..Default::default() }),
            keyspace: keyspace.to_string(),
            user: identity.user,
            administrator: identity.is_administrator,
            leases,
            ..Default::default()
        }
    });
    Ok(rows.collect())
}
