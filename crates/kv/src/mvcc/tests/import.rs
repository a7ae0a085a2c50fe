//! Tests that a keyspace rebuilt from its history equals the original.

use super::*;
use crate::mvcc::record::Record;
use crate::types::load::{End, LoadChunk, Version};
use quorate_raft::types::prng::Prng;

/// Builds a keyspace from 300 random writes and compactions, with leases. The last compaction may
/// be only partly complete.
pub(super) fn random_history(draws: &mut Prng) -> Fixture {
    let mut fixture = Fixture::new();
    for id in 1..4 {
        fixture.apply(&Command::LeaseGrant { id: LeaseId(id), ttl_seconds: 60 });
    }
    for _ in 0..300 {
        let key = Bytes::from(format!("key-{:02}", draws.below(25)));
        let put = |key: Bytes, draws: &mut Prng| PutRequest {
            key,
            value: vec![b'v'; draws.below(900) as usize].into(),
            lease: LeaseId(draws.below(4) as i64),
            ..PutRequest::default()
        };
        let delete = |key: Bytes| DeleteRangeRequest {
            range: KeyRange::new(key, Bytes::new()),
            prev_kv: false,
        };
        let revision = fixture.keyspace.revision();
        fixture.apply(&match draws.below(12) {
            0..7 => Command::Put(put(key, draws)),
            7..10 => Command::DeleteRange(delete(key)),
            10 => {
                let other = RequestOp::DeleteRange(delete("key-99".into()));
                let ops = vec![RequestOp::Put(put(key, draws)), other];
                Command::Txn(TxnRequest { success: ops, ..TxnRequest::default() })
            }
            _ => {
                let revision = revision - draws.below(revision.min(40) as u64) as i64;
                Command::Compact(CompactRequest { revision, physical: false })
            }
        });
        if draws.chance(1, 9) {
            while fixture.keyspace.compact_step(20).unwrap() {}
        }
    }
    fixture.keyspace.compact_step(draws.below(30) as usize).unwrap();
    fixture
}

pub(super) fn versions(of: &Keyspace) -> Vec<Version> {
    let mut cursor = of.by_rev.view().cursor();
    cursor.seek_first().unwrap();
    let version = |(_, value, _): (Bytes, Bytes, bool)| {
        let record = Record::decode(value).unwrap();
        let Record { revision, create, version, lease, .. } = record;
        let value = record.value().unwrap().filter(|_| !record.tombstone());
        Version { revision, create, version, lease, key: record.key().clone(), value }
    };
    std::iter::from_fn(|| cursor.next().unwrap()).map(version).collect()
}

fn chunks(of: &Keyspace) -> Vec<LoadChunk> {
    let chunk = |(versions, number): (&[Version], _)| LoadChunk {
        number,
        versions: versions.to_vec(),
        ..LoadChunk::default()
    };
    let mut chunks: Vec<LoadChunk> = versions(of).chunks(7).zip(0..).map(chunk).collect();
    let last = chunks.last_mut().unwrap();
    last.leases = (1..4).map(|id| (LeaseId(id), 60)).collect();
    last.end = Some(End { compact_revision: of.compact_revision(), ..End::default() });
    chunks
}

fn load(chunk: &LoadChunk) -> Command {
    Command::Load(Box::new(chunk.clone()))
}

fn imported(fixture: &Fixture, run_bytes: usize) -> Keyspace {
    let from = &fixture.keyspace;
    let options = StoreOptions { cache_bytes: 1 << 20 };
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(2));
    let store = Store::create(disk, Path::new(PATH), StoreIdentity::default(), options).unwrap();
    let mut import = Import::new(&store, GroupId::ROOT, from.compact_revision());
    import.run_bytes = run_bytes;
    versions(from).iter().for_each(|version| import.push(&version.into()).unwrap());
    let state = ImportedState {
        compaction_pending: from.compaction_pending(),
        leases: from.view().leases().unwrap(),
        ..ImportedState::default()
    };
    import.finish(state).unwrap()
}

pub(super) fn assert_same(from: &Keyspace, to: &Keyspace) {
    let (from, to) = (from.view(), to.view());
    assert_eq!((from.revision(), from.compact_revision()), (to.revision(), to.compact_revision()));
    for revision in from.compact_revision().max(1)..=from.revision() {
        let [expected, found] = [&from, &to].map(|view| {
            let request = RangeRequest { revision, ..all() };
            (view.range(&request).unwrap(), view.hash_kv(revision).unwrap())
        });
        assert!(expected == found, "revision {revision}: {expected:?}\n{found:?}");
    }
    for id in 1..4 {
        let keys = |view: &KeyspaceView| view.lease(LeaseId(id), true).unwrap().map(|it| it.keys);
        assert_eq!(keys(&from), keys(&to), "lease {id}");
    }
}

