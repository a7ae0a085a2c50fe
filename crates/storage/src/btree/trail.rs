//! Where a tree's writer last was, so that a write need not repeat the search of the read before it.
//!
//! A remembered position is only a guess, which is checked against the node's keys. It therefore never
//! changes a result, whatever has happened to the tree since.

use super::page::{Slotted, floor};
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;

/// The levels of a taller tree share positions, which only makes the guesses worse.
const LEVELS: usize = 8;

/// For each level, the position of the last key that was not above the key of the last search. The
/// positions are atomic only because `Tree::get` takes a shared reference.
#[derive(Debug, Default)]
pub(super) struct Trail([AtomicU16; LEVELS]);

impl Trail {
    /// Searches the body of a node at `level`, and remembers the position.
    pub fn mark(&self, body: &Slotted, level: u8, key: &[u8]) -> Result<usize, usize> {
        let found = body.search(key);
        self.position(level).store(floor(found) as u16, Relaxed);
        found
    }

    /// Like `mark`, but tries the remembered position first.
    pub fn follow(&self, body: &Slotted, level: u8, key: &[u8]) -> Result<usize, usize> {
        let guess = usize::from(self.position(level).load(Relaxed));
        body.search_at(guess, key).unwrap_or_else(|| self.mark(body, level, key))
    }

    fn position(&self, level: u8) -> &AtomicU16 {
        &self.0[usize::from(level) % LEVELS]
    }
}
