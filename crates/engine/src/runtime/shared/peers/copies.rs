//! Feeds the member's `History` from its messages, and acts on what handshakes conclude from it.

use super::Streams;
use crate::effects::action::Action;
use crate::identity::{Conflict, History};
use crate::io::Mono;
use crate::multiraft::wire::NodeMessage;
use crate::repair::{RepairAction, RepairMessage, WalPosition};
use crate::runtime::Frontend;
use crate::runtime::history_file::DiskFile;
use crate::runtime::history_file::HistoryFiles;
use crate::runtime::shared::{ExitReason, Shared, lock};
use crate::transport::{Refusal, RefusedBy};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, NodeId, StorageError};
use quorate_raft::probes::probe;
use std::time::Duration;

/// A duplicate exits when it is refused, so it is reported for long enough to be scraped. Only the
/// report depends on this time.
const DUPLICATE_REPORTED_FOR: Duration = Duration::from_secs(60);

fn positions(message: &NodeMessage) -> &[WalPosition] {
    if let NodeMessage::Repair(message) = message
        && let RepairMessage::WalPositions { positions, is_outdated: false } = &**message
    {
        return positions;
    }
    &[]
}

impl<F: Frontend> Streams<F> {
    pub(in crate::runtime) fn set_history(&self, history: History, files: HistoryFiles) {
        lock(&self.book).history = history;
        assert!(self.history_files.set(files).is_ok(), "the history is set once");
    }

    /// Saves what has changed on one disk, and waits for that. A full disk only postpones it.
    pub(in crate::runtime) fn save_history(&self, beside: DiskFile) -> Result<(), StorageError> {
        let Some(files) = self.history_files.get() else { return Ok(()) };
        let book = lock(&self.book);
        let is_kept = book.cluster_version() >= ClusterVersion::V4 && book.roster().len() > 1;
        // An earlier release would leave a second file to become outdated.
        let beside =
            if book.cluster_version() >= ClusterVersion::V5 { beside } else { DiskFile::Store };
        let (verdict, runs) = (book.history.verdict, book.history.runs());
        drop(book);

        let saved = match (verdict, beside) {
            (Some(Conflict::Diverged), DiskFile::Store) => files.save_divergence(),
            _ if is_kept => files.save(beside, runs),
            _ => Ok(()),
        };
        saved.or_else(|error| if error.is_no_space() { Ok(()) } else { Err(error) })
    }

    pub(super) fn note_sent(&self, message: &NodeMessage) {
        for own in positions(message).iter().filter(|position| position.member == self.node) {
            lock(&self.book).history.advance(own.origin, own.batches);
        }
    }

    pub(super) fn note_received(&self, message: &NodeMessage) {
        let mut book = lock(&self.book);
        book.history.was_addressed = true;
        for &WalPosition { member, origin, batches } in positions(message) {
            if member != self.node && book.is_known(member) {
                book.history.record(member, origin, batches);
            }
        }
    }

    pub(super) fn act_on_copies(&self, shared: &Shared<F>, by: RefusedBy, refusal: &Refusal) {
        match (by, refusal) {
            (RefusedBy::Us, &Refusal::OlderCopy { acked, last, .. }) => {
                lock(&self.book).history.verdict = Some(Conflict::OlderCopy { acked, last });
                shared.core.send(Action::Repair(RepairAction::Outdated { acked, last }));
            }
            (RefusedBy::Us, &Refusal::Duplicate { id }) => {
                lock(&self.duplicates).insert(id, shared.io.clock.now());
            }
            (RefusedBy::Peer, Refusal::Duplicate { .. })
                if !lock(&self.book).history.was_addressed =>
            {
                probe("startup/duplicate-stopped");
                shared.end(ExitReason::Duplicate);
            }
            _ => {}
        }
    }

    /// Refuses all peers from now on. Those of the other groups could delete or move the replica.
    pub(in crate::runtime) fn diverge(&self, group: GroupId, leader: NodeId, index: LogIndex) {
        tracing::error!(
            %group,
            "remote-peer-id" = %leader,
            %index,
            "this member holds committed writes that its leader lacks, probably because members \
             were started on old copies of their data. It refuses its peers in order to keep those \
             writes. Do not delete its data; see docs/recovery/copies.md"
        );
        lock(&self.book).history.verdict.get_or_insert(Conflict::Diverged);
        if let Some(peers) = self.peers.get() {
            peers.reconnect();
        }
    }

    /// Returns a refusal which shows that some member was wiped, reverted or cloned.
    pub fn identity_conflict(&self) -> Option<Refusal> {
        self.refusals().into_values().find(|refusal| {
            refusal.is_about_copies() || matches!(refusal, Refusal::IncarnationMismatch { .. })
        })
    }

    /// Returns the peers under whose ID a second process has called recently.
    pub fn duplicates(&self, now: Mono) -> Vec<NodeId> {
        let mut duplicates = lock(&self.duplicates);
        duplicates.retain(|_, called| now.since(*called) < DUPLICATE_REPORTED_FOR);
        duplicates.keys().copied().collect()
    }
}
