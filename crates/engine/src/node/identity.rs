//! Decides which member of which cluster a starting process is.
//!
//! | the data directory | the peers' member lists | result |
//! |---|---|---|
//! | holds a member | (read only if the configuration describes another cluster) | restart |
//! | is empty | have an added member at this URL that has not started | join as that member |
//! | is empty | have a member at this URL that has started | refused: its data is lost |
//! | is empty | are unavailable, or have this initial member as not started | bootstrap, if the URL is among the peers |
//!
//! These checks only give early and clear errors. Safety does not depend on them: if no peer
//! answers here, the handshake later refuses a wiped member or one of another cluster.
//!
//! The file `member/cluster-name` holds the cluster's ID and name. Quorate's etcd-compatible server
//! uses the same store and WAL formats, but another state machine. It does not write that file,
//! which is how its directories are recognized and refused.

use super::config::Urls;
use super::{Config, StartError};
use crate::boot::probation::Probation;
use crate::boot::{self, Bootstrap, CLUSTER_NAME_FILE, side_file};
use crate::cluster::membership::{cluster_id, member_id};
use crate::cluster::state::ClusterState;
use crate::io::{Disk, Io, OpenMode};
use crate::transport::handshake::{Fingerprint, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::transport::wire::{ANSWERS_IN_HTTP, StreamError};
use crate::transport::{Roster, roster};
use crate::types::version::QUORATE_VERSION;
use crate::types::{ClusterId, Member, NodeId, StorageError, Url};
use futures_util::future::join_all;
use std::time::Duration;

/// Number of times that a joining member requests the member list. One request may not be enough,
/// because the peers may not have applied the change that adds this member yet.
const JOIN_ATTEMPTS: u32 = 5;
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(300);
/// The magic number of etcd's database (bbolt), which follows a page header of 16 bytes.
const BBOLT_MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();

/// The cluster and member IDs of this process, and what `boot` must do with an empty data
/// directory.
pub(super) struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub bootstrap: Bootstrap,
}

/// Determines which member of which cluster this process is. Writes nothing to disk.
pub(super) async fn identify(
    io: &Io,
    config: &Config,
    urls: &Urls,
) -> Result<Identity, StartError> {
    if is_foreign(&*io.disk, config)? {
        return Err(StartError::ForeignDirectory { data_dir: config.data_dir.clone() });
    }
    match boot::whose(&io.disk, &config.data_dir, None)? {
        Some((stored, state)) => {
            let (cluster, node) = (stored.cluster, stored.node);
            check_name(&*io.disk, config, cluster)?;
            check_url(config, urls, node, &state)?;
            if let Some(Probation::Superseded(peers)) =
                Probation::read(&*io.disk, &config.data_dir, stored.incarnation)?
            {
                return Err(StartError::OtherCluster(format!(
                    "{} holds a second cluster with the ID of the cluster at {}, because this \
                     member started on an empty directory with no other peer configured. Move \
                     the directory aside, remove the member from that cluster, add it again, and \
                     start it with all peers configured",
                    config.data_dir.display(),
                    peers.join(", ")
                )));
            }
            check_peers(io, config, urls, cluster).await?;
            Ok(Identity { cluster, node, bootstrap: Bootstrap::Never })
        }
        None => identify_new(io, config, urls).await,
    }
}

/// Writes the cluster's ID and name to `member/cluster-name` for a new member. The file must be
/// durable before the member is bootstrapped.
pub(super) fn record_name(
    disk: &dyn Disk,
    config: &Config,
    cluster: ClusterId,
) -> Result<(), StorageError> {
    let dir = &config.data_dir;
    disk.create_dir_all(&dir.join("member"))?;
    let _lock = disk.lock(&dir.join("member/lock"))?;
    // If a store exists, this is not a new member but an existing one that has lost its WAL. Leave
    // the `cluster-name` file unchanged; `boot` will refuse the directory.
    if disk.exists(&dir.join("member/snap/db"))? {
        return Ok(());
    }
    side_file::set(
        disk,
        &dir.join(CLUSTER_NAME_FILE),
        Some(&format!("{cluster} {}", config.cluster_name)),
    )
}

/// Returns the server version to send in handshakes and member lists. The peer protocol has no
/// field for the cluster's name, so the version ends with a hash of that name (a `Fingerprint`). A
/// joining member uses the hash to check that it has reached the right cluster.
pub(super) fn server_version(config: &Config) -> String {
    fingerprint(config).append_to(QUORATE_VERSION)
}

