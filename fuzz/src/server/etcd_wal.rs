//! The WAL of an etcd data directory that a member takes over. Each part of the input is a record's
//! type and data, to which the harness adds the length, padding and checksum. The last part is
//! written to the file as it is.

use crate::input::{join, parts};
use crate::server::fixture::{populated_snapshot, write_file};
use prost::Message as _;
use prost::encoding::{bytes, uint64};
use quorate::backup::EtcdDirectory;
use quorate_engine::io::{Disk, MemDisk};
use std::path::Path;
use std::sync::{Arc, LazyLock};

const METADATA: u8 = 1;
const ENTRY: u8 = 2;

static DATABASE: LazyLock<Vec<u8>> = LazyLock::new(|| populated_snapshot(false));

/// etcd's `walpb.Record`.
#[derive(prost::Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

pub fn run(data: &[u8]) -> bool {
    let mut records = parts(data);
    let tail = records.pop().expect("there is always one part");
    let (mut file, mut crc) = (Vec::new(), 0);
    for (kind, data) in records.into_iter().filter_map(<[u8]>::split_first) {
        crc = crc32c::crc32c_append(crc, data);
        let record = Record { kind: i64::from(*kind), crc, data: data.to_vec() }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let flag = if padding > 0 { (0x80 | padding as u64) << 56 } else { 0 };
        file.extend((record.len() as u64 | flag).to_le_bytes());
        file.extend(record.into_iter().chain(std::iter::repeat_n(0, padding)));
    }
    file.extend(tail);
    let (disk, member): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new(1)), Path::new("/member"));
    write_file(&*disk, &member.join("snap/db"), &DATABASE);
    write_file(&*disk, &member.join("wal/0000000000000000-0000000000000000.wal"), &file);
    EtcdDirectory::open(&disk, member).is_ok()
}

/// Encodes a protobuf message with the given numbers and one byte string, each with its tag.
fn message(numbers: &[(u32, u64)], (tag, data): (u32, &[u8])) -> Vec<u8> {
    let mut out = Vec::new();
    numbers.iter().for_each(|(tag, number)| uint64::encode(*tag, number, &mut out));
    bytes::encode(tag, &data.to_vec(), &mut out);
    out
}

pub fn seeds() -> Vec<Vec<u8>> {
    let entry = |kind, index, data: Vec<u8>| {
        [vec![ENTRY], message(&[(1, kind), (3, index)], (4, &data))].concat()
    };
    let metadata = vec![METADATA, 0x08, 1, 0x10, 2];
    let member = br#"{"id":1,"name":"m1","peerURLs":["http://127.0.0.1:2380"]}"#;
    let add = entry(1, 1, message(&[], (4, member)));
    let v2_request = [message(&[], (2, b"PUT")), message(&[], (3, b"/0/version"))].concat();
    let put = message(&[], (4, &message(&[], (1, b"key"))));
    vec![
        join([metadata.clone(), add.clone(), Vec::new()]),
        join([metadata, add, entry(0, 2, v2_request), entry(0, 3, put), vec![0; 8]]),
    ]
}
