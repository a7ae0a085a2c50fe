//! Steps that save backup files: snapshots, and copies of a member's files.

use super::model::Window;
use super::{Operator, WAL_DIR, client};
use crate::plan::{MS, SECOND};
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use std::fmt::Debug;
use std::path::{Path, PathBuf};

const STORE: &str = "/data/member/snap/db";
/// Maximum age of the data in a member's store file. It is the checkpoint interval (one second)
/// plus the time by which a replica may lag behind the leader.
const STORE_AGE_US_MAX: u64 = SECOND + REPLICA_LAG_US_MAX;
const REPLICA_LAG_US_MAX: u64 = 500 * MS;
const COPY_CHUNK_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Snapshot,
    SnapshotWithMemberDown,
    /// A copy of `member/snap/db` from a running member.
    StoreCopy,
    /// A copy of the store and the WAL from a member that lost power.
    DirectoryCopy,
}

#[derive(Clone)]
pub struct SavedFile {
    pub kind: Kind,
    /// The backup must hold a state that the cluster had during this period.
    pub window: Window,
    /// The path and content of each file. The first file is the one passed to the restore.
    pub contents: Vec<(PathBuf, Vec<u8>)>,
}

impl Operator {
    fn keep(&mut self, kind: Kind, from_us: u64, contents: Vec<(PathBuf, Vec<u8>)>) {
        let window = Window { from_us, to_us: self.now_us() };
        self.files.push(SavedFile { kind, window, contents });
    }

    pub(super) async fn save_snapshot(&mut self) {
        let from_us = self.now_us();
        let (file, _) = self.client.retry_anywhere("snapshot", client::snapshot).await;
        self.keep(Kind::Snapshot, from_us, vec![("/backup/snapshot.db".into(), file)]);
    }

    pub(super) async fn save_snapshot_with_member_down(&mut self) -> Checked {
        let down = self.client.any_host();
        let others: Vec<usize> = self.world.hosts().filter(|host| *host != down).collect();
        if others.is_empty() {
            return Ok(());
        }
        // Let all replicas catch up before the member goes down. A keyspace may then lose its
        // quorum, in which case the snapshot copies the keyspace from one of the remaining
        // replicas.
        self.world.sleep_us(REPLICA_LAG_US_MAX).await;
        let from_us = self.now_us() - REPLICA_LAG_US_MAX;
        self.backup.end_coverage();
        self.world.kill(down, false);
        self.pause(0, 3 * SECOND).await;
        let (file, _) = self.client.retry("snapshot", &others, client::snapshot).await;
        self.keep(
            Kind::SnapshotWithMemberDown,
            from_us,
            vec![("/backup/snapshot.db".into(), file)],
        );
        self.start(down).await?;
        self.recover("a snapshot with a member down").await
    }

    /// Copies the store file a chunk at a time while the member writes to it, as `cp` does.
    pub(super) async fn copy_store_file(&mut self) {
        self.world.sleep_us(STORE_AGE_US_MAX).await;
        let from_us = self.now_us() - STORE_AGE_US_MAX;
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
                self.world.sleep_us(pause_us).await;
            }
        }
        self.keep(Kind::StoreCopy, from_us, vec![("/backup/db".into(), copy)]);
    }

    /// Saves the store and WAL of a member that was up to date when it lost power just now.
    pub(super) fn copy_directory(&mut self, host: usize) {
        let disk = self.disk(host);
        let contents = |path: &Path| disk.contents(path).expect("the file was listed");
        let mut copy = vec![("/backup/member/snap/db".into(), contents(Path::new(STORE)))];
        for path in disk.files() {
            let name =
                path.strip_prefix("/data/member/wal").or_else(|_| path.strip_prefix(WAL_DIR));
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
