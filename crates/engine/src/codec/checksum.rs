//! CRC-32 (IEEE), the checksum of frames, WAL records and pages.

/// Returns the CRC-32 of `bytes`.
pub fn crc32(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}
