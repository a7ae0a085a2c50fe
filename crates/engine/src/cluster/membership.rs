//! Member and cluster IDs as etcd computes them, and the checks that a leader runs before proposing
//! a membership change. The checks at apply time are in `cluster::state`.

use super::change::{JOINT_CHANGES_MAX, RootChange, put_tagged};
use super::state::ClusterState;
use crate::codec::member::{decode_member, encode_member};
use crate::codec::reader::Reader;
use crate::codec::varint::{put_bool, put_bytes, put_strings, put_varint};
use crate::types::{ClusterId, Error, Member, NodeId};
use bytes::{Bytes, BytesMut};
use sha1::{Digest, Sha1};
use std::collections::BTreeSet;

/// A requested change of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a member. As in etcd, the member's ID is a hash of `peer_urls` and `unix_seconds`.
    Add {
        /// The URLs at which the other members reach the new member.
        peer_urls: Vec<String>,
        /// Whether the member joins as a learner.
        learner: bool,
        /// The time of the request, in seconds since the Unix epoch. It is hashed into the new
        /// member's ID.
        unix_seconds: u64,
    },
    /// Removes a member. Its ID can never be used again.
    Remove {
        /// The member to remove.
        id: NodeId,
    },
    /// Turns a learner into a voter.
    Promote {
        /// The learner to promote.
        id: NodeId,
    },
    /// Replaces a member's peer URLs.
    UpdatePeerUrls {
        /// The member to update.
        id: NodeId,
        /// The new URLs.
        peer_urls: Vec<String>,
    },
    /// Turns a voter into a learner. Valid only as part of a joint change.
    Demote {
        /// The voter to demote.
        id: NodeId,
    },
    /// Changes several members at once through joint consensus. Without `auto_leave`, the joint
    /// configuration stays in effect until `LeaveJoint`.
    Joint {
        /// The changes that take effect together.
        changes: Vec<MembershipChange>,
        /// Whether the leader ends the joint configuration by itself.
        auto_leave: bool,
    },
    /// Ends a joint configuration.
    LeaveJoint,
}

/// Computes a member ID as etcd does: the first 8 bytes of the SHA-1 of the sorted peer URLs, the
/// cluster token and, if given, `unix_seconds` in decimal. A member that is added to a running
/// cluster uses an empty token and the time of its addition.
pub fn member_id(peer_urls: &[String], token: &str, unix_seconds: Option<u64>) -> NodeId {
    let mut urls: Vec<&String> = peer_urls.iter().collect();
    urls.sort();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(token.as_bytes());
    if let Some(seconds) = unix_seconds {
        hash.update(seconds.to_string().as_bytes());
    }
    NodeId(first_u64(&hash.finalize()))
}

/// Computes a cluster ID as etcd does: the first 8 bytes of the SHA-1 of the initial members' IDs
/// in ascending order.
pub fn cluster_id(members: impl IntoIterator<Item = NodeId>) -> ClusterId {
    let ids: BTreeSet<NodeId> = members.into_iter().collect();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.0.to_be_bytes());
    }
    ClusterId(first_u64(&hash.finalize()))
}

fn first_u64(digest: &[u8]) -> u64 {
    let prefix: [u8; 8] = digest[..8].try_into().expect("SHA-1 has 20 bytes");
    u64::from_be_bytes(prefix)
}

/// The leader's view of the cluster's health, for validating membership changes.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// Whether to refuse changes that endanger the quorum (`CoreConfig::strict_reconfig`).
    pub strict: bool,
    /// Maximum number of learners.
    pub learners_max: usize,
    /// Members that have been connected for at least `CoreConfig::healthy_ms`, including the
    /// leader.
    pub connected: BTreeSet<NodeId>,
    /// Members that are currently connected, including the leader. Neither set has a member that does not
    /// count towards the quorum.
    pub up: BTreeSet<NodeId>,
    /// The match index of each member other than the leader.
    pub matched: Vec<(NodeId, u64)>,
    /// The last index of the leader's log.
    pub leader_matched: u64,
}

