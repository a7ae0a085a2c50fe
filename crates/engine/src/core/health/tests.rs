use super::*;
use crate::core::testing::{MEMBERS, cluster_mut, facts};
use crate::multiraft::wire::Delays;
use crate::types::{Message, MessageBody, Term};
use quorate_raft::Input;

const TWO: NodeId = MEMBERS[1];
const THREE: NodeId = MEMBERS[2];

fn waits(ms: u64) -> Delays {
    Delays { repeated_ms: ms, worst_ms: ms }
}

struct Member {
    health: Health,
    facts: Facts,
}

impl Member {
    fn new() -> Member {
        Member { health: Health::default(), facts: facts() }
    }

    /// Runs for `ms`. Before each tick, this member has a wait, and gets the reports.
    fn run(&mut self, ms: u64, wait: (Resource, u64), reports: &[(NodeId, HealthReport)]) {
        for _ in 0..ms / self.facts.config.tick_ms {
            self.facts.now_ms += self.facts.config.tick_ms;
            match wait {
                (disk, ms) if disk.is_disk() => self.health.on_running(&self.facts, disk, ms),
                (resource, ms) => self.health.on_delay(&self.facts, resource, ms),
            }
            for (from, report) in reports {
                let report = HealthReport { sent_ms: self.facts.now_ms, ..report.clone() };
                self.health.on_report(&self.facts, *from, report);
            }

            let out = &mut Decisions::default();
            if let Some(verdicts) = self.health.tick(&self.facts, std::iter::empty(), out) {
                self.facts.verdicts = verdicts;
            }
        }
    }

    fn verdict(&self) -> (Option<Resource>, Vec<NodeId>) {
        (self.health.impairment(), self.health.faster_members(&self.facts))
    }
}

fn heartbeat_from(leader: NodeId) -> Input {
    let body = MessageBody::Heartbeat { commit: LogIndex::ZERO, context: 0 };
    Input::Message(Message {
        group: GroupId::ROOT,
        from: leader,
        to: MEMBERS[0],
        term: Term(9),
        body,
    })
}

const NO_WAIT: (Resource, u64) = (Resource::Wal, 0);

fn healthy(id: NodeId) -> (NodeId, HealthReport) {
    (id, HealthReport::default())
}

fn with_wal(id: NodeId, ms: u64) -> (NodeId, HealthReport) {
    (id, HealthReport { wal: waits(ms), ..HealthReport::default() })
}

#[test]
fn a_slow_member_is_impaired_only_beside_a_fast_one_and_recovers() {
    let mut member = Member::new();
    member.run(5_000, (Resource::Wal, 300), &[with_wal(TWO, 200), with_wal(THREE, 100)]);
    assert_eq!(member.verdict(), (None, vec![]));

    member.run(1_000, (Resource::Wal, 300), &[with_wal(TWO, 200), healthy(THREE)]);
    assert_eq!(member.verdict(), (Some(Resource::Wal), vec![THREE]));

    member.run(10_000, NO_WAIT, &[healthy(TWO), healthy(THREE)]);
    assert_eq!(member.verdict(), (None, vec![]));
}

#[test]
fn the_reported_cause_stays_while_two_alternate() {
    let (mut member, peers) = (Member::new(), [healthy(TWO), healthy(THREE)]);
    member.run(5_000, (Resource::Store, 300), &peers);

    for _ in 0..3 {
        member.run(3_000, (Resource::Wal, 300), &peers);
        assert_eq!(member.health.impairment(), Some(Resource::Wal));
        assert_eq!(member.facts.verdicts.impairment, Some(Resource::Store));
        member.run(2_000, (Resource::Store, 300), &peers);
    }

    member.run(8_000, (Resource::Wal, 300), &peers);
    assert_eq!(member.facts.verdicts.impairment, Some(Resource::Wal));
}

