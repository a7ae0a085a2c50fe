//! What a member reports about damage and its repair.

use crate::types::failure::FailureKind;
use crate::types::{GroupId, LogIndex, NodeId, ReplicaFailure};
use std::fmt;
use std::path::PathBuf;

/// The damage that a member knows of, and totals since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairStatus {
    /// Number of log entries that are damaged now.
    pub damaged_entries: u64,
    /// Number of store pages that are damaged now.
    pub damaged_pages: u64,
    /// The groups that have damaged entries or pages, in ascending order.
    pub damaged_groups: Vec<GroupId>,
    /// Log entries that were replaced with a good copy.
    pub entries_repaired: u64,
    /// Log entries that were removed because their write had been torn, or was never committed.
    pub entries_discarded: u64,
    /// Store pages that were rewritten from the cache or from a peer's data.
    pub pages_repaired: u64,
    /// Number of repairs that needed no peer: rebuilt WAL segments, and rebuilt parts of the store
    /// file that all groups share, such as its free-space map.
    pub structures_rebuilt: u64,
    /// Times that a group's state was replaced with a peer's snapshot.
    pub snapshots_installed: u64,
    /// The scrubber's progress.
    pub scrub: ScrubStatus,
}

/// The scrubber's progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Whether the scrubber is running a pass, which is one full read of the store and the WAL.
    pub is_running: bool,
    /// Bytes that the scrubber has read in its current pass over the store and the WAL, or in its
    /// last pass if none is running.
    pub pass_bytes: u64,
    /// Bytes of the store that were in use when the scrubber's latest pass began. A pass reads
    /// these bytes and also the WAL.
    pub store_bytes: u64,
    /// Total bytes that the scrubber has read since the member started.
    pub total_bytes: u64,
    /// Number of times that the scrubber has read the whole store and WAL.
    pub passes: u64,
    /// When the scrubber last finished reading the store and the WAL, on the member's monotonic
    /// clock.
    pub completed_ms: Option<u64>,
    /// The highest request number (see `RepairAction::StartScrub`) for which the requested scrub
    /// has finished.
    pub request_done: u64,
}

/// Damage was found, was repaired, or cannot be repaired yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairEvent {
    /// The status has changed. This event is not logged.
    Status(Box<RepairStatus>),
    /// Entries of a group's log cannot be read.
    EntriesDamaged {
        /// The affected group.
        group: GroupId,
        /// Index of the first damaged entry.
        index: LogIndex,
        /// Number of damaged entries.
        count: u64,
        /// Whether the first damaged entry is known to have been written in full. If not, a crash
        /// may have interrupted its write.
        was_synced: bool,
        /// The WAL segment that holds the first damaged entry.
        path: PathBuf,
        /// The offset of the first damaged entry in the WAL segment `path`.
        offset: u64,
    },
    /// No good copy of a damaged log entry has been found yet.
    EntryMissing {
        /// The affected group.
        group: GroupId,
        /// The entry's index.
        index: LogIndex,
        /// The voters that have not answered the request for a copy of the entry. If this list is
        /// empty, all have answered and no member has a good copy.
        silent: Vec<NodeId>,
    },
    /// The group's log has no damaged entries any more.
    LogRepaired(GroupId),
    /// The group's log was removed from the damaged entry at this index on, because no voter has a
    /// good copy or knows the entry to be committed.
    TailDiscarded(GroupId, LogIndex),
    /// The group's page at this offset of the store file is damaged.
    PageDamaged(GroupId, u64),
    /// The group's page at this offset of the store file was rewritten.
    PageRepaired(GroupId, u64),
    /// The group still has damaged pages, or still cannot apply entries because of earlier damage.
    StillDamaged(GroupId),
    /// The member has stopped applying the group's entries.
    Quarantined(GroupId),
    /// The member has resumed applying the group's entries after a repair.
    Released(GroupId),
    /// The member has stopped its replica, because of the state machine.
    ReplicaFailed(GroupId, ReplicaFailure),
    /// That replica works again, or has left the member.
    FailureEnded(GroupId),
    /// The group's state is being replaced with a snapshot from this peer.
    Resyncing(GroupId, NodeId),
    /// The named part of the store file, which all groups share (such as the free-space map), was
    /// damaged and is being rebuilt.
    StructureRebuilt(&'static str),
    /// This WAL segment was damaged, and is being replaced.
    SegmentRetired(PathBuf),
    /// This file was deleted while it was in use, and has been written again.
    FileRestored(PathBuf),
    /// This file was deleted while it was in use, and the disk has no space to write it again.
    FileDeleted(PathBuf),
    /// The scrubber has completed a pass, in which it read this many bytes.
    Scrubbed(u64),
    /// This peer has found that its data directory is an old copy, and is stopping.
    PeerOutdated(NodeId),
}

impl RepairEvent {
    /// Returns the group that the event concerns, if it concerns only one.
    pub fn group(&self) -> Option<GroupId> {
        use RepairEvent::*;
        match *self {
            EntriesDamaged { group, .. } | EntryMissing { group, .. } => Some(group),
            LogRepaired(group) | StillDamaged(group) | Quarantined(group) | Released(group) => {
                Some(group)
            }
            ReplicaFailed(group, _) | FailureEnded(group) => Some(group),
            TailDiscarded(group, _) | Resyncing(group, _) => Some(group),
            PageDamaged(group, _) | PageRepaired(group, _) => Some(group),
            Status(_) | StructureRebuilt(_) | SegmentRetired(_) | Scrubbed(_) => None,
            FileRestored(_) | FileDeleted(_) | PeerOutdated(_) => None,
        }
    }

