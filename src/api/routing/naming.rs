//! This member's settings for selecting keyspaces, and the publication of its domain to the cluster.

use super::known_hosts::KnownHosts;
use crate::member::NodeHandle;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::types::ClusterCommand;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::types::ApiError;
use quorate_kv::types::keyspace::is_keyspace_name;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval between checks of whether this member can publish its domain yet. It limits no wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The settings for selecting keyspaces, which all client threads share.
#[derive(Debug, Default)]
pub struct Naming {
    /// The domain under which a host name's first label is a keyspace name (`--keyspace-domain`).
    domain: Option<String>,
    /// Whether a port is dedicated to a keyspace (`--listen-keyspace-urls`).
    pub(super) has_keyspace_ports: bool,
    knows_domains: AtomicBool,
}

impl Naming {
    pub fn new(domain: Option<String>, has_keyspace_ports: bool) -> Naming {
        Naming { domain, has_keyspace_ports, knows_domains: AtomicBool::new(false) }
    }

    pub fn hosts(&self, root: &ClusterState) -> KnownHosts {
        KnownHosts::new(root, self.domain.as_deref())
    }

    /// Returns whether the other members may have a domain of which this one has not heard.
    pub(super) fn may_lack_domain(&self, root: &ClusterState) -> bool {
        let is_alone = root.members.len() == 1;
        self.domain.is_none() && !is_alone && !self.knows_domains.load(Ordering::Acquire)
    }

    /// Tells the cluster this member's domain, and learns those of the others. Returns once that is
    /// done, which during an upgrade is after its finalization.
    pub async fn exchange_domains(&self, node: &NodeHandle) {
        let mut has_earlier_tenants = false;
        loop {
            let root = node.cluster_state();
            let pause = if !node.has_leader() || !node.is_current() {
                POLL_INTERVAL
            } else if root.version < ClusterVersion::V6 {
                has_earlier_tenants |= !root.catalogue.groups.is_empty();
                POLL_INTERVAL
            } else if self.publish(node).await.is_ok() {
                break;
            } else {
                node.election_timeout()
            };
            node.sleep_until(node.now() + pause).await;
        }

        if has_earlier_tenants {
            // The others have only now been able to publish theirs, which takes one request.
            node.sleep_until(node.now() + node.request_timeout()).await;
        }
        self.knows_domains.store(true, Ordering::Release);
    }

    async fn publish(&self, node: &NodeHandle) -> Result<(), ApiError> {
        node.read_barrier().await?;

        let id = node.member_id();
        if node.cluster_state().domains.of(id) != self.domain.as_deref() {
            let domain = self.domain.clone();
            node.propose_cluster(ClusterCommand::PublishDomain { id, domain }).await?;
        }
        Ok(())
    }
}

/// Validates and normalises the value of `--keyspace-domain`.
pub fn domain(text: &str) -> Result<String, String> {
    let domain = text.trim_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| is_keyspace_name(label) || label == "default";
    match domain.split('.').all(is_label) {
        true => Ok(domain),
        false => Err(format!("{text:?} is not a valid domain name")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_normalised_or_refused() {
        assert_eq!(domain(".KV.example."), Ok("kv.example".into()));
        assert!(domain("kv..example").is_err() && domain("").is_err());
    }
}
