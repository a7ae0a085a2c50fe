//! Strategies for property tests of the encodings.

use super::encoding::{Encoding, Nested};
pub(crate) use super::encoding::{any_bytes as bytes, any_number as number};
use crate::types::{
    ConfChange, ConfChangeKind, ConfState, Entry, GroupId, Member, Message, MessageBody, NodeId,
    Term,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_raft::types::message::SnapshotMeta;
use quorate_raft::types::variants::Numbered;

pub fn node() -> impl Strategy<Value = NodeId> {
    prop_oneof![(0_u64..6).prop_map(NodeId), any::<u64>().prop_map(NodeId)]
}

fn nodes() -> impl Strategy<Value = Vec<NodeId>> {
    vec(node(), 0..6).prop_map(|ids| ConfState::of_voters(ids).voters)
}

fn term() -> impl Strategy<Value = Term> {
    number().prop_map(Term)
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
    <Nested as Encoding<SnapshotMeta>>::arbitrary()
}

pub fn entry() -> impl Strategy<Value = Entry> {
    <Nested as Encoding<Entry>>::arbitrary()
}

fn body() -> impl Strategy<Value = MessageBody> {
    <Nested as Encoding<MessageBody>>::arbitrary()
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
    <Nested as Encoding<Member>>::arbitrary()
}

pub fn conf_change() -> impl Strategy<Value = ConfChange> {
    let kind = select(ConfChangeKind::ALL);
    (vec((kind, node()), 0..4), any::<bool>(), any::<bool>(), bytes()).prop_map(
        |(changes, joint, auto_leave, context)| ConfChange { changes, joint, auto_leave, context },
    )
}
