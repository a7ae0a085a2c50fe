//! The simulator's event queue. Its order is deterministic: by time, then by priority (`rank`),
//! then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The pending events of a run.
pub struct EventQueue<E> {
    planned: u64,
    /// A heap of (sort key, position in `events`). The key packs an event's time, priority and
    /// sequence number. The events are stored outside the heap, because they are too large to move
    /// cheaply.
    order: BinaryHeap<Reverse<(u128, usize)>>,
    events: Vec<Option<E>>,
    free: Vec<usize>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> EventQueue<E> {
        EventQueue { planned: 0, order: BinaryHeap::new(), events: Vec::new(), free: Vec::new() }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event. `rank` is its priority, 0 or 1. Among events at the same time, those
    /// with rank 0 come first.
    pub fn push(&mut self, at_us: u64, rank: u8, event: E) {
        self.planned += 1;
        let tiebreak = u64::from(rank) << 63 | self.planned;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.order.push(Reverse((u128::from(at_us) << 64 | u128::from(tiebreak), slot)));
    }

    /// Returns the time of the next event.
    pub fn next_us(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((when, _))| (when >> 64) as u64)
    }

    /// Removes the next event, and returns it with its time.
    pub fn pop(&mut self) -> Option<(u64, E)> {
        let at_us = self.next_us()?;
        let Reverse((_, slot)) = self.order.pop()?;
        self.free.push(slot);
        Some((at_us, self.events[slot].take().expect("a queued event is stored")))
    }
}
