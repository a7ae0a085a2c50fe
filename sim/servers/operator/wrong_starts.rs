//! The rows of docs/internals/startup.md's decision table, and the other mistakes with a member's files.

use super::files::{STORE, copy_dir, put_file, remove_files};
use super::refusals::{is_refused, is_usable};
use super::wal_replays::{check_replays, joining_disk};
use super::{Operator, client, etcd_tool};
use crate::plan::SECOND;
use crate::servers::launch::{initial_cluster, peer_url};
use crate::servers::world::Role;
use quorate::startup::{self, Location};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_dst::rule;
use quorate_engine::io::{Disk, MemDisk};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::path::Path;
use std::sync::Arc;

const OTHER_WAL_DIR: &str = "/other/wal";
const PAGE_BYTES: u64 = 4096;
/// Offset of the format number in a meta page.
const FORMAT_AT: u64 = 8;

#[derive(Clone, Copy, Debug)]
enum Mistake {
    SecondProcess,
    StoreDeleted,
    StoreDeletedAndOtherWalDir,
    StoreEmptied,
    MetaPagesLost,
    OnlyCheckpointLost,
    NewerFormat,
    OtherApplication,
    MemberDirAsDataDir,
    OtherWalDir,
    WalDeleted,
    PeersWal,
    WalOfOtherDirectory,
    OldWalBesideCurrent,
    OldWal,
    OnlyEtcdSnapFiles,
    OnlyEtcdWal,
    EtcdStoreWithoutWal,
    EtcdStoreOnOurWal,
    EtcdWalElsewhere,
    EtcdCrashed,
    EtcdHadPeers,
}

/// Each mistake, with the words of the refusal that name its cause.
const MISTAKES: &[(Mistake, &str)] = &[
    (Mistake::SecondProcess, "is in use by another process"),
    (Mistake::StoreDeleted, "there is no store"),
    (Mistake::StoreDeletedAndOtherWalDir, "there is no store"),
    (Mistake::StoreEmptied, STORE),
    (Mistake::MetaPagesLost, STORE),
    (Mistake::OnlyCheckpointLost, "its newest meta page (header) is lost"),
    (Mistake::NewerFormat, "this release supports only up to format"),
    (Mistake::OtherApplication, "belongs to another application"),
    (Mistake::MemberDirAsDataDir, "one level too deep"),
    (Mistake::OtherWalDir, "not in /other/wal"),
    (Mistake::WalDeleted, "there is no WAL"),
    (Mistake::PeersWal, "does not belong to the store"),
    (Mistake::WalOfOtherDirectory, "does not belong to the store"),
    (Mistake::OldWalBesideCurrent, "two copies of this member's WAL"),
    (Mistake::OldWal, "the WAL has lost entries"),
    (Mistake::OnlyEtcdSnapFiles, "without member/snap/db"),
    (Mistake::OnlyEtcdWal, "there is no store"),
    (Mistake::EtcdStoreWithoutWal, "there is no WAL"),
    (Mistake::EtcdStoreOnOurWal, "does not belong to the store"),
    (Mistake::EtcdWalElsewhere, "not in /other/wal"),
    (Mistake::EtcdHadPeers, "a cluster with several members"),
    (Mistake::EtcdCrashed, "is an etcd data directory"),
];

/// Returns the number of the store's last durable checkpoint.
fn newest_checkpoint(disk: &MemDisk) -> u64 {
    let store = Store::open_to_read(Arc::new(disk.fork()), STORE.as_ref(), StoreOptions::default());
    store.expect("the store is intact").checkpoint()
}

