//! Segment files: their names and headers.
//!
//! The header holds the WAL's identity, the segment's position in the sequence of segments, and
//! every group's state at the start of the segment. The header is written and synced while the file
//! still has a temporary name. A bad header in a file with a segment's name therefore always means
//! corruption, and is never the result of a crash. From format 2 on, the file ends with a second
//! copy of the header, followed by that copy's length.

use super::record::{INDEX_MAX, checksum, u32_at, u64_at};
use super::{Wal, WalIdentity};
use crate::io::reread::Source;
use crate::io::{Disk, File, OpenMode};
use crate::types::{
    ClusterId, GroupId, HardState, Incarnation, LogIndex, NodeId, StorageError, Term,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"QUORWAL\n";
/// The newest version of the WAL's file format. This release also reads every older one.
pub const FORMAT: u32 = 4;
/// The first format that stores metadata twice.
pub(super) const MIRRORED_FORMAT: u32 = 2;
/// The first format in which a batch may be padded to the end of a disk block.
pub(super) const PADDED_FORMAT: u32 = 3;
/// The first format in which a mirror may hold entries' data too.
pub(super) const MIRRORED_DATA_FORMAT: u32 = 4;
/// The file format of a new WAL, until `Wal::raise_format` is called. This format stores
/// metadata only once.
pub(super) const BASE_FORMAT: u32 = 1;
/// Size of a header without its table of groups.
pub(super) const HEADER_FIXED_BYTES: usize = 88;
/// Size of one group's row in the header's table.
const GROUP_ROW_BYTES: usize = 56;
/// Maximum size of a segment in bytes. An `EntryLocation` has only 32 bits for an offset within a
/// segment.
pub(super) const SEGMENT_BYTES_MAX: u64 = u32::MAX as u64;
/// Upper limit for a segment's sequence number, so that incrementing the number cannot overflow. No
/// real WAL gets near it, so a higher number means corruption.
const SEQUENCE_MAX: u64 = 1 << 48;
const BATCH_NUMBER_MAX: u64 = 1 << 60;

/// Appended to corruption errors, so that the message shows the operator what to do.
const ADVICE: &str = "the WAL cannot be trusted: remove the member from the cluster and add it \
                      again with an empty data directory";

/// Returns a corruption error that includes advice for the operator.
pub(super) fn damage(
    path: &Path,
    offset: u64,
    expected: impl Into<String>,
    found: impl Into<String>,
) -> StorageError {
    StorageError::corrupt(path, offset, expected.into(), format!("{}; {ADVICE}", found.into()))
}

/// One group's hard state and log bounds at the start of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupBounds {
    pub group: GroupId,
    pub hard: HardState,
    /// Index and term of the last trimmed entry.
    pub start: (LogIndex, Term),
    pub last: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub format: u32,
    pub identity: WalIdentity,
    /// The segment's number, starting at 1. The file is named after it.
    pub sequence: u64,
    /// The file's length in bytes.
    pub length: u64,
    /// The oldest segment that was still needed when this one was created.
    pub oldest: u64,
    /// The offset, in the previous segment, of the final batch (the seal) that marks that segment
    /// as finished. 0 if this is the WAL's first segment.
    pub previous_end: u64,
    /// The number of the first batch in this segment.
    pub first_batch: u64,
    /// The state of every group, sorted by ID.
    pub groups: Vec<GroupBounds>,
}

impl Header {
    pub fn bytes(&self) -> u64 {
        Header::bytes_for(self.groups.len())
    }

    /// Returns the size of a header for this many groups, which is a multiple of 8.
    pub fn bytes_for(groups: usize) -> u64 {
        (HEADER_FIXED_BYTES + groups * GROUP_ROW_BYTES) as u64
    }

    /// Returns whether the segment stores its header and each batch's metadata twice.
    pub fn is_mirrored(&self) -> bool {
        self.format >= MIRRORED_FORMAT
    }

    /// Returns the offset at which the segment's usable space ends. That is where the second copy
    /// of the header begins, or the end of the file if the format has no such copy.
    pub fn back(&self) -> u64 {
        if !self.is_mirrored() {
            return self.length;
        }

        // The copy is followed by its length, in the last aligned 8 bytes of the file.
        self.length - self.length % 8 - 8 - self.bytes()
    }

    /// Encodes the second copy of the header, which is stored at the offset that `back` returns.
    pub fn encode_mirror(&self) -> Vec<u8> {
        let mut out = self.encode();
        out.extend_from_slice(&self.bytes().to_le_bytes());
        out
    }

    /// Returns the seed for the checksums of this segment's batches.
    pub fn seed(&self) -> u32 {
        let id = &self.identity;
        let words = [id.cluster.0, id.node.0, id.incarnation.0, self.sequence];
        words.iter().fold(0, |seed, word| checksum(seed, &[&word.to_le_bytes()]))
    }

