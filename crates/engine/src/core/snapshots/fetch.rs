//! Fetches Raft snapshots, one chunk at a time. Every fetch eventually completes or is aborted.

use super::chunk_timer::{self, ChunkTimer};
use crate::apply::snapshots::{ChunkInstalled, InstallStep};
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::effects::jobs::StoreJob;
use crate::multiraft::output::InstallWanted;
use crate::multiraft::wire::{SnapshotChunk, SnapshotFetch};
use crate::types::{GroupId, LogIndex, NodeId};
use bytes::Bytes;
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;
use quorate_raft::{Input, buggify};
use std::collections::BTreeMap;

/// Maximum number of concurrent snapshot fetches. Others are queued.
const FETCHES_MAX: usize = 4;

/// Several methods take `is_repair`, which says whether the snapshot is to replace damaged data.
#[derive(Debug, Default)]
pub struct Fetches(BTreeMap<GroupId, Fetch>);

#[derive(Debug)]
struct Fetch {
    from: NodeId,
    meta: SnapshotMeta,
    id: u64,
    cursor: Option<(u8, Bytes)>,
    state: State,
    timer: ChunkTimer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Waiting for other fetches to finish.
    Queued,
    /// Waiting for a requested chunk.
    Asking,
    /// Waiting for the installer to write a chunk.
    Loading,
    /// All chunks have arrived. Waiting for the snapshot to be applied and checkpointed.
    Finishing,
}

impl Fetch {
    fn request_chunk(&mut self, group: GroupId, out: &mut Decisions) {
        self.state = State::Asking;
        let request = SnapshotFetch {
            group,
            id: self.id,
            meta_index: self.meta.index,
            cursor: self.cursor.clone(),
        };
        out.push(Decision::RequestChunk(self.from, request));
    }

    fn refuse(&self, group: GroupId, out: &mut Decisions) {
        out.push(Decision::RefuseFetch(group, self.meta.index));
    }
}

fn install(step: InstallStep, out: &mut Decisions) {
    out.push(Decision::Store(StoreJob::Install(step)));
}

