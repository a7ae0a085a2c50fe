//! `Spec`: what a `Simulation` has been configured to run and to check.

use crate::Machine;
use crate::kit::linearizability::SearchResult;
use crate::machine::history::Call;
use crate::machine::plan::Shape;
use crate::runner::Seeds;
use crate::value::Value;
use crate::workload::Requests;
use quorate_engine::StateMachine;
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
}