    pub fn encode(&self) -> Vec<u8> {
        let id = &self.identity;
        let mut out = Vec::with_capacity(self.bytes() as usize);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&self.format.to_le_bytes());
        out.extend_from_slice(&[0; 4]);

        let mut put = |word: u64| out.extend_from_slice(&word.to_le_bytes());
        put(id.cluster.0);
        put(id.node.0);
        put(id.incarnation.0);
        put(self.sequence);
        put(self.length);
        put(self.oldest);
        put(self.previous_end);
        put(self.first_batch);
        put(self.groups.len() as u64);

        for row in &self.groups {
            put(row.group.0);
            put(row.hard.term.0);
            put(row.hard.vote.0);
            put(row.hard.commit.0);
            put(row.start.0.0);
            put(row.start.1.0);
            put(row.last.0);
        }

        assert!(out.len() as u64 == self.bytes(), "the header's size is a sum of its parts");
        let crc = header_checksum(&out);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Reads and validates the header of `file`: its structure, its checksum, the file's length,
    /// and that its sequence number equals `sequence`, which comes from the file's name. Uses the
    /// second copy if the first is invalid.
    pub fn read(file: &dyn File, path: &Path, sequence: u64) -> Result<Header, StorageError> {
        let length = file.len()?;
        let mirror = || {
            let end = (length - length % 8).checked_sub(8)?;
            let mut bytes = [0; 8];
            Source::Cache.read_twice(file, &mut bytes, end).ok()?;
            let at = end.checked_sub(u64::from_le_bytes(bytes))?;
            let header = Header::read_at(file, path, sequence, at, length).ok()?;
            (header.is_mirrored() && header.back() == at).then_some(header)
        };
        Header::read_at(file, path, sequence, 0, length).or_else(|error| mirror().ok_or(error))
    }

    /// Reads the copy of the header at offset `at`, in a file of `length` bytes.
    fn read_at(
        file: &dyn File,
        path: &Path,
        sequence: u64,
        at: u64,
        length: u64,
    ) -> Result<Header, StorageError> {
        if length - at < HEADER_FIXED_BYTES as u64 {
            return Err(damage(path, length, "a segment header", "the end of the file"));
        }
        let mut bytes = vec![0; HEADER_FIXED_BYTES];
        Source::Cache.read_twice(file, &mut bytes, at)?;
        if &bytes[..8] != MAGIC {
            return Err(damage(path, 0, "the magic number of a WAL segment", "invalid data"));
        }

        let rows = u64_at(&bytes, 80);
        if rows > (length - at - HEADER_FIXED_BYTES as u64) / GROUP_ROW_BYTES as u64 {
            return Err(damage(
                path,
                80,
                "a WAL segment header that fits in the file",
                format!("a header that lists {rows} Raft groups"),
            ));
        }

        // The group count `rows` comes from the file and may be corrupt. The check above keeps this
        // allocation no larger than the file.
        bytes.resize(Header::bytes_for(rows as usize) as usize, 0);
        Source::Cache.read_twice(
            file,
            &mut bytes[HEADER_FIXED_BYTES..],
            at + HEADER_FIXED_BYTES as u64,
        )?;
        let crc = header_checksum(&bytes);
        if u32_at(&bytes, 12) != crc {
            return Err(damage(path, 0, format!("header checksum {crc:08x}"), "a different one"));
        }

        let format = u32_at(&bytes, 8);
        if !(BASE_FORMAT..=FORMAT).contains(&format) {
            return Err(mismatch(path, "format", FORMAT, format));
        }

        let header = Header::decode(&bytes);
        header.check(path, sequence, length)?;
        Ok(header)
    }

    /// Decodes a header. The length of `bytes` must match the header's group count.
    pub fn decode(bytes: &[u8]) -> Header {
        let word = |at: usize| u64_at(bytes, at);
        let (rows, _) = bytes[HEADER_FIXED_BYTES..].as_chunks::<GROUP_ROW_BYTES>();
        let row = |row: &[u8; GROUP_ROW_BYTES]| GroupBounds {
            group: GroupId(u64_at(row, 0)),
            hard: HardState {
                term: Term(u64_at(row, 8)),
                vote: NodeId(u64_at(row, 16)),
                commit: LogIndex(u64_at(row, 24)),
            },
            start: (LogIndex(u64_at(row, 32)), Term(u64_at(row, 40))),
            last: LogIndex(u64_at(row, 48)),
        };

        Header {
            format: u32_at(bytes, 8),
            identity: WalIdentity {
                cluster: ClusterId(word(16)),
                node: NodeId(word(24)),
                incarnation: Incarnation(word(32)),
            },
            sequence: word(40),
            length: word(48),
            oldest: word(56),
            previous_end: word(64),
            first_batch: word(72),
            groups: rows.iter().map(row).collect(),
        }
    }

