//! How a leader brings its log to the others: one function that sends what a member's progress
//! allows, and one handler per kind of answer.

use super::common::Common;
use super::leader::{Empty, Leader};
use super::log::Found;
use super::progress::{Mode, Progress};
use super::{Effect, Effects, Note, ReadFor};
use crate::types::message::{RejectHint, SnapshotMeta};
use crate::types::{Entry, LogIndex, MessageBody, NodeId};

impl Leader {
    pub(super) fn replicate_to_all(&mut self, common: &Common, empty: Empty, fx: &mut Effects) {
        for (&id, peer) in &mut self.peers {
            Leader::replicate(peer, id, common, empty, fx);
        }
    }

    /// Sends `peer` every entry its mode and its window allow, or asks for what is needed first:
    /// old entries from the WAL, a snapshot when they are trimmed.
    pub(super) fn replicate(
        peer: &mut Progress,
        id: NodeId,
        common: &Common,
        mut empty: Empty,
        fx: &mut Effects,
    ) {
        loop {
            if peer.is_paused() || peer.reading.is_some() {
                return;
            }
            if peer.next <= common.log.start().0 {
                // Pinning a state for a member that does not answer would be waste.
                if peer.active {
                    fx.push(Effect::Note(Note::SnapshotNeeded { peer: id, next: peer.next }));
                    peer.wait_for_snapshot();
                    fx.push(Effect::MakeSnapshot { to: id });
                }
                return;
            }
            let bounds = &common.config.bounds;
            let (from, to) = (peer.next, common.log.last());
            let full = peer.mode == Mode::Replicate && peer.window.is_full(bounds);
            let entries = if full || from > to {
                Vec::new()
            } else {
                match common.log.find(from, to, bounds.append_bytes_max, bounds.append_entries_max)
                {
                    Found::Entries(entries) => entries,
                    Found::Older { to } => {
                        peer.reading = Some(from);
                        let purpose = ReadFor::Follower(id);
                        let bytes_max = bounds.append_bytes_max;
                        return fx.push(Effect::ReadEntries { purpose, from, to, bytes_max });
                    }
                }
            };
            let was_empty = entries.is_empty();
            let usable_commit = common.commit().min(from.prev());
            let is_news = empty == Empty::ForCommit && usable_commit > peer.sent_commit;
            if was_empty && is_news && peer.mode == Mode::Replicate {
                // An append would be answered, and say nothing new.
                peer.sent_commit = usable_commit;
                common.tell_commit(id, usable_commit, fx);
            } else if !was_empty || is_news || empty == Empty::Always {
                Leader::send_append(peer, id, common, entries, fx);
            }
            if was_empty {
                return;
            }
            empty = Empty::Never;
        }
    }

    /// One append after `peer.next`.
    fn send_append(
        peer: &mut Progress,
        id: NodeId,
        common: &Common,
        entries: Vec<Entry>,
        fx: &mut Effects,
    ) {
        let prev_index = peer.next.prev();
        let prev_term = common.log.term(prev_index).expect("the entry before the next is known");
        let commit = common.commit();
        let last = entries.last().map(|entry| entry.index);
        peer.sent_commit = peer.sent_commit.max(commit.min(last.unwrap_or(prev_index)));
        peer.sent_append(last, entries.iter().map(Entry::cost).sum());
        common.send(id, MessageBody::Append { prev_index, prev_term, commit, entries }, fx);
    }

    pub fn on_append_reply(
        &mut self,
        common: &mut Common,
        from: NodeId,
        index: LogIndex,
        reject: Option<RejectHint>,
        fx: &mut Effects,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if index > common.log.last() {
            let why = "the reply refers to a log index beyond the end of the leader's log";
            return fx.push(common.bad_message(from, "AppendReply", why));
        }
        peer.active = true;
        match reject {
            None => self.on_accepted(common, from, index, fx),
            Some(hint) => {
                let (agree, _) = common.log.agree_before(hint.index, hint.term);
                let acked = peer.matched;
                if !peer.refuse(index, agree) {
                    return;
                }
                if index > acked {
                    fx.push(Effect::Note(Note::Probing { peer: from, next: peer.next }));
                    return Leader::replicate(peer, from, common, Empty::Always, fx);
                }
                peer.deny();
            }
        }
    }

