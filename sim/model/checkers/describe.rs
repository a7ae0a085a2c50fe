//! One-line descriptions of etcd's requests and responses. Anything without a specific format
//! falls back to its `Debug` text, so that new variants still appear.

use crate::checkers::call::{Answer, Call};
use bytes::Bytes;
use quorate_dst::kit::difference::abbreviate;
use quorate_dst::kit::trace::{CallRequest, CallResult, Describer};
use quorate_kv::codec::command::decode_proposal;
use quorate_kv::lease_messages::LeaseMessage;
use quorate_kv::mvcc::watch::WatchOut;
use quorate_kv::types::command::{
    Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, SortOrder,
    TxnRequest,
};
use quorate_kv::types::reply::{EventKind, KeyValue, RangeReply, Reply, ReplyOp, TxnReply};
use quorate_kv::types::{AnyCommand, Command, KeyRange, LeaseId, LogIndex};

/// Formats Raft entries and messages, decoding the etcd commands that they carry.
pub const DESCRIBER: Describer = Describer { proposal: data, extension: lease_message };

/// Describes a call for the event log.
pub fn request(request: &Call) -> CallRequest {
    CallRequest {
        text: call(request),
        debug: format!("{request:#?}"),
        is_write: matches!(request, Call::Write(_)),
        is_serializable: request.is_serializable(),
    }
}

/// Describes a call's response for the event log.
pub fn result(response: &Answer) -> CallResult {
    let (index, revision) = position(response);
    CallResult {
        text: answer(response),
        ok: !matches!(response, Answer::Failed { .. }),
        index,
        revision,
        debug: format!("{response:?}"),
    }
}

fn lease_message(bytes: &Bytes) -> String {
    LeaseMessage::decode(bytes).map_or_else(|_| format!("{bytes:?}"), |it| format!("{it:?}"))
}

/// Formats bytes as text, or as hex if they are not printable. Drops the trailing dots with which
/// the workload pads its values, and truncates the result to 40 characters.
pub fn bytes(bytes: &[u8]) -> String {
    if let [key @ .., 0] = bytes
        && key.last().is_some_and(u8::is_ascii_graphic)
    {
        // The end of a range that includes `key`.
        return self::bytes(key) + "\\0";
    }
    let text = match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => format!("0x{}", bytes.iter().map(|b| format!("{b:02x}")).collect::<String>()),
    };
    let short = abbreviate(text.trim_end_matches('.'));
    if short.chars().count() > 40 {
        let head: String = short.chars().take(40).collect();
        format!("{head}…")
    } else {
        short
    }
}

pub fn range(range: &KeyRange) -> String {
    if range.is_single() {
        bytes(&range.key)
    } else if range.is_from_key() && range.key.as_ref() == [0] {
        "[everything]".to_owned()
    } else if range.is_from_key() {
        format!("[{}..]", bytes(&range.key))
    } else {
        format!("[{}..{})", bytes(&range.key), bytes(&range.end))
    }
}

fn put(put: &PutRequest) -> String {
    let value = if put.ignore_value { "(same value)".to_owned() } else { bytes(&put.value) };
    let lease = match put.lease {
        LeaseId::NONE => String::new(),
        lease => format!(" lease {lease}"),
    };
    format!("put {} = {value}{lease}", bytes(&put.key))
}

fn read(request: &RangeRequest) -> String {
    let mut text = format!("get {}", range(&request.range));
    if request.revision > 0 {
        text += &format!(" @rev {}", request.revision);
    }
    if request.limit > 0 {
        text += &format!(" limit {}", request.limit);
    }
    if request.sort_order != SortOrder::None {
        text += &format!(" {:?}", request.sort_order);
    }
    for (on, word) in [
        (request.count_only, " count"),
        (request.keys_only, " keys"),
        (request.serializable, " serializable"),
    ] {
        if on {
            text += word;
        }
    }
    text
}

pub(super) fn compare(compare: &Compare) -> String {
    let how = match compare.result {
        CompareResult::Equal => "=",
        CompareResult::Greater => ">",
        CompareResult::Less => "<",
        CompareResult::NotEqual => "≠",
    };
    let key = range(&compare.range);
    match &compare.target {
        CompareTarget::Version(n) => format!("ver({key}) {how} {n}"),
        CompareTarget::Create(n) => format!("create({key}) {how} {n}"),
        CompareTarget::Mod(n) => format!("mod({key}) {how} {n}"),
        CompareTarget::Value(v) => format!("val({key}) {how} {}", bytes(v)),
        CompareTarget::Lease(n) => format!("lease({key}) {how} {n}"),
        CompareTarget::Changed(n) => format!("changed({key}) {how} {n}"),
        CompareTarget::Unknown => format!("?({key})"),
    }
}

fn op(op: &RequestOp) -> String {
    match op {
        RequestOp::Range(r) => read(r),
        RequestOp::Put(p) => put(p),
        RequestOp::DeleteRange(d) => format!("del {}", range(&d.range)),
        RequestOp::Txn(t) => txn(t),
    }
}

fn txn(txn: &TxnRequest) -> String {
    let join = |ops: &[RequestOp]| ops.iter().map(op).collect::<Vec<_>>().join(", ");
    let compares: Vec<String> = txn.compare.iter().map(compare).collect();
    format!(
        "txn if {} then {{{}}} else {{{}}}",
        compares.join(" and "),
        join(&txn.success),
        join(&txn.failure)
    )
}

