//! Tests of startup on in-memory disks.
//!
//! The only data in each fixture is one lease. That makes a fixture easy to mistake for an empty
//! member: it has no keys, is at revision 1, and may never have run. If the startup code makes this
//! mistake, the lease is lost and the test fails.

mod decision_table;
mod takeover;

use super::{
    ClusterOptions, InitialClusterState, InitialMember, Options, RefusalKind, StartError, start,
};
use crate::backup;
use crate::member::handle::RequestLimits;
use crate::member::start::{StartConfig, close};
use crate::member::tests::{lone_config, lone_member};
use crate::member::{RestoreConfig, restore};
use crate::telemetry::logger::SlowThresholds;
use prost::encoding::{bytes, uint64};
use quorate_backup::snapshot::{Contents, SnapshotWriter};
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::{Bootstrap, force_new_cluster};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::io::{Disk, Io, MemDisk, OpenMode, tokio_backend};
use quorate_engine::types::url::Url;
use quorate_engine::types::{Entry, EntryKind, HardState, RequestId};
use quorate_kv::types::{ClusterId, Command, GroupId, Incarnation, LeaseId, NodeId};
use quorate_kv::{BootConfig, KvExtension};
use quorate_storage::wal::{Batch, Record};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const DB: &str = "/data/member/snap/db";
const DEFAULT_WAL: &str = "/data/member/wal";
const FLAG_WAL: &str = "/fast/wal";
const PEER_URL: &str = "http://127.0.0.1:1";

/// File names and contents.
type Files = Vec<(String, Vec<u8>)>;

/// The files of one member.
#[derive(Clone)]
struct MemberFiles {
    db: Vec<u8>,
    wal: Files,
}

impl MemberFiles {
    fn of(disk: &MemDisk, db: &str) -> MemberFiles {
        let names = disk.list(Path::new(DEFAULT_WAL)).unwrap().into_iter();
        let segments = names.filter(|name| name.ends_with(".wal"));
        let read = |name| (name, Vec::new());
        let mut wal: Files = segments.map(read).collect();
        for (name, contents) in &mut wal {
            *contents = disk.contents(format!("{DEFAULT_WAL}/{name}")).unwrap();
        }
        MemberFiles { db: disk.contents(db).unwrap(), wal }
    }

    fn put(&self, disk: &MemDisk, data_dir: &str) {
        write(disk, &format!("{data_dir}/member/snap/db"), &self.db);
        write_all(disk, &format!("{data_dir}/member/wal"), &self.wal);
    }
}

struct Fixtures {
    /// A member that acknowledged the grant of the test lease, and crashed before its first
    /// checkpoint. Its store is empty, so the lease is only in its WAL.
    crashed: MemberFiles,
    /// A member that was restored from a snapshot containing the test lease, and never started.
    restored: MemberFiles,
    /// A member that etcd's tool restored from a snapshot containing the test lease.
    etcd: MemberFiles,
    /// A member whose bootstrap stopped before its last step.
    bootstrapping: MemberFiles,
    /// The WAL of another member.
    foreign_wal: Files,
}

impl Fixtures {
    fn new() -> Fixtures {
        let bootstrap = |incarnation| {
            let (disk, mut config) = (MemDisk::new(incarnation), lone_config(1, incarnation));
            config.wal.segment_bytes = 8 << 10;
            (quorate_engine::boot::boot(dyn_disk(&disk), config).unwrap(), disk)
        };
        let ((mut member, disk), group) = (bootstrap(0x1001), GroupId::ROOT);
        let meta = member.state.applier.meta(group).unwrap();
        let (index, term) = (meta.applied.next(), meta.term.next());
        let hard = HardState { term, vote: member.core.config().node, commit: index };
        let command = Command::LeaseGrant { id: LeaseId(77), ttl_seconds: 600 };
        let data = KvExtension::encode(RequestId { origin: 1, seq: 1 }, &command.into());
        let entries = vec![Entry { index, term, kind: EntryKind::Command, data }];
        member.state.applier.apply(group, &entries).unwrap();
        let records = vec![Record::Append { group, entries }, Record::HardState { group, hard }];
        member.log.wal.write(&Batch { records }).unwrap();
        member.log.wal.sync().unwrap();

        let (backups, file) = (MemDisk::new(1), Path::new("/snapshot"));
        let contents = Contents::from_applier(&member.state.applier);
        SnapshotWriter::new(contents).write_file(&backups, file).unwrap();
        let restored = |seed| {
            let (disk, row) = (MemDisk::new(seed), lone_member("new"));
            let mut config =
                RestoreConfig::new("/data", vec![row.clone()], row.id, Incarnation(0x5000 + seed));
            config.wal.segment_bytes = 8 << 10;
            let mut source = backup::open(&dyn_disk(&backups), file).unwrap();
            restore(&dyn_disk(&disk), &mut source, &config).unwrap();
            MemberFiles::of(&disk, DB)
        };

        Fixtures {
            crashed: MemberFiles::of(&disk, DB),
            restored: restored(2),
            etcd: MemberFiles { db: backups.contents(file).unwrap(), wal: etcd_wal() },
            bootstrapping: MemberFiles::of(&bootstrap(0xb007).1, DB),
            foreign_wal: restored(3).wal,
        }
    }
}