#[test]
fn writes_that_the_leader_holds_back_count_as_stuck() {
    let mut member = Member::new();
    member.facts.host.step(GroupId::ROOT, heartbeat_from(TWO));

    let mut is_stuck_after = |ms| {
        member.facts.now_ms += ms;
        member.health.review_writes(&member.facts, true, None);
        let verdicts =
            member.health.tick(&member.facts, std::iter::empty(), &mut Decisions::default());
        verdicts.is_some_and(|it| it.are_writes_stuck)
    };
    assert!(!is_stuck_after(100));
    assert!(!is_stuck_after(2_900));
    assert!(is_stuck_after(100));
}

#[test]
fn writes_that_a_disk_holds_back_count_as_stuck_whatever_the_log_does() {
    let mut member = Member::new();
    member.health.review_writes(&member.facts, false, Some(member.facts.now_ms));

    member.run(2_900, NO_WAIT, &[]);
    assert!(!member.facts.verdicts.are_writes_stuck);
    member.run(100, NO_WAIT, &[]);
    assert!(member.facts.verdicts.are_writes_stuck);
}

#[test]
fn a_member_whose_disk_has_just_hung_is_not_faster() {
    let store = Delays { repeated_ms: 500, worst_ms: 2_800 };
    let between_hangs = (TWO, HealthReport { store, ..HealthReport::default() });

    let mut member = Member::new();
    member.run(5_000, (Resource::Cpu, 400), &[between_hangs, healthy(THREE)]);
    assert_eq!(member.verdict(), (Some(Resource::Cpu), vec![THREE]));
}

#[test]
fn a_pause_of_the_process_during_a_sync_is_no_hung_disk() {
    for (ticked_ms, is_hung) in [(100, false), (2_900, true)] {
        let Member { mut health, facts } = Member::new();
        health.on_running(&facts, Resource::Wal, ticked_ms);
        health.on_synced(&facts, 3_000);
        assert_eq!(comparison::has_hung(&facts, &health.own_waits(&facts)), is_hung);
    }
}

#[test]
fn a_single_stall_is_no_impairment() {
    let mut member = Member::new();
    member.run(500, (Resource::Cpu, 400), &[healthy(TWO), healthy(THREE)]);
    member.run(3_000, NO_WAIT, &[healthy(TWO), healthy(THREE)]);
    assert_eq!(member.verdict(), (None, vec![]));
}

#[test]
fn a_silent_peer_counts_only_if_another_member_reaches_it() {
    let reaching = |ms| HealthReport { links: vec![(THREE, waits(ms))], ..HealthReport::default() };

    let mut member = Member::new();
    member.run(5_000, NO_WAIT, &[(TWO, reaching(peer::SILENT_MS))]);
    assert_eq!(member.verdict(), (None, vec![]));

    member.run(1_000, NO_WAIT, &[(TWO, reaching(900))]);
    assert_eq!(member.verdict(), (Some(Resource::Links), vec![TWO]));
}

#[test]
fn a_slow_disk_is_less_harmful_than_a_lack_of_cpu() {
    let facts = facts();
    let starved = HealthReport { cpu: waits(300), ..HealthReport::default() };
    let (_, slow_disk) = with_wal(TWO, 600);

    assert_eq!(slower_by(&facts, &starved, &slow_disk), Some(Resource::Cpu));
    assert_eq!(slower_by(&facts, &slow_disk, &starved), None);
}

#[test]
fn a_disk_is_not_blamed_for_a_lack_of_cpu() {
    let was_frozen =
        HealthReport { cpu: Delays { repeated_ms: 0, worst_ms: 3_000 }, ..Default::default() };
    for (wal_ms, cause) in [(310, None), (900, Some(Resource::Wal))] {
        let starved = HealthReport { cpu: waits(300), wal: waits(wal_ms), ..Default::default() };
        assert_eq!(slower_by(&facts(), &starved, &was_frozen), cause);
    }
}