    /// Returns the level at which to log the event.
    pub fn level(&self) -> tracing::Level {
        use RepairEvent::*;
        match self {
            ReplicaFailed(_, failure) if failure.kind == FailureKind::Discarded => {
                tracing::Level::WARN
            }
            ReplicaFailed(..) => tracing::Level::ERROR,
            FailureEnded(_) => tracing::Level::INFO,
            EntryMissing { .. } | StillDamaged(_) | FileDeleted(_) | PeerOutdated(_) => {
                tracing::Level::ERROR
            }
            LogRepaired(_) | PageRepaired(..) | Released(_) | Scrubbed(_) | Status(_) => {
                tracing::Level::INFO
            }
            _ => tracing::Level::WARN,
        }
    }

    /// Returns a short name for the event, for use in counters.
    pub fn name(&self) -> &'static str {
        use RepairEvent::*;
        match self {
            Status(_) => "repair-status",
            EntriesDamaged { was_synced: true, .. } => "entries-damaged",
            EntriesDamaged { .. } => "entries-unconfirmed",
            EntryMissing { silent, .. } if silent.is_empty() => "entry-lost",
            EntryMissing { .. } => "entry-awaits-peer",
            LogRepaired(_) => "log-repaired",
            TailDiscarded(..) => "tail-discarded",
            PageDamaged(..) => "page-damaged",
            PageRepaired(..) => "page-repaired",
            StillDamaged(_) => "store-still-damaged",
            Quarantined(_) => "quarantined",
            Released(_) => "quarantine-ended",
            ReplicaFailed(..) => "replica-failed",
            FailureEnded(_) => "failure-ended",
            Resyncing(..) => "resyncing",
            StructureRebuilt(_) => "structure-rebuilt",
            SegmentRetired(_) => "segment-retired",
            FileRestored(_) => "file-restored",
            FileDeleted(_) => "file-deleted",
            Scrubbed(_) => "scrubbed",
            PeerOutdated(_) => "peer-outdated",
        }
    }
}

impl fmt::Display for RepairEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use RepairEvent::*;
        match self {
            Status(status) => write!(f, "{status:?}"),
            EntriesDamaged { index, count, was_synced, path, offset, .. } => {
                let cause = match was_synced {
                    true => "The entries were damaged after they were written, so check the disk",
                    false => {
                        "The entries may have been only partly written, which is normal after a \
                         power failure. If there was no power failure, check the disk"
                    }
                };
                write!(
                    f,
                    "Raft log entries fail their checksums. The number of damaged entries is \
                     {count}; the first has index {index} and is at offset {offset} of {}. \
                     {cause}. This member is asking the other members for good copies",
                    path.display()
                )
            }
            EntryMissing { index, silent, .. } if silent.is_empty() => write!(
                f,
                "Raft log entry {index} is damaged, and no member has a good copy. This replica \
                 cannot apply later entries. Restore a backup, or discard the damaged entries and \
                 accept the data loss (see docs/recovery/damage.md)"
            ),
            EntryMissing { index, silent, .. } => {
                let silent: Vec<String> = silent.iter().map(NodeId::to_string).collect();
                write!(
                    f,
                    "Raft log entry {index} is damaged and may have been acknowledged to a client, \
                     so this member needs a good copy. It is waiting for these members to answer: \
                     {}. Start those members. If they are permanently lost, discard the damaged \
                     entries and accept the data loss (see docs/recovery/damage.md)",
                    silent.join(", ")
                )
            }
            LogRepaired(_) => {
                write!(f, "Raft log repair is complete: the log has no damaged entries any more")
            }
            TailDiscarded(_, from) => write!(
                f,
                "discarded the log from the damaged entry at Raft index {from} to the end. No \
                 other voter has a good copy of that entry, and none knows it to be committed"
            ),
            PageDamaged(_, offset) => write!(
                f,
                "the page at offset {offset} of the store file is damaged. This member is asking \
                 the other members for a good copy. Check the disk"
            ),
            PageRepaired(_, offset) => {
                write!(f, "repaired the damaged page at offset {offset} of the store file")
            }
            StillDamaged(_) => write!(
                f,
                "the store file is still damaged, because no member has supplied a good copy. \
                 Requests that need the damaged pages fail. Start the other members; if there are \
                 none, restore a backup or salvage the intact data (see docs/recovery/damage.md)"
            ),
            Quarantined(_) => {
                write!(
                    f,
                    "stopped applying entries until a damaged page is repaired in the store file"
                )
            }
            Released(_) => write!(f, "resumed applying entries after a repair"),
            ReplicaFailed(_, failure) => {
                write!(f, "{failure}. The member keeps serving its other groups")
            }
            FailureEnded(_) => {
                write!(f, "the failed replica has resumed, or was replaced or removed")
            }
            Resyncing(_, from) => {
                write!(f, "replacing the damaged replica with a snapshot from member {from}")
            }
            StructureRebuilt(what) => {
                write!(
                    f,
                    "the store file's {what} was damaged, and is being rebuilt. Check the disk"
                )
            }
            FileRestored(path) => write!(
                f,
                "{} was deleted while this member was using it, and has been restored. Nothing \
                 was lost. Find the program that deleted it",
                path.display()
            ),
            FileDeleted(path) => write!(
                f,
                "{} was deleted while this member was using it, and the disk has no space to \
                 restore it. Free some space. Do not stop the member, because that loses the file",
                path.display()
            ),
            SegmentRetired(path) => write!(
                f,
                "the WAL file {} is damaged, and is being replaced from its intact parts. Check \
                 the disk",
                path.display()
            ),
            Scrubbed(bytes) => write!(f, "scrubbed the store and the WAL ({bytes} bytes)"),
            PeerOutdated(peer) => write!(
                f,
                "member {peer} is stopping, because its data directory is an older copy (such as a \
                 restored disk image). Replace that member"
            ),
        }
    }
}
