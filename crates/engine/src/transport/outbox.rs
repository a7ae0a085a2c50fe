//! The bounded send queue for one peer, with two priorities.
//!
//! `push` runs on the core's thread and only moves values; whoever writes them encodes them. While the
//! dialer is backing off without a connection, the outbox is closed and drops messages immediately.
//! They would be stale by the time that it reconnects, and Raft sends newer ones.

use super::frame::{PeerFrame, encode_peer_frame, is_urgent, message_cost};
use crate::codec::frame::Framing;
use crate::codec::raft::encode_message;
use crate::types::{Message, limits};
use bytes::{Bytes, BytesMut};
use quorate_raft::buggify;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// One queued message.
#[derive(Debug)]
pub enum Item {
    /// A Raft message.
    Message(Message),
    /// An encoded `NodeMessage`: any message between members that is not a Raft message.
    Node(Bytes),
}

impl Item {
    fn cost(&self) -> usize {
        match self {
            Item::Message(message) => message_cost(message),
            Item::Node(bytes) => bytes.len() + 32,
        }
    }
}

/// The send queue of one stream to one peer.
#[derive(Debug)]
pub struct Outbox {
    queue: Mutex<Queue>,
    /// Notified when messages are queued or dropped, unless their sender has written them (`direct`).
    pub wake: Notify,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Queue {
    urgent: VecDeque<Item>,
    normal: VecDeque<Item>,
    /// Total `Item::cost` of the items in `normal`.
    normal_bytes: usize,
    open: bool,
    /// Something was dropped since the last `take_lost`.
    lost: bool,
}

impl Outbox {
    /// Creates a closed outbox that holds up to `bytes_max` of non-urgent messages.
    pub fn new(bytes_max: usize) -> Outbox {
        Outbox { queue: Mutex::default(), wake: Notify::new(), bytes_max }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues the messages that fit, and returns the number that were dropped.
    pub fn push(&self, frame: PeerFrame) -> u64 {
        let mut dropped = 0;
        let mut queue = self.queue();
        match frame {
            PeerFrame::Raft(messages) => {
                for message in messages {
                    let urgent = is_urgent(&message);
                    dropped += queue.push(Item::Message(message), urgent, self.bytes_max);
                }
            }
            PeerFrame::Node(bytes) => {
                dropped += queue.push(Item::Node(bytes), false, self.bytes_max);
            }
            // These frames are never queued here, because the tasks that own the stream write
            // them directly.
            PeerFrame::Ping(_) | PeerFrame::Pong { .. } | PeerFrame::DialBack(_) => return 0,
        }
        queue.lost |= dropped > 0;
        dropped
    }

    /// Starts queuing messages instead of dropping them.
    pub fn open(&self) {
        self.queue().open = true;
    }

    /// Drops all queued messages, and returns their number. Messages that are pushed later are
    /// dropped too, until `open` is called.
    pub fn close(&self) -> u64 {
        let mut queue = self.queue();
        let dropped = (queue.urgent.len() + queue.normal.len()) as u64;
        *queue = Queue { lost: queue.lost || dropped > 0, ..Queue::default() };
        dropped
    }

    /// Returns whether any message was dropped since the last call.
    pub fn take_lost(&self) -> bool {
        std::mem::take(&mut self.queue().lost)
    }

    pub fn is_empty(&self) -> bool {
        let queue = self.queue();
        queue.urgent.is_empty() && queue.normal.is_empty()
    }

    /// Moves all messages to `out` and returns true, unless they exceed `bytes_max` or one was dropped.
    pub fn take_few(&self, bytes_max: usize, out: &mut Vec<Item>) -> bool {
        let queue = &mut *self.queue();
        let are_few =
            !queue.lost && queue.normal_bytes + queue.urgent.len() * size_of::<Item>() <= bytes_max;
        if are_few {
            queue.normal_bytes = 0;
            out.extend(queue.urgent.drain(..).chain(queue.normal.drain(..)));
        }
        are_few
    }

    /// Moves about `bytes_max` of messages to `out`: the urgent ones first, and then the rest in
    /// order.
    pub fn take(&self, bytes_max: usize, out: &mut Vec<Item>) {
        let mut queue = self.queue();
        let mut bytes = 0;
        while bytes < bytes_max {
            let item = if let Some(item) = queue.urgent.pop_front() {
                item
            } else if let Some(item) = queue.normal.pop_front() {
                queue.normal_bytes -= item.cost();
                item
            } else {
                queue.urgent.shrink_to(limits::QUEUE_CAPACITY_KEPT);
                queue.normal.shrink_to(limits::QUEUE_CAPACITY_KEPT);
                return;
            };
            bytes += item.cost();
            out.push(item);
        }
    }
}

impl Queue {
    fn push(&mut self, item: Item, urgent: bool, bytes_max: usize) -> u64 {
        if !self.open {
            return 1;
        }

        if urgent {
            if self.urgent.len() >= limits::PEER_QUEUE_MESSAGES_MAX {
                return 1;
            }
            self.urgent.push_back(item);
            return 0;
        }

        let cost = item.cost();
        let is_full = self.normal.len() >= limits::PEER_QUEUE_MESSAGES_MAX
            // An empty queue accepts even a message that exceeds the limit.
            || (!self.normal.is_empty() && self.normal_bytes + cost > bytes_max);
        if is_full {
            return 1;
        }
        self.normal_bytes += cost;
        self.normal.push_back(item);
        0
    }
}

/// Encodes items as frames, combining consecutive Raft messages in one frame. Returns the number of
/// items dropped because they are too large for a frame.
pub fn encode_items(items: &mut Vec<Item>, framing: Framing, out: &mut BytesMut) -> u64 {
    let mut too_large = 0;
    // The offset in `out` of the frame that is still being filled with Raft messages, if any.
    let mut open: Option<usize> = None;
    let frame_bytes = buggify::limit("stream-frame", limits::PEER_WRITE_BYTES, 64);

    for item in items.drain(..) {
        match item {
            Item::Message(message) => {
                let start = *open.get_or_insert_with(|| {
                    let start = framing.begin(out);
                    encode_peer_frame(&PeerFrame::Raft(Vec::new()), out);
                    start
                });
                let before = out.len();
                encode_message(&message, out);
                let payload = out.len() - before;
                if payload > limits::FRAME_BYTES_MAX / 2 {
                    out.truncate(before);
                    too_large += 1;
                } else if out.len() - start > frame_bytes {
                    framing.end(out, start);
                    open = None;
                }
            }
            Item::Node(bytes) => {
                if let Some(start) = open.take() {
                    framing.end(out, start);
                }
                if bytes.len() > limits::FRAME_BYTES_MAX / 2 {
                    too_large += 1;
                    continue;
                }
                let start = framing.begin(out);
                encode_peer_frame(&PeerFrame::Node(bytes), out);
                framing.end(out, start);
            }
        }
    }

    if let Some(start) = open {
        framing.end(out, start);
    }
    items.shrink_to(limits::QUEUE_CAPACITY_KEPT);
    too_large
}
