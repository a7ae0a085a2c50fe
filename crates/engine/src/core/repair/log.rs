//! Replaces damaged log entries with copies from peers, and decides when one may be discarded.
//!
//! A damaged entry keeps its place in the log (`quorate_raft::Replica::mark_damaged`). The member
//! asks every other replica about the first damaged entry, by index and term. Raft's log matching
//! property makes any copy with the same index and term the right one, so no leader is needed.
//!
//! If nobody has a copy, there are three ways out:
//!
//! - The other voters elect a leader without the entry, and it overwrites the entry as usual.
//! - A peer has applied and trimmed past the entry, and supplies a snapshot (`resync`).
//! - The member discards the entry, as described below.
//!
//! Otherwise the entry may have been acknowledged to a client, and the member waits.
//!
//! # Why discarding is safe
//!
//! The member discards an entry, and everything after it, only if it follows no leader and has
//! applied every entry that it knows to be committed. It must also have asked *every* other voter
//! twice in a row. Both rounds of answers must show one of these cases:
//!
//! 1. No other voter has the entry. Then it was never on a quorum of disks, unless this member is
//!    the only voter; a sole voter therefore may not use this case.
//! 2. No voter has the entry intact, and no voter knows that its own copy was ever synced. Every
//!    copy is then in the last WAL batch before a crash, and is taken to be a torn write. That is
//!    wrong only if the disks of a whole quorum damaged the same entry in the moment between its
//!    sync and the crash.
//!
//! One round would not be enough. A leader may already have this member's acknowledgement, and
//! could commit the entry after another voter has answered that it lacks the entry. But that leader
//! is itself a voter, and has the entry for as long as it leads. In the first round it has answered
//! that it has no intact copy, which proves that it no longer leads. If it committed the entry
//! earlier, the entry was on a quorum of disks by then, and the second round finds it. No later
//! leader counts this member's copy, because damaged entries are not acknowledged.
//!
//! Each answer also carries the peer's commit index. A committed entry is never discarded, and a
//! committed change of the voters is applied before their answers are counted.
//!
//! In case 2, a learner may still have a good copy, so the member also waits for the learners'
//! answers. That wait is limited, because a group must be able to recover without its learners.

use super::{Subject, retry_ms};
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::repair::{
    ApplyRepairJob, EntryRequest, Holding, REMINDER_MS, RepairEvent, RepairMessage, WalRepairJob,
};
use crate::types::{GroupId, LogIndex, Message, MessageBody, NodeId, Term, limits};
use quorate_raft::probes::probe;
use quorate_raft::{Damage, Replica, Status};
use quorate_storage::wal::DamagedEntry;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub struct LogRepair {
    entries_repaired: u64,
    entries_discarded: u64,
    /// The groups that have damaged log entries. Each maps to its search for a good copy of the
    /// entry that it repairs first.
    searches: BTreeMap<GroupId, Option<Search>>,
    /// Damaged entries in logs whose replicas have not been started yet.
    unstarted: Vec<DamagedEntry>,
    last_round: u64,
}

/// The search for a good copy of one entry.
#[derive(Debug)]
struct Search {
    request: EntryRequest,
    /// Each peer's newest answer to the current round of requests for the entry. A
    /// `Holding::Intact` answer is stored without its entries.
    answers: BTreeMap<NodeId, Holding>,
    /// Whether the peers' answers to the previous round of requests already allowed the entry to be
    /// discarded. Discarding needs two such rounds in a row.
    is_second_round: bool,
    ask_at_ms: u64,
    remind_at_ms: u64,
    /// Until this time, a learner that may have a good copy delays discarding the entry.
    awaits_learners_until_ms: u64,
}

impl Search {
    /// Asserts the conditions of "Why discarding is safe" in the module documentation.
    fn assert_allows_discarding(
        &self,
        damage: Damage,
        status: &quorate_raft::Status,
        removed: &BTreeSet<NodeId>,
    ) {
        assert!([NodeId::NONE, status.id].contains(&status.leader), "a leader may count the entry");
        assert_eq!(status.applied, status.commit, "the voters may have changed");
        assert!(!status.conf.voters.is_empty(), "the voters are unknown");
        let voters = status.conf.voters.iter().chain(&status.conf.voters_outgoing);
        let mut others = voters.filter(|id| **id != status.id && !removed.contains(id)).peekable();
        assert!(others.peek().is_some() || !damage.was_synced, "a sole voter committed the entry");
        for id in others {
            assert!(self.is_second_round, "voter {id} was asked only once");
            match self.answers.get(id) {
                Some(Holding::Absent) => {}
                Some(Holding::Unconfirmed) if !damage.was_synced => {}
                answer => panic!("{damage:?} is discarded, but voter {id} answered {answer:?}"),
            }
        }
    }
}

