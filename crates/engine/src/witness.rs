//! The typed events from which a simulator checks a member.
//!
//! Whatever drives the core and the workers shows each of their steps as a [`Step`]. The runtime does
//! that through [`Tasks::witnesses`], and the simulator's event queue directly, so both feed the same
//! checkers. Without the feature `inside`, the runtime shows nothing.

use crate::StateMachine;
use crate::boot::engine::Engine;
use crate::core::Core;
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::io::Tasks;
use crate::workers::apply::{ApplyWorker, ApplyWorkerStep};
use crate::workers::wal::{Maintenance, WalWorker};

/// One step of a member.
#[derive(Debug)]
pub enum Step<'a, M: StateMachine> {
    /// The member has recovered from its files, and has not run yet.
    Started(&'a Engine<M>),
    /// The core is about to handle this action.
    Handling(&'a Core<M>, &'a Action<M>),
    /// An iteration of the core has ended with these effects, none of which is executed yet.
    Iterated(&'a Core<M>, &'a [Effect<M>]),
    /// The WAL worker is about to run its next job.
    WalJobBegins(&'a WalWorker),
    /// That job has ended, with this result for the core.
    WalJobEnded(&'a WalWorker, Option<&'a Action<M>>),
    /// The WAL worker has run a step of maintenance.
    WalMaintained(&'a WalWorker, &'a Maintenance),
    /// The apply worker is about to begin this step.
    ApplyBegins(&'a ApplyWorker<M>, ApplyWorkerStep<'a>),
    /// The apply worker has begun a step, or has taken back a lent job, with these effects.
    Applied(&'a ApplyWorker<M>, &'a [Effect<M>]),
    /// The store worker has run a step with these effects.
    Stored(&'a [Effect<M>]),
    /// Clients are about to see this view, answer or other effect.
    Executing(&'a Effect<M>),
}

/// Sees the steps of a member whose state machine is `M`.
pub type StepWitness<M> = Box<dyn Fn(Step<'_, M>) + Send + Sync>;

/// Shows `step` to the process's [`StepWitness`], if it has one.
#[inline(always)]
pub(crate) fn show<'a, M: StateMachine>(tasks: &dyn Tasks, step: impl FnOnce() -> Step<'a, M>) {
    if let Some(witness) = tasks.witness::<StepWitness<M>>() {
        witness(step());
    }
}
