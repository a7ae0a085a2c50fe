//! Tests restoring a new cluster from one surviving member, as after the permanent loss of a
//! majority of disks. The new cluster runs as a `SideCluster`, from copies of the survivor's disk.
//! It has a new cluster ID but the old addresses, and members of the old cluster are still running.
//!
//! The new cluster must elect leaders within ten election timeouts, hold exactly what was committed
//! up to its last revision, and accept writes. Old and new members must refuse each other in both
//! directions, report both cluster IDs, and change no state. New members must refuse the old
//! cluster's data directories.

use super::separate_cluster::{put, write};
use crate::checkers::invariants::is_corrupted;
use crate::plan::{Plan, everything};
use crate::world::World;
use crate::world::methods::*;
use crate::world::separate_cluster::SideCluster;
use quorate::backup;
use quorate::backup::{Contents, SnapshotWriter};
use quorate::kv::types::command::AlarmKind;
use quorate::kv::types::{GroupId, Incarnation, Member, NodeId, Phase, StorageError};
use quorate::kv::{Applier, BootConfig};
use quorate::member::{RestoreConfig, RestoreError, RestoreSource, StoreSource, restore};
use quorate_dst::faults::Fault;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::checks::handshake::check_clusters_refuse_each_other;
use quorate_dst::world::live_member::{MemberSetup, Origin, STORE};
use quorate_dst::{broken, ensure};
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::{BootError, Bootstrap, force_new_cluster};
use quorate_engine::cluster::membership::{cluster_id, member_id};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk, OpenMode, OverlayDisk};
use quorate_raft::types::prng::Prng;
use quorate_storage::wal::WalOptions;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

const BACKUP: &str = "/backup/db";
pub(super) const SNAPSHOT: &str = "/backup/snapshot";

fn shared(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Where the new cluster's state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    /// A snapshot made from the surviving member's data directory, including its WAL.
    Directory,
    /// The surviving member's store file (`snap/db`), read in place.
    Store,
    /// A copy of `snap/db`, made page by page while the member kept writing.
    LiveCopy,
}

#[easy_ext::ext(RestoredClusterExt)]
pub(crate) impl World {
    fn restore_side_cluster(&mut self, survivor: usize, draw: u64) -> Checked {
        let slot = &self.slots[survivor];
        let unfit = slot.wiped || slot.damaged.is_some() || slot.disk.is_off();
        if unfit || slot.process == 0 {
            return Ok(());
        }
        self.report.faults.fired(Fault::Restored);
        let mut draws = Prng::stream(draw, "restored");
        let from = [From::Directory, From::Store, From::LiveCopy][draws.below(3) as usize];
        let lost = self.slots[survivor].disk.fork();
        let source = match self.source(survivor, &lost, from) {
            Ok(Some(source)) => source,
            Ok(None) => return Ok(()),
            Err(error) => {
                return broken!(
                    "restore",
                    format!("cannot read the {from:?} backup of member {survivor}: {error}")
                );
            }
        };
        let n = self.plan.members;
        let urls: Vec<Vec<String>> =
            self.slots[..n].iter().map(|s| s.setup.peer_urls.clone()).collect();
        let members: Vec<(NodeId, Vec<String>)> =
            urls.iter().map(|urls| (member_id(urls, "restored", None), urls.clone())).collect();
        let cluster = cluster_id(members.iter().map(|member| member.0));

        let mut setups = Vec::new();

        let mut ends: Vec<(GroupId, i64)> = Vec::new();
        for (node, peer_urls) in &members {
            let disk = MemDisk::new(draws.next_u64());
            let incarnation = Incarnation(draws.next_u64() | 1);
            let setup = MemberSetup {
                binary: Default::default(),
                cluster,
                node: *node,
                peer_urls: peer_urls.clone(),
                origin: Origin::New { members: members.clone() },
            };
            let config = restore_config(&self.app.plan, &setup, incarnation);
            match restore_maybe_crashing(
                &disk,
                &|| opened(&source.0, source.1),
                &config,
                &mut draws,
            ) {
                Ok(Some(end)) => ends = end,
                Ok(None) => {}
                Err(error) => return broken!("restore", format!("{from:?}: {error}")),
            }
            setups.push((setup, incarnation, disk));
        }
        let mut side_cluster =
            SideCluster::beside(&self.app.plan, Default::default(), setups.clone(), |_| {})?;
        let groups: Vec<GroupId> = (1..=self.plan.groups).map(GroupId).collect();
        self.check_restored_content(&side_cluster, &groups, &ends, from)?;
        side_cluster.elect_leaders()?;
        for &group in &groups {
            // A suspended keyspace is still suspended after the restore.
            let phase = side_cluster.live(0).root().catalogue.phase(group);
            // As in etcd, a NOSPACE alarm survives a restore, and blocks puts until it is disarmed.
            let alarms =
                side_cluster.live(0).view(group).map(|view| view.alarms(Some(AlarmKind::NoSpace)));
            let has_alarm = alarms.is_some_and(|alarms| !alarms.is_empty());
            let answer = write(&mut side_cluster, 0, group, put("restored", b"and alive"))?;
            ensure!(
                answer.is_ok() == (phase == Phase::Serving && !has_alarm)
                    && !is_corrupted("restore-no-service"),
                "restore-no-service",
                "group {group} of the restored cluster is in phase {phase:?}, but a put returned \
                 {answer:?}"
            );
        }
        self.report.trace.word(side_cluster.live(0).fingerprint());
        self.check_clusters_refuse(&side_cluster)?;
        super::diverged_replicas::check(&mut side_cluster)?;
        for (setup, incarnation, _) in &setups {
            let process = self.processes + 1;
            let booted = self.boot_apart(setup, *incarnation, &lost.fork(), process);
            ensure!(
                matches!(booted, Err(BootError::OtherCluster { .. })),
                "other-cluster-dir",
                "a member of restored cluster {cluster} was not refused on a data directory of \
                 the original cluster"
            );
        }
        self.report.faults.mattered(Fault::Restored);
        Ok(())
    }