impl LogRepair {
    pub fn new(origin: u64, unstarted: Vec<DamagedEntry>) -> LogRepair {
        LogRepair {
            entries_repaired: 0,
            entries_discarded: 0,
            searches: BTreeMap::new(),
            unstarted,
            last_round: origin,
        }
    }

    pub fn groups(&self) -> Vec<GroupId> {
        self.searches.keys().copied().collect()
    }

    pub fn forget(&mut self, group: GroupId) {
        self.searches.remove(&group);
    }

    /// Returns the index of the damaged entry for which the group is seeking a good copy, if a peer
    /// has answered that it has already trimmed that entry.
    pub fn trimmed_by_peer(&self, group: GroupId) -> Option<LogIndex> {
        let search = self.searches.get(&group)?.as_ref()?;
        search
            .answers
            .values()
            .any(|holding| *holding == Holding::Trimmed)
            .then_some(search.request.from)
    }

    fn next_round(&mut self) -> u64 {
        self.last_round = self.last_round.wrapping_add(1);
        self.last_round
    }
}

/// Returns the damaged entry to repair first. Entries that are not applied yet come first, because
/// they block the state machine. Applied entries are needed only by other replicas or after a
/// restart.
fn most_urgent(replica: &Replica) -> Option<Damage> {
    let unapplied = replica.damaged_from(replica.applied().next()).next();
    unapplied.or_else(|| replica.damaged_from(LogIndex::ZERO).next())
}

/// Returns the other voters of both halves of the configuration.
fn other_voters(facts: &Facts, status: &Status) -> Vec<NodeId> {
    let mut voters = [&status.conf.voters[..], &status.conf.voters_outgoing].concat();
    voters.sort_unstable();
    voters.dedup();
    voters.retain(|id| *id != facts.node() && !facts.cluster.removed.contains(id));
    voters
}

/// Returns whether nothing that this replica knows says that the entry may be committed.
fn is_undisputed(status: &Status, damage: Damage) -> bool {
    let knows_voters = !status.conf.voters.is_empty() || !status.conf.voters_outgoing.is_empty();
    knows_voters
        && (status.leader.is_none() || status.leader == status.id)
        && status.applied == status.commit
        && status.commit < damage.index
}

impl Search {
    fn ask(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        for peer in facts.other_replicas(group) {
            out.send_repair(peer, RepairMessage::EntryRequest(self.request));
        }
    }

    fn all_answered(&self, voters: &[NodeId], accepts: fn(&Holding) -> bool) -> bool {
        voters.iter().all(|id| self.answers.get(id).is_some_and(accepts))
    }

    /// Returns whether the answers show case 1 of the module's documentation.
    fn is_only_here(&self, voters: &[NodeId]) -> bool {
        !voters.is_empty() && self.all_answered(voters, |holding| *holding == Holding::Absent)
    }

    /// Returns whether they show case 2.
    fn is_torn(&self, voters: &[NodeId], damage: Damage) -> bool {
        !damage.was_synced
            && self.all_answered(voters, |it| matches!(it, Holding::Absent | Holding::Unconfirmed))
    }

    fn awaits_learner(&self, facts: &Facts, group: &GroupState) -> bool {
        let may_have_copy = |id: &NodeId| {
            matches!(self.answers.get(id), None | Some(Holding::Intact(_) | Holding::Trimmed))
        };
        facts.now_ms < self.awaits_learners_until_ms
            && facts.other_replicas(group).iter().any(may_have_copy)
    }
}

impl LogRepair {
    pub fn entries_repaired(&self) -> u64 {
        self.entries_repaired
    }

    pub fn entries_discarded(&self) -> u64 {
        self.entries_discarded
    }

    pub fn is_damaged(&self, group: GroupId) -> bool {
        self.searches.contains_key(&group)
    }

    /// Keeps the damaged entries of one group until its replica starts.
    pub fn keep_for_later(&mut self, group: GroupId, entries: &[DamagedEntry]) {
        probe("repair/damage-kept-for-unstarted-replica");
        self.unstarted.retain(|entry| entry.group != group);
        self.unstarted.extend_from_slice(entries);
    }

    pub fn take_kept(&mut self, group: GroupId) -> Vec<DamagedEntry> {
        self.unstarted.extract_if(.., |entry| entry.group == group).collect()
    }

