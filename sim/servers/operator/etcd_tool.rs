//! Emulates `etcdutl snapshot restore`, whose data directory a member takes over at its first
//! start.

use super::files::put_file;
use prost::encoding::{bytes, uint64};
use quorate::member::RestoreConfig;
use quorate_engine::io::MemDisk;

const SHA256_BYTES: usize = 32;
/// `walpb.Record` types.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;

pub fn restore(snapshot: &[u8], disk: &MemDisk, config: &RestoreConfig) {
    write_directory(snapshot, disk, config, None);
}

/// Like `restore`, but etcd has then run, and its WAL ends with a put at `index`.
pub fn restore_and_run(snapshot: &[u8], disk: &MemDisk, config: &RestoreConfig, index: u64) {
    let put = message(&[], Some((4, message(&[], Some((1, b"key".to_vec()))))));
    write_directory(snapshot, disk, config, Some(message(&[(3, index)], Some((4, put)))));
}

fn write_directory(
    snapshot: &[u8],
    disk: &MemDisk,
    config: &RestoreConfig,
    entry: Option<Vec<u8>>,
) {
    let member_dir = config.data_dir.join("member");
    put_file(disk, &member_dir.join("snap/db"), &snapshot[..snapshot.len() - SHA256_BYTES]);
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| member_dir.join("wal"));
    put_file(disk, &wal_dir.join(format!("{:016x}-{:016x}.wal", 0, 0)), &wal(config, entry));
}

/// Returns an etcd WAL with the member and cluster IDs, and one configuration change for each
/// member, followed by `entry`.
fn wal(config: &RestoreConfig, entry: Option<Vec<u8>>) -> Vec<u8> {
    let mut records = vec![(METADATA, message(&[(1, config.node.0), (2, config.cluster.0)], None))];
    for (member, index) in config.members.iter().zip(1..) {
        let json = serde_json::json!({"id": member.id.0, "peerURLs": member.peer_urls, "name": member.name});
        let change = message(&[], Some((4, json.to_string().into_bytes())));
        records.push((ENTRY, message(&[(1, 1), (3, index)], Some((4, change)))));
    }
    records.extend(entry.map(|entry| (ENTRY, entry)));
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        let record = message(&[(1, kind), (2, crc.into())], Some((3, data)));
        file.extend((record.len() as u64).to_le_bytes());
        file.extend(record);
    }
    file
}

/// Encodes a protobuf message of integer fields and at most one bytes field, each given with its
/// tag.
fn message(numbers: &[(u32, u64)], data: Option<(u32, Vec<u8>)>) -> Vec<u8> {
    let mut out = Vec::new();
    numbers.iter().for_each(|(tag, number)| uint64::encode(*tag, number, &mut out));
    data.iter().for_each(|(tag, data)| bytes::encode(*tag, data, &mut out));
    out
}
