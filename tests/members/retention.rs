//! Automatic compaction, by the member's flags and by a keyspace's own limits.

use super::*;
use quorate::kv::compactor::Retention;
use quorate::kv::types::keyspace::Limit;

#[test]
fn a_keyspaces_own_retention_overrides_the_members_flag() {
    let (mut cluster, id) = Cluster::idle_member(|config| {
        config.extension.auto_compaction = Some(Retention::Time { ms: 500 })
    });
    // Sets the keyspace's limit and writes to both keyspaces. Returns whether each of those writes
    // has become the compact revision three seconds later.
    let compacts = |cluster: &mut Cluster, limit: Limit, value| {
        let limits = vec![(limit.into(), value)];
        let command = ClusterCommand::SetLimits { group: GROUP, limits };
        cluster.administer(id, command).unwrap();
        [ROOT, GROUP].map(|group| {
            cluster.write(id, group, "k", "v").unwrap();
            cluster.run(3_000);
            let view = cluster.view(id, group);
            view.compact_revision() == view.revision()
        })
    };
    assert_eq!(compacts(&mut cluster, Limit::HistoryMs, 60_000), [true, false]);
    assert_eq!(compacts(&mut cluster, Limit::HistoryMs, 0), [true, true]);
    assert_eq!(compacts(&mut cluster, Limit::HistoryRevisions, 100), [true, false]);
}