    /// Handles entries of one group whose damage its replica has only now learned of.
    pub fn on_damaged(&mut self, entries: &[&DamagedEntry], out: &mut Decisions) {
        let Some(first) = entries.first() else { return };
        self.searches.entry(first.group).or_default();
        out.report_repair(RepairEvent::EntriesDamaged {
            group: first.group,
            index: first.index,
            count: entries.len() as u64,
            was_synced: first.was_synced,
            path: first.path.clone(),
            offset: first.offset,
        });
    }

    pub fn on_repaired(&mut self, count: usize) {
        self.entries_repaired += count as u64;
    }

    /// Takes the next step in repairing the group's log.
    pub fn review(&mut self, facts: &Facts, subject: Subject<'_>, out: &mut Decisions) {
        let group = subject.state.id();
        let Some(damage) = most_urgent(facts.replica(group)) else {
            self.searches.remove(&group);
            return out.report_repair(RepairEvent::LogRepaired(group));
        };

        self.seek_copy(facts, subject.state, damage, out);
        self.discard_or_wait(facts, subject, damage, out);
    }

    fn seek_copy(
        &mut self,
        facts: &Facts,
        state: &GroupState,
        damage: Damage,
        out: &mut Decisions,
    ) {
        let group = state.id();
        let replica = facts.replica(group);
        let Damage { index: from, term, .. } = damage;

        // One request covers the consecutive damaged entries of one term.
        let run = replica.damaged_from(from).zip(from.0..);
        let run = run.take_while(|(it, index)| (it.index.0, it.term) == (*index, term));
        let to = run.last().map_or(from, |(it, _)| it.index);

        let round = self.next_round();
        let search = self.searches.entry(group).or_default();
        search.take_if(|search| (search.request.from, search.request.term) != (from, term));
        let search = search.get_or_insert_with(|| Search {
            request: EntryRequest { group, round, from, to, term },
            answers: BTreeMap::new(),
            is_second_round: false,
            ask_at_ms: facts.now_ms,
            remind_at_ms: facts.now_ms + 2 * facts.election_ms(),
            awaits_learners_until_ms: facts.now_ms + 2 * facts.election_ms(),
        });
        if facts.now_ms < search.ask_at_ms {
            return;
        }
        search.ask_at_ms = facts.now_ms + retry_ms(facts);

        let cached = replica.cached_entries(from, to, limits::APPEND_BYTES_MAX);
        if cached.is_empty() {
            probe("repair/entry-requested");
            search.ask(facts, state, out);
        } else {
            probe("repair/entry-taken-from-memory");
            out.on_wal_worker(WalRepairJob::Replace(group, cached));
        }

        // Once both of the store's checkpoints include an applied entry, it is trimmed from the log, and
        // no good copy is needed.
        if from <= replica.applied() {
            probe("repair/applied-entry-awaits-checkpoint");
            out.on_apply_worker(ApplyRepairJob::Checkpoint(group));
        }
    }

    /// Discards the damaged entry if that is safe (see the module documentation). Otherwise reports
    /// that the member is still waiting for a good copy.
    fn discard_or_wait(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        damage: Damage,
        out: &mut Decisions,
    ) {
        let group = subject.state.id();
        let round = self.next_round();
        let Some(Some(search)) = self.searches.get_mut(&group) else { return };

        let status = facts.replica(group).status();
        let voters = other_voters(facts, &status);
        let is_busy = subject.is_fetching || facts.host.has_unsealed_writes(group);
        let is_undisputed = is_undisputed(&status, damage);
        let is_only_here = search.is_only_here(&voters);
        let has_no_copy = is_only_here || search.is_torn(&voters, damage);

        if !(is_undisputed && has_no_copy) {
            if has_no_copy {
                probe("repair/discard-disputed");
            }
            let is_round_open = is_undisputed && !search.all_answered(&voters, |_| true);
            if search.is_second_round && !is_round_open {
                probe("repair/second-round-contradicts-first");
                search.is_second_round = false;
            }
            if damage.index > status.applied && !is_busy {
                remind(facts, search, voters, out);
            }
            return;
        }

        let awaits_learner = !is_only_here && search.awaits_learner(facts, subject.state);
        if awaits_learner {
            probe("repair/discard-waits-for-learner");
        }
        if is_busy {
            probe("repair/discard-waits-for-writes");
        }

        if !search.is_second_round && !voters.is_empty() {
            probe("repair/second-round-begun");
            search.request.round = round;
            search.is_second_round = true;
            search.answers.clear();
            search.ask(facts, subject.state, out);
        } else if !is_busy && !awaits_learner {
            search.assert_allows_discarding(damage, &status, &facts.cluster.removed);
            if voters.is_empty() {
                probe("repair/sole-voter-discards");
            }
            self.discard(group, damage, status.last, out);
        }
    }

