//! What a run has reached, for the search and for the final report.
//!
//! A *probe* names a branch, in the product or in the simulator. The events that Raft and the members
//! log count as probes too.
//!
//! A group's *abstract state* leaves out absolute terms and indexes, so that states from different
//! runs can be compared. It consists of the active faults and, for each member:
//!
//! - its role, and whether it is running;
//! - how its term and its log rank among the members, and whether its log is fully committed;
//! - whether it is sending or receiving a snapshot, or transferring leadership;
//! - the kind of its configuration.

use crate::faults::Counters;
use crate::kit::SECOND;
use crate::kit::seed::at;
use crate::kit::trace::hash_bytes;
use quorate_engine::types::{GroupId, LogIndex, Term};
use quorate_raft::probes::{self, probe};
use quorate_raft::{PeerState, Role, Status};
use quorate_storage::types::map::Map;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

/// Names of the rare code paths ("probes") that the simulator marks itself. In a long run, some
/// seed must reach each of them.
pub const PROBES: &[&str] = &[
    "checkpoint-finished",
    "defragmented",
    "demotion-begun",
    "demotion-ended",
    "events-unreported",
    "keys-buffered",
    "keyspace-folded",
    "large-command-paused",
    "large-command-with-checkpoint",
    "large-revision-watched",
    "pin-refused",
    "pins-at-one-index",
    "room-again",
    "snapshot-chunk-served",
    "snapshot-installed",
    "snapshot-refused",
    "stopped-by-disk",
    "values-converted",
];

/// Names of the Raft events that are tracked for coverage, like `PROBES`.
const RAFT_EVENTS: &[&str] = &[
    "AppendRefused",
    "AutoLeave",
    "Campaign",
    "CampaignLost",
    "ConfRefused",
    "Elected",
    "FastForward",
    "LogLost",
    "NewerTerm",
    "NoCampaign",
    "OlderCopy",
    "Probing",
    "Replicating",
    "SnapshotIgnored",
    "SnapshotInstalled",
    "SnapshotNeeded",
    "SteppedDown",
    "TermLeap",
    "ToldToLead",
    "TransferAborted",
    "TransferRefused",
    "TransferStarted",
    "Truncated",
    "Unserved",
    "VoteGranted",
    "VoteIgnored",
    "VoteRefused",
];

/// Names of the members' log events that are tracked for coverage, like `PROBES`.
const MEMBER_EVENTS: &[&str] = &[
    "AlarmDisarmed",
    "AlarmRaised",
    "ClusterVersion",
    "KeyspaceMoves",
    "Leader",
    "LeaderTransferBegun",
    "LeaderTransferPostponed",
    "LostLeader",
    "MemberAdded",
    "MemberDemoted",
    "MemberMoved",
    "MemberPromoted",
    "MemberPublished",
    "MemberRemoved",
    "NoLeader",
    "ProposalDropped",
];

/// Names of the events about damage that are tracked for coverage, like `PROBES`.
const REPAIR_EVENTS: &[&str] = &[
    "damage-undone",
    "entries-damaged",
    "entries-unconfirmed",
    "entry-awaits-peer",
    "entry-lost",
    "file-deleted",
    "file-restored",
    "log-repaired",
    "loss-accepted",
    "page-damaged",
    "page-repaired",
    "peer-outdated",
    "quarantine-ended",
    "quarantined",
    "read-refused-for-damage",
    "resyncing",
    "salvaged-all",
    "salvaged-together",
    "salvaged-part",
    "scrubbed",
    "segment-retired",
    "start-refused-for-lost-data",
    "start-refused-for-store",
    "start-refused-for-wal",
    "store-still-damaged",
    "structure-rebuilt",
    "tail-discarded",
    "watcher-waits-for-repair",
];

/// Returns the probes that the simulator marks.
pub fn names() -> impl Iterator<Item = &'static str> {
    PROBES.iter().chain(RAFT_EVENTS).chain(MEMBER_EVENTS).chain(REPAIR_EVENTS).copied()
}

/// Returns whether a probe is the product's or the simulator's, and not an application's.
pub(crate) fn is_built_in(name: &str) -> bool {
    AREAS.iter().any(|it| name.starts_with(it)) || names().any(|it| it == name)
}

