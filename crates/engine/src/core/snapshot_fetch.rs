//! The core's side of fetching a Raft snapshot from the leader, one chunk at a time. Every fetch
//! eventually completes or is aborted.

use super::Core;
use super::chunk_timer::{self, ChunkTimer};
use super::effect::Effect;
use super::events::Event;
use crate::StateMachine;
use crate::apply::snapshots::{ChunkInstalled, InstallStep};
use crate::extension::CoreHooks;
use crate::multiraft::output::InstallWanted;
use crate::multiraft::wire::{NodeMessage, SnapshotChunk, SnapshotFetch};
use crate::types::{GroupId, LogIndex, NodeId};
use crate::workers::jobs::StoreJob;
use bytes::Bytes;
use quorate_raft::Input;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_raft::types::message::SnapshotMeta;

/// Maximum number of concurrent snapshot fetches. Others are queued.
const FETCHES_MAX: usize = 4;
/// Maximum time for which the leader retains log entries for the recipient of a snapshot, after
/// that follower's last request for a chunk. Every request renews it, so a transfer may take longer.
const SENDING_MS: u64 = 600_000;

#[derive(Debug)]
pub(super) struct Fetch {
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

impl<M: StateMachine> Core<M> {
    pub(super) fn begin_fetch(&mut self, wanted: InstallWanted) {
        let InstallWanted { group, from, meta } = wanted;
        match self.groups.get(&group).and_then(|entry| entry.fetch.as_ref()) {
            // The current fetch has all of its chunks, so let it finish and refuse the new
            // snapshot. The leader offers another one if the follower still needs it.
            Some(fetch) if fetch.state == State::Finishing => {
                self.host.step(group, Input::SnapshotRefused { index: meta.index });
                return;
            }
            Some(_) => self.install(InstallStep::Abort { group }),
            None => {}
        }
        let timer = ChunkTimer::new(self.config.scaled_ms(chunk_timer::RETRY_MS));
        let fetch = Fetch { from, meta, id: 0, cursor: None, state: State::Queued, timer };
        self.group_mut(group).fetch = Some(Box::new(fetch));
        self.start_fetches();
    }

    pub(super) fn install(&mut self, step: InstallStep) {
        self.out.push(Effect::Store(StoreJob::Install(step)));
    }

    pub(super) fn start_fetches(&mut self) {
        if self.now_ms < self.disk.fetch_at_ms {
            probe("raft/fetch-waits-for-space");
            return;
        }
        let fetches = self.groups.loaded().filter_map(|(group, entry)| {
            Some((*group, entry.fetch.as_ref()?.state == State::Queued))
        });
        let (mut queued, busy): (Vec<_>, Vec<_>) = fetches.partition(|(_, is_queued)| *is_queued);
        queued.retain(|(group, _)| !self.repair.backoffs.paused.contains_key(group));
        // The other groups' fetches may be unable to finish until the root group is repaired. So a
        // damaged root group may start its fetch even if `FETCHES_MAX` fetches are running. The
        // root group comes first in `queued`.
        let is_urgent =
            self.repair.store.is_damaged(GroupId::ROOT) && queued.contains(&(GroupId::ROOT, true));
        if is_urgent {
            probe("repair/root-fetch-goes-first");
        }
        let free = buggify::limit("snapshot-fetches", FETCHES_MAX, 1)
            .saturating_sub(busy.len())
            .max(usize::from(is_urgent));
        if queued.len() > free {
            probe("raft/fetch-queued");
        }
        for (group, _) in queued.into_iter().take(free) {
            probe("raft/fetch-begun");
            self.disk.fetch_free_bytes = self.store_free_bytes();
            let now = self.now_ms;
            let fetch = self.group_mut(group).fetch.as_mut().expect("it was just looked up");
            fetch.state = State::Asking;
            fetch.timer.on_request(now);
            let meta = fetch.meta.clone();
            self.install(InstallStep::Begin { group, meta });
            self.request_chunk(group);
        }
    }

