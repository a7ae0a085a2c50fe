//! The state that a replica has in every role (term, vote, log, configuration and election timer),
//! and helpers for sending messages.

use crate::apply::Apply;
use crate::log::Log;
use crate::probes::probe;
use crate::types::message::SnapshotMeta;
use crate::types::prng::Prng;
use crate::types::{ConfState, Entry, HardState, LogIndex, Message, MessageBody, NodeId, Term};
use crate::{Boot, Config, DiskWait, Effect, Effects, Note};

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Common {
    pub config: Config,
    /// Term and vote change only through `set_term` and `vote_for`, commit through `commit_to`.
    hard: HardState,
    /// The hard state last emitted in `Effect::SaveHardState`.
    saved: HardState,
    pub log: Log,
    pub apply: Apply,
    /// The group's current voters and learners. A configuration change takes effect when its entry
    /// is applied, not when the entry is committed.
    pub conf: ConfState,
    /// The leader of the current term, or `NodeId::NONE` if unknown.
    pub leader: NodeId,
    /// The leader for which the host has sent `Input::LeaderLost`, until it or a successor is heard.
    pub lost_leader: Option<NodeId>,
    /// Ticks since this replica heard from the leader, granted a vote or started a campaign. On a
    /// leader, ticks since the last quorum check.
    pub election_elapsed: u32,
    /// The election timeout in ticks. It is randomized at each reset, so that split votes do not
    /// repeat.
    pub election_timeout: u32,
    prng: Prng,
    /// The sender and metadata of the snapshot being installed. While this is set, the log does not
    /// change and nothing is applied, because the state machine is about to be replaced.
    pub installing: Option<(NodeId, SnapshotMeta)>,
    /// A requested campaign is waiting for a configuration change to be applied.
    pub campaign_wanted: bool,
    /// Ticks until another large jump in the term is accepted (see `validate::ahead`).
    pub leap_wait: u32,
    /// The disk has lost acknowledged entries, so this replica no longer takes part in the group.
    /// See "Disks that lose acknowledged writes" in the crate's documentation.
    pub is_older_copy: bool,
    /// A leader has contradicted the committed log, so this replica ignores its peers.
    pub is_contradicted: bool,
    /// The state machine is damaged, so this replica emits no entries for applying.
    pub is_suspended: bool,
    /// The last entry that may be emitted for applying, while the host has set a limit.
    pub apply_limit: Option<LogIndex>,
    /// The value that the host last passed to `Replica::set_disk_wait`.
    pub disk_wait: DiskWait,
}

impl Common {
    pub fn new(config: Config, boot: Boot) -> Common {
        assert!(!config.id.is_none(), "a replica needs an id");
        assert!(config.heartbeat_ticks >= 1, "heartbeats need an interval");
        assert!(
            config.election_ticks > config.heartbeat_ticks,
            "a follower must hear a heartbeat within an election timeout"
        );

        let mut log = Log::new(
            boot.start,
            boot.last,
            &boot.terms,
            boot.tail,
            config.bounds.log_cache_bytes_max,
        );
        log.conf_change_decided(boot.applied);

        assert!(boot.start.0 <= boot.applied, "the log starts after what is applied");
        assert!(boot.applied <= boot.last, "the store is ahead of the log");
        assert!(
            log.last_term() <= boot.hard.term,
            "the log has entries of term {}, the hard state is of term {}",
            log.last_term(),
            boot.hard.term
        );

        // The commit index on disk may be out of step with the state machine and the log, so clamp
        // it: applied entries are certainly committed, and the commit index cannot go past the end
        // of the log.
        let commit = boot.hard.commit.max(boot.applied).min(boot.last);
        let hard = HardState { commit, ..boot.hard };

        let mut common = Common {
            prng: Prng::stream(config.seed, "raft election timeout"),
            apply: Apply::new(boot.applied),
            conf: boot.conf,
            leader: NodeId::NONE,
            lost_leader: None,
            election_elapsed: 0,
            election_timeout: 0,
            installing: None,
            campaign_wanted: false,
            leap_wait: 0,
            is_older_copy: false,
            is_contradicted: false,
            is_suspended: false,
            apply_limit: None,
            disk_wait: DiskWait::None,
            saved: hard,
            hard,
            log,
            config,
        };
        common.reset_election_timer();
        common
    }

    pub fn id(&self) -> NodeId {
        self.config.id
    }

    pub fn term(&self) -> Term {
        self.hard.term
    }

    pub fn vote(&self) -> NodeId {
        self.hard.vote
    }

    pub fn commit(&self) -> LogIndex {
        self.hard.commit
    }

    /// Returns the index up to which entries can be applied: the commit index, or the index before
    /// the next damaged entry if that is lower.
    pub fn applicable(&self) -> LogIndex {
        let damaged = self.log.first_damaged_after(self.apply.handed_out());
        damaged.map_or(self.commit(), |index| self.commit().min(index.prev()))
    }

    /// Returns `index`, or the host's `apply_limit` if that is lower.
    pub fn within_apply_limit(&self, index: LogIndex) -> LogIndex {
        self.apply_limit.map_or(index, |limit| limit.min(index))
    }

    pub fn is_voter(&self, id: NodeId) -> bool {
        let in_half = |half: &[NodeId]| half.binary_search(&id).is_ok();
        in_half(&self.conf.voters) || in_half(&self.conf.voters_outgoing)
    }