    /// The disk of `from` was put back from an older copy. Its host ends it; while it does not, this
    /// leadership counts on it no more and sends it heartbeats alone.
    pub fn on_forgotten(&mut self, from: NodeId, last: LogIndex, fx: &mut Effects) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if !peer.has_forgotten {
            peer.has_forgotten = true;
            peer.deny();
            fx.push(Effect::Note(Note::LogLost { peer: from, acked: peer.matched, last }));
        }
    }

    /// `from` has persisted our log up to `index`, or said so once more.
    fn on_accepted(
        &mut self,
        common: &mut Common,
        from: NodeId,
        index: LogIndex,
        fx: &mut Effects,
    ) {
        let peer = self.peers.get_mut(&from).expect("looked up by the caller");
        let news = peer.accept(index);
        let streams = match &peer.mode {
            Mode::Replicate => false,
            // The probe found the place, even if it was no news.
            Mode::Probe { .. } => peer.matched == index,
            // It has what the log can continue from, by the snapshot or without it.
            Mode::Snapshot(_) => news && peer.matched >= common.log.start().0,
        };
        if streams {
            peer.replicate();
            fx.push(Effect::Note(Note::Replicating { peer: from, next: peer.next }));
        }
        if news {
            self.on_match(common, fx);
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            Leader::replicate(peer, from, common, Empty::ForCommit, fx);
        }
        self.hand_over_if_ready(common, from, fx);
    }

    pub fn on_heartbeat_reply(
        &mut self,
        common: &mut Common,
        from: NodeId,
        context: u64,
        fx: &mut Effects,
    ) {
        let newest = self.reads.newest();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.active = true;
        if context > newest {
            return fx.push(common.bad_message(
                from,
                "HeartbeatReply",
                "a context never asked for",
            ));
        }
        if let Mode::Probe { paused } = &mut peer.mode {
            *paused = false;
        }
        // Something is missing there. If there is nothing to send, or no room for it, an empty
        // append still finds out whether what was sent got lost.
        if peer.matched < common.log.last() || peer.mode != Mode::Replicate {
            Leader::replicate(peer, from, common, Empty::Always, fx);
        }
        if context > peer.context {
            peer.context = context;
            self.serve_reads(common, fx);
        }
    }

    /// Entries for `id` came back from the WAL.
    pub fn on_entries_read(
        &mut self,
        common: &Common,
        id: NodeId,
        from: LogIndex,
        entries: Vec<Entry>,
        fx: &mut Effects,
    ) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.reading.take_if(|asked| *asked == from).is_none() {
            return;
        }
        if entries.is_empty() {
            // Trimmed meanwhile, or unreadable: the next heartbeat's answer asks again.
            return;
        }
        // It may have been refused or have moved on since.
        if peer.next == from && !peer.is_paused() && common.log.is_part(from, &entries) {
            Leader::send_append(peer, id, common, entries, fx);
        }
        Leader::replicate(peer, id, common, Empty::Never, fx);
    }

    pub fn on_snapshot_ready(
        &mut self,
        common: &Common,
        to: NodeId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        assert!(meta.index <= common.commit(), "a snapshot of what is not committed");
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if let Mode::Snapshot(_) = peer.mode {
            peer.sent_snapshot(meta.clone());
            common.send(to, MessageBody::Snapshot { meta }, fx);
        }
    }

    pub fn on_snapshot_failed(&mut self, to: NodeId, fx: &mut Effects) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if let Mode::Snapshot(_) = peer.mode {
            peer.snapshot_failed();
            fx.push(Effect::Note(Note::Probing { peer: to, next: peer.next }));
        }
    }

    /// Once per election timeout. The offer of a snapshot, or the answer, may have been lost:
    /// it is repeated to a member that is alive (one that is busy installing ignores it). One
    /// that is silent gives its pinned state back and is probed when it returns.
    pub(super) fn upkeep_snapshots(&mut self, common: &Common, fx: &mut Effects) {
        for (&id, peer) in &mut self.peers {
            match &peer.mode {
                Mode::Snapshot(Some(meta)) if peer.active => {
                    common.send(id, MessageBody::Snapshot { meta: meta.clone() }, fx);
                }
                Mode::Snapshot(_) if !peer.active => {
                    peer.snapshot_failed();
                    fx.push(Effect::Note(Note::Probing { peer: id, next: peer.next }));
                }
                _ => {}
            }
        }
    }

    /// How far the log may be trimmed: a member that is being brought up by a snapshot will
    /// continue from its point, and would otherwise need the next one at once.
    pub fn trim_bound(&self) -> LogIndex {
        let points = self.peers.values().filter_map(|peer| match &peer.mode {
            Mode::Snapshot(Some(meta)) => Some(meta.index),
            _ => None,
        });
        points.min().unwrap_or(LogIndex(u64::MAX))
    }

    /// A message to `id` was lost: what was streamed after it may be, too.
    pub fn on_unreachable(&mut self, id: NodeId, fx: &mut Effects) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.mode == Mode::Replicate {
            peer.probe(peer.matched.next());
            fx.push(Effect::Note(Note::Probing { peer: id, next: peer.next }));
        }
    }
}
