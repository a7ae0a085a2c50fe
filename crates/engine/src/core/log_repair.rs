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

use super::Core;
use crate::StateMachine;
use crate::repair::{
    ApplyRepairJob, EntryRequest, Holding, REMINDER_MS, RepairEvent, RepairMessage, WalRepairJob,
};
use crate::types::{Entry, GroupId, LogIndex, Message, MessageBody, NodeId, Term, limits};
use quorate_raft::probes::probe;
use quorate_raft::{Damage, Replica};
use quorate_storage::wal::DamagedEntry;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(super) struct LogRepair {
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
        LogRepair { searches: BTreeMap::new(), unstarted, last_round: origin }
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

impl<M: StateMachine> Core<M> {
    /// Tells the group's replica which of its log entries were found damaged during WAL recovery.
    /// Called before the replica's first step.
    pub(super) fn mark_recovered_damage(&mut self, group: GroupId) {
        let unstarted = &mut self.repair.log.unstarted;
        let entries = unstarted.extract_if(.., |entry| entry.group == group).collect();
        self.entries_damaged(entries);
    }

    pub(super) fn entries_damaged(&mut self, entries: Vec<DamagedEntry>) {
        for of_group in entries.chunk_by(|a, b| a.group == b.group) {
            let group = of_group[0].group;
            if !self.groups.contains_key(&group) {
                probe("repair/damage-kept-for-unstarted-replica");
                self.repair.log.unstarted.retain(|entry| entry.group != group);
                self.repair.log.unstarted.extend_from_slice(of_group);
                continue;
            }
            let is_new = |entry: &&DamagedEntry| {
                let &DamagedEntry { index, term, was_synced, .. } = *entry;
                let damage = Damage { index, term, was_synced };
                self.host.with_replica(group, |replica, _| replica.mark_damaged(damage))
            };
            let new: Vec<&DamagedEntry> = of_group.iter().filter(is_new).collect();
            let Some(&&DamagedEntry { index, was_synced, ref path, offset, .. }) = new.first()
            else {
                continue;
            };
            let (count, path) = (new.len() as u64, path.clone());
            self.report_repair(RepairEvent::EntriesDamaged {
                group,
                index,
                count,
                was_synced,
                path,
                offset,
            });
            self.repair.log.searches.entry(group).or_default();
        }
    }

    /// Takes the next step in repairing the group's log.
    pub(super) fn review_log(&mut self, group: GroupId) {
        let replica = self.host.replica(group).expect("a group with damage is hosted");
        let Some(damage) = most_urgent(replica) else {
            self.repair.log.searches.remove(&group);
            return self.report_repair(RepairEvent::LogRepaired(group));
        };
        let (from, term, now) = (damage.index, damage.term, self.now_ms);
        let run = replica.damaged_from(from).zip(from.0..);
        let run = run.take_while(|(it, index)| (it.index.0, it.term) == (*index, term));
        let to = run.last().map_or(from, |(it, _)| it.index);
        let is_applied = from <= replica.applied();
        let cached = replica.cached_entries(from, to, limits::APPEND_BYTES_MAX);

        let (round, retry_ms) = (self.repair.log.next_round(), self.repair_retry_ms());
        let search = self.repair.log.searches.entry(group).or_default();
        search.take_if(|search| (search.request.from, search.request.term) != (from, term));
        let search = search.get_or_insert_with(|| Search {
            request: EntryRequest { group, round, from, to, term },
            answers: BTreeMap::new(),
            is_second_round: false,
            ask_at_ms: now,
            remind_at_ms: now + 2 * self.config.election_ms(),
            awaits_learners_until_ms: now + 2 * self.config.election_ms(),
        });
        if now >= search.ask_at_ms {
            search.ask_at_ms = now + retry_ms;
            let request = search.request;
            if cached.is_empty() {
                probe("repair/entry-requested");
                self.ask_for_entries(request);
            } else {
                probe("repair/entry-taken-from-memory");
                self.on_wal_worker(WalRepairJob::Replace(group, cached));
            }
            if is_applied {
                probe("repair/applied-entry-awaits-checkpoint");
                // The entry is already applied. Once both of the store's checkpoints include it, it
                // is trimmed from the log, and no good copy is needed.
                self.on_apply_worker(ApplyRepairJob::Checkpoint(group));
            }
        }
        self.discard_or_wait(group, damage);
    }

    fn ask_for_entries(&mut self, request: EntryRequest) {
        for peer in self.other_replicas(request.group) {
            self.send_repair(peer, RepairMessage::EntryRequest(request));
        }
    }

    /// Discards the damaged entry if that is safe (see the module documentation). Otherwise reports
    /// that the member is still waiting for a good copy.
    fn discard_or_wait(&mut self, group: GroupId, damage: Damage) {
        let (me, now, round) = (self.config.node, self.now_ms, self.repair.log.next_round());
        let status = self.status(group).expect("a group with damage is hosted");
        let is_busy = self.groups[&group].fetch.is_some() || self.host.has_unsealed_writes(group);
        let replicas = self.other_replicas(group);
        let Some(Some(search)) = self.repair.log.searches.get_mut(&group) else { return };
        let mut voters = [&status.conf.voters[..], &status.conf.voters_outgoing].concat();
        let is_known = !voters.is_empty();
        voters.sort_unstable();
        voters.dedup();
        voters.retain(|id| *id != me && !self.root.removed.contains(id));
        let all_answered = |accepts: fn(&Holding) -> bool| {
            voters.iter().all(|id| search.answers.get(id).is_some_and(accepts))
        };
        let is_only_here =
            !voters.is_empty() && all_answered(|holding| *holding == Holding::Absent);
        let is_torn = !damage.was_synced
            && all_answered(|it| matches!(it, Holding::Absent | Holding::Unconfirmed));
        let is_undisputed = is_known
            && (status.leader.is_none() || status.leader == me)
            && status.applied == status.commit
            && status.commit < damage.index;
        let may_have_copy = |id: &NodeId| {
            matches!(search.answers.get(id), None | Some(Holding::Intact(_) | Holding::Trimmed))
        };
        let awaits_learner = !is_only_here
            && now < search.awaits_learners_until_ms
            && replicas.iter().any(may_have_copy);
        if !is_undisputed && (is_only_here || is_torn) {
            probe("repair/discard-disputed");
        }
        if is_undisputed && (is_only_here || is_torn) {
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
                let request = search.request;
                self.ask_for_entries(request);
            } else if !is_busy && !awaits_learner {
                search.assert_allows_discarding(damage, &status, &self.root.removed);
                if damage.was_synced {
                    probe("repair/unreplicated-entry-discarded");
                } else {
                    probe("repair/torn-entry-discarded");
                }
                if voters.is_empty() {
                    probe("repair/sole-voter-discards");
                }
                self.host.discard_damaged(group, damage.index);
                self.on_wal_worker(WalRepairJob::Discard(group, damage.index));
                self.repair.totals.entries_discarded += status.last.0 - damage.index.0 + 1;
                self.report_repair(RepairEvent::TailDiscarded(group, damage.index));
                self.repair.log.searches.insert(group, None);
            }
            return;
        }
        let is_round_open = is_undisputed && !all_answered(|_| true);
        if search.is_second_round && !is_round_open {
            probe("repair/second-round-contradicts-first");
        }
        search.is_second_round &= is_round_open;
        if now >= search.remind_at_ms && damage.index > status.applied && !is_busy {
            probe("repair/entry-awaited");
            search.remind_at_ms = now + REMINDER_MS;
            let mut silent = voters.clone();
            silent.retain(|id| !search.answers.contains_key(id) || self.peers.is_down(*id));
            self.report_repair(RepairEvent::EntryMissing { group, index: damage.index, silent });
        }
    }

    pub(super) fn entries_requested(&mut self, peer: NodeId, request: EntryRequest) {
        let EntryRequest { group, from, to, term, .. } = request;
        if self.lifecycle.orphan(group).is_some() {
            probe("repair/entry-requested-of-unstarted-replica");
        }
        let holding = match self.host.replica(group) {
            // This member has the group's Raft log, but the replica starts only after the root
            // group's log is replayed. Do not answer yet: `Absent` could be false.
            None if self.lifecycle.orphan(group).is_some_and(|log| log.last >= from) => return,
            None => Holding::Absent,
            Some(replica) if from <= replica.log_start().0 => Holding::Trimmed,
            Some(replica) if replica.log_term(from) != Some(term) => Holding::Absent,
            Some(replica) => {
                let cached = replica.cached_entries(from, to, limits::APPEND_BYTES_MAX);
                let damage =
                    replica.damaged_from(from).next().filter(|damage| damage.index == from);
                match damage {
                    _ if !cached.is_empty() => Holding::Intact(cached),
                    Some(Damage { was_synced: true, .. }) => Holding::Damaged,
                    Some(_) => Holding::Unconfirmed,
                    None => return self.on_wal_worker(WalRepairJob::ReadForPeer(peer, request)),
                }
            }
        };
        self.reply_with(peer, request, holding);
    }

    pub(super) fn send_entries(
        &mut self,
        peer: NodeId,
        request: EntryRequest,
        entries: Vec<Entry>,
    ) {
        if entries.is_empty() {
            probe("repair/requested-entry-unreadable");
        }
        // If no entries were read, the entry is damaged or gone on this member too. Send no reply
        // now. The peer will ask again, and the reply to that request says which is the case.
        if !entries.is_empty() {
            self.reply_with(peer, request, Holding::Intact(entries));
        }
    }

    /// Returns whether the requested entry is, or may have been, in this member's log, other than
    /// as a torn write.
    fn may_have_acknowledged(&self, EntryRequest { group, from, term, .. }: EntryRequest) -> bool {
        let Some(replica) = self.host.replica(group) else {
            return self.logged(group).is_some_and(|(_, last)| from <= last);
        };
        let is_torn =
            replica.damaged_from(from).any(|damage| damage.index == from && !damage.was_synced);
        replica.log_start().0 >= from || replica.log_term(from) == Some(term) && !is_torn
    }

    fn reply_with(&mut self, peer: NodeId, request: EntryRequest, holding: Holding) {
        match holding {
            Holding::Intact(_) => probe("repair/answered-intact"),
            Holding::Absent => probe("repair/answered-absent"),
            Holding::Trimmed => probe("repair/answered-trimmed"),
            Holding::Damaged => probe("repair/answered-damaged"),
            Holding::Unconfirmed => probe("repair/answered-unconfirmed"),
        }
        debug_assert!(
            !matches!(holding, Holding::Absent | Holding::Unconfirmed)
                || !self.may_have_acknowledged(request),
            "{holding:?} lets a peer discard an entry that this member may have acknowledged"
        );
        let committed = self.host.replica(request.group).and_then(|replica| {
            let index = replica.commit().min(request.from);
            Some((index, replica.log_term(index)?))
        });
        let committed = committed.unwrap_or_default();
        self.send_repair(peer, RepairMessage::EntryReply { request, holding, committed });
    }

    pub(super) fn entries_arrived(
        &mut self,
        peer: NodeId,
        request: EntryRequest,
        holding: Holding,
        (index, term): (LogIndex, Term),
    ) {
        let group = request.group;
        let Some(Some(search)) = self.repair.log.searches.get_mut(&group) else { return };
        if search.request != request {
            probe("repair/stale-answer-ignored");
            return;
        }
        let (holding, entries) = match holding {
            Holding::Intact(entries) => (Holding::Intact(Vec::new()), entries),
            holding => (holding, Vec::new()),
        };
        debug_assert_eq!(request.round, search.request.round, "an earlier round's answer counts");
        search.answers.insert(peer, holding);
        if term > Term::ZERO {
            let (to, body) = (self.config.node, MessageBody::Committed { index, term });
            self.host.receive(Message { group, from: peer, to, term: Term::ZERO, body });
        }
        if !entries.is_empty() {
            probe("repair/entry-copy-arrived");
            self.on_wal_worker(WalRepairJob::Replace(group, entries));
        }
        self.review_log(group);
    }

    pub(super) fn entries_replaced(&mut self, group: GroupId, entries: &[(LogIndex, Term)]) {
        if self.repair.log.searches.contains_key(&group) {
            let repaired =
                self.host.with_replica(group, |replica, fx| replica.mark_repaired(entries, fx));
            self.repair.totals.entries_repaired += repaired as u64;
            self.review_log(group);
        }
    }
}
