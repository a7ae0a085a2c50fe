//! Starts a member after it has lost what no peer can supply: a whole file, or both copies of
//! something that it stores twice. It must refuse and change no file, unless it still has every
//! vote and entry.
//!
//! The start uses a copy of the disk. If the cluster can spare the member, a refused copy may then
//! replace its disk.

use super::wrong_data_dirs::contents;
use crate::checkers::invariants::is_corrupted;
use crate::coverage::unrecorded;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::raft::{Checked, LogShape};
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, World};
use quorate_engine::apply::meta::GroupMeta;
use quorate_engine::boot::{boot, init_wal};
use quorate_engine::cluster::state::ROOT_TREE;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::types::{GroupId, StorageError, Term};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::wal::{Wal, WalOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) const COPIES: &str = "/data/member/snap/db.copies";
const PAGE: usize = 4096;
const SECTOR: usize = 512;
/// The size of a WAL batch's head, with which its mirror begins too.
const HEAD: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Store,
    /// The store still has the name that it has during a restore.
    StoreName,
    StoreTail,
    MetaPages,
    Wal,
    /// The WAL is replaced by one without entries, perhaps of another data directory.
    WalContents,
    MemberList,
    /// The store lacks a group whose Raft log has been trimmed.
    Group,
    Catalogue,
    Segment,
    SegmentHeaders,
    BatchHeads,
}

impl Loss {
    const CERTAIN: [Loss; 8] = [
        Loss::StoreName,
        Loss::Store,
        Loss::StoreTail,
        Loss::MetaPages,
        Loss::Wal,
        Loss::WalContents,
        Loss::MemberList,
        Loss::Group,
    ];
    /// The member may have an older checkpoint, or no longer need the segment.
    const POSSIBLE: [Loss; 5] =
        [Loss::Catalogue, Loss::Segment, Loss::SegmentHeaders, Loss::BatchHeads, Loss::BatchHeads];

    fn inflict(self, disk: &MemDisk, rng: &mut Prng) -> Result<(), StorageError> {
        let (shared, wal_dir): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Path::new(WAL_DIR));
        let segment = any(rng, &segments(disk)).expect("the member has a WAL");
        let store = Store::open_to_read(shared.clone(), Path::new(STORE), StoreOptions::default())?;
        let options = WalOptions { segment_bytes: 16 << 10, spare_segments: 1 };
        match self {
            Loss::Store => disk.unlink(Path::new(STORE))?,
            Loss::StoreName => {
                disk.rename(store.path(), &store.path().with_extension("restoring"))?
            }
            Loss::StoreTail => disk.resize(STORE, 2 * PAGE as u64),
            Loss::MetaPages => erase_meta_pages(disk),
            Loss::Wal => Wal::remove(disk, wal_dir)?,
            Loss::WalContents => {
                let mut owner = Wal::owner(disk, wal_dir)?.expect("an intact WAL");
                owner.incarnation.0 ^= 2 * rng.below(2);
                Wal::remove(disk, wal_dir)?;
                let mut wal = Wal::create(shared, wal_dir, owner, options)?;
                let root = GroupMeta::decode(&store.group_metas()[&GroupId::ROOT], store.path())?;
                // Only entries that the store has applied reveal that a log is too short.
                if root.applied > root.installed.0 && rng.chance(2, 3) {
                    init_wal(&mut wal, [GroupId::ROOT], root.installed)?;
                }
            }
            Loss::MemberList | Loss::Catalogue => {
                let is_list = self == Loss::MemberList;
                let mut nodes = store.nodes_of(if is_list { GroupId::ROOT } else { GroupId(0) });
                nodes.retain(|(kind, _)| !is_list || kind.0 == ROOT_TREE);
                match any(rng, &nodes) {
                    Some((_, at)) => disk.flip_bit(STORE, 8 * at + rng.below(8 * PAGE as u64)),
                    // A member that has just joined may have stored no list yet.
                    None => erase_meta_pages(disk),
                }
                if disk.exists(Path::new(COPIES))? {
                    disk.resize(COPIES, 0);
                }
            }
            Loss::Group => {
                let mut wal = Wal::scan_with_damage(shared, wal_dir, options)?.0.open()?;
                init_wal(&mut wal, [GroupId(1_000)], (BOOT_INDEX.next(), Term(1)))?;
            }
            Loss::Segment => disk.unlink(&segment)?,
            Loss::SegmentHeaders => damage_segment_headers(disk, &segment),
            Loss::BatchHeads => damage_batch_heads(disk, &segment, rng),
        }
        disk.sync_dir(wal_dir)?;
        disk.sync_dir(Path::new(STORE).parent().expect("the store is in a directory"))
    }
}

pub(super) fn any<T: Clone>(rng: &mut Prng, from: &[T]) -> Option<T> {
    from.get(rng.below(from.len().max(1) as u64) as usize).cloned()
}

pub(super) fn segments(disk: &MemDisk) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
    disk.files().into_iter().filter(is_segment).collect()
}

pub(super) fn erase_meta_pages(disk: &MemDisk) {
    disk.overwrite(STORE, 0, &[0; 2 * PAGE]);
}

pub(super) fn damage_segment_headers(disk: &MemDisk, segment: &Path) {
    let length = disk.contents(segment).expect("the segment was listed").len() as u64;
    [16, length - 9].into_iter().for_each(|at| disk.flip_bit(segment, 8 * at));
}

