//! Chooses the one task or message that is held back.

use crate::isolation::lock;
use std::sync::Mutex;

/// How many candidates pass first, and the delay in microseconds.
#[derive(Default)]
pub struct Hold(Mutex<Option<(u64, u64)>>);

impl Hold {
    pub fn set(&self, skipped: u64, for_us: u64) {
        *lock(&self.0) = Some((skipped, for_us));
    }

    /// Returns the delay of the next candidate, if it is the chosen one.
    pub fn next_us(&self) -> Option<u64> {
        let mut hold = lock(&self.0);
        let (skipped, for_us) = hold.take()?;
        *hold = skipped.checked_sub(1).map(|left| (left, for_us));
        (skipped == 0).then_some(for_us)
    }
}
