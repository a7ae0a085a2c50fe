//! Everything that arrives on a peer connection. Input: a decoder's number, and its bytes.

use crate::input::wire_samples;
use bytes::{Bytes, BytesMut};
use quorate::kv::lease_messages::LeaseMessage;
use quorate_engine::codec::frame::{put_frame, split_frame};
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::transport::frame::{
    Greeting, decode_greeting, decode_peer_frame, encode_greeting, encode_peer_frame,
};
use quorate_engine::transport::{LocalIdentity, PeerBook, Verdict, check_hello};
use quorate_engine::types::Incarnation;
use quorate_engine::{ClusterId, NodeId};

/// The names of the decoders in tests/compat/wire/, in the order of their numbers.
const DECODERS: [&str; 4] = ["Frame", "Greeting", "Peer", "Node"];
const FRAME_BYTES_MAX: usize = 1 << 10;

pub fn run(data: &[u8]) -> bool {
    let Some((decoder, bytes)) = data.split_first() else { return false };
    let (bytes, mut encoded) = (Bytes::copy_from_slice(bytes), BytesMut::new());
    match usize::from(*decoder) % DECODERS.len() {
        0 => return frames(&bytes),
        1 => {
            let Ok(greeting) = decode_greeting(&bytes) else { return false };
            check_greeting(&greeting);
            encode_greeting(&greeting, &mut encoded);
        }
        2 => {
            let Ok(frame) = decode_peer_frame(&bytes) else { return false };
            encode_peer_frame(&frame, &mut encoded);
        }
        _ => {
            if let Ok(message) = LeaseMessage::decode(&bytes) {
                assert_eq!(LeaseMessage::decode(&message.encode()), Ok(message));
            }
            let Ok(message) = NodeMessage::decode(&bytes) else { return false };
            message.encode(&mut encoded);
            // An unknown error code decodes to a known error, so only the values are equal.
            assert_eq!(NodeMessage::decode(&encoded.freeze()), Ok(message));
            return true;
        }
    }
    assert_eq!(encoded, bytes, "a value has one encoding");
    true
}

/// Checks that a stream yields only payloads that it contains as whole frames.
fn frames(stream: &[u8]) -> bool {
    let (mut buffer, mut encoded) = (BytesMut::from(stream), BytesMut::new());
    while let Ok(Some(payload)) = split_frame(&mut buffer, FRAME_BYTES_MAX) {
        put_frame(&mut encoded, &payload);
    }
    assert!(stream.starts_with(&encoded));
    !encoded.is_empty()
}

/// Checks that a dialer is refused unless it knows a secret ID, which the fuzzer cannot find.
fn check_greeting(greeting: &Greeting) {
    let Greeting::Hello(hello) = greeting else { return };
    let local = LocalIdentity {
        cluster: ClusterId(1),
        node: NodeId(1),
        incarnation: Incarnation(0x51c3_7e09_d2a4_68bf),
        server_version: "0.2.0".to_string(),
        peer_urls: Vec::new(),
    };
    let mut book = PeerBook::default();
    book.add(NodeId(2), Some(Incarnation(0x9b60_f41d_3c87_a52e)));
    let verdict = check_hello(&local, &book, hello, 5);
    assert!(matches!(verdict, Verdict::Refuse(_)), "{hello:?} was accepted");
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |(decoder, bytes): (&str, Vec<u8>)| {
        let prefix = match decoder {
            // A frame of Raft messages with one message.
            "Raft" => vec![2, 1],
            _ => vec![DECODERS.iter().position(|name| *name == decoder)? as u8],
        };
        Some([prefix, bytes].concat())
    };
    wire_samples().filter_map(seed).collect()
}
