//! Tests every combination of store, WAL directories, `--wal-dir` and lock.

use super::*;
use RefusalKind::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Db {
    Absent,
    Bootstrapping,
    Restoring,
    Restored,
    Crashed,
    Etcd,
    EtcdSnapshotOnly,
    Newer,
    Garbage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WalState {
    /// No WAL; the directory may hold other files.
    None,
    /// The WAL that belongs to the store under test.
    Own,
    /// The store's own WAL with all its batches zeroed.
    Emptied,
    Foreign,
    Etcd,
    Garbage,
}

const DBS: [Db; 9] = [
    Db::Absent,
    Db::Bootstrapping,
    Db::Restoring,
    Db::Restored,
    Db::Crashed,
    Db::Etcd,
    Db::EtcdSnapshotOnly,
    Db::Newer,
    Db::Garbage,
];
const WAL_STATES: [WalState; 6] = [
    WalState::None,
    WalState::Own,
    WalState::Emptied,
    WalState::Foreign,
    WalState::Etcd,
    WalState::Garbage,
];

/// Creates a disk with the given files. `named` describes the WAL directory that the member is
/// configured to use. If `unnamed` is `Some`, that directory is set with `--wal-dir`, and `unnamed`
/// describes the default WAL directory.
fn lay_out(fixtures: &Fixtures, db: Db, named: WalState, unnamed: Option<WalState>) -> MemDisk {
    let disk = MemDisk::new(1);
    let own = match db {
        Db::Bootstrapping => &fixtures.bootstrapping,
        Db::Crashed => &fixtures.crashed,
        _ => &fixtures.restored,
    };
    match db {
        Db::Absent => {}
        Db::Bootstrapping => write(&disk, &format!("{DB}.bootstrapping"), &own.db),
        Db::Restoring => write(&disk, &format!("{DB}.restoring"), &own.db),
        Db::Restored | Db::Crashed => write(&disk, DB, &own.db),
        Db::Etcd => write(&disk, DB, &fixtures.etcd.db),
        Db::EtcdSnapshotOnly => write(&disk, "/data/member/snap/1-1.snap", b"etcd's"),
        Db::Newer => write(&disk, DB, &[&own.db[..8], &[127], &own.db[9..]].concat()),
        Db::Garbage => write(&disk, DB, b"garbage"),
    }
    let put = |dir: &str, wal_state: WalState| {
        let mut files = match wal_state {
            WalState::None => Vec::new(),
            WalState::Own | WalState::Emptied | WalState::Garbage => own.wal.clone(),
            WalState::Foreign => fixtures.foreign_wal.clone(),
            WalState::Etcd => fixtures.etcd.wal.clone(),
        };
        match wal_state {
            WalState::Emptied => files[0].1[88..].fill(0),
            WalState::Garbage => files[0].1.fill(7),
            _ => {}
        }
        write_all(&disk, dir, &files);
    };
    match unnamed {
        Some(unnamed) => {
            put(FLAG_WAL, named);
            put(DEFAULT_WAL, unnamed);
            write(&disk, "/fast/wal/notes.txt", b"not ours");
        }
        None => put(DEFAULT_WAL, named),
    }
    disk
}

fn expected(db: Db, named: WalState, unnamed: Option<WalState>) -> Outcome {
    let unnamed = unnamed.unwrap_or(WalState::None);
    let is_leftover =
        |wal_state| matches!(wal_state, WalState::None | WalState::Own | WalState::Emptied);
    Outcome::Refused(match (db, named, unnamed) {
        (Db::Absent, WalState::None, WalState::None) => return Outcome::Empty,
        (Db::Bootstrapping, ..) if is_leftover(named) && is_leftover(unnamed) => {
            return Outcome::Empty;
        }
        (Db::Absent | Db::Bootstrapping | Db::EtcdSnapshotOnly, ..) => StoreMissing,
        (Db::Restoring, ..) => RestoreUnfinished,
        (Db::Newer, ..) => NewerFormat,
        (Db::Garbage, ..) | (_, WalState::Garbage, _) => Damaged,

        (Db::Etcd, WalState::Own | WalState::Emptied | WalState::Foreign, _) => WalForeign,
        (Db::Etcd, _, WalState::Etcd) => WalElsewhere,
        (Db::Etcd, WalState::Etcd, _) => return Outcome::Data,
        (Db::Etcd, WalState::None, _) => WalMissing,

        (_, WalState::Own, _) => return Outcome::Data,
        (_, WalState::Emptied, WalState::Own) => WalElsewhere,
        (_, WalState::Emptied, _) => return Outcome::Failed,
        (_, _, WalState::Own | WalState::Emptied) => WalElsewhere,
        (_, WalState::Foreign, _) => WalForeign,
        (_, WalState::None | WalState::Etcd, _) => WalMissing,
    })
}

#[tokio::test]
async fn every_combination_is_served_or_refused_unchanged() {
    let fixtures = Fixtures::new();
    let unnamed = || WAL_STATES.map(Some).into_iter().chain([None]);
    for (db, named) in DBS.into_iter().flat_map(|db| WAL_STATES.map(|named| (db, named))) {
        for unnamed in unnamed() {
            let case = format!("{db:?} with {named:?}, and {unnamed:?} in the default place");
            let options = options(unnamed.map(|_| FLAG_WAL));
            let disk = lay_out(&fixtures, db, named, unnamed);

            let in_use = disk.fork();
            in_use.create_dir_all(Path::new("/data/member")).unwrap();
            let _lock = in_use.lock(Path::new("/data/member/lock")).unwrap();
            assert_eq!(outcome(&in_use, options.clone()).await, Outcome::Refused(InUse), "{case}");

            let before = image(&disk);
            let first = outcome(&disk, options.clone()).await;
            assert_eq!(first, expected(db, named, unnamed), "{case}");
            assert_eq!(outcome(&disk, options).await, first, "the second start of {case}");
            // All files that are not the member's own must still exist, possibly under another
            // name.
            let after = image(&disk);
            let others = [&fixtures.foreign_wal[0].1, &fixtures.etcd.wal[0].1, &fixtures.etcd.db];
            for contents in others.into_iter().cloned().chain([b"not ours".to_vec()]).map(Some) {
                let count =
                    |image: &BTreeMap<_, _>| image.values().filter(|it| **it == contents).count();
                assert_eq!(count(&after), count(&before), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn a_wal_that_was_used_is_no_leftover_of_a_bootstrap() {
    let (crashed, disk) = (Fixtures::new().crashed, MemDisk::new(1));
    write(&disk, &format!("{DB}.bootstrapping"), &crashed.db);
    write_all(&disk, DEFAULT_WAL, &crashed.wal);
    assert_eq!(outcome(&disk, options(None)).await, Outcome::Refused(StoreMissing));
}

#[test]
fn the_data_directory_of_an_engine_application_is_refused() {
    let disk = MemDisk::new(1);
    Fixtures::new().crashed.put(&disk, "/data");
    let plan = || crate::startup::plan(&dyn_disk(&disk), &options(None).location());
    assert!(plan().is_ok());
    write(&disk, "/data/member/cluster-name", b"1 bank");
    let error = plan().unwrap_err().to_string();
    assert!(error.contains("belongs to another application"), "{error}");
}

#[tokio::test]
async fn a_forgotten_wal_dir_is_named_even_if_an_old_copy_is_in_the_default_place() {
    let fixtures = Fixtures::new();
    for unnamed in [WalState::None, WalState::Own] {
        let disk = lay_out(&fixtures, Db::Restored, WalState::Own, Some(unnamed));
        assert_eq!(outcome(&disk, options(Some(FLAG_WAL))).await, Outcome::Data);
        assert_eq!(outcome(&disk, options(None)).await, Outcome::Refused(WalElsewhere));
        let error = crate::startup::plan(&dyn_disk(&disk), &options(None).location()).unwrap_err();
        assert!(error.to_string().contains("start with --wal-dir=/fast/wal"), "{error}");
    }
}

#[tokio::test]
async fn a_wal_that_ends_before_the_store_is_refused_with_its_torn_tail_intact() {
    let (fixtures, disk) = (Fixtures::new(), MemDisk::new(1));
    fixtures.crashed.put(&disk, "/data");
    assert_eq!(outcome(&disk, options(None)).await, Outcome::Data);
    // The start above ended with a graceful stop, which updated the store. Pair that store with the
    // older WAL from before the start, and zero the WAL from its second batch on, like a torn
    // write.
    let (mut wal, mixed) = (fixtures.crashed.wal, MemDisk::new(2));
    wal[0].1[250..].fill(0);
    MemberFiles { db: disk.contents(DB).unwrap(), wal }.put(&mixed, "/data");
    assert_eq!(outcome(&mixed, options(None)).await, Outcome::Failed);
}

#[tokio::test]
async fn the_member_directory_is_no_data_directory() {
    let disk = lay_out(&Fixtures::new(), Db::Restored, WalState::Own, None);
    let mut options = options(None);
    options.boot.data_dir = "/data/member".into();
    assert_eq!(outcome(&disk, options).await, Outcome::Refused(WrongLevel));
}

#[tokio::test]
async fn without_data_dir_etcds_default_directory_is_used_or_named() {
    let fixtures = Fixtures::new();
    let unreadable = MemberFiles { wal: Vec::new(), ..fixtures.etcd.clone() };
    let (ours, etcd) = (Some(&fixtures.restored), Some(&fixtures.etcd));
    for (default, fallback, expected) in [
        (None, None, Outcome::Empty),
        (ours, None, Outcome::Data),
        (None, etcd, Outcome::Data),
        (None, ours, Outcome::Data),
        (None, Some(&unreadable), Outcome::Refused(WalMissing)),
        (ours, etcd, Outcome::Refused(TwoDataDirs)),
        (ours, ours, Outcome::Refused(TwoDataDirs)),
        (ours, Some(&unreadable), Outcome::Data),
    ] {
        let disk = MemDisk::new(1);
        default.inspect(|files| files.put(&disk, "/data"));
        fallback.inspect(|files| files.put(&disk, "/m.etcd"));
        let options = Options { fallback_data_dir: Some("/m.etcd".into()), ..options(None) };
        assert_eq!(outcome(&disk, options).await, expected);
    }
}
