//! `Spec`: what a `Simulation` has been configured to run and to check.

use crate::command::{Generated, Printer};
use crate::kit::linearizability::SearchResult;
use crate::machine::binaries::Previous;
use crate::machine::history::Call;
use crate::machine::plan::Shape;
use crate::machine::working_copy;
use crate::runner::Seeds;
use crate::value::Value;
use crate::workload::Requests;
use crate::{Fault, Retry};
use quorate_engine::Context;
use quorate_engine::context::WorkingCopies;
use quorate_engine::managed::{AnyReply, AnyView, MachineType, Settings};
use std::time::Duration;

type Observer = Box<dyn Fn(&AnyView) -> Value + Send + Sync>;
type Predicate = Box<dyn Fn(&Value) -> bool + Send + Sync>;
/// Takes the groups' states, and the encoded commands on their way between groups.
type ClusterPredicate = Box<dyn Fn(&[&Value], &[&[u8]]) -> bool + Send + Sync>;
type Model = Box<dyn Fn(&[&Call], bool) -> SearchResult + Send + Sync>;

/// The settings of a `Simulation`, with its types erased.
pub(crate) struct Spec {
    pub machine_type: &'static MachineType,
    pub printer: Printer,
    /// Takes a command that a group has sent.
    pub decode: fn(&[u8]) -> Generated,
    pub reply: fn(AnyReply) -> Value,
    pub requests: Requests,
    pub state: Observer,
    pub invariants: Vec<(String, Predicate)>,
    pub cluster_invariants: Vec<(String, ClusterPredicate)>,
    pub model: Option<Model>,
    pub shape: Shape,
    pub seeds: Seeds,
    pub shrink_for: Duration,
    pub values: Context,
    pub has_time_jumps: bool,
    pub previous: Option<Previous>,
}

impl Spec {
    /// Copies the state out of a view of either binary.
    pub fn observe(&self, view: &AnyView) -> Value {
        match view.downcast_ref().zip(self.previous.as_ref()) {
            Some((view, previous)) => (previous.state)(view),
            None => (self.state)(view),
        }
    }

    /// Returns the settings of a member that runs `previous`, or else the current binary.
    pub fn settings(&self, previous: Option<&Previous>) -> Settings {
        let mut values = self.values.clone();
        values.insert(WorkingCopies(working_copy::create));
        Settings::new(previous.map_or(self.machine_type, |previous| previous.machine_type), values)
    }

    pub fn has_own_store(&self) -> bool {
        self.machine_type.restore.is_some()
    }

    /// Returns whether the commands need cluster version 3.
    pub fn needs_services(&self) -> bool {
        self.machine_type.version > 1
            || self.machine_type.always_stamps()
            || self.requests.retry == Retry::InSession
    }

    /// Returns the shape of the runs, without the faults that this machine is not promised to survive.
    pub fn shape(&self) -> Shape {
        let mut shape = self.shape.clone();
        // The previous release of the engine cannot run such a machine.
        shape.excluded.extend(self.needs_services().then_some(Fault::Upgrade));
        // A store of the application's own stops its member when the disk is full.
        if self.has_own_store() {
            shape.excluded.extend([Fault::NoSpace, Fault::SharedBlocks, Fault::DiskQuota]);
        }
        shape
    }
}
