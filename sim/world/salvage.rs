//! Checks `salvage`, which recovers what it can from a damaged data directory. It is run on copies
//! of one disk from before and after the damage, and the results are compared. On the damaged disk
//! it must never return a wrong value, and must list whatever it leaves out.

use crate::checkers::invariants::is_corrupted;
use crate::plan::everything;
use crate::world::World;
use crate::world::methods::*;
use bytes::Bytes;
use quorate::backup::Image;
use quorate::kv::mvcc::{BY_REV, KeyspaceView, Loss};
use quorate::kv::types::GroupId;
use quorate::member::restore::{AtDamagedEntry, Missing, SalvagePaths, salvage, salvage_all};
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::{STORE, WAL_DIR};
use quorate_dst::{broken, ensure};
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::{Store, StoreOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const NO_WAL: &str = "/salvage/no-wal";

/// The value and modification revision of each key of each keyspace.
type Contents = BTreeMap<(GroupId, Bytes), (Bytes, i64)>;

fn salvaged(
    disk: &MemDisk,
    wal_dir: &str,
    at_damage: AtDamagedEntry,
) -> Result<(Contents, Vec<Missing>), String> {
    let disk: Arc<dyn Disk> = Arc::new(disk.fork());
    disk.create_dir_all(Path::new(NO_WAL)).map_err(|error| error.to_string())?;
    let (paths, scratch) = ((Path::new(STORE), Path::new(wal_dir)), Path::new("/salvage/db"));
    let (source, missing) =
        salvage(&disk, paths, scratch, at_damage).map_err(|error| error.to_string())?;
    Ok((contents(source.views())?, missing))
}

/// Returns a copy of `intact` that has lost a third of its keyspaces' pages, and the second copies
/// of pages. No member could repair that much.
fn ruined(intact: &MemDisk, rng: &mut Prng) -> MemDisk {
    let (disk, path) = (intact.fork(), Path::new(STORE));
    let store = Store::open_to_read(Arc::new(intact.fork()), path, StoreOptions::default());
    let store = store.expect("the store was salvaged before");
    for (_, at) in store.group_metas().keys().flat_map(|group| store.nodes_of(*group)) {
        if rng.chance(1, 3) {
            disk.overwrite(STORE, at, &[0; 512]);
        }
    }
    if disk.contents(path.with_extension("copies")).is_some() {
        disk.resize(path.with_extension("copies"), 0);
    }
    disk
}

/// Flips a bit wherever the WAL has `bytes`.
fn damage_in_wal(disk: &MemDisk, bytes: &[u8]) {
    for path in disk.files().into_iter().filter(|it| it.starts_with(WAL_DIR)) {
        let file = disk.contents(&path).unwrap_or_default();
        for (at, _) in file.windows(bytes.len()).enumerate().filter(|it| it.1 == bytes) {
            disk.flip_bit(&path, 8 * at as u64);
        }
    }
}

/// Checks that `salvage` refuses a mistyped WAL directory, and the WAL on the disk of a `peer`.
fn check_refusals(own: &MemDisk, peer: &MemDisk) -> Checked {
    let (mixed, store) = (peer.fork(), own.contents(STORE).expect("a member has a store"));
    mixed.resize(STORE, store.len() as u64);
    mixed.overwrite(STORE, 0, &store);
    for (disk, wal_dir, cause) in
        [(own, "/mistyped", "there is no directory"), (&mixed, WAL_DIR, "does not belong to")]
    {
        let error = salvaged(disk, wal_dir, AtDamagedEntry::Stop).err();
        ensure!(
            error.as_ref().is_some_and(|it| it.contains(cause)),
            "salvage",
            "salvaging must fail with {cause:?}, but its error is {error:?}"
        );
    }
    Ok(())
}

/// Salvages copies of `disks` together.
fn salvaged_together(disks: &[MemDisk]) -> Result<(Contents, Vec<Missing>), Box<dyn Error>> {
    let (all, mut paths): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new(0)), Vec::new());
    for (at, disk) in disks.iter().enumerate() {
        let moved = |path: &Path| PathBuf::from(format!("/{at}{}", path.display()));
        for path in disk.files() {
            all.create_dir_all(&moved(path.parent().expect("a file is in a directory")))?;
            let bytes = disk.contents(&path).unwrap_or_default();
            all.open(&moved(&path), OpenMode::CreateNew)?.write_at(&[&bytes], 0)?;
        }
        let [store, wal_dir, scratch] = [STORE, WAL_DIR, "/scratch"].map(|it| moved(it.as_ref()));
        paths.push(SalvagePaths { store, wal_dir, scratch });
    }
    let salvaged = salvage_all(&all, &paths, AtDamagedEntry::Stop)?;
    let (_, origins) = Image::newest_of(&salvaged.sources)?;
    let view = |(&group, &at): (&GroupId, &usize)| Some((group, salvaged.sources[at].view(group)?));
    Ok((contents(origins.iter().filter_map(view))?, salvaged.missing(&origins)))
}

