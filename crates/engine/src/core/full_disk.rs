//! What a member does as the disk of its store or of its WAL fills up. There are three levels, in
//! order of decreasing free space:
//!
//! | level | the member |
//! |---|---|
//! | short | checkpoints early, and keeps no WAL entries for slow followers |
//! | full | refuses its own clients' writes that add data, hands over leadership and does not accept it |
//! | exhausted | also stops replicating entries that add data; the leader sees them as lost and sends them again |
//!
//! The NOSPACE alarm makes every replica refuse writes. So a member with a full disk raises it only
//! if the group cannot commit without that member. Members do not exchange their disk states, so
//! the member infers this from any of these signs:
//!
//! - the other voters are not a quorum;
//! - it leads, and no follower has accepted leadership;
//! - it refuses entries, and the leader has uncommitted ones but has committed none for an election
//!   timeout;
//! - the leader says so (`notify_needed_voters`). A member that is far behind sees only committed
//!   entries, so it cannot observe the previous sign.
//!
//! Once one member has raised the alarm, other full members add their own. Each withdraws its alarm
//! once the members without an alarm form a quorum. A member recovers automatically when space is
//! freed.

use super::Core;
pub use super::disk_report::DiskReport;
use super::effect::Effect;
use super::events::Event;
use super::tick::SCAN_MS;
use crate::StateMachine;
use crate::apply::space::{SpacePolicy, StoreSpace};
use crate::codec::command_batch;
use crate::extension::{ApplyHooks, CoreHooks};
use crate::multiraft::wire::NodeMessage;
use crate::types::{
    AlarmKind, Entry, EntryKind, GroupId, LogIndex, Message, MessageBody, NodeId, Payload,
};
use crate::workers::jobs::{ApplyWorkerJob, WalJob};
use bytes::Bytes;
use quorate_raft::{Input, quorum};
use quorate_storage::wal::WalSpace;
use std::collections::{BTreeMap, BTreeSet};

/// The WAL's free space is measured again after this many bytes were accepted for writing.
const MEASURE_AFTER_BYTES: u64 = 1 << 20;
/// A follower that is almost out of disk space refuses entries that add data. If the group cannot
/// commit without this follower, the follower accepts such entries again for this many
/// milliseconds. That usually suffices to commit and apply the follower's NOSPACE alarm. If not,
/// the group stalls again, which renews the time.
const NEEDED_MS: u64 = 5_000;
/// After a member with a full disk has withdrawn its NOSPACE alarm, it ignores other members'
/// alarms for this long. Normally it would add its own alarm to theirs (`joins_nospace`). If those
/// take longer to be disarmed, the member only raises its alarm again.
const REJOIN_MS: u64 = 30_000;
/// Minimum and maximum delay before retrying a snapshot fetch that ran out of disk space. It begins
/// once the fetch has failed, and limits no transfer.
const FETCH_PAUSE_MS: (u64, u64) = (2_000, 30_000);

/// What a member with a full disk tracks for one group: its attempts to hand over leadership, and
/// whether the group can commit without it.
#[derive(Debug, Default)]
struct GroupDiskState {
    /// The followers to which this member has tried to transfer leadership because its disk is
    /// full. It starts no further transfer before `offer_ends_ms`.
    offered: Vec<NodeId>,
    offer_ends_ms: u64,
    /// Whether this member still leads despite its full disk, because it has no follower left to
    /// offer leadership to.
    is_stuck_leading: bool,
    /// The leader's commit index, and since when this member has been refusing entries beyond it. If
    /// that lasts an election timeout, it concludes that the group cannot commit without it.
    refuses_since: Option<(LogIndex, u64)>,
    needed_until_ms: u64,
    is_left_behind: bool,
}

#[derive(Debug, Default)]
pub(super) struct DiskState {
    pub store: StoreSpace,
    wal: WalSpace,
    /// Whether a WAL batch is waiting for disk space.
    is_wal_blocked: bool,
    /// Bytes accepted for the WAL since it was measured.
    wal_accepted: u64,
    is_measuring: bool,
    pub is_full: bool,
    group_states: BTreeMap<GroupId, GroupDiskState>,
    /// Groups in which this member raised NOSPACE because its disk is full, not because of a quota.
    pub alarmed: BTreeSet<GroupId>,
    rejoin_at_ms: u64,
    /// Snapshot fetches are paused until this time, after one ran out of disk space. 0 if they are
    /// not paused.
    pub fetch_at_ms: u64,
    fetch_pause_ms: u64,
    /// The least free space that the store had since the last snapshot fetch began, apart from the
    /// time in which the fetched data occupied some.
    pub fetch_free_bytes: u64,
    /// For each group that this member leads and that has uncommitted entries: its commit index, and
    /// since when that has not moved.
    stalled: BTreeMap<GroupId, (LogIndex, u64)>,
    policy: SpacePolicy,
    reported: DiskReport,
}

