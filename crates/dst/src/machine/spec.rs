//! `Spec`: what a `Simulation` has been configured to run and to check.

use crate::kit::linearizability::SearchResult;
use crate::machine::binaries::{BinaryView, Previous};
use crate::machine::history::Call;
use crate::machine::plan::Shape;
use crate::runner::Seeds;
use crate::value::Value;
use crate::workload::Requests;
use crate::{Fault, Machine, Retry};
use quorate_engine::{Context, StateMachine};
use std::sync::Arc;
use std::time::Duration;

type Observer<M> = Box<dyn Fn(&<M as StateMachine>::View) -> Value + Send + Sync>;
type Predicate = Box<dyn Fn(&Value) -> bool + Send + Sync>;
type Model<M> = Box<dyn Fn(&[&Call<M>], bool) -> SearchResult + Send + Sync>;

/// The settings of a `Simulation`, with its state, query and answer types erased.
pub(crate) struct Spec<M: Machine> {
    pub requests: Requests<M>,
    pub state: Observer<M>,
    pub invariants: Vec<(String, Predicate)>,
    pub model: Option<Model<M>>,
    pub shape: Shape,
    pub seeds: Seeds,
    pub shrink_for: Duration,
    pub values: Context,
    pub previous: Option<Arc<Previous<M>>>,
}

impl<M: Machine> Spec<M> {
    /// Copies the state out of a view of either binary.
    pub fn observe(&self, view: &BinaryView<M::View>) -> Value {
        match (view, &self.previous) {
            (BinaryView::Current(view), _) => (self.state)(view),
            (BinaryView::Previous(view), Some(previous)) => (previous.state)(view),
            (BinaryView::Previous(_), None) => unreachable!("the simulation has one binary"),
        }
    }

    /// Returns whether the commands need cluster version 3.
    pub fn needs_services(&self) -> bool {
        M::VERSION > 1
            || M::USES_TIME
            || M::RESTORE.is_some()
            || self.requests.retry == Retry::InSession
    }

    /// Returns the shape of the runs, without the faults that this machine is not promised to survive.
    pub fn shape(&self) -> Shape {
        let mut shape = self.shape.clone();
        // The previous release of the engine cannot run such a machine.
        shape.excluded.extend(self.needs_services().then_some(Fault::Upgrade));
        // A store of the application's own stops its member when the disk is full.
        if M::RESTORE.is_some() {
            shape.excluded.extend([Fault::NoSpace, Fault::SharedBlocks, Fault::DiskQuota]);
        }
        shape
    }
}