    fn request_chunk(&mut self, group: GroupId) {
        let Some(fetch) = &mut self.group_mut(group).fetch else { return };
        fetch.state = State::Asking;
        let from = fetch.from;
        let ask = SnapshotFetch {
            group,
            id: fetch.id,
            meta_index: fetch.meta.index,
            cursor: fetch.cursor.clone(),
        };
        self.send_fetch(from, ask);
    }

    pub(super) fn chunk_arrived(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let Some(entry) = self.groups.get_mut(&chunk.group) else { return };
        let Some(fetch) = &mut entry.fetch else { return };
        let is_of_fetch = fetch.from == from
            && fetch.meta.index == chunk.meta_index
            && (fetch.id == 0 || fetch.id == chunk.id);
        let is_awaited = fetch.state == State::Asking && fetch.cursor == chunk.after;
        if !(is_of_fetch && is_awaited) {
            probe("raft/unexpected-chunk-ignored");
            if is_of_fetch {
                fetch.timer.on_repetition(self.now_ms);
            }
            return;
        }

        fetch.timer.on_chunk(self.now_ms);
        fetch.id = chunk.id;
        fetch.state = State::Loading;
        self.install(InstallStep::Chunk(chunk));
    }

    pub(super) fn chunk_installed(&mut self, installed: ChunkInstalled) {
        let ChunkInstalled { group, id, ok, cursor, last } = installed;
        let now = self.now_ms;
        let Some(fetch) = self.groups.get_mut(&group).and_then(|entry| entry.fetch.as_mut()) else {
            return;
        };
        if fetch.id != id || fetch.state != State::Loading {
            probe("raft/chunk-of-earlier-fetch-ignored");
            return;
        }
        let index = fetch.meta.index;
        if !ok {
            probe("raft/chunk-refused");
            return self.refuse_fetch(group, index);
        }
        fetch.cursor = cursor;
        if !last {
            fetch.timer.on_request(now);
            return self.request_chunk(group);
        }
        // The snapshot is obsolete if the Raft log has caught up to its index in the meantime.
        let commit = self.host.replica(group).map(|replica| replica.commit());
        if commit.is_none_or(|commit| commit >= index) && !self.repair.resyncs.is_fetching(group) {
            probe("raft/fetched-snapshot-obsolete");
            return self.refuse_fetch(group, index);
        }
        probe("raft/fetch-complete");
        self.group_mut(group).fetch.as_mut().expect("it was just looked up").state =
            State::Finishing;
        self.install(InstallStep::Finish { group });
    }

    /// Notifies Raft that the snapshot is in a durable checkpoint, so that the log may start at its
    /// index.
    pub(super) fn snapshot_durable(&mut self, group: GroupId, meta: SnapshotMeta) {
        probe("raft/snapshot-durable");
        self.counters.snapshots_fetched += 1;
        self.snapshot_fitted(group);
        if let Some(entry) = self.groups.get_mut(&group) {
            entry.fetch = None;
            entry.conf = meta.conf.clone();
        }
        self.host.step(group, Input::SnapshotInstalled { meta });
        self.fetch_ended(group, true);
        self.start_fetches();
    }

    pub(super) fn snapshot_gone(&mut self, from: NodeId, group: GroupId, id: u64, index: LogIndex) {
        let fetch = self.groups.get(&group).and_then(|entry| entry.fetch.as_ref());
        let Some(fetch) = fetch else { return };
        let this = fetch.from == from && fetch.meta.index == index && fetch.id == id;
        if this && fetch.state == State::Asking {
            probe("raft/snapshot-gone");
            self.refuse_fetch(group, index);
        }
    }

    pub(super) fn snapshot_too_large(&mut self, group: GroupId, index: LogIndex) {
        let fetch = self.groups.get(&group).and_then(|entry| entry.fetch.as_ref());
        if fetch.is_some_and(|fetch| fetch.meta.index == index && fetch.state == State::Loading) {
            probe("raft/snapshot-lacks-space");
            self.out.push(Effect::Report(Event::SnapshotTooLarge(group)));
            self.pause_fetches();
            self.refuse_fetch(group, index);
        }
    }

