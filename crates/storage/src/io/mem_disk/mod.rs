//! An in-memory disk that can simulate power failures, for unit tests, fuzzing and the simulator.
//!
//! Each file has a *live* image (what reads see), a *durable* image (as of the last sync) and the
//! list of changes between them. File names are tracked in the same way. `crash` uses the seed to
//! decide which unsynced changes survive (`crash.rs`). It also invalidates all open handles, so
//! that the destructors of the crashed process cannot change the disk.
//!
//! The disk is deterministic: the same calls with the same seed leave the same bytes. It reproduces
//! the hazards of real disks. A failed write may be partially applied. A failed sync drops the
//! unwritten data, so a second sync would falsely succeed. A new file's name is not durable until
//! its directory is synced. A deleted file stays usable through its handles. The page cache can
//! hide damage or widen it (`cache.rs`), and an overwrite can need space (`space.rs`). The disk has
//! no notion of time; the simulator adds latency.
//!
//! ```text
//! let disk = MemDisk::new(7);              // cheap handle; clones share the disk
//! disk.inject(Fault::next(FaultOp::Sync, FaultKind::Io));
//! disk.set_crash_after(12);                // the power fails in the 12th mutating operation
//! disk.crash();                            // restart; the seed decides which changes survive
//! let copy = disk.fork();                  // a copy with only the synced data
//! ```

mod cache;
mod crash;
mod file;
mod image;
mod names;
mod space;
#[cfg(test)]
mod tests;

pub use crash::{CrashMode, CrashPlan, Lost};

use super::disk::SECTOR_BYTES;
use crate::types::StorageError;
use image::Image;
use quorate_raft::types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// Counts of the operations so far, including failed ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ops {
    /// Opens of existing files.
    pub opens: u64,
    /// File creations.
    pub creates: u64,
    /// Reads.
    pub reads: u64,
    /// Total bytes read.
    pub read_bytes: u64,
    /// Writes.
    pub writes: u64,
    /// Total bytes passed to writes.
    pub written_bytes: u64,
    /// File syncs.
    pub syncs: u64,
    /// Calls to `set_len` and `allocate`.
    pub resizes: u64,
    /// Renames.
    pub renames: u64,
    /// File removals.
    pub unlinks: u64,
    /// Directory syncs.
    pub dir_syncs: u64,
    /// All operations that can change the disk. `set_crash_after` counts these.
    pub mutating: u64,
}

/// The type of operation that a `Fault` affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultOp {
    /// `Disk::open` of an existing file.
    Open,
    /// `Disk::open` with `OpenMode::CreateNew`.
    Create,
    /// `File::read_at`.
    Read,
    /// `File::write_at`.
    Write,
    /// `File::sync_data`.
    Sync,
    /// `File::set_len`.
    SetLen,
    /// `File::allocate`.
    Allocate,
    /// `Disk::rename`.
    Rename,
    /// `Disk::unlink`.
    Unlink,
    /// `Disk::sync_dir`.
    SyncDir,
}

/// The error that a `Fault` causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// EIO.
    Io,
    /// ENOSPC.
    NoSpace,
}

impl FaultKind {
    fn error(self) -> io::Error {
        io::Error::from_raw_os_error(match self {
            FaultKind::Io => EIO,
            FaultKind::NoSpace => ENOSPC,
        })
    }
}

/// An error to inject into future operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The type of operation that fails.
    pub op: FaultOp,
    /// The error that the operation returns.
    pub kind: FaultKind,
    /// If set, only operations on paths that contain this text match.
    pub path: Option<String>,
    /// Number of matching operations that succeed before the first failure.
    pub skip: u64,
    /// Number of operations that fail. `u64::MAX` means all of them.
    pub times: u64,
}

