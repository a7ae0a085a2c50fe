//! Publishes this member's name, client URLs and incarnation (the random ID of its data directory), and
//! asks for its promotion.

use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::types::ClusterCommand;

#[derive(Debug, Default)]
pub struct Publication {
    /// The sequence number of the pending `PublishMember` request, and when it began.
    request: Option<(u64, u64)>,
    /// When this learner next asks to be promoted, if it is to be promoted automatically.
    promotion_at_ms: Option<u64>,
}

impl Publication {
    /// Returns the `PublishMember` command, unless it is under way or the membership has its contents.
    pub fn command_due(&self, facts: &Facts, root: &GroupState) -> Option<ClusterCommand> {
        let config = &facts.config;
        let member = facts.cluster.members.get(&config.node)?;
        let is_known = facts.is_registered()
            && member.name == config.name
            && member.client_urls == config.client_urls;
        if is_known || facts.is_superseded() || !root.has_leader() || self.request.is_some() {
            return None;
        }

        Some(ClusterCommand::PublishMember {
            id: config.node,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            incarnation: config.incarnation,
        })
    }

    pub fn on_proposed(&mut self, seq: u64, now_ms: u64) {
        self.request = Some((seq, now_ms));
    }

    /// Gives up the pending request, and returns its sequence number.
    pub fn take_request(&mut self) -> Option<u64> {
        self.request.take().map(|(seq, _)| seq)
    }

    /// Gives up a request that has failed or seems lost, and returns its sequence number.
    ///
    /// That is sooner than the request timeout, because client writes wait for the command. Repeating
    /// it is safe, because it is idempotent.
    pub fn take_lost_request(
        &mut self,
        facts: &Facts,
        is_pending: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let (seq, start_ms) = self.request?;
        let is_lost = !is_pending(seq) || facts.now_ms >= start_ms + 2 * facts.election_ms();
        if is_lost { self.take_request() } else { None }
    }

    /// Makes this learner ask for its promotion once it has caught up.
    pub fn seek_promotion(&mut self) {
        self.promotion_at_ms = Some(0);
    }

    /// Returns whether it is time for this learner to ask for its promotion, provided that it has
    /// caught up. The learner decides, because only it knows the state of all its groups.
    pub fn take_promotion_turn(&mut self, facts: &Facts) -> bool {
        let is_due = self.promotion_at_ms.is_some_and(|at_ms| facts.now_ms >= at_ms);
        let Some(member) = facts.cluster.members.get(&facts.node()).filter(|_| is_due) else {
            return false;
        };

        self.promotion_at_ms = member.is_learner.then(|| facts.now_ms + facts.election_ms());
        member.is_learner && member.incarnation.is_some()
    }
}
