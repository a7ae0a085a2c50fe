//! Handles a batch of actions, and first brings the groups that they concern into the CPU's cache.
//! `multiraft::host::prefetch` says why.

use super::Core;
use super::action::Action;
use crate::StateMachine;
use crate::multiraft::host::PREFETCH_GROUPS;
use crate::multiraft::wire::NodeMessage;
use crate::types::GroupId;

/// Returns the group of the kinds of action that each busy group causes.
fn group_of<M: StateMachine>(action: &Action<M>) -> Option<GroupId> {
    match action {
        Action::Propose { group, .. }
        | Action::Read { group, .. }
        | Action::Frame { message: NodeMessage::StateHashes { group, .. }, .. } => Some(*group),
        Action::Applied { batch } => Some(batch.group),
        _ => None,
    }
}

impl<M: StateMachine> Core<M> {
    /// Takes all of `actions`, and handles them in order.
    pub(crate) fn handle_all(&mut self, actions: &mut Vec<Action<M>>) {
        let mut actions = actions.drain(..);
        while !actions.as_slice().is_empty() {
            self.prefetch_own(actions.as_slice().iter().take(PREFETCH_GROUPS).filter_map(group_of));
            for action in actions.by_ref().take(PREFETCH_GROUPS) {
                self.handle(action);
            }
        }
    }

    /// Like `Host::prefetch`, and includes the core's own state of the groups.
    pub(super) fn prefetch(&self, groups: impl Iterator<Item = GroupId> + Clone) {
        self.host.prefetch(groups.clone());
        self.prefetch_own(groups);
    }

    fn prefetch_own(&self, groups: impl Iterator<Item = GroupId>) {
        if !self.host.is_prefetching() {
            return;
        }
        let mut sum = 0;
        for it in groups.take(PREFETCH_GROUPS).filter_map(|group| self.groups.get_loaded(group)) {
            let queues = it.outgoing.len() ^ it.parked.len() ^ it.transfers.len();
            sum ^= (queues ^ it.conf.voters.len() ^ it.alarms.len()) as u64;
            sum ^= it.applied.0 ^ it.soft.term.0 ^ it.used_bytes ^ it.hashes_sent.1;
            sum ^= u64::from(it.fetch.is_some() ^ it.reads.is_queued());
        }
        std::hint::black_box(sum);
    }
}