impl Fault {
    /// Creates a fault that fails the next `op`, on any file.
    pub fn next(op: FaultOp, kind: FaultKind) -> Fault {
        Fault { op, kind, path: None, skip: 0, times: 1 }
    }
    /// Creates a fault that fails the `nth` `op` from now (1 is the next).
    pub fn nth(op: FaultOp, kind: FaultKind, nth: u64) -> Fault {
        Fault { skip: nth.saturating_sub(1), ..Fault::next(op, kind) }
    }
    /// Restricts the fault to paths that contain `path`.
    #[must_use]
    pub fn on(mut self, path: impl Into<String>) -> Fault {
        self.path = Some(path.into());
        self
    }
    /// Makes the fault repeat until it is cleared.
    #[must_use]
    pub fn forever(mut self) -> Fault {
        self.times = u64::MAX;
        self
    }
}

#[derive(Clone, Debug)]
enum Pending {
    Write { seq: u64, offset: u64, data: Arc<[u8]> },
    Length { seq: u64, len: u64 },
}

#[derive(Clone, Debug, Default)]
struct Inode {
    live: Image,
    durable: Image,
    /// The unsynced changes, in order. A crash may keep some of them.
    pending: Vec<Pending>,
    /// Sectors that cannot be read until they are written again.
    bad_sectors: BTreeSet<u64>,
    cache: cache::Cache,
    /// The blocks that are shared with a copy of the file.
    shared: BTreeSet<u64>,
    open_handles: u64,
}

#[derive(Clone, Debug)]
enum DirChange {
    Link { path: PathBuf, inode: u64 },
    Unlink { path: PathBuf },
    Rename { from: PathBuf, to: PathBuf, inode: u64 },
}

#[derive(Clone, Debug)]
struct DirOp {
    seq: u64,
    change: DirChange,
}

impl DirOp {
    fn is_in(&self, dir: &Path) -> bool {
        match &self.change {
            DirChange::Link { path, .. } | DirChange::Unlink { path } => path.parent() == Some(dir),
            DirChange::Rename { from, to, .. } => {
                from.parent() == Some(dir) || to.parent() == Some(dir)
            }
        }
    }
}

#[derive(Clone, Debug)]
struct State {
    prng: Prng,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    dir_ops: Vec<DirOp>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    /// The sequence number of the latest change to any file or directory. These numbers put all
    /// changes in one order, so that a crash can keep only those before, or after, a chosen point.
    next_seq: u64,
    /// Counts crashes and process kills. Handles from an earlier generation are invalid.
    generation: u64,
    faults: Vec<Fault>,
    ops: Ops,
    /// Mutating operations left until the power fails. `Some(0)` means that the power is off.
    power_left: Option<u64>,
    /// The power failure scheduled by `set_crash_at`, as `(first, second, count)`. The power fails
    /// on the `count`th time from now that an operation labelled `second` directly follows one
    /// labelled `first`. `watch` assigns the labels.
    power_at: Option<(Option<u8>, u8, u64)>,
    capacity: Option<u64>,
    /// Whether `capacity` is a quota (`MemDisk::set_quota`).
    is_quota: bool,
    /// Size of the blocks that were shared, and now belong to a copy alone.
    copy_bytes: u64,
    /// The unit of the page cache, if there is one.
    folio_bytes: Option<u64>,
    /// Set during `MemDisk::on_device`.
    is_on_device: bool,
    /// What the last power failure lost.
    lost: Lost,
    /// Assigns a label to each mutating operation. The labels accumulate in `watched`.
    watch: Option<fn(&str, &Path) -> u8>,
    watched: Vec<u8>,
}

/// Whether a mutating operation completes or is interrupted by a power failure.
enum Permit {
    Granted,
    /// The power fails during the operation. It may take effect, but returns an error.
    Cut,
}

impl Permit {
    /// Returns the operation's result, which is an error if the power failed during the operation.
    fn answer(self, op: &'static str, path: &Path) -> Result<(), StorageError> {
        match self {
            Permit::Granted => Ok(()),
            Permit::Cut => Err(State::off(op, path)),
        }
    }
}

