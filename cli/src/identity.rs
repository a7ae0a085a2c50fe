//! Who a member is, when it has data already: its data directory decides, as in etcd, and flags
//! that say something else are one warning. Containers are made anew, members move and are
//! renamed, and unit files keep the cluster of the first day.
//!
//! Refused is only what is surely a mix-up: the directory of another member of the cluster, that of
//! a cluster which the members in the flags do not belong to, and what is none of Quorate's.

use super::config::{ClusterState, Config, joined};
use super::names::Names;
use super::takeover;
use quorate::bbolt;
use quorate::btree::{self, StoreIdentity};
use quorate::io::{Io, OpenMode};
use quorate::multiraft::root::RootState;
use quorate::node::membership;
use quorate::transport::roster;
use quorate::types::url::Url;
use quorate::types::{ClusterId, Member};

/// What the flags alone would make of this member.
pub struct Flags<'a> {
    pub config: &'a Config,
    /// `--initial-cluster`, with the ids that follow from it.
    pub rows: &'a [Member],
    pub cluster: ClusterId,
}

impl Flags<'_> {
    /// Compares them with what the directory says. An error is why the member must not run on it.
    pub async fn check(
        &self,
        io: &Io,
        found: &StoreIdentity,
        root: &RootState,
    ) -> Result<(), String> {
        let config = self.config;
        let belongs = format!(
            "the data directory {} belongs to member {} of cluster {}",
            config.data_dir.display(),
            found.node,
            found.cluster
        );
        let row = root.members.get(&found.node);
        let renamed = row.filter(|row| !row.name.is_empty() && row.name != config.name);
        let namesake = root.members.values().find(|other| other.name == config.name);
        if let (Some(row), Some(other)) = (renamed, namesake) {
            return Err(format!(
                "{belongs}, which is \"{}\"; \"{}\" is member {}: give each member its own \
                 --data-dir",
                row.name, other.name, other.id
            ));
        }
        if !self.relates(row, root)
            && let Some((url, cluster)) = self.another_cluster(io, found.cluster).await
        {
            return Err(format!(
                "{belongs}, but {url} of --initial-cluster is of cluster {cluster}: give this \
                 member its own --data-dir"
            ));
        }

        let mut differences = Vec::new();
        if let Some(row) = renamed {
            differences
                .push(format!("--name={} (it was {}, and is renamed)", config.name, row.name));
        }
        // What would be discovered now says nothing about then.
        let is_told = config.cluster_state == ClusterState::New && config.discovery.is_none();
        if is_told && self.cluster != found.cluster {
            differences.push("--initial-cluster or --initial-cluster-token".to_string());
        }
        let urls = row.map(urls_of).unwrap_or_default();
        if !urls.is_empty() && urls != config.advertise_peer_urls {
            let mut names = Names::default();
            names.learn(urls.iter().chain(&config.advertise_peer_urls), io).await;
            if !names.same(&urls, &config.advertise_peer_urls) {
                let ours = joined(&config.advertise_peer_urls);
                differences.push(format!(
                    "--initial-advertise-peer-urls={ours} (the others dial {}; to change that: \
                     etcdctl member update {} --peer-urls={ours})",
                    joined(&urls),
                    found.node
                ));
            }
        }
        if !differences.is_empty() {
            tracing::warn!(
                "member-id" = %found.node,
                "cluster-id" = %found.cluster,
                "the data directory decides who this member is; flags that say something else: {}",
                differences.join("; ")
            );
        }
        Ok(())
    }

    /// Whether the flags know anybody of the directory's cluster.
    fn relates(&self, row: Option<&Member>, root: &RootState) -> bool {
        let known =
            |row: &Member| root.members.contains_key(&row.id) || root.removed.contains(&row.id);
        let began = |row: &Member| {
            membership::member_id(&row.peer_urls, &self.config.cluster_token, None) == row.id
        };
        // A member that was about to join has heard of nobody.
        root.members.is_empty() || self.rows.iter().any(known) || row.is_some_and(began)
    }

    /// The first of the other members in the flags that is of another cluster than the data.
    async fn another_cluster(&self, io: &Io, found: ClusterId) -> Option<(Url, ClusterId)> {
        let others = self.config.initial_cluster.iter().filter(|m| m.name != self.config.name);
        for url in others.flat_map(|member| &member.peer_urls) {
            match roster::ask(io, &url.address()).await {
                Ok(roster) if roster.cluster == found => return None,
                Ok(roster) => return Some((url.clone(), roster.cluster)),
                // Who does not answer proves nothing.
                Err(_) => {}
            }
        }
        None
    }
}

/// What was checked when it was added.
pub fn urls_of(row: &Member) -> Vec<Url> {
    let mut urls: Vec<Url> = row.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    urls.sort();
    urls
}

/// Takes over what etcd has written where that can be done, and refuses a directory that it cannot be
/// done with, or that a later version has written.
pub fn settle_foreign(config: &Config, io: &Io) -> Result<(), String> {
    let path = config.data_dir.join("member/snap/db");
    // What cannot be read says why when it is opened.
    let mut head = [0; 24];
    if let Ok(file) = io.disk.open(&path, OpenMode::Read) {
        let _ = file.read_at(&mut head, 0);
    }
    takeover::take_over(config, io, bbolt::is_bbolt(&head))?;
    let directory = config.data_dir.display();
    match btree::format_of(&head) {
        Some(format) if format > btree::FORMAT => Err(format!(
            "{directory} has format {format}, and this version knows {}: start the version of \
             quorate that has written it, or a later one",
            btree::FORMAT
        )),
        _ => Ok(()),
    }
}
