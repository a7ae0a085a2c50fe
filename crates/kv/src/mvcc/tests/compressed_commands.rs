//! Tests of writes whose values the proposing member has compressed.

use super::compression::stored;
use super::*;
use crate::Request;
use crate::codec::command::{decode_proposal, encode_request};
use crate::types::limits::{COMPRESSED_COMMAND_BYTES_MAX, COMPRESSION_STEP_BYTES, EXPANSION_MAX};
use crate::types::{AnyCommand, RequestId, summary};
use quorate_engine::codec::varint::put_varint;
use quorate_engine::types::version::ClusterVersion;

const ID: RequestId = RequestId { origin: 1, seq: 2 };

fn text(number: usize) -> String {
    format!("line of value {number}\n").repeat(100)
}

fn compress(command: &Command, request_bytes_max: usize) -> Command {
    compress_with(Codec::Lz4, command, request_bytes_max)
}

fn compress_with(codec: Codec, command: &Command, request_bytes_max: usize) -> Command {
    let mut request = Request::from(command.clone());
    request.compress(codec, request_bytes_max);
    request.command
}

fn through_log(command: &Command) -> Option<Command> {
    match decode_proposal(&encode_request(ID, None, None, command)).ok()?.command {
        AnyCommand::Keyspace(command) => Some(command),
        AnyCommand::Root(_) => None,
    }
}

/// Returns writes that each have a compressible value, among values of all other kinds.
fn writes() -> Vec<Command> {
    let op = |key, value: &str| RequestOp::Put(put_request(key, value));
    let keep = PutRequest { ignore_value: true, prev_kv: true, ..put_request("a", "") };
    let nested = RequestOp::Txn(then(vec![op("b", &text(2)), op("empty", "")]));
    let random = incompressible_text(900);
    let mixed = vec![op("short", "s"), nested, op("random", &random), RequestOp::Put(keep)];

    vec![
        put("a", &text(1)),
        Command::Txn(TxnRequest { failure: vec![op("never", &text(3))], ..then(mixed) }),
        Command::Put(PutRequest { prev_kv: true, ..put_request("b", &text(4)) }),
        put("large", &text(5).repeat(600)),
        large_txn(),
    ]
}

/// Returns a txn of 100 values, of which four fill a step.
fn large_txn() -> Command {
    let value = |number| text(number).repeat(21)[..COMPRESSION_STEP_BYTES / 4].to_owned();
    let op = |number| RequestOp::Put(put_request(&format!("k{number}"), &value(number)));
    Command::Txn(then((0..100).map(op).collect()))
}

#[test]
fn a_large_write_is_compressed_in_steps() {
    let mut write = large_txn();
    let mut compressor = Compressor::new(Codec::Lz4);

    for _ in 1..25 {
        assert!(!compressor.advance(&mut write));
        assert!(matches!(write, Command::Txn(_)));
    }
    assert!(compressor.advance(&mut write));
    assert!(matches!(write, Command::Compressed(_)));
    assert_eq!(write.decompressed(), large_txn());
}

#[test]
fn a_large_compressed_txn_is_applied_in_as_many_steps() {
    let steps = |write: Command| {
        let mut keyspace = Fixture::new().keyspace;
        let at = ApplyContext { index: LogIndex(1), term: Term(1) };
        (1..).find(|_| keyspace.apply_step(None, None, &write, &at, 90).unwrap().is_some())
    };

    assert_eq!(steps(large_txn()), Some(10));
    assert_eq!(steps(compress(&large_txn(), usize::MAX)), Some(10));
}

#[test]
fn an_unwatched_large_value_is_counted_but_not_decompressed() {
    let mut fixture = Fixture::new();
    fixture.keyspace.count_saved_bytes();
    fixture.keyspace.allow_codec(Codec::Lz4);
    fixture.keyspace.set_watched(false);

    let applied = fixture.apply(&compress(&put("a", &"x".repeat(1 << 20)), usize::MAX));
    assert!(applied.events[0].kv.value == vec![0; 1 << 20]);
}

#[test]
fn a_command_takes_bytes_in_proportion_to_what_it_expands_to() {
    let write = compress(&put("a", &"x".repeat(1 << 20)), usize::MAX);
    let encoded = encode_request(ID, None, None, &write);

    let least = (1 << 20) / EXPANSION_MAX;
    assert!((least..least + 32).contains(&encoded.len()));
    assert_eq!(through_log(&write), Some(write));
    assert!(decode_proposal(&encoded.slice(..encoded.len() - 1)).is_err());
}