impl State {
    fn seq(&mut self) -> u64 {
        self.next_seq += 1;
        self.next_seq
    }

    fn off(op: &'static str, path: &Path) -> StorageError {
        StorageError::io(op, path, io::Error::other("the power is off"))
    }

    fn fault(&mut self, op: FaultOp, path: &Path) -> Option<FaultKind> {
        if self.faults.is_empty() {
            return None;
        }

        let name = path.to_string_lossy();
        let hit = self.faults.iter_mut().position(|fault| {
            let matches =
                fault.op == op && fault.path.as_ref().is_none_or(|part| name.contains(&**part));
            if matches && fault.skip > 0 {
                fault.skip -= 1;
                return false;
            }
            matches
        })?;

        let fault = &mut self.faults[hit];
        let kind = fault.kind;
        if fault.times != u64::MAX {
            fault.times -= 1;
            if fault.times == 0 {
                self.faults.remove(hit);
            }
        }
        Some(kind)
    }

    /// Counts a mutating operation and decides whether the power fails during it. Fails if the
    /// power is already off.
    fn begin(&mut self, op: &'static str, path: &Path) -> Result<Permit, StorageError> {
        if self.power_left == Some(0) {
            return Err(State::off(op, path));
        }
        self.ops.mutating += 1;

        if let Some(name) = self.watch {
            let name = name(op, path);
            let before = self.watched.last().copied();
            self.watched.push(name);
            if let Some((first, second, left)) = &mut self.power_at
                && *second == name
                && *first == before
            {
                *left -= 1;
                if *left == 0 {
                    self.power_at = None;
                    self.power_left = Some(0);
                    return Ok(Permit::Cut);
                }
            }
        }

        if let Some(left) = &mut self.power_left {
            *left -= 1;
            if *left == 0 {
                return Ok(Permit::Cut);
            }
        }
        Ok(Permit::Granted)
    }

    fn check_power(&self, op: &'static str, path: &Path) -> Result<(), StorageError> {
        if self.power_left == Some(0) { Err(State::off(op, path)) } else { Ok(()) }
    }

    fn used_bytes(&self) -> u64 {
        self.inodes.values().map(|inode| inode.live.len()).sum::<u64>() + self.copy_bytes
    }

    /// Returns whether the disk's capacity allows the files to grow by `more` bytes.
    fn has_space(&self, more: u64) -> bool {
        self.capacity.is_none_or(|capacity| self.used_bytes().saturating_add(more) <= capacity)
    }

    fn change_names(&mut self, change: DirChange) {
        crash::apply_name(&mut self.names, &change);
        let seq = self.seq();
        self.dir_ops.push(DirOp { seq, change });
    }

    /// Frees the files that no name, pending directory change or open handle refers to.
    fn collect(&mut self) {
        let mut reachable: BTreeSet<u64> = self.names.values().copied().collect();
        reachable.extend(self.durable_names.values());
        reachable.extend(self.dir_ops.iter().filter_map(|op| match op.change {
            DirChange::Link { inode, .. } | DirChange::Rename { inode, .. } => Some(inode),
            DirChange::Unlink { .. } => None,
        }));

        let is_unused = |id: &u64| self.inodes[id].open_handles == 0 && !reachable.contains(id);
        let unused: Vec<u64> = self.inodes.keys().copied().filter(is_unused).collect();
        for id in unused {
            self.truncate_shared(id, 0);
            self.inodes.remove(&id);
        }
    }

    fn crash(&mut self, plan: CrashPlan) {
        crash::crash(self, plan);
        self.inodes.values_mut().for_each(|inode| inode.cache = cache::Cache::default());
        self.end_process();
    }

    /// Invalidates all handles and locks, and frees the files that only they kept alive.
    fn end_process(&mut self) {
        self.generation += 1;
        self.locks.clear();
        self.power_left = None;
        self.power_at = None;
        for inode in self.inodes.values_mut() {
            inode.open_handles = 0;
        }
        self.collect();
    }

