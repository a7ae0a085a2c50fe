//! Raft consensus for one group, as a pure state machine: inputs go in, effects come out.
//!
//! This crate is internal to Quorate, and any release may change its interface. Applications use
//! `quorate-engine`.
//!
//! ```text
//!              Input                                  Effect
//!   tick, message, propose, read index,    +---------+    send, send once persisted,
//!   campaign, transfer, trim         ----> | Replica | -> save, append, trim, apply,
//!   persisted, applied, entries read,      +---------+    read entries, make / install snapshot,
//!   snapshot ready / installed / failed                   read ready, dropped, soft state, note
//! ```
//!
//! The *host* is the code that owns a `Replica`, feeds it inputs and carries out its effects.
//!
//! This host runs a group of one replica, which elects itself and commits a proposal:
//!
//! ```
//! use bytes::Bytes;
//! use quorate_raft::types::{ConfState, EntryKind, GroupId, HardState, LogIndex, NodeId, Term};
//! use quorate_raft::{Boot, Config, Effect, Effects, Input, Replica, Role};
//! use std::collections::VecDeque;
//!
//! // Every replica of a new group starts from the same state, at index 1 and term 1.
//! let (id, index, term) = (NodeId(1), LogIndex(1), Term(1));
//! let boot = Boot {
//!     hard: HardState { term, vote: NodeId::NONE, commit: index },
//!     conf: ConfState::of_voters(vec![id]),
//!     applied: index,
//!     start: (index, term),
//!     last: index,
//!     ..Boot::default()
//! };
//! let mut replica = Replica::new(Config::new(id, GroupId(1), 42, |_| Bytes::new()), boot);
//!
//! let mut effects = Effects::new();
//! let mut applied = Vec::new();
//! let proposal = Input::Propose { term: Term::ZERO, data: vec![Bytes::from("hello")] };
//! for request in [Input::Campaign, proposal] {
//!     let mut inputs = VecDeque::from([request]);
//!     while let Some(input) = inputs.pop_front() {
//!         replica.step(input, &mut effects);
//!         // A real host writes the hard state and the entries to disk before it reports back.
//!         for effect in effects.drain() {
//!             match effect {
//!                 Effect::SendOncePersisted(vote) => inputs.push_back(Input::Message(vote)),
//!                 Effect::Append(entries) => {
//!                     let last = entries.last().unwrap();
//!                     inputs.push_back(Input::Persisted { term: last.term, index: last.index });
//!                 }
//!                 Effect::Apply(entries) => {
//!                     inputs.push_back(Input::Applied { index: entries.last().unwrap().index });
//!                     applied.extend(entries);
//!                 }
//!                 _ => {}
//!             }
//!         }
//!     }
//! }
//!
//! assert_eq!(replica.role(), Role::Leader);
//! let entry = applied.last().unwrap();
//! assert_eq!(entry.kind, EntryKind::Command);
//! assert_eq!(entry.data, Bytes::from("hello"));
//! ```
//!
//! # Overview
//!
//! A group of replicas agrees on one log. The replica that wins the election of a *term* is its
//! leader, and only the leader appends. An entry of the leader's own term is *committed* once a
//! majority has it on disk, and so is every entry before it. A committed entry is in the log of
//! every later leader, because a replica votes only for a candidate whose log is at least as up to
//! date as its own, and any two majorities share a member. Every replica can therefore apply
//! committed entries, and all replicas apply the same ones.
//!
//! For the full argument see Ongaro and Ousterhout's paper ("the paper" in these files; "the
//! thesis" is Ongaro's dissertation), whose terms are used throughout.
//!
//! # Example
//!
//! There are three nodes. Node 1 led term 2, appended entry 3 to its own log only, and was then
//! partitioned from the others:
//!
//! ```text
//!   index            1      2      3      4
//!   log of 1       t1     t2     t2
//!   log of 2       t1     t2     t3     t3       leads term 3
//!   log of 3       t1     t2     t3
//!                         |      |      |
//!                         |      |      in the leader's log only: not committed
//!                         |      on 2 and 3, of the leader's term: committed
//!                         committed in term 2
//! ```
//!
//! When node 1 returns, the leader's append does not match node 1's entry 3 of term 2. Node 1
//! rejects the append with a hint. The leader backs up by a whole term and sends entries 3 and 4 of
//! term 3, and node 1 truncates its entry 3. That entry was never committed, so no client was told
//! that it succeeded.
//!
//! # Asynchronous persistence
//!
//! A step never blocks. Everything that must become durable is emitted as an effect
//! (`SaveHardState`, `Append`, `LogStart`, `Trim`), in order, and the effects of one step go into
//! one atomic WAL batch. Two rules follow:
//!
//! - **Messages that promise durability wait for the disk.** Votes, vote requests and
//!   acknowledgements of appends are emitted as `SendOncePersisted`, and are sent only when
//!   everything emitted before them is on disk. A candidate's own vote is such a message, addressed
//!   to itself.
//! - **The leader's disk counts as one voter.** The leader sends new entries to the followers at
//!   once, and counts its own copy only when `Input::Persisted` reports it by term *and* index.
//!   Even that report can refer to entries that have since been replaced; see `Log::persist`.
//!
//! Committed entries are emitted for applying whether or not this node's disk has them, because a
//! quorum does. The host must delay anything that may not get ahead of the local WAL, such as a
//! checkpoint (see ARCHITECTURE.md).
//!
//! # Disks that lose acknowledged writes
//!
//! Raft's safety depends on disks keeping what was synced. A data directory that was restored from
//! an older copy has lost votes and acknowledged entries, and nothing in it shows that. Its replica
//! may vote twice in one term, or vote for a candidate that lacks entries which were committed with
//! this replica's acknowledgement. Catching up does not fix that: the entries would come back, but
//! no other node knows in which terms the replica has voted. The replica must therefore never vote
//! again under its ID, and nothing it says may count toward a quorum.
//!
//! The loss is detected through the leader that received the acknowledgements. The commit index in
//! a heartbeat never exceeds what the follower has acknowledged as durable, so a commit index past
//! the end of the follower's log proves the loss. The replica then emits `Note::OlderCopy` and
//! stops taking part, and its host stops the member, which must be removed and added again under a
//! new ID. Until then the leader excludes the follower from quorums (`Progress::quorum_acks`), and
//! probes it once per heartbeat.
//!
//! The detection has two limits. A leader that was elected later knows nothing of the
//! acknowledgements that its predecessor received, and sees a follower that is merely behind. (This
//! is also what lets a cluster continue when all its disks were restored from copies taken at
//! different times: the most up-to-date log wins the election.) And a replica that forwards a read
//! before the loss is detected confirms its leader's leadership like any other follower. A host can
//! detect more, as `quorate-engine` does by reporting the position of its WAL to all peers.
//!
//! If such replicas elect a leader, an intact follower may find that the leader has committed other
//! entries than its own. It emits `Note::Contradicted`, and accepts nothing more. Terms reveal this
//! only if the two sides have used different ones, and the leader's log still reaches back that far.
//!
//! # Damaged storage
//!
//! A host that loses an entry's data, or the state machine's state, reports that through the
//! methods of `Replica` that begin with [`Replica::mark_damaged`]. The replica keeps voting, and
//! holds back whatever would need the lost data until the host has replaced it.
//!
//! # Invariants
//!
//! The invariants are asserted where they could break. `Replica::step` ends by checking those that
//! span several modules.
//!
//! - The term never decreases, and never jumps further than elections could have taken it
//!   (`validate`), because a term can never be reused. A replica votes at most once per term, and
//!   the term and the vote are durable before any peer learns of them.
//! - `start <= applied <= commit <= last`, and `applied`, `commit` and `start` never decrease.
//! - No entry at or below the commit index is truncated. A leader never truncates its log.
//! - A leader commits by counting replicas only for entries of its own term (paper, figure 8).
//! - An entry is appended to a log only after the entry that precedes it in the leader's log (log
//!   matching). Entries from other nodes can enter the log only through `log::LogSlice`.
//! - A configuration takes effect when its entry is *applied*, not when it is appended. Only one
//!   change is in progress at a time, and a replica does not campaign while it has a committed
//!   change that is not yet applied. Hence the configurations of any two nodes that could win an
//!   election differ by at most one step, and quorums of configurations that are one step apart
//!   always overlap (`conf_change`).
//! - No message causes a panic, whatever its content, and every list is limited by one of the
//!   `Bounds`.
//!
//! # Out of scope
//!
//! - **Lease-based reads.** The ticks of a paused leader lag behind real time, so elapsed time
//!   proves nothing. Reads are confirmed with a quorum.
//! - **Transport, storage, clocks and logging.** A tick is an input, and `Note`s report what
//!   happened.
//! - **Multiple groups.** The engine coalesces heartbeats, quiesces idle groups and shares one
//!   disk among all groups. This crate supports it with `Replica::is_quiet`, `Input::Rest` and
//!   `Input::Wake`. The host must find out by itself whether the followers have applied everything.
//! - **The meaning of entries.** Entry data is opaque. The replica knows only *that* an entry is a
//!   configuration change, and learns the outcome from `Input::ConfApplied`.
//! - **Retries.** An appended proposal may be lost when the leader changes. That is not reported,
//!   because the replica cannot know. A proposal that was never appended is returned in
//!   `ProposalsDropped`. The engine resends lost proposals, by binding each attempt to one term.
//!
//! # Reading order
//!
//! Start with `replica` (dispatch by term and role) and `common` (the state that all roles share).
//! Then read the roles: `follower`, `candidate`, and `leader` with `replication`. The building
//! blocks are `log`, `progress`, `quorum`, `read_index`, `conf_change`, `apply` and `validate`.
//! `scripts/*.txt` are test scenarios that show every message; start with `election.txt`.

