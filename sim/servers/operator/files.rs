//! Steps that save backup files: snapshots, and copies of a member's files.

use super::model::Window;
use super::reach::{self, Homes};
use super::refusals::is_usable;
use super::{Operator, client};
use crate::plan::{MS, SECOND};
use quorate::backup::{Image, SnapshotWriter, WalSource};
use quorate::member::StoreSource;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub const STORE: &str = "/data/member/snap/db";
/// Maximum age of the data in a member's store file. It is what docs/recovery/store-file.md promises under
/// lasting writes, plus the time by which a replica may lag behind the leader.
const STORE_AGE_US_MAX: u64 = 5 * SECOND + REPLICA_LAG_US_MAX;
pub const REPLICA_LAG_US_MAX: u64 = 500 * MS;
const COPY_CHUNK_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Snapshot,
    /// A copy of `member/snap/db` from a running member.
    StoreCopy,
    /// A copy of the store and the WAL from a member that lost power.
    DirectoryCopy,
    /// A snapshot that was built from the disks of all members, taken at different moments.
    MachineImages,
}

#[derive(Clone)]
pub struct SavedFile {
    pub kind: Kind,
    /// The backup must hold a state that the cluster had during this period.
    pub window: Window,
    /// The path and content of each file. The first file is the one passed to the restore.
    pub contents: Vec<(PathBuf, Vec<u8>)>,
    /// For a snapshot that was allowed to be incomplete, the keyspaces that were out of reach.
    pub may_lack: Vec<String>,
}

impl SavedFile {
    pub fn is_complete_snapshot(&self) -> bool {
        self.kind == Kind::Snapshot && self.may_lack.is_empty()
    }
}

impl Operator {
    fn keep(&mut self, kind: Kind, from_us: u64, contents: Vec<(PathBuf, Vec<u8>)>) {
        let window = Window { from_us, to_us: self.now_us() };
        self.files.push(SavedFile { kind, window, contents, may_lack: Vec::new() });
    }

    /// Keeps a snapshot that `server` has just saved. `homes` are those from when it began.
    fn keep_snapshot(&mut self, from_us: u64, homes: Vec<Homes>, saved: ((Vec<u8>, bool), usize)) {
        let ((file, allow_incomplete), server) = saved;
        let out_of_reach = self.exposure.disturbed.out_of_reach(&self.world, server, homes);
        self.files.push(SavedFile {
            kind: Kind::Snapshot,
            window: Window { from_us, to_us: self.now_us() },
            contents: vec![("/backup/snapshot.db".into(), file)],
            may_lack: if allow_incomplete { out_of_reach } else { Vec::new() },
        });
    }

    pub(super) async fn save_snapshot(&mut self) {
        let from_us = self.exposure.oldest_state_us();
        let homes = reach::homes(&self.world);
        let save = |channel| client::snapshot_allowing(channel, self.chance(2));
        let saved = self.client.retry_anywhere("snapshot", save).await;
        self.keep_snapshot(from_us, homes, saved);
    }

    pub(super) async fn save_snapshot_with_member_down(&mut self) -> Checked {
        let down = self.client.any_host();
        let others: Vec<usize> = self.world.hosts().filter(|host| *host != down).collect();
        if others.is_empty() {
            return Ok(());
        }
        // Let all replicas catch up before the member goes down. A keyspace may then lose its
        // quorum, in which case the member that saves the snapshot copies its own replica.
        self.world.sleep_us(REPLICA_LAG_US_MAX).await;
        let from_us = self.now_us() - REPLICA_LAG_US_MAX;
        self.backup.end_coverage();
        self.world.kill(down, false);
        self.exposure.disturbed.add(down);
        self.expose_starts();
        self.pause(0, 3 * SECOND).await;
        let homes = reach::homes(&self.world);

        // The member that is down stays so, and a refusal would be repeated unless gaps are allowed.
        let allows_gaps = AtomicBool::new(self.chance(2));
        let save =
            |channel| client::snapshot_allowing(channel, allows_gaps.swap(true, Ordering::Relaxed));
        let saved = self.client.retry("snapshot", &others, save).await;
        self.keep_snapshot(from_us, homes, saved);
        self.start(down).await?;
        self.recover("a snapshot with a member down").await
    }