/// One member's state in one group, before it is abstracted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoverageSample {
    pub up: bool,
    pub role: u8,
    pub term: Term,
    pub last: LogIndex,
    pub commit: LogIndex,
    /// Bit flags for receiving a snapshot, transferring leadership, and sending a snapshot to a
    /// peer.
    pub phases: u16,
    /// Bit flags for a joint configuration, and for learners.
    pub conf: u8,
}

impl CoverageSample {
    pub fn of(status: &Status, is_fetching: bool) -> CoverageSample {
        let is_sending = status.progress.iter().any(|peer| peer.state == PeerState::Snapshot);
        CoverageSample {
            up: true,
            role: match status.role {
                Role::Follower => 0,
                Role::Leader => 2,
                _ => 1,
            },
            term: status.term,
            last: status.last,
            commit: status.commit,
            phases: u16::from(is_fetching)
                | u16::from(!status.transferee.is_none()) << 1
                | u16::from(is_sending) << 2,
            conf: u8::from(status.conf.is_joint())
                | u8::from(!status.conf.learners.is_empty()) << 1,
        }
    }
}

/// The product's probes begin with one of these. Any other is an application's.
pub const AREAS: [&str; 11] = [
    "raft/",
    "migration/",
    "recovery/",
    "repair/",
    "scrub/",
    "upgrade/",
    "startup/",
    "restore/",
    "backup/",
    "managed/",
    "apply/",
];
/// For this long, what happens counts as part of the recovery from a fault.
const RECOVERY_US: u64 = 3 * SECOND;

/// A probe is rare in a run until that has reached it this often.
const RARE_COUNT_MAX: u64 = 4;
/// A rare probe is paired with this many earlier ones at most.
const PARTNERS_MAX: usize = 4;

/// The kinds of things that a run can be the first to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    UserProbe,
    /// A probe, or a fault that had an effect.
    Probe,
    /// A probe soon after a fault, or three faults in a row.
    Order,
    State,
    /// Two rare probes that one pending request has met.
    Pair,
}

/// A moment of a run at which another run can branch from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub at_us: u64,
    pub member: Option<usize>,
    /// The member with the oldest pending request, if any has one.
    pub waiting: Option<usize>,
}

/// What a run has reached, as hashes. Each has one of the moments at which it did, unless all of them
/// were outside the fault phase.
pub type Features = Map<(Kind, u64), Option<Mark>>;

/// Runs a checker that uses the product's code. Its probes say nothing about the members.
pub fn unrecorded<T>(check: impl FnOnce() -> T) -> T {
    let mut earlier = Vec::new();
    probes::drain(&mut earlier);
    let result = check();
    probes::drain(&mut Vec::new());
    earlier.into_iter().for_each(probe);
    result
}

#[derive(Default)]
pub struct Coverage {
    samples: BTreeMap<GroupId, Vec<CoverageSample>>,
    pub features: Features,
    pub probes: BTreeMap<&'static str, u64>,
    /// The current moment, if a fault could be injected now.
    pub mark: Option<Mark>,
    /// False for a cluster that runs inside another's run, which then collects its probes.
    is_collecting: bool,
    drained: Vec<&'static str>,
    /// The hashes of the last two faults, and the end of the recovery from them.
    last_faults: ([u64; 2], u64),
    /// By the hash of a probe: its name, its kind and how often it was reached.
    counts: Map<u64, (&'static str, Kind, u64)>,
    /// Encodes the faults that are active.
    pub active_faults: u64,
    /// When each pending request began, by its member and token.
    requests: BTreeMap<(usize, u64), u64>,
    /// The latest rare probes, with their times.
    rare: VecDeque<(u64, u64)>,
}

impl Coverage {
    /// Begins to collect the probes of this thread.
    pub fn begin(&mut self) {
        self.is_collecting = true;
        probes::record(true);
    }

    pub fn end(&mut self, faults: &Counters) {
        self.mark = None;
        self.collect(u64::MAX);
        probes::record(false);
        self.probes = self.counts.values().map(|&(name, _, count)| (name, count)).collect();
        for (fault, _) in faults.0.iter().filter(|it| it.1.mattered > 0) {
            self.add(Kind::Probe, *fault as u64);
        }
    }

    pub fn reached(&mut self, name: &'static str) {
        probe(name);
    }