#![deny(missing_docs)]

mod apply;
pub mod buggify;
mod candidate;
mod common;
pub mod conf_change;
mod follower;
#[cfg(any(test, feature = "inside"))]
pub mod harness;
mod leader;
mod log;
mod note;
pub mod probes;
mod progress;
pub mod quorum;
mod read_index;
mod replica;
mod replication;
pub mod types;
mod validate;

#[cfg(test)]
mod tests;

pub use note::Note;
pub use replica::{Damage, EvictedReplica, Replica};

use crate::types::message::SnapshotMeta;
use crate::types::{
    ConfChange, ConfState, Entry, GroupId, HardState, LogIndex, Message, NodeId, Term, limits,
};
use bytes::Bytes;

/// The settings of one replica, fixed when it is created.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Hash))]
pub struct Config {
    /// The ID of this replica's node. Must not be `NodeId::NONE`.
    pub id: NodeId,
    /// The Raft group that the replica belongs to.
    pub group: GroupId,
    /// Ticks without contact from a leader before a follower campaigns. The actual timeout is drawn
    /// from `election_ticks..2 * election_ticks` at every reset of the timer.
    pub election_ticks: u32,
    /// Maximum number of ticks between two messages from the leader to a follower. The leader sends
    /// a heartbeat on every tick instead while it has entries left to send to any follower, or
    /// while a read is pending.
    pub heartbeat_ticks: u32,
    /// Run a pre-vote round before incrementing the term (thesis 9.6).
    pub pre_vote: bool,
    /// If set, a leader steps down after an election timeout without replies from a quorum, and a
    /// follower that has recently heard from its leader ignores vote requests.
    pub check_quorum: bool,
    /// Seed for the randomized election timeouts. Must differ between nodes.
    pub seed: u64,
    /// The function that encodes a `ConfChange` as the data of a log entry. The host supplies it,
    /// so that this crate does not depend on the host's encoding.
    pub encode_conf_change: fn(&ConfChange) -> Bytes,
    /// Limits on message sizes, queues and memory.
    pub bounds: Bounds,
}

