//! The bytes of every log command and peer message, per cluster version (tests/compat/wire/).

use super::codec::{Value, complete, computed, decode, encode, hex};
use super::{assert_none, lines_by_version, source};
use bytes::Bytes;
use quorate::kv::lease_messages::LeaseMessage;
use quorate::kv::types::keyspace::Limit;
use quorate::kv::types::{ApiError, NodeId};
use quorate_engine::multiraft::wire::NodeMessage;
use quorate_engine::transport::frame::Greeting;
use quorate_engine::transport::handshake::{Fingerprint, Refusal, Verdict};
use quorate_engine::types::group::LimitId;
use quorate_engine::types::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};

/// The top-level types that are sent to peers or written to the Raft log; `codec::Value` can hold
/// each of them. The test finds their nested types by parsing the source. It would not find
/// `LeaseMessage` and `Limit` that way, because the engine carries them as plain bytes and numbers,
/// so they are listed here too.
const ROOTS: [&str; 10] = [
    "Proposal",
    "ConfChange",
    "RootChange",
    "MembershipChange",
    "Message",
    "NodeMessage",
    "PeerFrame",
    "Greeting",
    "LeaseMessage",
    "Limit",
];
/// The source paths that declare the types in `ROOTS` and their nested types. If two paths declare
/// the same name, the later path wins. For example, `Proposal` is the server's type, not the
/// engine's generic one.
const SOURCES: [&str; 10] = [
    "crates/raft/src/types",
    "crates/engine/src/types",
    "crates/engine/src/transport",
    "crates/engine/src/multiraft/wire.rs",
    "crates/engine/src/multiraft/repair_message.rs",
    "crates/engine/src/cluster/change.rs",
    "crates/engine/src/cluster/membership.rs",
    "crates/kv/src/types",
    "crates/kv/src/lease_messages.rs",
    // Again, for its `Stage`. A migration's is in no message.
    "crates/engine/src/types/placement.rs",
];
/// Types and variants that were renamed after tests/compat/wire/ recorded them, as (current name,
/// recorded name).
const RENAMED: [(&str, &str); 12] = [
    ("ClusterCommand::CreateGroup", "RootCommand::CreateKeyspace"),
    ("ClusterCommand::GroupLoaded", "RootCommand::KeyspaceLoaded"),
    ("ClusterCommand::SetLimits", "RootCommand::LimitKeyspace"),
    ("ClusterCommand::ChangeGroup", "RootCommand::ChangeKeyspace"),
    ("ClusterCommand::DestroyGroup", "RootCommand::DestroyKeyspace"),
    ("ClusterCommand::", "RootCommand::"),
    ("LeaseMessage::Request", "NodeMessage::LeaseAsk"),
    ("LeaseMessage::Reply", "NodeMessage::LeaseTold"),
    ("NodeMessage::MembershipRequest", "NodeMessage::MembershipAsk"),
    ("NodeMessage::NodeHeartbeat", "NodeMessage::Pulse"),
    ("DirectoryMark(", "Mark("),
    ("LoadChunk {", "Piece {"),
];
/// The same, as values print them.
const RESPELLED: [(&str, &str); 11] = [
    (", origin: None, command", ", command"),
    ("Root(CreateGroup ", "Root(CreateKeyspace "),
    ("Root(GroupLoaded ", "Root(KeyspaceLoaded "),
    ("Root(SetLimits ", "Root(LimitKeyspace "),
    ("Root(ChangeGroup ", "Root(ChangeKeyspace "),
    ("Root(DestroyGroup ", "Root(DestroyKeyspace "),
    ("Node(Request ", "Node(LeaseAsk "),
    ("Node(Reply ", "Node(LeaseTold "),
    ("Node(Renew ", "Node(LeaseRenew "),
    ("Node(MembershipRequest ", "Node(MembershipAsk "),
    ("NodeHeartbeat(NodeHeartbeat { quiesced", "Pulse(Pulse { resting"),
];
/// The samples show these by name, but the engine carries only their numbers.
const LIMITS: [Limit; 7] = [
    Limit::Keys,
    Limit::Leases,
    Limit::Watchers,
    Limit::RequestsPerSecond,
    Limit::BytesPerSecond,
    Limit::HistoryMs,
    Limit::HistoryRevisions,
];
/// An enum that may gain variants without breaking older members. It is sent as a number, and a
/// member decodes an unknown number as `Error::Unhealthy`.
const OPEN_ENDED: &str = "Error";
/// An enum variant that needs no sample encoding in tests/compat/wire/. It only wraps an encoded
/// `LeaseMessage`, whose variants have their own samples.
const ENVELOPE: &str = "NodeMessage::Extension";
/// An enum variant that needs no sample encoding in tests/compat/wire/, because it is encoded as
/// `Refusal::NotMet`. A test below checks that.
const WITHOUT_ENCODING: &str = "Refusal::InitialStateMismatch";

