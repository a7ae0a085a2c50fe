//! Tracks a member's individual effects, so that it can be crashed between any two of them.
//!
//! A *step* is one unit of a member's work: an iteration of the core's loop, a job of a worker, or
//! a start (which includes creating the data directory). Its *effects* are sent messages, queued
//! jobs, responses, notifications to the core, and disk operations. The beginning and the end of
//! the step count as effects too.
//!
//! For each pair of consecutive effects, the simulator counts how often the pair occurred and how
//! often a crash fell between the two. The final report lists the pairs that occurred but never had
//! a crash.
//!
//! Four things crash a member between two effects:
//!
//! - the fault `crash-between`, after a given number of effects;
//! - the fault `crash-in-write`, after a given number of disk operations;
//! - the fault `crash-rare`, at a pair that has rarely occurred in this run;
//! - a `Point` chosen by the crash-point enumerator (`runner::crash_points`).

use quorate_engine::StateMachine;
use quorate_engine::core::effect::Effect;
use quorate_engine::extension::EffectOf;
use quorate_engine::io::MemDisk;
use quorate_engine::workers::apply::ApplyWorkerJob;
use quorate_engine::workers::store::StoreJob;
use quorate_engine::workers::wal::WalJob;
use quorate_storage::io::mem_disk::CrashMode;
use quorate_storage::types::map::Map;
use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Debug;
use std::hash::Hash;
use std::path::Path;
use std::str::FromStr;

macro_rules! kinds {
    ($($name:ident $text:literal,)*) => {
        /// A point in a member's work at which it can be crashed. It is the beginning or end of a
        /// unit of work (a *step*), or an effect such as sending a message. Disk operations are
        /// crash points too, but only `Kind` represents them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Moment { $($name,)* }
        const EFFECTS: &[&str] = &[$($text,)*];
    };
}

kinds! {
    // These mark the beginning of a step (one unit of a member's work), by kind of step.
    Turn "turn",
    LogWrite "log-write",
    LogSync "log-sync",
    LogRead "log-read",
    Apply "apply",
    LogUpkeep "log-upkeep",
    StateUpkeep "state-upkeep",
    Checkpoint "checkpoint",
    Serve "serve",
    Install "install",
    Publish "publish",
    Upkeep "watch-upkeep",
    Boot "boot",
    // Effects within a step.
    Send "send",
    QueueLogWrite "queue-log-write",
    QueueApply "queue-apply",
    QueuePin "queue-pin",
    QueueLogRead "queue-log-read",
    QueueServe "queue-serve",
    QueueInstall "queue-install",
    Answer "answer",
    Root "follow-root",
    Tell "tell",
    // This marks the end of a step (one unit of a member's work).
    End "end",
}

impl Moment {
    /// Returns the `Moment` for an effect, or `None` if the effect is invisible outside the
    /// member's memory.
    pub fn of<M: StateMachine>(
        effect: &Effect<M>,
        is_publication: fn(&EffectOf<M>) -> bool,
    ) -> Option<Moment> {
        Some(match effect {
            Effect::Core(_) => Moment::Tell,
            Effect::Log(WalJob::Read(_)) => Moment::QueueLogRead,
            Effect::Log(_) => Moment::QueueLogWrite,
            Effect::State(ApplyWorkerJob::Pin { .. }) => Moment::QueuePin,
            Effect::State(_) => Moment::QueueApply,
            Effect::Store(StoreJob::Serve { .. }) => Moment::QueueServe,
            Effect::Store(StoreJob::Install(_)) => Moment::QueueInstall,
            Effect::Send { .. } | Effect::SendChunk { .. } => Moment::Send,
            Effect::Answer { .. } => Moment::Answer,
            Effect::Extension(effect) if is_publication(effect) => Moment::Publish,
            Effect::Root(_) => Moment::Root,
            _ => return None,
        })
    }
    pub fn name(self) -> &'static str {
        EFFECTS[self as usize]
    }
}

const OPERATIONS: [&str; 8] =
    ["open", "write", "truncate", "allocate", "sync", "rename", "unlink", "mkdir"];
const PLACES: [&str; 4] = ["segment", "spare", "store", "other"];
const SYNC_DIR: u8 = 0x40;
const DISK: u8 = 0x80;

/// The numeric code of a `Moment` or of a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(u8);