    fn file_to_damage(&mut self, path: &Path) -> &mut Inode {
        let is_hidden = self.is_on_device;
        let inode = self.file_at(path).expect("the file to damage exists");
        inode.before_damage(is_hidden);
        inode
    }

    fn file_at(&mut self, path: &Path) -> Option<&mut Inode> {
        let id = self.names.get(&normal(path))?;
        self.inodes.get_mut(id)
    }
}

/// An in-memory disk. Clones are handles to the same disk.
#[derive(Clone)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for MemDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state();
        f.debug_struct("MemDisk")
            .field("files", &state.names.len())
            .field("generation", &state.generation)
            .finish()
    }
}

impl MemDisk {
    /// Creates an empty disk whose random choices follow `seed`.
    pub fn new(seed: u64) -> MemDisk {
        let state = State {
            prng: Prng::stream(seed, "mem disk"),
            inodes: BTreeMap::new(),
            next_inode: 1,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dir_ops: Vec::new(),
            dirs: BTreeSet::from([PathBuf::new(), PathBuf::from("/")]),
            locks: BTreeSet::new(),
            next_seq: 0,
            generation: 0,
            faults: Vec::new(),
            ops: Ops::default(),
            power_left: None,
            power_at: None,
            capacity: None,
            is_quota: false,
            copy_bytes: 0,
            folio_bytes: None,
            is_on_device: false,
            lost: Lost::default(),
            watch: None,
            watched: Vec::new(),
        };
        MemDisk { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Simulates a power failure and restart, with a random crash mode. Existing handles and locks
    /// become invalid.
    pub fn crash(&self) {
        let mut state = self.state();
        // Pick `Random`, `Prefix` and `Reverse` more often than the other crash modes, because they
        // find the most bugs.
        let mode = match state.prng.below(12) {
            0..4 => CrashMode::Random,
            4..6 => CrashMode::Prefix,
            6..8 => CrashMode::Reverse,
            8 => CrashMode::All,
            9 => CrashMode::None,
            10 => CrashMode::LastOnly,
            _ => CrashMode::MetadataOnly,
        };
        state.crash(CrashPlan { mode, torn: true });
    }

    /// Reseeds the disk's random choices. If this is done before each simulated crash, removing one
    /// crash from a test does not change the outcome of the later ones.
    pub fn reseed(&self, seed: u64) {
        self.state().prng = Prng::stream(seed, "mem disk");
    }

    /// Like `crash`, but with the given plan.
    pub fn crash_with(&self, plan: CrashPlan) {
        self.state().crash(plan);
    }

    /// Simulates killing the process but not the machine. Handles and locks become invalid, but no
    /// data is lost.
    pub fn kill_process(&self) {
        self.state().end_process();
    }

    /// Returns an independent copy of the disk with only the synced data. The copy has no faults,
    /// its counters start at zero, and it continues this disk's random sequence.
    #[must_use]
    pub fn fork(&self) -> MemDisk {
        self.fork_crashed(CrashPlan { mode: CrashMode::None, torn: false })
    }

    /// Returns an independent copy of the disk as a crash with `plan` would leave it. This disk
    /// keeps running.
    #[must_use]
    pub fn fork_crashed(&self, plan: CrashPlan) -> MemDisk {
        let mut copy = {
            let mut state = self.state();
            let copy = state.clone();
            // Advance the generator, so that the next fork makes different choices.
            state.prng.next_u64();
            copy
        };

        copy.crash(plan);
        copy.faults.clear();
        copy.ops = Ops::default();
        copy.watch = None;
        copy.is_on_device = false;
        MemDisk { state: Arc::new(Mutex::new(copy)) }
    }

    /// Starts recording a label for each mutating operation. `name` computes the label from the
    /// operation's name and path, and `watched` returns the recorded labels.
    pub fn watch(&self, name: fn(&str, &Path) -> u8) {
        self.state().watch = Some(name);
    }

    /// Takes the labels recorded since the last call (see `watch`).
    pub fn watched(&self) -> Vec<u8> {
        std::mem::take(&mut self.state().watched)
    }

    /// Returns the operation counters.
    pub fn ops(&self) -> Ops {
        self.state().ops
    }

    /// Makes the power fail during the `nth` mutating operation from now (1 is the next). That
    /// operation may take effect but returns an error, and all later ones fail until `crash`
    /// restarts the disk.
    pub fn set_crash_after(&self, nth: u64) {
        assert!(nth > 0, "the first operation to fail is number 1");
        self.state().power_left = Some(nth);
    }

    /// Schedules a power failure by the labels that `watch` assigns to operations. The power fails
    /// during an operation labelled `second` that directly follows one labelled `first`, the `nth`
    /// time that this happens. If `first` is `None`, the operation must instead be the first one
    /// since the last call of `watched`.
    pub fn set_crash_at(&self, first: Option<u8>, second: u8, nth: u64) {
        assert!(nth > 0, "the first operation to fail is number 1");
        self.state().power_at = Some((first, second, nth));
    }

    /// Returns what the last power failure lost.
    pub fn lost(&self) -> Lost {
        self.state().lost
    }

    /// Returns the total number of open handles.
    pub fn open_handles(&self) -> u64 {
        self.state().inodes.values().map(|inode| inode.open_handles).sum()
    }

    /// Returns the number of files under `dir` and their total length.
    pub fn used_below(&self, dir: impl AsRef<Path>) -> (usize, u64) {
        let state = self.state();
        // Compare bytes: this is called often, and comparing path components is ten times slower.
        let dir = dir.as_ref().as_os_str().as_encoded_bytes();
        let is_below = |path: &PathBuf| {
            let rest = path.as_os_str().as_encoded_bytes().strip_prefix(dir);
            rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
        };

        let below = state.names.iter().filter(|(path, _)| is_below(path));
        below.fold((0, 0), |(files, bytes), (_, id)| {
            (files + 1, bytes + state.inodes[id].live.len())
        })
    }

    /// Cancels `set_crash_after` and `set_crash_at`, unless the power is already off.
    pub fn clear_crash_after(&self) {
        let mut state = self.state();
        if state.power_left != Some(0) {
            state.power_at = None;
            state.power_left = None;
        }
    }

    /// Returns whether the power is off, because `set_crash_after` or `set_crash_at` has triggered.
    pub fn is_off(&self) -> bool {
        self.state().power_left == Some(0)
    }

    /// Schedules an I/O error.
    pub fn inject(&self, fault: Fault) {
        assert!(fault.times > 0, "a fault that never happens");
        self.state().faults.push(fault);
    }

    /// Cancels all scheduled I/O errors.
    pub fn clear_faults(&self) {
        self.state().faults.clear();
    }

    /// Limits the total length of all files. `None` means unlimited.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        let mut state = self.state();
        state.capacity = bytes;
        state.is_quota = false;
    }

    /// Returns the total length of all files.
    pub fn used_bytes(&self) -> u64 {
        self.state().used_bytes()
    }

    /// Returns the number of written bytes that a crash may still lose.
    pub fn unsynced_bytes(&self) -> u64 {
        let state = self.state();
        let pending = state.inodes.values().flat_map(|inode| &inode.pending);
        pending
            .map(|change| match change {
                Pending::Write { data, .. } => data.len() as u64,
                Pending::Length { .. } => 0,
            })
            .sum()
    }

    /// Returns whether a crash may lose anything: file contents, a length or a name.
    pub fn has_unsynced_changes(&self) -> bool {
        let state = self.state();
        // A directory change counts unless it is the creation of a lock file, which does no harm if
        // it is lost.
        let matters = |op: &DirOp| match &op.change {
            DirChange::Link { path, .. } => !state.locks.contains(path),
            _ => true,
        };
        state.dir_ops.iter().any(matters)
            || state.inodes.values().any(|inode| !inode.pending.is_empty())
    }

    /// Returns whether a crash may undo the renaming of a file in `dir`.
    pub fn has_unsynced_rename(&self, dir: impl AsRef<Path>) -> bool {
        let is_rename = |op: &&DirOp| matches!(op.change, DirChange::Rename { .. });
        self.state().dir_ops.iter().filter(is_rename).any(|op| op.is_in(dir.as_ref()))
    }

    /// Returns the sorted paths of all files.
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().names.keys().cloned().collect()
    }