impl Config {
    /// Returns a configuration with etcd's timing (a heartbeat every tick, an election timeout of
    /// ten ticks), pre-vote and check-quorum enabled, and the limits from `types::limits`.
    pub fn new(
        id: NodeId,
        group: GroupId,
        seed: u64,
        encode_conf_change: fn(&ConfChange) -> Bytes,
    ) -> Config {
        Config {
            id,
            group,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            check_quorum: true,
            seed,
            encode_conf_change,
            bounds: Bounds::default(),
        }
    }
}

/// What a replica's host is waiting for from its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DiskWait {
    /// At most entries, and for no longer than usual.
    #[default]
    None,
    /// The replica's term or vote. An election cannot go on before that, so its timer stands still.
    Vote,
    /// Any write, for so long that the replica should neither campaign nor accept a snapshot.
    Stalled,
}

/// Limits on a replica's messages, queues and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Bounds {
    /// Maximum number of entries in one append message.
    pub append_entries_max: usize,
    /// Maximum bytes of entries in one append message. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Maximum number of unacknowledged append messages per follower.
    pub inflight_appends_max: usize,
    /// Bytes of unacknowledged entries at which the leader stops sending to a follower.
    pub inflight_bytes_max: usize,
    /// Size limit of the entry cache, in bytes. Entries that are not yet persisted are never
    /// evicted.
    pub log_cache_bytes_max: usize,
    /// Maximum bytes of entries that a leader has appended and not yet committed.
    pub uncommitted_bytes_max: usize,
    /// Limit on the bytes of entries emitted in `Effect::Apply` and not yet confirmed by
    /// `Input::Applied`.
    pub apply_bytes_max: usize,
    /// Maximum number of pending read-index requests at one replica.
    pub reads_pending_max: usize,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            append_entries_max: limits::APPEND_ENTRIES_MAX,
            append_bytes_max: limits::APPEND_BYTES_MAX,
            inflight_appends_max: limits::INFLIGHT_APPENDS_MAX,
            inflight_bytes_max: limits::INFLIGHT_BYTES_MAX,
            log_cache_bytes_max: limits::LOG_CACHE_BYTES_MAX,
            uncommitted_bytes_max: limits::UNCOMMITTED_BYTES_MAX,
            apply_bytes_max: limits::APPLY_BYTES_MAX,
            reads_pending_max: limits::READS_PENDING_MAX,
        }
    }
}

