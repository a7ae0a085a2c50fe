use super::*;
use crate::apply::meta::GroupMeta;
use crate::cluster::state::ROOT_TREE;
use crate::types::{Incarnation, Member};
use quorate_storage::btree::{Store, TreeKind};

const G: GroupId = GroupId(2);

fn ids(ids: &[u64]) -> Members {
    ids.iter().copied().map(NodeId).collect()
}

/// The root group's state machine, without Raft.
struct Root {
    state: ClusterState,
    tree: Tree,
    at: LogIndex,
}

impl Root {
    fn new(members: u64, groups: u64, copies: u64) -> Root {
        let member = |id| Member { id: NodeId(id), ..Member::default() };
        let mut state = ClusterState::founded((1..=members).map(member));
        state.members.values_mut().for_each(|member| member.incarnation = Some(Incarnation(1)));
        let tree = Store::in_memory().tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let mut root = Root { state, tree, at: LogIndex(1) };
        (0..groups).for_each(|n| root.create(&format!("k{n}"), copies, &[]).expect("made"));
        root
    }

    fn run(&mut self, command: PlaceCommand) -> Result<(), Error> {
        self.at = self.at.next();
        self.state.place(&mut self.tree, self.at, command).expect("no disk").map(drop)
    }

    fn create(&mut self, name: &str, copies: u64, away: &[u64]) -> Result<(), Error> {
        let (name, away) = (name.to_string(), ids(away));
        self.run(PlaceCommand::Create { name, quota_bytes: 0, load: None, copies, away })
    }

    fn mark(&mut self, member: u64, zone: &str, is_drained: bool, is_full: bool) {
        let (zone, is_drained, is_full) = (Some(zone.to_string()), Some(is_drained), Some(is_full));
        self.run(PlaceCommand::Mark { member: NodeId(member), zone, is_drained, is_full })
            .expect("a member");
    }

    fn report(&mut self, group: GroupId, moves: u64, term: u64, stage: Stage) {
        let (term, index) = (Term(term), LogIndex(9));
        self.run(PlaceCommand::Report { group, moves, term, index, stage }).expect("placed");
    }

    fn of(&self, group: GroupId) -> Placement {
        self.state.catalogue.placement(group).expect("placed").clone()
    }

    /// Performs planned moves until there are none left. Returns the number of replicas on each
    /// member.
    fn settle(&mut self, lost: &[u64]) -> Vec<usize> {
        let lost = ids(lost);
        while let Some(command) = Planner::new(&self.state, &lost, &lost).moves().into_iter().next()
        {
            assert!(self.at.0 < 10_000, "the moves have no end");
            let PlaceCommand::Move { group, moves, .. } = command else { panic!("{command:?}") };
            self.run(command).expect("placed");
            self.report(group, moves + 1, 0, Stage::Cleared);
            for (member, at) in self.of(group).left {
                self.run(PlaceCommand::Forgotten { group, member, at }).expect("placed");
            }
        }
        assert_eq!(
            ClusterState::load(&self.tree).expect("no disk").catalogue,
            self.state.catalogue
        );
        let on =
            |id| self.state.catalogue.placements().filter(|(_, it)| it.homes.contains(id)).count();
        self.state.members.keys().map(on).collect()
    }
}

#[test]
fn copies_are_even_leave_who_is_lost_or_drained_and_come_back() {
    let mut root = Root::new(5, 20, 3);
    assert_eq!(root.settle(&[]), [12; 5]);
    assert_eq!(root.settle(&[2]), [15, 0, 15, 15, 15]);
    root.mark(5, "", true, false);
    assert_eq!(root.settle(&[2]), [20, 0, 20, 20, 0]);
    assert_eq!(root.settle(&[1, 2]), [20, 0, 20, 20, 0], "nobody can take over");
    root.mark(5, "", false, true);
    assert_eq!(root.settle(&[]), [15, 15, 15, 15, 0], "who is full gets none");
    root.mark(5, "", false, false);
    assert_eq!(root.settle(&[]), [12; 5]);
}