    /// Returns the voters other than this node, from both halves if the configuration is joint.
    pub fn other_voters(&self) -> Vec<NodeId> {
        let mut ids = self.conf.voters.clone();
        ids.extend(&self.conf.voters_outgoing);
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| *id != self.id());
        ids
    }

    /// Moves to a newer term, in which this node has not voted yet.
    pub fn set_term(&mut self, term: Term, fx: &mut Effects) {
        assert!(term > self.hard.term, "the term never decreases");
        self.hard.term = term;
        self.hard.vote = NodeId::NONE;
        self.save(fx);
    }

    /// Casts this replica's only vote of the current term.
    pub fn vote_for(&mut self, id: NodeId, fx: &mut Effects) {
        let vote = self.hard.vote;
        assert!(vote.is_none() || vote == id, "a second vote in term {}", self.hard.term);
        self.hard.vote = id;
        self.save(fx);
    }

    /// Emits the hard state if it has changed. This is called immediately when the term or vote
    /// changes, so that they precede any later message, and at the end of each step for the commit
    /// index.
    ///
    /// Saving the commit index in the same step is required for safety. A leader proposes a
    /// configuration change only after the previous one is applied, so a replica that appends the
    /// second change also learns that the first is committed. Both facts reach the disk in one
    /// batch. A replica that restarts with the second change in its log therefore knows of the
    /// first, and does not campaign with a configuration that is two steps old, whose quorums need
    /// not overlap with the current ones.
    pub fn save(&mut self, fx: &mut Effects) {
        if self.hard != self.saved {
            self.saved = self.hard;
            fx.push(Effect::SaveHardState(self.hard));
        }
    }

    /// Raises the commit index to `index`. Returns false if it was already that high.
    pub fn commit_to(&mut self, index: LogIndex) -> bool {
        if index <= self.hard.commit {
            return false;
        }

        assert!(index <= self.log.last(), "commit {index} is beyond the log {}", self.log.last());
        self.hard.commit = index;
        true
    }

    /// Appends entries to the log and emits them for the WAL.
    pub fn append(&mut self, entries: Vec<Entry>, fx: &mut Effects) {
        debug_assert!(self.installing.is_none(), "the log changes while a snapshot is installed");
        if !entries.is_empty() {
            self.log.append(&entries);
            fx.push(Effect::Append(entries));
        }
    }

    pub fn reset_election_timer(&mut self) {
        self.election_elapsed = 0;
        let ticks = u64::from(self.config.election_ticks);
        self.election_timeout = self.prng.between(ticks, 2 * ticks - 1) as u32;
    }

    /// Resets the randomized election timeout and its generator, so that tests can compare
    /// replicas. Only `Input::Tick` depends on them.
    #[cfg(test)]
    pub fn erase_randomness(&mut self) {
        self.prng = Prng::new(0);
        self.election_timeout = self.config.election_ticks;
    }

    /// Returns true if check-quorum is enabled and a leader was heard from within the minimum
    /// election timeout.
    pub fn is_leader_alive(&self) -> bool {
        self.config.check_quorum
            && !self.leader.is_none()
            && self.election_elapsed < self.config.election_ticks
    }

    /// Returns the reason why this node must not campaign, if there is one.
    pub fn campaign_obstacle(&self) -> Option<&'static str> {
        if !self.is_voter(self.id()) {
            Some("not a voter")
        } else if self.disk_wait == DiskWait::Stalled {
            // Its new term would depose the leader, and its requests for votes would never leave.
            Some("its disk has stalled")
        } else if self.installing.is_some() {
            probe("raft/campaign-waits-for-snapshot");
            Some("a snapshot is being installed")
        } else if self.log.first_damaged_after(self.apply.applied()).is_some() {
            probe("raft/campaign-waits-for-repair");
            Some("its log has a damaged entry")
        } else if self.log.has_conf_change(self.apply.applied(), self.commit()) {
            probe("raft/campaign-waits-for-conf-change");
            Some("a committed configuration change has not been applied yet")
        } else {
            None
        }
    }

    fn message(&self, to: NodeId, term: Term, body: MessageBody) -> Message {
        Message { group: self.config.group, from: self.id(), to, term, body }
    }

    /// Sends a message in the current term, without waiting for the disk.
    pub fn send(&self, to: NodeId, body: MessageBody, fx: &mut Effects) {
        self.send_in_term(to, self.term(), body, fx);
    }

    /// Sends a message with an explicit term. A pre-vote carries the next term, and a forwarded
    /// proposal its stamp.
    pub fn send_in_term(&self, to: NodeId, term: Term, body: MessageBody, fx: &mut Effects) {
        assert_ne!(to, self.id(), "a message to oneself waits for one's own disk");
        fx.push(Effect::Send(self.message(to, term, body)));
    }

    /// Notifies `to` that the entry at `index` is committed. The caller must ensure that it is.
    pub fn send_commit(&self, to: NodeId, index: LogIndex, fx: &mut Effects) {
        if let Some(term) = self.log.term(index).filter(|term| *term > Term::ZERO) {
            self.send_in_term(to, Term::ZERO, MessageBody::Committed { index, term }, fx);
        }
    }

    /// Sends a message once everything emitted for the WAL so far is durable.
    pub fn send_once_persisted(&self, to: NodeId, body: MessageBody, fx: &mut Effects) {
        fx.push(Effect::SendOncePersisted(self.message(to, self.term(), body)));
    }

    pub fn bad_message(&self, from: NodeId, name: &'static str, why: &'static str) -> Effect {
        Effect::Note(Note::BadMessage { from, name, why })
    }
}