/// The persisted state from which a replica starts.
///
/// The host guarantees that `start <= applied <= last`, and that the log's entry at `applied` is
/// the one that the state machine has applied. A crash can break this if it comes after a snapshot
/// is installed but before the snapshot's `LogStart` record is in the WAL. The host must then write
/// that record before it starts the replica.
#[derive(Clone, Debug, Default)]
pub struct Boot {
    /// The persisted term, vote and commit index.
    pub hard: HardState,
    /// The configuration as of `applied`.
    pub conf: ConfState,
    /// Index of the last entry that the state machine has applied.
    pub applied: LogIndex,
    /// Index and term of the last trimmed entry. The log holds `start.0 + 1 ..= last`.
    pub start: (LogIndex, Term),
    /// Index of the last entry in the log, or `start.0` if the log is empty.
    pub last: LogIndex,
    /// The terms of the entries after `start`, run-length encoded as the first index and the term
    /// of each run.
    pub terms: Vec<(LogIndex, Term)>,
    /// The newest entries, ending at `last`; may be shorter than the log, or empty.
    pub tail: Vec<Entry>,
}

/// An event or request that the host passes to `Replica::step`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// One tick of the logical clock has passed.
    Tick,
    /// A message from another node, or a `SendOncePersisted` message that this replica addressed to
    /// itself.
    Message(Message),
    /// Proposes commands for the log. A follower forwards them to its leader.
    ///
    /// The commands enter the log in `term` or not at all. They are therefore lost if an entry of a later term
    /// commits without them.
    Propose {
        /// The only term in which the commands may be appended. Term 0 stands for any term.
        term: Term,
        /// The encoded commands, one per entry.
        data: Vec<Bytes>,
    },
    /// Hints that the leader is gone. A follower stops waiting for it, and campaigns after `ticks`
    /// unless another voter is first. Like `Hurry`, this cannot affect safety, and needs pre-vote.
    LeaderLost {
        /// Maximum number of ticks until the campaign, as in `Hurry`.
        ticks: u32,
    },
    /// Proposes a configuration change. Only a leader accepts it; other replicas answer with
    /// `Effect::ConfChangeDropped`.
    ProposeConfChange(ConfChange),
    /// Requests a read index for a linearizable read. Answered by `Effect::ReadReady` or
    /// `Effect::ReadDropped`. No request is still pending once a later one is ready, so a host
    /// retries by adding a request, and keeps waiting for the first.
    ReadIndex {
        /// An ID for the read, or for a batch of reads, that is returned with the answer. An ID
        /// must never be reused, even after a restart, because a late answer could be matched to
        /// the wrong read.
        context: u64,
    },
    /// Transfers leadership to the given node. If that is the leader itself, aborts a running transfer.
    Transfer(NodeId),
    /// Starts a campaign now. The host sends this to a group's only voter at startup.
    Campaign,
    /// Hints that a quorum is reachable, so that a replica without a leader should campaign soon.
    ///
    /// The hint only shortens the election timeout, so it cannot affect safety. It is ignored if
    /// pre-vote is disabled, because the campaign could then depose a healthy leader.
    Hurry {
        /// Maximum number of ticks until the campaign; 0 starts it at once.
        ticks: u32,
    },
    /// The log is durable up to the given entry, which was the last entry of an `Effect::Append`.
    /// The host reports appends in order: either each one, or only the newest of a batch.
    Persisted {
        /// Term of the durable entry.
        term: Term,
        /// Index of the durable entry.
        index: LogIndex,
    },
    /// Answers `Effect::InstallSnapshot`: the snapshot is durable in the store and has replaced the
    /// previous state.
    SnapshotInstalled {
        /// The metadata from the `Effect::InstallSnapshot`.
        meta: SnapshotMeta,
    },
    /// The snapshot could not be fetched or installed. Every `Effect::InstallSnapshot` must be
    /// answered with either this input or `SnapshotInstalled`.
    SnapshotRefused {
        /// Index of the snapshot.
        index: LogIndex,
    },
    /// Answers `Effect::ReadEntries`.
    EntriesRead {
        /// The `purpose` of the request.
        purpose: ReadFor,
        /// The `from` index of the request.
        from: LogIndex,
        /// At least one entry, starting at `from`, or none if the read failed.
        entries: Vec<Entry>,
    },
    /// Answers `Effect::MakeSnapshot`: the host holds a snapshot ready, and the follower can fetch
    /// it.
    SnapshotReady {
        /// The follower that needs the snapshot.
        to: NodeId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// A snapshot for a follower could not be created or sent.
    SnapshotFailed {
        /// The follower that needs the snapshot.
        to: NodeId,
    },
    /// The state machine has applied every entry up to `index`.
    Applied {
        /// Index of the last applied entry.
        index: LogIndex,
    },
    /// The state machine has applied or rejected a committed `ConfChange` entry. Must come before
    /// any `Applied` that covers `index`.
    ConfApplied {
        /// Index of the entry.
        index: LogIndex,
        /// The change that takes effect, or `None` if the state machine rejected it.
        change: Option<ConfChange>,
    },
    /// A message to the given node was lost in transit.
    Unreachable(NodeId),
    /// Allows the replica to trim its log up to `index`. The host sends this once the state
    /// machine's state is durable up to that entry. The replica may trim fewer entries.
    Trim {
        /// Index of the last entry that may be removed.
        index: LogIndex,
    },
    /// The host quiesces this idle replica (see `Replica::is_quiet`) and stops ticking it. The
    /// replica frees its cache of persisted entries.
    Rest,
    /// The host wakes this quiesced replica and resumes ticking it.
    Wake {
        /// Number of ticks since the host last heard from the node that leads this group.
        silent_ticks: u32,
        /// Whether a proposal follows. If its append will reach all followers, they get no heartbeat.
        is_proposing: bool,
    },
}

