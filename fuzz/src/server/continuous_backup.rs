//! The objects of a continuous backup. The input's parts are, in turn, an object's name and its
//! uncompressed content. The harness compresses the objects, records each segment's name inside it,
//! and supplies the content of base snapshots.
//!
//! If `verify` accepts the backup, its newest state must be restored as a consistent keyspace.

use crate::input::{block_on, join, parts};
use crate::server::fixture::{create_store, exercise, populated_snapshot};
use bytes::Bytes;
use flate2::write::GzEncoder;
use prost::Message as _;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::backup::{Change as OldChange, Changes, revision_key};
use quorate::continuous::internals::{
    Anchor, Base, Change, Entry, Heartbeat, KeyspaceState, Leases, Name, Record, Segment,
    SegmentName, Settings, Stall, State,
};
use quorate::continuous::{self, Location, MemoryStore, Selection, Target};
use quorate::member::restore::RestoreSource as _;
use quorate_engine::io::{Disk as _, MemDisk};
use std::io::Write as _;
use std::sync::{Arc, LazyLock, Mutex};

const HISTORY: &str = "1-1";
/// The revision of `BASE`.
const BASE_REVISION: i64 = 6;

static BASE: LazyLock<Bytes> = LazyLock::new(|| gzip(&populated_snapshot(false)));

fn gzip(bytes: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("no I/O").into()
}

pub fn run(data: &[u8]) -> bool {
    let object = |pair: &[&[u8]]| {
        let (name, content) = (String::from_utf8_lossy(pair[0]).into_owned(), pair[1]);
        let bytes = match Segment::decode(content) {
            _ if name.ends_with(".base.gz") => BASE.clone(),
            Ok(segment) if matches!(Name::parse(&name), Some(Name::Segment(_))) => {
                gzip(&Segment { name: name.clone(), ..segment }.encode_to_vec())
            }
            _ => gzip(content),
        };
        (format!("{HISTORY}/{name}"), bytes)
    };
    let store = MemoryStore(Mutex::new(parts(data).chunks_exact(2).map(object).collect()));
    let disk = MemDisk::new(1);
    disk.create_dir_all("/scratch".as_ref()).expect("a healthy disk");
    let location =
        Location { store: Arc::new(store), disk: Arc::new(disk), scratch: "/scratch".into() };
    let _ = block_on(continuous::list(&location));
    for target in [Target::Revision(7), Target::Time { from_ms: 2_000, until_ms: 2_999 }] {
        let selection = Selection { target, allow_incomplete: true, ..Selection::default() };
        let _ = block_on(continuous::prepare(&location, &selection));
    }
    if block_on(continuous::verify(&location, &Selection::default())).is_err() {
        return false;
    }
    let prepared = block_on(continuous::prepare(&location, &Selection::default()));
    let filled = prepared.expect("a verified backup").fill(&create_store(&MemDisk::new(1)));
    for mut keyspace in filled.expect("a verified backup") {
        exercise(&mut keyspace).expect("a restored keyspace is consistent");
    }
    true
}

pub fn seeds() -> Vec<Vec<u8>> {
    let (key, value, revision) = ("d".into(), "value".into(), BASE_REVISION + 1);
    let put = KeyValue {
        key,
        value,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 7,
    };
    vec![format_1(&put), format_2(put)]
}

fn format_1(put: &KeyValue) -> Vec<u8> {
    let version = (revision_key(put.mod_revision, 0, false).into(), put.encode_to_vec().into());
    let change = OldChange { revision: put.mod_revision, time_ms: 2_000, versions: vec![version] };
    let alive = vec![quorate::kv::types::LeaseId(put.lease)];
    let changes = Changes { changes: vec![change], leases: Vec::new(), alive };
    join([&b"6.1.0.base.gz"[..], b"", b"7-7.2.changes.gz", &changes.encode()])
}

fn format_2(put: KeyValue) -> Vec<u8> {
    let base = Base { sequence: 1, revision: BASE_REVISION, time_ms: 1_000, chain: 5 };
    let keyspace = KeyspaceState {
        settings: Settings { name: "default".to_string(), ..Settings::default() },
        base: Some(base),
        revision: BASE_REVISION,
        leases: [(7, 60)].into(),
        ..KeyspaceState::default()
    };
    let checkpoint = State { keyspaces: [(0, keyspace)].into(), members: vec![1] };
    let (revision, events) = (put.mod_revision, vec![Event { kv: Some(put), ..Event::default() }]);
    let entries = [
        Entry::Change(Change { chain: base.chain, revision, events, ..Change::default() }),
        Entry::Anchor(Anchor {
            revision,
            compact_revision: 3,
            hash: 1,
            digest: 1,
            ..Anchor::default()
        }),
        Entry::Leases(Leases { granted: [(8, 5)].into(), ended: vec![9] }),
        Entry::Stalled(Stall { since_ms: 2_000, reason: "no leader".to_string() }),
        Entry::Covered(()),
    ];
    let record = |entry| Record { time_ms: 2_000, keyspace: 0, entry: Some(entry) };
    let segment = Segment {
        format: continuous::FORMAT,
        name: String::new(),
        checkpoint: Some(checkpoint),
        records: entries.map(record).into(),
    };
    let name = SegmentName {
        sequence: 1,
        run: 1,
        from_ms: 1_000,
        until_ms: 3_000,
        has_checkpoint: true,
        has_transitions: true,
    };
    let objects = [
        (Name::Base { keyspace: 0, base }, Vec::new()),
        (Name::Segment(name), segment.encode_to_vec()),
        (Name::Heartbeat { run: 1 }, Heartbeat { sequence: 1, until_ms: 4_000 }.encode_to_vec()),
        (Name::Horizon { time_ms: 1 }, Vec::new()),
    ];
    join(objects.into_iter().flat_map(|(name, content)| [name.file().into_bytes(), content]))
}