    /// Returns the contents of a file, including unsynced writes.
    pub fn contents(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let mut state = self.state();
        let inode = state.file_at(path.as_ref())?;
        let mut bytes = vec![0; inode.live.len() as usize];
        inode.live.read(0, &mut bytes);
        Some(bytes)
    }

    /// Simulates bit rot: silently applies `change` to `len` bytes at `offset`, in both the current
    /// and the synced contents. The file must exist and be long enough.
    pub fn corrupt(
        &self,
        path: impl AsRef<Path>,
        offset: u64,
        change: impl Fn(&mut [u8]),
        len: usize,
    ) {
        let mut state = self.state();
        let inode = state.file_to_damage(path.as_ref());
        assert!(offset + len as u64 <= inode.live.len(), "damage beyond the end of the file");

        let mut bytes = vec![0; len];
        inode.live.read(offset, &mut bytes);
        change(&mut bytes);

        inode.live.write(offset, &bytes);
        if offset + len as u64 <= inode.durable.len() {
            inode.durable.write(offset, &bytes);
        }
    }

    /// Silently flips one bit of a file. Bit 0 is the lowest bit of the first byte.
    pub fn flip_bit(&self, path: impl AsRef<Path>, bit: u64) {
        self.corrupt(path, bit / 8, |bytes| bytes[0] ^= 1 << (bit % 8), 1);
    }