#[test]
fn a_compressed_write_has_the_same_results_and_records() {
    // A replica may apply such a write before it has learned the cluster version.
    for (stored_as, logged_as) in [
        (None, Codec::Zstd),
        (None, Codec::Lz4),
        (Some(Codec::Zstd), Codec::Zstd),
        (Some(Codec::Zstd), Codec::Lz4),
        (Some(Codec::Lz4), Codec::Lz4),
    ] {
        let [mut plain, mut logged] = [(); 2].map(|()| Fixture::new());
        if let Some(codec) = stored_as {
            for keyspace in [&mut plain.keyspace, &mut logged.keyspace] {
                keyspace.count_saved_bytes();
                keyspace.allow_codec(codec);
            }
        }

        for write in writes() {
            let compressed = through_log(&compress_with(logged_as, &write, usize::MAX)).unwrap();
            assert!(matches!(compressed, Command::Compressed(_)) && compressed.has_valid_frames());
            assert_eq!(logged.apply(&compressed), plain.apply(&write));

            assert_eq!(quota_cost(&compressed), quota_cost(&write));
            assert_eq!(compressed.clone().decompressed(), write);
            assert_eq!(summary::command(&compressed.into()), summary::command(&write.into()));
        }

        logged.reopen();
        plain.reopen();
        assert_eq!(stored(&logged), stored(&plain));
        assert_eq!(logged.range(all()), plain.range(all()));

        let [logged, plain] = [logged.keyspace.view(), plain.keyspace.view()];
        assert_eq!(logged.hash_kv(0).unwrap(), plain.hash_kv(0).unwrap());
        assert_eq!(logged.uncompressed_bytes(), plain.uncompressed_bytes());
    }
}

#[test]
fn only_a_write_in_lz4_needs_cluster_version_6() {
    let version = |codec| compress_with(codec, &put("a", &text(1)), usize::MAX).min_version();
    assert_eq!([Codec::Zstd, Codec::Lz4].map(version), [ClusterVersion::V5, ClusterVersion::V6]);
}

#[test]
fn a_frame_that_states_a_wrong_checksum_is_invalid() {
    let Command::Compressed(mut write) = compress(&put("a", &text(1)), usize::MAX) else {
        panic!()
    };
    let Command::Put(PutRequest { value, .. }) = &mut *write else { panic!() };

    // The checksum follows the length, which takes two bytes, and the tag.
    let mut changed = value.to_vec();
    changed[3] ^= 1;
    *value = changed.into();
    assert!(!Command::Compressed(write).has_valid_frames());
}

#[test]
fn the_state_hash_covers_the_value_however_it_is_stored() {
    let hash = |value: usize, stores_compressed: bool, is_watched: bool| {
        let mut fixture = Fixture::new();
        if stores_compressed {
            fixture.keyspace.count_saved_bytes();
        }
        fixture.keyspace.set_watched(is_watched);
        fixture.apply(&compress(&put("a", &text(value)), usize::MAX));
        fixture.keyspace.state_hash()
    };

    assert_eq!(hash(1, true, true), hash(1, false, true));
    assert_eq!(hash(1, true, true), hash(1, true, false));
    assert_ne!(hash(1, true, true), hash(2, true, true));
}

#[test]
fn a_write_near_a_limit_or_without_a_gain_is_left_alone() {
    let write = put("a", &text(1));
    let bytes = encode_request(ID, None, None, &write).len();
    assert_eq!(compress(&write, bytes - 1), write);
    assert_ne!(compress(&write, bytes + 10), write);

    let long = "x".repeat(COMPRESSED_COMMAND_BYTES_MAX);
    for write in [put("a", &long), put(&long, &text(1)), put("a", &incompressible_text(2_000))] {
        assert_eq!(compress(&write, usize::MAX), write);
    }
}

#[test]
fn impossible_lengths_do_not_decode() {
    let op = |original_len: usize, body_len: usize| {
        let mut value = bytes::BytesMut::new();
        put_varint(&mut value, original_len as u64);
        value.resize(value.len() + body_len, 0);
        RequestOp::Put(PutRequest { value: value.freeze(), ..put_request("a", "") })
    };
    let decodes = |ops| through_log(&Command::Compressed(Command::Txn(then(ops)).into())).is_some();
    let half = COMPRESSED_COMMAND_BYTES_MAX / 2;

    assert!(decodes(vec![op(0, 0), op(half, 9), op(half, half)]));
    assert!(!decodes(vec![op(half, 9), op(half + 1, 9)]));
    assert!(!decodes(vec![op(usize::MAX, 9)]));
    assert!(!decodes(vec![op(400, 401)]));
    assert!(!decodes(vec![op(32, 9)]), "such a value would be inlined in the key index");
    assert!(!decodes(vec![RequestOp::Put(put_request("a", ""))]));
}
