//! Optional hooks for state machines that need more than commands and reads.
//!
//! Most state machines set `type Extension = ()` and never use this module. An extension lets an
//! application encode its own commands, check them before they are proposed, run timers on the
//! leader, exchange messages between members, and do background work on its trees. It runs inside
//! the engine's deterministic core and apply worker, so the same rules hold for it: it takes time
//! and randomness only from the core, and does no I/O.
//!
//! [`ApplyHooks`] run on the apply worker, and [`CoreHooks`] in the core. The async side has hooks
//! of its own, in `runtime::Frontend`.
//!
//! The traits are mutually recursive with the types that they extend: a [`StateMachine`] names its
//! hooks, and the hooks receive a `Core<M>`, an `Applier<M>`, batches and effects. Therefore
//! `machine`, this module, `core`, `effects::action`, `effects::effect`, `apply` and `apply::batch`
//! import each other. Data that does not depend on `M` belongs outside these files.

mod apply;
mod core;
pub mod opener;
mod plain;

pub use self::core::CheckedCommand;
pub use self::core::CoreHooks;
pub use apply::{ApplyHooks, Compaction};

use crate::StateMachine;

/// The [`ApplyHooks::Response`] of a state machine.
pub type ResponseOf<M> = <<M as StateMachine>::Extension as ApplyHooks<M>>::Response;
/// The [`ApplyHooks::Error`] of a state machine.
pub type ErrorOf<M> = <<M as StateMachine>::Extension as ApplyHooks<M>>::Error;
/// The [`ApplyHooks::Changes`] of a state machine.
pub type ChangesOf<M> = <<M as StateMachine>::Extension as ApplyHooks<M>>::Changes;
/// The [`ApplyHooks::Job`] of a state machine.
pub type JobOf<M> = <<M as StateMachine>::Extension as ApplyHooks<M>>::Job;
/// The [`ApplyHooks::Effect`] of a state machine.
pub type EffectOf<M> = <<M as StateMachine>::Extension as ApplyHooks<M>>::Effect;
/// The [`CoreHooks::Config`] of a state machine.
pub type ConfigOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Config;
/// The [`CoreHooks::Action`] of a state machine.
pub type ActionOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Action;
/// The [`CoreHooks::Answer`] of a state machine.
pub type QueryAnswerOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Answer;
/// The [`CoreHooks::Query`] of a state machine.
pub type QueryOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Query;
/// The [`CoreHooks::Reader`] of a state machine.
pub type ReaderOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Reader;
/// The [`CoreHooks::Group`] of a state machine.
pub type GroupOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::Group;
/// The [`CoreHooks::EvictedGroup`] of a state machine.
pub type EvictedGroupOf<M> = <<M as StateMachine>::Extension as CoreHooks<M>>::EvictedGroup;
