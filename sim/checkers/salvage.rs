//! Checks `salvage`, which recovers what it can from a damaged data directory. It is run on copies
//! of one disk from before and after the damage, and the results are compared. On the damaged disk
//! it must never return a wrong value, and must list whatever it leaves out.

use super::invariants::is_corrupted;
use super::raft::{Checked, broken, ensure};
use crate::plan::everything;
use crate::world::World;
use crate::world::live_member::{STORE, WAL_DIR};
use bytes::Bytes;
use quorate::kv::mvcc::Loss;
use quorate::kv::types::GroupId;
use quorate::member::restore::{AtDamagedEntry, Missing, salvage};
use quorate_engine::io::{Disk, MemDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

const NO_WAL: &str = "/salvage/no-wal";

/// The value and modification revision of each key of each keyspace.
type Contents = BTreeMap<(GroupId, Bytes), (Bytes, i64)>;

fn salvaged(disk: &MemDisk, wal_dir: &str) -> Result<(Contents, Vec<Missing>), String> {
    let disk: Arc<dyn Disk> = Arc::new(disk.fork());
    disk.create_dir_all(Path::new(NO_WAL)).map_err(|error| error.to_string())?;
    let (paths, scratch) = ((Path::new(STORE), Path::new(wal_dir)), Path::new("/salvage/db"));
    let (source, missing) =
        salvage(&disk, paths, scratch, AtDamagedEntry::Stop).map_err(|error| error.to_string())?;
    let mut contents = Contents::new();
    for (group, view) in source.views() {
        let all = view.range(&everything()).map_err(|error| format!("{error:?}"))?;
        contents
            .extend(all.kvs.into_iter().map(|kv| ((group, kv.key), (kv.value, kv.mod_revision))));
    }
    Ok((contents, missing))
}

/// Returns whether `missing`, the list of losses that `salvage` has reported, explains why `key`
/// was not recovered correctly. `is_absent` is true if the key was not recovered at all, and false
/// if its recovered contents are wrong.
fn is_listed(missing: &[Missing], key: &Bytes, is_absent: bool) -> bool {
    missing.iter().any(|it| match it {
        Missing::Data(_, Loss::Key(lost, _)) => is_absent && lost == key,
        Missing::Data(_, Loss::UncertainKeys(from, to)) => {
            from <= key && to.as_ref().is_none_or(|to| key < to)
        }
        _ => false,
    })
}

impl World {
    /// Checks that `salvage` recovers every key from member `m`'s damaged disk, or reports the key
    /// as lost. `intact` is a copy of that disk from just before it was damaged.
    pub fn check_salvage(&mut self, m: usize, intact: &MemDisk) -> Checked {
        for wal_dir in [NO_WAL, WAL_DIR] {
            // Salvaging even the intact disk fails if the member has not joined yet and so has no
            // data.
            let Ok((whole, _)) = salvaged(intact, wal_dir) else { continue };
            let (mut found, missing) = match salvaged(&self.slots[m].disk, wal_dir) {
                Ok(salvaged) => salvaged,
                Err(error) => return broken!("salvage", format!("member {m}: {error}")),
            };
            if is_corrupted("salvage") {
                found.insert((GroupId::ROOT, Bytes::from("invented")), Default::default());
            }
            // Skip the comparison if `salvage` has replayed the WAL although some data was lost.
            // Log entries that are applied to incomplete data may have different results than they
            // originally had.
            if wal_dir == WAL_DIR && !missing.is_empty() {
                continue;
            }
            let is_partial = missing.iter().any(|it| matches!(it, Missing::Data(..)));
            self.report.coverage.reached(if is_partial { "salvaged-part" } else { "salvaged-all" });
            let keys: BTreeSet<_> = whole.keys().chain(found.keys()).collect();
            for key in keys.into_iter().filter(|key| whole.get(key) != found.get(key)) {
                ensure!(
                    is_listed(&missing, &key.1, !found.contains_key(key)),
                    "salvage",
                    "member {m} with the WAL in {wal_dir}: {key:?} is {:?} instead of {:?}, but \
                     only this is listed as missing: {missing:?}",
                    found.get(key),
                    whole.get(key)
                );
            }
        }
        Ok(())
    }
}
