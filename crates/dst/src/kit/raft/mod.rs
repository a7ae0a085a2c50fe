//! Checks Raft's safety properties from outside the members, at every step.
//!
//! The properties of the Raft paper are election safety, log matching, state machine safety and
//! leader completeness. In addition:
//!
//! - A committed entry is on a quorum of disks.
//! - Terms and commit indexes never decrease within a process.
//! - Replicas have equal states at equal indexes.
//! - A vote or an entry is synced before a message acknowledges it.
//!
//! The checks use only what members write, send, apply and report. They never trust a member's own
//! checks.

pub mod committed_log;
pub mod configurations;
mod log_shape;
pub mod pending_changes;
mod self_test;
pub mod votes;

pub use log_shape::LogShape;
pub use self_test::self_check;

use crate::kit::trace::{LogTerms, hash_bytes};
use committed_log::CommittedLog;
use configurations::{Confs, is_quorum};
use log_shape::replay;
use pending_changes::Changes;
use quorate_engine::codec::raft::decode_conf_change;
use quorate_engine::multiraft::output::BOOT_INDEX;
use quorate_engine::types::{
    ConfState, Entry, EntryKind, GroupId, LogIndex, Message, MessageBody, NodeId, Term,
};
use quorate_storage::types::map::Map;
use quorate_storage::wal::Record;
use std::collections::{BTreeMap, BTreeSet};
use votes::Votes;

use super::invariants::ensure;
pub use super::invariants::{Checked, Violation};

/// Returns a hash of an entry's term, kind and data.
pub fn entry_hash(entry: &Entry) -> u64 {
    let kind = match entry.kind {
        EntryKind::Empty => 1,
        EntryKind::Command => 2,
        EntryKind::ConfChange => 3,
    };
    hash_bytes(&entry.data).rotate_left(7) ^ entry.term.0.wrapping_mul(0x9e37_79b9) ^ kind
}

#[derive(Clone, Debug, Default)]
struct Seen {
    process: u64,
    term: Term,
    commit: LogIndex,
    applied: LogIndex,
    leads: bool,
    conf: ConfState,
}

/// The Raft status that a replica reports.
#[derive(Clone, Debug, Default)]
pub struct RaftState {
    /// The current term.
    pub term: Term,
    /// The candidate that the replica voted for in this term.
    pub vote: NodeId,
    /// Whether the replica is the leader.
    pub is_leader: bool,
    /// The commit index.
    pub commit: LogIndex,
    /// The applied index.
    pub applied: LogIndex,
    /// The index of the log's last entry.
    pub last: LogIndex,
    /// The current configuration.
    pub conf: ConfState,
}

impl From<quorate_raft::Status> for RaftState {
    fn from(status: quorate_raft::Status) -> RaftState {
        RaftState {
            term: status.term,
            vote: status.vote,
            is_leader: status.role == quorate_raft::Role::Leader,
            commit: status.commit,
            applied: status.applied,
            last: status.last,
            conf: status.conf,
        }
    }
}

/// The safety checker for all groups of one cluster.
#[derive(Default)]
pub struct Safety {
    /// The configuration history of each group.
    pub confs: Confs,
    leaders: BTreeMap<(GroupId, Term), NodeId>,
    committed: BTreeMap<GroupId, CommittedLog>,
    entries: BTreeMap<GroupId, BTreeMap<(LogIndex, Term), u64>>,
    states: BTreeMap<GroupId, BTreeMap<LogIndex, (u64, NodeId)>>,
    seen: Map<(NodeId, GroupId), Seen>,
    /// The logs that each member has synced.
    durable: BTreeMap<NodeId, BTreeMap<GroupId, LogShape>>,
    /// The groups that were destroyed, which are exempt from the quorum checks. A member drops a
    /// group's log when it learns of the destruction. A member that has not learned of it yet may
    /// still count votes and entries from the dropped log toward a quorum.
    destroyed: BTreeSet<GroupId>,
    /// The records that each member has written since its last sync.
    unsynced: BTreeMap<NodeId, Vec<Record>>,
    /// The configuration changes in each member's log.
    pub changes: Changes,
    /// The vote requests that each member has received.
    pub votes: Votes,
    /// Whether a state machine has been given a bug that makes its replica differ.
    pub may_diverge: bool,
    /// The number of leaders elected so far.
    pub elections: u64,
}