    /// Like `collect`, for a tier that does not set `mark` before each step of member `m`.
    pub fn collect_at(&mut self, now_us: u64, m: usize) {
        self.mark = self.mark.map(|_| Mark { at_us: now_us, member: Some(m), waiting: None });
        self.collect(now_us);
    }

    /// Records the probes that were reached since the last call.
    pub fn collect(&mut self, now_us: u64) {
        if self.is_collecting {
            probes::drain(&mut self.drained);
        }
        while let Some(name) = self.drained.pop() {
            let hash = hash_bytes(name.as_bytes());
            let (_, kind, count) = self.counts.entry(hash).or_insert_with(|| {
                (name, if is_built_in(name) { Kind::Probe } else { Kind::UserProbe }, 0)
            });
            *count += 1;
            let (kind, count) = (*kind, *count);
            if count <= RARE_COUNT_MAX {
                self.add_pairs(hash, now_us);
            }

            let mark = self.features.entry((kind, hash)).or_default();
            // Reservoir sampling. A state machine repeats itself on each replica and at each replay,
            // so its first time is kept.
            if mark.is_none() || kind == Kind::Probe && at(hash, now_us).is_multiple_of(count) {
                *mark = self.mark.or(*mark);
            }
            let ([_, fault], until_us) = self.last_faults;
            if now_us < until_us {
                self.add(Kind::Order, at(fault, hash));
            }
        }
    }

    /// Pairs a rare probe with those that the oldest pending request has met before.
    fn add_pairs(&mut self, hash: u64, now_us: u64) {
        let oldest = self.requests.iter().map(|((member, _), at_us)| (*at_us, *member)).min();
        if let Some((began_us, member)) = oldest {
            self.mark.iter_mut().for_each(|mark| mark.waiting = Some(member));
            for (other, _) in self.rare.iter().filter(|it| it.0 != hash && it.1 >= began_us) {
                self.features.entry((Kind::Pair, at(*other, hash))).or_insert(self.mark);
            }
        }

        self.rare.retain(|(other, _)| *other != hash);
        self.rare.truncate(PARTNERS_MAX - 1);
        self.rare.push_front((hash, now_us));
    }

    pub fn on_request(&mut self, m: usize, token: u64, now_us: u64) {
        self.requests.insert((m, token), now_us);
    }

    pub fn on_request_ended(&mut self, m: usize, token: u64) {
        self.requests.remove(&(m, token));
    }

    /// Records that the process of member `m` has ended.
    pub fn on_exit(&mut self, m: usize) {
        self.requests.retain(|(member, _), _| *member != m);
        for group in Vec::from_iter(self.samples.keys().copied()) {
            self.step(group, m, CoverageSample::default());
        }
    }

    pub fn injected(&mut self, fault: &str, now_us: u64) {
        let ([first, second], third) = (self.last_faults.0, hash_bytes(fault.as_bytes()));
        self.add(Kind::Order, at(at(first, second), third));
        self.last_faults = ([second, third], now_us + RECOVERY_US);
    }

    fn add(&mut self, kind: Kind, hash: u64) {
        self.features.entry((kind, hash)).or_insert(self.mark);
    }

    /// Records the state of member `m` after a step.
    pub fn step(&mut self, group: GroupId, m: usize, sample: CoverageSample) {
        let samples = self.samples.entry(group).or_default();
        samples.resize(samples.len().max(m + 1), CoverageSample::default());
        if samples[m] == sample {
            return;
        }
        samples[m] = sample;
        let rank = |of: &dyn Fn(&CoverageSample) -> (u64, u64), mine: &CoverageSample| {
            samples.iter().filter(|f| f.up && of(f) > of(mine)).count().min(2) as u64
        };
        let mut words: Vec<u64> = samples
            .iter()
            .map(|f| {
                if !f.up {
                    return 1;
                }
                let term = rank(&|f| (f.term.0, 0), f);
                let log = rank(&|f| (f.last.0, 0), f);
                let behind = u64::from(f.commit < f.last);
                let word = u64::from(f.role) | term << 2 | log << 4 | behind << 6;
                2 | word << 2 | u64::from(f.conf) << 12 | u64::from(f.phases) << 16
            })
            .collect();
        // Sort, so that the state does not depend on the order of the members.
        words.sort_unstable();
        let mut hash = self.active_faults;
        for word in words {
            hash = at(hash, word);
        }
        self.add(Kind::State, hash);
    }
}
