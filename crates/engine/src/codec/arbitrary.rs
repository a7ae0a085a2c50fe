//! Strategies for property tests of the encodings.

use crate::types::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, GroupId, Incarnation, LogIndex,
    Member, Message, MessageBody, NodeId, Term,
};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_raft::types::message::{RejectHint, SnapshotMeta};
use quorate_raft::types::variants::Numbered;

pub fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

/// Generates numbers of every varint length.
pub fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0_u32..64).prop_map(|(n, shift)| n >> shift)
}

pub fn node() -> impl Strategy<Value = NodeId> {
    prop_oneof![(0_u64..6).prop_map(NodeId), any::<u64>().prop_map(NodeId)]
}

fn nodes() -> impl Strategy<Value = Vec<NodeId>> {
    vec(node(), 0..6).prop_map(|ids| ConfState::of_voters(ids).voters)
}

fn term() -> impl Strategy<Value = Term> {
    number().prop_map(Term)
}

fn index() -> impl Strategy<Value = LogIndex> {
    number().prop_map(LogIndex)
}

pub fn conf_state() -> impl Strategy<Value = ConfState> {
    (nodes(), nodes(), nodes(), nodes(), any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    )
}

pub fn snapshot_meta() -> impl Strategy<Value = SnapshotMeta> {
    (index(), term(), conf_state()).prop_map(|(index, term, conf)| SnapshotMeta {
        index,
        term,
        conf,
    })
}

pub fn entry() -> impl Strategy<Value = Entry> {
    let kind = select(EntryKind::ALL);
    (term(), index(), kind, bytes()).prop_map(|(term, index, kind, data)| Entry {
        term,
        index,
        kind,
        data,
    })
}

fn body() -> impl Strategy<Value = MessageBody> {
    let flag = any::<bool>;
    prop_oneof![
        (index(), term())
            .prop_map(|(last_index, last_term)| MessageBody::PreVote { last_index, last_term }),
        flag().prop_map(|granted| MessageBody::PreVoteReply { granted }),
        (index(), term(), flag()).prop_map(|(last_index, last_term, forced)| MessageBody::Vote {
            last_index,
            last_term,
            forced
        }),
        flag().prop_map(|granted| MessageBody::VoteReply { granted }),
        (index(), term(), index(), vec(entry(), 0..5)).prop_map(
            |(prev_index, prev_term, commit, entries)| MessageBody::Append {
                prev_index,
                prev_term,
                commit,
                entries
            }
        ),
        (index(), proptest::option::of((index(), term()))).prop_map(|(index, hint)| {
            let reject = hint.map(|(index, term)| RejectHint { index, term });
            MessageBody::AppendReply { index, reject }
        }),
        (index(), number())
            .prop_map(|(commit, context)| MessageBody::Heartbeat { commit, context }),
        number().prop_map(|context| MessageBody::HeartbeatReply { context }),
        snapshot_meta().prop_map(|meta| MessageBody::Snapshot { meta }),
        index().prop_map(|index| MessageBody::SnapshotRefused { index }),
        Just(MessageBody::TimeoutNow),
        (index(), term()).prop_map(|(index, term)| MessageBody::Committed { index, term }),
        index().prop_map(|last| MessageBody::Forgotten { last }),
        vec(bytes(), 0..4).prop_map(|data| MessageBody::Propose { data }),
        number().prop_map(|context| MessageBody::ReadIndex { context }),
        (number(), index())
            .prop_map(|(context, index)| MessageBody::ReadIndexReply { context, index }),
    ]
}

pub fn message() -> impl Strategy<Value = Message> {
    (number(), node(), node(), term(), body()).prop_map(|(group, from, to, term, body)| Message {
        group: GroupId(group),
        from,
        to,
        term,
        body,
    })
}

pub fn member() -> impl Strategy<Value = Member> {
    (
        node(),
        ".{0,8}",
        vec(".{0,12}", 0..3),
        vec(".{0,12}", 0..3),
        any::<bool>(),
        proptest::option::of(any::<u64>()),
    )
        .prop_map(|(id, name, peer_urls, client_urls, is_learner, incarnation)| Member {
            id,
            name,
            peer_urls,
            client_urls,
            is_learner,
            incarnation: incarnation.map(Incarnation),
        })
}

pub fn conf_change() -> impl Strategy<Value = ConfChange> {
    let kind = select(ConfChangeKind::ALL);
    (vec((kind, node()), 0..4), any::<bool>(), any::<bool>(), bytes()).prop_map(
        |(changes, joint, auto_leave, context)| ConfChange { changes, joint, auto_leave, context },
    )
}
