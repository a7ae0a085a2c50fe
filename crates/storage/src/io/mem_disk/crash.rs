//! Computes the contents of a `MemDisk` after a power failure.
//!
//! Each sector ends up with one of the versions it has had since the last sync, or torn between two
//! consecutive versions. It never holds a later write without the earlier writes to that sector,
//! because the page cache never held such a version. Sectors are independent of each other, of the
//! file's length, and of the directories. Changes to a file's length survive in order up to some
//! point, as on a journaling file system.

use super::image::Image;
use super::{DirChange, DirOp, Inode, Pending, State};
use crate::io::disk::SECTOR_BYTES;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Which of the unsynced changes survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashMode {
    /// All changes survive, as if the cache had just been flushed.
    All,
    /// No unsynced change survives.
    None,
    /// The changes up to a random point survive.
    Prefix,
    /// The changes after a random point survive, and the earlier ones are lost.
    Reverse,
    /// Each change survives or is lost independently.
    Random,
    /// Only the last change survives.
    LastOnly,
    /// File lengths and names survive, but contents do not.
    MetadataOnly,
    /// Contents survive, but file lengths and names do not.
    DataOnly,
}

impl CrashMode {
    /// All crash modes.
    pub const ALL: [CrashMode; 8] = [
        CrashMode::All,
        CrashMode::None,
        CrashMode::Prefix,
        CrashMode::Reverse,
        CrashMode::Random,
        CrashMode::LastOnly,
        CrashMode::MetadataOnly,
        CrashMode::DataOnly,
    ];
}

/// How a simulated power failure treats unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPlan {
    /// Which changes survive.
    pub mode: CrashMode,
    /// Whether writes may be torn. For each sector, only the oldest write that does not survive can
    /// be torn. A torn write leaves a prefix or suffix of its bytes, or garbage in their place, and
    /// never affects other bytes.
    pub torn: bool,
}

/// Counts of the unsynced changes that a power failure lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Lost sector writes.
    pub sectors: u64,
    /// Torn sectors, which hold neither the old nor the new version.
    pub torn: u64,
    /// Lost changes of a file's length.
    pub lengths: u64,
    /// Lost creations, removals and renames of files.
    pub names: u64,
}

impl Lost {
    /// Returns whether nothing was lost.
    pub fn is_nothing(&self) -> bool {
        *self == Lost::default()
    }
}

/// Decides which changes survive one crash, and counts the lost ones.
struct Survival<'a> {
    plan: CrashPlan,
    /// The point in time that separates the changes that survive from those that are lost. Only the
    /// crash modes `Prefix`, `Reverse` and `LastOnly` use it. The pair is a change's sequence
    /// number and a sector offset within that change, so the point can lie in the middle of a
    /// write.
    cut: (u64, u64),
    prng: &'a mut Prng,
    lost: Lost,
}

impl Survival<'_> {
    /// Returns the number `n` such that the oldest `n` unsynced writes to one sector survive.
    /// `versions` lists those writes, each as its sequence number and the position of this sector
    /// among the sectors that it wrote.
    fn versions(&mut self, versions: &[(u64, u64)]) -> usize {
        let all = versions.len();
        match self.plan.mode {
            CrashMode::All | CrashMode::DataOnly => all,
            CrashMode::None | CrashMode::MetadataOnly => 0,
            CrashMode::Prefix => versions.iter().filter(|v| **v < self.cut).count(),
            CrashMode::Reverse | CrashMode::LastOnly => {
                if versions.last().is_some_and(|v| *v >= self.cut) { all } else { 0 }
            }
            // Usually keep all of the sector's unsynced writes or none. One time in four, keep a
            // random number of them.
            CrashMode::Random => match self.prng.below(4) {
                0 => self.prng.below(all as u64 + 1) as usize,
                1 => 0,
                _ => all,
            },
        }
    }

    /// Returns how many of a file's length changes survive, counted from the oldest.
    fn lengths(&mut self, seqs: &[u64]) -> usize {
        let all = seqs.len();
        match self.plan.mode {
            CrashMode::All | CrashMode::MetadataOnly => all,
            CrashMode::None | CrashMode::DataOnly => 0,
            CrashMode::Prefix => seqs.iter().filter(|seq| **seq < self.cut.0).count(),
            CrashMode::Reverse | CrashMode::LastOnly => {
                if seqs.last().is_some_and(|seq| *seq >= self.cut.0) { all } else { 0 }
            }
            CrashMode::Random => self.prng.below(all as u64 + 1) as usize,
        }
    }

    fn tears(&mut self) -> bool {
        self.plan.torn && self.prng.chance(1, 3)
    }
}

