//! A request body of the JSON gateway. Input: a message type's number, a frame size, and the body.

use crate::input::block_on;
use crate::server::body::body;
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use quorate::api::gateway::descriptors;
use quorate::api::gateway::internals::{Requests, from_message, to_message};
use std::sync::LazyLock;

/// Large enough that no input of the fuzzer's default length reaches it.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const PREFIX_BYTES: usize = 5;

/// The request and response types of etcd's services.
static TYPES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let is_etcds = |kind: &MessageDescriptor| {
        kind.package_name() == "etcdserverpb"
            && (kind.name().ends_with("Request") || kind.name().ends_with("Response"))
    };
    descriptors().all_messages().filter(is_etcds).collect()
});

pub fn run(data: &[u8]) -> bool {
    let [number, frame_bytes, text @ ..] = data else { return false };
    let kind = &TYPES[usize::from(*number) % TYPES.len()];
    let (messages, is_valid) = read(kind, text, usize::MAX);
    assert_eq!(read(kind, text, 1 + usize::from(*frame_bytes)), (messages.clone(), is_valid));
    for message in &messages {
        let decode = |bytes: &[u8]| DynamicMessage::decode(kind.clone(), bytes);
        // The services refuse a message that is nested more deeply than prost allows.
        let Ok(decoded) = decode(message) else { continue };
        if kind.name().ends_with("Response") {
            let json = from_message(kind, message.clone(), "", "").expect("a valid response");
            let again = to_message(kind, &json).expect("the gateway reads its own JSON");
            assert_eq!(decode(&again).expect("a message").encode_to_vec(), decoded.encode_to_vec());
        }
    }
    is_valid && !messages.is_empty()
}

/// Returns the messages before the end of the body or the first error, and whether it was the end.
fn read(kind: &MessageDescriptor, text: &[u8], frame_bytes: usize) -> (Vec<Bytes>, bool) {
    let mut requests = Requests::new(body(text, frame_bytes), kind.clone(), MESSAGE_BYTES_MAX);
    let mut messages = Vec::new();
    loop {
        match block_on(requests.next()) {
            Ok(Some(frame)) => messages.push(frame.slice(PREFIX_BYTES..)),
            end => return (messages, end.is_ok()),
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let samples = [
        ("PutRequest", r#"{"key":"Zm9v","value":"Ym\nFy","lease":"7","prevKv":true}"#),
        ("RangeRequest", r#"{"key":"YQ==","limit":2,"sort_order":"DESCEND","unknown":["}\""]}"#),
        (
            "TxnRequest",
            r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"3"}],
                "success":[{"request_txn":{"failure":[{"request_put":{"key":"YQ=="}}]}}]}"#,
        ),
        ("WatchRequest", r#"{"create_request":{"filters":["NOPUT"]}} {"progress_request":{}}"#),
        (
            "TxnResponse",
            r#"{"header":{"revision":"5"},"succeeded":true,"responses":[{"response_put":{}},
                {"response_range":{"kvs":[{"key":"YQ==","version":"-1"}],"count":"1"}}]}"#,
        ),
        ("MemberListResponse", r#"{"members":[{"ID":"1","name":"\u00e9\n","peerURLs":["a",""]}]}"#),
        ("AlarmResponse", r#"{"alarms":[{"memberID":"18446744073709551615","alarm":"NOSPACE"}]}"#),
    ];
    let seed = |(name, text): (&str, &str)| {
        let number = TYPES.iter().position(|kind| kind.name() == name).expect("one of etcd's");
        [&[number as u8, 2], text.as_bytes()].concat()
    };
    samples.map(seed).into()
}
