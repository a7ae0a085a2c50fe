//! Decides whether a starting process restarts, bootstraps, joins or is refused. `Node` and servers
//! with their own frontend describe their configuration as `Settings`, and word each `Refusal`.
//!
//! | the data directory | the settings | result |
//! |---|---|---|
//! | holds a member | name no other member, and no peers of another cluster | restart |
//! | is empty | say to join | join as the member that was added at these URLs (`join`) |
//! | is empty | list this member as an initial one | bootstrap, unless `rejoin` finds its cluster |
//!
//! No data is removed, and a refusal changes no store or WAL. If no peer answers here, the handshake
//! later refuses a wiped member or one of another cluster. `boot` checks the files themselves.

pub mod join;
mod rejoin;
mod replaceable;
mod resolver;
pub mod set_aside;

pub use replaceable::is_replaceable;
pub use resolver::Names;

use crate::boot::{self, BootError, Bootstrap};
use crate::cluster::membership::{cluster_id, member_id};
use crate::cluster::state::ClusterState;
use crate::identity;
use crate::io::Io;
use crate::transport::Timeouts;
use crate::transport::handshake::Fingerprint;
use crate::transport::wire::StreamError;
use crate::transport::{self, Roster, roster};
use crate::types::{ClusterId, Member, NodeId, StorageError, Url};
use quorate_raft::probes::probe;
use std::path::PathBuf;

/// What the configuration says about a member. An existing data directory takes precedence.
#[derive(Debug, Default)]
pub struct Settings {
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    /// `None` if members are known by their URLs. Initial members then have no name until they start.
    pub name: Option<String>,
    /// This member's peer URLs, sorted.
    pub advertised: Vec<Url>,
    /// The addresses on which it listens for peers.
    pub listen: Vec<String>,
    /// The initial members, with IDs derived from their URLs and `token`.
    pub members: Vec<Member>,
    pub token: String,
    /// This member, in the form of `members`.
    pub own: Option<Member>,
    /// The URLs of the other `members`.
    pub peers: Vec<Url>,
    /// Whether a member without data may only join.
    pub must_join: bool,
    /// Whether another machine could dial `advertised`.
    pub expects_calls: bool,
    pub learners_max: usize,
    /// The election timeout, with which the waits for peers grow.
    pub election_ms: u64,
    /// A hash of the cluster's name, if its members report one. Such a cluster is recognized even if
    /// `members` gives another cluster ID, and all `peers` of a new member must belong to it.
    pub cluster_name: Option<Fingerprint>,
    /// The hash that members report if their cluster started empty, if restored ones report another.
    pub empty_state: Option<Fingerprint>,
    /// Whether the caller has just created the data directory, from data that passed `restart`.
    pub is_imported: bool,
}

impl Settings {
    fn cluster_id(&self) -> ClusterId {
        cluster_id(self.members.iter().map(|member| member.id))
    }

    async fn member_list(&self, io: &Io, addr: &str) -> Result<Roster, StreamError> {
        roster::ask(io, addr, Timeouts::new(self.election_ms)).await
    }

    fn has_cluster_name(&self, roster: &Roster) -> bool {
        self.cluster_name.is_none()
            || self.cluster_name == Fingerprint::in_version(&roster.server_version)
    }
}

/// Which member of which cluster the process is.
pub struct Decision {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub bootstrap: Bootstrap,
    /// For a restart: this member in the last checkpoint, if it had finished joining.
    pub stored: Option<Member>,
    /// For a join: the hash of the state from which the cluster's Raft logs start, if it is known.
    pub fingerprint: Option<Fingerprint>,
    /// For a join: the addresses to ask for the member list, instead of the configured peers.
    pub ask: Option<Vec<String>>,
}

impl Decision {
    fn new(cluster: ClusterId, node: NodeId, bootstrap: Bootstrap) -> Decision {
        Decision { cluster, node, bootstrap, stored: None, fingerprint: None, ask: None }
    }

    fn join(roster: &Roster, node: NodeId) -> Decision {
        let fingerprint = Fingerprint::in_version(&roster.server_version);
        Decision { fingerprint, ..Decision::new(roster.cluster, node, Bootstrap::Join) }
    }
}

