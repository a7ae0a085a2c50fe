//! Stops a member: on request, after its removal from the cluster, or because its data directory
//! cannot be trusted.

use super::Core;
use super::action::StopReason;
use super::group::Group;
use crate::StateMachine;
use crate::types::{Error, GroupId, NodeId};
use quorate_raft::{Role, quorum};
use std::collections::BTreeSet;
/// Maximum time that a removed member keeps running while it waits for its peers to confirm the
/// removal. The limit exists because the peers may all have shut down too. It does not apply if
/// they need this member for a quorum (`Removal::is_needed`). Otherwise they finish without it,
/// however slow they are.
const LINGER_MS: u64 = 60_000;

/// The state of this member after the cluster has removed it.
#[derive(Debug, Default)]
struct Removal {
    since_ms: Option<u64>,
    /// The peers that have rejected this member as removed, and so have applied the removal.
    rejected_by: BTreeSet<NodeId>,
    /// Whether the remaining voters lack a quorum in the old configuration, the one that still
    /// includes this member. If so, they cannot make progress until this member informs them that
    /// its removal is committed.
    is_needed: bool,
}

/// Whether and why the member is stopping.
#[derive(Debug)]
pub(super) struct Shutdown {
    /// When a graceful shutdown was requested.
    stopping_since_ms: Option<u64>,
    hands_over: bool,
    removal: Option<Removal>,
    /// Why and when to stop, if this member has found that its data directory is an outdated copy.
    /// The stop is delayed so that the member can first report this to its groups' leaders.
    outdated_copy_stop: Option<(StopReason, u64)>,
    /// Set if the member stops at the end of this iteration.
    stop_reason: Option<StopReason>,
}

impl Shutdown {
    pub fn new(is_removed: bool) -> Shutdown {
        Shutdown {
            stopping_since_ms: None,
            hands_over: false,
            removal: is_removed.then(Removal::default),
            outdated_copy_stop: None,
            stop_reason: None,
        }
    }

    pub fn is_requested(&self) -> bool {
        self.stopping_since_ms.is_some()
    }

    /// Returns whether the member gives its groups away, because it is about to stop.
    pub fn hands_over(&self) -> bool {
        self.hands_over
    }

    pub fn is_removed(&self) -> bool {
        self.removal.is_some()
    }

    pub fn is_outdated_copy(&self) -> bool {
        self.outdated_copy_stop.is_some()
    }

    /// Stops the member at the end of this iteration.
    pub fn stop_now(&mut self, reason: StopReason) {
        self.stop_reason = Some(reason);
    }

    /// Stops the member at `at_ms`, because its data directory is an outdated copy.
    pub fn stop_outdated_copy(&mut self, reason: StopReason, at_ms: u64) {
        self.outdated_copy_stop.get_or_insert((reason, at_ms));
    }

    pub fn take_reason(&mut self) -> Option<StopReason> {
        self.stop_reason.take()
    }
}

impl<M: StateMachine> Core<M> {
    /// Returns whether the member is about to stop, and therefore refuses new requests.
    pub(crate) fn is_leaving(&self) -> bool {
        self.shutdown.stopping_since_ms.is_some()
            || self.shutdown.removal.is_some()
            || self.shutdown.outdated_copy_stop.is_some()
    }

    /// Starts the shutdown of this member if the applied membership says that it was removed.
    ///
    /// The member does not stop immediately, because no other member may know yet that the removal
    /// is committed. Suppose that the voters are 1 and 3, and leader 3 removes itself. If 3 stopped
    /// before 1 learned of the commit, 1 would wait for 3's vote forever.
    ///
    /// So a removed member keeps responding, as a non-voter, until a quorum of the remaining
    /// members has rejected its connections. A rejection shows that the peer has applied the
    /// removal.
    pub(super) fn check_removal(&mut self) {
        if self.shutdown.removal.is_none() && self.root.removed.contains(&self.config.node) {
            // The configuration from before the removal. `conf` still holds it, because Raft has
            // not yet been notified that the removal is applied.
            let before = &self.groups[&GroupId::ROOT].conf;
            let is_needed = !quorum::holds(before, |id| !self.root.removed.contains(&id));
            let (since_ms, rejected_by) = (Some(self.now_ms), BTreeSet::new());
            self.shutdown.removal = Some(Removal { since_ms, rejected_by, is_needed });
            self.fail_requests(|_| true);
        }
        self.tick_removal();
    }

