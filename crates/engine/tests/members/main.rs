//! Tests of whole members in the simulated world. The only faults are those that a test injects.

mod applier;
mod apply_threads;
mod background_turns;
mod backpressure;
mod boots;
mod damage;
mod failover;
mod file_age;
mod full_disk;
mod idle_groups;
mod leader_changes;
mod leadership;
mod logs;
mod machine;
mod neighbours;
mod placement;
mod quiescence;
mod races;
mod reconfiguration;
mod resets;
mod restores;
mod scenarios;
mod scrub;
mod slow_links;
mod slow_members;
mod slow_snapshots;
mod space;
mod store_damage;
mod torn_writes;
mod upgrade;

use bytes::Bytes;
use machine::Map;
use quorate_dst::world::cluster::applier::GROUP;
use quorate_dst::world::cluster::{KeyValue, TestCluster, carries, dyn_disk, group_ids, url};
use quorate_dst::world::live_member::STORE;
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::core::action::Action;
use quorate_engine::core::events::Event;
use quorate_engine::io::{Disk, MemDisk};
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::types::placement::{Members, PlaceCommand};
use quorate_engine::types::{
    ClusterCommand, Entry, EntryKind, Error, GroupId, LogIndex, MessageBody, NodeId,
};
use quorate_engine::workers::apply::ApplyWorkerJob;
use std::path::Path;

type Cluster = TestCluster<Map>;
type Answer = quorate_engine::core::action::Answer<Map>;
type BootConfig = quorate_engine::boot::BootConfig<Map>;

const ROOT: GroupId = GroupId::ROOT;

/// Checkpoints and trims so often that a follower that was down needs a snapshot.
fn short_log(config: &mut BootConfig) {
    config.checkpoint.tail_entries = 20;
    (config.core.trim.keep_entries, config.core.trim.step_entries) = (10, 5);
    config.core.trim.catch_up = quorate_engine::multiraft::CatchUp::Never;
}