/// Replaces `state` with what the machine finds after a power failure and restart.
pub fn crash(state: &mut State, plan: CrashPlan) {
    let mut prng = state.prng.clone();
    let cut = choose_cut(state, plan.mode, &mut prng);
    let mut survival = Survival { plan, cut, prng: &mut prng, lost: Lost::default() };

    for inode in state.inodes.values_mut() {
        crash_file(inode, &mut survival);
    }
    let ops = std::mem::take(&mut state.dir_ops);
    crash_names(&mut state.durable_names, ops, &mut survival);

    state.lost = survival.lost;
    state.prng = prng;
    state.names = state.durable_names.clone();
}

/// Chooses the point in time that separates the changes that survive from those that are lost, for
/// the crash modes `Prefix`, `Reverse` and `LastOnly`. For `LastOnly`, the point is just before the
/// last unsynced change. For the other two, it is at a random unsynced change.
fn choose_cut(state: &State, mode: CrashMode, prng: &mut Prng) -> (u64, u64) {
    let mut seqs: Vec<(u64, u64)> = Vec::new();
    for inode in state.inodes.values() {
        for pending in &inode.pending {
            seqs.push(match pending {
                Pending::Write { seq, offset, data } => {
                    (*seq, sector_count(*offset, data.len() as u64))
                }
                Pending::Length { seq, .. } => (*seq, 1),
            });
        }
    }
    seqs.extend(state.dir_ops.iter().map(|op| (op.seq, 1)));
    seqs.sort_unstable();

    match seqs.last() {
        None => (0, 0),
        Some((last, _)) if mode == CrashMode::LastOnly => (*last, 0),
        Some(_) => {
            let (seq, sectors) = seqs[prng.below(seqs.len() as u64) as usize];
            (seq, prng.below(sectors + 1))
        }
    }
}

fn sector_count(offset: u64, len: u64) -> u64 {
    let sector = SECTOR_BYTES as u64;
    if len == 0 { 0 } else { (offset + len - 1) / sector - offset / sector + 1 }
}

/// Splits a write into sectors. Yields the sector number, file offset and bytes of each part.
fn sectors(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, u64, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at == data.len() {
            return None;
        }
        let start = offset + at as u64;
        let rest_of_sector = SECTOR_BYTES - (start % SECTOR_BYTES as u64) as usize;
        let part = &data[at..(at + rest_of_sector).min(data.len())];
        at += part.len();
        Some((start / SECTOR_BYTES as u64, start, part))
    })
}