/// Checks the choice between `NAME.quorate` and `NAME.etcd` when `--data-dir` is not set. `member`
/// has a Quorate member in `/data`, and `etcd` a restored etcd member.
fn check_default_directories(member: &MemDisk, wal_dir: &str, etcd: &MemDisk) -> Checked {
    let disk = member.fork();
    copy_dir(etcd, "/data", &disk, "/etcd");
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let choose = |default: &str, fallback: &str, wal_dir: Option<&str>| {
        let location = Location {
            data_dir: default.into(),
            wal_dir: wal_dir.map(Into::into),
            fallback_data_dir: Some(fallback.into()),
        };
        startup::plan(&disk, &location).map(|plan| plan.data_dir).map_err(|error| error.to_string())
    };
    for (default, fallback) in [("/data", "/empty"), ("/empty", "/data")] {
        let chosen = choose(default, fallback, Some(wal_dir));
        is_usable(
            "the only default directory with a member",
            chosen == Ok("/data".into()),
            &chosen,
        )?;
    }
    for (default, fallback) in [("/data", "/etcd"), ("/etcd", "/data")] {
        is_refused(
            "a start with two default directories",
            choose(default, fallback, None).err(),
            "--data-dir is not set",
        )?;
    }
    Ok(())
}

impl Operator {
    pub(super) fn wal_dir(&self, host: usize) -> String {
        let flag = self.world.with(host, |machine| machine.flags.get("wal-dir").cloned());
        flag.unwrap_or_else(|| "/data/member/wal".to_owned())
    }

