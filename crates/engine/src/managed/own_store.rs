//! What the engine records with a store of the application's own, and checks whenever it opens one.
//!
//! The store records its log index. A *label* in its directory has the rest, in one line:
//!
//! ```text
//! group 2 of cluster C on member M (directory D) version 1 [next 2 at 57]
//! ```
//!
//! The label cannot change atomically with the store. So it announces a migration before that is
//! committed, and the store's index then tells whether a crash has kept the commit.

use super::machine_type::{AnyMachine, MachineType};
use super::open_stores::OpenStores;
use super::reply_log::ReplyLog;
use crate::boot::side_file;
use crate::codec::checksum::crc32;
use crate::extension::opener::{Replica, Source};
use crate::machine::context::{OpenContext, StoreDir};
use crate::types::{GroupId, LogIndex, StorageError};
use quorate_raft::probes::probe;
use quorate_storage::btree::StoreIdentity;
use std::sync::Arc;

pub(super) const LABEL_FILE: &str = ".quorate";

/// A version, and the index of the commit that migrates the store to it.
type Migration = (u32, LogIndex);

#[derive(Debug)]
pub(super) struct OwnStore {
    dir: StoreDir,
    owner: String,
    version: u32,
    /// Whether this process has written the label. A store of release 0.3.0 has none.
    is_labelled: bool,
    pub replies: ReplyLog,
}

impl OwnStore {
    /// Opens the store in `dir`, which must have reached the index `synced`.
    pub fn open(
        context: &OpenContext,
        dir: StoreDir,
        machine_type: &'static MachineType,
        (source, synced): (Source, LogIndex),
        stores: Option<&Arc<OpenStores>>,
    ) -> Result<(OwnStore, Box<dyn AnyMachine>), StorageError> {
        let refuse = |problem: String| {
            StorageError::application(format!(
                "the store in {} {problem}",
                dir.location().display()
            ))
        };
        let remedy = remedy(context.group);

        if let Some(stores) = stores {
            stores.make_room();
        }

        let owner = context.owner.clone();
        let path = dir.location().join(LABEL_FILE);
        let mut version = context.version;
        let mut migration = None;
        let has_label = dir.disk().exists(&path)?;
        if has_label {
            // The process that wrote the label may have been killed before this sync.
            dir.disk().sync_dir(dir.location())?;
            let line = side_file::read(dir.disk(), &path)?.unwrap_or_default();
            let (found, labelled, next) = parse(&line).ok_or_else(|| {
                refuse(format!(
                    "has a damaged file {LABEL_FILE}. Put the original back, or {remedy}"
                ))
            })?;
            if found != owner {
                return Err(refuse(format!(
                    "belongs to {found}, not to {owner}. Put the original directory back, or {remedy}"
                )));
            }
            // Release 0.3.0 migrates a store without updating its label.
            version = version.max(labelled);
            migration = next.filter(|(next, _)| *next > version);
        }

        let (version, mut machine) = open_at(context, machine_type, version, migration)?;
        let found = stored_index(&mut *machine);
        if source == Source::Snapshot && found < context.applied {
            return Err(refuse(format!(
                "reports index {found} after it was restored at index {}. `Restorer::finish` must \
                 store its index durably",
                context.applied
            )));
        }
        if found < synced {
            return Err(refuse(format!(
                "reports index {found}, but had synced index {synced}. Either its files were deleted \
                 or replaced, or its `sync` does not make them durable. Put back the files that it had \
                 when it stopped, or {remedy}"
            )));
        }

        if !has_label && source == Source::Store && synced > LogIndex::ZERO {
            tracing::warn!(
                file = %path.display(),
                "a store has no label, so its owner is not checked. That is normal after release 0.3.0"
            );
        }

        if let Some(stores) = stores {
            machine =
                stores.adopt(machine, OpenContext { version, ..context.clone() }, machine_type);
        }

        let replies = ReplyLog::open(dir.clone(), found > context.applied)?;
        Ok((OwnStore { dir, owner, version, is_labelled: false, replies }, machine))
    }

    /// Commits a batch, after which the state has `version`.
    pub fn commit(
        &mut self,
        machine: &mut dyn AnyMachine,
        index: LogIndex,
        version: u32,
    ) -> Result<(), StorageError> {
        let migration = (version > self.version).then_some((version, index));
        self.write_label(migration)?;
        machine.backing().map_or(Ok(()), |backing| backing.commit(index))?;
        if migration.is_none() {
            return Ok(());
        }
        self.version = version;
        self.sync(machine)
    }

    pub fn sync(&mut self, machine: &mut dyn AnyMachine) -> Result<(), StorageError> {
        machine.flush()?;
        self.write_label(None)
    }

    fn write_label(&mut self, migration: Option<Migration>) -> Result<(), StorageError> {
        if self.is_labelled && migration.is_none() {
            return Ok(());
        }
        self.is_labelled = migration.is_none();
        let mut line = format!("{} version {}", self.owner, self.version);
        line.extend(migration.map(|(next, index)| format!(" next {next} at {index}")));
        side_file::set(self.dir.disk(), &self.dir.location().join(LABEL_FILE), Some(&line))
    }
}

fn remedy(group: GroupId) -> &'static str {
    if group == GroupId::ROOT {
        return "replace this member";
    }
    "call `Group::discard_replica`, or `Node::replace_group` with a backup if no other replica works"
}

/// Names the replica. A cluster that is created again has the same IDs, except that of the data
/// directory, which is a secret.
pub(super) fn owner(replica: Replica<'_>) -> String {
    let group = replica.group.0;
    let StoreIdentity { cluster, node, incarnation } = replica.member;
    let directory = crc32(&incarnation.0.to_le_bytes()) >> 8;
    format!("group {group} of cluster {cluster} on member {node} (directory {directory:06x})")
}

fn parse(line: &str) -> Option<(&str, u32, Option<Migration>)> {
    let (owner, rest) = line.split_once(" version ")?;
    match rest.split(' ').collect::<Vec<_>>()[..] {
        [version] => Some((owner, version.parse().ok()?, None)),
        [version, "next", next, "at", index] => {
            let migration = (next.parse().ok()?, LogIndex(index.parse().ok()?));
            Some((owner, version.parse().ok()?, Some(migration)))
        }
        _ => None,
    }
}

fn stored_index(machine: &mut dyn AnyMachine) -> LogIndex {
    machine.backing().map_or(LogIndex::ZERO, |backing| backing.stored_index())
}

/// Opens a store that has `version`, unless it has committed the `migration`. Returns its version too.
fn open_at(
    context: &OpenContext,
    machine_type: &MachineType,
    version: u32,
    migration: Option<Migration>,
) -> Result<(u32, Box<dyn AnyMachine>), StorageError> {
    let newest = migration.map_or(version, |(next, _)| next);
    machine_type.check(context.group, newest).map_err(StorageError::application)?;

    let open =
        |version| (machine_type.open)(&OpenContext { version, ..context.clone() }, Vec::new());
    let Some((next, index)) = migration else { return Ok((version, open(version)?)) };

    // The store may or may not have committed the migration, so try the old version first.
    probe("managed/migration-in-doubt");
    let refusal = match open(version) {
        Ok(mut machine) => {
            if stored_index(&mut *machine) < index {
                return Ok((version, machine));
            }
            StorageError::application("the store has lost a commit when it was closed")
        }
        Err(refusal @ StorageError::Application(_)) => refusal,
        Err(error) => return Err(error),
    };

    let mut machine = open(next)?;
    if stored_index(&mut *machine) < index {
        return Err(refusal);
    }
    machine.flush()?;
    Ok((next, machine))
}