fn crash_file(inode: &mut Inode, survival: &mut Survival<'_>) {
    let pending = std::mem::take(&mut inode.pending);
    if pending.is_empty() {
        // Reset the file although it has no pending changes. A failed sync drops changes from the
        // pending list without writing them, yet reads still show them. The crash must lose those
        // too.
        inode.live = inode.durable.clone();
        return;
    }

    let mut versions: BTreeMap<u64, Vec<(u64, u64)>> = BTreeMap::new();
    let mut length_seqs = Vec::new();
    for change in &pending {
        match change {
            Pending::Write { seq, offset, data } => {
                for (ordinal, (sector, _, _)) in sectors(*offset, data).enumerate() {
                    versions.entry(sector).or_default().push((*seq, ordinal as u64));
                }
            }
            Pending::Length { seq, .. } => length_seqs.push(*seq),
        }
    }

    let lengths_kept = survival.lengths(&length_seqs);
    survival.lost.lengths += (length_seqs.len() - lengths_kept) as u64;

    // Maps each sector to the number of its unsynced writes that survive and are still to be
    // applied, and to whether the first write that does not survive is torn.
    let mut fate: BTreeMap<u64, (usize, bool)> = BTreeMap::new();
    for (sector, versions) in &versions {
        let kept = survival.versions(versions);
        let torn = kept < versions.len()
            && !matches!(survival.plan.mode, CrashMode::None | CrashMode::MetadataOnly)
            && survival.tears();
        survival.lost.sectors += (versions.len() - kept) as u64;
        survival.lost.torn += u64::from(torn);
        fate.insert(*sector, (kept, torn));
    }

    let mut image = inode.durable.clone();
    let mut length = image.len();
    let mut lengths_seen = 0;
    for change in pending {
        match change {
            Pending::Length { len, .. } => {
                lengths_seen += 1;
                if lengths_seen <= lengths_kept {
                    // Apply a length change to `image` now only if it is a truncation, because that
                    // must erase the bytes beyond the new length. The file's final length is set
                    // after the loop.
                    if len < length {
                        image.set_len(len);
                    }
                    length = len;
                }
            }
            Pending::Write { offset, data, .. } => {
                for (sector, at, part) in sectors(offset, &data) {
                    let (kept, torn) = fate.get_mut(&sector).expect("gathered above");
                    if *kept > 0 {
                        *kept -= 1;
                        image.write(at, part);
                    } else if std::mem::take(torn) {
                        tear(&mut image, at, part, survival.prng);
                    }
                }
            }
        }
    }
    image.set_len(length);
    inode.durable = image.clone();
    inode.live = image;
}

fn tear(image: &mut Image, at: u64, part: &[u8], prng: &mut Prng) {
    let cut = prng.below(part.len() as u64 + 1) as usize;
    match prng.below(3) {
        0 => image.write(at, &part[..cut]),
        1 => image.write(at + cut as u64, &part[cut..]),
        _ => {
            let garbage: Vec<u8> = part.iter().map(|_| prng.next_u64() as u8).collect();
            image.write(at, &garbage);
        }
    }
}

fn crash_names(names: &mut BTreeMap<PathBuf, u64>, ops: Vec<DirOp>, survival: &mut Survival<'_>) {
    let plan = survival.plan;
    // In `CrashMode::Random`, half of the crashes keep a prefix of the directory changes, as a
    // journaling file system does.
    let journal = survival.prng.chance(1, 2);
    let journal_end = survival.prng.below(ops.len() as u64 + 1) as usize;

    for (i, op) in ops.into_iter().enumerate() {
        let kept = match plan.mode {
            CrashMode::All | CrashMode::MetadataOnly => true,
            CrashMode::None | CrashMode::DataOnly => false,
            CrashMode::Prefix => op.seq < survival.cut.0,
            CrashMode::Reverse | CrashMode::LastOnly => op.seq >= survival.cut.0,
            CrashMode::Random if journal => i < journal_end,
            CrashMode::Random => survival.prng.chance(1, 2),
        };
        if kept {
            apply_name(names, &op.change);
        } else {
            survival.lost.names += 1;
        }
    }
}

/// Applies one directory change to a map from paths to inodes.
pub fn apply_name(names: &mut BTreeMap<PathBuf, u64>, change: &DirChange) {
    match change {
        DirChange::Link { path, inode } => {
            names.insert(path.clone(), *inode);
        }
        DirChange::Unlink { path } => {
            names.remove(path);
        }
        DirChange::Rename { from, to, inode } => {
            // Remove the old name only if it still refers to the renamed file. If the crash lost an
            // earlier directory change, it may refer to another file.
            if names.get(from) == Some(inode) {
                names.remove(from);
            }
            names.insert(to.clone(), *inode);
        }
    }
}