/// Returns the cluster version that must be in effect before a member may send `value`.
///
/// A type without a `min_version()` method is sent at every cluster version. Add that method before
/// adding a variant to such a type, or older members could receive a variant that they cannot
/// decode.
pub fn min_version(value: &Value) -> ClusterVersion {
    match value {
        Value::Proposal(proposal) if proposal.origin.is_some() => ClusterVersion::V6,
        Value::Proposal(proposal) => proposal.command.min_version(),
        Value::Node(NodeMessage::Extension(payload)) => lease_message(payload).min_version(),
        Value::Node(message) => message.min_version(),
        Value::Peer(frame) => frame.min_version(),
        Value::Greeting(greeting) => greeting.min_version(),
        _ => ClusterVersion::V1,
    }
}

/// Replaces the type and variant names in `text` with the older names that tests/compat/wire/ uses
/// (see `RENAMED`).
fn with_recorded_names(text: &str) -> String {
    RENAMED.iter().fold(text.to_string(), |text, &(current, old)| text.replace(current, old))
}

fn lease_message(payload: &Bytes) -> LeaseMessage {
    LeaseMessage::decode(payload).expect("the codec has checked it")
}

/// Returns `value` as the samples show it.
fn describe(value: &Value) -> String {
    let mut text = match value {
        Value::Node(NodeMessage::Extension(payload)) => {
            format!("Node({:?})", lease_message(payload))
        }
        Value::Node(NodeMessage::MembershipRefused { id, error }) => {
            let error = ApiError::from(error.clone());
            format!("Node(MembershipRefused {{ id: {id:?}, error: {error:?} }})")
        }
        value => format!("{value:?}"),
    };

    for limit in LIMITS {
        text = text.replace(&format!("{:?}", LimitId::from(limit)), &format!("{limit:?}"));
    }
    RESPELLED
        .iter()
        .fold(with_recorded_names(&text), |text, (current, old)| text.replace(current, old))
}

/// Some samples show their message inside a variant that only the recording program had.
fn without_wrapper(recorded: &str) -> String {
    match recorded.strip_prefix("Node(Later(").and_then(|it| it.strip_suffix(')')) {
        Some(message) => format!("Node({message}"),
        None => recorded.to_string(),
    }
}

