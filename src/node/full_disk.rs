//! What a member does when the disk of its store or of its WAL is full.
//!
//! | level | the member |
//! |---|---|
//! | short | checkpoints early, and keeps no WAL entries for slow followers |
//! | full | refuses its own clients' writes that add data, hands over leadership and does not accept it |
//! | exhausted | also stops replicating entries that add data; the leader sees them as lost and sends them again |
//!
//! The NOSPACE alarm makes every replica refuse writes, so a full member raises it only if its group cannot commit
//! without it. Members do not tell each other about their disks. A member infers that it is needed when
//!
//! - the other voters are not a quorum;
//! - it leads, and no follower has accepted leadership;
//! - it has refused an entry, and the leader still has not committed that entry an election timeout later.
//!
//! Other full members then add their own alarms, and each withdraws its alarm once the members without one are a
//! quorum. All of this ends by itself when there is room again.

use super::core::Core;
use super::effect::{Effect, Told};
use super::lanes::log::LogJob;
use super::lanes::state::StateJob;
use super::lessor::SCAN_MS;
use crate::codec::command::decode_proposal;
use crate::multiraft::space::{SpacePolicy, StoreSpace};
use crate::mvcc::quota_cost;
use crate::raft::{Input, quorum};
use crate::types::command::AlarmKind;
use crate::types::{AnyCommand, Entry, EntryKind, GroupId, LogIndex, Message, MessageBody, NodeId};
use crate::wal::WalSpace;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The WAL is measured again after this many bytes were accepted for it.
const MEASURE_AFTER_BYTES: u64 = 1 << 20;
/// How long a follower that the quorum needs keeps accepting entries. The alarm is applied well within that time.
const NEEDED_MS: u64 = 5_000;
/// After withdrawing its alarm, a full member does not add it to another member's for this long.
const REJOIN_MS: u64 = 30_000;
/// Pauses before a snapshot that did not fit is fetched again.
const FETCH_PAUSE_MS: (u64, u64) = (2_000, 30_000);

/// The state of a member's disks, for the log, Status and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// What the store can still use: the file system's free space, free pages and the reserve file.
    pub store_free_bytes: u64,
    /// The same for the WAL, with its spare segments.
    pub wal_free_bytes: u64,
    /// How much more each needs before writes are accepted again. Both are 0 unless the member is full.
    pub store_lacks_bytes: u64,
    pub wal_lacks_bytes: u64,
    /// What a checkpoint that is held back lacks.
    pub checkpoint_lacks_bytes: u64,
    /// The member refuses entries that the others have committed.
    pub is_left_behind: bool,
}

impl DiskReport {
    pub fn is_full(&self) -> bool {
        self.store_lacks_bytes > 0 || self.wal_lacks_bytes > 0
    }

    /// What stays the same while only the numbers change.
    pub fn condition(&self) -> [bool; 4] {
        let (store, wal) = (self.store_lacks_bytes > 0, self.wal_lacks_bytes > 0);
        [store, wal, self.checkpoint_lacks_bytes > 0, self.is_left_behind]
    }
}

impl fmt::Display for DiskReport {
    /// Describes a full member and the remedy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NOSPACE on this member: ")?;
        for (file, bytes) in [("store", self.store_lacks_bytes), ("WAL", self.wal_lacks_bytes)] {
            if bytes > 0 {
                write!(f, "the disk that holds its {file} needs {bytes} more free bytes; ")?;
            }
        }
        if self.checkpoint_lacks_bytes > 0 {
            let bytes = self.checkpoint_lacks_bytes;
            write!(
                f,
                "the next checkpoint (flush to the store file) is postponed until {bytes} more \
                 bytes are free; "
            )?;
        }
        match self.is_left_behind {
            true => write!(f, "the member has stopped replicating. Free space on that disk"),
            false => write!(
                f,
                "the member refuses writes that add data. Free space on that disk, or delete \
                 keys, compact and defragment"
            ),
        }
    }
}

/// A full member's part in one group.
#[derive(Debug, Default)]
struct Standing {
    /// Followers that were offered leadership, and when the last offer has run out.
    offered: Vec<NodeId>,
    offer_ends_ms: u64,
    /// No follower is left to offer it to.
    is_stuck_leading: bool,
    /// Since when it refuses an entry that is not committed.
    refuses_since_ms: Option<u64>,
    needed_until_ms: u64,
    is_left_behind: bool,
}

