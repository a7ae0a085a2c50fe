//! Translates a `Config` for `runtime::startup`, which decides which member of which cluster the
//! process is, and translates its refusals back.
//!
//! The file `member/cluster-name` holds the cluster's ID and name. Quorate's etcd-compatible server
//! uses the same store and WAL formats, but another state machine. It does not write that file,
//! which is how its directories are recognized and refused.

use super::config::Urls;
use super::{Config, StartError};
use crate::boot::{self, CLUSTER_NAME_FILE, side_file};
use crate::cluster::membership::{cluster_id, member_id};
use crate::io::{Disk, Io, OpenMode};
use crate::runtime::startup::{self, Decision, Refusal, Settings, WrongPeer};
use crate::transport::Roster;
use crate::transport::handshake::{Fingerprint, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::transport::wire::ANSWERS_IN_HTTP;
use crate::types::version::QUORATE_VERSION;
use crate::types::{ClusterId, Member, StorageError, Url};
use quorate_storage::btree::StoreIdentity;
use std::sync::Arc;

/// The magic number of etcd's database (bbolt), which follows a page header of 16 bytes.
const BBOLT_MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();

/// Determines which member of which cluster this process is.
pub(super) async fn identify(
    io: &mut Io,
    config: &Config,
    urls: &Urls,
) -> Result<Decision, StartError> {
    stored(&io.disk, config)?;
    let settings = Settings {
        data_dir: config.data_dir.clone(),
        wal_dir: config.data_dir.join("member/wal"),
        advertised: vec![urls.own.clone()],
        listen: vec![urls.listen.clone()],
        members: urls.peers.iter().map(|url| member_at(url, &token(config))).collect(),
        token: token(config),
        own: Some(member_at(&urls.own, &token(config))),
        peers: urls.others().cloned().collect(),
        must_join: !urls.peers.contains(&urls.own),
        expects_calls: urls.own.port() != 0,
        learners_max: usize::MAX,
        election_ms: config.election_timeout.as_millis() as u64,
        cluster_name: Some(fingerprint(&token(config))),
        ..Settings::default()
    };

    let decided = startup::decide(io, &settings).await;
    let decision = decided.map_err(|refusal| refused(config, urls.own.to_string(), refusal))?;
    if let Some(stored) =
        decision.stored.as_ref().filter(|member| member.peer_urls != [urls.own.as_str()])
    {
        tracing::warn!(
            registered = stored.peer_urls.join(","),
            configured = urls.own.as_str(),
            "this member's configured URL differs from its URL in the cluster's member list; if \
             the member has moved, register its new URL with `Node::set_member_url`"
        );
    }
    Ok(decision)
}

/// Returns the identity in the data directory, if it holds a member. Fails if that member belongs
/// to another program or to a cluster of another name.
pub(super) fn stored(
    disk: &Arc<dyn Disk>,
    config: &Config,
) -> Result<Option<StoreIdentity>, StartError> {
    if is_foreign(&**disk, config)? {
        return Err(StartError::ForeignDirectory { data_dir: config.data_dir.clone() });
    }
    let Some((stored, _)) = boot::whose(disk, &config.data_dir, None)? else { return Ok(None) };
    check_name(&**disk, config, stored.cluster).map(|()| Some(stored))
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
    write_name(disk, config, cluster)
}

/// Like `record_name`, for a caller that holds the data directory's lock.
pub(super) fn write_name(
    disk: &dyn Disk,
    config: &Config,
    cluster: ClusterId,
) -> Result<(), StorageError> {
    let line = format!("{cluster} {}", config.cluster_name);
    side_file::set(disk, &config.data_dir.join(CLUSTER_NAME_FILE), Some(&line))
}

/// Returns the server version to send in handshakes and member lists. The peer protocol has no
/// field for the cluster's name, so the version ends with a hash of that name (a `Fingerprint`). A
/// joining member uses the hash to check that it has reached the right cluster.
pub(super) fn server_version(config: &Config) -> String {
    fingerprint(&token(config)).append_to(QUORATE_VERSION)
}

fn fingerprint(token: &str) -> Fingerprint {
    Fingerprint(member_id(&[], token, None).0)
}

/// Returns the cluster token that is hashed into the member IDs. The prefix keeps the IDs distinct
/// from those of an etcd cluster with the same URLs and token.
pub(super) fn token(config: &Config) -> String {
    format!("quorate-engine/{}", config.cluster_name)
}

/// Returns the initial member at `url`, in the cluster with this token.
pub(super) fn member_at(url: &Url, token: &str) -> Member {
    let peer_urls = vec![url.to_string()];
    Member { id: member_id(&peer_urls, token, None), peer_urls, ..Member::default() }
}

/// Returns whether `cluster` started empty, but `roster` is that of a cluster with the same `token`
/// and URLs that did not. Their IDs differ, because a restore derives them from its backup too.
pub(super) fn missed_restore(token: &str, cluster: ClusterId, roster: &Roster) -> bool {
    let ids = roster.members.iter().map(|member| member_id(&member.peer_urls, token, None));

    cluster_id(ids) == cluster
        && roster.cluster != cluster
        && Fingerprint::in_version(&roster.server_version) == Some(fingerprint(token))
}

fn is_foreign(disk: &dyn Disk, config: &Config) -> Result<bool, StorageError> {
    let path = config.data_dir.join("member/snap/db");
    let mut head = [0; 20];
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

fn refused(config: &Config, url: String, refusal: Refusal) -> StartError {
    let data_dir = config.data_dir.clone();
    let dir = config.data_dir.display();
    match refusal {
        Refusal::Boot(error) => error.into(),
        Refusal::Listen(error) => StartError::listen(error),
        Refusal::NotListed | Refusal::TooManyLearners { .. } => {
            unreachable!("the settings of a `Node` exclude {refusal:?}")
        }
        Refusal::OtherMember { owner, .. } => {
            StartError::OtherMember { data_dir, owner: owner.peer_urls.join(","), url }
        }
        Refusal::OtherCluster { cluster, peer, other, .. } => StartError::OtherCluster(format!(
            "{dir} belongs to cluster {cluster}, but the peer {peer} belongs to cluster {other}; \
             check the data directory and the peers"
        )),
        Refusal::WrongPeer(peer, WrongPeer::Name) => StartError::OtherCluster(format!(
            "the peer {peer} does not belong to a cluster named {:?}; check the peers and the \
             cluster name",
            config.cluster_name
        )),
        Refusal::WrongPeer(peer, why) => StartError::OtherCluster(format!("the peer {peer} {why}")),
        Refusal::Unreachable(failures) => StartError::Join(format!(
            "no peer answered ({}). If you meant to start a new cluster, add this member's own URL \
             {url} to the `peers` setting",
            failures.join("; ").replace(
                ANSWERS_IN_HTTP,
                "an HTTP server answered instead of a cluster member; check that this is a peer URL, \
                 and that any proxy in front of it runs in TCP mode"
            )
        )),
        Refusal::Incompatible(roster) => StartError::Join(format!(
            "the cluster runs at cluster version {}, but this release of the engine supports only \
             versions {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}",
            roster.protocol_version
        )),
        Refusal::NotAdded { roster, .. } => StartError::Join(format!(
            "the cluster has no member with this member's URL {url}; its members are at {}. Add \
             this member to the cluster first, or correct this member's URL",
            crate::managed::urls(&roster.members)
        )),
        Refusal::AlreadyStarted(_) | Refusal::Superseded { has_data: false, .. } => {
            StartError::DataLost { data_dir, url }
        }
        Refusal::RestoreMissed { peers, .. } => StartError::OtherCluster(format!(
            "this member started empty, but the initial member at {} was restored from a backup. \
             Move {dir} away, and restore this member from the same files. To keep the cluster \
             that started empty instead, stop the restored members and delete {dir}/{}",
            peers.join(", "),
            boot::probation::FILE
        )),
        Refusal::Superseded { peers, .. } => StartError::OtherCluster(format!(
            "{dir} holds a second cluster with the ID of the cluster at {}, because this member \
             started on an empty directory with no other peer configured. Remove the member from \
             that cluster and add it again. Its next start then moves these files aside and joins",
            peers.join(", ")
        )),
    }
}
