//! Membership changes, and their encoding as the context of the root group's configuration changes.
//!
//! A change of several members at once goes through a joint configuration (Raft thesis, section
//! 4.3). One log entry enters that configuration, and a second one leaves it. In between, decisions
//! need a quorum of both the old and the new voters. Additions and promotions take effect with the
//! first entry. A removed member stays until the second entry, because its vote is still needed.

use crate::codec::member::{decode_member, encode_member};
use crate::codec::reader::Reader;
use crate::codec::varint::{put_bool, put_varint};
use crate::types::{ConfChange, ConfChangeKind, Member, NodeId, RequestId};
use bytes::{Bytes, BytesMut};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of members in one joint change. It is enough for the changes that an operator
/// makes by hand.
pub const JOINT_CHANGES_MAX: usize = 32;

/// A membership change, carried in the context of a configuration change of the root group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootChange {
    /// Adds a voter or a learner.
    Add(Member),
    /// Removes a member.
    Remove(NodeId),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Makes a voter a learner. It is valid only as part of a joint change.
    Demote(NodeId),
    /// Replaces a member's peer URLs.
    UpdatePeerUrls {
        /// The member to update.
        id: NodeId,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Makes several changes at once, through a joint configuration.
    Joint {
        /// The changes, each for a different member.
        changes: Vec<RootChange>,
        /// Whether to leave the joint configuration automatically, without `LeaveJoint`.
        auto_leave: bool,
    },
    /// Leaves a joint configuration that was entered without `auto_leave`.
    LeaveJoint,
    /// The first of the two steps of a removal. It only marks the members to remove as departing.
    /// Once they have left all non-root groups, the leader proposes the second step, which is the
    /// wrapped change.
    Depart(Box<RootChange>),
}

impl RootChange {
    /// Returns the affected member, or `NodeId::NONE` if the change affects none or several.
    pub fn id(&self) -> NodeId {
        match self {
            RootChange::Add(member) => member.id,
            RootChange::Remove(id) | RootChange::Promote(id) | RootChange::Demote(id) => *id,
            RootChange::UpdatePeerUrls { id, .. } => *id,
            RootChange::Depart(change) => change.id(),
            RootChange::Joint { .. } | RootChange::LeaveJoint => NodeId::NONE,
        }
    }

    /// Returns the members that the change removes.
    pub fn removes(&self) -> BTreeSet<NodeId> {
        match self {
            RootChange::Remove(id) => BTreeSet::from([*id]),
            RootChange::Joint { changes, .. } => {
                changes.iter().flat_map(RootChange::removes).collect()
            }
            RootChange::Depart(change) => change.removes(),
            _ => BTreeSet::new(),
        }
    }

    /// Builds the Raft configuration change that carries this change. `root` is the current
    /// membership.
    pub fn conf_change(
        &self,
        request: RequestId,
        root: &impl AsRef<BTreeMap<NodeId, Member>>,
    ) -> ConfChange {
        let (joint, auto_leave) = match self {
            RootChange::Joint { auto_leave, .. } => (true, *auto_leave),
            _ => (false, false),
        };
        let changes = self.steps(root);
        ConfChange { changes, joint, auto_leave, context: encode_context(request, self) }
    }

    /// Returns the changes to Raft's configuration that this change implies.
    pub(super) fn steps(
        &self,
        root: &impl AsRef<BTreeMap<NodeId, Member>>,
    ) -> Vec<(ConfChangeKind, NodeId)> {
        let current_role = |id: &NodeId| match root.as_ref().get(id) {
            Some(member) if member.is_learner => (ConfChangeKind::AddLearner, *id),
            _ => (ConfChangeKind::AddVoter, *id),
        };

        match self {
            RootChange::Add(member) if member.is_learner => {
                vec![(ConfChangeKind::AddLearner, member.id)]
            }
            RootChange::Add(member) => vec![(ConfChangeKind::AddVoter, member.id)],
            RootChange::Promote(id) => vec![(ConfChangeKind::AddVoter, *id)],
            RootChange::Demote(id) => vec![(ConfChangeKind::AddLearner, *id)],
            RootChange::Remove(id) => vec![(ConfChangeKind::Remove, *id)],
            // `UpdatePeerUrls` and `Depart` must not alter Raft's configuration. Each therefore
            // returns a no-op, which gives a member the role (voter or learner) that it already
            // has.
            RootChange::UpdatePeerUrls { id, .. } => vec![current_role(id)],
            RootChange::Depart(change) => {
                change.removes().first().map(current_role).into_iter().collect()
            }
            RootChange::Joint { changes, .. } => {
                changes.iter().flat_map(|change| change.steps(root)).collect()
            }
            RootChange::LeaveJoint => Vec::new(),
        }
    }
}

