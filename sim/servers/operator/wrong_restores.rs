//! Restores from unusable files, into unusable directories, and onto disks that fail. Each runs on
//! a scratch disk, and must give its cause and leave nothing that a member would serve.

use super::files::{STORE, copy_dir, put_file};
use super::model::Observed;
use super::refusals::{Files, is_refused, is_unchanged, is_usable};
use super::restore::observe_store;
use super::wal_replays::joining_disk;
use super::{Operator, WAL_DIR, client};
use quorate::backup::{self, RestoreOptions};
use quorate::kv::mvcc::BY_REV;
use quorate::kv::types::{GroupId, Incarnation, NodeId};
use quorate::member::RestoreConfig;
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::{Disk, MemDisk};
use quorate_storage::btree::Store;
use quorate_storage::wal::Wal;
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "/backup/snapshot.db";
const COPIED_STORE: &str = "/backup/member/snap/db";
const SHA256_BYTES: usize = 32;
/// The size of a snapshot's two meta pages, without which it is not recognized.
const HEAD_BYTES: u64 = 8 << 10;

fn disk_with(file: &[u8]) -> MemDisk {
    let disk = MemDisk::new(file.len() as u64);
    put_file(&disk, Path::new(FILE), file);
    disk
}

/// Returns the error, if the restore fails.
fn restore(disk: &MemDisk, source: &str, config: &RestoreConfig) -> Option<String> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let restored =
        backup::restore_file(&disk, Path::new(source), &RestoreOptions::default(), config);
    restored.err().map(|error| error.to_string())
}

fn check_refused(
    what: &str,
    disk: &MemDisk,
    source: &str,
    config: &RestoreConfig,
    cause: &str,
) -> Checked {
    let (what, before) = (format!("a restore {what}"), Files::of(disk));
    is_refused(&what, restore(disk, source, config), cause)?;
    is_unchanged(&what, &before, disk)
}

pub fn check_same(what: &str, disk: &MemDisk, expected: &[Observed]) -> Checked {
    let found = observe_store(disk);
    ensure!(
        found == expected,
        "operator-state",
        "{what} yielded the wrong state{}",
        contrast(("found", &found), ("expected", &expected))
    );
    Ok(())
}

impl Operator {
    pub(super) async fn restore_wrongly(&mut self) -> Checked {
        let host = self.client.any_host();
        let (file, _) = self.client.retry_anywhere("snapshot", client::snapshot).await;
        let config = self.restore_config(host, self.chance(2).then_some(WAL_DIR));
        let intact = disk_with(&file);
        let error = restore(&intact, FILE, &config);
        is_usable("a snapshot", error.is_none(), &error)?;
        let expected = observe_store(&intact);
        let wal_dir = config.wal_dir.as_deref().unwrap_or(Path::new("/data/member/wal"));
        let scanned = Wal::scan_with_damage(Arc::new(intact.fork()), wal_dir, config.wal);
        let (logs, term) = (scanned.expect("a restored WAL opens").1, self.highest_term());
        ensure!(
            logs.values().all(|log| log.hard.term.0 > term),
            "operator-state",
            "a restore of a cluster in term {term} yielded the logs {logs:?}"
        );
        self.restore_wrong_sources(host, &file, &config)?;
        self.replay_wals(host).await?;

        let disk = disk_with(&file);
        let unlisted = RestoreConfig { node: NodeId(1), ..config.clone() };
        check_refused("of an unlisted member", &disk, FILE, &unlisted, "member list")?;
        disk.set_capacity(Some(disk.used_bytes() + self.client.draw(intact.used_below(STORE).1)));
        check_refused("onto a full disk", &disk, FILE, &config, "No space left")?;
        disk.set_capacity(None);
        copy_dir(&self.disk(host).fork(), &self.wal_dir(host), &disk, "/old/wal");
        let over_wal = RestoreConfig { wal_dir: Some("/old/wal".into()), ..config.clone() };
        check_refused("over a WAL", &disk, FILE, &over_wal, "already contains member data")?;

        // A store is copied as it is, so one in the newest format cannot be given an older one.
        let hold = RestoreOptions { hold_cluster_version: true, ..Default::default() };
        let elsewhere = RestoreConfig { data_dir: "/held".into(), wal_dir: None, ..config.clone() };
        let shared: Arc<dyn Disk> = Arc::new(intact);
        let error = backup::restore_file(&shared, Path::new(STORE), &hold, &elsewhere).err();
        is_refused(
            "a restore of a store for the previous release",
            error.map(|it| it.to_string()),
            "the previous release cannot read",
        )?;

        let skip_revisions = 1 << self.client.draw(40);
        let bumping = RestoreConfig { skip_revisions: Some(skip_revisions), ..config.clone() };
        let error = restore(&disk, FILE, &bumping);
        is_usable("--bump-revision", error.is_none(), &error)?;
        let bump = |it: &Observed| {
            let revision = it.revision + skip_revisions;
            Observed { revision, compacted: Some(revision), ..it.clone() }
        };
        check_same("--bump-revision", &disk, &Vec::from_iter(expected.iter().map(bump)))?;

        self.backup.end_coverage();
        self.world.kill(host, false);
        self.interrupt_restores(host, &file, config, &expected).await?;
        self.start(host).await?;
        self.recover("failed restores").await
    }

