//! Decides how far each Raft log is trimmed after a checkpoint.

mod budget;
mod retention;

use super::decision::{Decision, Decisions};
use super::facts::Facts;
use super::group_state::GroupState;
use crate::apply::snapshots::PIN_AGE_MS;
use crate::types::{GroupId, LogIndex, NodeId};
use budget::Budget;
use quorate_raft::probes::probe;
use retention::Retention;
use std::collections::BTreeMap;

/// Maximum time for which the leader retains log entries for the recipient of a snapshot, after
/// that follower's last request for a chunk. Every request renews it, so a transfer may take longer.
const SENDING_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub struct Trimmer {
    /// Non-root groups whose Raft logs were not fully trimmed, because entries were kept for slow
    /// followers. Each maps to its checkpointed index.
    untrimmed: BTreeMap<GroupId, LogIndex>,
    /// No group has an empty map here.
    recipients: BTreeMap<GroupId, BTreeMap<NodeId, Recipient>>,
    retention: Retention,
    budget: Budget,
}

/// A follower that is fetching a snapshot or catching up after one.
#[derive(Debug)]
struct Recipient {
    snapshot: LogIndex,
    /// Until when the entries that it needs are retained.
    until_ms: u64,
}

/// What the other parts know that bears on a trim.
#[derive(Clone, Copy, Debug, Default)]
pub struct Circumstances {
    /// Whether disk space is short. Slow followers can then be sent a snapshot instead of entries.
    pub is_short: bool,
    pub is_quiesced_everywhere: bool,
    /// When damage was found in the group's trees.
    pub damaged_since_ms: Option<u64>,
}

impl Trimmer {
    pub fn set_retention(&mut self, ms: u64, bytes: u64) {
        self.retention.set(ms, bytes);
    }

    pub fn forget(&mut self, group: GroupId) {
        self.untrimmed.remove(&group);
        self.recipients.remove(&group);
        self.retention.forget(group);
        self.budget.forget(group);
    }

    pub fn has_recipients(&self, group: GroupId) -> bool {
        self.recipients.contains_key(&group)
    }

    pub fn on_deposed(&mut self, group: GroupId) {
        self.recipients.remove(&group);
    }

    pub fn on_snapshot_offered(
        &mut self,
        now_ms: u64,
        group: GroupId,
        to: NodeId,
        snapshot: LogIndex,
    ) {
        let recipient = Recipient { snapshot, until_ms: now_ms + SENDING_MS };
        self.recipients.entry(group).or_default().insert(to, recipient);
    }

    /// Extends the time for which entries are retained for the peer that has asked for a chunk.
    pub fn on_chunk_requested(
        &mut self,
        now_ms: u64,
        group: &GroupState,
        from: NodeId,
        snapshot: LogIndex,
    ) {
        let known = self.recipients.get_mut(&group.id()).and_then(|all| all.get_mut(&from));
        if let Some(recipient) = known {
            recipient.until_ms = now_ms + SENDING_MS;
        } else if group.leads() && group.applied > snapshot {
            // Raft knows nothing of a snapshot for a repair, but its recipient falls behind just the
            // same. If this replica turns out to be damaged too, only the log lets it catch up.
            self.on_snapshot_offered(now_ms, group.id(), from, snapshot);
        }
    }

    /// Returns the groups whose retained entries have expired, each with its checkpointed index.
    pub fn take_expired(&mut self, now_ms: u64) -> Vec<(GroupId, LogIndex)> {
        self.retention.due(now_ms)
    }

    /// Returns the groups that kept entries for slow followers, each with its checkpointed index. They
    /// cannot wait for the next checkpoint, because checkpoints skip evicted groups.
    pub fn take_untrimmed(&mut self) -> Vec<(GroupId, LogIndex)> {
        std::mem::take(&mut self.untrimmed).into_iter().collect()
    }

    pub fn take_untrimmed_of(&mut self, group: GroupId) -> Option<LogIndex> {
        self.untrimmed.remove(&group)
    }

