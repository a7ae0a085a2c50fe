//! The NOSPACE alarm of a named keyspace that gets no further entries.

use super::*;
use quorate::kv::types::command::{AlarmAction, AlarmRequest};
use quorate::kv::types::keyspace::Limit;

const QUOTA_BYTES: u64 = 400_000;

/// Returns a cluster in which `GROUP` has met its quota with the history of one key, and has quiesced.
fn full_keyspace() -> (Cluster, NodeId) {
    let mut cluster = Cluster::quiesced(2);
    let id = cluster.follower(GROUP);
    set_quota(&mut cluster, id, QUOTA_BYTES);

    let value = incompressible_text(20_000);
    let refusal = (0..100).find_map(|_| cluster.write(id, GROUP, "k", &value).err());
    assert_eq!(refusal, Some(ApiError::NoSpace));
    cluster.run(2_000);
    assert!(has_alarm(&cluster, id));
    (cluster, id)
}

fn set_quota(cluster: &mut Cluster, id: NodeId, bytes: u64) {
    let command =
        ClusterCommand::ChangeGroup { group: GROUP, quota_bytes: Some(bytes), phase: None };
    cluster.administer(id, command).unwrap();
}

fn has_alarm(cluster: &Cluster, id: NodeId) -> bool {
    !cluster.view(id, GROUP).alarms(None).is_empty()
}

#[track_caller]
fn expect_unlocked(cluster: &mut Cluster, id: NodeId) {
    cluster.run_until("the alarm clears", 20_000, |it| !has_alarm(it, id));
    cluster.write(id, GROUP, "k", "v").unwrap();
}

#[test]
fn a_full_keyspace_is_unlocked_by_a_compaction_that_no_entry_follows() {
    for (physical, restarts) in [(false, false), (true, false), (false, true)] {
        let (mut cluster, id) = full_keyspace();
        let revision = cluster.view(id, GROUP).revision();
        cluster
            .execute(id, GROUP, Command::Compact(CompactRequest { revision, physical }))
            .unwrap();
        if restarts {
            cluster.restart(id);
            cluster.run(2_000);
        }
        expect_unlocked(&mut cluster, id);
    }
}

#[test]
fn a_full_keyspace_is_unlocked_by_a_shorter_history_or_a_larger_quota() {
    let (mut cluster, id) = full_keyspace();
    let limits = vec![(Limit::HistoryMs.into(), 2_000)];
    cluster.administer(id, ClusterCommand::SetLimits { group: GROUP, limits }).unwrap();
    expect_unlocked(&mut cluster, id);

    let (mut cluster, id) = full_keyspace();
    set_quota(&mut cluster, id, 2 * QUOTA_BYTES);
    expect_unlocked(&mut cluster, id);
}

#[test]
fn a_disarmed_alarm_stays_off_in_a_keyspace_that_is_evicted_and_read() {
    let (mut cluster, id) = full_keyspace();
    set_quota(&mut cluster, id, QUOTA_BYTES / 2);
    for (member, kind) in cluster.view(id, GROUP).alarms(None) {
        let alarm = AlarmRequest { action: AlarmAction::Deactivate, member, kind: Some(kind) };
        cluster.execute(id, GROUP, Command::Alarm(alarm)).unwrap();
    }

    cluster.run(4_000);
    cluster.call(id, |token| Action::Read { group: GROUP, token }).unwrap();
    cluster.run(2_000);
    assert!(!has_alarm(&cluster, id));
}
