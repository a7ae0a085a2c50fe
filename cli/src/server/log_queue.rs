//! A bounded queue in front of a log output, so that an output that blocks cannot stop the member.
//!
//! A thread writes the lines in order. While it keeps up, `push` returns after the line is written,
//! so a crash loses none. Lines that do not fit into the queue are dropped, and their number is
//! reported in their place.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tracing::Level;

/// Enough for a few thousand lines.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long `push` waits for an idle output. It is a tenth of the default heartbeat interval. A
/// slower output still gets the line, which stays in the queue.
const WRITE_WAIT: Duration = Duration::from_millis(10);

#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    Line(Level, Vec<u8>),
    /// This many lines were dropped here.
    Dropped(u64),
}

#[derive(Default)]
pub struct LogQueue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    items: VecDeque<Item>,
    bytes: usize,
    /// Whether an item is queued or being written.
    is_busy: bool,
}

impl LogQueue {
    /// Starts the thread that passes each item to `write`. It runs until the process exits.
    pub fn start(mut write: impl FnMut(Item) + Send + 'static) -> std::io::Result<Arc<LogQueue>> {
        let queue = Arc::new(LogQueue::default());
        let source = queue.clone();
        quorate_engine::io::threads::spawn("log", move || {
            loop {
                write(source.next());
            }
        })?;
        Ok(queue)
    }

    pub fn push(&self, level: Level, line: &[u8]) {
        let mut state = self.lock();

        // Errors have extra space, because the last one says why the member stopped.
        let bytes_max = if level == Level::ERROR { 2 * QUEUE_BYTES_MAX } else { QUEUE_BYTES_MAX };
        if state.bytes < bytes_max {
            state.bytes += line.len();
            state.items.push_back(Item::Line(level, line.to_vec()));
        } else if let Some(Item::Dropped(count)) = state.items.back_mut() {
            *count += 1;
        } else {
            state.items.push_back(Item::Dropped(1));
        }

        // Wait only for an output that was idle, so that a blocked one delays a single line.
        let was_busy = std::mem::replace(&mut state.is_busy, true);
        drop(state);
        if !was_busy {
            self.filled.notify_one();
            self.flush(WRITE_WAIT);
        }
    }

    /// Waits until everything is written, but no longer than `limit`.
    pub fn flush(&self, limit: Duration) {
        drop(self.emptied.wait_timeout_while(self.lock(), limit, |state| state.is_busy));
    }

    fn next(&self) -> Item {
        let mut state = self.lock();
        loop {
            if let Some(item) = state.items.pop_front() {
                if let Item::Line(_, line) = &item {
                    state.bytes -= line.len();
                }
                return item;
            }

            state.is_busy = false;
            self.emptied.notify_all();
            state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_output_drops_lines_and_counts_them() {
        let (output, written) = std::sync::mpsc::sync_channel(0);
        let queue = LogQueue::start(move |item| output.send(item).unwrap()).unwrap();
        let line = |number: u8| vec![number; QUEUE_BYTES_MAX / 4];
        queue.push(Level::INFO, &line(0));
        while !queue.lock().items.is_empty() {
            std::thread::yield_now();
        }
        (1..=10).for_each(|number| queue.push(Level::INFO, &line(number)));
        queue.push(Level::ERROR, b"the cause");
        for number in 0..=4 {
            assert!(written.recv() == Ok(Item::Line(Level::INFO, line(number))), "line {number}");
        }
        assert_eq!(written.recv(), Ok(Item::Dropped(6)));
        assert_eq!(written.recv(), Ok(Item::Line(Level::ERROR, b"the cause".to_vec())));
    }
}