impl Safety {
    /// Creates a checker for groups 1 to `groups`, whose initial voters are `initial_voters`.
    pub fn new(groups: u64, initial_voters: &[NodeId]) -> Safety {
        let committed = (1..=groups).map(|g| (GroupId(g), CommittedLog::bootstrapped())).collect();
        Safety { confs: Confs::new(groups, initial_voters), committed, ..Safety::default() }
    }

    /// Registers a new group with these voters.
    pub fn found(&mut self, group: GroupId, voters: Vec<NodeId>) {
        self.confs.begin(group, BOOT_INDEX, voters);
        self.committed.insert(group, CommittedLog::bootstrapped());
    }

    /// Registers a group whose earlier history is unknown, and which has `conf` at the index `applied`.
    pub fn adopt(&mut self, group: GroupId, applied: LogIndex, conf: ConfState) {
        self.confs.begin_with(group, applied, conf);
        self.committed.insert(group, CommittedLog::unknown_up_to(applied));
    }

    /// Forgets the terms beyond those on the disk of `survivor`, whose new cluster may use them again.
    pub(crate) fn forget_terms_unknown_to(&mut self, survivor: NodeId) {
        for (&group, log) in self.durable.get(&survivor).into_iter().flatten() {
            self.leaders.retain(|(other, term), _| *other != group || *term <= log.hard.term);
            if let Some(entries) = self.entries.get_mut(&group) {
                entries.retain(|(_, term), _| *term <= log.hard.term);
            }
        }
    }

    /// Records that a group was destroyed.
    pub fn on_destroyed(&mut self, group: GroupId) {
        self.destroyed.insert(group);
    }

    /// Returns the highest log index that any member has applied in `group`.
    pub fn committed_index(&self, group: GroupId) -> LogIndex {
        self.committed.get(&group).map_or(LogIndex::ZERO, CommittedLog::last)
    }

    /// Returns the entry terms in the log of `group` that member `node` has synced, for the HTML
    /// timeline.
    pub fn log_on_disk(&self, node: NodeId, group: GroupId) -> LogTerms {
        self.durable.get(&node).and_then(|m| m.get(&group)).map_or_else(LogTerms::default, |log| {
            LogTerms::of(log.start.0, log.terms.iter().map(|(i, t)| (*i, *t)))
        })
    }
    /// Returns the terms of a group's committed log, for the timeline.
    pub fn log_committed(&self, group: GroupId) -> LogTerms {
        let log = self.committed.get(&group);
        LogTerms::of(LogIndex::ZERO, log.into_iter().flat_map(CommittedLog::terms))
    }

