//! Makes one member of a restored cluster apply an entry differently. An alarm must name that member within
//! one election timeout, and must return if it is disarmed.

use super::separate_cluster::{put, write};
use crate::checkers::invariants::is_corrupted;
use crate::plan::SECOND;
use crate::world::Live;
use crate::world::methods::*;
use crate::world::separate_cluster::SideCluster;
use quorate::kv::Effect;
use quorate::kv::types::command::{AlarmAction, AlarmKind, AlarmRequest};
use quorate::kv::types::{Command, Entry, GroupId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::workers::apply::ApplyWorkerJob;

const ROOT: GroupId = GroupId::ROOT;
/// Time for a disarmed alarm to return, apart from Raft's delays. A follower resends its hashes
/// within one second, and a leader repeats an alarm at most once a second.
const ALARM_RETURN_US: u64 = 2 * SECOND;

const AGREED_VALUE: &[u8] = b"as it was agreed";
const DIVERGED_VALUE: &[u8] = b"something entire";

pub fn check(cluster: &mut SideCluster) -> Checked {
    let Some(leader) = cluster.world.leader_of(ROOT) else { return Ok(()) };
    // Two members cannot tell which of them has diverged. An inherited NOSPACE alarm would refuse the put.
    let (members, alarms) =
        (cluster.world.slots.len(), cluster.live(leader).revisions_and_alarms(ROOT).2);
    if members < 3 || alarms.iter().any(|(_, kind)| *kind == AlarmKind::NoSpace) {
        return Ok(());
    }
    let m = (leader + 1) % members;
    cluster.is_checked = false;
    cluster.world.app.filter = Box::new(move |at, mut effect| {
        if let Effect::State(ApplyWorkerJob::Apply(job)) = &mut effect
            && at == m
            && !is_corrupted("differs-unnoticed")
        {
            job.entries.iter_mut().for_each(diverge);
        }
        Some(effect)
    });
    let written = write(cluster, leader, ROOT, put("differ", AGREED_VALUE))?;
    ensure!(written.is_ok(), "restore-no-service", "a put returned {written:?}");
    let member = cluster.world.slots[m].node;
    let is_named =
        |live: &Live| live.revisions_and_alarms(ROOT).2.contains(&(member, AlarmKind::Corrupt));
    let mut elections = 1;
    for state in ["has diverged", "still differs after a disarm"] {
        let is_named =
            cluster.within(elections, |it| it.slots[leader].live.as_ref().is_some_and(is_named))?;
        ensure!(is_named, "differs-unnoticed", "member {m} {state}, but no member reports it");
        let (action, kind) = (AlarmAction::Deactivate, Some(AlarmKind::Corrupt));
        let disarmed =
            write(cluster, leader, ROOT, Command::Alarm(AlarmRequest { action, member, kind }))?;
        ensure!(
            disarmed.is_ok(),
            "restore-no-service",
            "the alarm cannot be disarmed: {disarmed:?}"
        );
        elections = 3 + ALARM_RETURN_US.div_ceil(cluster.world.plan.election_us());
    }
    Ok(())
}

fn diverge(entry: &mut Entry) {
    if let Some(at) = entry.data.windows(AGREED_VALUE.len()).position(|bytes| bytes == AGREED_VALUE)
    {
        let mut data = entry.data.to_vec();
        data[at..at + AGREED_VALUE.len()].copy_from_slice(DIVERGED_VALUE);
        entry.data = data.into();
    }
}
