//! Replays a member's WAL offline, both as a restore does and as `--force-new-cluster` does. Each
//! must apply every entry, stop just before a torn one, and refuse a WAL with a gap or other damage.

use super::Operator;
use super::files::STORE;
use super::refusals::{is_refused, is_usable};
use quorate::api::proto::etcdserverpb::DeleteRangeRequest;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::backup::WalSource;
use quorate::kv::BootConfig;
use quorate::member::{RestoreSource as _, StoreSource};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::boot::force_new_cluster::{Tail, caught_up};
use quorate_engine::boot::{self, Bootstrap};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::types::{GroupId, HardState, Incarnation, LogIndex};
use quorate_storage::wal::{Batch, Record, Wal};
use std::path::Path;
use std::sync::Arc;

const ROOT: GroupId = GroupId::ROOT;
const SECTOR_BYTES: u64 = 512;

fn copy_of(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.fork())
}

/// Returns the disk of a member with the IDs in `config`, which has just begun to join.
pub fn joining_disk(config: &BootConfig) -> MemDisk {
    let (disk, mut config) = (MemDisk::new(1), config.clone());
    (config.bootstrap, config.core.incarnation) = (Bootstrap::Join, Incarnation(2));
    drop(boot::boot(Arc::new(disk.clone()), config).expect("an empty disk can join"));
    disk
}

/// Checks that both replays end at the `expected` index of the root group, or fail with that cause.
/// Only an incomplete write may make the restore warn of one.
pub fn check_replays(
    what: &str,
    disk: &MemDisk,
    config: &BootConfig,
    expected: Result<LogIndex, &str>,
    is_torn: bool,
) -> Checked {
    let wal = WalSource::At(config.wal_path());
    let source = StoreSource::open_with(&copy_of(disk), Path::new(STORE), &wal);
    if let Ok(source) = &source {
        let warnings = source.warnings().unwrap_or_default();
        ensure!(
            warnings.iter().any(|it| it.contains("is incomplete")) == is_torn,
            "operator-state",
            "a restore from {what} has the warnings {warnings:?}"
        );
    }
    let restored = source.map(|it| it.log_position(ROOT).map(|it| it.1));
    let forced = caught_up(copy_of(disk), config.clone(), Tail::Kept)
        .map(|it| it.state.applier.meta(ROOT).map(|it| it.applied));
    for (tool, found) in [
        ("a restore", restored.map_err(|error| error.to_string())),
        ("a forced cluster", forced.map_err(|error| error.to_string())),
    ] {
        let what = format!("{tool} from {what}");
        match expected {
            Err(cause) => is_refused(&what, found.err(), cause)?,
            Ok(index) => {
                is_usable(&what, found.is_ok(), &found)?;
                ensure!(
                    found == Ok(Some(index)),
                    "operator-state",
                    "{what} must end at index {index}, but ends at {found:?}"
                );
            }
        }
    }
    Ok(())
}

impl Operator {
    /// Returns the configuration with which to open a copy of the member's disk.
    pub(super) fn boot_config(&self, host: usize) -> BootConfig {
        let wal_dir = self.wal_dir(host);
        let found =
            boot::whose(&copy_of(&self.disk(host)), Path::new("/data"), Some(Path::new(&wal_dir)));
        let (owner, _) = found.expect("an intact store").expect("the member has run");
        let core = CoreConfig::new(owner.cluster, owner.node, owner.incarnation, 1);
        let mut config = BootConfig::new("/data", core, Bootstrap::Never);
        config.wal_dir = Some(wal_dir.into());
        config.wal.segment_bytes = self.world.plan.segment_bytes;
        config
    }

    pub(super) async fn replay_wals(&self, host: usize) -> Checked {
        // These entries change nothing, and are long enough to have a sector of their own.
        let delete = |channel| async move {
            let key = vec![b'x'; 2 * SECTOR_BYTES as usize].into();
            KvClient::new(channel)
                .delete_range(DeleteRangeRequest { key, ..Default::default() })
                .await
        };
        for _ in 0..2 {
            self.client.retry("delete", &[host], delete).await;
        }
        let (disk, config) = (self.disk(host).fork(), self.boot_config(host));
        let scan = |disk| Wal::scan_with_damage(disk, &config.wal_path(), config.wal);
        let store = StoreSource::open(&copy_of(&disk), Path::new(STORE)).expect("an intact store");
        let (_, stored) = store.log_position(ROOT).expect("a store has the root group");
        let trimmed = disk.fork();
        let (wal, logs) = scan(Arc::new(trimmed.clone())).expect("an intact WAL");
        let (mut wal, log) = (wal.open().expect("an intact WAL"), &logs[&ROOT]);
        if log.last <= stored {
            return Ok(());
        }

        let index = if self.chance(3) { stored.next() } else { log.last };
        let (path, data) = wal.location_of(ROOT, index).expect("the log has the entry");
        let damaged = disk.fork();
        let sector = data.start.next_multiple_of(SECTOR_BYTES);
        if sector + SECTOR_BYTES <= data.end {
            damaged.overwrite(path, sector, &[0; SECTOR_BYTES as usize]);
        } else {
            damaged.flip_bit(path, data.start * 8);
        }
        // The WAL format of cluster version 1 cannot attribute damage to an entry.
        let found = scan(copy_of(&damaged)).map(|it| it.0.damaged_entries()).unwrap_or_default();
        if let Some(entry) = found.iter().find(|it| (it.group, it.index) == (ROOT, index)) {
            let expected = if entry.was_synced { Err(".wal") } else { Ok(index.prev()) };
            check_replays(&format!("{entry:?}"), &damaged, &config, expected, !entry.was_synced)?;
        }

        // Trim the log as later checkpoints would, which leaves the store as an older copy.
        for (index, expected) in [(stored, Ok(log.last)), (stored.next(), Err("are missing"))] {
            if index > log.start.0 {
                let term = wal.read(ROOT, index, index, usize::MAX).expect("an intact WAL")[0].term;
                let hard = HardState { commit: log.hard.commit.max(index), ..log.hard };
                let records = vec![
                    Record::HardState { group: ROOT, hard },
                    Record::Trim { group: ROOT, index, term },
                ];
                wal.write(&Batch { records }).expect("this disk has no faults");
                wal.sync().expect("this disk has no faults");
            }
            let what = format!("a store at {stored} and a WAL that begins after {index}");
            check_replays(&what, &trimmed, &config, expected, false)?;
        }
        Ok(())
    }
}