    fn discard(&mut self, group: GroupId, damage: Damage, last: LogIndex, out: &mut Decisions) {
        if damage.was_synced {
            probe("repair/unreplicated-entry-discarded");
        } else {
            probe("repair/torn-entry-discarded");
        }

        out.push(Decision::DiscardEntries { group, from: damage.index });
        out.on_wal_worker(WalRepairJob::Discard(group, damage.index));
        out.report_repair(RepairEvent::TailDiscarded(group, damage.index));
        self.entries_discarded += last.0 - damage.index.0 + 1;
        self.searches.insert(group, None);
    }

    /// Records a peer's answer, with the last entry that it knows to be committed. Returns whether the
    /// answer is to the current request, and so calls for a `review`.
    pub fn on_answer(
        &mut self,
        facts: &Facts,
        (peer, request): (NodeId, EntryRequest),
        mut holding: Holding,
        (index, term): (LogIndex, Term),
        out: &mut Decisions,
    ) -> bool {
        let group = request.group;
        let Some(Some(search)) = self.searches.get_mut(&group) else { return false };
        if search.request != request {
            probe("repair/stale-answer-ignored");
            return false;
        }

        if term > Term::ZERO {
            let body = MessageBody::Committed { index, term };
            out.push(Decision::Receive(Message {
                group,
                from: peer,
                to: facts.node(),
                term: Term::ZERO,
                body,
            }));
        }
        if let Holding::Intact(entries) = &mut holding
            && !entries.is_empty()
        {
            probe("repair/entry-copy-arrived");
            out.on_wal_worker(WalRepairJob::Replace(group, std::mem::take(entries)));
        }

        debug_assert_eq!(request.round, search.request.round, "an earlier round's answer counts");
        search.answers.insert(peer, holding);
        true
    }
}

/// Reports from time to time that the member still waits, and which of the `voters` do not answer.
fn remind(facts: &Facts, search: &mut Search, mut voters: Vec<NodeId>, out: &mut Decisions) {
    if facts.now_ms < search.remind_at_ms {
        return;
    }
    probe("repair/entry-awaited");
    search.remind_at_ms = facts.now_ms + REMINDER_MS;

    voters.retain(|id| !search.answers.contains_key(id) || facts.peers.is_down(*id));
    let EntryRequest { group, from: index, .. } = search.request;
    out.report_repair(RepairEvent::EntryMissing { group, index, silent: voters });
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
    const TORN: Damage = Damage { index: LogIndex(5), term: Term(1), was_synced: false };

    fn search(answers: &[Holding]) -> Search {
        let Damage { index, term, .. } = TORN;
        Search {
            request: EntryRequest { group: GroupId::ROOT, round: 1, from: index, to: index, term },
            answers: VOTERS.into_iter().zip(answers.iter().cloned()).collect(),
            is_second_round: false,
            ask_at_ms: 0,
            remind_at_ms: 0,
            awaits_learners_until_ms: 0,
        }
    }

    #[test]
    fn an_entry_is_only_here_if_every_other_voter_lacks_it() {
        assert!(search(&[Holding::Absent, Holding::Absent]).is_only_here(&VOTERS));
        assert!(!search(&[Holding::Absent]).is_only_here(&VOTERS), "one has not answered");
        assert!(!search(&[Holding::Absent, Holding::Trimmed]).is_only_here(&VOTERS));
        assert!(!search(&[]).is_only_here(&[]), "a sole voter has committed it");
    }

    #[test]
    fn an_entry_is_torn_only_if_no_copy_is_known_to_have_been_synced() {
        let unconfirmed = search(&[Holding::Absent, Holding::Unconfirmed]);
        assert!(unconfirmed.is_torn(&VOTERS, TORN));
        assert!(!unconfirmed.is_torn(&VOTERS, Damage { was_synced: true, ..TORN }));
        assert!(!search(&[Holding::Absent, Holding::Damaged]).is_torn(&VOTERS, TORN));
    }

    #[test]
    fn a_leader_or_a_commit_index_disputes_a_discard() {
        let conf = crate::types::ConfState::of_voters(VOTERS.to_vec());
        let status = Status { id: NodeId(1), conf, ..Status::default() };
        assert!(is_undisputed(&status, TORN));

        assert!(!is_undisputed(&Status { leader: NodeId(2), ..status.clone() }, TORN));
        assert!(
            !is_undisputed(&Status { commit: LogIndex(1), ..status.clone() }, TORN),
            "not applied"
        );
        assert!(!is_undisputed(
            &Status { commit: TORN.index, applied: TORN.index, ..status },
            TORN
        ));
    }
}
