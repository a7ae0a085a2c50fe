//! Data for the parts' tests: member 1 of three, without any other member behind it.

use super::config::CoreConfig;
use super::facts::Facts;
use super::group_state::GroupState;
use crate::cluster::state::ClusterState;
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, ConfState, GroupId, Incarnation, Member, NodeId};
use quorate_raft::{Boot, Role};
use std::sync::Arc;

pub const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
pub const ME: NodeId = MEMBERS[0];

fn boot() -> Boot {
    Boot { conf: ConfState::of_voters(MEMBERS.to_vec()), ..Boot::default() }
}

/// Returns the facts of a member that is connected to both peers, and has an empty root group.
pub fn facts() -> Facts {
    let member =
        |id: NodeId| Member { id, incarnation: Some(Incarnation(id.0)), ..Member::default() };
    let cluster = ClusterState {
        members: MEMBERS.into_iter().map(|id| (id, member(id))).collect(),
        version: ClusterVersion::LATEST,
        ..ClusterState::default()
    };

    let config = CoreConfig::new(ClusterId(1), ME, Incarnation(ME.0), 7);
    let mut facts = Facts::new(config, Arc::new(cluster));
    facts.host.add(facts.config.raft_config(GroupId::ROOT), boot());
    for peer in facts.other_members() {
        facts.peers.set_connected(peer, true, 0);
        facts.peers.set_supported_version(peer, ClusterVersion::LATEST);
    }
    facts
}

pub fn root_led_by(leader: NodeId) -> GroupState {
    let mut state = GroupState::new(GroupId::ROOT, &boot());
    state.soft.leader = leader;
    state.soft.role = if leader == ME { Role::Leader } else { Role::Follower };
    state
}