/// Why the process must not start.
#[derive(Debug)]
pub enum Refusal {
    Boot(BootError),
    Listen(transport::StartError),
    /// The settings have no entry for this member, or one with other than the advertised URLs.
    NotListed,
    /// The directory belongs to `owner`, but the settings describe the member `other`.
    OtherMember {
        cluster: ClusterId,
        owner: Box<Member>,
        other: NodeId,
    },
    /// The directory belongs to `node` of `cluster`, but `peer` belongs to the cluster `other`.
    OtherCluster {
        cluster: ClusterId,
        node: NodeId,
        peer: Url,
        other: ClusterId,
    },
    /// A peer contradicts `Settings::cluster_name` or the initial members.
    WrongPeer(Url, WrongPeer),
    /// No peer sent a member list, for these reasons.
    Unreachable(Vec<String>),
    /// This release does not support the cluster's version.
    Incompatible(Roster),
    TooManyLearners {
        count: usize,
        max: usize,
    },
    /// The cluster has no member at this member's URLs. It may have all other configured members.
    NotAdded {
        roster: Roster,
        has_others: bool,
    },
    /// The member to join as has started before.
    AlreadyStarted(NodeId),
    /// The cluster at `peers` has seen the initial member `node` with another directory. With
    /// `has_data`, this directory holds a second cluster with the same ID.
    Superseded {
        node: NodeId,
        peers: Vec<String>,
        has_data: bool,
    },
    /// The initial members at `peers` were restored from a backup, but this one was not. With
    /// `has_data`, it has already run.
    RestoreMissed {
        peers: Vec<String>,
        has_data: bool,
    },
}

/// How a configured peer's cluster differs from the one that the settings name.
#[derive(Debug, thiserror::Error)]
pub enum WrongPeer {
    #[error("belongs to a cluster of another name")]
    Name,
    #[error("belongs to a different cluster than the other peers")]
    Cluster,
    #[error(
        "was bootstrapped with other initial members than this member's. Configure the same list \
         of peers on every initial member"
    )]
    InitialMembers,
}

impl From<StorageError> for Refusal {
    fn from(error: StorageError) -> Refusal {
        Refusal::Boot(error.into())
    }
}

/// Makes the decision. May replace `io` with one that already listens for peers.
pub async fn decide(io: &mut Io, settings: &Settings) -> Result<Decision, Refusal> {
    if set_aside::is_interrupted(&*io.disk, &settings.data_dir) {
        probe("startup/setting-aside-resumed");
        set_aside::finish(&*io.disk, &settings.data_dir, &settings.wal_dir)?;
    }
    if !settings.is_imported
        && let Some(decision) = rejoin::run(io, settings).await?
    {
        return Ok(decision);
    }
    identify(io, settings).await
}

/// The part of `decide` that neither writes nor listens, and so cannot detect a lost disk.
pub async fn identify(io: &Io, settings: &Settings) -> Result<Decision, Refusal> {
    let found = boot::whose(&io.disk, &settings.data_dir, Some(&settings.wal_dir));
    match found.map_err(Refusal::Boot)? {
        Some((found, root)) => restart(io, settings, found.cluster, found.node, &root).await,
        None if settings.must_join => join::run(io, settings).await,
        None => {
            let own = settings.own.as_ref().ok_or(Refusal::NotListed)?;
            if !is_at(io, own, &settings.advertised).await {
                probe("startup/unlisted-url-refused");
                return Err(Refusal::NotListed);
            }
            let new = Bootstrap::New { members: settings.members.clone(), groups: Vec::new() };
            Ok(Decision::new(settings.cluster_id(), own.id, new))
        }
    }
}

/// Checks the settings against existing data, which belongs to member `node` of `cluster`.
pub async fn restart(
    io: &Io,
    settings: &Settings,
    cluster: ClusterId,
    node: NodeId,
    root: &ClusterState,
) -> Result<Decision, Refusal> {
    if !settings.is_imported {
        check_member(settings, cluster, node, root)?;
        check_peers(io, settings, cluster, node, root).await?;
    }
    let stored = root.members.get(&node).cloned();
    Ok(Decision { stored, ..Decision::new(cluster, node, Bootstrap::Never) })
}