    /// Trims the group's log at most up to `held`, the highest index that both of the store's
    /// checkpoints cover.
    pub fn trim(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        held: LogIndex,
        circumstances: Circumstances,
        out: &mut Decisions,
    ) {
        let Circumstances { is_short, is_quiesced_everywhere, damaged_since_ms } = circumstances;
        let id = group.id();

        let for_recipients = self.limit_for_recipients(facts, id, held, is_short);
        let for_readers = self.limit_for_readers(facts, id, held);
        let index = if is_short {
            self.budget.forget(id);
            for_recipients
        } else {
            for_recipients.min(for_readers).min(self.budget.limit_for_followers(facts, group, held))
        };

        let keeps_nothing = is_short || is_quiesced_everywhere;
        let keeps_all = !is_short && keeps_log_for_repair(facts, group, damaged_since_ms);
        if keeps_all {
            probe("repair/log-kept-for-peers");
        } else {
            out.push(Decision::TrimLog { group: id, index, keeps_nothing });
        }

        if keeps_nothing && !keeps_all && index == held && !self.has_recipients(id) {
            self.untrimmed.remove(&id);
        } else if !group.is_root() {
            self.untrimmed.insert(id, held);
        }
    }

    /// Returns how far the retention lets the log be trimmed. It keeps no damaged entry, which the peers
    /// may be unable to supply.
    fn limit_for_readers(&mut self, facts: &Facts, group: GroupId, held: LogIndex) -> LogIndex {
        let bytes = self.budget.for_streams(facts, group, self.retention.bytes);
        let by_size = facts.host.index_with_at_most(group, bytes);
        let by_age = self.retention.expired(group, held, facts.now_ms);

        let damaged = facts.replica(group).damaged_from(LogIndex::ZERO).map(|damage| damage.index);
        let index =
            damaged.take_while(|index| *index <= held).fold(by_age.max(by_size), LogIndex::max);

        self.budget.on_kept_for_streams(facts, group, index, held);
        index
    }

    /// Lowers the trim index `held` to keep the entries that recipients of a snapshot still need,
    /// and forgets the recipients that need none.
    ///
    /// Installing the snapshot does not end that need, because the follower then lacks all entries
    /// written during the transfer. If they were trimmed, it would need another snapshot, and under
    /// steady writes it would never catch up.
    fn limit_for_recipients(
        &mut self,
        facts: &Facts,
        group: GroupId,
        held: LogIndex,
        is_short: bool,
    ) -> LogIndex {
        let Some(recipients) = self.recipients.get_mut(&group) else { return held };
        let replica = facts.replica(group);
        let followers = replica.status().progress;

        let mut limit = held;
        recipients.retain(|peer, recipient| {
            let Some(follower) = followers.iter().find(|follower| follower.id == *peer) else {
                return false;
            };

            // A damaged entry cannot be sent, so only another snapshot gets the follower past it.
            let is_blocked =
                replica.damaged_from(follower.matched.next()).any(|damage| damage.index <= held);
            if is_blocked {
                probe("repair/damaged-entry-blocks-recipient");
            }

            let is_fetching = follower.matched < recipient.snapshot;
            let is_catching_up =
                follower.matched < held && !is_blocked && facts.is_present(*peer) && !is_short;
            let is_needed = facts.now_ms < recipient.until_ms && (is_fetching || is_catching_up);
            if is_needed {
                probe("raft/log-kept-for-recipient");
                limit = limit.min(follower.matched.max(recipient.snapshot));
            }
            is_needed
        });

        if recipients.is_empty() {
            self.recipients.remove(&group);
        }
        limit
    }
}