fn fingerprint(config: &Config) -> Fingerprint {
    Fingerprint(member_id(&[], &token(config), None).0)
}

/// Returns the cluster token that is hashed into the member IDs. The prefix keeps the IDs distinct
/// from those of an etcd cluster with the same URLs and token.
fn token(config: &Config) -> String {
    format!("quorate-engine/{}", config.cluster_name)
}

fn initial_member(config: &Config, url: &Url) -> Member {
    let peer_urls = vec![url.to_string()];
    Member { id: member_id(&peer_urls, &token(config), None), peer_urls, ..Member::default() }
}

/// Returns the ID of the cluster whose initial members are the configured peers.
fn initial_cluster(config: &Config, urls: &Urls) -> ClusterId {
    cluster_id(urls.peers.iter().map(|url| initial_member(config, url).id))
}

fn is_at(member: &Member, url: &Url) -> bool {
    member.peer_urls.iter().any(|own| own == url.as_str())
}

fn is_foreign(disk: &dyn Disk, config: &Config) -> Result<bool, StorageError> {
    let (path, mut head) = (config.data_dir.join("member/snap/db"), [0; 20]);
    if disk.exists(&path)? {
        disk.open(&path, OpenMode::Read)?.read_at(&mut head, 0)?;
    }
    Ok(head[16..] == BBOLT_MAGIC)
}

fn check_name(disk: &dyn Disk, config: &Config, cluster: ClusterId) -> Result<(), StartError> {
    let line = side_file::read(disk, &config.data_dir.join(CLUSTER_NAME_FILE))?.unwrap_or_default();
    match line.strip_prefix(&format!("{cluster} ")) {
        None => Err(StartError::ForeignDirectory { data_dir: config.data_dir.clone() }),
        Some(name) if name == config.cluster_name => Ok(()),
        Some(name) => Err(StartError::OtherCluster(format!(
            "{} belongs to the cluster named {name:?}, not to {:?}; check the data directory and \
             the cluster name",
            config.data_dir.display(),
            config.cluster_name
        ))),
    }
}

/// Fails if the configured URL is registered for a member other than `node`. A URL that is
/// registered for no member is allowed, because this member may have moved.
fn check_url(
    config: &Config,
    urls: &Urls,
    node: NodeId,
    state: &ClusterState,
) -> Result<(), StartError> {
    let Some(stored) = state.members.get(&node).filter(|it| !is_at(it, &urls.own)) else {
        return Ok(());
    };
    let (owner, url) = (stored.peer_urls.join(","), urls.own.to_string());
    if state.members.values().any(|other| is_at(other, &urls.own)) {
        return Err(StartError::OtherMember { data_dir: config.data_dir.clone(), owner, url });
    }
    tracing::warn!(
        registered = owner,
        configured = url,
        "this member's configured URL differs from its URL in the cluster's member list; if the \
         member has moved, register its new URL with `Node::set_member_url`"
    );
    Ok(())
}

/// Refuses a restart if the configured peers report that they belong to a different cluster than
/// `stored`, the cluster of the data directory.
async fn check_peers(
    io: &Io,
    config: &Config,
    urls: &Urls,
    stored: ClusterId,
) -> Result<(), StartError> {
    if initial_cluster(config, urls) == stored {
        return Ok(());
    }
    // Ignore the peers that do not answer, because they give no evidence of which cluster they are
    // in.
    let (answers, _) = ask_peers(io, urls).await;
    match answers.first() {
        Some((url, other)) if answers.iter().all(|(_, roster)| roster.cluster != stored) => {
            Err(StartError::OtherCluster(format!(
                "{} belongs to cluster {stored}, but the peer {url} belongs to cluster {}; check \
                 the data directory and the peers",
                config.data_dir.display(),
                other.cluster
            )))
        }
        _ => Ok(()),
    }
}