    /// Handles a report from the peer `by` that this member was removed from the cluster. `agreed`
    /// means that a majority of the peers have reported the same. If this member has not applied
    /// the removal itself, it ignores the report unless `agreed` is set.
    pub(super) fn peer_reported_removal(&mut self, by: NodeId, agreed: bool) {
        match &mut self.shutdown.removal {
            Some(removal) => {
                removal.rejected_by.insert(by);
                self.tick_removal();
            }
            // This member has not applied its removal, but most peers have. They do not need to
            // hear of it from this member, so stop immediately.
            None if agreed => self.shutdown.stop_reason = Some(StopReason::Removed),
            None => {}
        }
    }

    pub(super) fn tick_removal(&mut self) {
        let now = self.now_ms;
        let Some(removal) = &mut self.shutdown.removal else { return };
        let since = *removal.since_ms.get_or_insert(now);
        let conf = self.groups.get(&GroupId::ROOT).map(|entry| entry.conf.clone());
        let known =
            conf.is_some_and(|conf| quorum::holds(&conf, |id| removal.rejected_by.contains(&id)));
        if known || !removal.is_needed && now >= since + LINGER_MS {
            self.shutdown.stop_reason = Some(StopReason::Removed);
        }
    }

    /// Transfers each group that this member leads, and tells the peers to give it none.
    pub(super) fn hand_over(&mut self) {
        if std::mem::replace(&mut self.shutdown.hands_over, true) {
            return;
        }
        self.announce_candidacy();
        for group in self.group_ids().collect::<Vec<_>>() {
            if self.groups.peek(group, Group::leads) == Some(true) {
                self.host.wake(group);
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    pub(super) fn stop(&mut self) {
        if self.shutdown.stopping_since_ms.is_none() {
            self.shutdown.stopping_since_ms = Some(self.now_ms);
            // A deleted file can be restored only while it is open.
            self.check_files();
            self.hand_over();
        }
    }

    pub(super) fn tick_stop(&mut self) {
        if let Some((reason, _)) =
            self.shutdown.outdated_copy_stop.filter(|(_, at)| self.now_ms >= *at)
        {
            self.shutdown.stop_now(reason);
        }
        if self.shutdown.hands_over {
            for group in self.host.awake() {
                self.transfer_to_best(group, |_| true);
            }
        }
    }

    /// Completes a graceful shutdown once the groups have their new leaders and the requests are
    /// answered, or after two election timeouts. It waits for no group that lacks a quorum.
    pub(super) fn finish_stop(&mut self) {
        let Some(since) = self.shutdown.stopping_since_ms else { return };
        let is_up = |id| id == self.config.node || self.peers.connected_since(id).is_some();
        let has_quorum = |group| quorum::holds(&self.groups[&group].conf, is_up);
        let is_busy = |group: &GroupId| {
            let entry = &self.groups[group];
            // The successor may need this member's vote.
            let is_leading = matches!(entry.soft.role, Role::Leader | Role::Candidate)
                || entry.soft.leader.is_none() && entry.deposed_ticks > 0;
            !entry.reads.is_empty()
                || is_leading && entry.conf.voters.iter().any(|id| self.may_succeed(*group, *id))
        };
        let awake = self.host.awake();
        let busy = awake.iter().copied().filter(is_busy);
        let must_wait = busy.chain(self.requests.awaited_groups()).any(has_quorum);
        if must_wait && self.now_ms < since + 2 * self.config.election_ms() {
            return;
        }
        self.fail_requests(|_| true);
        for group in awake {
            for waiting in self.group_mut(group).reads.take_all() {
                self.fail_read(group, waiting, Error::Stopped);
            }
            for (token, ..) in std::mem::take(&mut self.group_mut(group).transfers) {
                self.reply(token, Err(Error::Stopped));
            }
        }
        self.shutdown.stop_reason.get_or_insert(StopReason::Asked);
    }
}