#[test]
fn a_slowness_that_moves_with_the_leadership_is_put_down_to_the_load() {
    for (predecessor_ms, is_load) in [(0, true), (300, false)] {
        let mut member = Member::new();
        member.run(1_000, NO_WAIT, &[with_wal(TWO, 300), healthy(THREE)]);
        member.health.on_takeover(&member.facts, TWO);

        member.run(20_000, (Resource::Wal, 300), &[with_wal(TWO, predecessor_ms), healthy(THREE)]);
        assert_eq!(member.health.impairment(), Some(Resource::Wal));
        assert_eq!(member.health.follows_leadership(&member.facts), is_load);
    }
}

#[test]
fn a_starved_member_is_better_than_one_whose_disk_hangs() {
    let starved = HealthReport { cpu: waits(300), ..HealthReport::default() };
    let mut member = Member::new();
    member.run(3_000, (Resource::Wal, 5_000), &[(TWO, starved), with_wal(THREE, 4_000)]);

    assert_eq!(member.verdict(), (None, vec![]));
    assert_eq!(member.health.hung_disk(&member.facts), Some((Resource::Wal, vec![TWO])));
}

#[test]
fn a_slow_disk_blocks_its_member_only_once_memory_runs_short_and_another_voter_is_better() {
    for (peers_ms, are_learners, expected) in
        [(0, false, Some(Resource::Store)), (900, false, None), (0, true, None)]
    {
        let report = HealthReport { store: waits(peers_ms), ..HealthReport::default() };
        let reports = [(TWO, report.clone()), (THREE, report)];
        let mut member = Member::new();
        for peer in [TWO, THREE] {
            cluster_mut(&mut member.facts).members.get_mut(&peer).unwrap().is_learner =
                are_learners;
        }
        member.run(5_000, (Resource::Store, 900), &reports);
        assert_eq!(member.facts.verdicts.blocking_disk, None);

        member.facts.pressure.unsaved_bytes = member.facts.config.tail_bytes / 2 * 3;
        member.run(100, (Resource::Store, 900), &reports);
        assert_eq!(member.facts.verdicts.blocking_disk, expected);

        member.facts.pressure.unsaved_bytes = 0;
        member.run(1_000, (Resource::Store, 0), &reports);
        assert_eq!(member.facts.verdicts.blocking_disk, None);
    }
}

#[test]
fn a_slightly_slow_store_impairs_its_member_once_it_holds_up_writes() {
    for (operation_ms, expected) in [(200, Some(Resource::Store)), (5, None)] {
        let reports = [healthy(TWO), healthy(THREE)];
        let mut member = Member::new();
        member.run(5_000, (Resource::Store, operation_ms), &reports);
        assert_eq!(member.health.impairment(), None);

        member.facts.pressure.unsaved_bytes = 2 * member.facts.config.tail_bytes;
        member.run(4_000, (Resource::Store, operation_ms), &reports);
        assert_eq!(member.health.impairment(), expected);
    }
}

#[test]
fn a_hung_disk_blocks_its_member_and_only_a_hung_wal_takes_it_out_of_the_quorum() {
    for (disk, is_unsynced) in [(Resource::Store, false), (Resource::Wal, true)] {
        let reports = [healthy(TWO), healthy(THREE)];
        let mut member = Member::new();
        member.run(2_000, (disk, 2_000), &reports);

        let verdicts = &member.facts.verdicts;
        assert_eq!(verdicts.blocking_disk, Some(disk));
        assert_eq!(verdicts.unsynced.contains(&MEMBERS[0]), is_unsynced);
        assert!(verdicts.stalled_since_ms.contains_key(&disk));

        member.run(2_000, (disk, 0), &reports);
        let verdicts = &member.facts.verdicts;
        assert_eq!(verdicts.blocking_disk, None);
        assert!(verdicts.unsynced.is_empty() && verdicts.stalled_since_ms.is_empty());
    }
}