/// Asks each peer for its member list. Returns the non-empty lists, and an error message for each
/// peer that gave none.
async fn ask_peers<'a>(io: &Io, urls: &'a Urls) -> (Vec<(&'a Url, Roster)>, Vec<String>) {
    let ask = async |url: &'a Url| (url, roster::ask(io, &url.address()).await);
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    for (url, answer) in join_all(urls.others().map(ask)).await {
        match answer {
            Ok(roster) if roster.members.is_empty() => {
                failures.push(format!("{url}: still joining"))
            }
            Ok(roster) => answers.push((url, roster)),
            Err(StreamError::Ended(ANSWERS_IN_HTTP)) => failures.push(format!(
                "{url}: an HTTP server answered instead of a cluster member; check that this \
                     is a peer URL"
            )),
            Err(error) => failures.push(format!("{url}: {error}")),
        }
    }
    (answers, failures)
}

async fn identify_new(io: &Io, config: &Config, urls: &Urls) -> Result<Identity, StartError> {
    let mut attempts = 1;
    loop {
        let (answers, failures) = ask_peers(io, urls).await;
        match decide(config, urls, &answers, &failures) {
            Err(StartError::Join(_) | StartError::DataLost { .. }) if attempts < JOIN_ATTEMPTS => {}
            decided => return decided,
        }
        attempts += 1;
        io.clock.sleep_until(io.clock.now() + JOIN_RETRY_DELAY).await;
    }
}

/// Decides what a process with an empty data directory does: join the cluster, bootstrap an initial
/// member, or fail. `answers` holds the peers' member lists, and `failures` the errors for the
/// peers that sent none.
fn decide(
    config: &Config,
    urls: &Urls,
    answers: &[(&Url, Roster)],
    failures: &[String],
) -> Result<Identity, StartError> {
    let (own, is_listed) = (&urls.own, urls.peers.contains(&urls.own));
    let initial = Identity {
        cluster: initial_cluster(config, urls),
        node: initial_member(config, own).id,
        bootstrap: Bootstrap::New {
            members: urls.peers.iter().map(|url| initial_member(config, url)).collect(),
            groups: Vec::new(),
        },
    };
    let Some((peer, first)) = answers.first() else {
        return is_listed.then_some(initial).ok_or_else(|| {
            StartError::Join(format!(
                "no peer answered ({}). If you meant to start a new cluster, add this member's own \
                 URL {own} to the `peers` setting",
                failures.join("; ")
            ))
        });
    };
    for (url, roster) in answers {
        check_roster(config, url, roster)?;
        if roster.cluster != first.cluster {
            return Err(StartError::OtherCluster(format!(
                "the peers {peer} and {url} belong to different clusters"
            )));
        }
    }
    // Some peers' member lists may be outdated, so treat a member as started if any list shows it
    // as started.
    let listed = || answers.iter().flat_map(|(_, it)| &it.members).filter(|it| is_at(it, own));
    let has_started = |id| listed().any(|member| member.id == id && !member.name.is_empty());
    let unstarted = listed().map(|member| member.id).filter(|id| !has_started(*id));
    // The member lists may show two unstarted members at this URL: an initial member, and one that
    // was added later. Prefer the added one.
    match unstarted.max_by_key(|id| *id != initial.node) {
        Some(node) if node != initial.node => {
            Ok(Identity { cluster: first.cluster, node, bootstrap: Bootstrap::Join })
        }
        Some(_) if first.cluster == initial.cluster => Ok(initial),
        Some(_) => Err(StartError::OtherCluster(format!(
            "the peer {peer} was bootstrapped with other initial members than the ones in this \
             member's `peers` setting. Configure the same list of peers on every initial member"
        ))),
        None if listed().next().is_some() => {
            Err(StartError::DataLost { data_dir: config.data_dir.clone(), url: own.to_string() })
        }
        None => {
            let members = first.members.iter().map(|member| member.peer_urls.join(","));
            Err(StartError::Join(format!(
                "the cluster has no member with this member's URL {own}; its members are at {}. \
                 Add this member to the cluster first, or correct this member's URL",
                members.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

fn check_roster(config: &Config, url: &Url, roster: &Roster) -> Result<(), StartError> {
    if Fingerprint::in_version(&roster.server_version) != Some(fingerprint(config)) {
        return Err(StartError::OtherCluster(format!(
            "the peer {url} does not belong to a cluster named {:?}; check the peers and the \
             cluster name",
            config.cluster_name
        )));
    }
    if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&roster.protocol_version) {
        return Err(StartError::Join(format!(
            "the cluster runs at cluster version {}, but this release of the engine supports only \
             versions {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}",
            roster.protocol_version
        )));
    }
    Ok(())
}