/// Damages both heads of a batch that a later one proves to have been synced.
pub(super) fn damage_batch_heads(disk: &MemDisk, segment: &Path, rng: &mut Prng) {
    let file = disk.contents(segment).expect("the segment was listed");
    let mut heads = BTreeMap::<u64, Vec<usize>>::new();
    for at in (0..file.len() - HEAD).step_by(8).filter(|at| file[*at..].starts_with(b"BTCH")) {
        let number = file[at + 8..].first_chunk().expect("a whole head");
        heads.entry(u64::from_le_bytes(*number)).or_default().push(at);
    }
    let Some((_, last)) = heads.pop_last() else { return };
    let is_unreadable = rng.chance(1, 2);
    for at in any(rng, &Vec::from_iter(heads.into_values())).unwrap_or_default() {
        if is_unreadable && at.abs_diff(last[0]) > SECTOR + HEAD {
            disk.make_unreadable(segment, at as u64, 1);
        } else {
            disk.flip_bit(segment, 8 * at as u64 + rng.below(8 * HEAD as u64));
        }
    }
}

fn logs(disk: &MemDisk) -> Result<BTreeMap<GroupId, LogShape>, StorageError> {
    unrecorded(|| LogShape::read_all(Arc::new(disk.fork()), Path::new(WAL_DIR)))
}

/// Returns whether the log `has` keeps the vote and the entries of `had`. Recovery may have
/// restarted it at a snapshot, and moved to that snapshot's term.
fn keeps(has: &LogShape, had: &LogShape) -> bool {
    let promise = |log: &LogShape| (log.hard.term, log.hard.vote);
    (has.hard.term > had.hard.term || promise(has) == promise(had))
        && (has.start.0 > had.start.0 || has.terms == had.terms)
}

fn keeps_all(disk: &MemDisk, had: &BTreeMap<GroupId, LogShape>) -> bool {
    let has = logs(disk).unwrap_or_default();
    had.iter().all(|(group, had)| has.get(group).is_some_and(|has| keeps(has, had)))
}

impl<A: Application> World<A> {
    /// Starts a copy of the member on a full disk, without its spare WAL files. It must say how much
    /// space it needs, and must start with all its entries once it has that much.
    pub fn start_without_space(&self, m: usize) -> Checked {
        let slot = &self.slots[m];
        if slot.live.is_none() || slot.wiped || slot.damaged.is_some() {
            return Ok(());
        }
        let disk = slot.disk.fork();
        let (had, used) = (logs(&disk).expect("an intact WAL"), segments(&disk));
        for spare in disk.files().iter().filter(|it| it.starts_with(WAL_DIR) && !used.contains(it))
        {
            disk.unlink(spare).expect("the copy has no faults");
        }
        let start = |capacity| {
            disk.kill_process();
            disk.set_capacity(Some(capacity));
            let config = self.boot_config(&slot.setup, slot.incarnation, 0);
            boot(Arc::new(disk.clone()), config).err().map(|error| error.to_string())
        };
        disk.sync_dir(Path::new(WAL_DIR)).expect("the copy has no faults");
        let needed = |error: &Option<String>| {
            error.as_ref()?.split_once(" free bytes")?.0.rsplit(' ').next()?.parse::<u64>().ok()
        };
        // After the copy of the newest segment, it may need a new segment of a larger size.
        let (mut errors, mut given) = (vec![start(0)], 0);
        while let Some(bytes) = errors.last().and_then(needed).filter(|it| *it > given) {
            errors.push(start(disk.used_bytes() + bytes));
            given = bytes;
        }
        ensure!(
            errors.last() == Some(&None) && keeps_all(&disk, &had),
            "boot",
            "member {m} fails or loses entries on a full disk, with these starts: {errors:?}"
        );
        Ok(())
    }

    pub fn lose_files(&mut self, m: usize, draw: u64) -> Checked {
        let (slot, rng) = (&self.slots[m], &mut Prng::new(draw));
        if slot.live.is_none() || slot.wiped || slot.damaged.is_some() {
            return Ok(());
        }
        self.report.faults.fired(Fault::LostFiles);
        let loss = any(rng, &[&Loss::CERTAIN[..], &Loss::POSSIBLE].concat()).expect("not empty");
        let disk = slot.disk.fork();
        disk.set_capacity(None);
        let had = logs(&disk).expect("an intact WAL");
        loss.inflict(&disk, rng).expect("the copy has no faults");
        let (before, process) = (contents(&disk), self.processes + 1);
        let config = self.boot_config(&slot.setup, slot.incarnation, process);
        let refusal = boot(Arc::new(disk.clone()), config).err();
        self.note(|| format!("a copy of {m} has lost its {loss:?}, and is refused: {refusal:?}"));
        ensure!(
            (refusal.is_some() || Loss::POSSIBLE.contains(&loss) && keeps_all(&disk, &had))
                && !is_corrupted("loss-unnoticed"),
            "loss-unnoticed",
            "member {m} starts although it has lost its {loss:?}"
        );
        let Some(refusal) = refusal else { return Ok(()) };
        ensure!(
            contents(&disk) == before,
            "refused-dir-changed",
            "member {m} has lost its {loss:?}, and changed its files before it refused: {refusal}"
        );
        self.report.faults.mattered(Fault::LostFiles);
        if rng.chance(1, 3) && self.may_damage(m) {
            self.power_off(m);
            self.slots[m].disk = disk.fork();
            self.slots[m].damaged = Some(Fault::LostFiles);
            self.schedule_restart(m, self.now_us + self.plan.tick_us);
        }
        Ok(())
    }
}