fn unhex(text: &str) -> Bytes {
    let digits = text.trim_matches(['[', ']']);
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Returns the lines of the files tests/compat/wire/vN.txt whose first word is `kind`. Each line is
/// returned as (the file's cluster version, the rest of the line split into `N` fields).
fn records<const N: usize>(kind: &str) -> Vec<(ClusterVersion, [String; N])> {
    let record = |(version, line): (ClusterVersion, String)| {
        let rest = line.strip_prefix(kind)?.strip_prefix(' ')?;
        let fields: Vec<String> = rest.splitn(N, ' ').map(Into::into).collect();
        Some((version, fields.try_into().unwrap_or_else(|_| panic!("malformed line: {line}"))))
    };
    let records: Vec<_> = lines_by_version("wire").into_iter().filter_map(record).collect();
    assert!(!records.is_empty(), "no {kind} lines");
    records
}

fn decoder_of(debug: &str) -> &str {
    debug.split('(').next().unwrap_or_default()
}

#[test]
fn recorded_bytes_keep_their_meaning_and_their_version() {
    let mut problems = Vec::new();
    for (version, [label, bytes, debug]) in records("sample") {
        let variant = label.rsplit("::").next().unwrap_or_default();
        assert!(debug.to_lowercase().contains(&variant.to_lowercase()), "no {label} in {debug}");
        let Ok(value) = decode(decoder_of(&debug), &unhex(&bytes)) else {
            problems.push(format!("{label}: {bytes} no longer decodes"));
            continue;
        };
        if describe(&value) != without_wrapper(&debug) {
            problems.push(format!("{label}: {bytes} was\n  {debug}\nand is now\n  {value:?}"));
        }
        if hex(&encode(&value)) != bytes {
            problems
                .push(format!("{label} was encoded as {bytes}, now as {}", hex(&encode(&value))));
        }
        if min_version(&value) != version {
            let actual = min_version(&value);
            problems.push(format!(
                "{label} is recorded in version {version}, min_version() is {actual}"
            ));
        }
    }
    assert_none(&problems, "An encoding never changes: add a variant under a new cluster version.");
}

/// The body of each struct and enum in `code`, with whether it is an enum.
fn declarations(code: &str) -> BTreeMap<&str, (bool, &str)> {
    let mut found = BTreeMap::new();
    for (keyword, is_enum) in [("\npub struct ", false), ("\npub enum ", true)] {
        for rest in code.split(keyword).skip(1) {
            let (name, body) =
                rest.split_at(rest.find(|c: char| !c.is_alphanumeric()).unwrap_or(0));
            let first = body.lines().next().unwrap_or_default();
            let body = if first.ends_with('{') {
                body.split("\n}").next().unwrap_or_default()
            } else {
                first
            };
            found.insert(name, (is_enum, body));
        }
    }
    found
}

/// Returns `Enum::Variant` for each variant of every enum reachable from the types in `ROOTS`, by
/// parsing the source code.
fn declared_variants() -> BTreeSet<String> {
    let code: String = SOURCES.map(source).concat();
    let declarations = declarations(&code);
    let words = |text| str::split(text, |c: char| !c.is_alphanumeric());
    let (mut pending, mut seen) = (ROOTS.to_vec(), BTreeSet::from([OPEN_ENDED]));
    let mut variants = BTreeSet::new();
    while let Some(name) = pending.pop() {
        let Some(&(is_enum, body)) = declarations.get(name).filter(|_| seen.insert(name)) else {
            continue;
        };
        for line in body.lines() {
            // Recognize a variant by its formatting: after rustfmt, only variants start with
            // exactly four spaces and a capital letter.
            let variant = line
                .strip_prefix("    ")
                .filter(|it| is_enum && it.starts_with(char::is_uppercase));
            let mut words = words(variant.unwrap_or(line));
            if variant.is_some() {
                variants.insert(format!("{name}::{}", words.next().unwrap_or_default()));
            }
            if !line.contains('"') {
                pending.extend(words);
            }
        }
    }
    variants
}

#[test]
fn every_variant_is_recorded_under_a_cluster_version() {
    let labels = records("sample").into_iter().map(|(_, [label, _, _])| label);
    let mut recorded: BTreeSet<String> = labels.filter(|label| label.contains("::")).collect();
    recorded.extend([WITHOUT_ENCODING, ENVELOPE].map(String::from));
    let declared: BTreeSet<String> =
        declared_variants().iter().map(|label| with_recorded_names(label)).collect();
    let gone: Vec<String> = recorded.difference(&declared).cloned().collect();
    assert_none(&gone, "These recorded variants were not found in SOURCES:");
    let new: Vec<String> = declared.difference(&recorded).cloned().collect();
    assert_none(
        &new,
        "Members of an earlier release cannot decode these variants. Make min_version() return an \
         unreleased cluster version for each, and add a sample to its file in tests/compat/wire/:",
    );
}

#[test]
fn bytes_that_a_release_rejects_need_a_newer_cluster_version() {
    let mut problems = Vec::new();
    let records = records::<3>("next");
    let (released, _) = records[records.len() - 1];
    for (since, record @ [decoder, prefix, accepted]) in &records {
        // A line holds for all released versions until one has another line for the same prefix.
        let replaced = records.iter().find(|(it, other)| it > since && other[..2] == record[..2]);
        let version = replaced.map_or(released, |(it, _)| ClusterVersion(it.0 - 1));
        let (prefix, accepted) = (unhex(prefix), unhex(accepted));
        let rejected = (0..=u8::MAX).filter(|next| !accepted.contains(next));
        let values = rejected.filter_map(|next| complete(decoder, &prefix, next));
        let ungated = values.filter(|value| min_version(value) <= version);
        problems.extend(ungated.take(1).map(|value| format!("{} {value:?}", hex(&encode(&value)))));
    }
    assert_none(
        &problems,
        "A release cannot decode these values, but min_version() allows them in its cluster:",
    );
}

#[test]
fn proofs_and_checksums_are_computed_as_before() {
    let computed: BTreeMap<_, _> = computed().into_iter().collect();
    for (_, [name, result]) in records("computed") {
        assert_eq!(computed[name.as_str()], result, "{name}");
    }
}

#[test]
fn an_initial_state_mismatch_is_sent_as_a_refusal_of_version_1() {
    let is_it = |(_, [label, ..]): &(_, [String; 3])| label == "Refusal::NotMet";
    let (_, [_, bytes, _]) = records("sample").into_iter().find(is_it).expect("a sample");
    let Ok(Value::Greeting(Greeting::Reply(mut reply))) = decode("Greeting", &unhex(&bytes)) else {
        panic!("the sample is a reply");
    };
    let id: NodeId = reply.hello.from;
    let (local, remote) = (Fingerprint(1), Fingerprint(2));
    reply.verdict = Verdict::Refuse(Refusal::InitialStateMismatch { id, local, remote });
    assert_eq!(hex(&encode(&Value::Greeting(Greeting::Reply(reply)))), bytes);
}