/// Validates a membership change on the leader and converts it to a `RootChange`. The checks run in
/// etcd's order, because clients see the first failure.
pub fn check_change(
    root: &ClusterState,
    change: MembershipChange,
    health: &Health,
) -> Result<RootChange, Error> {
    let change = match change {
        MembershipChange::Add { mut peer_urls, learner, unix_seconds } => {
            check_urls(&peer_urls)?;
            peer_urls.sort();
            let id = member_id(&peer_urls, "", Some(unix_seconds));
            let member = Member { id, peer_urls, is_learner: learner, ..Member::default() };
            if health.strict {
                if !learner {
                    check_add_voter(root)?;
                }
                check_connected(root, health)?;
            }

            let change = RootChange::Add(member);
            root.check(&change)?;
            check_learners(root, &change, health.learners_max)?;
            change
        }
        MembershipChange::Remove { id } => {
            if health.strict {
                check_remove(root, id, health)?;
            }
            RootChange::Remove(id)
        }
        MembershipChange::Promote { id } => {
            let member = root.members.get(&id).ok_or(Error::MemberNotFound)?;
            check_in_sync(member, health)?;
            if health.strict {
                check_promote(root)?;
            }
            RootChange::Promote(id)
        }
        MembershipChange::UpdatePeerUrls { id, peer_urls } => {
            if !root.members.contains_key(&id) {
                return Err(Error::MemberNotFound);
            }
            check_urls(&peer_urls)?;
            RootChange::UpdatePeerUrls { id, peer_urls }
        }
        MembershipChange::Demote { id } => RootChange::Demote(id),
        MembershipChange::Joint { changes, auto_leave } => {
            if changes.len() > JOINT_CHANGES_MAX {
                return Err(Error::TooManyRequests);
            }
            // The state has one unfinished change, which this one would replace.
            if root.departing.is_some() {
                return Err(Error::Unhealthy);
            }

            let plain = |change| match change {
                MembershipChange::Joint { .. } | MembershipChange::LeaveJoint => {
                    Err(Error::MemberNotFound)
                }
                // Removals and demotions are validated below, as part of the whole change.
                MembershipChange::Remove { id } => Ok(RootChange::Remove(id)),
                MembershipChange::Demote { id } => Ok(RootChange::Demote(id)),
                // Check each step without the quorum checks (`strict: false`). Those run below on
                // the whole joint change, because a safe replacement of a member may contain a step
                // that is unsafe on its own.
                other => check_change(root, other, &Health { strict: false, ..health.clone() }),
            };
            let changes = changes.into_iter().map(plain).collect::<Result<Vec<_>, _>>()?;
            let change = RootChange::Joint { changes, auto_leave };

            root.check(&change)?;
            if health.strict {
                check_joint(root, &change, health)?;
            }
            change
        }
        MembershipChange::LeaveJoint => RootChange::LeaveJoint,
    };

    // Among other things, this rejects a demotion outside a joint change.
    root.check(&change)?;
    Ok(change)
}

fn check_urls(urls: &[String]) -> Result<(), Error> {
    let fine = |url: &String| {
        let rest = url.split_once("://");
        rest.is_some_and(|(scheme, host)| {
            matches!(scheme, "http" | "https" | "unix" | "unixs") && !host.is_empty()
        })
    };
    if urls.is_empty() || !urls.iter().all(fine) {
        return Err(Error::BadMemberUrls);
    }
    Ok(())
}

