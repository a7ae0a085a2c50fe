//! What a `Node` logs through `tracing`. An idle member logs nothing above the debug level.

use crate::effects::events::Event;
use crate::io::{Clock, LogPermit, LogThrottle, Mono};
use crate::multiraft::output::ApplyJob;
use crate::runtime::readiness::Cause;
use crate::runtime::{Observation, lock};
use crate::types::Member;
use crate::{GroupId, LogIndex, StateMachine};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing::{debug, error, info, warn};

/// A sync that takes longer than this is logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// A batch of entries that takes longer than this to apply is logged.
const SLOW_APPLY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Log {
    /// The group and first index of each batch that is being applied, and when it began.
    applying: Mutex<Vec<(GroupId, LogIndex, Mono)>>,
    is_disk_full: AtomicBool,
    /// One failed member can leave thousands of groups without a leader.
    leaderless: LogThrottle,
    /// A mismatch is reported once a second for as long as it lasts.
    mismatches: LogThrottle,
}

impl Log {
    pub fn begin_apply(&self, job: &ApplyJob, now: Mono) {
        lock(&self.applying).extend(job.entries.first().map(|first| (job.group, first.index, now)));
    }

    pub fn end_apply(&self, group: GroupId) {
        lock(&self.applying).retain(|(other, ..)| *other != group);
    }

    /// Logs a slow batch once while it runs, because it may never end.
    pub fn check_apply(&self, now: Mono, name: &dyn Fn(GroupId) -> String) {
        let is_slow = |(_, _, began): &mut (_, _, Mono)| now > *began + SLOW_APPLY;
        let slow: Vec<_> = lock(&self.applying).extract_if(.., is_slow).collect();
        for (group, first, _) in slow {
            warn!(group = name(group), %first, "`apply` is slow, and delays checkpoints");
        }
    }

    pub fn observe<M: StateMachine>(
        &self,
        observation: Observation<'_, M>,
        clock: &dyn Clock,
        name: &dyn Fn(GroupId) -> String,
    ) {
        match observation {
            Observation::Event(Event::DiskChanged(report)) => {
                match (
                    self.is_disk_full.swap(report.is_full(), Ordering::Relaxed),
                    report.is_full(),
                ) {
                    (false, true) => error!(
                        missing_bytes = report.store_lacks_bytes.max(report.wal_lacks_bytes),
                        "the disk is nearly full; this member refuses commands until space is freed"
                    ),
                    (true, false) => info!("the disk has enough free space again"),
                    _ => debug!(?report, "the disk's free space has changed"),
                }
            }
            Observation::Event(Event::NoLeader { group, for_ms, unreachable, .. })
                if group != GroupId::ROOT && !unreachable.is_empty() =>
            {
                if let Some(LogPermit { left_out }) = self.leaderless.record(clock.now()) {
                    let (group, unreachable) = (name(group), list(unreachable));
                    warn!(
                        group,
                        for_ms, unreachable, left_out, "a group has no leader, and lacks voters"
                    );
                }
            }
            Observation::StoreSynced(group, took) if took > SLOW_SYNC => {
                warn!(group = name(group), ?took, "a slow `sync` has ended");
            }
            Observation::Event(Event::HashMismatch(..))
                if self.mismatches.record(clock.now()).is_none() => {}
            Observation::Event(event) => log_event(&event, name),
            Observation::WalSynced(took) if took > SLOW_SYNC => {
                warn!(?took, "slow WAL fsync; the disk may be overloaded");
            }
            Observation::Published(ApplyJob { group, entries }, took) if took > SLOW_APPLY => {
                let last = entries.last().map(|entry| entry.index.0);
                let entries = entries.len();
                warn!(group = name(*group), last, entries, ?took, "a slow `apply` has ended");
            }
            Observation::CatchingUp { count, names, first }
                if first.cause == Cause::NewReplica && first.has_leader =>
            {
                info!(count, groups = names.join(", "), "new replicas are catching up");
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

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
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
        Event::LeaderTransferBegun { group, to, reason } => {
            let reason = reason.description();
            if *group == GroupId::ROOT {
                info!(%to, reason, "transferring the default group's leadership");
            } else {
                debug!(group = name(*group), %to, reason, "transferring the leadership");
            }
        }
        Event::Impaired(Some(cause)) => {
            warn!(cause = cause.label(), "this member is clearly slower than another");
        }
        Event::Impaired(None) => info!("this member is as fast as the others again"),
        Event::DiskStalled(disk) => {
            warn!(file = disk.label(), "a disk operation has not returned for over a second");
        }
        Event::Blocked(Some(disk)) => {
            warn!(file = disk.label(), "a disk keeps this member from following the cluster");
        }
        Event::Blocked(None) => info!("this member follows the cluster again"),
        Event::LeaderTransferPostponed { group, to, for_ms, delay } => {
            let reason = delay.description();
            if *group == GroupId::ROOT {
                info!(%to, for_ms, reason, "postponing a transfer of the default group's leadership");
            } else {
                debug!(group = name(*group), %to, for_ms, reason, "postponing a transfer");
            }
        }
        Event::NoLeader { group: GroupId::ROOT, for_ms, unreachable, .. } => {
            warn!(for_ms, unreachable = list(unreachable), "the default group has no leader");
        }
        Event::NoLeader { group, for_ms, .. } => {
            debug!(group = name(*group), for_ms, "the group has no leader");
        }
        Event::MemberAdded(member) => changed(member, "added a member"),
        Event::MemberRemoved(member) => changed(member, "removed a member"),
        Event::MemberPromoted(member) => changed(member, "promoted a learner in the default group"),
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
            hashes = list(found.hashes.iter().map(|(id, hash)| format!("{id}={hash:x}"))),
            diverged = if found.wrong.is_empty() { "unknown".into() } else { list(&found.wrong) },
            "replicas have different state hashes: the state machine is not deterministic, or a \
             member's data is damaged"
        ),
        Event::SnapshotTooLarge(group) => {
            warn!(group = name(*group), "the disk has no space for a snapshot; retrying later");
        }
        Event::TransferFailed(group, cause) => {
            warn!(group = name(*group), cause, "a snapshot has failed; retrying later");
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
