//! Outgoing messages, gathered per peer: all a turn has for one node is one frame, so that the
//! heartbeats of many groups ride together.

use super::wire::NodeMessage;
use crate::types::limits::{FRAME_BYTES_MAX, QUEUE_ROOM_KEPT};
use crate::types::{Message, MessageBody, NodeId};
use std::collections::BTreeMap;

/// Where a frame is cut: far enough below the bound that the largest message still fits.
const FRAME_BYTES_GOAL: usize = FRAME_BYTES_MAX / 4;
const MESSAGE_OVERHEAD: usize = 64;
/// Peers come and go.
const LISTS_KEPT_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Outbox {
    /// Each peer's frames, and the bytes of the newest one if it holds raft's messages. The lists stay from
    /// turn to turn.
    peers: BTreeMap<NodeId, (Vec<NodeMessage>, usize)>,
    is_filled: bool,
}

impl Outbox {
    pub fn raft(&mut self, message: Message) {
        let bytes = size(&message);
        let (frames, open) = self.of(message.to);
        if let Some(NodeMessage::Raft(messages)) = frames.last_mut()
            && *open + bytes <= FRAME_BYTES_GOAL
        {
            messages.push(message);
            *open += bytes;
            return;
        }
        frames.push(NodeMessage::Raft(vec![message]));
        *open = bytes;
    }

    pub fn other(&mut self, to: NodeId, message: NodeMessage) {
        // In front of the raft frame it would cut in two; nothing depends on their order.
        let (frames, _) = self.of(to);
        let at = match frames.last() {
            Some(NodeMessage::Raft(_)) => frames.len() - 1,
            _ => frames.len(),
        };
        frames.insert(at, message);
    }

    fn of(&mut self, to: NodeId) -> &mut (Vec<NodeMessage>, usize) {
        self.is_filled = true;
        self.peers.entry(to).or_default()
    }

    /// Hands out all frames, by peer.
    pub fn drain(&mut self, mut send: impl FnMut(NodeId, NodeMessage)) {
        if !std::mem::take(&mut self.is_filled) {
            return;
        }
        for (&to, (frames, _)) in &mut self.peers {
            frames.drain(..).for_each(|frame| send(to, frame));
            frames.shrink_to(QUEUE_ROOM_KEPT);
        }
        if self.peers.len() > LISTS_KEPT_MAX {
            self.peers.clear();
        }
    }
}

/// About what the message takes in a frame.
fn size(message: &Message) -> usize {
    MESSAGE_OVERHEAD
        + match &message.body {
            MessageBody::Append { entries, .. } => entries.iter().map(|entry| entry.cost()).sum(),
            MessageBody::Propose { data } => data.iter().map(|bytes| bytes.len() + 8).sum(),
            _ => 0,
        }
}