#[derive(Debug, Default)]
pub(super) struct DiskState {
    pub store: StoreSpace,
    wal: WalSpace,
    /// A batch waits for room.
    is_wal_blocked: bool,
    /// Bytes accepted for the WAL since it was measured.
    wal_accepted: u64,
    is_measuring: bool,
    pub is_full: bool,
    standings: BTreeMap<GroupId, Standing>,
    /// Groups in which this member's alarm was raised for the disk, not for a quota.
    pub alarmed: BTreeSet<GroupId>,
    rejoin_at_ms: u64,
    /// No snapshot is fetched before this time; 0 if none is held back.
    pub fetch_at_ms: u64,
    pub fetch_pause_ms: u64,
    policy: SpacePolicy,
    reported: DiskReport,
}

impl Core {
    /// What the store has left once it has written what only memory and the WAL hold so far.
    pub(super) fn store_free_bytes(&self) -> u64 {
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

    /// What the store and the WAL lack of so many quarters of their reserves.
    fn lacking_bytes(&self, quarters: u64) -> (u64, u64) {
        let reserve = self.config.disk_reserve_bytes / 4 * quarters;
        let StoreSpace { expiry_bytes, missing_bytes } = self.disk.store;
        let wanted = [expiry_bytes, missing_bytes, self.promised_bytes];
        let store = wanted.into_iter().fold(reserve, u64::saturating_add);
        let wal = (reserve / 2).saturating_sub(self.wal_free_bytes());
        (store.saturating_sub(self.store_free_bytes()), wal.max(self.disk.is_wal_blocked.into()))
    }

    /// Whether the member is above the level "short".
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

    /// Counts `bytes` against the WAL if they fit. The last of its space is kept for votes and for the records that
    /// release segments.
    pub(super) fn take_wal_room(&mut self, bytes: u64) -> bool {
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
            self.out.push(Effect::Log(LogJob::Measure { is_short: self.disk.policy.is_short }));
        }
    }

    pub(super) fn wal_measured(&mut self, space: WalSpace, is_blocked: bool) {
        let disk = &mut self.disk;
        (disk.wal, disk.is_wal_blocked) = (space, is_blocked);
        (disk.wal_accepted, disk.is_measuring) = (0, false);
        self.review_disk();
    }

    /// Brings the level up to date. A full member needs a quarter more than its reserve to accept writes again.
    pub(super) fn review_disk(&mut self) {
        let is_full = self.lacking_bytes(if self.disk.is_full { 5 } else { 4 }) != (0, 0);
        let reserve_bytes = self.config.disk_reserve_bytes;
        let policy = SpacePolicy { reserve_bytes, is_short: !self.has_spare_disk() };
        if std::mem::replace(&mut self.disk.policy, policy) != policy {
            self.out.push(Effect::State(StateJob::SpacePolicy(policy)));
        }
        if std::mem::replace(&mut self.disk.is_full, is_full) != is_full {
            self.disk.standings.clear();
            self.report_disk();
            self.host.awake().into_iter().for_each(|group| self.offer_leadership(group));
        }
    }

    /// Runs with every scan. Other programs write to the same disks.
    pub(super) fn scan_disk(&mut self) {
        self.measure_wal();
        self.review_disk();
        self.disk.standings.retain(|group, _| self.groups.contains_key(group));
        self.disk.alarmed.retain(|group| self.groups.contains_key(group));
        self.report_disk();
        if (1..=self.now_ms).contains(&self.disk.fetch_at_ms) {
            self.disk.fetch_at_ms = 0;
            self.start_fetches();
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
            is_left_behind: self.disk.standings.values().any(|it| it.is_left_behind),
        };
        if std::mem::replace(&mut self.disk.reported, report) != report {
            self.out.push(Effect::Tell(Told::Disk(report)));
        }
    }

    /// A full leader offers leadership to each follower once, the most up-to-date one first.
    pub(super) fn offer_leadership(&mut self, group: GroupId) {
        if !self.disk.is_full {
            return;
        }
        let Some(status) = self.status(group) else { return };
        let standing = self.disk.standings.entry(group).or_default();
        if !self.groups[&group].leads() {
            (standing.offered, standing.is_stuck_leading) = (Vec::new(), false);
            return;
        }
        (standing.refuses_since_ms, standing.is_left_behind) = (None, false);
        if self.now_ms < standing.offer_ends_ms || !status.transferee.is_none() {
            return;
        }
        let alarms = &self.groups[&group].alarms;
        let best = (status.progress.iter())
            .filter(|peer| peer.id != self.config.node && !peer.learner)
            .filter(|peer| self.peers.get(&peer.id).is_none_or(|peer| peer.up))
            .filter(|peer| !standing.offered.contains(&peer.id))
            .filter(|peer| !alarms.contains(&(peer.id, AlarmKind::NoSpace)))
            .max_by_key(|peer| (peer.active, peer.matched, peer.id));
        standing.is_stuck_leading = best.is_none();
        if let Some(best) = best {
            standing.offered.push(best.id);
            // Proposals wait during a transfer. They get a turn before the next one.
            standing.offer_ends_ms = self.now_ms + self.config.election_ms() + SCAN_MS / 2;
            self.host.step(group, Input::Transfer(best.id));
        }
    }