/// Returns whether the log must stay because this replica is too damaged to send a snapshot.
///
/// A peer accepts no entries while it repairs itself. If it could not catch up from the log
/// afterwards, the only good copy would stay too old to repair the others. No repair takes
/// longer than a snapshot stays pinned, which bounds the log if the damage cannot be repaired.
fn keeps_log_for_repair(facts: &Facts, group: &GroupState, damaged_since_ms: Option<u64>) -> bool {
    damaged_since_ms.is_some_and(|since_ms| facts.now_ms < since_ms + PIN_AGE_MS)
        && !facts.other_replicas(group).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{
        GROUP, ME, MEMBERS, acknowledge, add_leader, damage, facts, group_led_by,
    };

    const FOLLOWER: NodeId = MEMBERS[1];
    /// The index that both checkpoints cover.
    const HELD: u64 = 90;
    const USUAL: Circumstances =
        Circumstances { is_short: false, is_quiesced_everywhere: false, damaged_since_ms: None };
    const SHORT: Circumstances = Circumstances { is_short: true, ..USUAL };

    fn leader() -> Facts {
        let mut facts = facts();
        facts.config.trim.catch_up = crate::multiraft::CatchUp::Never;
        facts.config.trim.keep_entries = 0;
        add_leader(&mut facts, GROUP, 100);
        facts
    }

    /// Returns a trimmer that has offered `FOLLOWER` a snapshot at index 40.
    fn with_recipient() -> Trimmer {
        let mut trimmer = Trimmer::default();
        trimmer.on_snapshot_offered(0, GROUP, FOLLOWER, LogIndex(40));
        trimmer
    }

    /// Returns the index up to which the log may be trimmed, if it may.
    fn trim(trimmer: &mut Trimmer, facts: &Facts, circumstances: Circumstances) -> Option<u64> {
        let mut out = Decisions::default();
        trimmer.trim(facts, &group_led_by(ME), LogIndex(HELD), circumstances, &mut out);
        match out.take()[..] {
            [] => None,
            [Decision::TrimLog { group: GROUP, index, .. }] => Some(index.0),
            ref other => panic!("decided {other:?}"),
        }
    }

    #[test]
    fn the_entries_after_a_snapshot_are_kept_until_its_recipient_has_caught_up() {
        let mut facts = leader();
        let mut trimmer = with_recipient();
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(40));

        acknowledge(&mut facts, GROUP, FOLLOWER, 60);
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(60));

        acknowledge(&mut facts, GROUP, FOLLOWER, 95);
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(HELD));
        assert!(!trimmer.has_recipients(GROUP));
    }

    #[test]
    fn a_recipient_is_forgotten_unless_it_keeps_asking_for_chunks() {
        let mut facts = leader();
        let mut trimmer = with_recipient();
        trimmer.on_chunk_requested(1, &group_led_by(ME), FOLLOWER, LogIndex(40));

        facts.now_ms = SENDING_MS;
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(40));
        facts.now_ms += 1;
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(HELD));
    }

    #[test]
    fn a_short_disk_keeps_entries_for_a_fetch_but_not_for_catching_up() {
        let mut facts = leader();
        let mut trimmer = with_recipient();
        assert_eq!(trim(&mut trimmer, &facts, SHORT), Some(40));

        acknowledge(&mut facts, GROUP, FOLLOWER, 60);
        assert_eq!(trim(&mut trimmer, &facts, SHORT), Some(HELD));
    }

    #[test]
    fn nothing_is_kept_for_a_recipient_that_is_absent_or_behind_a_damaged_entry() {
        let mut facts = leader();
        acknowledge(&mut facts, GROUP, FOLLOWER, 60);
        facts.host.silence.lose(FOLLOWER);
        assert_eq!(trim(&mut with_recipient(), &facts, USUAL), Some(HELD));

        facts.host.silence.heard(FOLLOWER);
        damage(&mut facts, GROUP, 70, true);
        assert_eq!(trim(&mut with_recipient(), &facts, USUAL), Some(HELD));
    }

    #[test]
    fn the_retention_yields_to_a_short_disk_and_keeps_no_damaged_entry() {
        let mut facts = leader();
        let mut trimmer = Trimmer::default();
        trimmer.set_retention(60_000, 1 << 30);
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(0));
        assert_eq!(trim(&mut trimmer, &facts, SHORT), Some(HELD));

        damage(&mut facts, GROUP, 70, true);
        damage(&mut facts, GROUP, HELD + 1, true);
        assert_eq!(trim(&mut trimmer, &facts, USUAL), Some(70));
    }

    #[test]
    fn a_replica_with_damaged_trees_keeps_its_whole_log_for_a_limited_time() {
        let mut facts = leader();
        let mut trimmer = Trimmer::default();
        let damaged = Circumstances { damaged_since_ms: Some(0), ..USUAL };
        assert_eq!(trim(&mut trimmer, &facts, damaged), None);
        let damaged_and_short = Circumstances { is_short: true, ..damaged };
        assert_eq!(trim(&mut trimmer, &facts, damaged_and_short), Some(HELD));

        facts.now_ms = PIN_AGE_MS;
        assert_eq!(trim(&mut trimmer, &facts, damaged), Some(HELD));
    }

    #[test]
    fn a_group_is_remembered_as_untrimmed_until_a_trim_keeps_nothing() {
        let facts = leader();
        let mut trimmer = Trimmer::default();
        trim(&mut trimmer, &facts, USUAL);
        assert_eq!(trimmer.take_untrimmed(), [(GROUP, LogIndex(HELD))]);

        trim(&mut trimmer, &facts, USUAL);
        trim(&mut trimmer, &facts, Circumstances { is_quiesced_everywhere: true, ..USUAL });
        assert_eq!(trimmer.take_untrimmed(), []);
    }
}
