//! Tests of one replica whose storage is damaged, or that is evicted from memory.

use crate::log::tests::entry;
use crate::types::message::SnapshotMeta;
use crate::types::{ConfState, GroupId, HardState, LogIndex, Message, MessageBody, NodeId, Term};
use crate::{Boot, Config, Damage, Effect, Effects, Input, Replica, Role};
use bytes::Bytes;

const GROUP: GroupId = GroupId(1);
const LEADER: NodeId = NodeId(2);
const TERM: Term = Term(2);

fn config() -> Config {
    Config::new(NodeId(1), GROUP, 1, |_| Bytes::new())
}

fn conf() -> ConfState {
    ConfState::of_voters(vec![NodeId(1), LEADER, NodeId(3)])
}

/// Returns a replica that has voted for `LEADER` and follows it. Its log has the entries 1 to
/// `last`, all of term 1, and those up to `applied` are committed and applied.
fn follower(applied: u64, last: u64) -> Replica {
    let boot = Boot {
        hard: HardState { term: TERM, vote: LEADER, commit: LogIndex(applied) },
        conf: conf(),
        applied: LogIndex(applied),
        last: LogIndex(last),
        terms: vec![(LogIndex(1), Term(1))],
        tail: (1..=last).map(|index| entry(index, 1)).collect(),
        ..Boot::default()
    };
    let mut replica = Replica::new(config(), boot);
    receive(&mut replica, LEADER, MessageBody::Heartbeat { commit: LogIndex(applied), context: 0 });
    replica
}

/// Returns the same replica as `follower`, after it has taken over in the next term.
fn leader(applied: u64, last: u64) -> Replica {
    let mut replica = follower(applied, last);
    receive(&mut replica, LEADER, MessageBody::TimeoutNow);
    for voter in conf().voters {
        receive_in(TERM.next(), &mut replica, voter, MessageBody::VoteReply { granted: true });
    }
    assert_eq!(replica.status().role, Role::Leader);
    replica
}

/// Delivers a message of term `TERM`, and returns the replies.
fn receive(replica: &mut Replica, from: NodeId, body: MessageBody) -> Vec<MessageBody> {
    receive_in(TERM, replica, from, body)
}

fn receive_in(
    term: Term,
    replica: &mut Replica,
    from: NodeId,
    body: MessageBody,
) -> Vec<MessageBody> {
    let message = Message { group: GROUP, from, to: replica.id(), term, body };
    let mut fx = Effects::new();
    replica.step(Input::Message(message), &mut fx);
    let reply = |effect| match effect {
        Effect::Send(message) | Effect::SendOncePersisted(message) => Some(message.body),
        _ => None,
    };
    fx.drain().filter_map(reply).collect()
}

/// Delivers an empty append after entry `prev`, and returns whether `prev` is acknowledged.
fn acknowledges(replica: &mut Replica, prev: u64, commit: u64) -> bool {
    let (prev_index, commit) = (LogIndex(prev), LogIndex(commit));
    let append = MessageBody::Append { prev_index, prev_term: Term(1), commit, entries: vec![] };
    let replies = receive(replica, LEADER, append);
    let is_acknowledged = replies == [MessageBody::AppendReply { index: prev_index, reject: None }];
    assert!(is_acknowledged || replies.is_empty(), "{replies:?}");
    is_acknowledged
}

fn damage(replica: &mut Replica, index: u64) {
    let damage = Damage { index: LogIndex(index), term: Term(1), was_synced: true };
    assert!(replica.mark_damaged(damage));
}

#[test]
fn a_damaged_entry_is_not_acknowledged_until_it_is_repaired() {
    let mut replica = follower(1, 4);
    damage(&mut replica, 3);
    assert_eq!([2, 3, 4].map(|prev| acknowledges(&mut replica, prev, 1)), [true, false, false]);
    assert_eq!(replica.mark_repaired(&[(LogIndex(3), Term(1))], &mut Effects::new()), 1);
    assert!(acknowledges(&mut replica, 4, 1));
}

#[test]
fn a_damaged_entry_that_is_committed_does_not_hold_back_acknowledgements() {
    let mut replica = follower(1, 4);
    damage(&mut replica, 3);
    assert!(acknowledges(&mut replica, 4, 3));
    assert_eq!(replica.handed_out(), LogIndex(2), "the damaged entry is not applied");
}

#[test]
fn a_leader_steps_down_if_an_uncommitted_entry_stays_damaged() {
    let role_after_damage_at = |index| {
        let mut replica = leader(2, 3);
        damage(&mut replica, index);
        for _ in 0..2 * config().election_ticks {
            replica.step(Input::Tick, &mut Effects::new());
            receive_in(
                TERM.next(),
                &mut replica,
                LEADER,
                MessageBody::HeartbeatReply { context: 0 },
            );
        }
        replica.status().role
    };
    assert_eq!(role_after_damage_at(2), Role::Leader, "a committed entry blocks nothing");
    assert_eq!(role_after_damage_at(3), Role::Follower);
}

#[test]
fn a_snapshot_that_replaces_damaged_state_keeps_the_entries_after_it() {
    // The snapshot is either at this replica's commit index or ahead of it.
    for index in [2, 3].map(LogIndex) {
        let (mut replica, mut fx) = (follower(2, 5), Effects::new());
        assert!(acknowledges(&mut replica, 5, 2));
        let meta = SnapshotMeta { index, term: Term(1), conf: conf() };
        assert!(replica.restore_from(NodeId(3), meta.clone(), &mut fx));
        replica.step(Input::SnapshotInstalled { meta }, &mut fx);
        assert_eq!((replica.applied(), replica.commit()), (index, index));
        assert_eq!(replica.last(), LogIndex(5));
        assert!(!fx.iter().any(|effect| matches!(effect, Effect::LogStart { .. })), "{fx:?}");
    }
}

#[test]
fn an_evicted_follower_keeps_its_state_and_does_not_vote_twice() {
    let replica = follower(3, 3);
    let evicted = replica.evict(&mut Vec::new().into()).expect("the replica is idle");
    let mut loaded = Replica::load(config(), &evicted);
    assert_eq!(loaded.status(), replica.status());
    let vote = MessageBody::Vote { last_index: LogIndex(3), last_term: Term(1), forced: true };
    let replies = receive(&mut loaded, NodeId(3), vote);
    assert_eq!(replies.first(), Some(&MessageBody::VoteReply { granted: false }));
}

#[test]
fn a_follower_with_work_in_progress_is_neither_quiet_nor_evicted() {
    let idle_state = |replica: &Replica| {
        (replica.is_quiet(|_| true), replica.evict(&mut Vec::new().into()).is_some())
    };
    let after = |change: fn(&mut Replica, &mut Effects)| {
        let mut replica = follower(3, 3);
        change(&mut replica, &mut Effects::new());
        idle_state(&replica)
    };
    const BUSY: (bool, bool) = (false, false);
    assert_eq!(idle_state(&follower(3, 3)), (true, true));
    assert_eq!(idle_state(&follower(2, 3)), BUSY, "an entry is not committed");
    assert_eq!(after(|it, _| damage(it, 2)), BUSY, "an entry is damaged");
    assert_eq!(after(|it, fx| it.set_suspended(true, fx)), BUSY, "the state is damaged");
    assert_eq!(after(|it, fx| it.step(Input::ReadIndex { context: 1 }, fx)), BUSY, "a read waits");
    assert_eq!(after(|it, fx| it.step(Input::Campaign, fx)), BUSY, "it campaigns");
}
