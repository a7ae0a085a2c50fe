//! The runtime's `Frontend` for a `Node`. It keeps no state, and logs events through `tracing`.

use crate::core::events::Event;
use crate::runtime::shared::{Shared, lock};
use crate::runtime::slots::GroupSlot;
use crate::runtime::{Frontend, Observation};
use crate::types::Member;
use crate::types::group::ROOT_GROUP_NAME;
use crate::{GroupId, StateMachine};
use std::marker::PhantomData;
use std::time::Duration;
use tracing::{debug, error, info, warn};

/// A WAL sync that takes longer than this is logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);

pub(super) struct Logger<M>(PhantomData<fn() -> M>);

impl<M> Logger<M> {
    pub fn new() -> Logger<M> {
        Logger(PhantomData)
    }
}

impl<M: StateMachine> Frontend for Logger<M> {
    type Machine = M;
    type Slot = ();
    type Summary = ();

    fn open_slot(_: &Shared<Self>, _: GroupId, _: &M::View, _: Option<&()>) {}

    fn summarize(_: &GroupSlot<Self>) {}

    fn observe(shared: &Shared<Self>, observation: Observation<'_, M>) {
        let name = |group| match lock(&shared.root).catalogue.groups.get(&group) {
            Some(entry) => entry.keyspace.name.clone(),
            None if group == GroupId::ROOT => ROOT_GROUP_NAME.to_string(),
            None => format!("#{group}"),
        };
        match observation {
            Observation::Event(event) => log_event(&event, &name),
            Observation::WalSynced(took) if took > SLOW_SYNC => {
                warn!(?took, "slow WAL fsync; the disk may be overloaded");
            }
            Observation::CatchingUp { count, names, first } => warn!(
                count,
                groups = names.join(", "),
                reason = %first.describe("group"),
                "groups are not served until they have caught up with the rest of the cluster"
            ),
            _ => {}
        }
    }
}

/// Logs an event. `name` returns a group's name, and is called only if the line is enabled.
fn log_event(event: &Event, name: &dyn Fn(GroupId) -> String) {
    let changed = |member: &Member, change: &str| {
        info!(member = %member.id, url = member.peer_urls.join(","), "{change}");
    };
    match event {
        Event::LeaderChanged { group: GroupId::ROOT, term, leader, .. } => match leader.is_none() {
            true => info!(%term, "the default group has lost its leader"),
            false => info!(%term, %leader, "the default group has a new leader"),
        },
        // Use the debug level, because one failed member can change the leaders of thousands of
        // groups.
        Event::LeaderChanged { group, term, leader, .. } => {
            debug!(group = name(*group), %term, %leader, "the leader has changed");
        }
        Event::NoLeader { group: GroupId::ROOT, for_ms, unreachable, .. } => {
            let unreachable: Vec<String> = unreachable.iter().map(ToString::to_string).collect();
            warn!(for_ms, unreachable = unreachable.join(","), "the default group has no leader");
        }
        Event::NoLeader { group, for_ms, .. } => {
            debug!(group = name(*group), for_ms, "the group has no leader");
        }
        Event::MemberAdded(member) => changed(member, "added a member"),
        Event::MemberRemoved(member) => changed(member, "removed a member"),
        Event::MemberPromoted(member) => changed(member, "promoted a learner"),
        Event::MemberDemoted(member) => changed(member, "demoted a voter"),
        Event::MemberUrlsChanged(member) => changed(member, "a member's URL has changed"),
        Event::MemberPublished(member) => changed(member, "a member has registered"),
        Event::ReplicasMoving { name, reason, is_done, .. } => {
            info!(group = name, reason = reason.description(), is_done, "moving replicas");
        }
        Event::ClusterVersionRaised(version) => info!(%version, "raised the cluster version"),
        Event::ProposalDropped { from } => warn!(
            %from,
            "dropped a forwarded command that this member cannot decode; the sender may run a \
             newer version of the application"
        ),
        // Nothing to log: these events occur only if the state machine has an extension that stores
        // alarms.
        Event::AlarmRaised { .. } | Event::AlarmDisarmed { .. } => {}
        Event::Raft(group, note) => debug!(group = name(*group), "{note}"),
        Event::HashMismatch(group, found) => error!(
            group = name(*group),
            index = found.index.0,
            hashes = ?found.hashes,
            diverged = ?found.wrong,
            "replicas have different state hashes: the state machine is not deterministic, or a \
             member's data is damaged"
        ),
        Event::DiskChanged(report) if report.is_full() => error!(
            missing_bytes = report.store_lacks_bytes.max(report.wal_lacks_bytes),
            "the disk is nearly full; this member refuses commands until space is freed"
        ),
        Event::DiskChanged(report) => info!(?report, "the disk's free space has changed"),
        Event::SnapshotTooLarge(group) => {
            warn!(group = name(*group), "the disk has no space for a snapshot; retrying later");
        }
        Event::SnapshotOffered { group, to, .. } => {
            info!(group = name(*group), %to, "sending a snapshot");
        }
        Event::SnapshotInstalled { group, .. } => {
            info!(group = name(*group), "installed a snapshot")
        }
        other => debug!(event = ?other),
    }
}