impl<M: StateMachine> Core<M> {
    /// Returns the bytes that the store will have left after checkpointing its dirty pages.
    pub fn store_free_bytes(&self) -> u64 {
        match self.disk.store.missing_bytes {
            0 => self.pressure.free_bytes.saturating_sub(self.pressure.dirty_bytes),
            _ => 0,
        }
    }

    fn wal_free_bytes(&self) -> u64 {
        self.disk.wal.free_bytes.saturating_sub(self.disk.wal_accepted)
    }

    fn wal_writable_bytes(&self) -> u64 {
        self.disk.wal.writable_bytes.saturating_sub(self.disk.wal_accepted)
    }

    /// Returns the bytes of free disk space that the store and the WAL lack, in that order.
    /// `quarters` is the reserve to keep free, in quarters of `CoreConfig::disk_reserve_bytes`: 4
    /// means the configured reserve, and 5 a quarter more.
    fn lacking_bytes(&self, quarters: u64) -> (u64, u64) {
        let reserve = self.config.disk_reserve_bytes / 4 * quarters;
        let StoreSpace { reserved_bytes, missing_bytes } = self.disk.store;
        let wanted = [reserved_bytes, missing_bytes, self.requests.pending_bytes()];
        let store = wanted.into_iter().fold(reserve, u64::saturating_add);
        let wal = (reserve / 2).saturating_sub(self.wal_free_bytes());
        (store.saturating_sub(self.store_free_bytes()), wal.max(self.disk.is_wal_blocked.into()))
    }

    /// Returns whether the store and the WAL both have ample disk space. If not, the member saves
    /// space by checkpointing early and trimming its Raft logs as far as possible.
    pub(super) fn has_spare_disk(&self) -> bool {
        self.lacking_bytes(5) == (0, 0) && self.wal_free_bytes() >= self.config.disk_reserve_bytes
    }

    pub(super) fn is_disk_exhausted(&self) -> bool {
        let eighth = self.config.disk_reserve_bytes / 8;
        self.disk.store.missing_bytes > 0
            || self.disk.is_wal_blocked
            || self.store_free_bytes() < 3 * eighth
            || self.wal_writable_bytes() < eighth
    }

    /// Reserves `bytes` of the WAL's free space for new entries, or returns false if they do not
    /// fit. Entries may not use the last bit of space. It is kept for votes, and for the trim
    /// records that allow old WAL segments to be deleted.
    pub(super) fn reserve_wal_space(&mut self, bytes: u64) -> bool {
        let kept = self.config.disk_reserve_bytes / 256;
        let fits = !self.disk.is_wal_blocked && self.wal_writable_bytes() >= bytes + kept;
        if fits {
            self.disk.wal_accepted += bytes;
            if self.disk.wal_accepted >= MEASURE_AFTER_BYTES {
                self.measure_wal();
            }
        }
        fits
    }

    fn measure_wal(&mut self) {
        if !std::mem::replace(&mut self.disk.is_measuring, true) {
            self.out.push(Effect::Log(WalJob::Measure { is_short: self.disk.policy.is_short }));
        }
    }

    pub(super) fn wal_measured(&mut self, space: WalSpace, is_blocked: bool) {
        let disk = &mut self.disk;
        disk.wal = space;
        disk.is_wal_blocked = is_blocked;
        disk.wal_accepted = 0;
        disk.is_measuring = false;
        self.review_disk();
    }

