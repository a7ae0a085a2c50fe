//! Tracks which keyspaces a snapshot may lack. As `docs/recovery/from-a-backup.md` says, the member that
//! saves it needs either a replica of its own, or the quorums of that keyspace and the default one.

use crate::isolation::lock;
use crate::servers::nemesis;
use crate::servers::world::World;
use quorate::kv::types::NodeId;
use quorate_dst::faults::Act;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

/// The members that serve each keyspace with a replica count, by the keyspace's name.
pub type Homes = BTreeMap<String, Vec<NodeId>>;

/// Returns the keyspaces' homes, as the running members know them now.
pub fn homes(world: &World) -> Vec<Homes> {
    let of_member = |host| {
        let state = world.node(host)?.cluster_state();
        let placed = state.catalogue.groups.values().filter_map(|listed| {
            let homes = listed.placement.as_ref()?.homes.iter().copied().collect();
            Some((listed.keyspace.name.to_string(), homes))
        });
        Some(placed.collect())
    };
    world.hosts().filter_map(of_member).collect()
}

/// The machines that a fault has hit, or whose links it has, since all members last served.
#[derive(Default)]
pub struct Disturbed(Mutex<BTreeSet<usize>>);

impl Disturbed {
    pub fn add(&self, host: usize) {
        lock(&self.0).insert(host);
    }

    pub fn clear(&self) {
        lock(&self.0).clear();
    }

    pub fn record(&self, world: &World, act: Act) {
        lock(&self.0).extend(nemesis::victims(world, act));
    }

    /// Returns the keyspaces that were out of `server`'s reach, for a snapshot that it has just
    /// finished. `earlier` are the homes from when the snapshot began.
    pub fn out_of_reach(&self, world: &World, server: usize, earlier: Vec<Homes>) -> Vec<String> {
        let disturbed = lock(&self.0);
        let host_of = |id: NodeId| {
            world.hosts().find(|host| world.with(*host, |machine| machine.member) == Some(id))
        };
        let is_reachable = |id: &NodeId| {
            !disturbed.contains(&server) && host_of(*id).is_some_and(|it| !disturbed.contains(&it))
        };
        let is_local = |id: &NodeId| host_of(*id) == Some(server) && is_reachable(id);

        let members = world.hosts().count();
        let has_root_quorum = members.saturating_sub(disturbed.len()) > members / 2;
        let can_be_saved = |hosts: &Vec<NodeId>| {
            let has_quorum = hosts.iter().filter(|id| is_reachable(id)).count() > hosts.len() / 2;
            hosts.iter().any(is_local) || (has_quorum && has_root_quorum)
        };

        // A keyspace that was created or deleted meanwhile has no homes in some of these views.
        let views = [earlier, homes(world)].concat();
        let is_hidden =
            |name: &&String| views.iter().any(|view| !view.get(*name).is_some_and(can_be_saved));
        let names: BTreeSet<&String> = views.iter().flat_map(BTreeMap::keys).collect();
        names.into_iter().filter(is_hidden).cloned().collect()
    }
}
