//! A crash, and then a zeroed sector in the last write of a keyspace's only voter.

use super::{FLAGS, segments};
use crate::harness::{Cluster, Member};
use crate::keyspaces::ok;
use quorate_raft::types::prng::Prng;
use std::os::unix::fs::FileExt as _;

const SECTOR_BYTES: usize = 512;
const KEY: &str = "the-last-write";

/// Writes a key to `keyspace`, kills the member, and zeroes a sector in the middle of that write.
fn survives_zeroed_sector(member: &mut Member, keyspace: &str) {
    // The value must fill several sectors although it is compressed.
    let mut rng = Prng::new(1);
    let value: String = (0..3000).map(|_| char::from(b'a' + rng.below(26) as u8)).collect();
    ok(member, &["--keyspace", keyspace, "put", KEY, &value]);
    member.kill();

    let segment = segments(member).pop().expect("a segment");
    let bytes = std::fs::read(&segment).expect("a segment");
    let at = bytes.windows(KEY.len()).position(|it| it == KEY.as_bytes()).expect("the key");
    let file = std::fs::File::options().write(true).open(segment).expect("a segment");
    file.write_all_at(&[0; SECTOR_BYTES], at.next_multiple_of(SECTOR_BYTES) as u64)
        .expect("a write");

    member.start();
    member.wait_until_serving();
    let read = ok(member, &["--keyspace", keyspace, "get", KEY, "--print-value-only"]);
    assert_eq!(read.trim_end(), value);
}

#[test]
fn a_single_member_keeps_its_last_write() {
    let mut cluster = Cluster::start("last-write", 1, &[]);
    cluster.members[0].wait_for_log(&["raised the cluster version"]);
    survives_zeroed_sector(&mut cluster.members[0], "default");
}

#[test]
fn a_keyspace_with_one_replica_keeps_its_last_write() {
    let mut cluster = Cluster::start("last-write-placed", 2, &FLAGS);
    let host = &mut cluster.members[0];
    host.wait_for_log(&["raised the cluster version"]);
    ok(host, &["keyspace", "create", "alone", "--replicas=1"]);
    ok(host, &["keyspace", "place", "alone", "--members=m1", "--command-timeout=60s"]);

    survives_zeroed_sector(host, "alone");
}
