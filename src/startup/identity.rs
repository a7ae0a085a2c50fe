//! Who a member is, when it has data already: its data directory decides, as in etcd, and flags
//! that say something else are one warning. Containers are made anew, members move and are
//! renamed, and unit files keep the cluster of the first day.
//!
//! Refused is only what is surely a mix-up: the directory of another member of the cluster, and
//! that of a cluster which the members in the flags do not belong to.

use super::names::Names;
use super::options::{ClusterOptions, ClusterState, joined};
use super::{Options, StartError};
use crate::io::Io;
use crate::multiraft::root::RootState;
use crate::node::membership;
use crate::transport::roster;
use crate::types::url::Url;
use crate::types::{ClusterId, Member, NodeId};

/// Compares the options with the member in the data directory, whose membership is `root`.
pub(super) async fn check(
    io: &Io,
    options: &Options,
    cluster: ClusterId,
    node: NodeId,
    root: &RootState,
) -> Result<(), StartError> {
    let config = &options.cluster;
    let belongs = format!(
        "the data directory {} belongs to member {} of cluster {}",
        options.boot.data_dir.display(),
        node,
        cluster
    );
    let row = root.members.get(&node);
    let renamed = row.filter(|row| !row.name.is_empty() && row.name != config.name);
    let namesake = root.members.values().find(|other| other.name == config.name);
    if let (Some(row), Some(other)) = (renamed, namesake) {
        return Err(StartError::Identity(format!(
            "{belongs}. That member is named \"{}\", but --name=\"{}\" is the name of a different \
             member, {}: give each member its own --data-dir",
            row.name, other.name, other.id
        )));
    }
    if !relates(config, row, root)
        && let Some((url, other)) = another_cluster(io, config, cluster).await
    {
        return Err(StartError::Identity(format!(
            "{belongs}, but {url} in --initial-cluster belongs to cluster {other}: give this \
             member its own --data-dir"
        )));
    }

    let mut differences = Vec::new();
    if let Some(row) = renamed {
        differences.push(format!(
            "--name={} (the member is renamed; its previous name was {})",
            config.name, row.name
        ));
    }
    // What would be discovered now says nothing about then.
    let is_told = config.state == ClusterState::New && !config.uses_discovery;
    if is_told && config.cluster_id() != cluster {
        differences.push("--initial-cluster or --initial-cluster-token".to_string());
    }
    let urls = row.map(urls_of).unwrap_or_default();
    if !urls.is_empty() && urls != config.advertise_peer_urls {
        let mut names = Names::default();
        names.learn(urls.iter().chain(&config.advertise_peer_urls).collect(), io).await;
        if !names.same(&urls, &config.advertise_peer_urls) {
            let ours = joined(&config.advertise_peer_urls);
            differences.push(format!(
                "--initial-advertise-peer-urls={ours} (peers connect to {}; to change that, run: \
                 etcdctl member update {} --peer-urls={ours})",
                joined(&urls),
                node
            ));
        }
    }
    if !differences.is_empty() {
        tracing::warn!(
            "member-id" = %node,
            "cluster-id" = %cluster,
            "using the member identity stored in the data directory; these flags differ from it: \
             {}",
            differences.join("; ")
        );
    }
    Ok(())
}

/// Whether the flags know anybody of the directory's cluster.
fn relates(config: &ClusterOptions, row: Option<&Member>, root: &RootState) -> bool {
    let known = |row: &Member| root.members.contains_key(&row.id) || root.removed.contains(&row.id);
    let began = |row: &Member| membership::member_id(&row.peer_urls, &config.token, None) == row.id;
    // A member that was about to join has heard of nobody.
    root.members.is_empty() || config.members().iter().any(known) || row.is_some_and(began)
}

/// The first of the other members in the flags that is of another cluster than the data.
async fn another_cluster(
    io: &Io,
    config: &ClusterOptions,
    found: ClusterId,
) -> Option<(Url, ClusterId)> {
    for url in config.other_peer_urls() {
        match roster::ask(io, &url.address()).await {
            Ok(roster) if roster.cluster == found => return None,
            Ok(roster) => return Some((url.clone(), roster.cluster)),
            // Who does not answer proves nothing.
            Err(_) => {}
        }
    }
    None
}

/// What was checked when it was added.
pub(super) fn urls_of(row: &Member) -> Vec<Url> {
    let mut urls: Vec<Url> = row.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    urls.sort();
    urls
}
