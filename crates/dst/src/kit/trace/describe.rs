//! One-line descriptions of log entries, messages and WAL records. Anything without a specific
//! format falls back to its `Debug` text, so that new variants still appear.

use bytes::Bytes;
use quorate_engine::codec::command_batch;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{Entry, EntryKind, LogIndex, Message, MessageBody, NodeId};
use quorate_storage::wal::Record;

/// Formats log entries, messages and WAL records. Its fields format the payloads that only the
/// application can decode.
#[derive(Clone, Copy, Debug)]
pub struct Describer {
    /// Describes an encoded proposal.
    pub proposal: fn(&Bytes) -> String,
    /// Describes a peer message that the state machine's `Extension` (its hooks into the engine)
    /// has sent.
    pub extension: fn(&Bytes) -> String,
}

impl Describer {
    /// Describes a log entry's content.
    pub fn entry(&self, entry: &Entry) -> String {
        match entry.kind {
            EntryKind::Empty => "(new leader)".to_owned(),
            EntryKind::ConfChange => quorate_engine::codec::raft::decode_conf_change(&entry.data)
                .map_or_else(|_| "configuration".to_owned(), |c| format!("{c:?}")),
            EntryKind::Command => self.proposals(&entry.data),
        }
    }

    fn proposals(&self, data: &Bytes) -> String {
        Vec::from_iter(command_batch::proposals(data).map(|data| (self.proposal)(&data)))
            .join(" + ")
    }

    /// Describes the first few entries, with their indexes and terms.
    pub fn entries(&self, entries: &[Entry]) -> String {
        let shown = entries.iter().take(4);
        let each: Vec<String> =
            shown.map(|e| format!("{}@{} {}", e.index, e.term, self.entry(e))).collect();
        let more =
            if entries.len() > 4 { format!("; … to {}", last(entries)) } else { String::new() };
        format!("{}{more}", each.join("; "))
    }

    /// Describes a Raft message without its group and term, which are shown separately.
    pub fn body(&self, body: &MessageBody) -> String {
        match body {
            MessageBody::PreVote { last_index, last_term } => {
                format!("pre-vote request, last entry {last_index}@{last_term}")
            }
            MessageBody::Vote { last_index, last_term, forced } => {
                let forced = if *forced { ", forced" } else { "" };
                format!("vote request, last entry {last_index}@{last_term}{forced}")
            }
            MessageBody::PreVoteReply { granted } => format!("pre-vote {}", outcome(*granted)),
            MessageBody::VoteReply { granted } => format!("vote {}", outcome(*granted)),
            MessageBody::Append { prev_index, prev_term, commit, entries: some }
                if some.is_empty() =>
            {
                format!("empty append after {prev_index}@{prev_term}, commit {commit}")
            }
            MessageBody::Append { prev_index, prev_term, commit, entries: some } => {
                format!(
                    "append after {prev_index}@{prev_term}, commit {commit}: {}",
                    self.entries(some)
                )
            }
            MessageBody::AppendReply { index, reject: None } => {
                format!("append accepted through {index}")
            }
            MessageBody::AppendReply { index, reject: Some(hint) } => {
                format!("append after {index} rejected, hint {}@{}", hint.index, hint.term)
            }
            MessageBody::Heartbeat { commit, context: 0 } => format!("heartbeat, commit {commit}"),
            MessageBody::Heartbeat { commit, context } => {
                format!("heartbeat, commit {commit}, read {context}")
            }
            MessageBody::HeartbeatReply { context: 0 } => "heartbeat reply".to_owned(),
            MessageBody::HeartbeatReply { context } => format!("heartbeat reply, read {context}"),
            MessageBody::Snapshot { meta } => format!("snapshot at {}@{}", meta.index, meta.term),
            MessageBody::Committed { index, term } => format!("{index}@{term} is committed"),
            MessageBody::Forgotten { last } => format!("log lost after {last}"),
            MessageBody::Propose { data: all } => {
                let each: Vec<String> = all.iter().take(4).map(self.proposal).collect();
                format!("propose {}", each.join("; "))
            }
            MessageBody::ReadIndex { context } => format!("read index request {context}"),
            MessageBody::ReadIndexReply { context, index } => {
                format!("read index reply {context}: index {index}")
            }
            MessageBody::SnapshotRefused { index } => format!("snapshot {index} refused"),
            MessageBody::TimeoutNow => "timeout now (leadership transfer)".to_owned(),
            #[allow(unreachable_patterns, reason = "covers message types that are added later")]
            other => format!("{other:?}"),
        }
    }

    /// Describes a Raft message with its group and term.
    pub fn message(&self, message: &Message) -> String {
        format!("g{} t{} {}", message.group, message.term, self.body(&message.body))
    }

    /// Describes all messages of a frame.
    pub fn frame(&self, frame: &NodeMessage) -> String {
        match frame {
            NodeMessage::Raft(messages) => {
                messages.iter().map(|m| self.message(m)).collect::<Vec<_>>().join("; ")
            }
            NodeMessage::Extension(bytes) => (self.extension)(bytes),
            NodeMessage::SnapshotFetch(f) => {
                format!("g{} fetch snapshot {} from {:?}", f.group, f.meta_index, f.cursor)
            }
            NodeMessage::SnapshotChunk(c) => format!(
                "g{} chunk of snapshot {}: {} items{}",
                c.group,
                c.meta_index,
                c.items.len(),
                if c.last { ", last chunk" } else { "" }
            ),
            NodeMessage::Health(report) => format!(
                "health: waits of {} ms for the CPU, {} for the store and {} for the WAL",
                report.cpu.repeated_ms, report.store.repeated_ms, report.wal.repeated_ms
            ),
            other => format!("{other:?}"),
        }
    }

    /// Describes the records of one WAL write.
    pub fn records(&self, records: &[Record]) -> String {
        let each: Vec<String> = records
            .iter()
            .map(|record| match record {
                Record::HardState { group, hard } => {
                    let vote = match hard.vote {
                        NodeId::NONE => "none".to_owned(),
                        vote => vote.to_string(),
                    };
                    format!("g{group} term {} vote {vote} commit {}", hard.term, hard.commit)
                }
                Record::Append { group, entries: some } => {
                    format!("g{group} {}", self.entries(some))
                }
                other => format!("{other:?}"),
            })
            .collect();
        each.join("; ")
    }
}

fn last(entries: &[Entry]) -> LogIndex {
    entries.last().map_or(LogIndex::ZERO, |e| e.index)
}

fn outcome(granted: bool) -> &'static str {
    if granted { "granted" } else { "rejected" }
}

/// Returns the first and last log index that a message refers to, or zeros if it refers to none.
pub fn index_range(body: &MessageBody) -> (u64, u64) {
    match body {
        MessageBody::Append { prev_index, entries, .. } if !entries.is_empty() => {
            (prev_index.0 + 1, last(entries).0)
        }
        MessageBody::AppendReply { index, .. } => (index.0, index.0),
        MessageBody::Vote { last_index, .. } | MessageBody::PreVote { last_index, .. } => {
            (last_index.0, last_index.0)
        }
        MessageBody::Snapshot { meta } => (1, meta.index.0),
        MessageBody::Committed { index, .. } => (index.0, index.0),
        _ => (0, 0),
    }
}