    /// Starts the stopped member on `disk` with more `flags`. It must refuse, give `cause`, and
    /// change nothing.
    pub(super) async fn check_refused_start(
        &self,
        what: &str,
        host: usize,
        disk: MemDisk,
        flags: &[(&'static str, &str)],
        cause: &str,
    ) -> Checked {
        let error = self.try_wrong_start(host, disk, flags).await?;
        is_refused(&format!("the start of member {host} with {what}"), error, cause)
    }

    /// Returns the error with which the start has ended, and undoes the mistake.
    async fn try_wrong_start(
        &self,
        host: usize,
        disk: MemDisk,
        flags: &[(&'static str, &str)],
    ) -> Result<Option<String>, Violation> {
        let right = self.world.with(host, |machine| {
            let right = (std::mem::replace(&mut machine.disk, disk), machine.flags.clone());
            machine.flags.extend(flags.iter().map(|&(name, value)| (name, value.to_owned())));
            right
        });
        self.world.recorder.fired(Fault::WrongFlags);
        self.try_start(host).await?;
        self.world.recorder.mattered(Fault::WrongFlags);
        self.world.with(host, |machine| (machine.disk, machine.flags) = right);
        Ok(self.exit_of(host))
    }

    /// Returns a copy of the member's disk, once the member has checkpointed a later write and has
    /// reported it to its peers.
    async fn outdated_copy(&self, host: usize) -> MemDisk {
        let (copy, hosts) = (self.disk(host).fork(), &[host]);
        let write = || self.client.retry("grant", hosts, |channel| client::grant(channel, 0));
        write().await;

        // The next checkpoint may have begun before that write.
        let wanted = newest_checkpoint(&self.disk(host)) + 2;
        while newest_checkpoint(&self.disk(host)) < wanted {
            write().await;
            self.world.sleep_us(2 * SECOND).await;
        }
        copy
    }

    /// Makes every mistake on a copy of one member's disk.
    pub(super) async fn start_on_wrong_files(&mut self) -> Checked {
        use Mistake::*;
        let host = self.client.any_host();
        let peer = (host + 1) % self.world.plan.members;
        let (snapshot, _) = self.client.retry_anywhere("snapshot", client::snapshot).await;
        let knows_names = || {
            self.world
                .node(host)
                .is_some_and(|node| node.members().iter().all(|it| !it.name.is_empty()))
        };
        self.world.wait_for(rule!("no-service"), "every member's name", knows_names).await?;
        let (old, wal) = (self.outdated_copy(host).await, self.wal_dir(host));
        let etcd = MemDisk::new(1);
        etcd_tool::restore(&snapshot, &etcd, &self.restore_config(host, None));
        self.backup.end_coverage();
        self.world.kill(host, self.chance(2));
        for &(mistake, cause) in MISTAKES {
            let disk = match mistake {
                OnlyEtcdSnapFiles | EtcdCrashed | EtcdHadPeers => MemDisk::new(1),
                OnlyEtcdWal | EtcdStoreWithoutWal | EtcdWalElsewhere => etcd.fork(),
                OnlyCheckpointLost => joining_disk(&self.boot_config(host)),
                _ => self.disk(host).fork_crashed(CrashPlan { mode: CrashMode::All, torn: false }),
            };
            let mut _lock = None;
            match mistake {
                SecondProcess => _lock = disk.lock(Path::new("/data/member/lock")).ok(),
                StoreDeleted | StoreDeletedAndOtherWalDir | OnlyEtcdWal => {
                    remove_files(&disk, STORE)
                }
                StoreEmptied => disk.resize(STORE, 0),
                MetaPagesLost => disk.overwrite(STORE, 0, &[0; 2 * PAGE_BYTES as usize]),
                OnlyCheckpointLost => {
                    let newest = newest_checkpoint(&disk);
                    disk.overwrite(STORE, newest % 2 * PAGE_BYTES, &[0; PAGE_BYTES as usize]);
                }
                NewerFormat => {
                    let format = (quorate_storage::btree::FORMAT + 1).to_le_bytes();
                    disk.overwrite(STORE, FORMAT_AT, &format);
                    disk.overwrite(STORE, PAGE_BYTES + FORMAT_AT, &format);
                }
                OtherApplication => put_file(&disk, Path::new("/data/member/cluster-name"), b"app"),
                WalDeleted => remove_files(&disk, &wal),
                PeersWal | EtcdHadPeers if peer == host => continue,
                PeersWal => copy_dir(&self.disk(peer).fork(), &self.wal_dir(peer), &disk, &wal),
                WalOfOtherDirectory => {
                    let config = self.boot_config(host);
                    copy_dir(&joining_disk(&config), &wal, &disk, &wal);
                    let refusal = Err("different data directories");
                    check_replays("another directory's WAL", &disk, &config, refusal, false)?;
                }
                OldWalBesideCurrent => copy_dir(&old, &wal, &disk, OTHER_WAL_DIR),
                OldWal => copy_dir(&old, &wal, &disk, &wal),
                OnlyEtcdSnapFiles => {
                    put_file(&disk, Path::new("/data/member/snap/1-1.snap"), b"etcd")
                }
                EtcdCrashed | EtcdHadPeers => {
                    let config = self.restore_config(host, Some(&wal));
                    // The database has applied the first entry after those that add the three members.
                    let index = if matches!(mistake, EtcdCrashed) { 1 << 40 } else { 4 };
                    etcd_tool::restore_and_run(&snapshot, &disk, &config, index);
                }
                EtcdStoreWithoutWal => remove_files(&disk, "/data/member/wal"),
                EtcdStoreOnOurWal => {
                    copy_dir(&etcd, "/data/member/snap", &disk, "/data/member/snap")
                }
                MemberDirAsDataDir | OtherWalDir | EtcdWalElsewhere => {}
            }
            let flag = match mistake {
                MemberDirAsDataDir => Some(("data-dir", "/data/member")),
                StoreDeletedAndOtherWalDir
                | OtherWalDir
                | OldWalBesideCurrent
                | EtcdWalElsewhere => Some(("wal-dir", OTHER_WAL_DIR)),
                _ => None,
            };
            self.check_refused_start(&format!("{mistake:?}"), host, disk, flag.as_slice(), cause)
                .await?;
        }
        self.start_as_another_member(host, peer).await?;
        check_default_directories(&self.disk(host), &wal, &etcd)?;
        self.start_with_harmless_changes(host).await?;
        self.recover("starts on wrong files").await
    }

    /// Starts the stopped member under a name or URL that does not fit its disk or its cluster.
    async fn start_as_another_member(&self, host: usize, peer: usize) -> Checked {
        let (empty, new) = (|| MemDisk::new(1), self.world.plan.members);
        let url = ("initial-advertise-peer-urls", &*peer_url(new));
        let flags = [url, ("initial-cluster-state", "new"), ("initial-cluster-token", "unused")];

        // A restored cluster may object to the empty directory first.
        let error = self.try_wrong_start(host, empty(), &flags).await?;
        if !error.as_ref().is_some_and(|it| it.contains("was restored from a backup")) {
            let what = format!("the start of member {host} with an unlisted URL");
            is_refused(&what, error, "URLs must match")?;
        }
        if peer == host {
            return Ok(());
        }
        let (name, members, peers_name) =
            (format!("m{new}"), initial_cluster(new + 1), format!("m{peer}"));
        let joins = [
            url,
            ("initial-cluster-state", "existing"),
            ("name", &name),
            ("initial-cluster", &members),
        ];
        for (what, disk, flags, cause) in [
            ("no `member add`", empty(), &joins[..], "To add this member, run"),
            ("an empty disk", empty(), &[], "has already been bootstrapped"),
            (
                "a peer's name",
                self.disk(host).fork(),
                &[("name", &*peers_name)],
                "names another member",
            ),
        ] {
            self.check_refused_start(what, host, disk, flags, cause).await?;
        }
        Ok(())
    }

    /// Starts the member with its WAL moved, an unrelated file beside the WAL, or a forgotten
    /// `--force-new-cluster`. At least one peer runs, so it must ignore that flag. Without peers the flag is a
    /// recovery, which `force_new_cluster` checks.
    async fn start_with_harmless_changes(&self, host: usize) -> Checked {
        let (disk, wal) = (self.disk(host), self.wal_dir(host));
        let flag = match self.client.draw(3) {
            0 => {
                let moved = format!("/moved/{}", self.now_us());
                copy_dir(&disk, &wal, &disk, &moved);
                remove_files(&disk, &wal);
                Some(("wal-dir", moved))
            }
            1 if self.world.plan.members > 1 => Some(("force-new-cluster", "true".to_owned())),
            _ => {
                put_file(
                    &disk,
                    &Path::new(&wal).join(format!("notes-{}", self.now_us())),
                    b"notes",
                );
                None
            }
        };
        self.world.with(host, |machine| machine.flags.extend(flag));
        let down = Some(self.client.any_host()).filter(|it| *it != host);
        down.iter().for_each(|down| self.world.kill(*down, false));
        self.start(host).await?;
        if self.world.with(host, |machine| machine.flags.remove("force-new-cluster")).is_some() {
            // Only a start without the flag lets a later step use it.
            self.world.kill(host, false);
            self.start(host).await?;
        }
        if let Some(down) = down {
            self.start(down).await?;
        }
        Ok(())
    }

    /// Starts a member on an old copy of its disk. It must exit, and from then on do so even if it
    /// reaches no peer.
    pub(super) async fn start_on_old_copy(&mut self) -> Checked {
        if self.world.plan.members == 1 {
            return Ok(());
        }
        // At cluster version 1, members do not report their WAL positions.
        self.finalize_upgrade().await?;
        self.backup.end_coverage();
        let host = self.client.any_host();
        let copy = self.outdated_copy(host).await;
        self.world.kill(host, false);
        let current = self.world.with(host, |machine| {
            machine.served.clear();
            machine.is_outsider = true;
            std::mem::replace(&mut machine.disk, copy)
        });
        if self.chance(2) {
            // No leader then remembers what the member acknowledged, so only its WAL position is left.
            for other in self.world.hosts().filter(|other| *other != host) {
                self.world.kill(other, false);
                self.start(other).await?;
                self.world.sleep_us(3 * SECOND).await;
            }
        }
        for what in ["an old copy", "an old copy that was detected before"] {
            self.world.start(host, Role::Operated);
            let exit = self.exit_within(host, 10 * self.world.plan.election_us()).await;
            is_refused(&format!("the start of member {host} on {what}"), exit, "OlderCopy")?;
            self.cut_off(host);
        }
        self.world.fabric.heal_all();
        self.world.with(host, |machine| (machine.disk, machine.is_outsider) = (current, false));
        // The copy may have reported a longer WAL than this disk has. A full stop forgets that report.
        self.world.hosts().for_each(|host| self.world.kill(host, false));
        for host in self.world.hosts() {
            self.start(host).await?;
        }
        self.recover("a start on an old copy").await
    }
}
