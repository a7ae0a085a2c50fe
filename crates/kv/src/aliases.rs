//! Aliases for the engine's generic types, with `Keyspace` as the state machine.

use super::Response;
use super::mvcc::Keyspace;

/// An input to the core, the state machine that makes a member's decisions.
pub type Action = quorate_engine::core::action::Action<Keyspace>;
/// The result that the core returns for a successful request.
pub type Answer = quorate_engine::core::action::Answer<Keyspace>;
/// The result of applying one batch of committed log entries.
pub type AppliedBatch = quorate_engine::apply::AppliedBatch<Keyspace>;
/// The result of applying one log entry.
pub type AppliedEntry = quorate_engine::apply::AppliedEntry<Keyspace>;
/// Holds a member's keyspaces and their store, and applies committed entries to them.
pub type Applier = quorate_engine::apply::Applier<Keyspace>;
/// The worker that applies entries.
pub type ApplyWorker = quorate_engine::workers::ApplyWorker<Keyspace>;
/// The settings for opening a data directory.
pub type BootConfig = quorate_engine::boot::BootConfig<Keyspace>;
/// The core: the deterministic state machine that makes all of a member's decisions.
pub type Core = quorate_engine::core::Core<Keyspace>;
/// An output of the core (the state machine that makes a member's decisions) or of a worker.
pub type Effect = quorate_engine::core::effect::Effect<Keyspace>;
/// A member's core and workers.
pub type Engine = quorate_engine::boot::engine::Engine<Keyspace>;
/// The outcome of a successful log entry.
pub type Outcome = quorate_engine::apply::Outcome<Response>;