fn is_started(member: &Member) -> bool {
    member.incarnation.is_some()
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn check_add_voter(root: &ClusterState) -> Result<(), Error> {
    let voters = root.voters().count();
    let started = root.voters().filter(|member| is_started(member)).count();
    // Always allow a one-member cluster to add a second voter. A quorum of two needs both, and the
    // new member cannot have started yet, so the check below would always fail.
    if started == 1 && voters == 1 {
        return Ok(());
    }
    if started < quorum(voters + 1) { Err(Error::NotEnoughStarted) } else { Ok(()) }
}

/// Enforces the configured limit on learners, which cost the leader as much as voters but add no
/// fault tolerance.
pub(crate) fn check_learners(
    root: &ClusterState,
    change: &RootChange,
    learners_max: usize,
) -> Result<(), Error> {
    let RootChange::Add(member) = change else { return Ok(()) };
    let learners = root.members.values().filter(|member| member.is_learner).count();
    if member.is_learner && learners >= learners_max {
        return Err(Error::TooManyLearners);
    }
    Ok(())
}

fn check_connected(root: &ClusterState, health: &Health) -> Result<(), Error> {
    let connected = root.voters().filter(|m| health.connected.contains(&m.id)).count();
    let voters = root.voters().count();
    // The connected voters must form a quorum of the cluster after one voter is added. The `min` is
    // for growing from one voter to two, where the one existing voter has to be enough.
    let needed = quorum(voters + 1).min(voters);
    if connected < needed { Err(Error::Unhealthy) } else { Ok(()) }
}

fn check_remove(root: &ClusterState, id: NodeId, health: &Health) -> Result<(), Error> {
    let member = root.members.get(&id).ok_or(Error::MemberNotFound)?;
    if member.is_learner {
        return Ok(());
    }

    let left = root.voters().count() - 1;
    let started = root.voters().filter(|m| m.id != id && is_started(m)).count();
    if left == 0 || started < quorum(left) {
        return Err(Error::NotEnoughStarted);
    }

    // Check that the remaining connected voters form a quorum. Skip this if the member to remove is
    // down, because the cluster is already running without it.
    if health.up.contains(&id) {
        let active = root.voters().filter(|m| health.connected.contains(&m.id)).count();
        // `active` normally includes the member to remove, so subtract 1. If that member
        // reconnected too recently to be included, this undercounts, which is the safe side.
        if active.saturating_sub(1) < quorum(left) {
            return Err(Error::Unhealthy);
        }
    }
    Ok(())
}

/// Checks that the connected members form a quorum of both the old and the new voters. Members that
/// the change adds are not connected yet, so they do not count toward either quorum.
fn check_joint(root: &ClusterState, change: &RootChange, health: &Health) -> Result<(), Error> {
    let RootChange::Joint { changes, .. } = change else { return Ok(()) };
    let before: BTreeSet<NodeId> = root.voters().map(|member| member.id).collect();
    let mut after = before.clone();
    for change in changes {
        match change {
            RootChange::Add(member) if !member.is_learner => after.insert(member.id),
            RootChange::Promote(id) => after.insert(*id),
            RootChange::Remove(id) | RootChange::Demote(id) => after.remove(id),
            _ => true,
        };
    }

    for voters in [before, after] {
        let active = voters.iter().filter(|id| health.connected.contains(id)).count();
        if active < quorum(voters.len()) {
            return Err(Error::Unhealthy);
        }
    }
    Ok(())
}

fn check_promote(root: &ClusterState) -> Result<(), Error> {
    let voters = root.voters().count();
    let started = root.voters().filter(|member| is_started(member)).count() + 1;
    if started < quorum(voters + 1) { Err(Error::NotEnoughStarted) } else { Ok(()) }
}

/// Checks that a learner's match index is at least 90% of the leader's last index.
fn check_in_sync(member: &Member, health: &Health) -> Result<(), Error> {
    let known = health.matched.iter().find(|(peer, _)| *peer == member.id);
    // Choose the match index for a member that is not in `health.matched`. A voter that is not in
    // it is the leader, which has the whole log. A learner that is not in it counts as having no
    // entries.
    let own = if member.is_learner { 0 } else { health.leader_matched };
    let matched = known.map_or(own, |&(_, matched)| matched);
    let enough = u128::from(matched) * 10 >= u128::from(health.leader_matched) * 9;
    if enough { Ok(()) } else { Err(Error::LearnerNotReady) }
}

/// Encodes a change for forwarding to the leader.
pub fn encode_change(change: &MembershipChange) -> Bytes {
    let mut out = BytesMut::new();
    match change {
        MembershipChange::Add { peer_urls, learner, unix_seconds } => {
            put_varint(&mut out, 1);
            put_strings(&mut out, peer_urls);
            put_bool(&mut out, *learner);
            put_varint(&mut out, *unix_seconds);
        }
        MembershipChange::Remove { id } => put_tagged(&mut out, 2, *id),
        MembershipChange::Promote { id } => put_tagged(&mut out, 3, *id),
        MembershipChange::UpdatePeerUrls { id, peer_urls } => {
            put_varint(&mut out, 4);
            let row = Member { id: *id, peer_urls: peer_urls.clone(), ..Member::default() };
            encode_member(&row, &mut out);
        }
        MembershipChange::Demote { id } => put_tagged(&mut out, 5, *id),
        MembershipChange::Joint { changes, auto_leave } => {
            put_varint(&mut out, 6);
            put_bool(&mut out, *auto_leave);
            put_varint(&mut out, changes.len() as u64);
            for change in changes {
                put_bytes(&mut out, &encode_change(change));
            }
        }
        MembershipChange::LeaveJoint => put_varint(&mut out, 7),
    }
    out.freeze()
}

/// Decodes the output of `encode_change`. Returns `None` if it is malformed.
pub fn decode_change(bytes: &Bytes) -> Option<MembershipChange> {
    let mut reader = Reader::new(bytes);
    Some(match reader.varint("change").ok()? {
        1 => MembershipChange::Add {
            peer_urls: reader.list(1, "peer URLs", |r| r.string("peer URL")).ok()?,
            learner: reader.bool("learner flag").ok()?,
            unix_seconds: reader.varint("seconds").ok()?,
        },
        2 => MembershipChange::Remove { id: NodeId(reader.varint("member id").ok()?) },
        3 => MembershipChange::Promote { id: NodeId(reader.varint("member id").ok()?) },
        4 => {
            let row = decode_member(&mut reader).ok()?;
            MembershipChange::UpdatePeerUrls { id: row.id, peer_urls: row.peer_urls }
        }
        5 => MembershipChange::Demote { id: NodeId(reader.varint("member id").ok()?) },
        6 => {
            let auto_leave = reader.bool("auto-leave flag").ok()?;
            let changes = reader.list(1, "changes", |r| r.bytes("change")).ok()?;
            let plain = |bytes: &Bytes| {
                // Reject nested joint changes, so that a peer cannot cause unbounded recursion.
                let joint = bytes.first().is_some_and(|tag| *tag == 6);
                if joint { None } else { decode_change(bytes) }
            };
            let changes = changes.iter().map(plain).collect::<Option<Vec<_>>>()?;
            MembershipChange::Joint { changes, auto_leave }
        }
        7 => MembershipChange::LeaveJoint,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(url: &str) -> Vec<String> {
        vec![url.to_string()]
    }

    #[test]
    fn ids_are_etcds() {
        let id = |url: &str, token: &str| member_id(&urls(url), token, None);
        let [a, b, c] = [2, 3, 4].map(|n| id(&format!("http://172.17.0.{n}:2380"), "etcd"));
        assert_eq!(a, NodeId(0xe18d_7526_02ba_842f));
        assert_eq!(b, NodeId(0x119f_945c_3672_6355));
        assert_eq!(c, NodeId(0x9289_2585_e2b6_6fcc));
        let alone = id("http://172.17.0.2:2380", "etcd-cluster");
        assert_eq!(alone, NodeId(0x6901_5be4_1c71_4f32));
        assert_eq!(cluster_id([alone]), ClusterId(0x10e5_e398_49da_b251));
        let beside = id("http://172.17.0.3:2380", "etcd-cluster");
        assert_eq!(beside, NodeId(0x660a_a483_274d_103a));
        assert_eq!(cluster_id([alone, beside]), ClusterId(0x14dd_a1c2_9191_f104));
        assert_eq!(cluster_id([beside, alone]), ClusterId(0x14dd_a1c2_9191_f104));
        let local = id("http://127.0.0.1:12380", "etcd-cluster");
        assert_eq!(local, NodeId(0xddd6_7b31_2462_fd7b));
        assert_eq!(cluster_id([local]), ClusterId(0xa7ef_944b_9571_1739));
    }

    #[test]
    fn a_joint_change_is_checked_as_a_whole() {
        let voter = |id| Member { id: NodeId(id), ..Member::default() };
        let root = |ids: &[u64]| ClusterState {
            members: ids.iter().map(|&id| (NodeId(id), voter(id))).collect(),
            ..ClusterState::default()
        };
        let all: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        let health = Health { strict: true, connected: all.clone(), up: all, ..Health::default() };
        let joint = |changes: Vec<MembershipChange>, root: &ClusterState| {
            let change = MembershipChange::Joint { changes, auto_leave: true };
            check_change(root, change, &health)
        };
        let add = MembershipChange::Add {
            peer_urls: urls("http://a:1"),
            learner: false,
            unix_seconds: 9,
        };
        let demote = MembershipChange::Demote { id: NodeId(3) };
        let remove = MembershipChange::Remove { id: NodeId(1) };
        // A demotion is valid only inside a joint change, with or without other changes.
        let three = root(&[1, 2, 3]);
        joint(vec![demote.clone()], &three).expect("two voters are left");
        joint(vec![demote.clone(), remove.clone()], &three).expect("one voter is left");
        assert_eq!(
            check_change(&three, demote.clone(), &health),
            Err(Error::MemberNotFound),
            "a plain change makes no learner of a voter"
        );
        // The only voter cannot be swapped for a new member, because the new member is not
        // connected yet.
        let lone = root(&[1]);
        let swap = joint(vec![add, remove.clone()], &lone);
        assert_eq!(swap, Err(Error::Unhealthy), "nobody has heard of the new one");
        assert_eq!(joint(vec![remove], &lone), Err(Error::NotEnoughStarted));
        let unknown = MembershipChange::Demote { id: NodeId(9) };
        assert_eq!(joint(vec![unknown], &three), Err(Error::MemberNotFound));
    }

    #[test]
    fn a_joint_change_does_not_cancel_an_unfinished_removal() {
        let member = |id| (NodeId(id), Member { id: NodeId(id), ..Member::default() });
        let root = ClusterState {
            members: (1..=3).map(member).collect(),
            departing: Some((Default::default(), RootChange::Remove(NodeId(3)))),
            ..ClusterState::default()
        };

        let changes = vec![MembershipChange::Demote { id: NodeId(2) }];
        let change = MembershipChange::Joint { changes, auto_leave: true };
        assert_eq!(check_change(&root, change, &Health::default()), Err(Error::Unhealthy));
    }

    #[test]
    fn a_change_survives_the_wire() {
        for change in [
            MembershipChange::Add { peer_urls: urls("http://a:1"), learner: true, unix_seconds: 9 },
            MembershipChange::Remove { id: NodeId(7) },
            MembershipChange::Promote { id: NodeId(8) },
            MembershipChange::UpdatePeerUrls { id: NodeId(9), peer_urls: urls("http://b:2") },
            MembershipChange::LeaveJoint,
            MembershipChange::Joint {
                changes: vec![
                    MembershipChange::Remove { id: NodeId(7) },
                    MembershipChange::Demote { id: NodeId(8) },
                ],
                auto_leave: true,
            },
        ] {
            assert_eq!(decode_change(&encode_change(&change)), Some(change));
        }
        assert_eq!(decode_change(&Bytes::from_static(&[9, 9])), None);
    }

    #[test]
    fn the_refusal_to_demote_a_learner_has_a_wire_encoding() {
        let member =
            |id| (NodeId(id), Member { id: NodeId(id), is_learner: id == 2, ..Member::default() });
        let root =
            ClusterState { members: (1..=2).map(member).collect(), ..ClusterState::default() };
        let changes = vec![MembershipChange::Demote { id: NodeId(2) }];
        let change = MembershipChange::Joint { changes, auto_leave: true };
        let refusal = check_change(&root, change, &Health::default()).unwrap_err();
        assert_eq!(refusal, Error::NotSupportedForLearner);
        assert!(crate::multiraft::wire::REFUSALS.contains(&refusal));
    }
}