/// An action that a replica asks its host to perform.
///
/// The host must write the effects that go to the WAL in the order in which they are emitted. All
/// such effects of one `step` must go into a single atomic batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub enum Effect {
    /// Write the term, vote and commit index to the WAL.
    SaveHardState(HardState),
    /// Write these entries to the WAL, replacing the log from the first entry's index on. The list
    /// is never empty and has no gaps.
    Append(Vec<Entry>),
    /// Record in the WAL that a snapshot was installed: the log is empty and continues after this
    /// entry.
    LogStart {
        /// Index of the last entry that the snapshot covers.
        index: LogIndex,
        /// Term of the last entry that the snapshot covers.
        term: Term,
    },
    /// Record in the WAL that the log up to and including this entry is removed.
    Trim {
        /// Index of the last removed entry.
        index: LogIndex,
        /// Term of the last removed entry.
        term: Term,
    },
    /// Send the message without waiting for the disk. It is never addressed to this node.
    Send(Message),
    /// Send the message once everything emitted before it, in this step and earlier ones, is
    /// durable. A message addressed to this node (its own vote) must be passed back as
    /// `Input::Message`.
    SendOncePersisted(Message),
    /// Read entries back from the WAL and answer with `Input::EntriesRead`. Only persisted entries
    /// are requested.
    ReadEntries {
        /// What the entries are needed for.
        purpose: ReadFor,
        /// Index of the first entry to read.
        from: LogIndex,
        /// Index of the last entry to read.
        to: LogIndex,
        /// Maximum bytes to read. At least one entry must be read, whatever its size.
        bytes_max: usize,
    },
    /// Apply these committed entries. Each entry is emitted exactly once and in order. The entries
    /// may not yet be durable on this node, and a checkpoint must wait until they are.
    Apply(Vec<Entry>),
    /// A read may be served once the state machine has applied `index`.
    ReadReady {
        /// The context from `Input::ReadIndex`.
        context: u64,
        /// The read index.
        index: LogIndex,
    },
    /// A read-index request failed, for example because leadership changed before it was confirmed.
    /// The host may retry with a new context.
    ReadDropped {
        /// The context from `Input::ReadIndex`.
        context: u64,
    },
    /// These proposals were never appended, so they can safely be proposed again.
    ProposalsDropped {
        /// The dropped commands.
        data: Vec<Bytes>,
        /// Why the commands were dropped.
        reason: Dropped,
    },
    /// A proposed configuration change was not appended.
    ConfChangeDropped {
        /// The dropped change.
        change: ConfChange,
        /// Why the change was dropped.
        reason: Dropped,
    },
    /// A follower needs trimmed entries. Pin a snapshot for it, and answer with
    /// `Input::SnapshotReady` or `Input::SnapshotFailed`.
    MakeSnapshot {
        /// The follower that needs the snapshot.
        to: NodeId,
    },
    /// Fetch a snapshot and install it. Answer with `Input::SnapshotInstalled` or
    /// `Input::SnapshotRefused`.
    InstallSnapshot {
        /// The leader that offered the snapshot.
        from: NodeId,
        /// The snapshot's index, term and configuration.
        meta: SnapshotMeta,
    },
    /// The leader, this replica's role or the term has changed.
    SoftState {
        /// The current leader, or `NodeId::NONE` if unknown.
        leader: NodeId,
        /// This replica's role.
        role: Role,
        /// The current term.
        term: Term,
    },
    /// A new configuration has taken effect.
    Conf(ConfState),
    /// Reports an event, mainly for log output and statistics.
    Note(Note),
}

