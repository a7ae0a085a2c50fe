//! The rules of succession, for a leader whose two followers exist only as messages.

use super::*;
use crate::core::decision::Decision;
use crate::core::events::Event;
use crate::core::group_state::GroupState;
use crate::core::testing::{ME, facts, root_led_by};
use crate::multiraft::wire::Candidacy;
use crate::types::health::Resource;
use crate::types::transfer::{TransferDelay, TransferReason};
use crate::types::{Message, MessageBody, NodeId};
use quorate_raft::Input;

const ROOT: GroupId = GroupId::ROOT;
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

struct Leader {
    facts: Facts,
    group: GroupState,
    leadership: Leadership,
    suspects: Vec<NodeId>,
    unchecked: Vec<NodeId>,
}

impl Leader {
    /// Returns a leader of the default priority. Its followers have the whole log, and these priorities.
    fn with_followers(priorities: [u8; 2]) -> Leader {
        let mut leader = Leader {
            facts: facts(),
            group: root_led_by(ME),
            leadership: Leadership::default(),
            suspects: Vec::new(),
            unchecked: Vec::new(),
        };

        leader.facts.host.step(ROOT, Input::Campaign);
        let term = leader.facts.replica(ROOT).term().next();
        for body in [
            MessageBody::PreVoteReply { granted: true },
            MessageBody::VoteReply { granted: true },
            MessageBody::AppendReply { index: crate::types::LogIndex(1), reject: None },
        ] {
            for from in [TWO, THREE] {
                let host = &mut leader.facts.host;
                host.receive(Message { group: ROOT, from, to: ME, term, body: body.clone() });
                if let Some(sealed) = host.seal() {
                    host.persisted(sealed.id);
                }
            }
        }
        assert!(leader.facts.replica(ROOT).leads_from().is_some());

        for (peer, priority) in [TWO, THREE].into_iter().zip(priorities) {
            leader.facts.host.silence.heard(peer);
            let candidacy = Candidacy { process: peer.0, priority, is_stopping: false };
            leader.leadership.candidacies.on_candidacy(0, peer, candidacy);
        }
        leader
    }

    /// Returns what the leader reports. No transfer reaches Raft, so each looks as if it had failed.
    fn review(&mut self, occasion: Occasion) -> Option<Event> {
        let situation = Situation {
            group: &self.group,
            occasion,
            suspects: &self.suspects,
            unchecked: self.unchecked.clone(),
        };
        let mut out = Decisions::default();
        self.leadership.review(&self.facts, &situation, &mut out);

        out.take().into_iter().find_map(|decision| match decision {
            Decision::Report(event) => Some(event),
            _ => None,
        })
    }

    fn successor(&mut self, occasion: Occasion) -> Option<NodeId> {
        match self.review(occasion)? {
            Event::LeaderTransferBegun { to, .. } => Some(to),
            _ => None,
        }
    }

    fn postponement(&mut self) -> Option<(u64, TransferDelay)> {
        match self.review(Occasion::Review)? {
            Event::LeaderTransferPostponed { for_ms, delay, .. } => Some((for_ms, delay)),
            _ => None,
        }
    }

    /// Lets this member take the leadership over from `loser` at `now_ms`.
    fn take_over(&mut self, loser: NodeId, now_ms: u64) {
        self.facts.now_ms = now_ms;
        self.leadership.on_leader_changed(&self.facts, &self.group, loser);
        self.leadership.transfers.forget(ROOT);
        self.group.led_since_ms = now_ms;
    }
}

fn unfit(reason: TransferReason) -> Occasion {
    Occasion::Unfit(Unfit::because(reason))
}

#[test]
fn a_leader_yields_only_to_a_higher_priority() {
    assert_eq!(Leader::with_followers([50, 40]).successor(Occasion::Review), None);
    assert_eq!(Leader::with_followers([70, 60]).successor(Occasion::Review), Some(TWO));
}