    /// Re-evaluates whether the disk is short of space or full. Once full, it counts as full until
    /// 5/4 of `CoreConfig::disk_reserve_bytes` is free, so that the state does not flap.
    pub(super) fn review_disk(&mut self) {
        let is_full = self.lacking_bytes(if self.disk.is_full { 5 } else { 4 }) != (0, 0);
        // If a quorum is waiting for a snapshot that did not fit, give it most of the reserve file.
        let needs_reserve = self.disk.fetch_pause_ms > 0
            && self.disk.group_states.values().any(|state| self.now_ms < state.needed_until_ms);
        let reserve_bytes = self.config.disk_reserve_bytes / if needs_reserve { 8 } else { 1 };
        if reserve_bytes < self.disk.policy.reserve_bytes {
            self.disk.fetch_free_bytes = 0;
        }
        let policy = SpacePolicy { reserve_bytes, is_short: !self.has_spare_disk() };
        if std::mem::replace(&mut self.disk.policy, policy) != policy {
            self.out.push(Effect::State(ApplyWorkerJob::SpacePolicy(policy)));
        }
        if std::mem::replace(&mut self.disk.is_full, is_full) != is_full {
            self.disk.group_states.clear();
            self.report_disk();
            self.host.awake().into_iter().for_each(|group| self.offer_leadership(group));
        }
    }

    /// Rechecks the disks on every periodic scan, because other programs write to them too.
    pub(super) fn scan_disk(&mut self) {
        self.measure_wal();
        self.review_disk();
        self.disk.group_states.retain(|group, _| self.groups.contains_key(group));
        self.disk.alarmed.retain(|group| self.groups.contains_key(group));
        self.report_disk();
        self.resume_fetches_if_due();
        self.notify_needed_voters();
    }

    /// Ends a pause of snapshot fetches when its time is up, or earlier if space has been freed.
    fn resume_fetches_if_due(&mut self) {
        let free = self.store_free_bytes();
        let disk = &mut self.disk;
        let paused_at_ms = disk.fetch_at_ms.saturating_sub(disk.fetch_pause_ms);
        if disk.fetch_at_ms == 0 || self.now_ms < paused_at_ms + FETCH_PAUSE_MS.0 {
            return;
        }
        disk.fetch_free_bytes = disk.fetch_free_bytes.min(free);
        let is_freed = free - disk.fetch_free_bytes > self.config.disk_reserve_bytes / 16;
        if is_freed || self.now_ms >= disk.fetch_at_ms {
            disk.fetch_at_ms = 0;
            self.start_fetches();
        }
    }

    /// Notifies the voters that are behind in each group that this member leads, if the group has been
    /// unable to commit without them for an election timeout. They may be refusing entries.
    fn notify_needed_voters(&mut self) {
        let (now, timeout_ms) = (self.now_ms, self.config.election_ms());
        let mut down = self.peers.down_since(now.saturating_sub(timeout_ms));
        down.retain(|id| self.root.members.contains_key(id));
        let stalled = std::mem::take(&mut self.disk.stalled);
        for group in self.host.awake() {
            let Some(replica) =
                self.host.replica(group).filter(|replica| replica.leads_from().is_some())
            else {
                continue;
            };
            let (commit, mut since_ms) = (replica.commit(), now);
            if commit < replica.last() {
                since_ms = stalled
                    .get(&group)
                    .filter(|stall| stall.0 == commit)
                    .map_or(now, |stall| stall.1);
                self.disk.stalled.insert(group, (commit, since_ms));
            }
            let is_stalled = now >= since_ms + timeout_ms;
            if !is_stalled && down.is_empty() {
                continue;
            }
            for peer in replica.status().progress {
                let is_other = |id| id != peer.id && !down.contains(&id);
                let is_needed = is_stalled || !quorum::holds(&self.groups[&group].conf, is_other);
                let is_behind = !peer.learner && peer.matched < commit && !down.contains(&peer.id);
                let message = NodeMessage::Needed { group };
                if is_needed && is_behind && self.may_send(peer.id, &message) {
                    self.send(peer.id, message);
                }
            }
        }
    }

    pub(super) fn on_needed(&mut self, from: NodeId, group: GroupId) {
        let lacks_space = self.is_disk_exhausted() || self.disk.fetch_pause_ms > 0;
        let follows = self.groups.get(&group).is_some_and(|group| group.soft.leader == from);
        if self.disk.is_full && lacks_space && follows && self.host.is_awake(group) {
            self.disk.group_states.entry(group).or_default().needed_until_ms =
                self.now_ms + NEEDED_MS;
        }
    }

