//! One-line summaries of requests for log output: their type, keys and size. Values are never
//! included, and long keys and lists are truncated.

use super::command::{AnyCommand, Command, RangeRequest, RequestOp, TxnRequest};
use super::compressed::LoggedValue;
use super::range::KeyRange;
use std::fmt::{self, Write as _};

const KEY_BYTES_MAX: usize = 128;
const OPS_MAX: usize = 3;

struct Key<'a>(&'a [u8]);

impl fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.0[..self.0.len().min(KEY_BYTES_MAX)];
        let more = if shown.len() < self.0.len() { "..." } else { "" };
        write!(f, "\"{}{more}\"", shown.escape_ascii())
    }
}

pub fn range(range: &KeyRange) -> String {
    let mut text = format!("key:{}", Key(&range.key));
    if !range.is_single() {
        let _ = write!(text, " range_end:{}", Key(&range.end));
    }
    text
}

/// Summarizes a range request in the format of etcd's log output.
pub fn read(request: &RangeRequest) -> String {
    let mut text = range(&request.range);
    for (name, value) in [("limit", request.limit), ("revision", request.revision)] {
        if value != 0 {
            let _ = write!(text, " {name}:{value}");
        }
    }
    for (name, is_set) in [
        ("serializable", request.serializable),
        ("keys_only", request.keys_only),
        ("count_only", request.count_only),
    ] {
        if is_set {
            let _ = write!(text, " {name}:true");
        }
    }
    text
}

fn op(op: &RequestOp) -> String {
    match op {
        RequestOp::Range(request) => format!("request_range:<{}>", read(request)),
        RequestOp::Put(put) => {
            format!("request_put:<key:{} value_size:{}>", Key(&put.key), put.value.len())
        }
        RequestOp::DeleteRange(delete) => {
            format!("request_delete_range:<{}>", range(&delete.range))
        }
        RequestOp::Txn(inner) => {
            format!("request_txn:<success:{} failure:{}>", inner.success.len(), inner.failure.len())
        }
    }
}

pub fn txn(txn: &TxnRequest) -> String {
    let mut text = String::new();
    if let Some(first) = txn.compare.first() {
        let _ = write!(text, "compare:<{}> ", range(&first.range));
        if txn.compare.len() > 1 {
            let _ = write!(text, "(of {} compares) ", txn.compare.len());
        }
    }
    for (name, ops) in [("success", &txn.success), ("failure", &txn.failure)] {
        let shown: Vec<String> = ops.iter().take(OPS_MAX).map(op).collect();
        let _ = write!(text, "{name}:<{}", shown.join(" "));
        if ops.len() > OPS_MAX {
            let _ = write!(text, " ... of {} operations", ops.len());
        }
        text.push_str("> ");
    }
    text.truncate(text.trim_end().len());
    text
}

/// Summarizes a command from the Raft log.
pub fn command(command: &AnyCommand) -> String {
    let name = command.name();
    let AnyCommand::Keyspace(command) = command else { return name.to_string() };
    match command {
        Command::Put(put) => {
            format!("{name} key:{} value_size:{}", Key(&put.key), put.value.len())
        }
        Command::DeleteRange(delete) => format!("{name} {}", range(&delete.range)),
        Command::Txn(request) => format!("{name} {}", txn(request)),
        Command::Compact(compact) => format!("{name} revision:{}", compact.revision),
        Command::LeaseGrant { id, ttl_seconds } => format!("{name} ID:{id} TTL:{ttl_seconds}"),
        Command::LeaseRevoke { ids, .. } => format!("{name} leases:{}", ids.len()),
        Command::Compressed(write) => {
            self::command(&write.map_values(|value| LoggedValue::of(value).placeholder()).into())
        }
        _ => name.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::command::{DeleteRangeRequest, PutRequest};

    #[test]
    fn keys_are_shortened_and_values_never_shown() {
        let put = PutRequest {
            key: vec![b'k'; 4_000].into(),
            value: b"secret"[..].into(),
            ..PutRequest::default()
        };
        let text = command(&Command::Put(put.clone()).into());
        assert!(
            text.starts_with("Put key:\"kkk") && text.ends_with("k...\" value_size:6"),
            "{text}"
        );
        assert!(text.len() < 200, "{text}");
        let delete = DeleteRangeRequest {
            range: KeyRange::new("a\n", "b"),
            ..DeleteRangeRequest::default()
        };
        let delete = RequestOp::DeleteRange(delete);
        let request = TxnRequest { success: vec![delete; 200], ..TxnRequest::default() };
        let text = command(&Command::Txn(request).into());
        let expected = r#"Txn success:<request_delete_range:<key:"a\n" range_end:"b"> "#;
        assert!(text.starts_with(expected), "{text}");
        assert!(text.ends_with("... of 200 operations> failure:<>"), "{text}");
    }
}