impl Kind {
    pub fn is_disk(self) -> bool {
        self.0 >= SYNC_DIR
    }
    /// Returns the code that identifies this disk operation to `MemDisk`, or `None` if this is not
    /// a disk operation.
    pub fn operation(self) -> Option<u8> {
        self.is_disk().then_some(self.0)
    }
    /// Encodes a disk operation together with the kind of file that it affects.
    fn of_operation(op: &str, path: &Path) -> u8 {
        // This runs for every disk operation, and a substring search would be slow.
        let path = path.as_os_str().as_encoded_bytes();
        let place = match path.strip_prefix(b"/data/member/").unwrap_or_default() {
            name if name.starts_with(b"wal") => u8::from(name.ends_with(b".tmp")),
            name if name.starts_with(b"snap/db") => 2,
            _ => 3,
        };
        match OPERATIONS.iter().position(|o| *o == op) {
            Some(operation) => DISK | (operation as u8) << 2 | place,
            None => SYNC_DIR | place,
        }
    }
}

impl From<Moment> for Kind {
    fn from(effect: Moment) -> Kind {
        Kind(effect as u8)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = PLACES[usize::from(self.0 & 3)];
        if self.0 & DISK != 0 {
            write!(f, "{}-{place}", OPERATIONS[usize::from((self.0 & !DISK) >> 2)])
        } else if self.0 & SYNC_DIR != 0 {
            write!(f, "sync-dir-{place}")
        } else {
            write!(f, "{}", EFFECTS[usize::from(self.0)])
        }
    }
}

/// The kinds of two consecutive effects of a member, such as a disk write followed by a send.
pub type Pair = (Kind, Kind);

#[derive(Clone, Copy, Debug, Default)]
pub struct PairCount {
    pub seen: u64,
    pub crashed: u64,
}

/// A crash point: the position between two consecutive effects of a member. It is identified by the
/// simulation event and by the index of the second effect within that event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CrashPosition {
    pub member: usize,
    /// Number of the event, as counted by the trace.
    pub event: u64,
    /// Position, within its simulation event, of the effect that the crash prevents. Disk
    /// operations are counted separately from other effects.
    pub nth: u64,
    pub pair: Pair,
}

impl fmt::Display for CrashPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Kind(before), Kind(after)) = self.pair;
        write!(f, "{}.{}.{}.{before}.{after}", self.member, self.event, self.nth)
    }
}

impl FromStr for CrashPosition {
    type Err = ();
    fn from_str(text: &str) -> Result<CrashPosition, ()> {
        let numbers: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
        let [member, event, nth, before, after] = numbers.unwrap_or_default()[..] else {
            return Err(());
        };
        let kind = |number| u8::try_from(number).map(Kind).map_err(|_| ());
        Ok(CrashPosition {
            member: member as usize,
            event,
            nth,
            pair: (kind(before)?, kind(after)?),
        })
    }
}

/// Counts how often each pair of consecutive effects (sends, disk operations and so on) occurs in a
/// run, and how often a member crashed between the two.
#[derive(Default)]
pub struct EffectPairCounts {
    pub pairs: Map<Pair, PairCount>,
    /// The step (one unit of a member's work) that is in progress, as (member, its latest effect,
    /// counts). The counts are the step's effects so far: first those that are not disk operations,
    /// and then the disk operations.
    step: Option<(usize, Kind, [u64; 2])>,
    event: u64,
    /// Every possible crash point of the run so far, or `None` if they are not being recorded.
    pub places: Option<Vec<CrashPosition>>,
    /// Whether the run has reached its scripted scenarios, which have no crash points. They inject
    /// their own crashes, and expect outcomes that another one could rightly change.
    pub is_scripted: bool,
}

impl EffectPairCounts {
    /// Creates empty counters. If `keep` is true, also records in `places` every point between two
    /// effects at which a member could be crashed.
    pub fn new(keep: bool) -> EffectPairCounts {
        EffectPairCounts { places: keep.then(Vec::new), ..EffectPairCounts::default() }
    }

    pub fn watch(disk: &MemDisk) {
        disk.watch(Kind::of_operation);
    }

    /// Records that member `m` begins a step (one unit of work) of the given `kind`.
    pub fn begin(&mut self, m: usize, disk: &MemDisk, event: u64, kind: Moment) {
        disk.watched();
        let is_same = std::mem::replace(&mut self.event, event) == event;
        match &mut self.step {
            Some((member, newest, ..)) if is_same && *member == m => *newest = kind.into(),
            step => *step = Some((m, kind.into(), [0; 2])),
        }
    }

