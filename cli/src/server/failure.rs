//! Why the server stopped, and whether that is logged at the level `fatal`.
//!
//! Some start scripts, such as Bitnami's, delete the data directory and add the member again when
//! they see that level. A failure is therefore fatal only if it is listed here, and the other voters
//! confirm that they have the data. Every other failure, including any new kind, is an ordinary error.

use super::config::Config;
use quorate::kv::types::{ClusterId, GroupId, NodeId, StorageError};
use quorate::startup::{RefusalKind, StartError};
use quorate_engine::boot::{self, BootError};
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::io::{Disk, Io, OpenMode};
use quorate_engine::runtime::startup::{is_replaceable, urls_of};
use quorate_engine::types::url::Url;
use quorate_storage::btree::{Store, StoreOptions, TreeKind};
use std::path::Path;
use std::sync::Arc;

/// The error that stopped the server. The text says what the operator should do.
#[derive(Debug)]
pub struct Failure {
    pub text: String,
    /// True if the server should not be restarted, because a restart would not help or would make
    /// the problem worse.
    pub is_final: bool,
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure { text, is_final: false }
    }
}

/// A failure, with what it shows about the member's files.
pub(super) struct Stopped {
    pub failure: Failure,
    pub files: Files,
}

#[derive(Clone, Copy)]
pub(super) enum Files {
    /// They may be usable, or hold writes that no other member has.
    Needed,
    /// The store or the WAL is missing or too old. If the WAL has a directory of its own, the cause
    /// may be a wrong flag or a volume that is not mounted.
    Incomplete,
    /// The member can never run on them again.
    Unusable,
}

impl From<String> for Stopped {
    fn from(text: String) -> Stopped {
        Stopped { failure: text.into(), files: Files::Needed }
    }
}

impl From<StartError> for Stopped {
    fn from(error: StartError) -> Stopped {
        let of_boot = |error: &BootError| match error {
            BootError::Storage(StorageError::Corrupt { .. }) | BootError::StoreEmpty { .. } => {
                Files::Unusable
            }
            BootError::LogMissing { .. }
            | BootError::LogLost { .. }
            | BootError::Gap { .. }
            | BootError::GroupMissing { .. } => Files::Incomplete,
            _ => Files::Needed,
        };

        let files = match &error {
            StartError::Refused(refusal) => match refusal.kind {
                RefusalKind::Damaged => Files::Unusable,
                RefusalKind::WalMissing | RefusalKind::StoreMissing => Files::Incomplete,
                _ => Files::Needed,
            },
            StartError::Boot { error, .. } => of_boot(error),
            StartError::AlreadyBootstrapped(_) => Files::Incomplete,
            StartError::Mismatch { error, .. } => of_boot(error),
            _ => Files::Needed,
        };

        let is_final = matches!(error, StartError::AlreadyBootstrapped(_));
        Stopped { failure: Failure { text: error.to_string(), is_final }, files }
    }
}

impl Stopped {
    /// Returns whether the remedy is to delete the member's files and replace it.
    pub async fn is_fatal(&self, config: &Config, io: &Io) -> bool {
        let disk = &io.disk;
        // Without `--data-dir`, either of two directories may have been used.
        if config.fallback_data_dir.is_some() {
            return false;
        }

        let is_lost = match self.files {
            Files::Needed => false,
            Files::Incomplete => {
                config.wal_dir.is_none()
                    && matches!(boot::last_wal_dir(&**disk, &config.data_dir), Ok(None))
            }
            Files::Unusable => true,
        };

        // `--force-new-cluster` says that the other members are gone.
        is_lost
            && !config.force_new_cluster
            && !holds_a_second_cluster(&config.data_dir, &**disk)
            && others_have_the_data(config, io).await
    }
}

/// Returns whether the directory may hold the writes of a second cluster, after members were wiped
/// or reverted. They are either still in place, or have been set aside.
fn holds_a_second_cluster(data_dir: &Path, disk: &dyn Disk) -> bool {
    if matches!(disk.exists(data_dir), Ok(false)) {
        return false;
    }

    let probation = boot::side_file::read(disk, &data_dir.join(boot::probation::FILE));
    // A directory that cannot be read may hold anything.
    let (Ok(probation), Ok(names)) = (probation, disk.list(data_dir)) else { return true };

    let may_exist = |file| !matches!(disk.exists(&data_dir.join(file)), Ok(false));
    probation.iter().chain(&names).any(|text| text.contains("superseded"))
        || ["member/outdated", "member/diverged"].into_iter().any(may_exist)
}

async fn others_have_the_data(config: &Config, io: &Io) -> bool {
    let configured = config.initial_cluster.iter().filter(|member| member.name != config.name);
    let mut addrs: Vec<String> =
        configured.flat_map(|member| &member.peer_urls).map(Url::address).collect();

    match stored_cluster(config, &io.disk) {
        Ok(Some((own, root))) => {
            let peers = root.members.values().filter(|member| member.id != own.1);
            addrs.extend(peers.flat_map(urls_of).map(|url| url.address()));
            is_replaceable(io, &addrs, |cluster, member| (cluster, member.id) == own).await
        }
        // The store is missing, empty or damaged, so only the flags describe the member.
        Ok(None) | Err(StorageError::Corrupt { .. }) => {
            is_replaceable(io, &addrs, |_, member| member.name == config.name).await
        }
        Err(_) => false,
    }
}

type Owner = (ClusterId, NodeId);

/// Reads the member's ID and its cluster from the store alone, because the WAL may be missing.
fn stored_cluster(
    config: &Config,
    disk: &Arc<dyn Disk>,
) -> Result<Option<(Owner, ClusterState)>, StorageError> {
    let path = config.data_dir.join("member/snap/db");
    if !disk.exists(&path)? {
        return Ok(None);
    }

    let store = Store::open_or_older(disk.clone(), &path, StoreOptions::default(), OpenMode::Read)?;
    let root = ClusterState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))?;
    Ok(Some(((store.identity().cluster, store.identity().node), root)))
}