    /// Copies the store file a chunk at a time while the member writes to it, as `cp` does.
    pub(super) async fn copy_store_file(&mut self) {
        self.world.sleep_us(SECOND + REPLICA_LAG_US_MAX).await;
        let from_us = self.now_us().saturating_sub(STORE_AGE_US_MAX);
        let disk = self.disk(self.client.any_host());
        let file =
            Disk::open(&disk, Path::new(STORE), OpenMode::Read).expect("a member has a store");
        let pause_us = [MS, 20 * MS, 400 * MS][self.client.draw(3) as usize];
        let (mut copy, mut chunk) = (Vec::new(), vec![0; COPY_CHUNK_BYTES]);
        // Pause between chunks only for the first `len` bytes. The member keeps extending the file,
        // so a copy that always paused might never reach the end.
        let len = file.len().expect("this disk has no faults") as usize;
        while let read @ 1.. =
            file.read_at(&mut chunk, copy.len() as u64).expect("this disk has no faults")
        {
            copy.extend(&chunk[..read]);
            if copy.len() < len {
                self.world.pause_us(pause_us).await;
            }
        }
        self.keep(Kind::StoreCopy, from_us, vec![("/backup/db".into(), copy)]);
    }

    /// Builds a snapshot from disk images, as `utl snapshot save` does. It must take each keyspace
    /// from the newest image that has it.
    pub(super) async fn save_machine_images(&mut self) -> Checked {
        let is_everywhere = self.with_history(|it| {
            it.keyspaces.iter().all(|it| it.replicas == 0 || it.deleted.is_some())
        });
        let (mut stores, mut times_us) = (Vec::new(), Vec::new());
        for host in self.world.hosts() {
            self.pause(REPLICA_LAG_US_MAX, 2 * SECOND).await;
            times_us.push(self.now_us() - REPLICA_LAG_US_MAX);
            let disk: Arc<dyn Disk> = Arc::new(self.disk(host).fork());
            let store = StoreSource::open_with(
                &disk,
                Path::new(STORE),
                &WalSource::At(self.wal_dir(host).into()),
            );
            is_usable(
                &format!("the disk image of member {host}"),
                store.is_ok(),
                &store.as_ref().err(),
            )?;
            stores.extend(store);
        }
        stores.rotate_left(self.client.any_host());
        let (disk, path) = (MemDisk::new(1), Path::new("/backup/snapshot.db"));
        let saved = Image::newest_of(&stores).and_then(|(image, _)| {
            disk.create_dir_all(Path::new("/backup"))?;
            Ok(SnapshotWriter::of_image(image).write_file(&disk, path)?)
        });
        is_usable("a snapshot of disk images", saved.is_ok(), &saved)?;
        let from_us = times_us[if is_everywhere { times_us.len() - 1 } else { 0 }];
        self.keep(
            Kind::MachineImages,
            from_us,
            vec![(path.into(), disk.contents(path).unwrap_or_default())],
        );
        Ok(())
    }

    /// Saves the store and WAL of a member that was up to date when it lost power just now.
    pub(super) fn copy_directory(&mut self, host: usize) {
        let disk = self.disk(host);
        let contents = |path: &Path| disk.contents(path).expect("the file was listed");
        let mut copy = vec![("/backup/member/snap/db".into(), contents(Path::new(STORE)))];
        for path in disk.files() {
            let name = path.strip_prefix(self.wal_dir(host));
            copy.extend(
                name.map(|name| (Path::new("/backup/member/wal").join(name), contents(&path))),
            );
        }
        self.keep(Kind::DirectoryCopy, self.now_us() - REPLICA_LAG_US_MAX, copy);
    }
}

pub fn put_file(disk: &MemDisk, path: &Path, contents: &[u8]) {
    let directory = path.parent().expect("the path is absolute");
    let written = disk.create_dir_all(directory).and_then(|()| {
        let file = Disk::open(disk, path, OpenMode::CreateNew)?;
        file.write_at(&[contents], 0)?;
        file.sync_data()?;
        disk.sync_dir(directory)
    });
    written.expect("this disk has no faults");
}

/// Deletes the file `path`, or all files below it.
pub fn remove_files(disk: &MemDisk, path: &str) {
    for file in disk.files().into_iter().filter(|file| file.starts_with(path)) {
        let directory = file.parent().expect("the path is absolute");
        disk.unlink(&file)
            .and_then(|()| disk.sync_dir(directory))
            .expect("this disk has no faults");
    }
}

/// Replaces the files below `to_dir` with those below `from_dir`.
pub fn copy_dir(from: &MemDisk, from_dir: &str, to: &MemDisk, to_dir: &str) {
    remove_files(to, to_dir);
    for path in from.files() {
        if let Ok(name) = path.strip_prefix(from_dir) {
            put_file(
                to,
                &Path::new(to_dir).join(name),
                &from.contents(&path).expect("the file was listed"),
            );
        }
    }
}