    /// Checks a replica's status after each step of its member.
    pub fn on_status(
        &mut self,
        process: u64,
        node: NodeId,
        group: GroupId,
        raft_state: &RaftState,
    ) -> Checked {
        let committed = self.committed.get(&group);
        let seen = self.seen.entry((node, group)).or_default();
        if seen.process == process {
            ensure!(
                raft_state.term >= seen.term,
                "monotone-term",
                "group {group}: the term of member {node} went back to {} from {}",
                raft_state.term,
                seen.term
            );
            ensure!(
                raft_state.commit >= seen.commit && raft_state.applied >= seen.applied,
                "monotone-commit",
                "group {group}: member {node} went back to commit {} applied {}, from commit {} \
                 applied {}",
                raft_state.commit,
                raft_state.applied,
                seen.commit,
                seen.applied
            );
        }
        // A replica that has not received its first snapshot has no configuration.
        let expected =
            self.confs.at(group, raft_state.applied).filter(|_| !raft_state.conf.voters.is_empty());
        ensure!(
            expected.is_none_or(|expected| *expected == raft_state.conf),
            "configuration",
            "group {group}: member {node} has applied {} and uses the configuration {:?}, but \
             the committed changes give {:?}",
            raft_state.applied,
            raft_state.conf,
            expected
        );
        // When a leader advances its commit index, a quorum of its current configuration must have
        // synced the entry at the new commit index.
        let was_leader = seen.process == process && seen.leads && seen.term == raft_state.term;
        let lives = !self.destroyed.contains(&group);
        if raft_state.is_leader
            && was_leader
            && raft_state.commit > seen.commit
            && raft_state.conf == seen.conf
            && lives
        {
            let durable = &self.durable;
            let has = |id: NodeId| {
                let log = durable.get(&id).and_then(|m| m.get(&group));
                log.is_some_and(|l| l.holds(raft_state.commit, raft_state.term))
            };
            ensure!(
                is_quorum(&raft_state.conf, has),
                "committed-by-quorum",
                "group {group}: member {node} commits index {} in term {}, but no quorum of {:?} \
                 has synced that entry",
                raft_state.commit,
                raft_state.term,
                raft_state.conf
            );
        }
        seen.process = process;
        seen.term = raft_state.term;
        seen.commit = raft_state.commit;
        seen.applied = raft_state.applied;
        seen.leads = raft_state.is_leader;
        if seen.conf != raft_state.conf {
            seen.conf.clone_from(&raft_state.conf);
        }
        if raft_state.is_leader {
            let known = self.leaders.get(&(group, raft_state.term)).copied();
            ensure!(
                known.is_none_or(|k| k == node),
                "election-safety",
                "group {group}: term {} has two leaders, members {} and {node}",
                raft_state.term,
                known.unwrap_or_default()
            );
            if known.is_none() {
                self.leaders.insert((group, raft_state.term), node);
                self.elections += 1;
                // A new leader must have the votes of a quorum. It may have learned of a
                // configuration change since its election, so a quorum of the previous
                // configuration counts too.
                let durable = &self.durable;
                let voted = |id: NodeId| {
                    let log = durable.get(&id).and_then(|m| m.get(&group));
                    log.is_some_and(|log| {
                        log.hard.term > raft_state.term
                            || log.hard.term == raft_state.term && log.hard.vote == node
                    })
                };
                let elects = |conf: &ConfState| {
                    let votes = conf.voters.contains(&node) || conf.voters_outgoing.contains(&node);
                    votes && is_quorum(conf, voted)
                };
                ensure!(
                    !lives
                        || elects(&raft_state.conf)
                        || self.confs.before(group, &raft_state.conf).is_some_and(elects),
                    "election-quorum",
                    "group {group}: member {node} is the leader in term {} without the votes of \
                     a quorum of {:?}",
                    raft_state.term,
                    raft_state.conf
                );
                let before =
                    committed.map_or(LogIndex::ZERO, |log| log.last_before(raft_state.term));
                ensure!(
                    raft_state.last >= before,
                    "leader-completeness",
                    "group {group}: member {node} is the leader in term {} with a log that ends \
                     at {}, but index {} was committed in an earlier term",
                    raft_state.term,
                    raft_state.last,
                    before
                );
            }
        }
        Ok(())
    }

    /// Checks entries that a member is about to write to its WAL.
    pub fn on_append(&mut self, node: NodeId, group: GroupId, entries: &[Entry]) -> Checked {
        let committed = self.committed_index(group);
        let known = self.entries.entry(group).or_default();
        for entry in entries {
            if entry.kind == EntryKind::ConfChange
                && entry.index > committed
                && let Ok(change) = decode_conf_change(&entry.data)
            {
                self.confs.on_append(group, entry.index, change);
            }
            let hash = entry_hash(entry);
            let old = *known.entry((entry.index, entry.term)).or_insert(hash);
            ensure!(
                old == hash,
                "log-matching",
                "group {group} index {} term {}: member {node} appends an entry whose data \
                 differs from that of an earlier entry with the same index and term",
                entry.index,
                entry.term
            );
        }
        let applied = self.seen.get(&(node, group)).map_or(LogIndex::ZERO, |s| s.applied);
        let leaders = &self.leaders;
        let leads = |term| leaders.get(&(group, term)) == Some(&node);
        self.changes.on_append(node, group, entries, applied, leads)?;
        if let Some(log) = self.committed.get(&group) {
            log.check_append(node, group, entries)?;
        }
        Ok(())
    }

