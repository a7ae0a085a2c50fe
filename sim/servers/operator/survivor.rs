//! Steps that rescue the data of the last member, after the quorum is lost.

use super::files::{Kind, SavedFile};
use super::model::{KEYS_MAX, Keyspace, Observed, Window, check_state};
use super::refusals::{is_refused, is_usable};
use super::restore::observe_source;
use super::{Operator, client};
use crate::isolation::lock;
use crate::plan::SECOND;
use quorate::kv::BootConfig;
use quorate::kv::types::GroupId;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::boot::force_new_cluster::{Tail, stand_alone};
use quorate_engine::io::MemDisk;
use quorate_storage::wal::Wal;
use std::sync::Arc;

/// A lease that no writer uses.
const LAST_LEASE: i64 = 1_000_000;

/// The files of a member that has applied its own removal.
pub struct RemovedMember {
    pub host: usize,
    pub disk: MemDisk,
    pub config: BootConfig,
}

impl Operator {
    /// Loses all members but one, and starts that with `--force-new-cluster`. It must serve every
    /// keyspace of which it has a replica, also after a restart.
    pub(super) async fn force_new_cluster(&mut self) -> Checked {
        let (host, from_us) = (self.client.any_host(), self.now_us());
        self.check_cluster("the previous step").await?;
        let id = self.world.with(host, |machine| machine.member).expect("the member has run").0;
        let listed = self.client.list(host).await.into_iter();
        let elsewhere = listed.filter(|it| {
            it.placement.as_ref().is_some_and(|it| it.copies > 0 && !it.homes.contains(&id))
        });
        let dropped: Vec<String> = elsewhere.map(|it| it.name).collect();
        self.world
            .with(host, |machine| machine.flags.insert("force-new-cluster", "true".to_owned()));
        // The survivor acknowledges this write before its WAL has a commit index that covers it.
        self.client.retry("grant", &[host], |channel| client::grant(channel, LAST_LEASE)).await;
        self.wait_until_synced(host).await?;
        for step in ["--force-new-cluster", "the restart of a forced cluster"] {
            self.world.hosts().for_each(|host| self.world.kill(host, self.chance(2)));
            self.start_and_maybe_lose_power(host).await?;
            let ttl = |channel| client::granted_ttl(channel, LAST_LEASE);
            let (ttl, _) = self.client.retry("time to live", &[host], ttl).await;
            ensure!(ttl > 0, "operator-state", "{step} lost the last write of member {host}");
            let observed = self.client.observe(host).await;
            self.with_history(|history| history.note_skips(step, &observed))?;
            let (window, histories) =
                (Window { from_us, to_us: self.now_us() }, lock(&self.histories));
            check_state(step, &histories[histories.len() - 1..], window, &observed, &dropped)?;
            self.check_member_count(step, host, 1)?;
            if self.chance(2) {
                self.world.with(host, |machine| machine.flags.remove("force-new-cluster"));
            }
        }
        Ok(())
    }

    /// Waits until the member's own WAL has all that it has applied to the root group. It answers a
    /// write as soon as any quorum has synced it.
    async fn wait_until_synced(&self, host: usize) -> Checked {
        let Some(node) = self.world.node(host) else { return Ok(()) };
        let applied = node.status().applied_index;
        let config = self.boot_config(host);

        let is_synced = || {
            let synced = Arc::new(self.disk(host).fork());
            let scanned = Wal::scan_with_damage(synced, &config.wal_path(), config.wal);
            scanned.is_ok_and(|(_, logs)| logs[&GroupId::ROOT].last.0 >= applied)
        };
        self.world.wait_for("operator-state", "the survivor's sync", is_synced).await
    }

    /// Mistakes a removed member for the survivor. The server and the engine must each refuse it.
    pub(super) async fn force_removed_member(&mut self) -> Checked {
        let Some(RemovedMember { host, disk, config }) = self.removed.take() else { return Ok(()) };
        self.world.hosts().for_each(|host| self.world.kill(host, false));
        let (what, cause) = ("--force-new-cluster after its removal", "has been removed");
        let wal_dir = config.wal_path().display().to_string();
        let flags = [("force-new-cluster", "true"), ("wal-dir", &wal_dir)];
        self.check_refused_start(what, host, disk.fork(), &flags, cause).await?;
        let error = stand_alone(Arc::new(disk), config, Tail::Kept, 0, &mut |_, _| {}).err();
        is_refused(what, error.map(|it| it.to_string()), cause)
    }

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
        self.expose_starts();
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
        let file = SavedFile { kind: Kind::Snapshot, window, contents, may_lack: Vec::new() };
        let disk = MemDisk::new(1);
        let Some(restored) = self.restore_file(&file, &disk, &self.restore_config(0, None))? else {
            return Ok(());
        };
        // The keyspace has become the default keyspace, which has no name, quota or limits of its own.
        let restored = Observed {
            name: keyspace.name.clone(),
            quota_bytes: keyspace.quota_bytes,
            keys_max: keyspace.limited.map(|_| KEYS_MAX),
            ..observe_source(&disk, &restored).remove(0)
        };
        let others: Vec<String> = self
            .with_history(|history| history.keyspaces.iter().map(|it| it.name.clone()).collect());
        let histories = lock(&self.histories);
        check_state(what, &histories[histories.len() - 1..], window, &[restored], &others).map(drop)
    }
}
