//! Sends a call to the JSON gateway as an HTTP POST, and returns the response as text.
//!
//! The JSON is built from the protobuf request and its descriptor, so any generated call can use
//! the gateway. Responses are compared byte for byte after IDs and terms are normalised.

use crate::call::{Answer, Call};
use crate::harness::http;
use crate::servers::Server;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use std::sync::LazyLock;
use tonic::Code;

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let embedded = quorate::api::proto::DESCRIPTORS;
    DescriptorPool::decode(embedded).expect("descriptors of our own build")
});

/// Maps the gRPC path of each call that the generator sends as JSON to its path in etcd's gateway.
const PATHS: &[(&str, &str)] = &[
    ("/etcdserverpb.KV/Range", "/v3/kv/range"),
    ("/etcdserverpb.KV/Put", "/v3/kv/put"),
    ("/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange"),
    ("/etcdserverpb.KV/Txn", "/v3/kv/txn"),
    ("/etcdserverpb.KV/Compact", "/v3/kv/compaction"),
    ("/etcdserverpb.Lease/LeaseGrant", "/v3/lease/grant"),
    ("/etcdserverpb.Lease/LeaseRevoke", "/v3/kv/lease/revoke"),
    ("/v3lockpb.Lock/Lock", "/v3/lock/lock"),
    ("/v3lockpb.Lock/Unlock", "/v3/lock/unlock"),
    ("/v3electionpb.Election/Campaign", "/v3/election/campaign"),
    ("/v3electionpb.Election/Leader", "/v3/election/leader"),
];

pub fn has(call: &Call) -> bool {
    PATHS.iter().any(|(path, _)| *path == call.path())
}

pub fn post(server: &Server, call: &Call) -> Answer {
    let (_, path) = PATHS.iter().find(|(path, _)| *path == call.path()).expect("see `has`");
    let json = json_of(call);
    match http(&server.address, "POST", path, &json) {
        Ok((200, body)) => Answer::Text(normalise_json(body, server)),
        Ok((status, body)) => refusal(status, &body),
        Err(text) => Answer::Broken(text),
    }
}

fn json_of(call: &Call) -> String {
    let (service, method) = call.path()[1..].split_once('/').expect("a path of ours");
    let service = POOL.get_service_by_name(service).expect("a service of ours");
    let method = service.methods().find(|m| m.name() == method).expect("a method of ours");
    let input: MessageDescriptor = method.input();
    let message = DynamicMessage::decode(input, call.encode()).expect("a message of ours");
    let mut text = Vec::new();
    let mut json = serde_json::Serializer::new(&mut text);
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(true);
    message.serialize_with_options(&mut json, &options).expect("a message is JSON");
    String::from_utf8(text).expect("JSON is text")
}

/// Replaces the IDs and the Raft term in a JSON response with constants. Also removes all spaces,
/// because Go's encoder emits or omits them depending on the build. That changes no value, because
/// base64 strings, numbers and names contain no spaces.
fn normalise_json(mut body: String, server: &Server) -> String {
    body.retain(|c| c != ' ');
    let body = body
        .replace(&format!("\"cluster_id\":\"{}\"", server.cluster_id), "\"cluster_id\":\"1\"")
        .replace(&format!("\"member_id\":\"{}\"", server.member_id), "\"member_id\":\"1\"");
    let Some((before, after)) = body.split_once("\"raft_term\":\"") else { return body };
    let rest = after.trim_start_matches(|c: char| c.is_ascii_digit());
    format!("{before}\"raft_term\":\"1{rest}")
}

/// Extracts the header's revision from a JSON response, in which the header comes first.
pub fn revision(body: &str) -> Option<i64> {
    let (_, after) = body.split_once("\"revision\":\"")?;
    after.split('"').next()?.parse().ok()
}

/// Parses a gateway error response into its code, message and HTTP status. Other fields are
/// ignored, because etcd 3.5 repeats the message in a second field and 3.6 does not.
fn refusal(status: u16, body: &str) -> Answer {
    let json: Option<serde_json::Value> = serde_json::from_str(body).ok();
    let code = json.as_ref().and_then(|json| json["code"].as_i64());
    let text = json.as_ref().and_then(|json| json["message"].as_str());
    match (code, text) {
        (Some(code), Some(text)) => Answer::Refused(
            Code::from_i32(i32::try_from(code).unwrap_or(-1)),
            format!("HTTP {status} {text}"),
        ),
        _ => Answer::Broken(format!("HTTP {status} {body}")),
    }
}