    /// Checks the entries that member `node` is about to apply. `term` is that member's current
    /// term. Returns the entries that no member had applied before.
    pub fn on_apply<'e>(
        &mut self,
        node: NodeId,
        group: GroupId,
        term: Term,
        entries: &'e [Entry],
    ) -> Result<Vec<&'e Entry>, Violation> {
        for entry in entries {
            // A store that can reach its disk at any time would be ahead of the WAL after a crash.
            ensure!(
                self.has_synced(node, group, (entry.index, entry.term)),
                "applied-is-durable-here",
                "group {group} index {}: member {node} applies an entry that is not durable in \
                 its own log",
                entry.index
            );
        }
        self.on_early_apply(node, group, term, entries)
    }

    pub(crate) fn has_synced(&self, node: NodeId, group: GroupId, entry: (LogIndex, Term)) -> bool {
        self.synced_log(node, group).is_some_and(|log| log.holds(entry.0, entry.1))
    }

    /// Checks a checkpoint that has just become durable, and that ends with the entry `last`.
    pub(crate) fn on_checkpoint(
        &self,
        node: NodeId,
        group: GroupId,
        last: (LogIndex, Term),
    ) -> Checked {
        ensure!(
            self.has_synced(node, group, last),
            "checkpoint-ahead-of-wal",
            "group {group} index {}: member {node} has checkpointed an entry that is not durable in \
             its own log",
            last.0
        );
        Ok(())
    }

    /// Like `on_apply`, for a member that need not wait for its own disk.
    pub(crate) fn on_early_apply<'e>(
        &mut self,
        node: NodeId,
        group: GroupId,
        term: Term,
        entries: &'e [Entry],
    ) -> Result<Vec<&'e Entry>, Violation> {
        let mut fresh = Vec::new();
        for entry in entries {
            let log = self.committed.entry(group).or_default();
            if !log.on_apply(node, group, entry, term)? {
                continue;
            }
            let durable = &self.durable;
            let has = |id: NodeId| {
                let log = durable.get(&id).and_then(|m| m.get(&group));
                log.is_some_and(|l| l.holds(entry.index, entry.term))
            };
            ensure!(
                self.destroyed.contains(&group)
                    || self.confs.deciding(group, entry.index).any(|conf| is_quorum(conf, has)),
                "committed-is-durable",
                "group {group} index {} term {}: member {node} applies the entry, but no quorum \
                 of {:?} has synced it",
                entry.index,
                entry.term,
                self.confs.deciding(group, entry.index).collect::<Vec<_>>()
            );
            self.confs.on_commit(group, entry.index);
            fresh.push(entry);
        }
        Ok(fresh)
    }

    /// Checks that all replicas have the same state hash after applying `index`.
    pub fn on_state(
        &mut self,
        node: NodeId,
        group: GroupId,
        index: LogIndex,
        hash: u64,
    ) -> Checked {
        let (old, who) =
            *self.states.entry(group).or_default().entry(index).or_insert((hash, node));
        ensure!(
            old == hash || self.may_diverge,
            "state-equality",
            "group {group} index {index}: the state hash is {hash:016x} on member {node}, but \
             {old:016x} on member {who}"
        );
        Ok(())
    }

    /// Records a batch that is about to be written. From now on, a crash may preserve any part of
    /// it.
    pub fn on_write(&mut self, node: NodeId, records: &[Record]) {
        self.unsynced.entry(node).or_default().extend_from_slice(records);
        for record in records {
            // Forget the dropped replica's status. If this member hosts the group again, that is a
            // new replica.
            if let Record::DropGroup { group } = record {
                self.seen.remove(&(node, *group));
            }
        }
    }

    /// Returns whether the member has synced a log of the group.
    pub fn has_log(&self, node: NodeId, group: GroupId) -> bool {
        self.durable.get(&node).is_some_and(|logs| logs.contains_key(&group))
    }

    /// Records a completed sync, which makes all of the member's earlier writes durable.
    pub fn on_synced(&mut self, node: NodeId) {
        let disk = self.durable.entry(node).or_default();
        for record in self.unsynced.remove(&node).into_iter().flatten() {
            replay(disk, &record);
        }
    }

    /// Returns the member's synced log of the group.
    pub fn synced_log(&self, node: NodeId, group: GroupId) -> Option<&LogShape> {
        self.durable.get(&node)?.get(&group)
    }

    pub(crate) fn synced_logs(&self, node: NodeId) -> impl Iterator<Item = (&GroupId, &LogShape)> {
        self.durable.get(&node).into_iter().flatten()
    }

    /// Records that a member has durably replaced these damaged entries.
    pub fn on_repaired(&mut self, node: NodeId, group: GroupId, entries: &[(LogIndex, Term)]) {
        if let Some(log) = self.durable.get_mut(&node).and_then(|logs| logs.get_mut(&group)) {
            entries.iter().for_each(|(index, _)| _ = log.torn.remove(index));
        }
    }

    /// Called when member `node` is about to discard the damaged entry at index `from`, and all
    /// later entries of its Raft log. Checks that this discards no committed entry that the member
    /// had synced. The peers drop the log of a destroyed group, and then report every entry as absent.
    pub fn on_discard(&mut self, node: NodeId, group: GroupId, from: LogIndex) -> Checked {
        let Some(log) = self.durable.get_mut(&node).and_then(|logs| logs.get_mut(&group)) else {
            return Ok(());
        };
        let committed = self.committed.get(&group).into_iter().flat_map(CommittedLog::terms);
        let lost = committed
            .filter(|(index, _)| *index >= from)
            .find(|(index, term)| log.holds(*index, *term));
        ensure!(
            lost.is_none() || self.destroyed.contains(&group),
            "durable-log",
            "group {group}: member {node} discards its log from {from} on, with the committed entry {lost:?}"
        );
        log.truncate(from);
        Ok(())
    }

    /// Records that a member's disk was wiped. The checker forgets the member's unsynced writes. It
    /// keeps the logs that the member had synced, because they were part of the quorums of earlier
    /// commits. No peer accepts the member after the wipe.
    pub fn on_wiped(&mut self, node: NodeId) {
        self.unsynced.remove(&node);
    }

    /// Records that a fault may have taken the end of a member's WAL, so that any logs are right.
    pub fn on_tail_lost(&mut self, node: NodeId) {
        self.unsynced.remove(&node);
        self.durable.remove(&node);
    }

    /// Checks that the logs recovered at a restart contain everything that had been synced.
    pub fn on_recovered(
        &mut self,
        node: NodeId,
        mut found: BTreeMap<GroupId, LogShape>,
    ) -> Checked {
        // `found` holds the recovered logs, and marks every damaged entry as torn (never fully
        // written). Remove that mark from the entries that this member had synced before they were
        // damaged, because those entries did count toward a quorum.
        for (group, LogShape { terms, torn, .. }) in &mut found {
            let had = self.durable.get(&node).and_then(|logs| logs.get(group));
            torn.retain(|index| !had.is_some_and(|had| had.holds(*index, terms[index])));
        }
        let mut intended = self.durable.get(&node).cloned().unwrap_or_default();
        for record in self.unsynced.remove(&node).into_iter().flatten() {
            replay(&mut intended, &record);
        }
        for (group, had) in self.durable.get(&node).into_iter().flatten() {
            let Some(has) = found.get(group) else {
                ensure!(
                    // A group's log may be missing after a restart in two cases: the log was empty,
                    // or the member had written a `DropGroup` record, whether or not it synced that
                    // record.
                    !intended.contains_key(group)
                        || had.hard.term == Term::ZERO && had.last() == LogIndex::ZERO,
                    "durable-after-restart",
                    "group {group}: member {node} no longer has the group's log after a restart"
                );
                continue;
            };
            ensure!(
                has.hard.term > had.hard.term
                    || has.hard.term == had.hard.term
                        && (has.hard.vote == had.hard.vote || had.hard.vote.is_none()),
                "durable-hard-state",
                "group {group}: member {node} had synced term {} and vote {}, but restarts with \
                 term {} and vote {}",
                had.hard.term,
                had.hard.vote,
                has.hard.term,
                has.hard.vote
            );
            // `intended` is the log as it would be if all unsynced writes had survived the crash.
            // Such writes may legitimately have replaced synced entries.
            let intended = intended.get(group);
            // The member may restart from a Raft snapshot that it fetched but had not yet recorded
            // in its WAL. Compare the snapshot's term with the term that the member's old log
            // (`had`) has at the snapshot's index. If they differ, the old log had diverged from
            // the committed log. Its entries after that index were never committed, so it is no
            // violation if they are gone.
            let has_diverged = had.term_at(has.start.0).is_some_and(|term| term != has.start.1);
            for (index, term) in &had.terms {
                let replaced = intended.is_some_and(|w| w.term_at(*index) != Some(*term));
                ensure!(
                    *index <= has.start.0
                        || has_diverged
                        || has.terms.get(index) == Some(term)
                        || replaced
                            && (!has.terms.contains_key(index)
                                || has.terms.get(index)
                                    == intended.and_then(|w| w.terms.get(index))),
                    "durable-log",
                    "group {group}: member {node} had synced entry {index} of term {term}, but \
                     restarts without it: its log is {:?}..{}, and the term at that index is \
                     {:?}",
                    has.start,
                    has.last(),
                    has.terms.get(index)
                );
            }
        }
        self.changes.on_recovered(node, &found);
        self.durable.insert(node, found);
        Ok(())
    }

    /// Checks an outgoing message. The vote or entries that it acknowledges must be on the sender's
    /// disk.
    pub fn on_send(&self, node: NodeId, message: &Message) -> Checked {
        self.votes.on_vote_reply(message)?;
        let none = LogShape::default();
        let disk = self.durable.get(&node).and_then(|m| m.get(&message.group)).unwrap_or(&none);
        match &message.body {
            MessageBody::VoteReply { granted: true } => {
                ensure!(
                    disk.hard.term > message.term
                        || disk.hard.term == message.term && disk.hard.vote == message.to,
                    "message-after-durable",
                    "group {}: member {node} sends its vote for {} in term {} before the vote is \
                     durable; its disk has term {} and vote {}",
                    message.group,
                    message.to,
                    message.term,
                    disk.hard.term,
                    disk.hard.vote
                );
            }
            // A reply with index 0 acknowledges no entries, so it is not checked. Such a reply only
            // informs a stale leader of a newer term.
            MessageBody::AppendReply { index, reject: None } if index.0 > 0 => {
                // The acknowledged entries need not be on disk if the disk already has entries of a
                // newer term. A member handles many messages per WAL write, so a newer leader can
                // replace the acknowledged entries before they are written. That is safe, because
                // the outcome is the same as if the member had synced the entries and replaced them
                // later, and the network had delayed this reply.
                let replaced = disk.term_at(disk.last()).is_some_and(|term| term > message.term);
                ensure!(
                    disk.hard.term >= message.term && (disk.last() >= *index || replaced),
                    "message-after-durable",
                    "group {}: member {node} acknowledges index {index} in term {} before it is \
                     durable; on its disk the log ends at {} and the term is {}",
                    message.group,
                    message.term,
                    disk.last(),
                    disk.hard.term
                );
            }
            _ => {}
        }
        Ok(())
    }
}
