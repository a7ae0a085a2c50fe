//! Gauges of recent measurements, for clients that scrape only once. A histogram since the start
//! hides a disk that has just become slow, and keeps blaming one that has recovered.

use super::{Page, Type};
use quorate_engine::io::Mono;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, NodeId, Term};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The highest acceptable p99 of WAL fsync. A slower disk is reported, and otherwise treated alike.
pub const SLOW_FSYNC: Duration = Duration::from_millis(50);
/// The engine repeats its report of a deleted file more often than this, until the file is restored or
/// no longer needed. That is every 5 s, which leaves 10 s for slow syncs. A longer stall only clears
/// the gauge until the next report.
const DELETED_FILE_EXPIRY: Duration = Duration::from_secs(15);
/// How long an election counts as recent.
const ELECTION_EXPIRY: Duration = Duration::from_secs(600);
/// Maximum number of recent elections that are kept, and counted, for one keyspace.
const ELECTIONS_MAX: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Fsyncs {
    all: u64,
    slow: u64,
}

#[derive(Debug, Default)]
pub struct Recent {
    minute: u64,
    current: Fsyncs,
    previous: Fsyncs,
    /// When a deleted file was last reported, unless one has been restored since.
    pub file_deleted_at: Option<Mono>,
    clock_offsets: BTreeMap<NodeId, Duration>,
    /// The terms in which this member has lately seen a leader, and since when.
    elections: BTreeMap<GroupId, VecDeque<(Term, Mono)>>,
    /// The groups whose next leader comes from a transfer, and since when.
    transfers: BTreeMap<GroupId, Mono>,
}

impl Recent {
    fn advance(&mut self, now: Mono) {
        let minute = Duration::from_nanos(now.0).as_secs() / 60;
        if minute > self.minute {
            self.expire_elections(now);
        }

        for _ in (self.minute..minute).take(2) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.minute = self.minute.max(minute);
    }

    pub fn synced(&mut self, now: Mono, took: Duration) {
        self.advance(now);
        self.current.all += 1;
        self.current.slow += u64::from(took > SLOW_FSYNC);
    }

    pub fn transfer_seen(&mut self, now: Mono, group: GroupId) {
        self.transfers.insert(group, now);
    }

    /// Counts an election, unless the leadership was handed over, as in a planned stop.
    pub fn leader_seen(&mut self, now: Mono, group: GroupId, term: Term) {
        if self.transfers.remove(&group).is_some() {
            return;
        }
        let elections = self.elections.entry(group).or_default();

        // A follower that was cut off sees the same leader again.
        if elections.back().is_some_and(|(last, _)| *last == term) {
            return;
        }
        if elections.len() == ELECTIONS_MAX {
            elections.pop_front();
        }
        elections.push_back((term, now));
    }

    fn expire_elections(&mut self, now: Mono) {
        self.transfers.retain(|_, at| now.since(*at) < ELECTION_EXPIRY);
        self.elections.retain(|_, elections| {
            elections.retain(|(_, at)| now.since(*at) < ELECTION_EXPIRY);
            !elections.is_empty()
        });
    }

    /// Writes the elections of the keyspace that has had the most. `name_of` returns a named keyspace's name.
    pub fn write_elections(
        &mut self,
        page: &mut Page,
        now: Mono,
        name_of: impl Fn(GroupId) -> Option<String>,
    ) {
        self.expire_elections(now);
        let counts = self.elections.iter().map(|(group, elections)| (*group, elections.len()));
        let most = counts.max_by_key(|(group, count)| (*count, Reverse(*group)));
        let (group, count) = most.unwrap_or((GroupId::ROOT, 0));

        let name = "quorate_server_recent_elections";
        let help = "Number of elections that this member has seen succeed in the last ten minutes, \
                    in the keyspace with the most. Transfers of leadership do not count.";
        let keyspace = name_of(group).unwrap_or_else(|| DEFAULT_KEYSPACE.to_string());
        page.family(name, Type::Gauge, help);
        page.value(name, &[("keyspace", &keyspace)], count as u64);
    }

    /// Records the part of `clock_apart` that the round trip cannot explain.
    pub fn round_trip(&mut self, peer: NodeId, took: Duration, clock_apart: Duration) {
        self.clock_offsets.insert(peer, clock_apart.saturating_sub(took / 2));
    }

    pub fn forget(&mut self, peer: NodeId) {
        self.clock_offsets.remove(&peer);
    }

    pub fn write_to(&mut self, page: &mut Page, now: Mono) {
        self.advance(now);
        let help = "Number of WAL fsyncs in the last one to two minutes.";
        page.one(
            "quorate_disk_recent_fsyncs",
            Type::Gauge,
            help,
            self.current.all + self.previous.all,
        );
        let help = "Number of WAL fsyncs in the last one to two minutes that took over 50 ms.";
        let slow = self.current.slow + self.previous.slow;
        page.one("quorate_disk_recent_slow_fsyncs", Type::Gauge, help, slow);
        let help =
            "1 while a file of this member is deleted and there is no disk space to restore it.";
        let is_deleted = self.file_deleted_at.is_some_and(|at| now.since(at) < DELETED_FILE_EXPIRY);
        page.one("quorate_storage_file_deleted", Type::Gauge, help, u64::from(is_deleted));
        let name = "quorate_peer_clock_offset_seconds";
        let help = "Lower bound of the difference between the wall clocks of this member and a connected peer.";
        page.family(name, Type::Gauge, help);
        for (peer, offset) in &self.clock_offsets {
            page.value(name, &[("Remote", &peer.to_string())], offset.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_counts_once_and_for_ten_minutes() {
        let at = |seconds| Mono::default() + Duration::from_secs(seconds);
        let mut recent = Recent::default();
        recent.leader_seen(at(0), GroupId::ROOT, Term(2));
        for (seconds, term) in [(10, 2), (20, 3), (30, 3), (40, 4)] {
            recent.leader_seen(at(seconds), GroupId(7), Term(term));
        }

        let name_of = |group| (group != GroupId::ROOT).then(|| "team".to_string());
        for (seconds, keyspace, count) in [(50, "team", 3), (610, "team", 2), (640, "default", 0)] {
            let mut page = Page::new();
            recent.write_elections(&mut page, at(seconds), name_of);
            let line = format!("recent_elections{{keyspace=\"{keyspace}\"}} {count}\n");
            assert!(page.finish().ends_with(&line), "at {seconds} s");
        }
    }

    #[test]
    fn a_slow_fsync_counts_for_one_to_two_minutes() {
        let at = |seconds| Mono::default() + Duration::from_secs(seconds);
        for (seconds, count) in [(59, 1), (119, 1), (120, 0), (9_000, 0)] {
            let (mut recent, mut page) = (Recent::default(), Page::new());
            recent.synced(at(59), SLOW_FSYNC);
            recent.synced(at(59), SLOW_FSYNC * 2);
            recent.write_to(&mut page, at(seconds));
            assert!(
                page.finish().contains(&format!("\nquorate_disk_recent_slow_fsyncs {count}\n"))
            );
        }
    }
}
