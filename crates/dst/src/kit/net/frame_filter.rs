//! Drops some of the messages in a frame (a batch of messages for one peer), although the link is
//! not cut. A message is dropped if a fault targets its group or its class, such as heartbeats, or
//! if it overflows the sender's outbox.
//!
//! The outbox is the queue of messages for one peer, and works like the real transport's. Urgent
//! messages are limited by count, and the others also by bytes. On overflow the message is dropped
//! and the core is notified. The simulated limits are small, so that runs reach them.

use super::ExtensionGroup;
use crate::kit::debug_parser::listed;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::transport::frame::{is_urgent, message_cost};
use quorate_engine::types::{GroupId, Message, MessageBody};

listed! {
/// A class of messages, by purpose. The `drop-class` fault drops messages of only one class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    Appends,
    AppendReplies,
    Heartbeats,
    HeartbeatReplies,
    Elections,
    Reads,
    Snapshots,
    Proposals,
}
}

impl Class {
    fn of(message: &Message) -> Class {
        match &message.body {
            MessageBody::Append { .. } => Class::Appends,
            MessageBody::AppendReply { .. } | MessageBody::Committed { .. } => Class::AppendReplies,
            MessageBody::Heartbeat { .. } => Class::Heartbeats,
            MessageBody::HeartbeatReply { .. } => Class::HeartbeatReplies,
            MessageBody::ReadIndex { .. } | MessageBody::ReadIndexReply { .. } => Class::Reads,
            MessageBody::Snapshot { .. } | MessageBody::SnapshotRefused { .. } => Class::Snapshots,
            MessageBody::Propose { .. } => Class::Proposals,
            _ => Class::Elections,
        }
    }
}

/// The number of messages and bytes queued in the outbox for a peer that is not reading.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waiting {
    pub messages: usize,
    pub bytes: usize,
}

/// The limits of an outbox, which is a sender's queue of messages for one peer.
#[derive(Clone, Copy, Debug)]
pub struct OutboxBounds {
    pub messages: usize,
    pub bytes: usize,
}

impl Waiting {
    /// Counts one more message of `cost` bytes as queued in the outbox, if it fits within `bounds`.
    /// Returns whether it fits.
    pub fn take(&mut self, bounds: OutboxBounds, urgent: bool, cost: usize) -> bool {
        let fits = self.messages < bounds.messages
            && (urgent || self.bytes == 0 || self.bytes + cost <= bounds.bytes);
        if fits {
            self.messages += 1;
            self.bytes += if urgent { 0 } else { cost };
        }
        fits
    }
}

/// Returns the group that a message concerns, if any.
fn group_of(message: &NodeMessage, extension_group: ExtensionGroup) -> Option<GroupId> {
    match message {
        NodeMessage::SnapshotFetch(fetch) => Some(fetch.group),
        NodeMessage::SnapshotChunk(chunk) => Some(chunk.group),
        NodeMessage::SnapshotGone { group, .. } | NodeMessage::ResentProposal { group, .. } => {
            Some(*group)
        }
        NodeMessage::Extension(bytes) => extension_group(bytes),
        _ => None,
    }
}

fn class_of(message: &NodeMessage) -> Option<Class> {
    match message {
        NodeMessage::SnapshotFetch(_)
        | NodeMessage::SnapshotChunk(_)
        | NodeMessage::SnapshotGone { .. } => Some(Class::Snapshots),
        NodeMessage::NodeHeartbeat(_) => Some(Class::Heartbeats),
        NodeMessage::ResentProposal { .. } => Some(Class::Proposals),
        _ => None,
    }
}

/// The properties of one message in a frame that decide whether it is dropped.
pub struct Part {
    pub group: Option<GroupId>,
    pub class: Option<Class>,
    pub urgent: bool,
    pub cost: usize,
}

/// Returns the frame with only the messages that `keep` accepts, or `None` if none remain.
pub fn filter_frame(
    message: NodeMessage,
    extension_group: ExtensionGroup,
    mut keep: impl FnMut(&Part) -> bool,
) -> Option<NodeMessage> {
    match message {
        NodeMessage::Raft(messages) => {
            let mut kept = messages;
            kept.retain(|m| {
                keep(&Part {
                    group: Some(m.group),
                    class: Some(Class::of(m)),
                    urgent: is_urgent(m),
                    cost: message_cost(m),
                })
            });
            (!kept.is_empty()).then_some(NodeMessage::Raft(kept))
        }
        other => {
            let part = Part {
                group: group_of(&other, extension_group),
                class: class_of(&other),
                urgent: false,
                // In production, non-Raft messages such as snapshot chunks have their own bounded
                // queue. Here they share the outbox (the sender's queue for this peer) with Raft
                // messages, and each counts as 1,000 bytes.
                cost: 1_000,
            };
            keep(&part).then_some(other)
        }
    }
}