    fn report_disk(&mut self) {
        let (store, wal) = if self.disk.is_full { self.lacking_bytes(5) } else { (0, 0) };
        let report = DiskReport {
            store_free_bytes: self.store_free_bytes(),
            wal_free_bytes: self.wal_free_bytes(),
            store_lacks_bytes: store,
            wal_lacks_bytes: wal,
            checkpoint_lacks_bytes: self.disk.store.missing_bytes,
            is_left_behind: self.disk.group_states.values().any(|state| state.is_left_behind),
        };
        if std::mem::replace(&mut self.disk.reported, report) != report {
            self.out.push(Effect::Report(Event::DiskChanged(report)));
        }
    }

    /// If this member leads and its disk is full, offers leadership to each follower once, the most
    /// up-to-date one first.
    pub(super) fn offer_leadership(&mut self, group: GroupId) {
        if !self.disk.is_full {
            return;
        }
        let Some(status) = self.status(group) else { return };
        let group_state = self.disk.group_states.entry(group).or_default();
        if !self.groups[&group].leads() {
            group_state.offered = Vec::new();
            group_state.is_stuck_leading = false;
            return;
        }
        group_state.refuses_since = None;
        group_state.is_left_behind = false;
        if self.now_ms < group_state.offer_ends_ms || !status.transferee.is_none() {
            return;
        }
        let alarms = &self.groups[&group].alarms;
        let best = (status.progress.iter())
            .filter(|peer| peer.id != self.config.node && !peer.learner)
            .filter(|peer| !self.peers.is_down(peer.id))
            .filter(|peer| !group_state.offered.contains(&peer.id))
            .filter(|peer| !alarms.contains(&(peer.id, AlarmKind::NoSpace)))
            .max_by_key(|peer| (peer.active, peer.matched, peer.id));
        group_state.is_stuck_leading = best.is_none();
        if let Some(best) = best {
            group_state.offered.push(best.id);
            // A leadership transfer blocks proposals for up to an election timeout. Wait a little
            // longer than that before trying the next follower, so that some proposals get through
            // between two transfers.
            group_state.offer_ends_ms = self.now_ms + self.config.election_ms() + SCAN_MS / 2;
            self.host.step(group, Input::Transfer(best.id));
        }
    }

    /// Returns whether this member's disk is full and the group cannot commit without this member.
    pub(super) fn full_disk_blocks(&self, group: GroupId) -> bool {
        let is_needed =
            |state: &GroupDiskState| state.is_stuck_leading || self.now_ms < state.needed_until_ms;
        let conf = &self.groups[&group].conf;
        let is_voter = conf.voters.contains(&self.config.node);
        self.disk.is_full
            && (is_voter && !quorum::holds(conf, |id| id != self.config.node)
                || self.disk.group_states.get(&group).is_some_and(is_needed))
    }

    /// Returns whether this member should raise a NOSPACE alarm of its own, because its disk is
    /// full and another member has already raised NOSPACE.
    pub(super) fn joins_nospace(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        self.disk.is_full
            && self.now_ms >= self.disk.rejoin_at_ms
            && entry.conf.voters.contains(&self.config.node)
            && !entry.alarms.contains(&(self.config.node, AlarmKind::NoSpace))
            && self.has_alarm(group, AlarmKind::NoSpace)
    }

    /// Whether the other members that are connected and have no NOSPACE alarm are a quorum.
    pub(super) fn others_have_space(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        quorum::holds(&entry.conf, |id| {
            self.peers.connected_since(id).is_some()
                && !entry.alarms.contains(&(id, AlarmKind::NoSpace))
        })
    }

    /// Forgets the conclusion that the group cannot commit without this member, so that it has to
    /// be reached again before the next NOSPACE alarm. Called when this member withdraws its alarm
    /// although its disk is still full.
    pub(super) fn reset_after_disarm(&mut self, group: GroupId) {
        self.disk.group_states.remove(&group);
        self.disk.rejoin_at_ms = self.now_ms + REJOIN_MS;
    }

    /// Returns whether this member is refusing committed entries for lack of disk space. It then
    /// applies nothing new, so it could not answer a client write that it proposed.
    pub(super) fn is_left_behind(&self, group: GroupId) -> bool {
        self.disk.group_states.get(&group).is_some_and(|state| state.is_left_behind)
    }

