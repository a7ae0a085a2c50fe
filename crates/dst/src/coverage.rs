//! Coverage of protocol states and of rare code paths.
//!
//! A group's *abstract state* leaves out absolute terms and indexes, so that states from different
//! runs can be compared. It consists of the active faults and, for each member:
//!
//! - its role, and whether it is running;
//! - how its term and its log rank among the members, and whether its log is fully committed;
//! - whether it is sending or receiving a snapshot, or transferring leadership;
//! - the kind of its configuration.
//!
//! Each run collects the states that it reaches. A seed that reaches a rare state is worth
//! exploring further (`runner::corpus`).
//!
//! A *probe* is a named marker on a rare code path (`Coverage::reached`). The events that Raft and
//! the members log count as probes too. The final report lists the probes that no seed reached.

use quorate_engine::types::{ConfState, GroupId, LogIndex, Term};
use quorate_raft::{PeerState, Role};
use quorate_storage::types::map::Set;
use std::collections::BTreeMap;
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

fn names() -> impl Iterator<Item = &'static str> {
    PROBES.iter().chain(RAFT_EVENTS).chain(MEMBER_EVENTS).chain(REPAIR_EVENTS).copied()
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
    pub conf: u8,
}

pub fn role(role: Role) -> u8 {
    match role {
        Role::Follower => 0,
        Role::Leader => 2,
        _ => 1,
    }
}

pub fn peer_phase(state: PeerState) -> u16 {
    match state {
        PeerState::Snapshot => 1 << 2,
        PeerState::Probe | PeerState::Replicate => 0,
    }
}

/// Encodes in two bits whether the configuration is joint and whether it has learners.
pub fn conf_kind(conf: &ConfState) -> u8 {
    u8::from(conf.is_joint()) | u8::from(!conf.learners.is_empty()) << 1
}

#[derive(Default)]
pub struct Coverage {
    samples: BTreeMap<GroupId, Vec<CoverageSample>>,
    pub states: Set<u64>,
    pub probes: BTreeMap<&'static str, u64>,
}

impl Coverage {
    pub fn reached(&mut self, name: &'static str) {
        debug_assert!(names().any(|known| known == name), "{name} is not a known coverage probe");
        *self.probes.entry(name).or_default() += 1;
    }

    pub fn has_changed(&self, group: GroupId, m: usize, sample: CoverageSample) -> bool {
        self.samples.get(&group).and_then(|samples| samples.get(m)) != Some(&sample)
    }

    /// Records the state of member `m` after a step. `faults` encodes the faults that are active.
    pub fn step(
        &mut self,
        group: GroupId,
        m: usize,
        members: usize,
        sample: CoverageSample,
        faults: u64,
    ) {
        let samples = self.samples.entry(group).or_default();
        samples.resize(members.max(samples.len()), CoverageSample::default());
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
        let mut hash = faults;
        for word in words {
            hash = crate::kit::seed::at(hash, word);
        }
        self.states.insert(hash);
    }
}

/// Returns the names of the tracked code paths and events that no seed has reached.
pub fn unreached(probes: &BTreeMap<&'static str, u64>) -> Vec<&'static str> {
    names().filter(|name| !probes.contains_key(name)).collect()
}
