//! What the core accepts for a keyspace that is not serving.

use super::*;
use quorate::kv::KvAction;
use quorate::kv::types::Phase;
use quorate::kv::types::command::{AlarmAction, AlarmRequest};

#[test]
fn a_suspended_keyspace_takes_a_standbys_fence_but_no_alarm_of_a_client() {
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let enter =
        |phase| ClusterCommand::ChangeGroup { group: GROUP, quota_bytes: None, phase: Some(phase) };
    let alarm = |action| AlarmRequest { action, member: NodeId(7), kind: Some(AlarmKind::Corrupt) };
    let fence = |token| {
        Action::Extension(KvAction::Fence {
            group: GROUP,
            token,
            alarm: alarm(AlarmAction::Activate),
        })
    };

    cluster.administer(id, enter(Phase::Suspended)).unwrap();
    cluster.call(id, fence).unwrap();
    for action in [AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate] {
        let answer = cluster.execute(id, GROUP, Command::Alarm(alarm(action)));
        assert_eq!(answer.err(), Some(ApiError::KeyspaceSuspended), "{action:?}");
    }
    assert_eq!(cluster.view(id, GROUP).alarms(None), [(NodeId(7), AlarmKind::Corrupt)]);

    cluster.administer(id, enter(Phase::Deleted)).unwrap();
    assert_eq!(cluster.call(id, fence).err(), Some(ApiError::KeyspaceNotFound));
}
