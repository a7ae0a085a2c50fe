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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{ME, MEMBERS, cluster_mut, facts, root_led_by};
    use crate::types::{Incarnation, Member, NodeId};

    fn own_entry(facts: &mut Facts) -> &mut Member {
        cluster_mut(facts).members.get_mut(&ME).unwrap()
    }

    #[test]
    fn a_member_publishes_until_the_membership_has_its_attributes() {
        let mut facts = facts();
        let root = root_led_by(MEMBERS[1]);
        let mut publication = Publication::default();
        assert!(publication.command_due(&facts, &root_led_by(NodeId::NONE)).is_none());
        assert!(publication.command_due(&facts, &root).is_some());

        publication.on_proposed(4, facts.now_ms);
        assert!(publication.command_due(&facts, &root).is_none(), "one is under way");

        assert_eq!(publication.take_request(), Some(4));
        own_entry(&mut facts).name = facts.config.name.clone();
        assert!(publication.command_due(&facts, &root).is_none());

        facts.config.client_urls.push("http://a:2379".into());
        assert!(publication.command_due(&facts, &root).is_some());
    }

    #[test]
    fn a_wiped_member_does_not_publish_over_the_registered_directory() {
        let mut facts = facts();
        own_entry(&mut facts).incarnation = Some(Incarnation(99));
        assert!(Publication::default().command_due(&facts, &root_led_by(MEMBERS[1])).is_none());
    }

    #[test]
    fn a_request_is_given_up_when_it_has_failed_or_after_two_election_timeouts() {
        let mut facts = facts();
        let mut publication = Publication::default();
        publication.on_proposed(4, 0);
        assert_eq!(publication.take_lost_request(&facts, |_| false), Some(4));

        publication.on_proposed(5, 0);
        facts.now_ms = 2 * facts.election_ms() - 1;
        assert_eq!(publication.take_lost_request(&facts, |_| true), None);
        facts.now_ms += 1;
        assert_eq!(publication.take_lost_request(&facts, |_| true), Some(5));
    }

    #[test]
    fn a_learner_asks_once_per_election_timeout_until_it_is_promoted() {
        let mut facts = facts();
        own_entry(&mut facts).is_learner = true;
        let mut publication = Publication::default();
        assert!(!publication.take_promotion_turn(&facts), "it is to stay a learner");

        publication.seek_promotion();
        assert!(publication.take_promotion_turn(&facts));
        assert!(!publication.take_promotion_turn(&facts));
        facts.now_ms += facts.election_ms();
        assert!(publication.take_promotion_turn(&facts));

        // After its promotion, it does not undo an operator's demotion.
        for is_learner in [false, true] {
            own_entry(&mut facts).is_learner = is_learner;
            facts.now_ms += facts.election_ms();
            assert!(!publication.take_promotion_turn(&facts));
        }
    }
}