#[test]
fn an_imported_keyspace_is_the_same_and_lives_on() {
    for seed in 0..40 {
        let mut draws = Prng::stream(seed, "import");
        let mut fixture = random_history(&mut draws);
        for run_bytes in [usize::MAX, 4_000] {
            assert_same(&fixture.keyspace, &imported(&fixture, run_bytes));
        }
        // The imported keyspace must also finish the physical compaction that was pending in the
        // original.
        let mut other = imported(&fixture, 4_000);
        let revision = fixture.keyspace.revision();
        let at = |index| ApplyContext { index: LogIndex(index), term: Term(1) };
        for (n, command) in [
            Command::Compact(CompactRequest { revision: revision - 3, physical: false }),
            Command::LeaseRevoke { ids: vec![LeaseId(2)], leader: None },
            Command::Put(PutRequest { key: "key-01".into(), ..PutRequest::default() }),
        ]
        .iter()
        .enumerate()
        {
            fixture.apply(command);
            other.apply(command, &at(n as u64 + 1)).unwrap();
        }
        while fixture.keyspace.compact_step(1000).unwrap() {}
        while other.compact_step(1000).unwrap() {}
        assert_same(&fixture.keyspace, &other);
        assert_eq!(fixture.keyspace.versions(), other.versions(), "nothing is left behind");
    }
}

#[test]
fn a_loaded_keyspace_is_the_same_whatever_comes_twice_or_early() {
    for seed in 0..40 {
        let mut draws = Prng::stream(seed, "load");
        let (mut from, mut to) = (random_history(&mut draws), Fixture::new());
        let chunks = chunks(&from.keyspace);
        assert!(
            to.keyspace.view().is_fully_restored(false)
                && !to.keyspace.view().is_fully_restored(true)
        );
        for (at, chunk) in chunks.iter().enumerate() {
            if let Some(early) = chunks.get(at + 1) {
                assert_eq!(to.refused(load(early)), ApiError::BadPiece);
            }
            to.ok(load(chunk));
            if draws.chance(1, 3) {
                to.reopen();
            }
            to.ok(load(&chunks[draws.below(at as u64 + 1) as usize]));
            assert_eq!(to.keyspace.view().is_fully_restored(false), chunk.end.is_some());
        }
        assert_same(&from.keyspace, &to.keyspace);
        for fixture in [&mut from, &mut to] {
            fixture.ok(Command::LeaseRevoke { ids: vec![LeaseId(2)], leader: None });
            fixture.put("key-01", "since");
            fixture.compact_fully();
        }
        chunks.iter().for_each(|late| drop(to.ok(load(late))));
        assert_same(&from.keyspace, &to.keyspace);
        assert_eq!(from.keyspace.versions(), to.keyspace.versions(), "nothing is left behind");
        assert_eq!(from.refused(load(&chunks[0])), ApiError::BadPiece, "it is in use");
    }
}

#[test]
fn a_forged_backup_is_refused_or_makes_a_keyspace_that_works() {
    let mut draws = Prng::stream(1, "forged");
    let (genuine, mut taken) = (chunks(&random_history(&mut draws).keyspace), 0);
    for _ in 0..400 {
        let (mut chunks, mut fixture) = (genuine.clone(), Fixture::new());
        let LoadChunk { versions, end, .. } =
            &mut chunks[draws.below(genuine.len() as u64) as usize];
        let number = [i64::MIN, -1, 0, 1, 2, 1 << 60, i64::MAX][draws.below(7) as usize];
        let it = versions.last_mut().unwrap();
        match (draws.below(9), end) {
            (0, _) => it.revision.main = number,
            (1, _) => it.revision.sub = number,
            (2, _) => it.create = number,
            (3, _) => it.version = number,
            (4, _) => it.lease = LeaseId(number),
            (5, _) => it.key.clear(),
            (6, Some(end)) => end.compact_revision = number,
            (7, Some(end)) => end.skip_revisions = number,
            _ => it.value = None,
        }
        if chunks.iter().all(|chunk| fixture.apply(&load(chunk)).reply.is_ok()) {
            taken += 1;
            let (view, oldest) =
                (fixture.keyspace.view(), fixture.keyspace.compact_revision().max(1));
            fixture.keys_at(oldest);
            view.feed(oldest, i64::MAX, usize::MAX, usize::MAX, true, &mut |_| true).unwrap();
            view.hash_kv(0).unwrap();
            fixture.ok(Command::LeaseRevoke { ids: vec![LeaseId(2)], leader: None });
            fixture.delete_range("\0", "\0");
            fixture.put("one", "more");
            fixture.compact(fixture.keyspace.revision()).unwrap();
            fixture.compact_fully();
            assert_eq!(fixture.keys_at(0), ["one"]);
        }
    }
    assert!((50..350).contains(&taken), "{taken}");
}