pub fn command(command: &Command) -> String {
    match command {
        Command::Put(p) => put(p),
        Command::DeleteRange(d) => format!("del {}", range(&d.range)),
        Command::Txn(t) => txn(t),
        Command::Compact(c) => format!("compact to rev {}", c.revision),
        Command::LeaseGrant { id, ttl_seconds } => format!("grant lease {id} of {ttl_seconds} s"),
        Command::LeaseRevoke { ids, leader } => {
            let ids: Vec<String> = ids.iter().map(LeaseId::to_string).collect();
            let why = leader.map_or(String::new(), |by| {
                format!(" (expired, by term {}, which has applied {})", by.term, by.applied)
            });
            format!("revoke lease {}{why}", ids.join(" "))
        }
        other => format!("{other:?}"),
    }
}

pub fn call(call: &Call) -> String {
    match call {
        Call::Write(c) => command(c),
        Call::Range(r) => read(r),
        Call::ReadTxn(t) => txn(t),
        Call::KeepAlive(id) => format!("keep lease {id} alive"),
        Call::LeaseTtl(id) => format!("time to live of lease {id}"),
        Call::Leases => "list leases".to_owned(),
    }
}

fn kv(kv: &KeyValue) -> String {
    format!("{}={}@{}", bytes(&kv.key), bytes(&kv.value), kv.mod_revision)
}

fn kvs(kvs: &[KeyValue]) -> String {
    let some: Vec<String> = kvs.iter().take(6).map(kv).collect();
    let more = if kvs.len() > 6 { format!(" … {} in total", kvs.len()) } else { String::new() };
    format!("[{}{more}]", some.join(" "))
}

fn found(reply: &RangeReply) -> String {
    let more = if reply.more { ", more" } else { "" };
    format!("{} count {}{more}", kvs(&reply.kvs), reply.count)
}

fn txn_reply(reply: &TxnReply) -> String {
    let each: Vec<String> = reply
        .replies
        .iter()
        .map(|r| match r {
            ReplyOp::Range { reply, .. } => found(reply),
            ReplyOp::Late { .. } | ReplyOp::LateDelete { .. } => "not read yet".to_owned(),
            ReplyOp::Put { .. } => "put".to_owned(),
            ReplyOp::DeleteRange { reply, .. } => format!("deleted {}", reply.deleted),
            ReplyOp::Txn(t) => txn_reply(t),
        })
        .collect();
    format!("{} {{{}}}", if reply.succeeded { "then" } else { "else" }, each.join(", "))
}

fn reply(reply: &Reply) -> String {
    match reply {
        Reply::Put(p) => match &p.prev_kv {
            Some(prev) => format!("ok, was {}", kv(prev)),
            None => "ok".to_owned(),
        },
        Reply::DeleteRange(d) => format!("deleted {} {}", d.deleted, kvs(&d.prev_kvs)),
        Reply::Txn(t) => txn_reply(t),
        Reply::LeaseGrant { id, ttl_seconds } => format!("lease {id} of {ttl_seconds} s"),
        Reply::Compact | Reply::LeaseRevoke => "ok".to_owned(),
        other => format!("{other:?}"),
    }
}

pub fn answer(answer: &Answer) -> String {
    match answer {
        Answer::Wrote { reply: Ok(r), revision, index } => {
            format!("{} (rev {revision}, log {index})", reply(r))
        }
        Answer::Wrote { reply: Err(error), revision, index } => {
            format!("{error:?} (rev {revision}, log {index})")
        }
        Answer::Range { reply, revision } => format!("{} (rev {revision})", found(reply)),
        Answer::ReadTxn { reply, revision } => format!("{} (rev {revision})", txn_reply(reply)),
        Answer::KeptAlive { ttl_seconds } => format!("{ttl_seconds} s left"),
        Answer::Failed { error, .. } => format!("{error:?}"),
        Answer::LeaseTtl { granted_seconds, remaining_seconds } => {
            format!("{remaining_seconds} s of {granted_seconds} left")
        }
        Answer::Leases { leases, applied } => {
            format!("{} leases (log {applied})", leases.len())
        }
    }
}

/// Returns the log index and revision in a response, with zero for any that it lacks.
fn position(answer: &Answer) -> (LogIndex, i64) {
    match answer {
        Answer::Wrote { index, revision, .. } => (*index, *revision),
        Answer::Range { revision, .. } | Answer::ReadTxn { revision, .. } => {
            (LogIndex::ZERO, *revision)
        }
        _ => (LogIndex::ZERO, 0),
    }
}

fn data(data: &Bytes) -> String {
    decode_proposal(data).map_or_else(
        |_| format!("{} bytes", data.len()),
        |proposal| match proposal.command {
            AnyCommand::Keyspace(c) => command(&c),
            AnyCommand::Root(c) => format!("{c:?}"),
        },
    )
}

/// Describes a message on a watch stream.
pub fn watched(out: &WatchOut) -> String {
    match out {
        WatchOut::Created { watch_id, revision } => format!("#{watch_id} created at {revision}"),
        WatchOut::Refused { reason, .. } => format!("refused: {reason:?}"),
        WatchOut::Canceled { watch_id, compact_revision: Some(at), .. } => {
            format!("#{watch_id} canceled, compacted at {at}")
        }
        WatchOut::Canceled { watch_id, .. } => format!("#{watch_id} canceled"),
        WatchOut::Progress { watch_id, revision } => format!("#{watch_id} progress to {revision}"),
        WatchOut::Events { watch_id, batches, .. } => {
            let each = batches.iter().flat_map(|refs| refs.iter()).map(|event| {
                let kind = if event.kind == EventKind::Put { "put" } else { "delete" };
                let key = String::from_utf8_lossy(&event.kv.key);
                format!("{kind} {key} @{}", event.kv.mod_revision)
            });
            format!("#{watch_id} {}", each.collect::<Vec<_>>().join(", "))
        }
    }
}
