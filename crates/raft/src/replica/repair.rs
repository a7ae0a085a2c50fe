//! A replica whose storage is damaged.
//!
//! **Damaged entries.** The host knows each entry's index and term even if it has lost the data.
//! Such an entry stays in the log, so the replica votes exactly as it would have without the
//! damage, and cannot help to elect a leader that lacks an entry which it has acknowledged. Until
//! the host has replaced the data, the replica does not apply the entry, does not acknowledge it
//! unless it is already committed, and does not campaign. A leader that lacks the entry overwrites
//! it as usual. A leader whose own uncommitted entry stays damaged steps down.
//!
//! **Damaged state.** Committed state is the same on every replica, so any peer's snapshot can
//! replace the state machine's state. The log is kept if it contains the snapshot's last entry,
//! because the entries after that one may have been acknowledged.

use super::{Replica, State};
use crate::log::Found;
use crate::probes::probe;
use crate::types::message::SnapshotMeta;
use crate::types::{Entry, LogIndex, Message, MessageBody, NodeId, Term};
use crate::validate::{self, Ahead};
use crate::{Effect, Effects};

/// An entry whose data the host cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The entry's index.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// Whether the entry is known to have been durable. If not, its write may have been torn.
    pub was_synced: bool,
}

impl Replica {
    /// Records that an entry's data is lost. Returns false if the log does not have that entry, or
    /// if the damage is already known.
    pub fn mark_damaged(&mut self, Damage { index, term, was_synced }: Damage) -> bool {
        let log = &mut self.common.log;
        index > log.start().0 && log.matches(index, term) && log.mark_damaged(index, was_synced)
    }

    /// Returns the damaged entries from index `from` on, in order.
    pub fn damaged_from(&self, from: LogIndex) -> impl Iterator<Item = Damage> {
        let log = &self.common.log;
        log.damaged_from(from).map(|(index, was_synced)| {
            let term = log.term(index).expect("a damaged entry is in the log");
            Damage { index, term, was_synced }
        })
    }

    /// Records that the host has durably replaced the data of these entries. Returns how many of
    /// them were damaged.
    pub fn mark_repaired(&mut self, entries: &[(LogIndex, Term)], fx: &mut Effects) -> usize {
        let log = &mut self.common.log;
        let mut repaired = 0;
        for &(index, term) in entries {
            // A leader may have overwritten the entry meanwhile.
            if log.matches(index, term) && log.mark_repaired(index) {
                repaired += 1;
            }
        }

        self.resume(fx);
        repaired
    }

    /// Truncates the log, starting with the damaged entry at `from`. The host must have made sure
    /// that the entry is not committed, and that no leader can still commit it by counting this
    /// replica's acknowledgement. The host must remove the entries from its WAL before it writes
    /// any later effect.
    pub fn discard_damaged(&mut self, from: LogIndex, fx: &mut Effects) {
        assert!(from > self.common.commit(), "a committed entry would be discarded");

        // A leader never truncates its log, and a candidate has asked for votes with this one.
        if !matches!(self.state, State::Follower(_)) {
            probe("repair/role-given-up-to-discard");
            self.step_down("its log has a damaged entry", fx);
        }

        self.common.log.truncate(from);
        self.resume(fx);
    }

    /// Returns the entries from `from` on if they are in memory, up to `to` and about `bytes_max`.
    pub fn cached_entries(&self, from: LogIndex, to: LogIndex, bytes_max: usize) -> Vec<Entry> {
        let log = &self.common.log;
        let to = to.min(log.last());
        if from <= log.start().0 || from > to {
            return Vec::new();
        }

        match log.find(from, to, bytes_max, usize::MAX) {
            Found::Entries(entries) => entries,
            Found::Older { .. } => Vec::new(),
        }
    }

    /// Returns the index of the last entry that was emitted in `Effect::Apply`.
    pub fn handed_out(&self) -> LogIndex {
        self.common.apply.handed_out()
    }

    /// Suspends or resumes a replica whose state machine is damaged. A suspended replica emits no
    /// entries for applying. It may still lead, because it may be the only one with the whole log.
    pub fn set_suspended(&mut self, is_suspended: bool, fx: &mut Effects) {
        self.common.is_suspended = is_suspended;
        self.finish(fx);
    }

    /// Emits no entries after `limit` for applying, so that the host can take a snapshot at exactly
    /// that index. `None` removes the limit.
    pub fn set_apply_limit(&mut self, limit: Option<LogIndex>, fx: &mut Effects) {
        self.common.apply_limit = limit;
        self.finish(fx);
    }

    /// Starts replacing the state machine's state with a snapshot that the peer `from` has offered,
    /// by emitting `Effect::InstallSnapshot`. Returns false if the offer is invalid, or if this
    /// replica leads other voters, is installing another snapshot, or has already emitted entries
    /// past the snapshot's index for applying.
    ///
    /// A group's only voter cannot transfer its leadership, so it steps down for the installation,
    /// and elects itself again afterwards.
    pub fn restore_from(&mut self, from: NodeId, meta: SnapshotMeta, fx: &mut Effects) -> bool {
        let common = &self.common;
        let to = common.id();
        let term = common.term().max(meta.term);

        // The offer did not arrive as a Raft message, so validate it as if it had.
        let body = MessageBody::Snapshot { meta: meta.clone() };
        let offer = Message { group: common.config.group, from, to, term, body };
        let is_valid = validate::check(&offer).is_ok()
            && validate::ahead(common.term(), term) != Ahead::Never
            && meta.conf.members().contains(&to)
            && (meta.index > common.commit() || common.log.matches(meta.index, meta.term));

        let leads_voters = matches!(self.state, State::Leader(_)) && !self.leads_alone();
        let is_free = common.installing.is_none() && !leads_voters;
        if !is_valid || !is_free || meta.index < self.handed_out() {
            probe("repair/snapshot-offer-unusable");
            return false;
        }

        // Only a follower installs a snapshot, and its term must not be older than the snapshot's.
        if term > common.term() || !matches!(self.state, State::Follower(_)) {
            probe("repair/role-given-up-for-snapshot");
            self.become_follower(term, NodeId::NONE, fx);
        }

        self.common.installing = Some((from, meta.clone()));
        fx.push(Effect::InstallSnapshot { from, meta });
        self.finish(fx);
        true
    }

    /// Resumes the work that damage may have blocked: campaigning, and emitting committed entries.
    fn resume(&mut self, fx: &mut Effects) {
        let is_alone = self.common.other_voters().is_empty();
        if (self.common.campaign_wanted || is_alone) && self.common.campaign_obstacle().is_none() {
            probe("repair/campaign-resumed");
            self.campaign_soon(fx);
        }
        self.finish(fx);
    }
}