    fn restore_wrong_sources(&self, host: usize, file: &[u8], config: &RestoreConfig) -> Checked {
        let at = HEAD_BYTES + self.client.draw(file.len() as u64 - HEAD_BYTES);
        let mut flipped = file.to_vec();
        flipped[at as usize] ^= 1 << self.client.draw(8);
        for (what, file, cause) in [
            ("of a damaged file", &flipped[..], FILE),
            ("of a truncated file", &file[..at as usize], FILE),
            ("without a hash", &file[..file.len() - SHA256_BYTES], "snapshot missing hash"),
            ("of a text", &[b'x'; 20_000], "is not an etcd or Quorate snapshot"),
            ("of an empty file", &[], FILE),
        ] {
            check_refused(what, &disk_with(file), FILE, config, cause)?;
        }
        let (disk, peer) = (MemDisk::new(1), (host + 1) % self.world.plan.members);
        copy_dir(&self.disk(host).fork(), "/data/member", &disk, "/backup/member");
        let lock = disk.lock(Path::new("/backup/member/lock"));
        check_refused("from a running member", &disk, COPIED_STORE, config, "is in use")?;
        drop(lock);
        let (damaged, path) = (disk.fork(), Path::new(COPIED_STORE));
        let store = Store::open_to_read(Arc::new(disk.fork()), path, Default::default());
        let nodes = store.expect("an intact store").nodes_of(GroupId::ROOT);
        if let Some((_, at)) = nodes.iter().rfind(|(kind, _)| *kind == BY_REV) {
            damaged.overwrite(path, *at, &[0; 512]);
            check_refused("of a damaged store", &damaged, COPIED_STORE, config, "utl salvage")?;
        }
        if peer != host {
            copy_dir(&self.disk(peer).fork(), &self.wal_dir(peer), &disk, "/backup/member/wal");
            let cause = "different data directories";
            check_refused("with a peer's WAL", &disk, COPIED_STORE, config, cause)?;
        }
        copy_dir(&joining_disk(&self.boot_config(host)), "/data/member", &disk, "/backup/member");
        check_refused("from a joining member", &disk, COPIED_STORE, config, "is empty, because")
    }

    /// Cuts the power during one restore after another, each time later, until one has finished.
    async fn interrupt_restores(
        &self,
        host: usize,
        file: &[u8],
        mut config: RestoreConfig,
        expected: &[Observed],
    ) -> Checked {
        let (disk, mut operations) = (disk_with(file), 0);
        disk.reseed(self.client.draw(u64::MAX));
        while disk.contents(STORE).is_none() {
            if disk.contents("/data/member/snap/db.restoring").is_some() {
                let (what, cause) = ("an unfinished restore", "run the restore again");
                self.check_refused_start(what, host, disk.fork(), &[], cause).await?;
                // The unfinished restore entitles the next one to delete only its own WAL.
                let (other, cause) = (disk.fork(), "already contains member data");
                copy_dir(&self.disk(host).fork(), &self.wal_dir(host), &other, "/old/wal");
                let config = RestoreConfig { wal_dir: Some("/old/wal".into()), ..config.clone() };
                check_refused("over another member's WAL", &other, FILE, &config, cause)?;
            }
            operations += 1 + self.client.draw(8 + operations / 2);
            config.incarnation = Incarnation(self.client.draw(u64::MAX) | 1);
            disk.set_crash_after(operations);
            let error = restore(&disk, FILE, &config);
            is_usable("a repeated restore", error.is_none() || disk.is_off(), &error)?;
            disk.crash();
            disk.clear_crash_after();
            let is_durable = error.is_some() || disk.contents(STORE).is_some();
            ensure!(is_durable, "operator-state", "a power failure undid a finished restore");
        }
        let location = quorate::startup::Location {
            data_dir: config.data_dir,
            wal_dir: config.wal_dir,
            fallback_data_dir: None,
        };
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let plan = quorate::startup::plan(&shared, &location);
        is_usable("the result of a repeated restore", plan.is_ok(), &plan)?;
        check_same("a repeated restore", &disk, expected)
    }
}
