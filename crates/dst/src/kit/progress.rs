//! Decides whether a cluster is still getting closer to a goal.
//!
//! A wait has no deadline. Instead, the caller regularly reports how much of each kind of work
//! remains, and the wait stalls once none of it has decreased for a few timeouts. Three rules keep
//! mere activity from counting as progress:
//!
//! - A replica has work to do only while it is behind. The commits of replicas that keep up do not
//!   count, so clients can keep running.
//! - Elections, checkpoints and messages never count. Only their results do.
//! - Work that has started over more than `REPEATS_MAX` times no longer counts.

use super::invariants::Checked;
use super::invariants::report;
use super::{MS, SECOND};
use quorate_engine::apply::snapshots::InstallStep;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::repair::RepairStatus;
use quorate_engine::types::GroupId;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Number of times that one kind of work may start over during a wait.
pub const REPEATS_MAX: u64 = 12;
/// Number of election timeouts within which a connected quorum elects a leader, despite split votes.
pub const ELECTIONS: u64 = 10;
/// The longest interval at which a member retries work, such as a lost request or a failed repair.
const RETRY_US: u64 = 5 * SECOND;
/// The average interval between the calls of all clients together, once the faults are healed. No
/// replica can catch up with clients that saturate its link, and the slowest link of any plan
/// carries twice this load.
pub const CALL_INTERVAL_US: u64 = 50 * MS;

/// A kind of work, and the member and group that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Work(pub &'static str, pub Option<usize>, pub Option<GroupId>);

struct Gauge {
    remaining: u64,
    repeats: u64,
}

/// What a wait sees of one replica.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replica {
    pub last: u64,
    pub applied: u64,
}

#[derive(Clone, Copy, Default)]
struct Fetches {
    begun: u64,
    chunks: u64,
    is_running: bool,
}

/// Counts the Raft snapshots and chunks that each replica has fetched.
#[derive(Default)]
pub struct Transfers(BTreeMap<(usize, GroupId), Fetches>);

impl Transfers {
    pub fn record(&mut self, m: usize, step: &InstallStep) {
        let (group, begun, chunks) = match step {
            InstallStep::Begin { group, .. } => (*group, 1, 0),
            InstallStep::Chunk(chunk) => (chunk.group, 0, 1),
            InstallStep::Finish { group } | InstallStep::Abort { group } => (*group, 0, 0),
        };
        let fetches = self.0.entry((m, group)).or_default();
        fetches.begun += begun;
        fetches.chunks += chunks;
        fetches.is_running = begun + chunks > 0;
    }

    pub fn is_any_running(&self) -> bool {
        self.0.values().any(|it| it.is_running)
    }
}

/// The state of one wait.
#[derive(Default)]
pub struct Progress {
    election_us: u64,
    now_us: u64,
    began_us: u64,
    advanced_us: u64,
    last_advanced: Option<Work>,
    next_round_us: u64,
    is_new_round: bool,
    gauges: BTreeMap<Work, Gauge>,
    /// The index that each replica is catching up to.
    targets: BTreeMap<(usize, GroupId), u64>,
    /// Each replica's fetches when the wait first saw it, and in the previous round.
    fetches: BTreeMap<(usize, GroupId), (Fetches, Fetches)>,
}

impl Progress {
    pub fn new(now_us: u64, election_us: u64) -> Progress {
        Progress { election_us, now_us, began_us: now_us, advanced_us: now_us, ..Self::default() }
    }

    /// Sets the time of the reports that follow.
    pub fn at(&mut self, now_us: u64) {
        (self.now_us, self.is_new_round) = (now_us, now_us >= self.next_round_us);
        if self.is_new_round {
            self.next_round_us = now_us + self.election_us;
        }
    }

    /// Returns true once per election timeout, which is when replicas are reported and requests are
    /// repeated.
    pub fn is_new_round(&self) -> bool {
        self.is_new_round
    }

    /// Returns the time of the latest progress.
    pub fn advanced_us(&self) -> u64 {
        self.advanced_us
    }

    /// Reports progress of work that cannot repeat.
    pub fn advance(&mut self, work: Work) {
        (self.advanced_us, self.last_advanced) = (self.advanced_us.max(self.now_us), Some(work));
    }

    /// Reports that the goal depends on a documented timer, such as a TTL, which runs until `end_us`.
    pub fn await_timer(&mut self, end_us: u64) {
        self.advanced_us = self.advanced_us.max(end_us);
    }

    /// Reports how much of `work` remains. An increase means that it has started over.
    pub fn remaining(&mut self, work: Work, remaining: u64) {
        let gauge = self.gauges.entry(work).or_insert(Gauge { remaining, repeats: 0 });
        let before = std::mem::replace(&mut gauge.remaining, remaining);
        gauge.repeats += u64::from(remaining > before);
        if remaining < before && gauge.repeats <= REPEATS_MAX {
            self.advance(work);
        }
    }

    /// Reports a replica of a group whose longest log ends at `end`, and returns whether the replica
    /// is behind: it has not applied what that log held in the previous round.
    pub fn replica(&mut self, m: usize, group: GroupId, replica: Replica, end: u64) -> bool {
        let target = self.targets.entry((m, group)).or_insert(end);
        *target = end.min(*target);
        let to_apply = target.saturating_sub(replica.applied);
        let to_receive = target.saturating_sub(replica.last.max(replica.applied));
        if to_apply == 0 {
            *target = end;
        }
        self.remaining(Work("entries to receive", Some(m), Some(group)), to_receive);
        self.remaining(Work("entries to apply", Some(m), Some(group)), to_apply);
        to_apply > 0
    }

