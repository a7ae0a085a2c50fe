//! Asks `DiskSpace` what fits, and frees space: trims and drops logs, and defragments the store.

use crate::StateMachine;
use crate::apply::root_trim_index;
use crate::codec::{Reader, command_batch};
use crate::core::Core;
use crate::core::action::{AnswerOf, Token};
use crate::core::disk_space::{Pending, Verdict};
use crate::core::effect::Effect;
use crate::core::trim::Circumstances;
use crate::effects::jobs::ApplyWorkerJob;
use crate::extension::CoreHooks;
use crate::types::{Entry, EntryKind, Error, GroupId, LogIndex, Message, MessageBody};
use bytes::Bytes;

impl<M: StateMachine> Core<M> {
    /// Refuses a write that exceeds a quota or finds the disk full, and raises NOSPACE if
    /// appropriate.
    pub fn check_space(&mut self, group: GroupId, cost: u64) -> Result<(), Error> {
        if cost == 0 {
            return Ok(());
        }
        self.review_disk();

        let entry = self.groups.get_mut(&group).expect("this member hosts the group");
        let pending = Pending {
            member_bytes: self.proposals.pending_bytes(),
            group_bytes: entry.queue.pending_bytes(),
        };
        let group = (&entry.state, &mut entry.nospace);
        let result = self.disk.check_write(&self.facts, group, pending, cost, &mut self.decisions);
        self.carry_out();
        result
    }

    /// Records a size that no batch reports. A group with an alarm is scanned even while it is quiesced.
    pub(super) fn on_resized(&mut self, group: GroupId, used_bytes: u64) {
        if let Some(entry) = self.groups.get_mut(&group) {
            entry.state.used_bytes = used_bytes;
        }
    }

    /// Returns the size that the group's quota is checked against, without loading an evicted group.
    #[cfg(feature = "inside")]
    pub fn used_bytes_of(&self, group: GroupId) -> Option<u64> {
        self.groups.peek(group, |entry| entry.used_bytes())
    }

    pub(super) fn review_nospace(&mut self, group: GroupId) {
        let entry = self.groups.get_mut(&group).expect("this member hosts the group");
        let pending = Pending {
            member_bytes: self.proposals.pending_bytes(),
            group_bytes: entry.queue.pending_bytes(),
        };
        self.disk.review_alarm(
            &self.facts,
            (&entry.state, &mut entry.nospace),
            pending,
            &mut self.decisions,
        );
        self.carry_out();
    }

    pub(super) fn review_disk(&mut self) {
        let has_changed =
            self.disk.review(&self.facts, self.proposals.pending_bytes(), &mut self.decisions);
        self.carry_out();

        if has_changed {
            for group in self.facts.host.awake() {
                self.check_fitness(group);
            }
        }
    }

    /// Rechecks the disks on every periodic scan, because other programs write to them too.
    pub(super) fn scan_disk(&mut self) {
        self.disk.measure_wal(&mut self.decisions);
        self.review_disk();

        self.disk.retain_groups(|group| self.groups.contains_key(&group));
        self.disk.report(&self.facts, self.proposals.pending_bytes(), &mut self.decisions);
        if self.disk.end_fetch_pause(&self.facts) {
            self.start_fetches();
        }

        let awake = self.facts.host.awake().into_iter().map(|group| &self.groups[&group].state);
        self.disk.stalls.notify_needed_voters(&self.facts, awake, &mut self.decisions);
        self.carry_out();
    }

    fn reserve_wal_space(&mut self, bytes: usize) -> bool {
        let fits = self.disk.reserve_wal_space(&self.facts, bytes as u64, &mut self.decisions);
        self.carry_out();
        fits
    }

    /// Returns whether there is disk space for a proposal of this member's client.
    pub(super) fn disk_admits_own(
        &mut self,
        group: GroupId,
        bytes: usize,
        adds_metadata: bool,
    ) -> bool {
        let is_refused =
            adds_metadata && self.disk.is_exhausted(&self.facts) || self.disk.is_left_behind(group);
        !is_refused && self.reserve_wal_space(bytes)
    }

    /// Returns whether there is enough disk space to pass a peer's message to Raft. Dropping the
    /// message is equivalent to network loss.
    pub(super) fn disk_admits(&mut self, message: &mut Message) -> bool {
        let group = message.group;
        match &mut message.body {
            MessageBody::TimeoutNow => !self.disk.is_full(),
            MessageBody::Propose { data } => self.disk_admits_forwarded(group, data),
            // A rejection would make the leader send the entries again and again.
            MessageBody::Append { .. } if self.facts.is_wal_behind() => false,
            MessageBody::Append { commit, entries, .. } if !entries.is_empty() => {
                !self.repair.failures.is_log_full(&self.facts, group)
                    && self.disk_admits_entries(group, *commit, entries)
            }
            _ => true,
        }
    }

