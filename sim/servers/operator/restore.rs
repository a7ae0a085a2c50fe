//! Steps that lose the cluster and bring it back, and that test backups by restoring them.

use super::files::{Kind, SavedFile, put_file};
use super::model::{History, Keyspace, Observed, Restored, Span, check_state};
use super::refusals::{Files, is_unchanged, is_usable};
use super::{Operator, WAL_DIR, client, etcd_tool, upgrade};
use crate::isolation::lock;
use crate::plan::{MS, SECOND, everything};
use crate::servers::clock::true_wall_ms;
use crate::servers::net::address;
use quorate::backup;
use quorate::backup::RestoreOptions;
use quorate::kv::types::keyspace::{DEFAULT_KEYSPACE, Limit};
use quorate::kv::types::{GroupId, Incarnation, Member};
use quorate::member::{RestoreConfig, RestoreError};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::cluster::membership;
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::io::{Disk, MemDisk};
use quorate_storage::btree::{Store, StoreOptions, TreeKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long to monitor a member that was restored from a different backup than its peers.
const ODD_MEMBER_US: u64 = 8 * SECOND;
/// The lowest Raft term of a restored cluster.
const RESTORED_TERM_MIN: u64 = 10_000;

/// A backup that the operator can restore from.
#[derive(Clone)]
enum Source {
    File(SavedFile),
    Continuous(Point),
}

/// Reads the keyspaces of a restored store, without starting a member on it.
pub(super) fn observe_store(disk: &MemDisk) -> Vec<Observed> {
    let path = Path::new("/data/member/snap/db");
    let store = Store::open_to_read(Arc::new(disk.clone()), path, StoreOptions::default());
    let store = store.expect("a restored store opens");
    let root = ClusterState::load(&store.tree(GroupId::ROOT, TreeKind(ROOT_TREE)))
        .expect("the store has a root group");
    let observe = |group: GroupId| {
        let view = quorate::kv::mvcc::Keyspace::open(group, &store)
            .expect("a listed keyspace opens")
            .view();
        let rows = view.range(&everything()).expect("a restored keyspace can be read").kvs;
        let leases = view.leases().expect("a restored keyspace can be read");
        let listed = root.catalogue.groups.get(&group);
        Observed {
            name: listed.map_or(DEFAULT_KEYSPACE, |it| &it.keyspace.name).to_string(),
            quota_bytes: listed.map_or(0, |it| it.keyspace.quota_bytes),
            replicas: root.catalogue.placement(group).map_or(0, |it| it.copies),
            has_auth: view.auth().is_enabled(),
            revision: view.revision(),
            rows: rows
                .into_iter()
                .map(|kv| (kv.key, kv.value, kv.mod_revision, kv.lease.0))
                .collect(),
            keys_max: listed.and_then(|it| it.keyspace.limits.of(Limit::Keys)),
            leases: leases.iter().map(|it| (it.id.0, it.ttl_seconds)).collect(),
            compacted: Some(view.compact_revision()),
        }
    };
    [GroupId::ROOT].into_iter().chain(root.catalogue.groups.keys().copied()).map(observe).collect()
}

/// Like `observe_store`, but undoes the skip that a restore for an older cluster version makes at once.
pub(super) fn observe_source(disk: &MemDisk, restored: &Restored) -> Vec<Observed> {
    let mut observed = observe_store(disk);
    for (found, reported) in observed.iter_mut().zip(&restored.report.keyspaces) {
        if found.revision > reported.revision && found.compacted == Some(found.revision) {
            found.revision = reported.revision;
            found.compacted = None;
        }
    }
    observed
}

impl Operator {
    pub(super) fn restore_config(&self, host: usize, wal_dir: Option<&str>) -> RestoreConfig {
        let token = self.world.with(host, |machine| machine.flags["initial-cluster-token"].clone());
        let member = |host| {
            let peer_urls = vec![format!("http://{}", address(host))];
            let id = membership::member_id(&peer_urls, &token, None);
            Member { id, name: format!("m{host}"), peer_urls, ..Member::default() }
        };
        let members = self.world.hosts().map(member).collect();
        let incarnation = Incarnation(self.client.draw(u64::MAX) | 1);
        let mut config = RestoreConfig::new("/data", members, member(host).id, incarnation);
        config.wal_dir = wal_dir.map(PathBuf::from);
        config.wall_ms = true_wall_ms(self.now_us());
        config.wal.segment_bytes = self.world.plan.segment_bytes;
        config
    }

    /// Restores a saved file onto `disk`. Returns `None` if the file is refused for a valid reason.
    pub(super) fn restore_file(
        &self,
        file: &SavedFile,
        disk: &MemDisk,
        config: &RestoreConfig,
    ) -> Result<Option<Restored>, Violation> {
        let what = format!("a restore from {:?}", file.kind);
        file.contents.iter().for_each(|(path, contents)| put_file(disk, path, contents));
        let (before, shared): (_, Arc<dyn Disk>) = (Files::of(disk), Arc::new(disk.clone()));
        let is_store = matches!(file.kind, Kind::StoreCopy | Kind::DirectoryCopy);
        let hold_cluster_version = !is_store && self.holds_restores;
        let restore = |allow_incomplete| {
            let options = RestoreOptions {
                skip_hash_check: is_store,
                allow_incomplete,
                hold_cluster_version,
                ..Default::default()
            };
            backup::restore_file(&shared, &file.contents[0].0, &options, config)
        };
        let mut outcome = restore(false);
        let is_behind = matches!(outcome, Err(RestoreError::LacksWrites(_)));
        if is_behind && file.kind == Kind::DirectoryCopy {
            is_unchanged(&what, &before, disk)?;
            outcome = restore(true);
        }
        if let Ok(report) = &outcome {
            let missing = &report.missing;
            ensure!(
                missing.is_empty() || is_behind,
                "operator-state",
                "{what} succeeded, but lacks {missing:?}"
            );
        }
        if let Err(RestoreError::Incomplete { missing }) = &outcome {
            let is_excused = missing.iter().all(|it| file.may_lack.contains(&it.name));
            ensure!(
                is_excused || file.kind != Kind::Snapshot,
                "operator-state",
                "{what} lacks {missing:?}, but only {:?} were out of reach",
                file.may_lack
            );
            is_unchanged(&what, &before, disk)?;
            outcome = restore(true);
        }
        let report = match outcome {
            Ok(report) => report,
            Err(error) => {
                is_unchanged(&what, &before, disk)?;
                let is_torn = matches!(error, RestoreError::SourceDamaged { .. });
                is_usable(&what, is_torn && file.kind == Kind::StoreCopy, &error)?;
                return Ok(None);
            }
        };
        upgrade::check_format(&what, disk, hold_cluster_version)?;
        let restored = Files::of(disk);
        ensure!(
            restore(true).is_err(),
            "operator-state",
            "{what} overwrote a member that was already restored"
        );
        is_unchanged(&format!("{what}, repeated,"), &restored, disk)?;
        Ok(Some(Restored { what, window: file.window, report }))
    }

    /// Restores onto `disk` and checks the result. Returns the new cluster's keyspaces, or `None`
    /// if the restore is refused.
    async fn restore(
        &self,
        source: &Source,
        disk: &MemDisk,
        config: &RestoreConfig,
    ) -> Result<Option<Vec<Keyspace>>, Violation> {
        let restored = match source {
            Source::File(file) => self.restore_file(file, disk, config)?,
            Source::Continuous(point) => self.backup.restore(point, disk, config).await?,
        };
        let Some(restored) = restored else { return Ok(None) };
        let observed = observe_source(disk, &restored);
        let Restored { what, window, report } = restored;
        let found: Vec<i64> = observed.iter().map(|it| it.revision).collect();
        let reported: Vec<i64> = report.keyspaces.iter().map(|it| it.revision).collect();
        ensure!(
            found == reported,
            "operator-state",
            "{what} yielded {found:?}, but reported {report:?}"
        );
        let missing: Vec<String> = report.missing.into_iter().map(|it| it.name).collect();
        self.world.recorder.mattered(Fault::Operator);
        check_state(&what, &lock(&self.histories), window, &observed, &missing).map(Some)
    }

    fn any_source(&self) -> Option<Source> {
        match self.files.get(self.client.draw(self.files.len() as u64 + 1) as usize) {
            Some(file) if !self.chance(3) => Some(Source::File(file.clone())),
            _ => self.backup.any_point().map(Source::Continuous),
        }
    }

    /// Cuts the power everywhere and empties every disk. Half of the time, the next cluster on
    /// these machines gets the same cluster ID as the lost one.
    async fn lose_all(&mut self) {
        self.abort_writers();
        self.backup.end_coverage();
        self.world.hosts().for_each(|host| self.world.kill(host, true));
        let count = lock(&self.histories).len();
        if count > 0 {
            let now_us = self.now_us();
            self.with_history(|history| history.ended_us = Some(now_us));
            self.copy_directory(self.client.any_host());
        }
        // Several members that are restored for an older version skip by their cluster ID, so the
        // manual requires a new token for them.
        self.holds_restores = self.chance(4);
        let needs_token = count == 0 || self.holds_restores && self.world.plan.members > 1;
        let token = (needs_token || self.chance(2)).then(|| format!("cluster-{count}"));
        for host in self.world.hosts() {
            self.wipe(host);
            let token = token.clone().map(|token| ("initial-cluster-token", token));
            self.world.with(host, |machine| machine.flags.extend(token));
        }
        self.pause(10 * MS, 2 * SECOND).await;
    }

    pub(super) fn begin_history(&mut self, keyspaces: Vec<Keyspace>) {
        self.world.needs_login.store(keyspaces[0].auth_enabled.is_some(), Ordering::Relaxed);
        lock(&self.world.tokens).clear();
        let began_us = self.now_us();
        let history = History { began_us, ended_us: None, keyspaces, may_have_skipped: false };
        lock(&self.histories).push(history);
    }

    /// Checks the new cluster after a restore, and restarts the writers and the backup process. If
    /// `is_backup_late` is set, the backup process starts after a longer pause. By then the new
    /// cluster's revision may have passed the old cluster's.
    pub(super) async fn resume(&mut self, from: &str, is_backup_late: bool) -> Checked {
        self.check_cluster(from).await?;
        (0..self.with_history(|history| history.keyspaces.len()))
            .for_each(|it| self.start_writer(it));
        self.pause(SECOND, if is_backup_late { 8 * SECOND } else { 2 * SECOND }).await;
        self.backup.start();
        self.backup.begin_coverage();
        Ok(())
    }

    fn maybe_kill_backup(&mut self) -> bool {
        let kills = self.chance(2);
        if kills {
            self.backup.kill();
        }
        kills
    }

    pub(super) async fn lose_all_and_recreate(&mut self) -> Checked {
        self.settle().await;
        self.lose_all().await;
        self.recreate().await
    }

    async fn recreate(&mut self) -> Checked {
        let is_backup_late = self.maybe_kill_backup();
        self.begin_history(vec![Keyspace::new(DEFAULT_KEYSPACE, Span::INITIAL)]);
        let hold = self.chance(4).then(|| (upgrade::HOLD, "true".to_owned()));
        self.expose_starts();
        for host in self.world.hosts() {
            self.wipe(host);
            self.world.with(host, |machine| machine.flags.extend(hold.clone()));
            self.start_and_maybe_lose_power(host).await?;
        }
        self.resume("its creation", is_backup_late).await
    }

    /// Lets every replica catch up, so that any member's files are a recent backup.
    async fn settle(&self) {
        self.world.sleep_us(SECOND).await;
    }

    pub(super) async fn lose_all_and_restore(&mut self) -> Checked {
        self.settle().await;
        let lost_term = self.highest_term();
        self.lose_all().await;
        let Some(source) = self.any_source() else { return self.recreate().await };
        let other = self.any_source().filter(|_| self.chance(2));
        // Stop the backup process before restoring from the continuous backup, as the manual
        // requires. A running process may extend the backup, or retract its last two seconds.
        if [Some(&source), other.as_ref()]
            .iter()
            .any(|it| matches!(it, Some(Source::Continuous(_))))
        {
            self.backup.kill();
        }
        let hosts: Vec<usize> = self.world.hosts().collect();
        let odd = (hosts.len() > 1 && self.chance(3)).then(|| self.client.any_host());
        let mut keyspaces = None;
        for &host in hosts.iter().filter(|host| Some(**host) != odd) {
            keyspaces = self.restore_member(&source, host).await?;
        }
        let Some(keyspaces) = keyspaces else { return self.recreate().await };
        let is_backup_late = self.maybe_kill_backup();
        let mut must_refuse = false;
        match (odd, other, &source) {
            (Some(odd), Some(other), _) => drop(self.restore_member(&other, odd).await?),
            (Some(odd), None, Source::File(file)) if !self.chance(3) => {
                must_refuse = self.restore_with_other_flags(file, odd)?;
            }
            _ => {}
        }
        self.begin_history(keyspaces);
        self.with_history(|history| history.may_have_skipped = true);
        self.expose_starts();
        for &host in &hosts {
            match self.client.draw(4) {
                _ if Some(host) == odd => drop(self.try_start(host).await?),
                0 | 1 => self.start_with_one_wrong_flag(host).await?,
                _ => self.start_and_maybe_lose_power(host).await?,
            }
        }
        if let Some(odd) = odd
            && !self.is_accepted_by_its_peers(odd, must_refuse).await?
        {
            self.exposure.run_out().await;
            self.world.kill(odd, false);
            self.wipe(odd);
            self.restore_member(&source, odd).await?;
            self.start(odd).await?;
        }
        self.resume("a restore", is_backup_late).await?;
        // Only the first restore is sure to be from a backup of the cluster that was just lost.
        let (term, was_restored) = (self.highest_term(), lost_term >= RESTORED_TERM_MIN);
        ensure!(
            was_restored || term > lost_term,
            "operator-state",
            "a restore took the Raft term from {lost_term} to {term}"
        );
        Ok(())
    }

    pub(super) fn highest_term(&self) -> u64 {
        let nodes = self.world.hosts().filter_map(|host| self.world.node(host));
        nodes.map(|node| node.raft_term()).max().unwrap_or(0)
    }

    async fn restore_member(
        &self,
        source: &Source,
        host: usize,
    ) -> Result<Option<Vec<Keyspace>>, Violation> {
        let wal_dir = self.chance(3).then_some(WAL_DIR);
        let (disk, config) = (self.disk(host), self.restore_config(host, wal_dir));
        let restored = match source {
            Source::File(file)
                if file.is_complete_snapshot() && !self.holds_restores && self.chance(2) =>
            {
                self.world.recorder.fired(Fault::Takeover);
                self.world.recorder.mattered(Fault::Takeover);
                etcd_tool::restore(&file.contents[0].1, &disk, &config);
                // The member will start on the directory that etcd's tool restored. To learn which
                // state it must have, run Quorate's own restore of the same file on a scratch disk.
                self.restore(source, &MemDisk::new(1), &config).await?
            }
            _ => self.restore(source, &disk, &config).await?,
        };
        let flag = wal_dir.map(|dir| ("wal-dir", dir.to_string()));
        self.world.with(host, |machine| machine.flags.extend(flag));
        Ok(restored)
    }

    /// Restores a member with another `--bump-revision` or member list than its peers. Returns
    /// whether the file was usable.
    fn restore_with_other_flags(&self, file: &SavedFile, host: usize) -> Result<bool, Violation> {
        let mut config = self.restore_config(host, None);
        if self.chance(2) {
            config.skip_revisions = Some(1);
        } else {
            config.members.remove((host + 1) % self.world.plan.members);
            config.cluster = membership::cluster_id(config.members.iter().map(|it| it.id));
        }
        Ok(self.restore_file(file, &self.disk(host), &config)?.is_some())
    }

    /// Monitors a member that was restored incorrectly: its disk was left empty, or was restored
    /// from a different backup than its peers' disks. Returns whether the member serves a read
    /// anyway. If it does, checks that it has the same state as its peers.
    async fn is_accepted_by_its_peers(
        &self,
        host: usize,
        must_refuse: bool,
    ) -> Result<bool, Violation> {
        self.world.recorder.fired(Fault::MixedRestore);
        let from_us = self.now_us();
        while self.now_us() < from_us + ODD_MEMBER_US {
            if client::read(self.client.channel(host), true).await.is_ok() {
                ensure!(
                    !must_refuse,
                    "mistake-accepted",
                    "member {host} serves, although it was restored with other flags than its peers"
                );
                return self.check_cluster("a restore from two backups").await.map(|()| true);
            }
            self.world.pause_us(100 * MS).await;
        }
        self.world.recorder.mattered(Fault::MixedRestore);
        Ok(false)
    }

    pub(super) async fn test_backups(&mut self) -> Checked {
        self.pause(3 * SECOND, 8 * SECOND).await;
        self.backup.end_coverage();
        self.abort_writers();
        self.backup.stop().await;
        self.backup.remove_latency();
        self.audit_backup().await?;
        let mut sources: Vec<Source> = self.files.iter().cloned().map(Source::File).collect();
        sources.extend(self.backup.any_point().map(Source::Continuous));
        for source in sources {
            self.restore(&source, &MemDisk::new(1), &self.restore_config(0, None)).await?;
        }
        Ok(())
    }
}

/// The target of a point-in-time restore from the continuous backup.
#[derive(Clone, Debug)]
pub struct Point {
    /// The time to restore to. `None` restores the newest state of the history that `choice`
    /// selects.
    pub at_us: Option<u64>,
    /// A random number that selects which timeline to restore, if the backup has several timelines
    /// and none of them includes `at_us`.
    pub choice: usize,
}
