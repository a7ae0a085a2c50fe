//! Encoding of origins and audit commands in the Raft log, and of the rows of the audit tree.
//!
//! ```text
//! "e" number (8, big endian)           an `AuditEvent`
//! "l" a `ClientName`                   a `ClientLimit`
//! "r" first revision (8, big endian)   a `Run`: the origins of consecutive revisions
//! ```

use crate::types::LeaseId;
use crate::types::audit::{
    AdminChange, AuditCommand, AuditEvent, AuditRow, Author, ClientLimit, ClientName, Identity,
    Origin, RevisionOrigin, shortened,
};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::encoding::{
    ByteString, Encoding, Flag, List, NarrowVarint, Nested, Text, Value, Varint, Zigzag,
};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::table::wire_table;
use quorate_engine::codec::varint::{put_varint, put_zigzag};
use quorate_raft::buggify;
use std::ops::Range;

pub(crate) const AUDIT_EVENT: u8 = b'e';
pub(crate) const AUDIT_LIMIT: u8 = b'l';
pub(crate) const AUDIT_RUN: u8 = b'r';

/// Maximum number of revisions in a `Run`.
pub(crate) const RUN_REVISIONS_MAX: usize = 256;
/// A run of this size takes no more revisions, so that it usually fits into a leaf.
const RUN_BYTES: usize = 900;

wire_table! {
    struct Identity { user: Text, certificate: Text, host: Text, is_administrator: Flag }
}

wire_table! {
    struct Author { identity: ByteString, port: NarrowVarint }
}

wire_table! {
    struct Origin { time_ms: Varint, author: Nested }
}

wire_table! {
    struct AdminChange { action: Text, subject: Text, detail: Text, outcome: Text }
}

wire_table! {
    struct AuditEvent { number: Varint, revision: Zigzag, origin: Nested, change: Nested }
}

wire_table! {
    enum ClientName {
        1 => User(name: Text);
        2 => Address(address: Text);
    }
}

wire_table! {
    struct ClientLimit { clients: Nested, requests_per_second: Varint, bytes_per_second: Varint }
}

wire_table! {
    enum AuditCommand {
        1 => Record(change: Nested);
        2 => LimitClients(limit: Nested);
        3 => LoadRows(rows: List<(ByteString, ByteString), 2>);
    }
}

pub(crate) fn encode<T: Value>(value: &T) -> Bytes
where
    Nested: Encoding<T>,
{
    let mut out = BytesMut::new();
    Nested::put(value, &mut out);
    out.freeze()
}

pub(crate) fn decode<T: Value>(bytes: &Bytes) -> Option<T>
where
    Nested: Encoding<T>,
{
    let r = &mut Reader::new(bytes);
    Nested::read(r, "audit row").ok().filter(|_| r.finish().is_ok())
}

impl Author {
    pub fn new(identity: &Identity, port: u16) -> Author {
        let identity = Identity {
            user: shortened(&identity.user),
            certificate: shortened(&identity.certificate),
            host: shortened(&identity.host),
            ..*identity
        };
        let is_known = identity != Identity::default();
        Author { identity: if is_known { encode(&identity) } else { Bytes::new() }, port }
    }

    pub fn identity(&self) -> Identity {
        decode(&self.identity).unwrap_or_default()
    }
}

