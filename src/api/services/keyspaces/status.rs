//! `Keyspaces.Status`: lists the keyspaces, even during an outage.
//!
//! Every wait has a timeout. If the default keyspace has no quorum, this member answers from its
//! own, possibly stale, list of keyspaces. If another member does not respond, the keyspaces that
//! it hosts are still listed, but without statistics.

use super::KeyspacesService;
use super::health::Observer;
use crate::api::routing::forwarding;
use quorate_engine::io::biased_select;
use quorate_engine::types::placement::Members;
use quorate_etcd_api::grpc::headers;
use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::types::{ApiError, GroupId, NodeId};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tonic::Request;

impl KeyspacesService {
    /// Returns how long to wait for other members' statistics. The wait for a quorum is twice as long.
    /// With the default flags the two take 3 s, and they always leave the client time for the answer.
    fn host_timeout<T>(&self, request: &Request<T>) -> Duration {
        let own = self.node.request_timeout() / 7;
        let of_client = headers::timeout(request.metadata().as_ref());
        of_client.map_or(own, |timeout| own.min(timeout / 5))
    }

    pub(super) async fn report_status(
        &self,
        request: &Request<pb::KeyspaceStatusRequest>,
    ) -> Result<pb::KeyspaceStatusResponse, ApiError> {
        let pb::KeyspaceStatusRequest { name, serializable } = request.get_ref();
        let quorum_timeout = 2 * self.host_timeout(request);
        let linearizable = !serializable
            && biased_select! {
                outcome = self.node.read_barrier() => outcome.is_ok(),
                () = self.node.sleep_until(self.node.now() + quorum_timeout) => false,
            };

        let observer = Observer::of(&self.node);
        let catalogue = &observer.root.catalogue;
        let wanted = catalogue.groups.iter().filter(|(group, listed)| {
            let is_named = name.is_empty() || listed.keyspace.name == *name;
            // A member forwards this request only to get the statistics of keyspaces that it does
            // not host. So in a forwarded request, omit the keyspaces that have a replica on every
            // member.
            is_named && (!is_relayed(request) || catalogue.placement(**group).is_some())
        });
        let mut keyspaces: BTreeMap<GroupId, pb::Keyspace> = wanted
            .filter_map(|(group, _)| Some((*group, self.describe_from(&observer, *group).ok()?)))
            .collect();
        if keyspaces.is_empty() && !name.is_empty() {
            // No keyspace has this name locally. If the read barrier failed, the local list may
            // just be stale. So report a timeout instead of "not found", unless the client asked
            // for a serializable read.
            let is_certain = linearizable || *serializable;
            return Err(if is_certain { ApiError::KeyspaceNotFound } else { ApiError::Timeout });
        }

        if is_relayed(request) {
            keyspaces.retain(|group, _| self.node.host_of(*group).is_none());
        } else {
            self.add_remote_stats(&observer, &mut keyspaces, request).await;
        }

        let mut keyspaces: Vec<_> = keyspaces.into_values().collect();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(pb::KeyspaceStatusResponse { keyspaces, linearizable, members: self.describe_sites() })
    }

    /// Adds the statistics of the keyspaces that this member does not host, with one request to
    /// each reachable host.
    async fn add_remote_stats(
        &self,
        observer: &Observer,
        keyspaces: &mut BTreeMap<GroupId, pb::Keyspace>,
        request: &Request<pb::KeyspaceStatusRequest>,
    ) {
        let mut hosts = Members::new();
        let mut remote = BTreeMap::new();
        for (group, placement) in observer.root.catalogue.placements() {
            if let Some(keyspace) = keyspaces.get(&group)
                && !placement.homes.contains(&self.node.member_id())
            {
                hosts.extend(&placement.homes);
                remote.insert(keyspace.cluster_id, group);
            }
        }

        hosts.retain(|host| self.node.reaches(*host));
        let mut reports = self.ask_hosts(hosts, request).await;
        // The last report for a keyspace wins. Prefer a replica that knows a leader, then the
        // highest revision.
        reports.sort_by_key(|report| (report.leader != 0, report.revision));
        for pb::Keyspace { cluster_id, bytes, keys, revision, leader, alarms, .. } in reports {
            if let Some(group) = remote.get(&cluster_id).filter(|_| revision > 0)
                && let Some(keyspace) = keyspaces.get_mut(group)
            {
                let health = Some(observer.assess(*group, Some(NodeId(leader))));
                let listed = std::mem::take(keyspace);
                *keyspace =
                    pb::Keyspace { bytes, keys, revision, leader, health, alarms, ..listed };
            }
        }
    }

    /// Asks the members in `hosts` concurrently for the status of the keyspaces that they host.
    /// Returns the responses that arrive within `host_timeout`.
    async fn ask_hosts(
        &self,
        hosts: Members,
        request: &Request<pb::KeyspaceStatusRequest>,
    ) -> Vec<pb::Keyspace> {
        let mut pending: Vec<_> =
            hosts.into_iter().map(|host| Box::pin(self.ask_host(host, request))).collect();
        let mut reports = Vec::new();
        let all_answered = poll_fn(|cx| {
            pending.retain_mut(|call| {
                call.as_mut().poll(cx).map(|it| reports.extend(it)).is_pending()
            });
            if pending.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        biased_select! {
            () = all_answered => {},
            () = self.node.sleep_until(self.node.now() + self.host_timeout(request)) => {},
        }
        reports
    }

    async fn ask_host(
        &self,
        host: NodeId,
        original: &Request<pb::KeyspaceStatusRequest>,
    ) -> Vec<pb::Keyspace> {
        let name = original.get_ref().name.clone();
        let status = pb::KeyspaceStatusRequest { name, serializable: true };
        let (mut client, request) = self.forward_to(host, original, status);

        let reply = client.status(request).await;
        reply.map(|reply| reply.into_inner().keyspaces).unwrap_or_default()
    }
}

fn is_relayed<T>(request: &Request<T>) -> bool {
    forwarding::is_forwarded(request.metadata().as_ref())
}