/// The reason for reading entries back from the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadFor {
    /// The leader needs the entries to replicate them to this follower.
    Follower(NodeId),
    /// The entries are committed and must be applied.
    Apply,
}

/// Why a proposal never reached the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Dropped {
    /// No leader is known.
    NoLeader,
    /// A configuration change has to be proposed at the leader.
    NotLeader,
    /// A leadership transfer is in progress.
    Transferring,
    /// The leader's uncommitted entries would exceed `Bounds::uncommitted_bytes_max`.
    TooMany,
    /// Another configuration change is not applied yet.
    ConfPending,
    /// The change is not valid for the current configuration.
    ConfInvalid,
}

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    /// Receives entries from the leader, or waits for a leader. Learners have this role too.
    #[default]
    Follower,
    /// Collects pre-votes for the next term, without having entered it.
    PreCandidate,
    /// Collects votes in the current term.
    Candidate,
    /// Appends entries and replicates them.
    Leader,
}

/// The effects of one or more steps, in order; drained by the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects(Vec<Effect>);

impl Effects {
    /// Returns an empty list.
    pub fn new() -> Effects {
        Effects::default()
    }

    /// Adds an effect, merging it with the previous one where possible: a newer hard state replaces
    /// an older one, and contiguous `Append`s or `Apply`s are joined.
    #[inline(always)]
    pub fn push(&mut self, mut effect: Effect) {
        match (self.0.last_mut(), &mut effect) {
            (Some(Effect::SaveHardState(old)), Effect::SaveHardState(new)) => *old = *new,
            (Some(Effect::Append(old)), Effect::Append(new)) if follows(old, new) => {
                old.append(new)
            }
            (Some(Effect::Apply(old)), Effect::Apply(new)) if follows(old, new) => old.append(new),
            _ => self.0.push(effect),
        }
    }

