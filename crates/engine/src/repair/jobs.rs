//! What the core asks the workers to do about damage, and what they report back.

use crate::apply::records::RecordStream;
use crate::multiraft::repair_message::{EntryRequest, RangeFetch, RangeOffer};
use crate::multiraft::wire::NodeMessage;
use crate::types::callback::Callback;
use crate::types::{Entry, GroupId, LogIndex, NodeId, ReplicaFailure, Term};
use bytes::Bytes;
use quorate_storage::btree::{Examination, LostLeaf};
use quorate_storage::io::DeletedFile;
use quorate_storage::wal::DamagedEntry;
use std::path::PathBuf;

/// A job for the WAL worker.
#[derive(Debug)]
pub enum WalRepairJob {
    /// Switches the WAL to this file format.
    RaiseFormat(u32),
    /// Reports the number of synced batches, with `RepairAction::BatchesCounted`.
    CountBatches,
    /// Reports the WAL's damaged entries to the core. Unlike the other jobs, this one is queued by
    /// the WAL worker itself.
    Report(Vec<DamagedEntry>),
    /// Reads entries that a peer has asked for.
    ReadForPeer(NodeId, EntryRequest),
    /// Reads entries for `ApplyRepairJob::Replay`.
    ReadForReplay {
        /// The group whose log to read.
        group: GroupId,
        /// Index of the first entry.
        from: LogIndex,
        /// Index of the last entry.
        to: LogIndex,
    },
    /// Replaces damaged entries of a group with these copies.
    Replace(GroupId, Vec<Entry>),
    /// Removes a group's entries from this index on.
    Discard(GroupId, LogIndex),
    /// Restores deleted segments, and reports them with `RepairAction::FilesDeleted`.
    CheckFiles,
    /// Runs one step of the scrubber.
    Scrub {
        /// Whether the scrubber starts at the beginning of the WAL, instead of continuing after its
        /// previous step.
        is_first: bool,
        /// Bytes of the WAL to read in this step.
        bytes: u64,
    },
}

/// A job for the store worker.
#[derive(Debug)]
pub enum StoreRepairJob {
    /// Locates the damaged pages, and reports them with `RepairAction::Examined`.
    Examine,
    /// Rebuilds a B-tree leaf that is damaged on a peer from this member's own data, and sends it
    /// to that peer.
    Rebuild(NodeId, LostLeaf),
    /// Writes a leaf that a peer has rebuilt.
    Replace(LostLeaf, Bytes),
    /// Restores the store file if it was deleted, and reports that with `RepairAction::FilesDeleted`.
    CheckFile,
    /// Answers a member's `RepairMessage::RangeFetch`.
    ReadRange(NodeId, RangeFetch),
    /// Runs one step of the scrubber.
    Scrub {
        /// Whether the scrubber starts at the beginning of the store, instead of continuing after
        /// its previous step.
        is_first: bool,
        /// Bytes of the store to read in this step.
        bytes: u64,
    },
}

/// A job for the apply worker.
#[derive(Debug)]
pub enum ApplyRepairJob {
    /// Tries to reopen a group from its last checkpoint, after a damaged page stopped it from
    /// applying entries.
    Reopen(GroupId),
    /// Applies these entries again to a group that was reopened from its last checkpoint. The group
    /// had already applied them before a damaged page stopped it.
    Replay(GroupId, Vec<Entry>),
    /// Stops a replica until a snapshot has replaced it.
    Discard(GroupId),
    /// Runs a checkpoint that includes this group, even if nothing has changed.
    Checkpoint(GroupId),
    /// Pins a snapshot for `RepairAction::RangesPinned`, if the group can offer its key ranges.
    PinRanges(GroupId),
}

/// An input for the core that concerns damage.
#[derive(Debug)]
pub enum RepairAction {
    /// The WAL has found damage. These are all of its damaged entries.
    EntriesDamaged(Vec<DamagedEntry>),
    /// The result of `WalRepairJob::ReadForPeer`. It is empty if the first entry is damaged or gone.
    ReadForPeer(NodeId, EntryRequest, Vec<Entry>),
    /// The result of `WalRepairJob::ReadForReplay`.
    ReadForReplay(GroupId, Vec<Entry>),
    /// The result of `WalRepairJob::Replace`: the entries that were replaced.
    EntriesReplaced(GroupId, Vec<(LogIndex, Term)>),
    /// The result of `WalRepairJob::CountBatches`. It is `None` while the WAL is still in its older
    /// format (see `WalRepairJob::RaiseFormat`).
    BatchesCounted(Option<u64>),
    /// A handshake has shown that the WAL once had `acked` batches, but was started with `last`.
    Outdated { acked: u64, last: u64 },
    /// A reader has met a damaged page.
    PageDamaged,
    /// The store worker has located the damaged pages.
    Examined(Examination),
    /// The result of `StoreRepairJob::Replace`: the leaf, and whether it was written.
    LeafReplaced(LostLeaf, bool),
    /// The apply worker has met a damaged page, and has stopped applying the group's entries.
    Quarantined {
        /// The affected group.
        group: GroupId,
        /// Whether the group can continue from its last checkpoint once the page is repaired. If
        /// not, it needs a snapshot.
        can_reopen: bool,
    },
    /// The group's state machine has failed, and the apply worker has stopped applying its entries.
    Failed(GroupId, ReplicaFailure),
    /// Replaces the state of a group's only replica with `items`, at the log position `start`.
    Import {
        group: GroupId,
        start: (LogIndex, Term),
        items: Box<RecordStream>,
        outcome: Callback<Result<(), String>>,
    },
    /// A group was reopened from its last checkpoint after a repair, and must apply the entries
    /// `from..=to` again.
    ReplayWanted {
        /// The group that is being reopened.
        group: GroupId,
        /// Index of the first entry.
        from: LogIndex,
        /// Index of the last entry.
        to: LogIndex,
    },
    /// The apply worker has resumed applying the group's entries after a repair.
    Released(GroupId),
    /// The result of `ApplyRepairJob::PinRanges`.
    RangesPinned(Box<RangeOffer>),
    /// A chunk of a snapshot that this member has asked of itself.
    RangeRead(Box<NodeMessage>),
    /// Makes the scrubber start reading the store and the WAL now. The value is a request number,
    /// which appears in `ScrubStatus::request_done` once the scrubber has finished.
    StartScrub(u64),
    /// Sets how often and how fast the scrubber runs.
    ConfigureScrub(super::ScrubConfig),
    /// Another program has deleted these files.
    FilesDeleted(Vec<DeletedFile>),
    /// A step of the scrubber has finished.
    Scrubbed {
        /// Bytes read.
        bytes: u64,
        /// Whether the scrubber has reached the end of what it is currently reading: the store or
        /// the WAL.
        is_done: bool,
        /// The names of the damaged parts of the store file that are being rebuilt. These are parts
        /// that all groups share, such as the free-space map.
        rebuilt: Vec<&'static str>,
        /// A WAL segment that was damaged, and is being replaced.
        retired: Option<PathBuf>,
    },
}

impl WalRepairJob {
    /// Returns whether the job is queued again and again for as long as it is needed.
    pub(crate) fn is_repeated(&self) -> bool {
        use WalRepairJob::{CheckFiles, ReadForPeer, ReadForReplay, Replace};
        matches!(self, CheckFiles | ReadForPeer(..) | ReadForReplay { .. } | Replace(..))
    }
}
