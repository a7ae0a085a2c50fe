//! The file `member/clean-shutdown`, which lets a gracefully stopped member serve reads again
//! without a quorum.
//!
//! The file lists the replicas that had caught up (`readiness`), each with its applied index and
//! last log index. The next start removes the file before anything runs, so it never describes the
//! state after a crash. An older release does not know the file and leaves it in place. If that
//! release advances a replica, the recorded indexes no longer match and are ignored. A file that is
//! torn or belongs to another data directory is ignored too.
//!
//! ```text
//! one frame (`codec::frame`): incarnation u64 | count | for each replica: group, applied, last, as varints
//! ```

use crate::StateMachine;
use crate::codec::frame::{put_frame, split_frame};
use crate::codec::varint::put_varint;
use crate::codec::{DecodeError, Reader};
use crate::core::Core;
use crate::io::{Disk, OpenMode};
use crate::types::{GroupId, Incarnation, LogIndex, StorageError};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};

/// Maximum size of the file, far more than the largest number of groups needs.
const FILE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub group: GroupId,
    pub applied: LogIndex,
    pub last: LogIndex,
}

impl Position {
    /// Returns whether the replica still has the applied index and last log index that were
    /// recorded at shutdown.
    pub fn matches<M: StateMachine>(&self, core: &Core<M>) -> bool {
        // The log may now end at the applied index even if it ended earlier at shutdown. That
        // happens if a Raft snapshot was installed just before the shutdown, because recovery then
        // restarts the log at the snapshot's index.
        core.applied_index(self.group) == Some(self.applied)
            && core.logged(self.group).is_some_and(|(_, last)| last <= self.last.max(self.applied))
    }
}

#[derive(Debug)]
pub(super) struct CleanShutdownFile {
    path: PathBuf,
    incarnation: Incarnation,
}

impl CleanShutdownFile {
    /// Creates a handle to a data directory's clean-shutdown file, without accessing the disk.
    pub fn new(data_dir: &Path, incarnation: Incarnation) -> CleanShutdownFile {
        CleanShutdownFile { path: data_dir.join("member/clean-shutdown"), incarnation }
    }

    /// Reads the file, if there is one, and removes it durably.
    pub fn take(&self, disk: &dyn Disk) -> Result<Vec<Position>, StorageError> {
        if !disk.exists(&self.path)? {
            return Ok(Vec::new());
        }
        probe("startup/clean-shutdown-found");
        let file = disk.open(&self.path, OpenMode::Read)?;
        let mut bytes = BytesMut::zeroed(file.len()?.min(FILE_BYTES_MAX as u64) as usize);
        file.read_exact_at(&mut bytes, 0)?;
        disk.unlink(&self.path)?;
        disk.sync_dir(self.directory())?;
        let payload = split_frame(&mut bytes, FILE_BYTES_MAX).ok().flatten();
        Ok(payload.and_then(|payload| self.decode(&payload).ok()).unwrap_or_default())
    }

    /// Creates and syncs the file with the given positions.
    pub fn write(&self, disk: &dyn Disk, positions: &[Position]) -> Result<(), StorageError> {
        let mut payload = BytesMut::new();
        payload.put_u64_le(self.incarnation.0);
        put_varint(&mut payload, positions.len() as u64);
        for Position { group, applied, last } in positions {
            [group.0, applied.0, last.0].into_iter().for_each(|it| put_varint(&mut payload, it));
        }
        let mut bytes = BytesMut::new();
        put_frame(&mut bytes, &payload);
        let file = disk.open(&self.path, OpenMode::CreateNew)?;
        file.write_at(&[&bytes], 0)?;
        file.sync_data()?;
        disk.sync_dir(self.directory())
    }

    fn decode(&self, payload: &Bytes) -> Result<Vec<Position>, DecodeError> {
        let r = &mut Reader::new(payload);
        if r.u64_le("incarnation")? != self.incarnation.0 {
            return Err(r.error("the ID of this data directory"));
        }
        r.list(3, "replicas", |r| {
            Ok(Position {
                group: GroupId(r.varint("group")?),
                applied: LogIndex(r.varint("applied index")?),
                last: LogIndex(r.varint("last index")?),
            })
        })
    }

    fn directory(&self) -> &Path {
        self.path.parent().expect("the marker is in the member directory")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::MemDisk;

    const POSITIONS: [Position; 2] = [
        Position { group: GroupId::ROOT, applied: LogIndex(700), last: LogIndex(702) },
        Position { group: GroupId(9), applied: LogIndex(3), last: LogIndex(3) },
    ];

    fn written() -> (MemDisk, CleanShutdownFile) {
        let (disk, marker) =
            (MemDisk::new(1), CleanShutdownFile::new(Path::new("/d"), Incarnation(5)));
        disk.create_dir_all(marker.directory()).unwrap();
        marker.write(&disk, &POSITIONS).unwrap();
        disk.crash();
        (disk, marker)
    }

    #[test]
    fn it_vouches_for_one_start_only() {
        let (disk, marker) = written();
        assert_eq!(marker.take(&disk).unwrap(), POSITIONS);
        disk.crash();
        assert_eq!(marker.take(&disk).unwrap(), []);
    }

    #[test]
    fn a_damaged_or_foreign_file_vouches_for_nothing() {
        let (disk, marker) = written();
        let len = disk.contents(&marker.path).unwrap().len() as u64;
        for at in 0..len {
            let (flipped, cut) = (disk.fork(), disk.fork());
            flipped.flip_bit(&marker.path, at * 8);
            cut.resize(&marker.path, at);
            assert_eq!(marker.take(&flipped).unwrap(), [], "bit flipped in byte {at}");
            assert_eq!(marker.take(&cut).unwrap(), [], "cut at {at}");
        }
        assert_eq!(
            CleanShutdownFile::new(Path::new("/d"), Incarnation(6)).take(&disk).unwrap(),
            []
        );
    }
}