    /// Returns whether there is enough disk space to pass a peer's message to Raft. Dropping the
    /// message is equivalent to network loss.
    pub(super) fn disk_admits(&mut self, message: &mut Message) -> bool {
        let group = message.group;
        match &mut message.body {
            MessageBody::TimeoutNow => !self.disk.is_full,
            MessageBody::Propose { data } => {
                // While a follower might still take over leadership, keep forwarded writes, so that
                // they can be buffered for the next leader. Once every transfer has failed
                // (`is_stuck_leading`) and the disk is exhausted, drop those that add data.
                let is_stuck =
                    self.disk.group_states.get(&group).is_some_and(|state| state.is_stuck_leading);
                if is_stuck
                    && self.is_disk_exhausted()
                    && !self.has_alarm(group, AlarmKind::NoSpace)
                {
                    let proposals = data.iter().flat_map(command_batch::proposals);
                    *data = proposals.filter(|data| !self.adds_data(data)).collect();
                }
                !data.is_empty()
                    && self.reserve_wal_space(data.iter().map(|it| it.len() as u64).sum())
            }
            MessageBody::Append { commit, entries, .. } if !entries.is_empty() => {
                self.admits_entries(group, *commit, entries)
            }
            _ => true,
        }
    }

    fn admits_entries(&mut self, group: GroupId, commit: LogIndex, entries: &[Entry]) -> bool {
        let Some(last) = self.host.replica(group).map(|replica| replica.last()) else {
            return true;
        };
        let bytes = entries.iter().map(|entry| entry.cost() as u64).sum();
        if !self.is_disk_exhausted() {
            if let Some(group_state) = self.disk.group_states.get_mut(&group) {
                group_state.refuses_since = None;
                group_state.is_left_behind = false;
            }
            return self.reserve_wal_space(bytes);
        }
        self.review_disk();
        // Entries are harmless if they add no data. While NOSPACE is active that is true of all
        // entries, because the state machine then refuses commands that would add data.
        let adds = |entry: &Entry| {
            entry.index > last
                && entry.kind == EntryKind::Command
                && command_batch::proposals(&entry.data).any(|data| self.adds_data(&data))
        };
        let is_harmless = self.has_alarm(group, AlarmKind::NoSpace) || !entries.iter().any(adds);
        let is_admitted =
            (is_harmless || self.full_disk_blocks(group)) && self.reserve_wal_space(bytes);
        let (now, timeout_ms) = (self.now_ms, self.config.election_ms());
        let group_state = self.disk.group_states.entry(group).or_default();
        if is_admitted {
            // Clear the record of refused entries only if Raft will append these ones. It rejects
            // entries that would leave a gap after the end of the log.
            if entries[0].index <= last.next() {
                group_state.refuses_since = None;
                group_state.is_left_behind = false;
            }
            return true;
        }
        group_state.is_left_behind |= commit > last;
        group_state.refuses_since.take_if(|(at, _)| *at != commit);
        if entries.last().is_some_and(|entry| entry.index > commit) {
            group_state.refuses_since.get_or_insert((commit, now));
        }
        if group_state.refuses_since.is_some_and(|(_, since_ms)| now >= since_ms + timeout_ms) {
            group_state.needed_until_ms = now + NEEDED_MS;
            self.review_nospace(group);
        }
        false
    }

    /// Ends the backoff for snapshot fetches, and notes that the group has caught up by a snapshot.
    pub(super) fn snapshot_fitted(&mut self, group: GroupId) {
        self.disk.fetch_pause_ms = 0;
        self.disk.fetch_at_ms = 0;
        if let Some(group_state) = self.disk.group_states.get_mut(&group) {
            group_state.refuses_since = None;
            group_state.is_left_behind = false;
        }
    }

    /// Doubles the backoff for snapshot fetches, after a snapshot did not fit on the disk.
    pub(super) fn pause_fetches(&mut self) {
        // Concurrent fetches fail together, and count as one attempt.
        if self.now_ms < self.disk.fetch_at_ms {
            return;
        }
        let pause_ms = (2 * self.disk.fetch_pause_ms).clamp(FETCH_PAUSE_MS.0, FETCH_PAUSE_MS.1);
        (self.disk.fetch_pause_ms, self.disk.fetch_at_ms) = (pause_ms, self.now_ms + pause_ms);
    }

    fn adds_data(&self, proposal: &Bytes) -> bool {
        M::Extension::decode(proposal).is_ok_and(|proposal| match &proposal.payload {
            Payload::Machine(command) => self.extension.checked_growth(command) > Some(0),
            Payload::Cluster(_) => false,
        })
    }
}
