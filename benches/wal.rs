//! Benchmarks WAL appends on a real disk, in batches of 1, 20 and 200 entries of 300 bytes. Each
//! batch size runs with fsync (the commit latency) and without it (the CPU cost).
//!
//! `cargo bench --features inside --bench wal`
//!
//! `WAL_BENCH_DIR` selects the directory. The default is the system's temporary directory, which
//! may be a tmpfs.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "benchmarks use the real clock and real files"
)]

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use quorate::kv::types::{
    ClusterId, Entry, EntryKind, GroupId, Incarnation, LogIndex, NodeId, Term,
};
use quorate_engine::io::{Disk, OsDisk, UnsyncedDisk};
use quorate_storage::wal::{Batch, Record, Wal, WalIdentity, WalOptions};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const ENTRY_BYTES: usize = 300;
/// Number of recent entries to keep when the benchmark trims the Raft log. Trimming makes the WAL
/// recycle segments, as it does in a running member.
const KEPT_ENTRIES: u64 = 5_000;

struct Log {
    wal: Wal,
    dir: PathBuf,
    next: u64,
    trimmed: u64,
    data: Bytes,
}

impl Log {
    fn new(name: &str, disk: Arc<dyn Disk>) -> Log {
        let base = std::env::var_os("WAL_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let dir = base.join(format!("quorate-bench-wal-{}-{name}", std::process::id()));
        let id =
            WalIdentity { cluster: ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) };
        let wal = Wal::create(disk, &dir, id, WalOptions::default()).expect("a log");
        Log { wal, dir, next: 1, trimmed: 0, data: Bytes::from(vec![7; ENTRY_BYTES]) }
    }

    fn append(&mut self, entries: u64) {
        let entry = |index| Entry {
            term: Term(1),
            index: LogIndex(index),
            kind: EntryKind::Command,
            data: self.data.clone(),
        };
        let group = GroupId::ROOT;
        let run = (self.next..self.next + entries).map(entry).collect();
        let mut records = vec![Record::Append { group, entries: run }];
        self.next += entries;
        if self.next - self.trimmed > 4 * KEPT_ENTRIES {
            self.trimmed = self.next - KEPT_ENTRIES;
            records.push(Record::Trim { group, index: LogIndex(self.trimmed), term: Term(1) });
        }
        self.wal.write(&Batch { records }).expect("room on the disk");
        self.wal.sync().expect("a healthy disk");
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn append(c: &mut Criterion) {
    for sync in [true, false] {
        let name = if sync { "append-and-sync" } else { "append" };
        let mut group = c.benchmark_group(name);
        group.warm_up_time(Duration::from_secs(1)).measurement_time(Duration::from_secs(3));
        for entries in [1, 20, 200] {
            group.throughput(Throughput::Elements(entries));
            let disk: Arc<dyn Disk> = if sync { Arc::new(OsDisk) } else { Arc::new(UnsyncedDisk) };
            let mut log = Log::new(&format!("{name}-{entries}"), disk);
            group.bench_function(format!("{entries}x{ENTRY_BYTES}B"), |b| {
                b.iter(|| log.append(entries));
            });
        }
        group.finish();
    }
}

criterion_group!(benches, append);
criterion_main!(benches);