    /// Prepares the source of the restore, as a disk and the path of a snapshot or store on it.
    /// Returns `None` if there is no usable copy.
    fn source(
        &self,
        m: usize,
        lost: &MemDisk,
        from: From,
    ) -> Result<Option<(MemDisk, &'static str)>, String> {
        let slot = &self.slots[m];
        match from {
            From::Store => Ok(Some((lost.clone(), STORE))),
            From::Directory => {
                let backup = snapshot(&self.app.plan, &slot.setup, slot.incarnation, lost)?;
                Ok(Some((backup, SNAPSHOT)))
            }
            From::LiveCopy => {
                // Imitate a copy of the store file that was made while the member kept writing. The
                // first half comes from an earlier version of the file, and the rest from the
                // current version.
                let Some(now) = slot.disk.contents(STORE) else { return Ok(None) };
                let mut copy = now.clone();
                if let Some(old) = self.chaos.older.get(&m).and_then(|disk| disk.contents(STORE)) {
                    let half = (now.len() / 2).min(old.len()) / 4096 * 4096;
                    copy[..half].copy_from_slice(&old[..half]);
                }
                let backup = MemDisk::new(1);
                let disk = shared(&backup);
                let copied = || -> Result<(), StorageError> {
                    disk.create_dir_all(Path::new("/backup"))?;
                    let file = disk.open(Path::new(BACKUP), OpenMode::CreateNew)?;
                    file.write_at(&[&copy], 0)?;
                    file.sync_data()?;
                    disk.sync_dir(Path::new("/backup"))
                };
                copied().map_err(|error| error.to_string())?;
                // This copy mixes two versions of the store file, so the restore may refuse it as
                // damaged. If the restore accepts it, the later checks require its contents to be
                // consistent.
                match StoreSource::open(&disk, Path::new(BACKUP)) {
                    Ok(_) => Ok(Some((backup, BACKUP))),
                    Err(RestoreError::SourceDamaged { .. }) => Ok(None),
                    Err(error) => Err(error.to_string()),
                }
            }
        }
    }

    /// Checks that each restored member has exactly the data that was committed at its last
    /// revision.
    fn check_restored_content(
        &self,
        side_cluster: &SideCluster,
        groups: &[GroupId],
        ends: &[(GroupId, i64)],
        from: From,
    ) -> Checked {
        let everything = everything();
        for m in 0..side_cluster.world.slots.len() {
            for &group in groups {
                let model = self.app.history.model(group);
                let found = match side_cluster.live(m).contents(group, &everything) {
                    Ok(found) => found,
                    Err(error) => {
                        return broken!(
                            "restore",
                            format!("the first read from a restored member failed: {error}")
                        );
                    }
                };
                let revision = found.1 + i64::from(is_corrupted("restored-content"));
                // The model has only the entries that some member has applied. A restore from the
                // whole data directory may be ahead of the model, because the WAL can hold further
                // committed entries. A restore from the store file alone must not be ahead.
                let ahead = revision > model.revision();
                ensure!(
                    !ahead || from == From::Directory,
                    "restored-content",
                    "restore from {from:?}: group {group} is at revision {revision}, but the \
                     committed revision was {}",
                    model.revision()
                );
                ensure!(
                    ends.is_empty() || ends.contains(&(group, revision)),
                    "restored-content",
                    "restore from {from:?}: group {group} is at revision {revision}, but the \
                     restore reported {ends:?}"
                );
                if revision >= model.compacted() && !ahead {
                    let expected = model.range_at(&everything, revision);
                    ensure!(
                        found.0 == expected,
                        "restored-content",
                        "restore from {from:?}: member {m} group {group} at revision {revision} \
                         has the wrong keys{}",
                        contrast(("found", &found.0), ("expected", &expected))
                    );
                }
                ensure!(
                    side_cluster.live(m).hash_kv(group) == side_cluster.live(0).hash_kv(group)
                        && side_cluster.live(m).leases(group) == side_cluster.live(0).leases(group),
                    "restored-content",
                    "restore from {from:?}: members 0 and {m} of the restored cluster differ in \
                     group {group}"
                );
            }
        }
        Ok(())
    }