/// Encodes the context of a configuration change: the ID of the request that waits for the result,
/// and the membership change.
pub fn encode_context(request: RequestId, change: &RootChange) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, request.origin);
    put_varint(&mut out, request.seq);
    encode_change(change, &mut out);
    out.freeze()
}

/// Decodes what `encode_context` wrote. Returns `None` if the bytes are invalid.
pub fn decode_context(bytes: &Bytes) -> Option<(RequestId, RootChange)> {
    let mut reader = Reader::new(bytes);
    let request = RequestId {
        origin: reader.varint("request origin").ok()?,
        seq: reader.varint("request number").ok()?,
    };
    let change = decode_change(&mut reader, 0)?;
    Some((request, change))
}

/// Appends a change that consists only of a tag and a member ID.
pub fn put_tagged(out: &mut BytesMut, tag: u64, id: NodeId) {
    put_varint(out, tag);
    put_varint(out, id.0);
}

fn encode_change(change: &RootChange, out: &mut BytesMut) {
    match change {
        RootChange::Add(member) => {
            put_varint(out, 1);
            encode_member(member, out);
        }
        RootChange::Remove(id) => put_tagged(out, 2, *id),
        RootChange::Promote(id) => put_tagged(out, 3, *id),
        RootChange::UpdatePeerUrls { id, peer_urls } => {
            put_varint(out, 4);
            // Reuse the member encoding for the ID and URLs, and leave its other fields empty.
            let row = Member { id: *id, peer_urls: peer_urls.clone(), ..Member::default() };
            encode_member(&row, out);
        }
        RootChange::Demote(id) => put_tagged(out, 5, *id),
        RootChange::Joint { changes, auto_leave } => {
            put_varint(out, 6);
            put_bool(out, *auto_leave);
            put_varint(out, changes.len() as u64);
            changes.iter().for_each(|change| encode_change(change, out));
        }
        RootChange::LeaveJoint => put_varint(out, 7),
        RootChange::Depart(change) => {
            put_varint(out, 8);
            encode_change(change, out);
        }
    }
}

/// Maximum nesting depth of changes: a `Depart` may contain a `Joint`, which contains changes of
/// single members.
const DEPTH_MAX: usize = 2;

fn decode_change(reader: &mut Reader, depth: usize) -> Option<RootChange> {
    if depth > DEPTH_MAX {
        return None;
    }
    Some(match reader.varint("change").ok()? {
        1 => RootChange::Add(decode_member(reader).ok()?),
        2 => RootChange::Remove(NodeId(reader.varint("member id").ok()?)),
        3 => RootChange::Promote(NodeId(reader.varint("member id").ok()?)),
        4 => {
            let row = decode_member(reader).ok()?;
            RootChange::UpdatePeerUrls { id: row.id, peer_urls: row.peer_urls }
        }
        5 => RootChange::Demote(NodeId(reader.varint("member id").ok()?)),
        6 => {
            let auto_leave = reader.bool("auto-leave flag").ok()?;
            let count = reader.varint("number of changes").ok()? as usize;
            if count > JOINT_CHANGES_MAX {
                return None;
            }
            let changes =
                (0..count).map(|_| decode_change(reader, depth + 1)).collect::<Option<_>>()?;
            RootChange::Joint { changes, auto_leave }
        }
        7 => RootChange::LeaveJoint,
        8 => RootChange::Depart(Box::new(decode_change(reader, depth + 1)?)),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_survives_the_log() {
        let id = RequestId { origin: 7, seq: 9 };
        let add = RootChange::Add(Member { id: NodeId(5), ..Member::default() });
        let joint = RootChange::Joint {
            changes: vec![
                add.clone(),
                RootChange::Remove(NodeId(3)),
                RootChange::Demote(NodeId(4)),
            ],
            auto_leave: true,
        };
        assert_eq!(joint.removes(), BTreeSet::from([NodeId(3)]));
        let depart = RootChange::Depart(Box::new(joint.clone()));
        for change in [add, joint, depart, RootChange::LeaveJoint, RootChange::Promote(NodeId(1))] {
            assert_eq!(decode_context(&encode_context(id, &change)), Some((id, change)));
        }
        let mut deep = RootChange::LeaveJoint;
        for _ in 0..4 {
            deep = RootChange::Depart(Box::new(deep));
        }
        assert_eq!(decode_context(&encode_context(id, &deep)), None, "no stack is spent on it");
    }
}