    /// Removes and returns all effects, oldest first.
    #[inline]
    pub fn drain(&mut self) -> std::vec::Drain<'_, Effect> {
        self.0.drain(..)
    }

    /// Iterates over the effects, oldest first.
    pub fn iter(&self) -> std::slice::Iter<'_, Effect> {
        self.0.iter()
    }

    /// Returns true if there are no effects.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns whether `new` begins right after the end of `old`.
fn follows(old: &[Entry], new: &[Entry]) -> bool {
    match (old.last(), new.first()) {
        (Some(last), Some(first)) => last.index.next() == first.index,
        _ => false,
    }
}

/// A replica's current state, as returned by `Replica::status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The ID of this replica's node.
    pub id: NodeId,
    /// The current term.
    pub term: Term,
    /// The node voted for in the current term, or `NodeId::NONE`.
    pub vote: NodeId,
    /// This replica's role.
    pub role: Role,
    /// The current leader, or `NodeId::NONE` if unknown.
    pub leader: NodeId,
    /// Index of the last entry known to be committed.
    pub commit: LogIndex,
    /// Index of the last entry that the state machine has applied.
    pub applied: LogIndex,
    /// Index of the last trimmed entry.
    pub start: LogIndex,
    /// Index of the last entry in the log.
    pub last: LogIndex,
    /// The term of the last entry.
    pub last_term: Term,
    /// Index up to which the log is known to be durable.
    pub persisted: LogIndex,
    /// The configuration in effect.
    pub conf: ConfState,
    /// The target of the leadership transfer in progress, or `NodeId::NONE`.
    pub transferee: NodeId,
    /// The replication progress of each other member, sorted by ID. Empty unless this replica is
    /// the leader.
    pub progress: Vec<PeerStatus>,
}

/// A leader's view of the replication to one other member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member's ID.
    pub id: NodeId,
    /// Whether the member is a learner.
    pub learner: bool,
    /// How the leader currently replicates to the member.
    pub state: PeerState,
    /// Index up to which the member's log is durable and matches the leader's.
    pub matched: LogIndex,
    /// Index of the next entry to send.
    pub next: LogIndex,
    /// Number of unacknowledged append messages.
    pub inflight: usize,
    /// Whether the member has replied since the last quorum check.
    pub active: bool,
}

/// How a leader replicates to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerState {
    /// The leader searches for the last matching entry, one append at a time.
    Probe,
    /// The leader streams entries without waiting for each reply.
    Replicate,
    /// The member needs a snapshot, and the leader sends it no entries meanwhile.
    Snapshot,
}