    /// Checks that the old members and the restored members refuse each other.
    fn check_clusters_refuse(&mut self, side_cluster: &SideCluster) -> Checked {
        for m in 0..self.slots.len() {
            let Some(old) = self.slots[m].live.as_ref() else { continue };
            for n in 0..side_cluster.world.slots.len() {
                if let Err(why) = check_clusters_refuse_each_other(old, side_cluster.live(n)) {
                    return broken!(
                        "foreign-heard",
                        format!(
                            "member {m} of the original cluster and member {n} of the restored \
                             cluster: {why}"
                        ),
                    );
                }
            }
        }
        Ok(())
    }
}

/// Makes a backup snapshot from the data directory on the disk `directory`, and returns a new disk
/// that holds it. The snapshot also reflects the committed entries that are only in the WAL.
fn snapshot(
    plan: &Plan,
    setup: &MemberSetup,
    incarnation: Incarnation,
    directory: &MemDisk,
) -> Result<MemDisk, String> {
    let core = CoreConfig::new(setup.cluster, setup.node, incarnation, 1);
    let mut config = BootConfig::new("/data", core, Bootstrap::Never);
    config.wal = WalOptions { segment_bytes: plan.segment_bytes, spare_segments: 2 };
    config.chunk_bytes = plan.snapshot_chunk_bytes;

    // As in the restore commands, an overlay takes the recovery's writes, so the disk may be full.
    let overlay = Arc::new(OverlayDisk::new(shared(directory)));
    let survivor = force_new_cluster::caught_up(overlay, config, Tail::Committed)
        .map_err(|error| error.to_string())?;
    save(&survivor.state.applier).map_err(|error| error.to_string())
}

/// Returns a disk with a snapshot of the applier's state.
pub(super) fn save(applier: &Applier) -> Result<MemDisk, StorageError> {
    let backup = MemDisk::new(1);
    let disk = shared(&backup);
    disk.create_dir_all(Path::new("/backup"))?;
    SnapshotWriter::new(Contents::from_applier(applier)).write_file(&*disk, Path::new(SNAPSHOT))?;
    Ok(backup)
}

/// Returns the restore configuration for an initial member.
pub(super) fn restore_config(
    plan: &Plan,
    setup: &MemberSetup,
    incarnation: Incarnation,
) -> RestoreConfig {
    let Origin::New { members } = &setup.origin else {
        unreachable!("only initial members are restored")
    };
    let row = |(id, peer_urls): &(NodeId, Vec<String>)| Member {
        id: *id,
        peer_urls: peer_urls.clone(),
        ..Member::default()
    };
    let rows = members.iter().map(row).collect();
    let mut config = RestoreConfig::new("/data", rows, setup.node, incarnation);
    config.cluster = setup.cluster;
    // The default skip is proposed by the server's frontend, which only the `servers` tier has.
    config.skip_revisions = Some(0);
    config.wal = WalOptions { segment_bytes: plan.segment_bytes, spare_segments: 2 };
    config
}

/// Opens the source of a restore. Each attempt opens it again.
pub(super) type Open<'a> = &'a dyn Fn() -> Result<Box<dyn RestoreSource>, RestoreError>;

pub(super) fn opened(disk: &MemDisk, path: &str) -> Result<Box<dyn RestoreSource>, RestoreError> {
    let state = backup::open(&shared(disk), Path::new(path))?;
    state.verify_checksum()?;
    Ok(Box::new(state))
}

/// Restores into `disk`, and returns each group's revision. In half of the cases, the power fails
/// at a random point and the restore is run again. Returns `None` if that second attempt finds that
/// the first had already completed.
pub(super) fn restore_maybe_crashing(
    disk: &MemDisk,
    source: Open<'_>,
    config: &RestoreConfig,
    draws: &mut Prng,
) -> Result<Option<Vec<(GroupId, i64)>>, String> {
    let attempt = || {
        let done = restore(&shared(disk), &mut *source()?, config)?;
        Ok::<_, RestoreError>(done.revisions)
    };
    if draws.chance(1, 2) {
        return attempt().map(Some).map_err(|error| error.to_string());
    }
    disk.set_crash_after(1 + draws.below(60));
    let first = attempt();
    disk.clear_crash_after();
    disk.crash();
    match attempt() {
        Ok(end) => Ok(Some(end)),
        Err(RestoreError::Exists { .. }) => Ok(None),
        Err(error) => Err(format!("{error}; the interrupted first attempt returned {first:?}")),
    }
}