    /// Silently replaces bytes of a file, like `corrupt`.
    pub fn overwrite(&self, path: impl AsRef<Path>, offset: u64, bytes: &[u8]) {
        self.corrupt(path, offset, |old| old.copy_from_slice(bytes), bytes.len());
    }

    /// Silently truncates or extends a file, in both its current and its synced contents.
    pub fn resize(&self, path: impl AsRef<Path>, len: u64) {
        let mut state = self.state();
        let inode = state.file_at(path.as_ref()).expect("the file to resize exists");
        inode.live.set_len(len);
        inode.durable.set_len(len);
        inode.pending.clear();
        inode.cache = cache::Cache::default();
    }

    /// Simulates latent sector errors: reads of the sectors that cover this range fail with EIO
    /// until each sector is overwritten.
    pub fn make_unreadable(&self, path: impl AsRef<Path>, offset: u64, len: u64) {
        let mut state = self.state();
        let inode = state.file_to_damage(path.as_ref());
        inode.bad_sectors.extend(sector_range(offset, len));
    }
}

/// Returns the numbers of the sectors that cover `offset..offset + len`.
fn sector_range(offset: u64, len: u64) -> std::ops::Range<u64> {
    let sector = SECTOR_BYTES as u64;
    offset / sector..(offset + len).div_ceil(sector).max(offset / sector)
}

/// Locks the state, ignoring poisoning: it only means that another test thread panicked.
fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Normalizes a path by removing `.` and resolving `..`.
fn normal(path: &Path) -> PathBuf {
    let mut out = PathBuf::with_capacity(path.as_os_str().len());
    for part in path.components() {
        match part {
            Component::CurDir | Component::Prefix(_) => {}
            Component::ParentDir => {
                out.pop();
            }
            Component::RootDir => out.push("/"),
            Component::Normal(name) => out.push(name),
        }
    }
    out
}
