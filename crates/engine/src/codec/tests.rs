use super::arbitrary as any_of;
use super::encoding::{Encoding, Nested};
use super::frame::{FRAME_HEADER_BYTES, frame_bytes_missing, put_frame, split_frame};
use super::member::{decode_member, encode_member};
use super::proposal::{decode_cluster_command, encode_cluster_command};
use super::raft::*;
use super::varint::{put_varint, put_zigzag, split_varint, varint_len};
use super::{DecodeError, Reader};
use crate::types::group::LoadId;
use crate::types::{ClusterCommand, Entry};
use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use quorate_raft::types::message::SnapshotMeta;

fn encoded<T>(value: &T, encode: impl Fn(&T, &mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    encode(value, &mut out);
    out.freeze()
}

fn read_nested<T: super::encoding::Value>(r: &mut Reader<'_>) -> Result<T, DecodeError>
where
    Nested: Encoding<T>,
{
    Nested::read(r, "value")
}

/// Decodes all of `bytes`.
fn decoded<T>(
    bytes: &Bytes,
    decode: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let value = decode(&mut reader)?;
    reader.finish()?;
    Ok(value)
}

/// Checks that `value` survives encoding and decoding, and that no prefix of its encoding decodes.
fn round_trip<T: PartialEq + std::fmt::Debug>(
    value: &T,
    encode: impl Fn(&T, &mut BytesMut),
    decode: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<(), TestCaseError> {
    let bytes = encoded(value, encode);
    prop_assert_eq!(&decoded(&bytes, &decode).unwrap(), value);
    for len in 0..bytes.len() {
        prop_assert!(decoded(&bytes.slice(..len), &decode).is_err(), "prefix of {} bytes", len);
    }
    Ok(())
}

/// Checks that, if `bytes` decodes at all, the value encodes to the same bytes.
fn canonical<T>(
    bytes: &Bytes,
    encode: impl Fn(&T, &mut BytesMut),
    decode: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<(), TestCaseError> {
    if let Ok(value) = decoded(bytes, decode) {
        prop_assert_eq!(&encoded(&value, encode), bytes);
    }
    Ok(())
}

fn decode_tagged_command(r: &mut Reader<'_>) -> Result<ClusterCommand, DecodeError> {
    let tag = r.u8("tag")?;
    decode_cluster_command(tag, r)?.ok_or(r.error("a cluster command"))
}

/// Changes a few bytes of an encoded value. The result gets further into a decoder than random
/// bytes do.
fn damaged(bytes: Bytes, changes: &[(usize, u8)]) -> Bytes {
    let mut bytes = bytes.to_vec();
    for (at, value) in changes {
        let len = bytes.len();
        bytes[at % len] = *value;
    }
    Bytes::from(bytes)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn numbers_round_trip(n in any_of::number()) {
        let mut out = BytesMut::new();
        put_varint(&mut out, n);
        prop_assert_eq!(out.len(), varint_len(n));
        prop_assert_eq!(split_varint(&out), Some((n, out.len())));
        for signed in [n as i64, (n as i64).wrapping_neg()] {
            out.clear();
            put_zigzag(&mut out, signed);
            prop_assert_eq!(Reader::new(&out.clone().freeze()).zigzag("n"), Ok(signed));
        }
    }

    #[test]
    fn raft_values_round_trip(
        conf in any_of::conf_state(),
        meta in any_of::snapshot_meta(),
        entry in any_of::entry(),
        message in any_of::message(),
    ) {
        round_trip(&conf, encode_conf_state, decode_conf_state)?;
        round_trip(&meta, Nested::put, read_nested::<SnapshotMeta>)?;
        round_trip(&entry, Nested::put, read_nested::<Entry>)?;
        round_trip(&message, encode_message, decode_message)?;
        prop_assert_eq!(encoded(&entry, Nested::put).len(), entry_bytes(&entry));
        prop_assert!(encoded(&message, encode_message).len() >= MESSAGE_BYTES_MIN);
    }

    #[test]
    fn changes_and_members_round_trip(
        change in any_of::conf_change(),
        member in any_of::member(),
    ) {
        prop_assert_eq!(decode_conf_change(&encode_conf_change(&change)).unwrap(), change);
        round_trip(&member, encode_member, decode_member)?;
    }

    #[test]
    fn cluster_commands_round_trip_and_damaged_ones_never_panic(
        command in <Nested as Encoding<ClusterCommand>>::arbitrary(),
        changes in vec((any::<usize>(), any::<u8>()), 1..4),
    ) {
        round_trip(&command, encode_cluster_command, decode_tagged_command)?;
        let bytes = damaged(encoded(&command, encode_cluster_command), &changes);
        let _ = decoded(&bytes, decode_tagged_command);
    }

    #[test]
    fn garbage_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        canonical(&bytes, encode_conf_state, decode_conf_state)?;
        canonical(&bytes, Nested::put, read_nested::<SnapshotMeta>)?;
        canonical(&bytes, Nested::put, read_nested::<Entry>)?;
        canonical(&bytes, encode_message, decode_message)?;
        canonical(&bytes, encode_member, decode_member)?;
        let _ = decode_conf_change(&bytes);
        let _ = split_frame(&mut BytesMut::from(&bytes[..]), 1 << 20);
    }

    #[test]
    fn damaged_values_never_panic(
        message in any_of::message(),
        member in any_of::member(),
        changes in vec((any::<usize>(), any::<u8>()), 1..4),
    ) {
        let bytes = damaged(encoded(&message, encode_message), &changes);
        canonical(&bytes, encode_message, decode_message)?;
        let bytes = damaged(encoded(&member, encode_member), &changes);
        canonical(&bytes, encode_member, decode_member)?;
    }

    #[test]
    fn frames_come_out_of_a_stream_however_it_is_cut(
        payloads in vec(vec(any::<u8>(), 1..60), 0..6),
        cuts in vec(1_usize..40, 1..20),
    ) {
        let mut stream = BytesMut::new();
        for payload in &payloads {
            put_frame(&mut stream, payload);
        }
        let (mut buf, mut got, mut cuts) = (BytesMut::new(), Vec::new(), cuts.into_iter().cycle());
        while !stream.is_empty() {
            let n = cuts.next().unwrap().min(stream.len());
            buf.extend_from_slice(&stream.split_to(n));
            while let Some(payload) = split_frame(&mut buf, 60).unwrap() {
                got.push(payload.to_vec());
            }
        }
        prop_assert!(buf.is_empty());
        prop_assert_eq!(got, payloads);
    }
}

#[test]
fn a_load_without_an_id_has_a_tag_of_its_own() {
    let cases: [(u64, &[u8]); 2] = [(0, &[18, 1, b'a', 5]), (7, &[22, 1, b'a', 5, 7])];
    for (id, bytes) in cases {
        let load = LoadId(id);
        let command = ClusterCommand::CreateToLoad { name: "a".into(), quota_bytes: 5, load };
        assert_eq!(encoded(&command, encode_cluster_command), bytes);
        assert_eq!(decoded(&Bytes::from(bytes), decode_tagged_command), Ok(command));
    }

    let zero_with_the_other_tag = Bytes::from_static(&[22, 1, b'a', 5, 0]);
    assert!(decoded(&zero_with_the_other_tag, decode_tagged_command).is_err());
}

#[test]
fn longer_forms_of_a_number_are_refused() {
    assert_eq!(split_varint(&[0x80, 0x00]), None);
    assert_eq!(split_varint(&[0xff; 10]), None);
    assert_eq!(split_varint(&[0x80; 11]), None);
    assert_eq!(split_varint(&[]), None);
    assert_eq!(split_varint(&[0]), Some((0, 1)));
}

#[test]
fn a_damaged_frame_ends_its_stream() {
    let mut frame = BytesMut::new();
    put_frame(&mut frame, b"payload");
    let whole = frame.clone();
    for at in 4..frame.len() {
        let mut bad = whole.clone();
        bad[at] ^= 1;
        assert!(split_frame(&mut bad, 100).is_err(), "byte {at}");
    }
    assert!(split_frame(&mut frame.clone(), 6).is_err(), "longer than its bound");
    assert!(split_frame(&mut BytesMut::from(&[0; 16][..]), 100).is_err(), "zeros");
    assert_eq!(frame_bytes_missing(&whole[..FRAME_HEADER_BYTES]), 7);
    assert_eq!(frame_bytes_missing(&whole), 0);
    assert_eq!(frame_bytes_missing(&whole[..3]), 0);
}

#[test]
fn a_count_cannot_promise_more_than_there_is() {
    let mut out = BytesMut::new();
    put_varint(&mut out, u64::MAX);
    let bytes = out.freeze();
    let mut reader = Reader::new(&bytes);
    assert!(reader.count(1, "things").is_err());
    assert!(reader.bytes("thing").is_err());
    assert_eq!(reader.offset(), 0, "a failed read does not move");
}

#[test]
fn values_share_the_buffer_they_came_in() {
    let bytes = Bytes::from(vec![3, b'a', b'b', b'c']);
    let slice = Reader::new(&bytes).bytes("slice").unwrap();
    assert_eq!(slice.as_ptr(), bytes[1..].as_ptr());
}
