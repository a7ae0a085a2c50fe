//! The options for starting a member: the server's flags as plain values.

use super::inspect::Location;
use crate::member::initial_state;
use crate::member::start::StartConfig;
use quorate_engine::cluster::membership;
use quorate_engine::runtime::startup::{Names, Settings};
use quorate_engine::types::url::Url;
use quorate_kv::BootConfig;
use quorate_kv::types::{ClusterId, Member};
use std::path::PathBuf;

const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The options of `start`.
#[derive(Clone)]
pub struct Options {
    pub cluster: ClusterOptions,
    /// The directories and all tuning parameters. `start` overwrites some fields: `boot.bootstrap`,
    /// and the member's name, IDs and random values in `boot.core`.
    pub boot: BootConfig,
    /// etcd's default data directory, if `--data-dir` is not set (`Location::fallback_data_dir`).
    pub fallback_data_dir: Option<PathBuf>,
    /// Whether to make this member the only member of its cluster, unless another member is
    /// reachable or the previous start had this option too.
    pub force_new_cluster: bool,
    pub start: StartConfig,
}

impl Options {
    pub(super) fn settings(&self) -> Settings {
        let (cluster, members) = (&self.cluster, self.cluster.members());
        Settings {
            data_dir: self.boot.data_dir.clone(),
            wal_dir: self.boot.wal_path(),
            name: Some(cluster.name.clone()),
            advertised: cluster.advertise_peer_urls.clone(),
            listen: self.start.listen_peers.clone(),
            own: members.iter().find(|member| member.name == cluster.name).cloned(),
            members,
            token: cluster.token.clone(),
            peers: cluster.other_peer_urls().into_iter().cloned().collect(),
            must_join: cluster.state == InitialClusterState::Existing,
            expects_calls: joined(&cluster.advertise_peer_urls) != DEFAULT_PEER_URL,
            learners_max: self.boot.core.learners_max,
            election_ms: self.boot.core.election_ms(),
            empty_state: Some(initial_state::EMPTY),
            ..Settings::default()
        }
    }

    pub fn location(&self) -> Location {
        Location {
            data_dir: self.boot.data_dir.clone(),
            wal_dir: self.boot.wal_dir.clone(),
            fallback_data_dir: self.fallback_data_dir.clone(),
        }
    }
}

/// Whether a member without data bootstraps a cluster or joins one (`--initial-cluster-state`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialClusterState {
    New,
    Existing,
}

/// One entry of `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    /// The member's peer URLs, sorted and never empty.
    pub peer_urls: Vec<Url>,
}

/// The identity of the member and its cluster according to the flags. An existing data directory
/// takes precedence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterOptions {
    pub name: String,
    /// This member's peer URLs, sorted.
    pub advertise_peer_urls: Vec<Url>,
    pub initial_cluster: Vec<InitialMember>,
    pub token: String,
    pub state: InitialClusterState,
    /// Whether the initial members come from discovery. If so, `initial_cluster` is complete only
    /// at the first start.
    pub uses_discovery: bool,
}

impl ClusterOptions {
    /// Returns this member's entry in `initial_cluster`.
    pub fn own_entry(&self) -> Result<&InitialMember, String> {
        self.initial_cluster.iter().find(|member| member.name == self.name).ok_or_else(|| {
            format!(
                "--initial-cluster has no member named \"{}\": add {}={} to that flag, or set \
                 --name",
                self.name,
                self.name,
                joined(&self.advertise_peer_urls)
            )
        })
    }

    /// Checks that this member is in `initial_cluster` with its advertised peer URLs, as
    /// bootstrapping requires.
    pub fn check_bootstrap(&self, names: &Names) -> Result<(), String> {
        let own = self.own_entry()?;
        let is_same = names.same(&own.peer_urls, &self.advertise_peer_urls);
        if is_same { Ok(()) } else { Err(self.urls_differ(own)) }
    }

    pub(super) fn urls_differ(&self, own: &InitialMember) -> String {
        format!(
            "--initial-cluster has {}={}, but --initial-advertise-peer-urls={}: the URLs must match",
            self.name,
            joined(&own.peer_urls),
            joined(&self.advertise_peer_urls)
        )
    }

    /// Returns the peer URLs of the other members in `initial_cluster`.
    pub(super) fn other_peer_urls(&self) -> Vec<&Url> {
        let others = self.initial_cluster.iter().filter(|member| member.name != self.name);
        others.flat_map(|member| &member.peer_urls).collect()
    }

    /// Returns the members of `initial_cluster`, with IDs derived from their peer URLs and the
    /// token.
    pub(super) fn members(&self) -> Vec<Member> {
        let member = |entry: &InitialMember| {
            let peer_urls: Vec<String> = entry.peer_urls.iter().map(Url::to_string).collect();
            let id = membership::member_id(&peer_urls, &self.token, None);
            Member { id, name: entry.name.clone(), peer_urls, ..Member::default() }
        };
        self.initial_cluster.iter().map(member).collect()
    }

    pub(super) fn cluster_id(&self) -> ClusterId {
        membership::cluster_id(self.members().iter().map(|member| member.id))
    }
}

/// Joins URLs with commas, as in a flag's value.
pub fn joined(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}
