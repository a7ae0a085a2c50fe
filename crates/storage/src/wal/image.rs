//! A segment's bytes in memory, for recovery and the scrubber. Walking its batches repairs damaged
//! metadata and entries from their other copy, in memory only, and finds the entries that have no
//! intact copy.

use super::batch::{
    HEAD_BYTES, Invalid, UNCONFIRMED_MAGIC, ValidBatch, batch_seed, confirmation, find_marker,
    marker,
};
use super::location::EntryLocation;
use super::mirror;
use super::segment::Header;
use quorate_raft::probes::probe;

/// A batch with intact metadata.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub batch: ValidBatch,
    /// Offset at which the second copy of this batch's metadata (its mirror) ends.
    pub back: usize,
    /// The entries whose data fails its checksum in every copy, in file order.
    pub damaged: Vec<EntryLocation>,
    /// The entries whose data is intact only in the mirror, in file order, each with its location
    /// there.
    pub rescued: Vec<(EntryLocation, EntryLocation)>,
    /// Whether the metadata in the batch itself was invalid, so that it was restored from its
    /// second copy (the mirror).
    pub was_restored: bool,
}

impl Found {
    pub fn is_damaged(&self, entry: EntryLocation) -> bool {
        let found = self.damaged.binary_search_by_key(&entry.offset(), |it| it.offset());
        found.is_ok_and(|at| self.damaged[at] == entry)
    }

    /// Returns where the entry must be read: in the mirror if it is intact only there.
    pub fn best_copy(&self, entry: EntryLocation) -> EntryLocation {
        let at = self.rescued.binary_search_by_key(&entry.offset(), |(first, _)| first.offset());
        let rescued = at.ok().map(|at| self.rescued[at]).filter(|(first, _)| *first == entry);
        rescued.map_or(entry, |(_, second)| second)
    }
}

#[derive(Debug)]
pub(super) struct Image {
    pub bytes: Vec<u8>,
    sequence: u64,
    seed: u32,
    pub is_mirrored: bool,
    /// Offset of the next batch.
    pub end: usize,
    /// Offset at which the second copy of the next batch's metadata (its mirror) ends. Mirrors are
    /// stored backwards from the end of the segment.
    pub back: usize,
    /// Number of the next batch.
    pub number: u64,
    /// Number of the first batch for which one of two copies was invalid, or 0 if one copy of the
    /// segment's header was invalid.
    pub first_healed: Option<u64>,
}

impl Image {
    /// Prepares to walk a segment's batches. `bytes` must be the whole file that `header` was read
    /// from.
    pub fn new(header: &Header, bytes: Vec<u8>) -> Image {
        let mut image = Image {
            bytes,
            sequence: header.sequence,
            seed: header.seed(),
            is_mirrored: header.is_mirrored(),
            end: header.bytes() as usize,
            back: header.back() as usize,
            number: header.first_batch,
            first_healed: None,
        };

        image.heal(0, &header.encode(), 0);
        if image.is_mirrored {
            image.heal(image.back, &header.encode_mirror(), 0);
        }
        image
    }

    fn heal(&mut self, at: usize, expected: &[u8], number: u64) {
        let found = &mut self.bytes[at..at + expected.len()];
        if found != expected {
            found.copy_from_slice(expected);
            self.first_healed.get_or_insert(number);
        }
    }

    /// Returns the next batch, or the reason why no valid batch follows.
    pub fn next_batch(&mut self) -> Result<Found, Invalid> {
        let &mut Image { seed, end, back, number, .. } = self;
        let (batch, was_restored) = match ValidBatch::check(&self.bytes[..back], seed, end, number)
        {
            Ok(batch) => (batch, false),
            Err(invalid) if self.is_mirrored => {
                let restored = mirror::restore(&mut self.bytes, seed, end, back, number);
                (restored.ok_or(invalid)?, true)
            }
            Err(invalid) => return Err(invalid),
        };
        if was_restored {
            self.first_healed.get_or_insert(number);
        }

        let rescued =
            if self.is_mirrored { self.reconcile_with_mirror(batch)? } else { Vec::new() };
        self.end = batch.end;
        self.number = number + 1;
        let damaged = batch.damaged_entries(&self.bytes, self.sequence);
        Ok(Found { batch, back, damaged, rescued, was_restored })
    }

    /// Repairs the entries of `batch` from its mirror, and then the mirror from the batch. Moves
    /// `back` to the mirror's start, and returns `Found::rescued`.
    fn reconcile_with_mirror(
        &mut self,
        batch: ValidBatch,
    ) -> Result<Vec<(EntryLocation, EntryLocation)>, Invalid> {
        let mut content = batch.metadata(&self.bytes);
        let entries = batch.mirrored_entries(&self.bytes, self.sequence);
        let data_bytes: usize = entries.iter().map(|entry| entry.bytes()).sum();
        let start = self.back.checked_sub(mirror::size(content.len() + data_bytes));
        let what = "a batch of WAL records that overlaps the backup metadata at the end of the \
                    segment file";
        let start =
            start.filter(|start| *start >= batch.end).ok_or(Invalid { offset: batch.at, what })?;

        let mut rescued = Vec::new();
        for first in entries {
            let second = first.moved_to(start + content.len());
            let copies_differ = self.bytes[first.range()] != self.bytes[second.range()];
            if copies_differ && second.is_intact(&self.bytes) {
                probe("recovery/wal-entry-taken-from-mirror");
                self.bytes.copy_within(second.range(), first.range().start);
                self.first_healed.get_or_insert(self.number);
                rescued.push((first, second));
            }
            content.extend_from_slice(&self.bytes[first.range()]);
        }

        let mirror = mirror::encode(content, self.seed, self.back, self.number);
        self.heal(start, &mirror, self.number);
        self.back = start;
        Ok(rescued)
    }

    /// Goes back to before `found`, which must be the batch that `next_batch` returned last.
    pub fn rewind(&mut self, found: &Found) {
        self.end = found.batch.at;
        self.back = found.back;
        self.number -= 1;
    }

    /// Searches the bytes after the batches returned so far for evidence that batch `number`, or a
    /// later one, was begun: a valid batch head or mirror trailer. Returns its offset. Such
    /// evidence proves that all batches before `number` were synced.
    pub fn find_begun(&self, number: u64) -> Option<usize> {
        find_marker(&self.bytes[..self.back], self.seed, self.end, number)
    }

    /// Marks the last batch, `found`, as not known to have been synced. The mark is stored in the
    /// batch's head and mirror. Without it, the next recovery would take any batch written later as
    /// proof that this one was synced.
    pub fn mark_unconfirmed(&mut self, found: &mut Found) {
        let ValidBatch { at, end, .. } = found.batch;
        let seed = batch_seed(self.seed, at);
        let head = marker(UNCONFIRMED_MAGIC, seed, self.number - 1, (end - at) as u64);

        // The mirror begins with a copy of the batch's head.
        for at in [at, self.back] {
            self.bytes[at..at + HEAD_BYTES].copy_from_slice(&head);
        }
        found.batch.is_unconfirmed = true;
    }

    /// Erases everything after the batches returned so far. With `keep_trace`, it then writes just
    /// the head of the next batch. That head proves to a later recovery that the last complete
    /// batch was synced.
    pub fn erase_tail(&mut self, keep_trace: bool) {
        let unused = &mut self.bytes[self.end..self.back];
        unused.fill(0);
        if keep_trace && let Some(head) = unused.get_mut(..HEAD_BYTES) {
            head.copy_from_slice(&confirmation(self.seed, self.end, self.number));
        }
    }
}