#[test]
fn zones_count_for_more_than_balance() {
    let mut root = Root::new(5, 20, 3);
    for (member, zone) in (1..).zip(["a", "a", "b", "b", "c"]) {
        root.mark(member, zone, false, false);
    }
    assert_eq!(root.settle(&[]), [10, 10, 10, 10, 20]);
}

#[test]
fn wishes_are_followed_as_far_as_they_can_be() {
    let mut root = Root::new(5, 1, 3);
    let want = |copies, pins: &[u64]| PlaceCommand::Want { group: G, copies, pins: ids(pins) };
    assert_eq!(root.run(want(6, &[])), Err(Error::BadReplicaCount));
    assert_eq!(root.run(want(2, &[1])), Err(Error::BadReplicaCount));
    assert_eq!(root.run(want(1, &[9])), Err(Error::MemberNotFound));
    assert_eq!(root.create("k0", 3, &[]), Ok(()), "asked twice");
    assert_eq!(root.create("k0", 1, &[]), Err(Error::GroupExists));
    assert_eq!(root.create("few", 3, &[1, 2, 3, 4]), Err(Error::BadReplicaCount));
    root.run(want(5, &[])).expect("possible");
    assert_eq!(root.settle(&[]), [1; 5]);
    root.run(want(3, &[1, 2, 3])).expect("possible");
    assert_eq!(root.settle(&[]), [1, 1, 1, 0, 0]);
    assert_eq!(root.settle(&[1, 4]), [0, 1, 1, 0, 1]);
    assert_eq!(root.settle(&[]), [1, 1, 1, 0, 0]);
}

#[test]
fn stale_commands_remove_no_replica() {
    let mut root = Root::new(2, 0, 1);
    root.create("k", 1, &[2]).expect("made");
    let to = |moves, id| PlaceCommand::Move {
        group: G,
        moves,
        target: ids(&[id]),
        reason: Reason::Pinned,
    };
    root.run(to(0, 2)).expect("placed");
    root.report(G, 1, 5, Stage::Taken);
    let before = root.of(G);
    root.report(G, 1, 4, Stage::Taken);
    root.report(G, 1, 4, Stage::Cleared);
    root.report(G, 0, 5, Stage::Cleared);
    root.run(to(0, 1)).expect("placed");
    assert_eq!((root.of(G), &before.holders), (before.clone(), &ids(&[1, 2])));
    root.report(G, 1, 5, Stage::Cleared);
    root.run(PlaceCommand::Forgotten { group: G, member: NodeId(1), at: LogIndex(1) })
        .expect("placed");
    root.run(to(1, 1)).expect("placed");
    assert_eq!(root.of(G).holders, ids(&[2]), "not back before it has forgotten");
}

#[test]
fn a_copy_stays_if_its_successor_is_lost_on_the_way() {
    let mut root = Root::new(3, 0, 2);
    root.create("k", 2, &[3]).expect("made");
    root.mark(1, "", true, false);
    let (target, reason) = (ids(&[2, 3]), Reason::Drained);
    root.run(PlaceCommand::Move { group: G, moves: 0, target, reason }).expect("placed");
    assert_eq!(root.settle(&[3]), [1, 1, 0]);
}

#[test]
fn a_heavy_group_gets_a_member_for_itself() {
    let mut root = Root::new(3, 9, 1);
    for (weight, copies) in [(20, [1, 4, 4]), (0, [3, 3, 3])] {
        root.run(PlaceCommand::Weigh { group: G, weight }).expect("placed");
        let mut has = root.settle(&[]);
        has.sort_unstable();
        assert_eq!(has, copies);
    }
}

#[test]
fn first_homes_are_the_same_whether_or_not_weights_were_heard_of() {
    let homes = |weight| {
        let mut root = Root::new(3, 3, 1);
        root.run(PlaceCommand::Weigh { group: G, weight }).expect("placed");
        ["a", "b", "c"].iter().for_each(|name| root.create(name, 1, &[]).expect("made"));
        [5, 6, 7].map(|group| root.of(GroupId(group)).homes)
    };
    assert_eq!(homes(20), homes(0));
}