#[test]
fn a_leader_waits_for_a_preferred_member_that_has_fallen_silent() {
    let mut leader = Leader::with_followers([70, 40]);
    for _ in 0..3 {
        leader.facts.host.silence.tick();
    }
    assert_eq!(leader.successor(Occasion::Review), None);

    leader.facts.host.silence.heard(TWO);
    assert_eq!(leader.successor(Occasion::Review), Some(TWO));
}

#[test]
fn a_member_with_a_hung_disk_is_not_preferred() {
    let mut leader = Leader::with_followers([70, 60]);
    leader.facts.verdicts.hung_peers.insert(TWO);
    assert_eq!(leader.successor(Occasion::Review), Some(THREE));
}

#[test]
fn an_unfit_leader_tries_the_tiebreaker_last_and_pauses_between_attempts() {
    let mut leader = Leader::with_followers([10, 0]);
    let mut attempts = Vec::new();
    for now_ms in (0..16_000).step_by(250) {
        leader.facts.now_ms = now_ms;
        attempts.extend(leader.successor(unfit(TransferReason::DiskFull)).map(|to| (now_ms, to)));
    }
    assert_eq!(attempts, [(0, TWO), (1_250, THREE), (5_000, TWO), (6_250, THREE), (15_000, TWO)]);
}

#[test]
fn a_leader_that_stops_does_not_pause() {
    let mut leader = Leader::with_followers([90, 50]);
    let attempts = [(); 3].map(|()| leader.successor(unfit(TransferReason::Stopping)));
    assert_eq!(attempts, [Some(TWO), Some(THREE), Some(TWO)]);
}

#[test]
fn an_unfit_leader_hands_over_only_where_that_helps() {
    let mut leader = Leader::with_followers([90, 0]);
    let damaged = || Unfit::because(TransferReason::Damaged);
    assert_eq!(leader.successor(Occasion::Unfit(damaged().in_favour_of([]))), None);
    assert_eq!(leader.successor(Occasion::Unfit(damaged().in_favour_of([THREE]))), Some(THREE));
}

#[test]
fn a_priority_counts_only_once_the_replica_is_known_to_match() {
    let mut leader = Leader::with_followers([90, 60]);
    leader.unchecked = vec![TWO];
    assert_eq!(leader.successor(Occasion::Review), None);

    leader.suspects = vec![TWO];
    assert_eq!(leader.successor(Occasion::Review), Some(THREE));
}

#[test]
fn a_hold_ends_after_ten_minutes_and_binds_no_unfit_leader() {
    let mut leader = Leader::with_followers([90, 50]);
    leader.leadership.history.on_chosen(0, ROOT, ME);
    leader.take_over(TWO, 100);
    assert_eq!(leader.postponement(), Some((599_900, TransferDelay::Hold)));
    assert!(leader.review(Occasion::Review).is_none(), "it is reported once");
    assert_eq!(leader.successor(unfit(TransferReason::DiskFull)), Some(TWO));

    leader.facts.now_ms = 600_000;
    assert_eq!(leader.successor(Occasion::Review), Some(TWO));
}

#[test]
fn a_request_that_has_failed_does_not_hold_after_a_later_election() {
    let mut leader = Leader::with_followers([90, 50]);
    leader.leadership.history.on_chosen(0, ROOT, ME);
    leader.take_over(TWO, 60_000);
    assert_eq!(leader.successor(Occasion::Review), Some(TWO));
}

#[test]
fn a_burst_of_elections_causes_a_wait_of_at_most_twice_its_length() {
    let mut leader = Leader::with_followers([90, 50]);
    for now_ms in (0..60_000).step_by(1_000) {
        leader.take_over(TWO, now_ms);
    }
    assert_eq!(leader.postponement(), Some((40_000, TransferDelay::RepeatedLosses)));
}

