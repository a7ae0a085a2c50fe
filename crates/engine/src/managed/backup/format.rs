//! The file format of a backup.
//!
//! ```text
//! file:   "quorate backup\n" | format | manifest | (group | items*)* | end
//! frame:  length 4 | kind 1 | body | checksum 4
//! ```
//!
//! Each checksum covers the whole file up to it, so frames cannot be dropped or reordered.

use super::BackupError;
use crate::codec::varint::{put_bool, put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::io::{Disk, File, OpenMode};
use crate::multiraft::wire::SnapshotItem;
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, GroupId, LogIndex, StorageError, Term, limits};
use bytes::{BufMut, Bytes, BytesMut};
use std::path::Path;
use std::sync::Arc;

const MAGIC: &[u8] = b"quorate backup\n";
/// The cluster version that each format needs. Format 2 may split records, and has newer rows in the
/// services tree.
const FORMATS: [(u8, ClusterVersion); 2] = [(1, ClusterVersion::V3), (2, ClusterVersion::V4)];

/// What a backup is a backup of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub cluster: ClusterId,
    pub cluster_name: String,
    /// The ID, name and replica count of every named group. A count of 0 means every member.
    pub groups: Vec<(GroupId, String, u64)>,
}

/// The position of one group's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub group: GroupId,
    pub index: LogIndex,
    pub term: Term,
    pub version: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Manifest(Manifest),
    Group(Position),
    Items(Vec<SnapshotItem>),
    End,
}

impl Frame {
    /// Returns the frame's kind and body.
    pub fn to_bytes(&self) -> Result<Bytes, StorageError> {
        let mut body = BytesMut::new();
        self.encode(&mut body);
        if body.len() > limits::FRAME_BYTES_MAX {
            let cause = format!("a value of about {} bytes is too large for a backup", body.len());
            return Err(StorageError::application(cause));
        }
        Ok(body.freeze())
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Frame::Manifest(Manifest { cluster, cluster_name, groups }) => {
                out.put_u8(0);
                out.put_u64_le(cluster.0);
                put_bytes(out, cluster_name.as_bytes());
                put_varint(out, groups.len() as u64);
                for (group, name, replicas) in groups {
                    put_varint(out, group.0);
                    put_bytes(out, name.as_bytes());
                    put_varint(out, *replicas);
                }
            }
            Frame::Group(Position { group, index, term, version }) => {
                out.put_u8(1);
                [group.0, index.0, term.0].into_iter().for_each(|number| put_varint(out, number));
                out.put_u32_le(*version);
            }
            Frame::Items(items) => {
                out.put_u8(2);
                put_varint(out, items.len() as u64);
                for item in items {
                    out.put_u8(item.kind);
                    put_bool(out, item.live);
                    put_bytes(out, &item.key);
                    put_bytes(out, &item.value);
                }
            }
            Frame::End => out.put_u8(3),
        }
    }

    fn decode(bytes: &Bytes) -> Result<Frame, DecodeError> {
        let r = &mut Reader::new(bytes);
        let frame = match r.u8("kind of frame")? {
            0 => Frame::Manifest(Manifest {
                cluster: ClusterId(r.u64_le("cluster ID")?),
                cluster_name: r.string("cluster name")?,
                groups: r.list(3, "groups", |r| {
                    Ok((GroupId(r.varint("group")?), r.string("name")?, r.varint("replicas")?))
                })?,
            }),
            1 => Frame::Group(Position {
                group: GroupId(r.varint("group")?),
                index: LogIndex(r.varint("index")?),
                term: Term(r.varint("term")?),
                version: r.u32_le("version")?,
            }),
            2 => Frame::Items(r.list(4, "items", crate::multiraft::wire::read_item)?),
            3 => Frame::End,
            _ => return Err(r.error("a known kind of frame")),
        };
        r.finish().map(|()| frame)
    }
}

/// A position in a backup file, with the checksum of everything before it.
#[derive(Clone, Debug)]
pub(super) struct Frames {
    pub file: Arc<dyn File>,
    pub version: ClusterVersion,
    offset: u64,
    crc: crc32fast::Hasher,
}

impl Frames {
    /// Creates a backup file without frames, for a cluster at `version`.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        version: ClusterVersion,
    ) -> Result<Frames, StorageError> {
        let (format, version) = FORMATS[usize::from(version >= ClusterVersion::V4)];
        let file = disk.open(path, OpenMode::CreateNew)?;
        file.write_at(&[MAGIC, &[format]], 0)?;
        Ok(Frames { file, version, offset: MAGIC.len() as u64 + 1, crc: crc32fast::Hasher::new() })
    }

    /// Appends the result of `Frame::to_bytes`.
    pub fn write(&mut self, body: &[u8]) -> Result<(), StorageError> {
        let length = (body.len() as u32).to_le_bytes();
        let crc = self.add(&length, body).to_le_bytes();
        self.file.write_at(&[&length, body, &crc], self.offset)?;
        // Start the write now, so that a large backup does not fill the page cache with dirty pages.
        self.file.write_out(self.offset, body.len() as u64);
        self.offset += body.len() as u64 + 8;
        Ok(())
    }

    fn add(&mut self, length: &[u8], body: &[u8]) -> u32 {
        self.crc.update(length);
        self.crc.update(body);
        self.checksum()
    }

    pub fn checksum(&self) -> u32 {
        self.crc.clone().finalize()
    }

    /// Opens a backup file at its first frame.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Frames, BackupError> {
        let file = disk.open(path, OpenMode::Read)?;
        let mut head = [0; MAGIC.len() + 1];
        file.read_at(&mut head, 0)?;
        let invalid = |reason| BackupError::Invalid { path: path.into(), reason };
        let Some([format]) = head.strip_prefix(MAGIC) else {
            return Err(invalid("it was not written by `Node::backup` or `Group::export`".into()));
        };
        let Some(&(_, version)) = FORMATS.iter().find(|(known, _)| known == format) else {
            return Err(invalid(format!("this release cannot read format {format}")));
        };
        Ok(Frames { file, version, offset: head.len() as u64, crc: crc32fast::Hasher::new() })
    }

    pub fn invalid(&self, reason: impl Into<String>) -> BackupError {
        BackupError::Invalid { path: self.file.path().into(), reason: reason.into() }
    }

    pub fn read(&mut self) -> Result<Frame, BackupError> {
        let at = self.offset;
        let left = self.file.len()?.saturating_sub(self.offset);
        let mut length = [0; 4];
        self.file.read_at(&mut length, at)?;
        let bytes = u32::from_le_bytes(length) as usize;
        if bytes as u64 + 8 > left || bytes > limits::FRAME_BYTES_MAX {
            return Err(self.invalid(format!("it is truncated or damaged after offset {at}")));
        }

        let mut body = vec![0; bytes + 4];
        self.file.read_exact_at(&mut body, at + 4)?;
        let crc = body.split_off(bytes);
        if self.add(&length, &body).to_le_bytes()[..] != crc {
            return Err(self.invalid(format!("the data at offset {at} fails its checksum")));
        }

        self.offset += bytes as u64 + 8;
        match Frame::decode(&body.into()) {
            Ok(Frame::End) if bytes as u64 + 8 < left => Err(self.invalid("data follows its end")),
            decoded => decoded.map_err(|error| self.invalid(format!("at offset {at}: {error}"))),
        }
    }
}