#[test]
fn a_removed_members_only_replica_moves_to_a_drained_member_if_there_is_no_other() {
    let mut root = Root::new(2, 0, 1);
    root.mark(2, "", true, false);
    root.create("k", 1, &[]).expect("member 1 is eligible");
    assert_eq!(root.settle(&[]), [1, 0]);
    root.state.members.remove(&NodeId(1));
    assert_eq!(root.settle(&[]), [1]);
}

#[test]
fn a_move_to_a_drained_member_is_not_undone_while_the_former_host_is_unreachable() {
    let mut root = Root::new(4, 0, 3);
    root.create("k", 3, &[1]).expect("members 2 to 4 are eligible");
    let move_to = |moves, target: &[u64]| PlaceCommand::Move {
        group: G,
        moves,
        target: ids(target),
        reason: Reason::Drained,
    };
    root.run(move_to(0, &[1, 2, 3])).expect("placed");
    root.mark(1, "", true, false);
    let plan = |down: &[u64]| Planner::new(&root.state, &ids(down), &ids(&[])).moves();
    assert_eq!(plan(&[]), [move_to(1, &[2, 3, 4])]);
    assert_eq!(plan(&[4]), []);
}

#[test]
fn a_move_to_a_drained_member_is_not_cancelled_once_it_has_arrived() {
    for version in [ClusterVersion::V5, ClusterVersion::V6] {
        let mut root = Root::new(3, 0, 3);
        root.state.version = version;
        root.create("k", 3, &[3]).expect("members 1 and 2 are a quorum");
        let plan = |root: &Root| Planner::new(&root.state, &ids(&[]), &ids(&[])).moves().pop();
        root.run(plan(&root).expect("a replica is missing")).expect("placed");

        root.mark(3, "", true, false);
        let cancellation = plan(&root);
        assert_eq!(cancellation.is_some(), version == ClusterVersion::V6);

        root.report(G, 1, 0, Stage::Arrived);
        cancellation.map(|it| root.run(it)).transpose().expect("placed");
        assert_eq!(root.of(G).target, ids(&[1, 2, 3]));
    }
}

#[test]
fn a_member_that_regains_a_replica_starts_it_empty() {
    let mut root = Root::new(3, 0, 2);
    root.create("k", 2, &[3]).expect("made");
    let starts_empty = |root: &Root| {
        [1, 2, 3].map(|id| GroupMeta::born(&root.state.catalogue.groups[&G], NodeId(id)).is_empty())
    };
    assert_eq!(starts_empty(&root), [false, false, true]);
    for (pins, replicas) in [([2, 3], [0, 1, 1]), ([1, 2], [1, 1, 0])] {
        root.run(PlaceCommand::Want { group: G, copies: 2, pins: ids(&pins) }).expect("possible");
        assert_eq!(root.settle(&[]), replicas);
    }
    // Member 1 has deleted its log. If it started from the group's initial state again, it would
    // vote in the initial configuration without the entries that it has acknowledged.
    assert_eq!(starts_empty(&root), [true, false, true]);
}

#[test]
fn at_most_sixteen_groups_move_at_a_time() {
    let mut root = Root::new(3, 60, 1);
    root.mark(1, "", true, false);
    let plan = |root: &Root| Planner::new(&root.state, &ids(&[]), &ids(&[])).moves();
    let started = plan(&root);
    assert_eq!(started.len(), 16);
    let PlaceCommand::Move { group, moves, .. } = started[0] else { panic!("{started:?}") };
    for command in started {
        root.run(command).expect("placed");
    }
    assert_eq!(plan(&root), []);
    root.report(group, moves + 1, 0, Stage::Cleared);
    assert_eq!(plan(&root).len(), 1);
}
