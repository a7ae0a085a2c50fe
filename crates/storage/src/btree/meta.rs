//! The two meta pages, each of which describes one checkpoint in a single sector.
//!
//! Checkpoint `n` is written to page `n % 2` after everything that it references is durable. A torn
//! meta page fails its CRC, and the store then opens from the other one.

use super::page::{PAGE_BYTES, PageRef, u32_at, u64_at};
use crate::types::{ClusterId, Incarnation, NodeId};

/// Identifies the member that owns a store. The store only records it, and the caller must check
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The ID of the member's cluster.
    pub cluster: ClusterId,
    /// The member's ID.
    pub node: NodeId,
    /// The random ID of the member's data directory.
    pub incarnation: Incarnation,
}

pub(super) const META_PAGES: u64 = 2;
const MAGIC: &[u8; 8] = b"quorate\x01";
/// The newest version of the store's file format. All earlier versions can be read too.
///
/// - Format 2 allows an MVCC record to omit its key.
/// - Format 3 allows a tree to have an overwrite buffer.
/// - Format 4 allows a group to have a history limit and the ID of the restore that loaded it.
/// - Format 5 allows the root group to have a cluster version, and an MVCC record to be compressed.
/// - Format 6 allows the log commands and records of cluster version 3.
/// - Format 7 allows those of cluster version 4, and inline trees.
/// - Format 8 allows those of cluster version 5.
/// - Format 9 allows those of cluster version 6.
pub const FORMAT: u32 = 9;
/// The file format version that a store writes until `Store::raise_format` is called.
pub(super) const BASE_FORMAT: u32 = 4;

/// Returns the format version from the first bytes of a store file, or `None` if they do not belong
/// to a store.
pub fn format_of(head: &[u8]) -> Option<u32> {
    (head.len() >= 12 && head[..8] == *MAGIC).then(|| u32_at(head, 8))
}

/// Size of the used part of a meta page: one sector, which a disk writes as a unit.
const META_BYTES: usize = 512;
/// Maximum checkpoint number. No store reaches it, and incrementing it cannot overflow.
const CHECKPOINT_MAX: u64 = u64::MAX / 2;
const CRC_AT: usize = META_BYTES - 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub format: u32,
    pub identity: StoreIdentity,
    pub checkpoint: u64,
    /// The root of the catalogue tree, or `None` if the catalogue is empty.
    pub catalogue: Option<PageRef>,
    pub catalogue_level: u8,
    pub catalogue_entries: u64,
    /// The location of the free-space map's index, which lists the map's chunks. `None` if the
    /// store has no map yet, because only the meta pages are in use.
    pub space: Option<PageRef>,
    /// Number of chunks in the free-space map.
    pub chunks: u64,
    /// Number of pages in use, including the meta pages.
    pub used: u64,
    /// One past the highest page in use. A shorter file has lost data.
    pub high: u64,
}

impl Meta {
    pub fn empty(identity: StoreIdentity, checkpoint: u64) -> Meta {
        Meta {
            format: BASE_FORMAT,
            identity,
            checkpoint,
            catalogue: None,
            catalogue_level: 0,
            catalogue_entries: 0,
            space: None,
            chunks: 0,
            used: META_PAGES,
            high: META_PAGES,
        }
    }

    /// Returns which of the two meta pages, 0 or 1, describes this checkpoint.
    pub fn page(&self) -> u64 {
        self.checkpoint % META_PAGES
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; PAGE_BYTES];
        out[0..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&self.format.to_le_bytes());
        out[12..16].copy_from_slice(&(PAGE_BYTES as u32).to_le_bytes());

        let words = [
            self.checkpoint,
            self.identity.cluster.0,
            self.identity.node.0,
            self.identity.incarnation.0,
            self.high,
            self.used,
            self.chunks,
            self.catalogue_entries,
            u64::from(self.catalogue_level),
        ];
        for (i, word) in words.iter().enumerate() {
            out[16 + 8 * i..24 + 8 * i].copy_from_slice(&word.to_le_bytes());
        }

        if let Some(page) = self.catalogue {
            page.encode(&mut out[96..120]);
        }
        if let Some(page) = self.space {
            page.encode(&mut out[120..144]);
        }

        Meta::recompute_checksums(&mut out);
        out
    }

    /// Recomputes the CRC of an encoded meta page.
    pub fn recompute_checksums(bytes: &mut [u8]) {
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        bytes[CRC_AT..META_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes the meta read from page `page`. The error describes why it is invalid.
    pub fn decode(bytes: &[u8], page: u64) -> Result<Meta, String> {
        if bytes.len() < META_BYTES || bytes[0..8] != *MAGIC {
            return Err("no meta page".into());
        }
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        if crc != u32_at(bytes, CRC_AT) {
            return Err(format!(
                "the meta page fails its checksum (computed CRC {crc:08x}, stored CRC {:08x})",
                u32_at(bytes, CRC_AT)
            ));
        }

        let (format, page_bytes) = (u32_at(bytes, 8), u32_at(bytes, 12));
        if !(1..=FORMAT).contains(&format) || page_bytes as usize != PAGE_BYTES {
            return Err(format!(
                "this release cannot read a store file that has format {format} and a page size of \
                 {page_bytes} bytes"
            ));
        }

        let word = |i: usize| u64_at(bytes, 16 + 8 * i);
        let reference = |at: usize| Some(PageRef::decode(&bytes[at..])).filter(|r| r.page != 0);
        let meta = Meta {
            format,
            checkpoint: word(0),
            identity: StoreIdentity {
                cluster: ClusterId(word(1)),
                node: NodeId(word(2)),
                incarnation: Incarnation(word(3)),
            },
            high: word(4),
            used: word(5),
            chunks: word(6),
            catalogue_entries: word(7),
            catalogue_level: u8::try_from(word(8)).unwrap_or(u8::MAX),
            catalogue: reference(96),
            space: reference(120),
        };

        if meta.checkpoint > CHECKPOINT_MAX {
            return Err(format!("out-of-range checkpoint number {}", meta.checkpoint));
        }
        if meta.page() != page {
            return Err(format!(
                "the store file has two meta pages, and checkpoint {} is recorded in the wrong one",
                meta.checkpoint
            ));
        }
        Ok(meta)
    }
}