    /// Adds the disk operations that member `m` has performed since the last call to its current
    /// step (unit of work).
    pub fn drain(&mut self, m: usize, disk: &MemDisk) {
        let seen = disk.watched();
        let last = seen.len();
        for (at, kind) in seen.into_iter().enumerate() {
            let Some((pair, _)) = self.next(m, Kind(kind)) else { return };
            if at + 1 == last && disk.is_off() {
                self.pairs.entry(pair).or_default().crashed += 1;
            }
        }
    }

    /// Adds an effect to the unit of work that member `m` is running. Returns the pair (previous
    /// effect, this effect), and this effect's position in that unit of work. Disk operations are
    /// counted separately from other effects.
    fn next(&mut self, m: usize, kind: Kind) -> Option<(Pair, u64)> {
        let (_, newest, counts) = self.step.as_mut().filter(|s| s.0 == m)?;
        let pair = (std::mem::replace(newest, kind), kind);
        let nth = counts[usize::from(kind.is_disk())];
        counts[usize::from(kind.is_disk())] += 1;
        self.pairs.entry(pair).or_default().seen += 1;
        if let Some(places) = self.places.as_mut().filter(|_| !self.is_scripted) {
            places.push(CrashPosition { member: m, event: self.event, nth, pair });
        }
        Some((pair, nth))
    }

    /// Records an effect that member `m` is about to perform. Returns the pair (previous effect,
    /// this effect), and the number of earlier non-disk effects in the current unit of work.
    pub fn before(&mut self, m: usize, disk: &MemDisk, kind: Moment) -> Option<(Pair, u64)> {
        self.drain(m, disk);
        self.next(m, kind.into())
    }

    /// Picks a pair of consecutive effects, such as a disk write and a send, that has occurred in
    /// this run but has never had a crash between its two effects. Prefers the pairs that occur
    /// rarely.
    pub fn rare_pair(&self, draw: u64) -> Option<Pair> {
        let mut open: Vec<(u64, Pair)> = self
            .pairs
            .iter()
            .filter(|(_, count)| count.crashed == 0)
            .map(|(pair, count)| (count.seen, *pair))
            .collect();
        open.sort_unstable();
        // `open` lists the pairs without a crash, rarest first. Take the smaller of two random
        // indexes, which favors the rare pairs.
        let n = open.len() as u64;
        let at = (draw % n.max(1)).min((draw >> 16) % n.max(1));
        open.get(at as usize).map(|(_, pair)| *pair)
    }

    pub fn crashed(&mut self, pair: Pair) {
        self.pairs.entry(pair).or_default().crashed += 1;
        self.step = None;
    }
}

pub fn merge(into: &mut BTreeMap<Pair, PairCount>, from: &BTreeMap<Pair, PairCount>) {
    for (pair, count) in from {
        let sum = into.entry(*pair).or_default();
        sum.seen += count.seen;
        sum.crashed += count.crashed;
    }
}

/// The report lists at most this many of the effect pairs that never had a crash in between. A
/// short run leaves many such pairs.
const NAMED_MAX: usize = 24;

/// Formats the crash coverage for the final report.
pub fn report(pairs: &BTreeMap<Pair, PairCount>) -> String {
    let hit = pairs.values().filter(|c| c.crashed > 0).count();
    let never: Vec<String> = pairs
        .iter()
        .filter(|(_, c)| c.crashed == 0)
        .map(|((a, b), c)| format!("{a}|{b} (seen {})", c.seen))
        .collect();
    let named = &never[..never.len().min(NAMED_MAX)];
    let crashes: u64 = pairs.values().map(|c| c.crashed).sum();
    format!(
        "crash points: {hit} of {} pairs of effects hit, {crashes} crashes between effects{}{}",
        pairs.len(),
        if never.is_empty() { "" } else { "; never hit: " },
        named.join(", ")
    )
}

/// A crash to inject into a run: where it happens, and which unsynced writes survive it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    pub place: CrashPosition,
    pub mode: CrashMode,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:?}", self.place, self.mode)
    }
}

impl FromStr for Point {
    type Err = ();
    fn from_str(text: &str) -> Result<Point, ()> {
        let (place, mode) = text.rsplit_once('.').ok_or(())?;
        let mode = CrashMode::ALL.into_iter().find(|m| format!("{m:?}") == mode).ok_or(())?;
        Ok(Point { place: place.parse()?, mode })
    }
}
