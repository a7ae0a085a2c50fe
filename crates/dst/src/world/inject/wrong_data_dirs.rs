//! Starts members on wrong data directories: another cluster's, another member's, and one whose
//! store is older than its WAL. These starts use copies of the disks, so the main run is not
//! disturbed.
//!
//! `older_copy` tests a directory in which both the WAL and the store are older.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::{Checked, LogShape};
use crate::world::live_member::STORE;
use crate::world::{Application, World};
use crate::{broken, ensure};
use quorate_engine::boot::BootError;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_engine::types::{GroupId, NodeId, StorageError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Returns every file with its contents, except the lock file.
pub(super) fn contents(disk: &MemDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let named = |path: PathBuf| Some((path.clone(), disk.contents(&path)?));
    disk.files().into_iter().filter(|path| !path.ends_with("lock")).filter_map(named).collect()
}

/// Returns the files that differ between `before` and `after`.
fn changed_files(before: &[(PathBuf, Vec<u8>)], after: &[(PathBuf, Vec<u8>)]) -> Vec<PathBuf> {
    let differs = |file: &&(PathBuf, Vec<u8>)| !before.contains(file) || !after.contains(file);
    before.iter().chain(after).filter(differs).map(|file| file.0.clone()).collect()
}

impl<A: Application> World<A> {
    /// Starts the member on another cluster's data directory. It must refuse, name both cluster
    /// IDs, and leave the directory unchanged.
    pub(super) fn other_clusters_directory(&mut self, m: usize) -> Checked {
        self.report.faults.fired(Fault::OtherClusterDir);
        let node = self.slots[m].node;
        let Some(foreign) = self.start_foreign(m, Fault::OtherClusterDir)? else { return Ok(()) };
        let disk = foreign.disk.fork();
        let before = contents(&disk);
        let slot = &self.slots[m];
        let process = self.processes + 1;
        let booted = self.boot_apart(&slot.setup, slot.incarnation, &disk, process);
        let (ours, theirs) = (slot.setup.cluster, foreign.setup.cluster);
        match booted {
            Err(error @ BootError::OtherCluster { expected, found, .. })
                if (expected, found) == (ours, theirs) =>
            {
                let text = match is_corrupted("cluster-id-untold") {
                    true => String::new(),
                    false => error.to_string(),
                };
                ensure!(
                    text.contains(&ours.to_string()) && text.contains(&theirs.to_string()),
                    "cluster-id-untold",
                    "member {m} refused a data directory of cluster {theirs} without naming both \
                     cluster IDs: {text}"
                );
            }
            Err(error) => return broken!("other-cluster-dir", format!("member {m}: {error}")),
            Ok(_) => {
                return broken!(
                    "other-cluster-dir",
                    format!(
                        "member {m} ({node}) of cluster {ours} started on a data directory of \
                         cluster {theirs}"
                    ),
                );
            }
        }
        if is_corrupted("refused-dir-changed") {
            disk.overwrite(STORE, 0, b"mine");
        }
        ensure!(
            contents(&disk) == before,
            "refused-dir-changed",
            "member {m} changed the data directory of cluster {theirs} that it refused"
        );
        // Also test the reverse: start the other cluster's member on this member's data directory.
        let own = self.slots[m].disk.fork();
        if own.contents(STORE).is_none() || self.slots[m].damaged.is_some() {
            // Skip the reverse test if this member's data directory is still empty or is damaged. A
            // start on a damaged directory would fail before it checks the cluster ID.
            return Ok(());
        }
        let before = contents(&own);
        let booted = self.boot_apart(&foreign.setup, foreign.incarnation, &own, process);
        let verdict = booted.map(|_| "starts".to_owned());
        ensure!(
            matches!(verdict, Err(BootError::OtherCluster { .. })),
            "other-cluster-dir",
            "a member of cluster {theirs} was not refused for its cluster ID on the data \
             directory of member {m} of cluster {ours}: {verdict:?}"
        );
        let after = contents(&own);
        ensure!(
            after == before,
            "refused-dir-changed",
            "a member of cluster {theirs} changed the data directory of member {m}: {:?}",
            changed_files(&before, &after)
        );
        self.report.faults.mattered(Fault::OtherClusterDir);
        Ok(())
    }

    /// Starts the member on the data directory of another member of its cluster, which it must
    /// refuse.
    pub(super) fn other_members_directory(&mut self, m: usize, other: usize) -> Checked {
        let unfit = self.slots[other].wiped || self.slots[other].damaged.is_some();
        if m == other || unfit || self.slots[m].wiped {
            return Ok(());
        }
        if self.slots[other].disk.fork().contents(STORE).is_none() {
            // The directory's creation was interrupted, so it belongs to no member yet.
            return Ok(());
        }
        self.report.faults.fired(Fault::OtherMemberDir);
        let disk = self.slots[other].disk.fork();
        let before = contents(&disk);
        let slot = &self.slots[m];
        let process = self.processes + 1;
        let booted = self.boot_apart(&slot.setup, slot.incarnation, &disk, process);
        let (ours, theirs) = (slot.node, self.slots[other].node);
        ensure!(
            matches!(
                booted,
                Err(BootError::OtherMember { expected, found, .. })
                    if (expected, found) == (ours, theirs)
            ),
            "other-member-dir",
            "member {m} ({ours}) was not refused for its member ID on the data directory of \
             member {other} ({theirs}): {:?}",
            booted.err()
        );
        ensure!(
            contents(&disk) == before,
            "refused-dir-changed",
            "member {m} changed the data directory of member {other}"
        );
        self.report.faults.mattered(Fault::OtherMemberDir);
        Ok(())
    }

    /// Starts the member with an older copy of its store and its current WAL. It must either
    /// recover fully, if the WAL has everything that the old store lacks, or refuse to start.
    pub(super) fn older_store(&mut self, m: usize) -> Checked {
        if self.slots[m].wiped || self.slots[m].damaged.is_some() {
            return Ok(());
        }
        let now = self.slots[m].disk.fork();
        let Some(older) = self.chaos.older.insert(m, now.fork()) else { return Ok(()) };
        let Some(bytes) = older.contents(STORE) else { return Ok(()) };
        if now.contents(STORE).as_ref() == Some(&bytes) {
            return Ok(());
        }
        self.report.faults.fired(Fault::OlderStore);
        // On a full disk, a larger old file could take the space that a start needs.
        now.set_capacity(None);
        let process = self.processes + 1;
        let slot = &self.slots[m];
        let whole = self.boot_apart(&slot.setup, slot.incarnation, &now.fork(), process);
        if put_back(&now, &bytes).is_err() {
            return Ok(());
        }
        let mixed = self.boot_apart(&slot.setup, slot.incarnation, &now, process);
        match (whole, mixed) {
            (Ok((live, whole)), Ok((older, mixed))) => {
                let catalogue = &live.root().catalogue;
                // `whole` is the state after starting from the current store, and `mixed` the state
                // after starting from the old copy. Their Raft logs must match, with three
                // exceptions.
                //
                // The first exception (`gone`) is a group that is in the old store, but has since
                // been destroyed and has no log in the WAL. If the old store was copied just after
                // the group's creation, the member still starts: it assumes that it crashed before
                // it wrote the group's first WAL record. The group then starts in its initial
                // state, and is destroyed again when the member replays the root group's log.
                let (gone, there) = mixed.iter().partition::<BTreeMap<_, _>, _>(|(g, _)| {
                    catalogue.is_destroyed(**g) && !whole.contains_key(g)
                });
                // Returns whether a Raft log has no entries and no vote, as it is right after its
                // group was created or installed from a snapshot.
                let is_untouched =
                    |log: &&LogShape| log.terms.is_empty() && log.hard.vote.is_none();
                let ends = |logs: BTreeMap<&GroupId, &LogShape>| {
                    let end = |(g, log): (&GroupId, &LogShape)| {
                        (*g, log.last(), log.hard.term, log.hard.vote)
                    };
                    logs.into_iter().map(end).collect::<Vec<_>>()
                };
                // The second exception is a group that was installing a Raft snapshot, which the
                // current store has but the WAL has not recorded yet. Started from the old store,
                // the group has its log from before the snapshot. Started from the current store,
                // it has an empty log and knows only the snapshot's term. Both states are valid,
                // because a member acknowledges nothing until its WAL has recorded the snapshot.
                let fetched = |group: &GroupId, old: &LogShape| {
                    whole.get(group).is_some_and(|own| {
                        let promised = |log: &LogShape| (log.hard.term, log.hard.vote);
                        let follows = own.hard.term > old.hard.term
                            && promised(own) == (own.start.1, NodeId::NONE);
                        own.terms.is_empty()
                            && own.start.0 > old.last()
                            && (promised(own) == promised(old) || follows)
                    })
                };
                let (before, there): (BTreeMap<_, _>, BTreeMap<_, _>) =
                    there.into_iter().partition(|(group, log)| fetched(group, log));
                // The third exception is a group that was created after the store was copied, and
                // has not been used yet. The start from the old store (`mixed`) may lack it,
                // because replaying the root group's log will create it again.
                let is_recreated = |group: &GroupId, own: &LogShape| {
                    !mixed.contains_key(group) && is_untouched(&own)
                };
                let own = whole.iter().filter(|(group, own)| {
                    !before.contains_key(group) && !is_recreated(group, own)
                });
                let (there, own) = (ends(there), ends(own.collect()));
                ensure!(
                    there == own && gone.values().all(is_untouched),
                    "older-store",
                    "member {m} recovered {there:?} and the destroyed groups {:?} from an older \
                     store file, but {own:?} from its current one",
                    ends(gone)
                );
                // Count the fault as having had an effect only if the old store was at a different
                // checkpoint than the current one. Only then did the member have to make up the
                // difference from its WAL.
                if older.applier().store().checkpoint() != live.applier().store().checkpoint() {
                    self.report.faults.mattered(Fault::OlderStore);
                }
            }
            // Refusing to start is correct if the WAL can no longer bring the old store up to date,
            // because entries were trimmed or a group was destroyed.
            (_, Err(BootError::Gap { .. } | BootError::GroupMissing { .. })) => {
                self.report.faults.mattered(Fault::OlderStore);
            }
            // The member cannot start even with its current store file, so the old store file is
            // not the cause of any failure.
            (Err(_), _) => {}
            (Ok(_), Err(error)) => {
                return broken!(
                    "older-store",
                    format!("member {m} failed to start with an older store file: {error}")
                );
            }
        }
        Ok(())
    }
}

fn put_back(disk: &MemDisk, bytes: &[u8]) -> Result<(), StorageError> {
    let path = Path::new(STORE);
    disk.unlink(path)?;
    let file = disk.open(path, OpenMode::CreateNew)?;
    file.write_at(&[bytes], 0)?;
    file.sync_data()?;
    disk.sync_dir(path.parent().expect("the store is in a directory"))
}