pub(crate) fn numbered_key(prefix: u8, number: u64) -> [u8; 9] {
    let mut key = [prefix; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the number in a key with this prefix.
pub(crate) fn number_of(prefix: u8, key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(&[prefix])?.try_into().ok()?;
    // The next number must not overflow.
    Some(u64::from_be_bytes(number)).filter(|number| *number < 1 << 63)
}

pub(crate) fn limit_key(clients: &ClientName) -> Bytes {
    [&[AUDIT_LIMIT], &encode(clients)[..]].concat().into()
}

pub fn event_row(event: &AuditEvent) -> AuditRow {
    (Bytes::copy_from_slice(&numbered_key(AUDIT_EVENT, event.number)), encode(event))
}

/// Returns whether a row from a backup is one that a keyspace could have written.
pub fn is_valid_row((key, value): &AuditRow) -> bool {
    match key.first() {
        Some(&AUDIT_EVENT) => decode::<AuditEvent>(value)
            .is_some_and(|event| number_of(AUDIT_EVENT, key) == Some(event.number)),
        Some(&AUDIT_LIMIT) => {
            decode::<ClientLimit>(value).is_some_and(|limit| limit_key(&limit.clients) == key)
        }
        _ => Run::decode(key, value).is_some(),
    }
}

/// Returns what a keyspace keeps of a valid row if it is restored to `revision`.
pub fn row_until(row: AuditRow, revision: i64) -> Option<AuditRow> {
    let Some(mut origins) = Run::decode(&row.0, &row.1) else {
        let is_later = row.0.first() == Some(&AUDIT_EVENT)
            && decode::<AuditEvent>(&row.1).is_some_and(|event| event.revision > revision);
        return (!is_later).then_some(row);
    };

    origins.retain(|origin| origin.revision <= revision);
    Run::of(&origins).row()
}

/// The origins of consecutive revisions. Each takes two bytes if its client has also written the
/// previous one, and about five otherwise:
///
/// ```text
/// time − the previous time    zigzag
/// flags                       varint: 1 a lease follows · 2 a port follows · 4 × the number of the
///                             identity in this run
/// [length, identity]          if the number is new
/// [port]  [lease]             varint; zigzag
/// ```
#[derive(Clone, Debug, Default)]
pub struct Run {
    first: i64,
    count: usize,
    bytes: Vec<u8>,
    /// Where each identity is in `bytes`.
    identities: Vec<Range<usize>>,
    time_ms: u64,
    port: u16,
}

const HAS_LEASE: u64 = 1;
const HAS_PORT: u64 = 2;
const FLAG_BITS: u32 = 2;

impl Run {
    pub(crate) fn of(origins: &[RevisionOrigin]) -> Run {
        let mut run = Run::default();
        for RevisionOrigin { revision, origin, lease } in origins {
            run.push(*revision, origin.time_ms, &origin.author, *lease);
        }
        run
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn first(&self) -> i64 {
        self.first
    }

    /// Returns the time of the last revision.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Adds the origin of a later revision. Returns the row of the earlier ones if it begins a new run.
    pub fn add(
        &mut self,
        revision: i64,
        time_ms: u64,
        author: &Author,
        lease: LeaseId,
    ) -> Option<AuditRow> {
        let continues = revision == self.first + self.count as i64
            && self.count < buggify::limit("origin-run", RUN_REVISIONS_MAX, 3)
            && self.bytes.len() < RUN_BYTES;
        let full = if continues { None } else { std::mem::take(self).row() };

        self.push(revision, time_ms, author, lease);
        full
    }

    fn push(&mut self, revision: i64, time_ms: u64, author: &Author, lease: LeaseId) {
        if self.is_empty() {
            self.first = revision;
        }
        self.count += 1;

        let is_author = |at: &Range<usize>| self.bytes[at.clone()] == author.identity;
        let known = self.identities.iter().position(is_author);
        let number = known.unwrap_or(self.identities.len()) as u64;
        let has_port = std::mem::replace(&mut self.port, author.port) != author.port;
        let flags = u64::from(!lease.is_none()) * HAS_LEASE + u64::from(has_port) * HAS_PORT;

        let out = &mut self.bytes;
        let previous_ms = std::mem::replace(&mut self.time_ms, time_ms);
        put_zigzag(out, time_ms.wrapping_sub(previous_ms) as i64);
        put_varint(out, number << FLAG_BITS | flags);

        if known.is_none() {
            put_varint(out, author.identity.len() as u64);
            self.identities.push(out.len()..out.len() + author.identity.len());
            out.put_slice(&author.identity);
        }
        if has_port {
            put_varint(out, author.port.into());
        }
        if !lease.is_none() {
            put_zigzag(out, lease.0);
        }
    }

    /// Returns the run's row, unless it is empty.
    pub fn row(&self) -> Option<AuditRow> {
        let key = numbered_key(AUDIT_RUN, self.first as u64);
        (!self.is_empty()).then(|| (Bytes::copy_from_slice(&key), self.bytes.clone().into()))
    }

    /// Returns the origins in a run's row, of which there is at least one.
    pub(crate) fn decode(key: &[u8], value: &Bytes) -> Option<Vec<RevisionOrigin>> {
        let first = number_of(AUDIT_RUN, key)? as i64;
        first.checked_add(RUN_REVISIONS_MAX as i64)?;
        read_run(first, &mut Reader::new(value)).ok()
    }
}

fn read_run(first: i64, r: &mut Reader<'_>) -> Result<Vec<RevisionOrigin>, DecodeError> {
    let mut origins = Vec::new();
    let mut identities = Vec::new();
    let mut origin = Origin::default();

    while origins.is_empty() || r.remaining() > 0 && origins.len() < RUN_REVISIONS_MAX {
        origin.time_ms = origin.time_ms.wrapping_add_signed(r.zigzag("time")?);
        let flags = r.varint("flags")?;

        let number = usize::try_from(flags >> FLAG_BITS).unwrap_or(usize::MAX);
        if number == identities.len() {
            identities.push(r.bytes("identity")?);
        }
        origin.author.identity = identities.get(number).ok_or(r.error("a known identity"))?.clone();

        if flags & HAS_PORT != 0 {
            origin.author.port = NarrowVarint::read(r, "port")?;
        }
        let lease =
            if flags & HAS_LEASE != 0 { LeaseId(r.zigzag("lease")?) } else { LeaseId::NONE };

        let revision = first + origins.len() as i64;
        origins.push(RevisionOrigin { revision, origin: origin.clone(), lease });
    }

    r.finish()?;
    Ok(origins)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::arbitrary;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn runs_return_every_origin_and_can_be_cut(
            steps in prop::collection::vec((1..3_i64, arbitrary::origin(), -1..2_i64), 0..400),
            until in 0..800_i64,
        ) {
            let mut run = Run::default();
            let (mut rows, mut expected) = (Vec::new(), Vec::new());
            let mut revision = 1;
            for (step, origin, lease) in steps {
                // Most revisions are consecutive.
                revision += if origin.time_ms % 50 == 0 { step } else { 1 };
                rows.extend(run.add(revision, origin.time_ms, &origin.author, LeaseId(lease)));
                expected.push(RevisionOrigin { revision, origin, lease: LeaseId(lease) });
            }
            rows.extend(run.row());

            let kept = rows.into_iter().filter_map(|row| row_until(row, until));
            let found: Vec<_> = kept.flat_map(|row| Run::decode(&row.0, &row.1).unwrap()).collect();
            expected.retain(|origin| origin.revision <= until);
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn garbage_never_panics(
            prefix in prop::sample::select(&b"elr"[..]),
            number in any::<u64>(),
            value in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let row = (Bytes::copy_from_slice(&numbered_key(prefix, number)), value.into());
            if is_valid_row(&row) {
                prop_assert!(row_until(row, i64::MAX).is_some_and(|row| is_valid_row(&row)));
            }
        }
    }

    #[test]
    fn a_busy_client_takes_two_bytes_for_each_revision() {
        let identity =
            Identity { user: "app".into(), host: "10.0.0.7".into(), ..Default::default() };
        let author = Author::new(&identity, 40_000);
        let mut run = Run::default();
        for revision in 2..202 {
            assert_eq!(run.add(revision, 1 << 40 | revision as u64, &author, LeaseId::NONE), None);
        }

        assert!(run.bytes.len() < 2 * 200 + 30, "{}", run.bytes.len());
        assert_eq!(author.identity(), identity);
    }
}
