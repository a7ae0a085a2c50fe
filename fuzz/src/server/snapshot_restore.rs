//! The rows of a snapshot or of etcd's database. The input's parts are, in turn, a row's bucket,
//! key and value. The harness writes them into a valid bbolt file.
//!
//! A keyspace that is restored must be consistent, and must be saved and restored again unchanged.

use crate::input::{join, parts};
use crate::server::fixture::{
    all_keys, create_store, exercise, populated_snapshot, snapshot_of, write_file,
};
use quorate::backup::{self, Source};
use quorate::bbolt::{Reader, Writer};
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::command::RangeRequest;
use quorate::member::restore::{RestoreError, RestoreSource as _};
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const PATH: &str = "/snapshot";

type Buckets<'a> = BTreeMap<&'a [u8], BTreeMap<&'a [u8], &'a [u8]>>;

pub fn run(data: &[u8]) -> bool {
    let mut buckets = Buckets::new();
    for row in parts(data).chunks_exact(3).filter(|row| !row[0].is_empty()) {
        let rows = buckets.entry(row[0]).or_default();
        // bbolt has no empty keys, so an empty key stands for an empty bucket.
        rows.extend((!row[1].is_empty()).then_some((row[1], row[2])));
    }
    let layout = write(&buckets, &mut Writer::measure());
    let mut writer = Writer::write(layout);
    write(&buckets, &mut writer);
    let Ok(keyspaces) = restore(&writer.take()) else { return false };
    for mut keyspace in keyspaces {
        let saved = snapshot_of(keyspace.view(), None).expect("a restored keyspace can be saved");
        let again = restore(&saved).expect("our own snapshot can be restored").remove(0);
        assert_eq!(summary(&again), summary(&keyspace));
        exercise(&mut keyspace).expect("a restored keyspace is consistent");
    }
    true
}

/// HashKV is left out, because saving adds a marker row if the newest revision has no key.
fn summary(keyspace: &Keyspace) -> impl PartialEq + std::fmt::Debug + use<> {
    let (view, all) = (keyspace.view(), RangeRequest { range: all_keys(), ..Default::default() });
    (view.revision(), view.compact_revision(), view.range(&all).ok(), view.leases().ok())
}

fn write(buckets: &Buckets<'_>, writer: &mut Writer) -> quorate::bbolt::Layout {
    for (name, rows) in buckets {
        for (key, value) in rows {
            writer
                .put(key, value.len(), |out| {
                    out.extend_from_slice(value);
                    Ok(())
                })
                .expect("it cannot fail");
        }
        writer.end_bucket(name);
    }
    writer.finish()
}

fn disk_with(file: &[u8]) -> Arc<dyn Disk> {
    let disk = MemDisk::new(1);
    write_file(&disk, Path::new(PATH), file);
    Arc::new(disk)
}

fn restore(file: &[u8]) -> Result<Vec<Keyspace>, RestoreError> {
    let mut source: Source = backup::open(&disk_with(file), Path::new(PATH))?;
    let _ = (source.status(), source.missing(), source.warnings(), source.timestamp());
    let _ = (source.listed()?, source.replicas()?);
    let store = create_store(&MemDisk::new(1));
    store.raise_format(quorate_storage::btree::FORMAT);
    source.fill(&store)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |has_named| {
        let snapshot = populated_snapshot(has_named);
        let file = disk_with(&snapshot).open(Path::new(PATH), OpenMode::Read)?;
        let (reader, mut parts) = (Reader::open(file, snapshot.len() as u64)?, Vec::new());
        for name in reader.buckets()? {
            parts.extend([name.to_vec(), Vec::new(), Vec::new()]);
            let mut cursor = reader.bucket(&name)?;
            while let Some((key, value)) = cursor.next_entry()? {
                parts.extend([name.to_vec(), key.to_vec(), value.to_vec()]);
            }
        }
        Ok::<_, RestoreError>(join(parts))
    };
    [false, true].map(|has_named| seed(has_named).expect("our own snapshot")).into()
}