/// Returns the WAL that `etcdutl snapshot restore` writes for one member: its IDs, and the entry
/// that adds the member.
fn etcd_wal() -> Files {
    let message = |numbers: &[(u32, u64)], data: (u32, Vec<u8>)| {
        let mut out = Vec::new();
        numbers.iter().for_each(|(tag, number)| uint64::encode(*tag, number, &mut out));
        bytes::encode(data.0, &data.1, &mut out);
        out
    };
    let member = format!(r#"{{"id":7,"peerURLs":["{PEER_URL}"],"name":"m"}}"#);
    let metadata = message(&[(1, 7), (2, 0xc1)], (15, Vec::new()));
    let entry = message(&[(1, 1), (3, 1)], (4, message(&[], (4, member.into_bytes()))));
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(1, metadata), (2, entry)] {
        crc = crc32c::crc32c_append(crc, &data);
        let record = message(&[(1, kind), (2, crc.into())], (3, data));
        file.extend((record.len() as u64).to_le_bytes());
        file.extend(record);
    }
    vec![(format!("{:016x}-{:016x}.wal", 0, 0), file)]
}

fn write(disk: &MemDisk, path: &str, contents: &[u8]) {
    let (path, dir) = (Path::new(path), Path::new(path).parent().unwrap());
    disk.create_dir_all(dir).unwrap();
    let file = disk.open(path, OpenMode::CreateNew).unwrap();
    file.write_at(&[contents], 0).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(dir).unwrap();
}

fn write_all(disk: &MemDisk, dir: &str, files: &Files) {
    files.iter().for_each(|(name, contents)| write(disk, &format!("{dir}/{name}"), contents));
}

/// Returns every file with its contents, and every directory.
fn image(disk: &MemDisk) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let (mut image, mut paths) = (BTreeMap::new(), vec![PathBuf::from("/")]);
    while let Some(path) = paths.pop() {
        paths.extend(disk.list(&path).unwrap_or_default().iter().map(|name| path.join(name)));
        image.insert(path.clone(), disk.contents(&path));
    }
    image
}

pub(super) fn options(wal_dir: Option<&str>) -> Options {
    let core = CoreConfig::new(ClusterId(0), NodeId::NONE, Incarnation(0), 0);
    let mut boot = BootConfig::new("/data", core, Bootstrap::Never);
    boot.wal_dir = wal_dir.map(PathBuf::from);
    boot.wal.segment_bytes = 8 << 10;
    let peer_urls = vec![Url::parse(PEER_URL).unwrap()];
    let limits = RequestLimits { request_bytes_max: 1 << 20, txn_ops_max: 128, token_ttl_ms: 1 };
    Options {
        cluster: ClusterOptions {
            name: "m".into(),
            advertise_peer_urls: peer_urls.clone(),
            initial_cluster: vec![InitialMember { name: "m".into(), peer_urls }],
            token: "test".into(),
            state: InitialClusterState::New,
            uses_discovery: false,
        },
        boot,
        fallback_data_dir: None,
        force_new_cluster: false,
        start: StartConfig {
            listen_peers: Vec::new(),
            peer_urls: Vec::new(),
            ask_peers: Vec::new(),
            limits,
            checkpoint_entries: 10_000,
            progress_interval_ms: 600_000,
            expected: SlowThresholds::default(),
        },
    }
}

fn dyn_disk(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

fn io(disk: &MemDisk) -> Io {
    Io { disk: dyn_disk(disk), ..tokio_backend::io(tokio::runtime::Handle::current()) }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The member started, and still has the test lease that the fixture was created with.
    Data,
    Empty,
    Refused(RefusalKind),
    /// The decision table allowed the start, but a later check failed.
    Failed,
}

/// Starts a member on `disk`, stops it again, and returns how the start went. If the start fails,
/// asserts that no file was changed.
async fn outcome(disk: &MemDisk, options: Options) -> Outcome {
    let (before, io) = (image(disk), io(disk));
    let running = match start(&io, options.clone()).await {
        Ok(running) => running,
        Err(error) => {
            assert!(image(disk) == before, "the files were changed: {error}");
            return match error {
                StartError::Refused(refusal) => Outcome::Refused(refusal.kind),
                _ => Outcome::Failed,
            };
        }
    };
    close(&running, &*io.clock).await;
    drop(running);
    disk.kill_process();
    let mut options = options;
    options.boot.data_dir = super::plan(&io.disk, &options.location()).unwrap().data_dir;
    let config = super::boot_config(&io, &options).await.unwrap();
    let member = force_new_cluster::caught_up(io.disk, config, Tail::Kept).unwrap();
    match member.state.applier.view(GroupId::ROOT).unwrap().leases().unwrap().len() {
        0 => Outcome::Empty,
        _ => Outcome::Data,
    }
}
