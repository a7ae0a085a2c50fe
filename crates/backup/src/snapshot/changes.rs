//! A file format for the changes after a snapshot in a continuous backup. For each revision, it
//! holds the key versions that the revision wrote (encoded as in a snapshot) and the time at which
//! the backup received the revision.
//!
//! ```text
//! frame 1       magic, format
//! frames 2..n   revision, Unix time in ms, versions (key and value as in the bucket `key`)
//! frame n+1     0, number of changes, new leases with their TTLs, IDs of all live leases
//! ```
//!
//! The frames are those of `codec::frame`, so corruption anywhere is detected, as is truncation.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::frame::{put_frame, split_frame};
use quorate_engine::codec::varint::{put_bytes, put_varint, put_zigzag};
use quorate_engine::codec::{DecodeError, Reader};
use quorate_kv::types::{LeaseId, limits};

const MAGIC: &[u8; 8] = b"quorchgs";
const FORMAT: u64 = 1;

/// The changes of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    pub revision: i64,
    pub time_ms: u64,
    pub versions: Vec<(Bytes, Bytes)>,
}

/// A batch of revisions in ascending order, with the state of the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub changes: Vec<Change>,
    /// Leases first seen since the previous batch, with their granted TTLs in seconds.
    pub leases: Vec<(LeaseId, i64)>,
    /// The IDs of all leases that existed at the time of this batch's last change.
    pub alive: Vec<LeaseId>,
}

impl Changes {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let mut frame = BytesMut::new();

        frame.put_slice(MAGIC);
        put_varint(&mut frame, FORMAT);
        put_frame(&mut out, &frame);

        for change in &self.changes {
            frame.clear();
            put_varint(&mut frame, change.revision as u64);
            put_varint(&mut frame, change.time_ms);
            put_varint(&mut frame, change.versions.len() as u64);
            for (key, value) in &change.versions {
                put_bytes(&mut frame, key);
                put_bytes(&mut frame, value);
            }
            put_frame(&mut out, &frame);
        }

        // The last frame has the revision 0, which no change has.
        frame.clear();
        put_varint(&mut frame, 0);
        put_varint(&mut frame, self.changes.len() as u64);
        put_varint(&mut frame, self.leases.len() as u64);
        for (lease, seconds) in &self.leases {
            put_zigzag(&mut frame, lease.0);
            put_zigzag(&mut frame, *seconds);
        }
        put_varint(&mut frame, self.alive.len() as u64);
        self.alive.iter().for_each(|lease| put_zigzag(&mut frame, lease.0));
        put_frame(&mut out, &frame);

        out.freeze()
    }

    /// Decodes a complete batch. Fails if the input is corrupt, truncated or too long.
    pub fn decode(bytes: &Bytes) -> Result<Changes, DecodeError> {
        let mut rest = BytesMut::from(&bytes[..]);
        let cut = DecodeError { what: "the end marker of the change list", offset: bytes.len() };
        let mut next = || split_frame(&mut rest, limits::FRAME_BYTES_MAX)?.ok_or(cut);

        let head = next()?;
        let r = &mut Reader::new(&head);
        let unknown = r.error("a change list in a supported format");
        if r.raw(MAGIC.len(), "magic")?[..] != MAGIC[..] || r.varint("format")? != FORMAT {
            return Err(unknown);
        }

        let mut found = Changes::default();
        loop {
            let frame = next()?;
            let r = &mut Reader::new(&frame);
            let unordered = r.error("revisions in ascending order");
            let revision = r.varint("revision")?;

            if revision == 0 {
                let count = r.varint("count of changes")?;
                found.leases = r.list(2, "leases", |r| {
                    Ok((LeaseId(r.zigzag("lease")?), r.zigzag("seconds")?))
                })?;
                found.alive = r.list(1, "leases", |r| r.zigzag("lease").map(LeaseId))?;
                r.finish()?;

                let is_whole = count == found.changes.len() as u64;
                if !rest.is_empty() {
                    let offset = bytes.len() - rest.len();
                    return Err(DecodeError { what: "no data after the change list", offset });
                }
                return if is_whole { Ok(found) } else { Err(cut) };
            }

            let revision = i64::try_from(revision).map_err(|_| unordered)?;
            if found.changes.last().is_some_and(|last| last.revision >= revision) {
                return Err(unordered);
            }
            let time_ms = r.varint("time")?;
            let versions = r.list(2, "versions", |r| Ok((r.bytes("key")?, r.bytes("value")?)))?;
            r.finish()?;
            found.changes.push(Change { revision, time_ms, versions });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn changes() -> impl Strategy<Value = Changes> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..30).prop_map(Bytes::from);
        let versions = proptest::collection::vec((bytes(), bytes()), 0..4);
        let changes = proptest::collection::btree_map(1..i64::MAX, (any::<u64>(), versions), 0..9);
        let leases = proptest::collection::vec(any::<(i64, i64)>(), 0..4);
        (changes, leases).prop_map(|(changes, leases)| Changes {
            changes: changes
                .into_iter()
                .map(|(revision, (time_ms, versions))| Change { revision, time_ms, versions })
                .collect(),
            alive: leases.iter().map(|(lease, _)| LeaseId(*lease)).collect(),
            leases: leases.into_iter().map(|(lease, seconds)| (LeaseId(lease), seconds)).collect(),
        })
    }

    proptest! {
        #[test]
        fn what_is_kept_comes_back_and_nothing_else_does(
            changes in changes(),
            at in any::<prop::sample::Index>(),
        ) {
            let bytes = changes.encode();
            prop_assert_eq!(Changes::decode(&bytes), Ok(changes));
            prop_assert!(Changes::decode(&bytes.slice(..at.index(bytes.len()))).is_err());
            let mut flipped = bytes.to_vec();
            flipped[at.index(bytes.len())] ^= 8;
            prop_assert!(Changes::decode(&flipped.into()).is_err());
            let mut longer = bytes.to_vec();
            longer.push(0);
            prop_assert!(Changes::decode(&longer.into()).is_err());
        }
    }
}
