//! The second copy of each batch's metadata, in segments of format 2.
//!
//! A batch's *metadata* is everything but its entries' data: terms, votes, and the index, term and
//! checksum of each entry. Peers can replace a lost entry, but they cannot know how this member has
//! voted or which entries it has acknowledged. The metadata is therefore stored twice. The second
//! copy, the *mirror*, is written before the same sync as the batch, at the other end of the
//! segment. No disk block holds both.
//!
//! No peer can replace the entries of a group's only voter. In the last batch, their damage would
//! also look like an interrupted write, which must be discarded. From format 4, the mirror therefore
//! holds their data too (`Kind::AppendTwice`). Either copy then proves the write, and supplies it.

use super::batch::{
    ALIGN, COMMIT_BYTES, HEAD_BYTES, MIRROR_MAGIC, SEAL_BATCH_BYTES, ValidBatch, batch_seed,
    marker, marker_at,
};
use super::record::{Kind, RECORD_HEAD_BYTES, run_covered_bytes, u32_at, u64_at};
use quorate_raft::probes::probe;
use quorate_raft::types::variants::Numbered as _;

/// Size of the mirror of a seal, the batch that ends a segment.
pub(super) const SEAL_MIRROR_BYTES: u64 = SEAL_BATCH_BYTES + HEAD_BYTES as u64;

/// Returns the size of a mirror with this many bytes of metadata and of entries' data.
pub(super) fn size(content_bytes: usize) -> usize {
    content_bytes.next_multiple_of(ALIGN) + HEAD_BYTES
}

/// Turns `content` into the mirror of batch `number` that ends at offset `back`. The content is the
/// batch's metadata, followed by the data of the entries that are stored twice.
pub(super) fn encode(mut content: Vec<u8>, segment_seed: u32, back: usize, number: u64) -> Vec<u8> {
    let bytes = size(content.len());
    content.resize(bytes - HEAD_BYTES, 0);
    let seed = batch_seed(segment_seed, back.saturating_sub(HEAD_BYTES));
    content.extend_from_slice(&marker(MIRROR_MAGIC, seed, number, bytes as u64));
    content
}

/// Restores the metadata of the batch at offset `at` from its second copy (the mirror), which ends
/// at offset `back`. Returns `None` and changes nothing unless the result is a valid batch with
/// this `number`.
pub(super) fn restore(
    bytes: &mut [u8],
    segment_seed: u32,
    at: usize,
    back: usize,
    number: u64,
) -> Option<ValidBatch> {
    let trailer_at = back.checked_sub(HEAD_BYTES)?;
    let (magic, found, length) = marker_at(bytes, segment_seed, trailer_at)?;
    let start = back.checked_sub(usize::try_from(length).ok()?)?;
    let fits = at <= start && start + HEAD_BYTES + COMMIT_BYTES <= trailer_at;
    if (magic, found) != (MIRROR_MAGIC, number) || !fits {
        return None;
    }

    let (front, mirrors) = bytes.split_at_mut(start);
    let metadata = &mirrors[..trailer_at - start];
    let end = at.checked_add(usize::try_from(u64_at(metadata, 16)).ok()?)?;

    // Keep the original bytes, because the mirror may turn out to be damaged too.
    let before = front.get(at..end)?.to_vec();
    let restored = scatter(metadata, &mut front[at..end])
        .and_then(|()| ValidBatch::check(front, segment_seed, at, number).ok());
    if restored.is_none() {
        probe("recovery/wal-mirror-rejected");
        front[at..end].copy_from_slice(&before);
    } else {
        probe("recovery/wal-mirror-used");
    }
    restored
}

/// Copies each record of `metadata` to its place in `batch`. `metadata` omits the entries' data, so
/// those parts of `batch` are skipped and stay unchanged.
fn scatter(metadata: &[u8], batch: &mut [u8]) -> Option<()> {
    batch.get_mut(..HEAD_BYTES)?.copy_from_slice(&metadata[..HEAD_BYTES]);
    let (mut from, mut to) = (HEAD_BYTES, HEAD_BYTES);
    loop {
        let (head, rest) = metadata.get(from..)?.split_at_checked(RECORD_HEAD_BYTES)?;
        let (payload_bytes, kind) = (u32_at(head, 0) as usize, Kind::of_number(head[8])?);
        let covered =
            if kind.has_entries() { run_covered_bytes(rest).ok()? } else { payload_bytes };

        let mirrored = RECORD_HEAD_BYTES + covered;
        let record = metadata[from..].get(..mirrored)?;
        batch.get_mut(to..)?.get_mut(..mirrored)?.copy_from_slice(record);
        if kind == Kind::Commit {
            return Some(());
        }

        from += mirrored;
        to = to.checked_add(RECORD_HEAD_BYTES)?.checked_add(payload_bytes)?;
    }
}