    /// Checks the fields of a header whose checksum is valid.
    fn check(&self, path: &Path, sequence: u64, length: u64) -> Result<(), StorageError> {
        if self.sequence != sequence {
            return Err(mismatch(path, "sequence number for its name", sequence, self.sequence));
        }
        if self.length != length {
            let expected = format!("a segment of {} bytes", self.length);
            return Err(damage(path, length.min(self.length), expected, format!("{length} bytes")));
        }

        let in_order = self.groups.is_sorted_by(|a, b| a.group < b.group);
        let bounds_make_sense =
            self.groups.iter().all(|g| g.start.0 <= g.last && g.last.0 <= INDEX_MAX);
        let counts_make_sense = (1..=self.sequence).contains(&self.oldest)
            && self.sequence < SEQUENCE_MAX
            && self.length <= SEGMENT_BYTES_MAX
            && (!self.is_mirrored() || 2 * self.bytes() + 16 <= self.length)
            && (1..BATCH_NUMBER_MAX).contains(&self.first_batch);
        if in_order && bounds_make_sense && counts_make_sense {
            return Ok(());
        }
        Err(damage(
            path,
            0,
            "a consistent segment header",
            "a WAL segment header with an out-of-range value or an unsorted list of Raft groups",
        ))
    }
}

/// Returns the checksum of a complete header, excluding the checksum field.
pub(super) fn header_checksum(header: &[u8]) -> u32 {
    checksum(0, &[&header[..12], &header[16..]])
}

pub(super) fn mismatch(
    path: &Path,
    what: &'static str,
    expected: impl ToString,
    found: impl ToString,
) -> StorageError {
    let (expected, found) = (expected.to_string(), found.to_string());
    StorageError::Mismatch { path: path.to_owned(), what, expected, found }
}

/// Returns a file name such as `0000000000000007.wal`. With sixteen hex digits, names sort in
/// sequence order.
pub(super) fn segment_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

/// Parses the sequence number from a segment's file name. Returns `None` for any other file.
pub(super) fn sequence_of_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let sequence = u64::from_str_radix(digits, 16).ok()?;
    (segment_name(sequence) == name).then_some(sequence)
}

/// One segment file that is in use by the WAL.
#[derive(Debug)]
pub(super) struct Segment {
    pub sequence: u64,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    /// The seed for the checksums of this segment's batches.
    pub seed: u32,
    pub length: u64,
    /// Offset of the first batch.
    pub start: u64,
    /// Offset of the end of the segment's last batch, which is where the next batch will be
    /// written.
    pub end: u64,
    /// Offset of the last batch's mirror, which is where the next mirror will end. Without mirrors,
    /// it is the file's length.
    pub back: u64,
    pub format: u32,
    /// Whether part of the file was found damaged (see `Wal::retire`).
    pub is_damaged: bool,
}

impl Segment {
    /// Opens a segment for reading.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        sequence: u64,
    ) -> Result<(Segment, Header), StorageError> {
        let path = dir.join(segment_name(sequence));
        let file = disk.open(&path, OpenMode::Read)?;
        let header = Header::read(&*file, &path, sequence)?;
        Ok((Segment::new(path, file, &header), header))
    }

    pub fn new(path: PathBuf, file: Arc<dyn File>, header: &Header) -> Segment {
        Segment {
            sequence: header.sequence,
            path,
            file,
            seed: header.seed(),
            length: header.length,
            start: header.bytes(),
            end: header.bytes(),
            back: header.back(),
            format: header.format,
            is_damaged: false,
        }
    }

    /// Returns the bytes available for batches, including the seal batch that ends the segment.
    pub fn usable(&self) -> u64 {
        let headers = if self.is_mirrored() { 2 } else { 1 };
        self.length - headers * self.start
    }

    pub fn is_mirrored(&self) -> bool {
        self.format >= MIRRORED_FORMAT
    }
}

/// Statistics of one segment, for tests and the simulator.
#[cfg(any(test, feature = "inside"))]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The segment's sequence number.
    pub sequence: u64,
    /// The file's length in bytes.
    pub bytes: u64,
    /// Bytes used by the header and the batches.
    pub used: u64,
    /// Number of entries in the segment that are still part of a Raft log.
    pub live_entries: u64,
}

impl Wal {
    /// Returns statistics of the segments in use, oldest first.
    #[cfg(any(test, feature = "inside"))]
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let info = |s: &Segment| SegmentInfo {
            sequence: s.sequence,
            bytes: s.length,
            used: s.end,
            live_entries: self.live.count(s.sequence).entries,
        };
        self.segments.iter().map(info).collect()
    }
}
