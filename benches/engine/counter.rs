//! The state machine of the engine's benchmarks.

use quorate_engine::{LoadError, MemoryMachine};

/// Counts the non-empty commands.
#[derive(Default)]
pub struct Counter<const BATCHES: bool = true>(pub u64);

impl<const BATCHES: bool> MemoryMachine for Counter<BATCHES> {
    // Serde copies a string at once, but a `Vec<u8>` byte by byte.
    type Command = String;
    type Reply = u64;

    const BATCHES: bool = BATCHES;

    fn apply(&mut self, command: String) -> u64 {
        self.0 += u64::from(!command.is_empty());
        self.0
    }
    fn save(&self) -> Vec<u8> {
        quorate_engine::encode(&self.0)
    }
    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        quorate_engine::decode(bytes).map(Counter)
    }
}
