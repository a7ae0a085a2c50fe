//! Recognizes damage in the WAL's last batch that an interrupted write cannot have caused.
//!
//! An interrupted write normally loses whole sectors. Even if the disk tears a sector, the wrong
//! bytes extend to the start or the end of the data written to that sector. So if wrong bytes have
//! correct new bytes on both sides within one sector, the write completed and the damage came
//! later.
//!
//! The entry's checksum can locate one flipped bit, but a torn entry of n bytes has the checksum of
//! some flipped bit with a probability of 8n / 2^32. That is no proof for a large entry. The WAL
//! therefore *confirms* the sync of such an entry, by writing an empty head for the next batch. The
//! head needs no sync of its own: without it, a damaged entry only counts as unconfirmed.

use super::Wal;
use super::batch::{HEAD_BYTES, confirmation};
use super::image::Found;
use crate::io::SECTOR_BYTES;
use crate::types::StorageError;
use quorate_raft::probes::probe;

/// Number of correct, nonzero bytes that must lie on each side of a damaged spot to rule out a torn
/// write. Zeros prove nothing, because the sector may have held zeros before the write.
const WITNESS_BYTES: usize = 8;
/// The CRC-32 polynomial, with its bits in the order that `crc32fast` uses.
const POLYNOMIAL: u32 = 0xedb8_8320;
/// Maximum size of an entry in which a flipped bit is located. At this size, one tear in 131,072
/// looks like a flipped bit.
const SMALL_ENTRY_BYTES_MAX: usize = 4096;

/// Returns whether the sync of an entry of this size must be confirmed.
pub(super) fn is_large(entry_bytes: usize) -> bool {
    entry_bytes > SMALL_ENTRY_BYTES_MAX
}

impl Wal {
    /// Confirms the batch that was just synced, if it has a large entry, or one that the WAL's format
    /// could not store twice.
    pub(super) fn confirm_sync(&mut self) -> Result<(), StorageError> {
        if !std::mem::take(&mut self.needs_confirmation)
            || !self.has_mirrors()
            || !self.can_overwrite(HEAD_BYTES as u64)
        {
            return Ok(());
        }

        assert!(self.unsynced.is_none(), "a batch is confirmed before its sync");
        let segment = self.current();
        let head = confirmation(segment.seed, segment.end as usize, self.next_batch);
        segment.file.write_at(&[&head], segment.end)
    }
}

/// Returns true if the damage in the batch `found` cannot come from a torn write, so that the batch
/// was certainly written in full. `bytes` is the whole segment.
pub(super) fn was_written_in_full(bytes: &[u8], found: &Found) -> bool {
    // Bytes that came from the mirror are no witnesses.
    if found.was_restored || !found.rescued.is_empty() {
        return false;
    }
    let [entry] = &found.damaged[..] else { return false };
    if is_large(entry.bytes()) {
        probe("recovery/wal-large-entry-may-be-torn");
        return false;
    }

    // Narrow the damage to one byte if a flipped bit explains it.
    let (start, end) = (entry.offset() as usize, entry.end() as usize);
    let (from, to) = match flipped_byte(&bytes[start..end], entry.crc) {
        Some(at) => (start + at, start + at + 1),
        None => (start, end),
    };

    let sector = from - from % SECTOR_BYTES;
    let written = sector.max(found.batch.at)..(sector + SECTOR_BYTES).min(found.batch.end);
    let is_witness = |side: &[u8]| side.iter().filter(|byte| **byte != 0).count() >= WITNESS_BYTES;
    to <= written.end
        && is_witness(&bytes[written.start..from])
        && is_witness(&bytes[to..written.end])
}

/// Returns the position of the byte in which one flipped bit would explain why `data` does not have
/// the checksum `crc`. The result only locates the damage. It is never used to correct the data,
/// because other damage can look the same.
fn flipped_byte(data: &[u8], crc: u32) -> Option<usize> {
    // A CRC is linear: flipping one bit of the data changes the CRC by a value that depends only on
    // that bit's distance from the end of the data.
    let syndrome = crc32fast::hash(data) ^ crc;
    let mut change = 1u32;
    for distance in 0..data.len() * 8 {
        change = (change >> 1) ^ if change & 1 == 1 { POLYNOMIAL } else { 0 };
        if change == syndrome {
            return Some(data.len() - 1 - distance / 8);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_flipped_bit_is_located_and_two_are_not() {
        let data: Vec<u8> = (0..200u8).map(|byte| byte.wrapping_mul(37)).collect();
        let crc = crc32fast::hash(&data);
        for bit in 0..data.len() * 8 {
            let mut damaged = data.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(flipped_byte(&damaged, crc), Some(bit / 8));
            damaged[(bit / 8 + 9) % data.len()] ^= 4;
            assert_eq!(flipped_byte(&damaged, crc), None);
        }
    }
}