#[test]
fn a_peer_serves_unless_its_latest_report_came_with_a_shortfall() {
    let mut member = Member::new();
    let serves = |member: &Member| {
        [GroupId::ROOT, GroupId(7)].map(|group| member.facts.verdicts.serves(TWO, group))
    };
    member.run(100, NO_WAIT, &[]);
    assert_eq!(serves(&member), [false, false]);

    let unserved = Unserved { all: false, groups: vec![GroupId(7)] };
    member.health.on_shortfall(TWO, Shortfall { unserved, is_unsynced: true });
    member.run(100, NO_WAIT, &[healthy(TWO)]);
    assert_eq!(serves(&member), [true, false]);
    assert!(member.facts.verdicts.unsynced.contains(&TWO));

    member.run(100, NO_WAIT, &[healthy(TWO)]);
    assert_eq!(serves(&member), [true, true]);
    assert!(member.facts.verdicts.unsynced.is_empty());
}

#[test]
fn a_peer_that_is_deaf_or_hung_does_not_work() {
    let deaf = HealthReport { inbound: waits(peer::SILENT_MS), ..HealthReport::default() };
    let mut member = Member::new();
    member.run(2_000, NO_WAIT, &[(TWO, deaf), with_wal(THREE, 2_000)]);
    assert_eq!([TWO, THREE].map(|id| member.facts.verdicts.works(id)), [false, false]);

    member.run(100, NO_WAIT, &[healthy(TWO), with_wal(THREE, 600)]);
    assert_eq!([TWO, THREE].map(|id| member.facts.verdicts.works(id)), [true, true]);
}

#[test]
fn an_election_needs_a_quorum_of_wals_but_not_of_stores() {
    let has_quorum = |own_waits: &[Resource], third: (NodeId, HealthReport)| {
        let mut member = Member::new();
        for resource in own_waits {
            member.run(2_000, (*resource, 400), &[healthy(TWO), third.clone()]);
        }

        let conf = ConfState { voters: MEMBERS.into_iter().collect(), ..ConfState::default() };
        member.health.has_quorum(&member.facts, &conf, TWO, own_waits[0])
    };
    let hung_store = (THREE, HealthReport { store: waits(9_000), ..HealthReport::default() });

    assert!(has_quorum(&[Resource::Wal], hung_store));
    assert!(has_quorum(&[Resource::Store], with_wal(THREE, 9_000)));
    assert!(!has_quorum(&[Resource::Wal], with_wal(THREE, 9_000)));
    assert!(!has_quorum(&[Resource::Store, Resource::Wal], with_wal(THREE, 9_000)));
}

#[test]
fn an_election_cannot_count_on_a_distant_voter() {
    let mut member = Member::new();
    member.run(5_000, NO_WAIT, &[]);
    for (peer, round_trip_ms) in [(TWO, 800), (THREE, 900)] {
        let echo_ms = member.facts.now_ms - round_trip_ms;
        member.health.on_report(
            &member.facts,
            peer,
            HealthReport { echo_ms, ..Default::default() },
        );
    }
    assert_eq!(member.health.own_report(&member.facts).distant, [THREE]);

    let conf = ConfState { voters: MEMBERS.into_iter().collect(), ..ConfState::default() };
    for (distant, has_quorum) in [(vec![], true), (vec![THREE], false)] {
        let successor = (TWO, HealthReport { distant, ..HealthReport::default() });
        member.run(100, NO_WAIT, &[successor, healthy(THREE)]);
        assert_eq!(member.health.has_quorum(&member.facts, &conf, TWO, Resource::Wal), has_quorum);
    }
}

#[test]
fn a_wait_that_all_members_share_is_a_symptom_once_it_recurs() {
    let reports = [with_wal(TWO, 300), with_wal(THREE, 300)];
    let mut member = Member::new();
    let mut recurring_after = |ms, wait| {
        member.run(ms, wait, &reports);
        Vec::from_iter(member.facts.verdicts.recurring.iter().copied())
    };

    assert_eq!(recurring_after(500, (Resource::Wal, 300)), []);
    assert_eq!(recurring_after(9_000, NO_WAIT), []);
    assert_eq!(recurring_after(100, (Resource::Wal, 300)), [Symptom::Wait(Resource::Wal)]);
    assert_eq!(recurring_after(6_000, NO_WAIT), []);
}