#[test]
fn the_wait_begins_again_when_the_member_returns_and_the_next_best_leads_meanwhile() {
    let mut leader = Leader::with_followers([90, 50]);
    leader.take_over(TWO, 0);
    leader.take_over(TWO, 1_000);
    leader.facts.peers.on_return(TWO, 8_000);
    leader.facts.now_ms = 13_000;
    leader.facts.peers.forget_old_returns(13_000, 5_000);
    assert_eq!(leader.postponement(), Some((5_000, TransferDelay::RepeatedLosses)));

    let second_best = Candidacy { process: THREE.0, priority: 70, is_stopping: false };
    leader.leadership.candidacies.on_candidacy(13_000, THREE, second_best);
    assert_eq!(leader.successor(Occasion::Review), Some(THREE));
}

#[test]
fn a_leader_that_is_out_of_service_does_not_wait_for_a_member_that_keeps_losing() {
    let mut leader = Leader::with_followers([50, 50]);
    leader.take_over(TWO, 1_000);
    leader.take_over(TWO, 2_000);
    assert!(!leader.leadership.is_willing(&leader.facts, &leader.group, TWO));

    leader.facts.verdicts.blocking_disk = Some(Resource::Store);
    assert!(leader.leadership.is_willing(&leader.facts, &leader.group, TWO));
}

#[test]
fn a_transfer_counts_as_a_quarter_of_a_loss_unless_the_leader_was_unfit() {
    for (is_stopping, transfers, wait_ms) in [(true, 2, 10_000), (false, 7, 0), (false, 8, 10_000)]
    {
        let mut leader = Leader::with_followers([90, 50]);
        let candidacy = Candidacy { process: TWO.0, priority: 90, is_stopping };
        leader.leadership.candidacies.on_candidacy(0, TWO, candidacy);

        for _ in 0..transfers {
            leader.leadership.history.on_transfer(ROOT, leader.group.soft.term.prev());
            leader.take_over(TWO, 0);
        }
        let history = &leader.leadership.history;
        assert_eq!(history.waits_until_ms(&leader.facts, &leader.group, TWO), wait_ms);
    }
}

#[test]
fn an_operators_transfer_is_no_loss() {
    let mut leader = Leader::with_followers([90, 50]);
    for hour in 0..10 {
        leader.leadership.history.on_chosen(hour * 3_600_000, ROOT, ME);
        leader.take_over(TWO, hour * 3_600_000);
    }
    assert_eq!(leader.leadership.history.waits_until_ms(&leader.facts, &leader.group, TWO), 0);
}

#[test]
fn a_day_in_the_lead_erases_the_earlier_losses() {
    let mut leader = Leader::with_followers([90, 50]);
    for now_ms in [0, 10_000, 30_000, 25 * 3_600_000] {
        leader.take_over(TWO, now_ms);
    }
    assert_eq!(leader.successor(Occasion::Review), Some(TWO));
}

#[test]
fn each_further_split_vote_doubles_the_gap_between_the_campaigns() {
    let mut facts = facts();
    let mut leadership = Leadership::default();
    for (peer, priority) in [(TWO, 90), (THREE, 10)] {
        facts.peers.set_connected(peer, true, 0);
        facts.host.silence.heard(peer);
        let candidacy = Candidacy { process: peer.0, priority, is_stopping: false };
        leadership.candidacies.on_candidacy(0, peer, candidacy);
    }

    let ticks_after = |split_votes| {
        let group = GroupState { split_votes, ..root_led_by(NodeId::NONE) };
        let mut out = Decisions::default();
        leadership.candidacies.repeat_split_vote(&facts, &group, &mut out);

        match out.take()[..] {
            [Decision::Step(ROOT, Input::Hurry { ticks })] => ticks,
            ref other => panic!("decided {other:?}"),
        }
    };
    assert_eq!([0, 1, 2, u8::MAX].map(ticks_after), [4, 6, 10, u32::MAX]);
}