    /// Reports the Raft snapshots that a replica has fetched.
    pub fn snapshots(&mut self, m: usize, group: GroupId, transfers: &Transfers) {
        let now = transfers.0.get(&(m, group)).copied().unwrap_or_default();
        let (first, previous) = self.fetches.entry((m, group)).or_insert((now, now));
        let has_new_chunks = now.chunks > std::mem::replace(previous, now).chunks;
        let repeats = (now.begun - first.begun).saturating_sub(1);
        let work = Work("snapshots to fetch", Some(m), Some(group));
        self.gauges.insert(work, Gauge { remaining: now.is_running.into(), repeats });
        if has_new_chunks && repeats <= REPEATS_MAX {
            self.advance(work);
        }
    }

    /// Reports the damage that a member knows of.
    pub fn repairs(&mut self, m: usize, status: &RepairStatus) {
        self.remaining(Work("damaged entries", Some(m), None), status.damaged_entries);
        self.remaining(Work("damaged pages", Some(m), None), status.damaged_pages);
        self.remaining(Work("damaged groups", Some(m), None), status.damaged_groups.len() as u64);
    }

    /// Reports the unfinished moves and removals.
    pub fn moves(&mut self, root: &ClusterState) {
        self.remaining(Work("members to remove", None, None), root.departing().len() as u64);
        for (group, it) in root.catalogue.placements() {
            // A replica that leaves is first dropped and then forgotten, which are two steps.
            let steps = it.target.symmetric_difference(&it.homes).count()
                + 2 * it.holders.difference(&it.target).count()
                + it.left.len();
            self.remaining(Work("steps of a move", None, Some(group)), steps as u64);
        }
    }

    /// Returns whether nothing has advanced during the time for an election and two retries.
    pub fn is_stalled(&self) -> bool {
        self.now_us > self.advanced_us + ELECTIONS * self.election_us + 2 * RETRY_US
    }

    /// Says what stands still and what repeats.
    pub fn describe(&self) -> String {
        let seconds = |us: u64| us as f64 / SECOND as f64;
        let name = |Work(what, m, group): Work| {
            let m = m.map(|m| format!(" on member {m}")).unwrap_or_default();
            format!("{what}{m}{}", group.map(|it| format!(" in group {it}")).unwrap_or_default())
        };
        let mut text = format!(
            "the wait began at {:.1} s, and nothing advanced from {:.1} s to {:.1} s",
            seconds(self.began_us),
            seconds(self.advanced_us),
            seconds(self.now_us)
        );
        // Writing to a string cannot fail.
        for (&work, &Gauge { remaining, repeats }) in &self.gauges {
            if repeats > REPEATS_MAX {
                let _ = write!(text, "\n  started over {repeats} times: {}", name(work));
            } else if remaining > 0 {
                let _ = write!(text, "\n  stands still at {remaining}: {}", name(work));
            }
        }
        if let Some(work) = self.last_advanced {
            let _ = write!(text, "\n  advanced last: {}", name(work));
        }
        text
    }
}

/// How a wait has ended.
#[must_use]
pub enum Waited {
    Reached,
    /// The text says what stood still.
    Stalled(String),
}

impl Waited {
    pub fn is_reached(&self) -> bool {
        matches!(self, Waited::Reached)
    }

    /// Reports a stall as a violation of `rule`. `goal` completes the words "waiting for".
    pub fn or_fail(self, rule: &'static str, goal: &str) -> Checked {
        match self {
            Waited::Reached => Ok(()),
            Waited::Stalled(why) => report(rule, || format!("waiting for {goal}: {why}")),
        }
    }
}

/// Checks that slow work counts as progress, and that unrelated or repeated work does not.
pub fn self_check() {
    const G: GroupId = GroupId::ROOT;
    let stall = |observe: &mut dyn FnMut(&mut Progress, u64)| {
        let mut progress = Progress::new(0, SECOND);
        (0..1_000).find_map(|second| {
            progress.at(second * SECOND);
            observe(&mut progress, second);
            progress.is_stalled().then(|| (second, progress.describe()))
        })
    };
    let at = |index| Replica { last: index, applied: index };
    assert_eq!(stall(&mut |it, n| _ = it.replica(0, G, at(n), 5_000)), None);

    let beside_commits = stall(&mut |it, n| {
        it.replica(0, G, at(10 + n), 10 + n);
        it.replica(1, G, Replica { last: 10 + n, applied: 3 }, 10 + n);
    });
    let (second, text) = beside_commits.expect("member 1 applies nothing");
    assert!(second == 21 && text.contains("at 7: entries to apply on member 1"), "{text}");

    let repairs = stall(&mut |it, n| it.remaining(Work("damaged pages", None, None), n % 2));
    assert!(repairs.is_some_and(|(_, text)| text.contains("times: damaged pages")));

    let fetching = |chunks_per_snapshot| {
        stall(&mut |it, n| {
            let fetches = Fetches { begun: n / chunks_per_snapshot, chunks: n, is_running: true };
            it.snapshots(0, G, &Transfers([((0, G), fetches)].into()));
        })
    };
    assert_eq!(fetching(500), None);
    assert!(fetching(5).is_some_and(|(_, text)| text.contains("times: snapshots to fetch")));
}
