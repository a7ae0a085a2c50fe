//! Starts elections early, and orders the voters' campaigns.
//!
//! A leader is lost when its connection closes, or after the minimum election timeout without a
//! message. The voters then campaign in an order that they all compute from their priorities. These
//! are only hints to Raft: a mistaken follower cannot win a pre-vote alone, and if the first
//! campaigns fail, the random timeouts take over.

use super::candidacies::{Candidacies, Rank};
use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::multiraft::output::BOOT_TERM;
use crate::types::NodeId;
use quorate_raft::types::prng::Prng;
use quorate_raft::{Input, quorum};

/// Ticks between the campaigns of two voters in an early election. They give a slow disk time to
/// persist a vote, which avoids split votes. If a vote splits anyway, the next campaigns are spaced
/// by its measured duration (`repeat_split_vote`).
const TICKS_APART: u32 = 2;

impl Candidacies {
    /// Returns the ticks that this member leaves to the voters that campaign before it.
    fn campaign_delay(&self, facts: &Facts, group: &GroupState, lost: NodeId) -> u32 {
        // The hash spreads the groups of a lost leader over its successors.
        let spread = |id: NodeId| {
            if group.is_root() {
                !id.0
            } else {
                Prng::new(group.id().0 ^ id.0.rotate_left(32)).next_u64()
            }
        };
        let order = |id| (self.rank(facts, group.id(), id), spread(id));

        let is_earlier = |id: &&NodeId| {
            **id != lost && !facts.peers.is_down(**id) && order(**id) > order(facts.node())
        };
        group.conf.voters.iter().filter(is_earlier).count() as u32 * TICKS_APART
    }

    /// Returns whether the group's leader is absent, and this member is the first to campaign.
    pub fn should_take_over(&self, facts: &Facts, group: &GroupState) -> bool {
        !facts.is_present(group.leader()) && self.campaign_delay(facts, group, group.leader()) == 0
    }

    /// Gives up on the group's leader, if the other voters can elect one without it.
    pub fn replace_leader(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        let lost = facts.replica(group.id()).leader();
        let can_elect = quorum::holds(&group.conf, |id| id != lost && !facts.peers.is_down(id));

        if group.conf.voters.contains(&facts.node()) && can_elect {
            let ticks = self.campaign_delay(facts, group, lost);
            out.step(group.id(), Input::LeaderLost { ticks });
        }
    }

    /// Gives up on the candidate that has this member's vote. It may have won, but can no longer say so.
    pub fn replace_candidate(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        let lost = facts.replica(group.id()).hard_state().vote;

        // Raft would put off an immediate campaign for that candidate, until the next voter's turn.
        campaign_after(facts, group, 1 + self.campaign_delay(facts, group, lost), out);
    }

    /// Expedites an election after a peer has connected. If a leaderless group now has a quorum, as
    /// at cluster startup or after an outage, it need not wait out an election timeout.
    pub fn hurry_election(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        campaign_after(facts, group, self.campaign_delay(facts, group, NodeId::NONE), out);
    }

    /// Staggers the campaigns after a split vote. They are at least as far apart as the lost one
    /// took, because with less than that the vote would split again every time. A member may have seen
    /// only a part of that time, so the gap doubles with each further split.
    pub fn repeat_split_vote(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        let took_ms = facts.now_ms - group.campaign_began_ms;
        let apart_ms = u64::from(TICKS_APART) * facts.config.tick_ms;
        let stretch = u32::try_from(took_ms.div_ceil(apart_ms).max(1)).unwrap_or(u32::MAX);
        let stretch = stretch.saturating_mul(2u32.saturating_pow(group.split_votes.into()));

        let stagger = self.campaign_delay(facts, group, NodeId::NONE).saturating_mul(stretch);

        // Among more than two voters, a rival may be about to win. The first tick can come at once.
        let running = group.conf.voters.iter().filter(|id| !facts.peers.is_down(**id)).count();
        let earliest = if running > 2 { 2 } else { 1 };
        campaign_after(facts, group, stagger.saturating_add(earliest), out);
    }

    /// Speeds up the first election of a new group, because a client is waiting for it. The group's
    /// preferred leader campaigns immediately. It campaigns again on each tick, because the other
    /// voters may learn of the group slightly later. Different groups prefer different voters.
    pub fn hurry_first_election(&self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        if group.is_root() || group.soft.term != BOOT_TERM {
            return;
        }

        // A drained voter keeps its place in the rotation, so that no other group moves.
        let rank = |id: &NodeId| self.rank(facts, group.id(), *id);
        let mut voters = group.conf.voters.clone();
        voters.retain(|id| facts.is_connected(*id));
        let best = voters.iter().map(rank).max();
        voters.retain(|id| Some(rank(id)) == best || rank(id) == Rank::Drained);

        if facts.cluster.catalogue.leader_among(group.id(), &voters) == Some(facts.node()) {
            campaign_after(facts, group, 0, out);
        }
    }
}

/// Schedules a campaign after `ticks` if the group has no leader but a connected quorum.
fn campaign_after(facts: &Facts, group: &GroupState, ticks: u32, out: &mut Decisions) {
    if !group.has_leader() && facts.has_connected_quorum(&group.conf) {
        out.step(group.id(), Input::Hurry { ticks });
    }
}
