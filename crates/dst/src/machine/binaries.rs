//! The application's previous binary, behind the commands and replies of the current one.

use crate::Machine;
use crate::value::Value;
use quorate_engine::backing::{Backing, Restore};
use quorate_engine::managed::{AnyView, MachineType};
use quorate_engine::outbox::Sent;
use quorate_engine::{
    ApplyContext, OpenContext, Sessions, StateMachine, StorageError, Tree, TreeKind,
};
use std::marker::PhantomData;
use std::sync::Arc;

pub struct Previous {
    pub machine_type: &'static MachineType,
    pub state: Box<dyn Fn(&PreviousView) -> Value + Send + Sync>,
}

impl Previous {
    pub fn new<M: Machine, P: Machine<Reply: Into<M::Reply>>>(
        state: impl Fn(&P::View) -> Value + Send + Sync + 'static,
    ) -> Previous {
        Previous {
            machine_type: MachineType::of::<Adapter<M, P>>(),
            state: Box::new(move |view| state(view.0.downcast_ref().expect("the view is of `P`"))),
        }
    }
}

/// A type of its own, because both binaries may have the same type of view.
#[derive(Clone, Debug)]
pub struct PreviousView(AnyView);

/// Gives `P` the commands of `M` as the log does, through their encoding.
#[derive(Debug)]
struct Adapter<M, P> {
    machine: P,
    /// The empty trees that only the current binary has.
    unknown: Vec<Tree>,
    current: PhantomData<M>,
}

impl<M: Machine, P: Machine<Reply: Into<M::Reply>>> StateMachine for Adapter<M, P> {
    type Command = M::Command;
    type Reply = M::Reply;
    type View = PreviousView;
    type Extension = ();

    const TREES: &'static [TreeKind] = M::TREES;
    const SESSIONS: Sessions<M::Reply> = M::SESSIONS;
    const VERSION: u32 = P::VERSION;
    const OLDEST_VERSION: u32 = P::OLDEST_VERSION;
    const USES_TIME: bool = P::USES_TIME;
    const BATCHES: bool = P::BATCHES;
    const RESTORE: Option<Restore> = P::RESTORE;

    fn open_with(context: &OpenContext, trees: Vec<Tree>) -> Result<Self, StorageError> {
        let (known, unknown): (Vec<_>, Vec<_>) =
            trees.into_iter().partition(|tree| P::TREES.contains(&tree.kind()));
        if let Some(tree) = unknown.iter().find(|tree| !tree.is_empty()) {
            let cause = format!("the previous version does not know tree {}", tree.kind().0);
            return Err(StorageError::application(cause));
        }
        Ok(Adapter { machine: P::open_with(context, known)?, unknown, current: PhantomData })
    }
    fn apply(&mut self, command: M::Command, at: ApplyContext) -> Result<M::Reply, StorageError> {
        let decoded = quorate_engine::decode(&quorate_engine::encode(&command)).map_err(|error| {
            StorageError::application(format!(
                "the previous version cannot decode the command ({error}). A new command needs a \
                 `command_version`, and an old one must keep its fields"
            ))
        })?;
        self.machine.apply(decoded, at).map(Into::into)
    }
    fn view(&self) -> PreviousView {
        PreviousView(Arc::new(self.machine.view()))
    }
    fn trees(&mut self) -> Vec<&mut Tree> {
        let mut trees = self.machine.trees();
        trees.extend(&mut self.unknown);
        trees.sort_by_key(|tree| tree.kind());
        trees
    }
    fn flush(&mut self) -> Result<(), StorageError> {
        self.machine.flush()
    }
    fn state_hash(&self) -> u64 {
        self.machine.state_hash()
    }
    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        self.machine.migrate(version)
    }
    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        self.machine.advance(now_ms)
    }
    fn deadline(&self) -> Option<u64> {
        self.machine.deadline()
    }
    fn take_sent(adapter: &mut Self) -> Sent {
        P::take_sent(&mut adapter.machine)
    }
    fn backing(&mut self) -> Option<&mut dyn Backing> {
        self.machine.backing()
    }
    fn frees_space(command: &M::Command) -> bool {
        M::frees_space(command)
    }
    fn command_version(command: &M::Command) -> u32 {
        M::command_version(command)
    }
}