    fn disk_admits_forwarded(&mut self, group: GroupId, data: &mut Vec<Bytes>) -> bool {
        let drops_writes = self.disk.is_full()
            && self
                .group(group)
                .is_some_and(|entry| self.disk.drops_forwarded_writes(&self.facts, &entry.state));
        if drops_writes {
            let proposals = data.iter().flat_map(command_batch::proposals);
            *data = proposals.filter(|data| !self.adds_data(data)).collect();
        }
        !data.is_empty() && self.reserve_wal_space(data.iter().map(Bytes::len).sum())
    }

    fn disk_admits_entries(&mut self, group: GroupId, commit: LogIndex, entries: &[Entry]) -> bool {
        let Some(last) = self.replica(group).map(|replica| replica.last()) else { return true };
        if !self.disk.is_exhausted(&self.facts) {
            self.disk.stop_refusing(group);
            return self.reserve_wal_space(entries.iter().map(Entry::cost).sum());
        }
        self.review_disk();

        let new =
            entries.iter().filter(|entry| entry.index > last && entry.kind == EntryKind::Command);
        let adds_data = new
            .flat_map(|entry| command_batch::proposals(&entry.data))
            .any(|data| self.adds_data(&data));
        let state = &self.groups[&group].state;
        let verdict = self.disk.admit_entries(
            &self.facts,
            state,
            (entries, commit),
            adds_data,
            &mut self.decisions,
        );
        self.carry_out();

        if verdict == Verdict::RefusedButNeeded {
            self.review_nospace(group);
        }
        verdict == Verdict::Admitted
    }

    fn adds_data(&self, proposal: &Bytes) -> bool {
        self.extension.check_command(Reader::new(proposal)).is_some_and(|it| it.growth > 0)
    }

    /// Handles a durable checkpoint. `trim_to` has, for each group, the highest index that both of the
    /// store's checkpoints cover.
    pub(super) fn on_checkpoint(&mut self, trim_to: Vec<(GroupId, LogIndex)>) {
        self.moves.drop_departed_logs(&self.facts, root_trim_index(&trim_to), &mut self.decisions);
        self.lifecycle.drop_logs(&trim_to, &mut self.decisions);
        self.carry_out();

        self.trim(trim_to);
        if self.is_disk_short() {
            self.trim_again();
        }
    }

    pub(super) fn is_disk_short(&self) -> bool {
        !self.disk.has_spare(&self.facts, self.proposals.pending_bytes())
    }

    pub(super) fn trim(&mut self, trim_to: Vec<(GroupId, LogIndex)>) {
        for (group, index) in trim_to {
            let Some(entry) = self.groups.get(&group) else { continue };
            let circumstances = Circumstances {
                is_short: self.is_disk_short(),
                is_quiesced_everywhere: self
                    .quiescence
                    .is_quiesced_everywhere(&self.facts, &entry.state),
                damaged_since_ms: self.repair.store.damaged_since_ms(group),
            };
            self.trimmer.trim(&self.facts, &entry.state, index, circumstances, &mut self.decisions);
            self.carry_out();
        }
    }

    /// Retries trimming the logs that kept entries for slow followers.
    pub(super) fn trim_again(&mut self) {
        let trim_to = self.trimmer.take_untrimmed();
        self.trim(trim_to);
    }

    /// Starts a defragmentation unless one is running. The request is answered when it finishes.
    pub(super) fn defragment(&mut self, token: Token) {
        if self.is_leaving() {
            self.reply(token, Err(Error::Stopped));
        } else if self.disk.is_wal_blocked() && self.facts.is_ahead_of_wal() {
            // Its checkpoints would wait for the WAL, and that waits for space.
            self.reply(token, Err(Error::NoSpace));
        } else if self.disk.defragmentation.begin(token) {
            self.emit(Effect::State(ApplyWorkerJob::Defragment));
        } else {
            self.reply(token, Ok(AnswerOf::Defragmented { began: false }));
        }
    }

    pub(super) fn on_defragmented(&mut self) {
        let Some(token) = self.disk.defragmentation.end() else { return };

        // A defragmentation also ends, unfinished, when a checkpoint lacks disk space.
        if self.disk.is_checkpoint_postponed() {
            self.reply(token, Err(Error::NoSpace));
        } else {
            self.reply(token, Ok(AnswerOf::Defragmented { began: true }));
        }
    }
}