fn contents(views: impl Iterator<Item = (GroupId, KeyspaceView)>) -> Result<Contents, String> {
    let mut contents = Contents::new();
    for (group, view) in views {
        let all = view.range(&everything()).map_err(|error| format!("{error:?}"))?;
        contents
            .extend(all.kvs.into_iter().map(|kv| ((group, kv.key), (kv.value, kv.mod_revision))));
    }
    Ok(contents)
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

#[easy_ext::ext(SalvageExt)]
pub(crate) impl World {
    /// Damages different parts of the group's history on `disks`, which are copies, and checks that
    /// salvaging them together loses no key. `revisions` has one revision for each disk, and the
    /// first two must be several leaves apart.
    fn check_combined_salvage(
        &mut self,
        group: GroupId,
        disks: &[MemDisk],
        revisions: &[i64],
    ) -> Checked {
        check_refusals(&disks[0], &disks[1])?;
        let compare = || {
            let (whole, _) = salvaged_together(disks)?;
            for (disk, revision) in disks.iter().zip(revisions) {
                let (path, options) = (Path::new(STORE), StoreOptions::default());
                let store = Store::open_to_read(Arc::new(disk.clone()), path, options)?;
                let leaf = store.path_to(group, BY_REV, &revision.to_be_bytes()).pop();
                disk.overwrite(STORE, leaf.expect("the group has a history"), &[0; 512]);
            }
            let (found, missing) = salvaged_together(disks)?;
            Ok::<_, Box<dyn Error>>((found == whole, missing))
        };
        let result = compare();
        ensure!(
            matches!(result, Ok((true, _))),
            "salvage",
            "the members together do not yield every key: {result:?}"
        );
        self.report.coverage.reached("salvaged-together");
        Ok(())
    }

    /// Writes keys that no checkpoint has, and damages one of their entries in copies of two disks.
    /// Each disk alone must yield exactly what its policy promises, and both together every key.
    fn check_salvage_of_entries(&mut self, group: GroupId) -> Checked {
        self.settle()?;
        let members = self.range_sources(group);
        let [m, peer, ..] = members[..] else { return Ok(()) };
        self.save_replicas(group, &members)?;
        let keys = [0, 1, 2, 3].map(|n| Bytes::from(format!("unsaved/{n}")));
        for it in [m, peer] {
            self.slots[it].checkpoint_stalled_until_us = self.now_us + 4 * self.plan.election_us();
        }
        keys.iter().try_for_each(|key| self.put_and_wait(group, key.clone()))?;
        self.run_until(self.now_us + self.plan.tick_us)?;
        let disks = [m, peer].map(|it| self.slots[it].disk.fork());
        [m, peer].into_iter().for_each(|it| self.slots[it].checkpoint_stalled_until_us = 0);
        let found = |result: Result<(Contents, Vec<Missing>), String>| {
            let (contents, missing) = result?;
            let lists_entries = missing.iter().any(|it| matches!(it, Missing::Entries(..)));
            Ok::<_, String>((
                keys.clone().map(|key| contents.contains_key(&(group, key))),
                lists_entries,
            ))
        };
        let is_only_in_wal = |disk: &MemDisk| {
            let [without, with] =
                [NO_WAL, WAL_DIR].map(|dir| found(salvaged(disk, dir, AtDamagedEntry::Stop)));
            without.is_ok_and(|it| it.0 == [false; 4]) && with == Ok(([true; 4], false))
        };
        if !disks.iter().all(is_only_in_wal) {
            return Ok(());
        }
        disks.iter().zip(&keys[1..]).for_each(|(disk, key)| damage_in_wal(disk, key));
        let results = [
            found(salvaged(&disks[0], WAL_DIR, AtDamagedEntry::Stop)),
            found(salvaged(&disks[0], WAL_DIR, AtDamagedEntry::Skip)),
            found(salvaged_together(&disks).map_err(|error| error.to_string())),
        ];
        let expected = [
            Ok(([true, false, false, false], true)),
            Ok(([true, false, true, true], true)),
            Ok(([true; 4], false)),
        ];
        ensure!(
            results == expected,
            "salvage",
            "member {m} has lost the second of four puts. Stopping there, skipping it and adding \
             member {peer} must yield these keys and report lost entries thus: {expected:?}, but \
             yield {results:?}"
        );
        Ok(())
    }

    /// Checks that `salvage` recovers every key from member `m`'s damaged disk, or reports the key
    /// as lost. `intact` is a copy of that disk from just before it was damaged.
    fn check_salvage(&mut self, m: usize, intact: &MemDisk) -> Checked {
        let rng = &mut Prng::stream(self.now_us, "salvage");
        let at_damage = if rng.chance(1, 2) { AtDamagedEntry::Stop } else { AtDamagedEntry::Skip };
        for wal_dir in [NO_WAL, WAL_DIR] {
            // Salvaging even the intact disk fails if the member has not joined yet and so has no
            // data.
            let Ok((whole, _)) = salvaged(intact, wal_dir, at_damage) else { continue };
            let disk =
                if rng.chance(1, 2) { ruined(intact, rng) } else { self.slots[m].disk.clone() };
            let (mut found, missing) = match salvaged(&disk, wal_dir, at_damage) {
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