/// Refuses a restart under another member's name. A name that no member has is allowed, because
/// members are renamed and move.
fn check_member(
    settings: &Settings,
    cluster: ClusterId,
    node: NodeId,
    root: &ClusterState,
) -> Result<(), Refusal> {
    let is_meant = |member: &Member| match &settings.name {
        Some(name) => member.name == *name || member.id == node && member.name.is_empty(),
        None => urls_of(member) == settings.advertised,
    };
    match (root.members.get(&node), root.members.values().find(|member| is_meant(member))) {
        (Some(owner), Some(other)) if !is_meant(owner) => {
            probe("startup/other-name-refused");
            Err(Refusal::OtherMember { cluster, owner: Box::new(owner.clone()), other: other.id })
        }
        _ => Ok(()),
    }
}

/// Refuses a restart if the settings do not describe the stored cluster, and their peers report
/// another one. Outdated settings alone are normal, and a silent peer is no evidence.
async fn check_peers(
    io: &Io,
    settings: &Settings,
    cluster: ClusterId,
    node: NodeId,
    root: &ClusterState,
) -> Result<(), Refusal> {
    if describes(settings, cluster, node, root) {
        return Ok(());
    }
    let mut checked = Ok(());
    for peer in &settings.peers {
        let Ok(roster) = settings.member_list(io, &peer.address()).await else { continue };
        let other = roster.cluster;
        if other == cluster {
            probe("startup/outdated-settings-accepted");
            return Ok(());
        }
        if may_have_missed_restore(settings, root, peer, &roster) {
            probe("restore/peer-that-missed-restore-ignored");
            continue;
        }
        probe("startup/peer-of-other-cluster-found");
        checked = Err(Refusal::OtherCluster { cluster, node, peer: peer.clone(), other });
        // A named cluster's peers are asked even if the settings are merely outdated, so one reused
        // address must not decide.
        if settings.cluster_name.is_none() {
            break;
        }
    }
    checked
}

/// Returns whether this member was restored together with `peer`, whose cluster has never seen it
/// run. If that peer started empty, it gives way, but only to a member that is running.
fn may_have_missed_restore(
    settings: &Settings,
    root: &ClusterState,
    peer: &Url,
    roster: &Roster,
) -> bool {
    let is_unused = root.members.values().all(|member| member.incarnation.is_none());
    let lists_peer = root.members.values().any(|member| urls_of(member).contains(peer));
    let has_run_here = roster.members.iter().any(|member| {
        urls_of(member) == settings.advertised
            && identity::has_started(member, settings.name.is_some())
    });
    is_unused && lists_peer && !has_run_here
}

fn describes(settings: &Settings, cluster: ClusterId, node: NodeId, root: &ClusterState) -> bool {
    if settings.cluster_name.is_some() {
        return settings.cluster_id() == cluster;
    }
    let is_known = |member: &Member| {
        root.members.contains_key(&member.id) || root.removed.contains(&member.id)
    };
    let is_initial =
        |member: &Member| member_id(&member.peer_urls, &settings.token, None) == member.id;
    // A member that stopped before it finished joining has no membership to compare.
    root.members.is_empty()
        || settings.members.iter().any(is_known)
        || root.members.get(&node).is_some_and(is_initial)
}

/// Returns whether the member's peer URLs are `urls`, or resolve to the same addresses.
pub async fn is_at(io: &Io, member: &Member, urls: &[Url]) -> bool {
    let (own, mut names) = (urls_of(member), Names::default());
    if own != urls {
        names.learn(own.iter().chain(urls).collect(), io).await;
    }
    names.same(&own, urls)
}

/// Returns a member's peer URLs, parsed and sorted. They were validated when the member was added.
pub fn urls_of(member: &Member) -> Vec<Url> {
    let mut urls: Vec<Url> =
        member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    urls.sort();
    urls
}
