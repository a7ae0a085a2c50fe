//! Decodes and encodes everything that members send each other or write to the Raft log.
//!
//! This file is compiled twice: against a release, to record tests/compat/wire/, and against the
//! current library, by the tests that compare with those records.

use bytes::{Bytes, BytesMut};
use quorate::kv::codec::command::{decode_proposal, encode_proposal};
use quorate::kv::lease_messages::LeaseMessage;
use quorate::kv::types::command::Proposal;
use quorate_engine::apply::snapshots::checksum;
use quorate_engine::cluster::change::{RootChange, decode_context, encode_context};
use quorate_engine::cluster::membership::{
    MembershipChange, decode_change, encode_change, member_id,
};
use quorate_engine::codec::frame::{put_frame, split_frame};
use quorate_engine::codec::raft::{
    decode_conf_change, decode_message, encode_conf_change, encode_message,
};
use quorate_engine::codec::{DecodeError, Reader};
use quorate_engine::multiraft::wire::{NodeMessage, SnapshotItem};
use quorate_engine::transport::frame::{
    Greeting, PeerFrame, decode_greeting, decode_peer_frame, encode_greeting, encode_peer_frame,
};
use quorate_engine::transport::handshake::Side;
use quorate_engine::transport::{LocalIdentity, PeerBook, StreamKind};
use quorate_engine::types::{ClusterId, ConfChange, Incarnation, Message, NodeId, RequestId};

/// A value of one of the types that have a decoder of their own.
#[derive(Debug)]
pub enum Value {
    Proposal(Proposal),
    ConfChange(ConfChange),
    /// The context of a configuration change.
    Context(RequestId, RootChange),
    /// What a follower forwards in `NodeMessage::MembershipRequest`.
    Membership(MembershipChange),
    Raft(Message),
    Node(NodeMessage),
    Peer(PeerFrame),
    Greeting(Greeting),
    /// The length and checksum around a payload.
    Frame(Bytes),
}

/// `decoder` is the name of a variant of `Value`. An error is the offset at which decoding stopped.
pub fn decode(decoder: &str, bytes: &Bytes) -> Result<Value, usize> {
    let offset = |error: DecodeError| error.offset;
    Ok(match decoder {
        "Proposal" => Value::Proposal(decode_proposal(bytes).map_err(offset)?),
        "ConfChange" => Value::ConfChange(decode_conf_change(bytes).map_err(offset)?),
        "Context" => decode_context(bytes).map(|(id, it)| Value::Context(id, it)).ok_or(0_usize)?,
        "Membership" => Value::Membership(decode_change(bytes).ok_or(0_usize)?),
        "Raft" => {
            let mut reader = Reader::new(bytes);
            let message = decode_message(&mut reader).map_err(offset)?;
            reader.finish().map_err(offset)?;
            Value::Raft(message)
        }
        "Node" => {
            let message = NodeMessage::decode(bytes).map_err(offset)?;
            if let NodeMessage::Extension(payload) = &message {
                LeaseMessage::decode(payload).map_err(offset)?;
            }
            Value::Node(message)
        }
        "Peer" => Value::Peer(decode_peer_frame(bytes).map_err(offset)?),
        "Greeting" => Value::Greeting(decode_greeting(bytes).map_err(offset)?),
        "Frame" => {
            let payload = split_frame(&mut BytesMut::from(&bytes[..]), 1 << 20).map_err(offset)?;
            Value::Frame(payload.ok_or(0_usize)?)
        }
        _ => panic!("unknown decoder {decoder:?}"),
    })
}

pub fn encode(value: &Value) -> Bytes {
    let mut out = BytesMut::new();
    match value {
        Value::Proposal(proposal) => return encode_proposal(proposal),
        Value::ConfChange(change) => return encode_conf_change(change),
        Value::Context(id, change) => return encode_context(*id, change),
        Value::Membership(change) => return encode_change(change),
        Value::Raft(message) => encode_message(message, &mut out),
        Value::Node(message) => message.encode(&mut out),
        Value::Peer(frame) => encode_peer_frame(frame, &mut out),
        Value::Greeting(greeting) => encode_greeting(greeting, &mut out),
        Value::Frame(payload) => put_frame(&mut out, payload),
    }
    out.freeze()
}

/// A value whose encoding starts with `prefix` and `next`, if the decoder accepts those bytes
/// followed by zeros or by ones. This finds a new tag without knowing the fields after it.
pub fn complete(decoder: &str, prefix: &[u8], next: u8) -> Option<Value> {
    [0, 1].into_iter().find_map(|fill| {
        let bytes = Bytes::from([prefix, &[next], &[fill; 96]].concat());
        match decode(decoder, &bytes) {
            Ok(value) => Some(value),
            // The value may end where the decoder complains of trailing bytes.
            Err(end) if end > prefix.len() => decode(decoder, &bytes.slice(..end)).ok(),
            Err(_) => None,
        }
    })
}

/// Results that one member computes and another must compute alike, for fixed inputs.
pub fn computed() -> Vec<(&'static str, String)> {
    let peer_urls = vec!["http://m1:2380".to_string()];
    let local = LocalIdentity {
        cluster: ClusterId(1),
        node: NodeId(2),
        incarnation: Incarnation(3),
        server_version: String::new(),
        peer_urls: peer_urls.clone(),
    };
    let mut book = PeerBook::default();
    book.add(NodeId(4), Some(Incarnation(5)));
    let hello = || local.hello(NodeId(4), StreamKind::Messages, 6);
    let proofs = |side| format!("{:?}", local.with_proofs(&book, side, 7, hello()).proofs);
    let item = |kind, live| SnapshotItem { kind, key: "key".into(), value: "value".into(), live };
    vec![
        ("directory-mark", hello().directory.0.to_string()),
        ("dialer-proofs", proofs(Side::Dialer)),
        ("acceptor-proofs", proofs(Side::Acceptor)),
        ("snapshot-chunk-checksum", checksum(&[item(1, true), item(2, false)]).to_string()),
        ("member-id", member_id(&peer_urls, "token", None).0.to_string()),
    ]
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
