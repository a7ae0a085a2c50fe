//! Checks the command-line flags against the member and cluster recorded in an existing data
//! directory.
//!
//! As in etcd, the data directory takes precedence, and flags that differ cause a single warning.
//! Differences are normal: containers are recreated, members move or are renamed, and unit files
//! keep their original `--initial-cluster`.
//!
//! The start is refused in only two cases: the directory belongs to another member of the cluster,
//! or the peers named in the flags belong to a different cluster than the directory.

use super::options::{ClusterOptions, InitialClusterState, joined};
use super::resolver::Names;
use super::{Options, StartError};
use crate::kv::types::{ClusterId, Member, NodeId};
use quorate_engine::cluster::membership;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::io::Io;
use quorate_engine::transport::roster;
use quorate_engine::types::url::Url;

/// Checks the options against the data directory, which belongs to member `node` of `cluster`.
/// `root` is the cluster state stored there, including the membership.
pub(super) async fn check(
    io: &Io,
    options: &Options,
    cluster: ClusterId,
    node: NodeId,
    root: &ClusterState,
) -> Result<(), StartError> {
    let config = &options.cluster;
    let belongs = format!(
        "the data directory {} belongs to member {} of cluster {}",
        options.boot.data_dir.display(),
        node,
        cluster
    );
    let member = root.members.get(&node);
    let renamed = member.filter(|member| !member.name.is_empty() && member.name != config.name);
    let namesake = root.members.values().find(|other| other.name == config.name);
    if let (Some(member), Some(other)) = (renamed, namesake) {
        return Err(StartError::Identity(format!(
            "{belongs}. That member is named \"{}\", but --name=\"{}\" names another member (ID \
             {}). Correct either --name or --data-dir",
            member.name, other.name, other.id
        )));
    }
    if !flags_match_cluster(config, member, root)
        && let Some((url, other)) = another_cluster(io, config, cluster).await
    {
        return Err(StartError::Identity(format!(
            "{belongs}, but the peer {url} in --initial-cluster belongs to cluster {other}. To \
             join cluster {other}, set --data-dir to a new, empty directory"
        )));
    }

    let mut differences = Vec::new();
    if let Some(member) = renamed {
        differences.push(format!(
            "--name={} (the member is renamed; its previous name was {})",
            config.name, member.name
        ));
    }
    // Compare cluster IDs only if the ID can be computed from the flags. That is not possible with
    // discovery, because after the first start `initial_cluster` no longer lists all members.
    let has_initial_cluster = config.state == InitialClusterState::New && !config.uses_discovery;
    if has_initial_cluster && config.cluster_id() != cluster {
        differences.push("--initial-cluster or --initial-cluster-token".to_string());
    }
    let urls = member.map(urls_of).unwrap_or_default();
    if !urls.is_empty() && urls != config.advertise_peer_urls {
        let mut names = Names::default();
        names.learn(urls.iter().chain(&config.advertise_peer_urls).collect(), io).await;
        if !names.same(&urls, &config.advertise_peer_urls) {
            let ours = joined(&config.advertise_peer_urls);
            differences.push(format!(
                "--initial-advertise-peer-urls={ours} (other members still connect to this member \
                 at {}; to switch to the new URLs, run: etcdctl member update {} \
                 --peer-urls={ours})",
                joined(&urls),
                node
            ));
        }
    }
    if !differences.is_empty() {
        tracing::warn!(
            "member-id" = %node,
            "cluster-id" = %cluster,
            "using the member identity stored in the data directory, although these flags differ \
             from it: {}",
            differences.join("; ")
        );
    }
    Ok(())
}

/// Returns whether the flags describe any current or removed member of the data directory's
/// cluster.
fn flags_match_cluster(
    config: &ClusterOptions,
    member: Option<&Member>,
    root: &ClusterState,
) -> bool {
    let known = |member: &Member| {
        root.members.contains_key(&member.id) || root.removed.contains(&member.id)
    };
    let is_initial = |member: &Member| {
        membership::member_id(&member.peer_urls, &config.token, None) == member.id
    };
    // The stored membership is empty if the member stopped before it finished joining. There is
    // then nothing to compare, so accept the flags.
    root.members.is_empty() || config.members().iter().any(known) || member.is_some_and(is_initial)
}

/// Checks whether the peers in `--initial-cluster` belong to a cluster other than `found`, the one
/// in the data directory. The first peer that responds decides. If its cluster differs, returns its
/// URL and cluster ID.
async fn another_cluster(
    io: &Io,
    config: &ClusterOptions,
    found: ClusterId,
) -> Option<(Url, ClusterId)> {
    for url in config.other_peer_urls() {
        match roster::ask(io, &url.address()).await {
            Ok(roster) if roster.cluster == found => return None,
            Ok(roster) => return Some((url.clone(), roster.cluster)),
            // This peer is unreachable, so ask the next one.
            Err(_) => {}
        }
    }
    None
}

/// Returns a member's peer URLs, parsed and sorted. They were validated when the member was added.
pub(super) fn urls_of(member: &Member) -> Vec<Url> {
    let mut urls: Vec<Url> =
        member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    urls.sort();
    urls
}
