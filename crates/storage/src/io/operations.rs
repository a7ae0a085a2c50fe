//! The operations that are waiting for a disk.
//!
//! A thread that waits cannot report that, so it only marks its operation. Another thread can then see
//! that the same operation is still running. No clock is involved.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The running operations on one file.
#[derive(Debug, Default)]
pub struct Operations(Mutex<Running>);

#[derive(Debug, Default)]
struct Running {
    begun: u64,
    numbers: BTreeSet<u64>,
}

/// Marks an operation as running, until it is dropped.
pub struct Operation<'a> {
    operations: &'a Operations,
    number: u64,
}

impl Operations {
    fn running(&self) -> MutexGuard<'_, Running> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the beginning of an operation.
    pub fn begin(&self) -> Operation<'_> {
        let mut running = self.running();
        running.begun += 1;

        let number = running.begun;
        running.numbers.insert(number);
        Operation { operations: self, number }
    }

    /// Returns a number that identifies the operation which has been running for the longest time.
    pub fn oldest(&self) -> Option<u64> {
        self.running().numbers.first().copied()
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.operations.running().numbers.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_operations_do_not_hide_one_that_hangs() {
        let operations = Operations::default();
        let hung = operations.begin();
        let seen = operations.oldest();

        drop(operations.begin());
        let later = operations.begin();
        assert_eq!(operations.oldest(), seen);

        drop(hung);
        assert!(operations.oldest() > seen);
        drop(later);
        assert_eq!(operations.oldest(), None);
    }
}
