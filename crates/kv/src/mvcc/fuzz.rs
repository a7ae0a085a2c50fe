//! The harness of the fuzz target `record_decode`.

use super::compression::{Codec, VALUE_BYTES_MAX};
use super::record::{NewRecord, Record};
use crate::types::{LeaseId, Revision};
use bytes::Bytes;

/// Checks the decoding and decompression of stored records. It uses the arbitrary input `data` in
/// three ways:
///
/// - As a stored record. It must be rejected, or yield a value of the length that it declares,
///   which must be within the size limit.
/// - As a value, which must be unchanged after compression and decompression.
/// - As a list of byte changes to that compressed record. The changed record must pass the same
///   check as in the first case.
pub fn fuzz_record(data: &[u8]) {
    read(Bytes::copy_from_slice(data));
    // Repeat a short input, because only long values are compressed.
    let value: Vec<u8> = data.iter().cycle().take(data.len().max(400)).copied().collect();
    let revision = Revision::new(2, 0);
    let (key, lease) = (b"key", LeaseId::NONE);
    let new = NewRecord { revision, create: 2, version: 1, lease, key, value: Some(&value) };
    let codec = if data.len().is_multiple_of(4) { Codec::Zstd } else { Codec::Lz4 };
    let Some(stored) = Record::encode(&new, None, -1).compressed(codec) else { return };
    assert_eq!(read(stored.clone()).as_deref(), Some(&value[..]));
    let mut damaged = stored.to_vec();
    for change in data.chunks_exact(2).take(4) {
        damaged[usize::from(change[0]) % stored.len()] ^= change[1];
        read(Bytes::copy_from_slice(&damaged));
    }
}

fn read(raw: Bytes) -> Option<Bytes> {
    let record = Record::decode(raw.clone()).ok()?;
    let value = record.value().ok()??;
    assert_eq!(record.value_len(), Some(value.len()));
    assert!(value.len() <= VALUE_BYTES_MAX.max(raw.len()));
    Some(value)
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn arbitrary_records_are_refused_or_read(
        data in proptest::collection::vec(proptest::num::u8::ANY, 0..80),
    ) {
        fuzz_record(&data);
    }
}