impl Fetches {
    pub fn contains(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    /// Queues the fetch that Raft wants, in place of an earlier one. Returns whether it has.
    pub fn queue(&mut self, facts: &Facts, wanted: InstallWanted, out: &mut Decisions) -> bool {
        let InstallWanted { group, from, meta } = wanted;
        match self.0.get(&group) {
            // The current fetch has all of its chunks, so let it finish and refuse the new
            // snapshot. The leader offers another one if the follower still needs it.
            Some(fetch) if fetch.state == State::Finishing => {
                out.step(group, Input::SnapshotRefused { index: meta.index });
                return false;
            }
            Some(_) => install(InstallStep::Abort { group }, out),
            None => {}
        }

        let timer = ChunkTimer::new(facts.config.scaled_ms(chunk_timer::RETRY_MS));
        self.0
            .insert(group, Fetch { from, meta, id: 0, cursor: None, state: State::Queued, timer });
        true
    }

    /// Starts as many queued fetches as may run, and returns whether it has started any.
    pub fn start(
        &mut self,
        now_ms: u64,
        is_paused: impl Fn(GroupId) -> bool,
        is_root_damaged: bool,
        out: &mut Decisions,
    ) -> bool {
        let running = self.0.values().filter(|fetch| fetch.state != State::Queued).count();
        let ready = self
            .0
            .iter_mut()
            .filter(|(group, fetch)| fetch.state == State::Queued && !is_paused(**group));
        let mut queued: Vec<_> = ready.collect();

        // The other groups' fetches may be unable to finish until the root group is repaired, so it
        // need not wait for them. It comes first in `queued`.
        let is_urgent =
            is_root_damaged && queued.first().is_some_and(|(group, _)| **group == GroupId::ROOT);
        if is_urgent {
            probe("repair/root-fetch-goes-first");
        }
        let free = buggify::limit("snapshot-fetches", FETCHES_MAX, 1).saturating_sub(running);
        let count = free.max(usize::from(is_urgent));
        if queued.len() > count {
            probe("raft/fetch-queued");
            queued.truncate(count);
        }

        let has_started = !queued.is_empty();
        for (&group, fetch) in queued {
            probe("raft/fetch-begun");
            fetch.timer.on_request(now_ms);
            install(InstallStep::Begin { group, meta: fetch.meta.clone() }, out);
            fetch.request_chunk(group, out);
        }
        has_started
    }

    pub fn on_chunk(
        &mut self,
        now_ms: u64,
        from: NodeId,
        chunk: SnapshotChunk,
        out: &mut Decisions,
    ) {
        let Some(fetch) = self.0.get_mut(&chunk.group) else { return };
        let is_of_fetch = fetch.from == from
            && fetch.meta.index == chunk.meta_index
            && (fetch.id == 0 || fetch.id == chunk.id);
        let is_awaited = fetch.state == State::Asking && fetch.cursor == chunk.after;
        if !(is_of_fetch && is_awaited) {
            probe("raft/unexpected-chunk-ignored");
            if is_of_fetch {
                fetch.timer.on_repetition(now_ms);
            }
            return;
        }

        fetch.timer.on_chunk(now_ms);
        fetch.id = chunk.id;
        fetch.state = State::Loading;
        install(InstallStep::Chunk(chunk), out);
    }

    pub fn on_chunk_installed(
        &mut self,
        facts: &Facts,
        installed: ChunkInstalled,
        is_repair: bool,
        out: &mut Decisions,
    ) {
        let ChunkInstalled { group, id, ok, cursor, last } = installed;
        let Some(fetch) = self.0.get_mut(&group) else { return };
        if fetch.id != id || fetch.state != State::Loading {
            return probe("raft/chunk-of-earlier-fetch-ignored");
        }
        if !ok {
            probe("raft/chunk-refused");
            return fetch.refuse(group, out);
        }

        fetch.cursor = cursor;
        if !last {
            fetch.timer.on_request(facts.now_ms);
            return fetch.request_chunk(group, out);
        }

        // The snapshot is obsolete if the Raft log has caught up to its index in the meantime.
        if facts.replica(group).commit() >= fetch.meta.index && !is_repair {
            probe("raft/fetched-snapshot-obsolete");
            return fetch.refuse(group, out);
        }
        probe("raft/fetch-complete");
        fetch.state = State::Finishing;
        install(InstallStep::Finish { group }, out);
    }

    /// Handles the reply that `from` no longer has its pinned snapshot `id`.
    pub fn on_gone(
        &self,
        from: NodeId,
        group: GroupId,
        id: u64,
        index: LogIndex,
        out: &mut Decisions,
    ) {
        let Some(fetch) = self.0.get(&group) else { return };
        let is_of_fetch = fetch.from == from && fetch.meta.index == index && fetch.id == id;
        if is_of_fetch && fetch.state == State::Asking {
            probe("raft/snapshot-gone");
            fetch.refuse(group, out);
        }
    }

    /// Returns whether the installer is writing a chunk of the snapshot at `index`.
    pub fn is_loading(&self, group: GroupId, index: LogIndex) -> bool {
        self.0
            .get(&group)
            .is_some_and(|fetch| fetch.meta.index == index && fetch.state == State::Loading)
    }

    pub fn on_durable(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    /// Aborts the group's fetch, if it is that of the snapshot at `index` or no index is given. Returns
    /// whether it has.
    pub fn abort(&mut self, group: GroupId, index: Option<LogIndex>, out: &mut Decisions) -> bool {
        let is_meant = |fetch: &Fetch| index.is_none_or(|index| index == fetch.meta.index);
        if !self.0.get(&group).is_some_and(is_meant) {
            return false;
        }

        self.0.remove(&group);
        install(InstallStep::Abort { group }, out);
        true
    }

    pub fn tick(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        is_repair: bool,
        out: &mut Decisions,
    ) {
        let Some(fetch) = self.0.get_mut(&group.id()) else { return };

        // A replica accepts no entries while it fetches, but a new leader may need it for a quorum, and
        // offers its own snapshot if need be. A snapshot that repairs damage can come from any peer.
        let has_lost_source = if is_repair {
            facts.peers.is_down(fetch.from)
        } else {
            group.has_leader() && group.leader() != fetch.from
        };
        if fetch.state != State::Finishing && has_lost_source {
            probe("raft/fetch-loses-its-source");
            return fetch.refuse(group.id(), out);
        }

        if fetch.state != State::Asking {
            return;
        }
        if fetch.timer.has_expired(facts.now_ms) {
            probe("raft/fetch-timed-out");
            fetch.refuse(group.id(), out);
        } else if fetch.timer.take_retry(facts.now_ms) {
            probe("raft/chunk-requested-again");
            fetch.request_chunk(group.id(), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{
        GROUP, MEMBERS, add_follower, assert_decided, facts, group_led_by, snapshot_at,
    };

    const LEADER: NodeId = MEMBERS[1];
    const OTHER: NodeId = MEMBERS[2];
    const INDEX: LogIndex = LogIndex(50);
    /// The ID of the leader's pinned snapshot.
    const PIN: u64 = 7;

    fn wanted(group: GroupId, index: u64) -> InstallWanted {
        InstallWanted { group, from: LEADER, meta: snapshot_at(index) }
    }

    fn first_chunk() -> SnapshotChunk {
        SnapshotChunk { group: GROUP, id: PIN, meta_index: INDEX, ..SnapshotChunk::default() }
    }

    fn cursor() -> Option<(u8, Bytes)> {
        Some((1, Bytes::from_static(b"key")))
    }

    /// A follower that has requested the first chunk of the snapshot at `INDEX`.
    struct Follower {
        facts: Facts,
        fetches: Fetches,
        out: Decisions,
    }

    impl Follower {
        fn new() -> Follower {
            let mut facts = facts();
            add_follower(&mut facts, GROUP, 5);
            let mut fetches = Fetches::default();
            let mut out = Decisions::default();

            assert!(fetches.queue(&facts, wanted(GROUP, INDEX.0), &mut out));
            assert!(fetches.start(0, |_| false, false, &mut out));
            assert_decided!(
                out,
                [
                    Decision::Store(StoreJob::Install(InstallStep::Begin { .. })),
                    Decision::RequestChunk(LEADER, SnapshotFetch { id: 0, cursor: None, .. })
                ]
            );
            Follower { facts, fetches, out }
        }

        /// Returns whether the chunk is passed to the installer.
        fn takes(&mut self, from: NodeId, chunk: SnapshotChunk) -> bool {
            self.fetches.on_chunk(self.facts.now_ms, from, chunk, &mut self.out);
            match &self.out.take()[..] {
                [] => false,
                [Decision::Store(StoreJob::Install(InstallStep::Chunk(_)))] => true,
                other => panic!("decided {other:?}"),
            }
        }

        fn install_first_chunk(&mut self, last: bool, is_repair: bool) {
            assert!(self.takes(LEADER, first_chunk()));
            let installed =
                ChunkInstalled { group: GROUP, id: PIN, ok: true, cursor: cursor(), last };
            self.fetches.on_chunk_installed(&self.facts, installed, is_repair, &mut self.out);
        }

        fn tick(&mut self, leader: NodeId, is_repair: bool) {
            self.fetches.tick(&self.facts, &group_led_by(leader), is_repair, &mut self.out);
        }
    }

    #[test]
    fn only_the_awaited_chunk_of_the_same_pinned_snapshot_is_installed() {
        let mut it = Follower::new();
        it.install_first_chunk(false, false);
        assert_decided!(
            it.out,
            [Decision::RequestChunk(LEADER, fetch)] if fetch.id == PIN && fetch.cursor == cursor()
        );

        let second = || SnapshotChunk { after: cursor(), ..first_chunk() };
        assert!(!it.takes(LEADER, first_chunk()));
        assert!(!it.takes(OTHER, second()));
        assert!(!it.takes(LEADER, SnapshotChunk { id: PIN + 2, ..second() }));
        assert!(!it.takes(LEADER, SnapshotChunk { meta_index: INDEX.next(), ..second() }));
        assert!(it.takes(LEADER, second()));
        assert!(!it.takes(LEADER, second()), "it is being installed");
    }

    #[test]
    fn a_snapshot_that_the_log_has_overtaken_is_installed_only_as_a_repair() {
        let mut it = Follower::new();
        add_follower(&mut it.facts, GROUP, INDEX.0);
        it.install_first_chunk(true, false);
        assert_decided!(it.out, [Decision::RefuseFetch(GROUP, INDEX)]);

        let mut it = Follower::new();
        add_follower(&mut it.facts, GROUP, INDEX.0);
        it.install_first_chunk(true, true);
        assert_decided!(it.out, [Decision::Store(StoreJob::Install(InstallStep::Finish { .. }))]);
    }

    #[test]
    fn a_newer_snapshot_replaces_a_fetch_that_still_lacks_chunks() {
        let mut it = Follower::new();
        assert!(it.fetches.queue(&it.facts, wanted(GROUP, 60), &mut it.out));
        assert_decided!(it.out, [Decision::Store(StoreJob::Install(InstallStep::Abort { .. }))]);

        assert!(!it.fetches.abort(GROUP, Some(INDEX), &mut it.out), "that was the earlier fetch");
        assert!(it.fetches.contains(GROUP));
    }

    #[test]
    fn a_fetch_that_has_all_its_chunks_yields_to_no_snapshot_and_no_leader() {
        let mut it = Follower::new();
        it.install_first_chunk(true, false);
        assert_decided!(it.out, [Decision::Store(StoreJob::Install(InstallStep::Finish { .. }))]);

        assert!(!it.fetches.queue(&it.facts, wanted(GROUP, 60), &mut it.out));
        it.tick(OTHER, false);
        assert_decided!(
            it.out,
            [Decision::Step(GROUP, Input::SnapshotRefused { index: LogIndex(60) })]
        );
    }

    #[test]
    fn a_new_leader_ends_a_fetch_but_a_repair_ends_only_with_its_connection() {
        let mut it = Follower::new();
        it.tick(NodeId::NONE, false);
        it.tick(OTHER, true);
        assert_decided!(it.out, []);

        it.tick(OTHER, false);
        assert_decided!(it.out, [Decision::RefuseFetch(GROUP, INDEX)]);

        it.facts.peers.set_connected(LEADER, false, 0);
        it.tick(LEADER, true);
        assert_decided!(it.out, [Decision::RefuseFetch(GROUP, INDEX)]);
    }

    #[test]
    fn a_silent_sender_is_asked_again_and_then_given_up() {
        let mut it = Follower::new();
        it.facts.now_ms = chunk_timer::RETRY_MS;
        it.tick(LEADER, false);
        assert_decided!(it.out, [Decision::RequestChunk(LEADER, _)]);

        it.facts.now_ms = 10 * chunk_timer::RETRY_MS;
        it.tick(LEADER, false);
        assert_decided!(it.out, [Decision::RefuseFetch(GROUP, INDEX)]);
    }

    #[test]
    fn only_a_damaged_root_group_exceeds_the_limit_on_concurrent_fetches() {
        let facts = facts();
        let mut fetches = Fetches::default();
        let mut out = Decisions::default();
        let start = |fetches: &mut Fetches, is_root_damaged| -> Vec<u64> {
            let mut out = Decisions::default();
            fetches.start(0, |group| group == GroupId(3), is_root_damaged, &mut out);
            let requested = out.take().into_iter().filter_map(|decision| match decision {
                Decision::RequestChunk(_, fetch) => Some(fetch.group.0),
                _ => None,
            });
            requested.collect()
        };

        for group in 2..=8 {
            fetches.queue(&facts, wanted(GroupId(group), 50), &mut out);
        }
        assert_eq!(start(&mut fetches, false), [2, 4, 5, 6], "group 3 is paused");
        fetches.on_durable(GroupId(2));
        assert_eq!(start(&mut fetches, false), [7]);

        fetches.queue(&facts, wanted(GroupId::ROOT, 50), &mut out);
        assert_eq!(start(&mut fetches, false), [0; 0]);
        assert_eq!(start(&mut fetches, true), [GroupId::ROOT.0]);
    }
}