    /// Aborts the fetch of the snapshot at `index`, and notifies Raft that the snapshot was not
    /// installed.
    pub(super) fn refuse_fetch(&mut self, group: GroupId, index: LogIndex) {
        if let Some(entry) = self.groups.get_mut(&group)
            && entry.fetch.as_ref().is_some_and(|fetch| fetch.meta.index == index)
        {
            entry.fetch = None;
            self.install(InstallStep::Abort { group });
            self.fetch_ended(group, false);
        }
        self.host.step(group, Input::SnapshotRefused { index });
        self.start_fetches();
    }

    pub(super) fn tick_fetch(&mut self, group: GroupId) {
        let now = self.now_ms;
        let Some(fetch) = self.groups.get(&group).and_then(|entry| entry.fetch.as_ref()) else {
            return;
        };
        // Abort the fetch if the leader has changed. This replica accepts no entries while it
        // fetches, but the new leader may need it for a quorum. If a snapshot is still needed, the
        // new leader offers its own.
        let leader = self.groups[&group].soft.leader;
        let is_obsolete = match self.repair.resyncs.is_fetching(group) {
            // A snapshot that repairs damage can come from any peer, so a leader change does not
            // matter. Abort only if that peer is down.
            true => self.peers.is_down(fetch.from),
            false => !leader.is_none() && leader != fetch.from,
        };
        if fetch.state != State::Finishing && is_obsolete {
            probe("raft/fetch-loses-its-source");
            let index = fetch.meta.index;
            return self.refuse_fetch(group, index);
        }
        if fetch.state != State::Asking {
            return;
        }

        let fetch = self.group_mut(group).fetch.as_mut().expect("it was just looked up");
        if fetch.timer.has_expired(now) {
            probe("raft/fetch-timed-out");
            let index = fetch.meta.index;
            self.refuse_fetch(group, index);
        } else if fetch.timer.take_retry(now) {
            probe("raft/chunk-requested-again");
            self.request_chunk(group);
        }
    }

    /// Handles the apply worker's report that the snapshot `meta` is ready for member `to` to
    /// fetch. If `to` asked for the snapshot to repair its replica, offers it directly. Otherwise
    /// notifies Raft.
    pub(super) fn snapshot_ready(&mut self, group: GroupId, to: NodeId, meta: SnapshotMeta) {
        if self.offer_for_repair(group, to, Some(&meta)) {
            return;
        }
        let until = self.now_ms + SENDING_MS;
        if let Some(entry) = self.groups.get_mut(&group) {
            entry.sending.insert(to, (meta.index, until));
        }
        self.host.step(group, Input::SnapshotReady { to, meta });
    }

    /// Passes a peer's request for a chunk to the store worker, and extends the time for which log
    /// entries are retained for that peer.
    pub(super) fn chunk_requested(&mut self, from: NodeId, fetch: SnapshotFetch) {
        if self.extension.is_diverged(fetch.group) {
            let SnapshotFetch { group, id, meta_index, .. } = fetch;
            self.send(from, NodeMessage::SnapshotGone { group, id, meta_index });
            return self.transfer_failed(
                group,
                None,
                "this replica differs from the others".into(),
            );
        }
        // The peer asks again.
        if M::Extension::withholds_snapshot(self, fetch.group) {
            return;
        }
        // Raft knows nothing of a snapshot for a repair, but its recipient falls behind just the same.
        // If this replica turns out to be damaged too, only the log lets the recipient catch up.
        if let Some(group) = self.groups.get_mut(&fetch.group)
            && group.leads()
            && group.applied > fetch.meta_index
        {
            group.sending.entry(from).or_insert((fetch.meta_index, 0));
        }
        if let Some(entry) = self.groups.get_mut(&fetch.group)
            && let Some((_, until)) = entry.sending.get_mut(&from)
        {
            *until = self.now_ms + SENDING_MS;
        }
        self.out.push(Effect::Store(StoreJob::Serve { to: from, fetch }));
    }
}
