//! The metadata that a checkpoint stores for each group besides its trees: the applied index and
//! term, the Raft configuration, and the position of the last installed Raft snapshot.

use crate::cluster::catalogue::CatalogueEntry;
use crate::codec::raft::{decode_conf_state, encode_conf_state};
use crate::codec::reader::Reader;
use crate::codec::varint::put_varint;
use crate::multiraft::output::{BOOT_INDEX, BOOT_TERM};
use crate::types::{ConfState, LogIndex, NodeId, StorageError, Term};
use bytes::{Bytes, BytesMut};
use std::path::Path;

const FORMAT: u64 = 1;

/// A group's metadata in a checkpoint. The store treats it as opaque bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMeta {
    /// Index of the last entry applied to the trees.
    pub applied: LogIndex,
    /// Term of the entry at `applied`.
    pub term: Term,
    /// The group's configuration at `applied`.
    pub conf: ConfState,
    /// Index and term of the last installed Raft snapshot, or of the group's initial state.
    ///
    /// Startup uses this if the Raft log ends before `applied`, to decide whether entries were
    /// lost. If `applied` equals this index, nothing is lost: the member had checkpointed the
    /// snapshot, but stopped before it recorded the log's new start in the WAL. Startup then writes
    /// that record. In any other case the log has lost entries.
    pub installed: (LogIndex, Term),
}

impl GroupMeta {
    /// Returns the initial metadata for a new replica on the member `node`. `listed` is the group's
    /// entry in the cluster's list of groups.
    ///
    /// If `node` has hosted the group since the group was created, the replica starts from the
    /// group's initial state, at `BOOT_INDEX`. Otherwise it starts empty and needs a Raft snapshot.
    pub fn born(listed: &CatalogueEntry, node: NodeId) -> GroupMeta {
        if !listed
            .placement
            .as_ref()
            .map_or(&*listed.born, |placement| &placement.natives)
            .contains(&node)
        {
            return GroupMeta::default();
        }
        let start = (BOOT_INDEX, BOOT_TERM);
        let conf = ConfState::of_voters(listed.born.iter().copied().collect());
        GroupMeta { applied: start.0, term: start.1, conf, installed: start }
    }

    /// Returns whether the replica is still waiting for its first Raft snapshot.
    pub fn is_empty(&self) -> bool {
        self.applied == LogIndex::ZERO
    }

    /// Returns whether no entry has been applied since the initial state or the last Raft snapshot.
    pub fn is_as_installed(&self) -> bool {
        self.installed == (self.applied, self.term)
    }

    /// Encodes the metadata for a checkpoint.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        put_varint(&mut out, FORMAT);
        put_varint(&mut out, self.applied.0);
        put_varint(&mut out, self.term.0);
        put_varint(&mut out, self.installed.0.0);
        put_varint(&mut out, self.installed.1.0);
        encode_conf_state(&self.conf, &mut out);
        // The store keeps the result in memory, so copy it into a buffer without unused capacity.
        Bytes::copy_from_slice(&out)
    }

    /// Decodes what `encode` wrote. `path` is the store file, and is used only in errors.
    pub fn decode(bytes: &Bytes, path: &Path) -> Result<GroupMeta, StorageError> {
        let mut reader = Reader::new(bytes);
        let mut parse = || {
            let format = reader.varint("format")?;
            let applied = LogIndex(reader.varint("applied index")?);
            let term = Term(reader.varint("applied term")?);
            let installed = (
                LogIndex(reader.varint("installed index")?),
                Term(reader.varint("installed term")?),
            );
            let conf = decode_conf_state(&mut reader)?;
            Ok((format, GroupMeta { applied, term, conf, installed }))
        };

        match parse() {
            Ok((FORMAT, meta)) => Ok(meta),
            Ok((format, _)) => Err(StorageError::Mismatch {
                path: path.to_path_buf(),
                what: "Raft group metadata format",
                expected: FORMAT.to_string(),
                found: format.to_string(),
            }),
            Err::<_, crate::codec::DecodeError>(error) => {
                Err(StorageError::corrupt(path, 0, "Raft group metadata", error.what))
            }
        }
    }
}
