//! The step that saves a keyspace from its last running replica, after it has lost its quorum.

use super::files::{Kind, SavedFile};
use super::model::{Keyspace, Observed, Window, check_state};
use super::refusals::is_usable;
use super::restore::observe_store;
use super::{Operator, client};
use crate::isolation::lock;
use crate::plan::SECOND;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;

impl Operator {
    pub(super) async fn save_snapshot_without_quorum(&mut self) -> Checked {
        // Any member can be the survivor if all have a replica. A login would need a quorum.
        let is_suitable = |it: &&Keyspace| {
            it.name != DEFAULT_KEYSPACE
                && it.replicas == 0
                && it.deleted.or(it.auth_enabled).is_none()
        };
        let keyspace = self.with_history(|it| it.keyspaces.iter().find(is_suitable).cloned());
        let Some(keyspace) = keyspace.filter(|_| self.world.plan.members > 1) else {
            return Ok(());
        };
        // These linearizable reads make every replica apply the writes from before `from_us`.
        let from_us = self.now_us();
        self.check_cluster("the previous step").await?;
        let survivor = self.client.any_host();
        let lost: Vec<usize> = self.world.hosts().filter(|host| *host != survivor).collect();
        self.backup.end_coverage();
        lost.iter().for_each(|host| self.world.kill(*host, false));
        self.pause(0, 3 * SECOND).await;

        let channel = self.client.channel(survivor).within(&keyspace.name);
        let saved = self.client.attempt(client::snapshot(channel)).await;
        let what = format!("a snapshot of {} on the survivor {survivor}", keyspace.name);
        is_usable(&what, saved.is_ok(), &saved.as_ref().err())?;
        if let Ok(file) = saved {
            let window = Window { from_us, to_us: self.now_us() };
            self.check_keyspace_snapshot(&what, &keyspace, window, file)?;
        }
        for host in lost {
            self.start(host).await?;
        }
        self.recover("the loss of the quorum").await
    }

    /// Restores `file` as a separate cluster, and checks that it has a state that `keyspace` had
    /// during `window`.
    fn check_keyspace_snapshot(
        &self,
        what: &str,
        keyspace: &Keyspace,
        window: Window,
        file: Vec<u8>,
    ) -> Checked {
        let contents = vec![("/backup/keyspace.db".into(), file)];
        let (file, disk) = (SavedFile { kind: Kind::Snapshot, window, contents }, MemDisk::new(1));
        if self.restore_file(&file, &disk, &self.restore_config(0, None))?.is_none() {
            return Ok(());
        }
        // The keyspace has become the default keyspace, which has no name or quota of its own.
        let restored = Observed {
            name: keyspace.name.clone(),
            quota_bytes: keyspace.quota_bytes,
            ..observe_store(&disk).remove(0)
        };
        let others: Vec<String> = self
            .with_history(|history| history.keyspaces.iter().map(|it| it.name.clone()).collect());
        let histories = lock(&self.histories);
        check_state(what, &histories[histories.len() - 1..], window, &[restored], &others).map(drop)
    }
}
