//! Which process has written which batches of each member's WAL, as far as this member knows.
//!
//! A WAL's batches are numbered, and each is written once. If two processes have written the same
//! batch, one of them was started on a copy of the data directory:
//!
//! ```text
//!   process A   10 ========= 100 ===== 120          a peer remembers this run
//!   process B     (the image) 100 =========== 400   and the member itself this one
//! ```
//!
//! This holds however far the copy has advanced, for all groups at once, and even if both sides have
//! used the same Raft terms or trimmed their logs. Members compare their histories in the handshake,
//! before any entry or snapshot can pass.
//!
//! A recorded run is never longer than the real one. A lost record can therefore hide a copy, but
//! cannot accuse an original.

use super::tags;
use crate::types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Number of runs that are kept for each member.
const RUNS_MAX: usize = 64;

/// One process of `member` has taken its WAL from `first` to `last` synced batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub member: NodeId,
    pub process: u64,
    pub first: u64,
    pub last: u64,
}

impl Run {
    pub fn numbers(&self) -> [u64; 4] {
        [self.member.0, self.process, self.first, self.last]
    }

    pub fn from_numbers([member, process, first, last]: [u64; 4]) -> Run {
        Run { member: NodeId(member), process, first, last }
    }

    fn overlaps(&self, other: &Run) -> bool {
        self.process != other.process && self.first < other.last && other.first < self.last
    }
}

/// Why this member must not exchange messages with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// This member once had `acked` batches, but was started on a copy with `last`.
    OlderCopy { acked: u64, last: u64 },
    /// The two have worked with different copies of this member.
    Forked(NodeId),
    /// A leader has contradicted an entry that this member knows to be committed.
    Diverged,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// This process. Without it, the history reports nothing and finds no conflict.
    own: Option<Run>,
    /// All other runs, in the order in which they became known.
    runs: BTreeMap<NodeId, Vec<Run>>,
    /// The peers that have passed a handshake with this process, and their `tags::PROCESS`.
    met: BTreeMap<NodeId, [u64; 2]>,
    /// The members of which two copies are recorded. Both sides have been in contact since, so
    /// refusing either would protect nothing.
    mixed: BTreeSet<NodeId>,
    /// The reason for refusing every peer, once there is one.
    pub verdict: Option<Conflict>,
    /// Whether a peer has sent this process a message. If not, it has acknowledged nothing.
    pub was_addressed: bool,
}

impl History {
    /// Continues the `stored` history with a process that has just started.
    pub fn new(own: Run, stored: Vec<Run>) -> History {
        let mut history = History { own: Some(own), ..History::default() };
        for run in stored {
            // Recovery may have discarded a damaged batch.
            let end = if run.member == own.member { own.first } else { u64::MAX };
            history.insert(Run { first: run.first.min(end), last: run.last.min(end), ..run });
        }
        history
    }

    pub fn runs(&self) -> Vec<Run> {
        self.runs.values().flatten().copied().chain(self.own).collect()
    }

    pub fn forget(&mut self, member: NodeId) {
        self.runs.remove(&member);
        self.met.remove(&member);
        self.mixed.remove(&member);
    }

    /// Records that `peer`, which has sent `version`, has passed a handshake.
    pub fn meet(&mut self, peer: NodeId, version: &str) {
        self.met.extend(tags::read(version, tags::PROCESS).next().map(|start| (peer, start)));
    }

    /// Records that this process has reported `batches`.
    pub fn advance(&mut self, process: u64, batches: u64) {
        if let Some(own) = self.own.as_mut().filter(|own| own.process == process) {
            own.last = own.last.max(batches);
        }
    }

    /// Records that a process of another member has reported `batches`.
    pub fn record(&mut self, member: NodeId, process: u64, batches: u64) {
        let start = self.met.get(&member).filter(|[met, _]| *met == process);
        let first = start.map_or(batches, |[_, first]| batches.min(*first));
        self.insert(Run { member, process, first, last: batches });
    }

    fn insert(&mut self, mut run: Run) {
        let runs = self.runs.entry(run.member).or_default();
        if let Some(known) = runs.iter_mut().find(|known| known.process == run.process) {
            (run.first, run.last) = (known.first.min(run.first), known.last.max(run.last));
            *known = run;
        } else {
            runs.push(run);
        }
        if runs.iter().any(|known| known.overlaps(&run)) {
            self.mixed.insert(run.member);
        }
        if runs.len() > RUNS_MAX {
            // A crash loop must not push out the runs that have written something.
            let idle = runs[..RUNS_MAX].iter().rposition(|known| known.first == known.last);
            runs.remove(idle.unwrap_or(0));
        }
    }

    /// Adds this process's ID to `version`.
    pub fn introduce(&self, version: &mut String) {
        if let Some(own) = self.own {
            tags::add(version, tags::PROCESS, &[own.process, own.first]);
        }
    }

    /// Adds the latest run of each other member to `version`, for the member `to`.
    pub fn report_runs(&self, to: NodeId, version: &mut String) {
        let Some(own) = self.own else { return };
        for (&member, runs) in &self.runs {
            if member != own.member
                && (member == to || !self.mixed.contains(&member))
                && let Some(latest) = runs.iter().max_by_key(|run| run.last)
            {
                tags::add(version, tags::RUN, &latest.numbers());
            }
        }
    }

    /// Compares what `peer` reports in `version` with this history. `knows_directory` is whether
    /// the peer means this data directory when it speaks of this member.
    pub fn conflict(&self, peer: NodeId, version: &str, knows_directory: bool) -> Option<Conflict> {
        let own = self.own?;
        let (about_self, about_others): (Vec<Run>, Vec<Run>) = tags::read(version, tags::RUN)
            .map(Run::from_numbers)
            .partition(|run| run.member == own.member);
        let about_self = about_self.first().filter(|_| knows_directory);
        let is_forked = |run: &&Run| !self.mixed.contains(&run.member) && self.rival(run).is_some();
        self.verdict
            .or_else(|| self.own_conflict(own, peer, about_self?))
            .or_else(|| Some(Conflict::Forked(about_others.iter().find(is_forked)?.member)))
    }

    fn own_conflict(&self, own: Run, peer: NodeId, seen: &Run) -> Option<Conflict> {
        let is_this_process = seen.process == own.process;
        let last = match is_this_process {
            // This is too low if the machine's memory was reverted along with its disk.
            true => own.last,
            // Batches that were written since the copy was started do not make up for lost ones.
            false => self.rival(seen).unwrap_or(&own).first,
        };
        if seen.last <= last {
            None
        } else if !is_this_process && self.met.contains_key(&peer) {
            // The peer had no objection at first, so the other process may be the younger one.
            Some(Conflict::Forked(own.member))
        } else {
            Some(Conflict::OlderCopy { acked: seen.last, last })
        }
    }

    /// Returns the first known run that cannot have happened in the same directory as `run`.
    fn rival(&self, run: &Run) -> Option<&Run> {
        self.runs.get(&run.member)?.iter().find(|known| known.overlaps(run))
    }
}