    /// Whether the member is full and the group cannot commit without it.
    pub(super) fn full_disk_blocks(&self, group: GroupId) -> bool {
        let is_needed = |it: &Standing| it.is_stuck_leading || self.now_ms < it.needed_until_ms;
        let conf = &self.groups[&group].conf;
        let is_voter = conf.voters.contains(&self.config.node);
        self.disk.is_full
            && (is_voter && !quorum::holds(conf, |id| id != self.config.node)
                || self.disk.standings.get(&group).is_some_and(is_needed))
    }

    /// Whether the member is full and should say so beside another member's alarm.
    pub(super) fn joins_nospace(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        self.disk.is_full
            && self.now_ms >= self.disk.rejoin_at_ms
            && entry.conf.voters.contains(&self.config.node)
            && !entry.alarms.contains(&(self.config.node, AlarmKind::NoSpace))
            && self.has_alarm(group, AlarmKind::NoSpace)
    }

    /// Whether the other members that are connected and have no NOSPACE alarm are a quorum.
    pub(super) fn others_have_room(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        quorum::holds(&entry.conf, |id| {
            self.connected_since(id).is_some() && !entry.alarms.contains(&(id, AlarmKind::NoSpace))
        })
    }

    /// A full member withdraws its alarm, and finds out again whether it is needed.
    pub(super) fn step_aside(&mut self, group: GroupId) {
        self.disk.standings.remove(&group);
        self.disk.rejoin_at_ms = self.now_ms + REJOIN_MS;
    }

    /// Whether the member refuses entries that the group has committed, so that it would not apply a new one.
    pub(super) fn is_left_behind(&self, group: GroupId) -> bool {
        self.disk.standings.get(&group).is_some_and(|it| it.is_left_behind)
    }

    /// Whether Raft gets a peer's message. One that is dropped is like one that the network has lost.
    pub(super) fn disk_admits(&mut self, message: &mut Message) -> bool {
        let group = message.group;
        match &mut message.body {
            MessageBody::TimeoutNow => !self.disk.is_full,
            MessageBody::Propose { data } => {
                // While there is hope of a successor, proposals are kept for it.
                let is_stuck =
                    self.disk.standings.get(&group).is_some_and(|it| it.is_stuck_leading);
                if is_stuck
                    && self.is_disk_exhausted()
                    && !self.has_alarm(group, AlarmKind::NoSpace)
                {
                    data.retain(|data| !adds_data(data));
                }
                !data.is_empty() && self.take_wal_room(data.iter().map(|it| it.len() as u64).sum())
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
            if let Some(standing) = self.disk.standings.get_mut(&group) {
                (standing.refuses_since_ms, standing.is_left_behind) = (None, false);
            }
            return self.take_wal_room(bytes);
        }
        self.review_disk();
        // Under the alarm, entries that would add data are refused when they are applied.
        let adds = |entry: &Entry| {
            entry.index > last && entry.kind == EntryKind::Command && adds_data(&entry.data)
        };
        let is_harmless = self.has_alarm(group, AlarmKind::NoSpace) || !entries.iter().any(adds);
        let is_admitted =
            (is_harmless || self.full_disk_blocks(group)) && self.take_wal_room(bytes);
        let (now, patience_ms) = (self.now_ms, self.config.election_ms());
        let standing = self.disk.standings.entry(group).or_default();
        if is_admitted {
            // Raft rejects entries after a gap, so those prove nothing.
            if entries[0].index <= last.next() {
                (standing.refuses_since_ms, standing.is_left_behind) = (None, false);
            }
        } else if commit > last {
            (standing.refuses_since_ms, standing.is_left_behind) = (None, true);
        } else if now >= *standing.refuses_since_ms.get_or_insert(now) + patience_ms {
            standing.needed_until_ms = now + NEEDED_MS;
            self.review_nospace(group);
        }
        is_admitted
    }

    /// The snapshot that is being fetched does not fit. The next attempt comes after a growing pause.
    pub(super) fn pause_fetches(&mut self) {
        let pause_ms = (2 * self.disk.fetch_pause_ms).clamp(FETCH_PAUSE_MS.0, FETCH_PAUSE_MS.1);
        (self.disk.fetch_pause_ms, self.disk.fetch_at_ms) = (pause_ms, self.now_ms + pause_ms);
    }
}

fn adds_data(proposal: &Bytes) -> bool {
    decode_proposal(proposal).is_ok_and(|proposal| match &proposal.command {
        AnyCommand::Keyspace(command) => quota_cost(command) > 0,
        AnyCommand::Root(_) => false,
    })
}
