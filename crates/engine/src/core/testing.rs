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

/// A non-root group.
pub const GROUP: GroupId = GroupId(2);

/// Takes the decisions from `$out`, and asserts that they match a slice pattern.
macro_rules! assert_decided {
    ($out:expr, $pattern:pat $(if $guard:expr)?) => {{
        let decisions = $out.take();
        assert!(matches!(&decisions[..], $pattern $(if $guard)?), "decided {decisions:#?}");
    }};
}
pub(super) use assert_decided;

mod replicas;
pub use replicas::{acknowledge, add_follower, add_leader, damage, snapshot_at};

pub fn group_led_by(leader: NodeId) -> GroupState {
    let mut state = root_led_by(leader);
    state.soft.group = GROUP;
    state
}

pub fn ids<C: FromIterator<NodeId>>(ids: &[u64]) -> C {
    ids.iter().copied().map(NodeId).collect()
}

pub fn cluster_mut(facts: &mut Facts) -> &mut ClusterState {
    Arc::make_mut(&mut facts.cluster)
}

/// Lists `GROUP` in the catalogue with `placement`.
pub fn place(facts: &mut Facts, placement: crate::types::placement::Placement) {
    let catalogue = &mut cluster_mut(facts).catalogue;
    let listed = Arc::make_mut(catalogue.groups.entry(GROUP).or_default());
    listed.placement = Some(Box::new(placement));
    catalogue.has_placed = true;
}
