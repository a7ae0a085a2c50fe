//! The state machine that simulated members run: the application's current binary, or its previous
//! one.
//!
//! The world has one machine type, so `Binary` holds either machine. It gives the previous one its
//! commands as the log does, through their encoding.

use super::working_copy;
use crate::Machine;
use crate::value::Value;
use quorate_engine::backing::{Backing, Restore};
use quorate_engine::context::WorkingCopies;
use quorate_engine::managed::{Managed, Release, Settings};
use quorate_engine::{
    ApplyContext, Context, OpenContext, Sessions, StateMachine, StorageError, Tree, TreeKind,
};
use std::any::Any;
use std::cell::RefCell;
use std::fmt::Debug;
use std::sync::Arc;

/// The machine of the simulated world.
pub type Simulated<M> = Managed<Binary<M>>;

type AnyView = Arc<dyn Any + Send + Sync>;
type Open<M> =
    dyn Fn(&OpenContext, Vec<Tree>) -> Result<Box<dyn Older<M>>, StorageError> + Send + Sync;

/// The application's previous binary.
pub struct Previous<M: Machine> {
    pub release: Release,
    open: Box<Open<M>>,
    restore: Option<Restore>,
    pub state: Box<dyn Fn(&AnyView) -> Value + Send + Sync>,
}

impl<M: Machine> Previous<M> {
    pub fn new<P: Machine<Reply: Into<M::Reply>>>(
        state: impl Fn(&P::View) -> Value + Send + Sync + 'static,
    ) -> Previous<M> {
        let open = |context: &OpenContext, trees: Vec<Tree>| {
            let (known, unknown): (Vec<_>, Vec<_>) =
                trees.into_iter().partition(|tree| P::TREES.contains(&tree.kind()));
            if let Some(tree) = unknown.iter().find(|tree| !tree.is_empty()) {
                let cause = format!("the previous version does not know tree {}", tree.kind().0);
                return Err(StorageError::application(cause));
            }
            Ok(Box::new(Adapter { machine: P::open_with(context, known)?, unknown }) as _)
        };
        Previous {
            release: Release::of::<P>(),
            open: Box::new(open),
            restore: P::RESTORE,
            state: Box::new(move |view| state(view.downcast_ref().expect("the view is of `P`"))),
        }
    }
}

/// The previous machine, behind the types of the current one.
pub trait Older<M: Machine>: Debug + Send {
    fn apply(&mut self, command: &M::Command, at: ApplyContext) -> Result<M::Reply, StorageError>;
    fn view(&self) -> AnyView;
    fn trees(&mut self) -> Vec<&mut Tree>;
    fn flush(&mut self) -> Result<(), StorageError>;
    fn state_hash(&self) -> u64;
    fn migrate(&mut self, version: u32) -> Result<(), StorageError>;
    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError>;
    fn deadline(&self) -> Option<u64>;
    fn backing(&mut self) -> Option<&mut dyn Backing>;
}

#[derive(Debug)]
struct Adapter<P> {
    machine: P,
    /// The empty trees that only the current binary has.
    unknown: Vec<Tree>,
}

impl<M: Machine, P: Machine<Reply: Into<M::Reply>>> Older<M> for Adapter<P> {
    fn apply(&mut self, command: &M::Command, at: ApplyContext) -> Result<M::Reply, StorageError> {
        let decoded = quorate_engine::decode(&quorate_engine::encode(command)).map_err(|error| {
            StorageError::application(format!(
                "the previous version cannot decode the command ({error}). A new command needs a \
                 `command_version`, and an old one must keep its fields"
            ))
        })?;
        self.machine.apply(decoded, at).map(Into::into)
    }
    fn view(&self) -> AnyView {
        Arc::new(self.machine.view())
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
    fn backing(&mut self) -> Option<&mut dyn Backing> {
        self.machine.backing()
    }
}

/// In a member's `Context`, says that it runs the previous binary.
struct RunsPrevious;

thread_local! {
    /// The values of the run on this thread. They are not in the members' settings, because many
    /// checks start members with default settings.
    static VALUES: RefCell<Context> = RefCell::default();
}

/// Sets the application's values and previous binary for the run on this thread.
pub fn install<M: Machine>(mut values: Context, previous: Option<Arc<Previous<M>>>) {
    values.insert(WorkingCopies(working_copy::create));
    values.insert(previous);
    VALUES.set(values);
}

/// Returns the settings of a member that runs `previous`, or else the current binary.
pub fn settings<M: Machine>(previous: Option<&Previous<M>>) -> Settings {
    let mut settings = Settings { release: previous.map(|it| it.release), ..Settings::default() };
    previous.inspect(|_| settings.values.insert(RunsPrevious));
    settings
}

/// Returns the run's values, and the previous binary if the member with these `own` values runs it.
fn environment<M: Machine>(own: &Context) -> (Context, Option<Arc<Previous<M>>>) {
    let values = VALUES.with_borrow(Context::clone);
    let previous = own.get::<RunsPrevious>().and(values.get::<Option<Arc<Previous<M>>>>());
    let previous = previous.ok().cloned().flatten();
    (values, previous)
}

#[derive(Debug)]
pub enum Binary<M: Machine> {
    Current(M),
    Previous(Box<dyn Older<M>>),
}

#[derive(Clone, Debug)]
pub enum BinaryView<V> {
    Current(V),
    Previous(AnyView),
}

/// Evaluates an expression on the machine in either variant.
macro_rules! either {
    ($binary:expr, $machine:ident => $body:expr) => {
        match $binary {
            Binary::Current($machine) => $body,
            Binary::Previous($machine) => $body,
        }
    };
}

impl<M: Machine> StateMachine for Binary<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type View = BinaryView<M::View>;
    type Extension = ();

    const TREES: &'static [TreeKind] = M::TREES;
    const VERSION: u32 = M::VERSION;
    const OLDEST_VERSION: u32 = M::OLDEST_VERSION;
    const USES_TIME: bool = M::USES_TIME;
    const SESSIONS: Sessions<M::Reply> = M::SESSIONS;
    const RESTORE: Option<Restore> = match M::RESTORE {
        None => None,
        Some(_) => Some(|own, dir, index| {
            let (values, previous) = environment::<M>(own);
            let restore = previous.map_or(M::RESTORE, |it| it.restore);
            restore.expect("both binaries have a store")(&values, dir, index)
        }),
    };

    fn open_with(context: &OpenContext, trees: Vec<Tree>) -> Result<Binary<M>, StorageError> {
        let ((values, previous), mut context) =
            (environment::<M>(&context.values), context.clone());
        context.values = values;
        match previous {
            Some(previous) => (previous.open)(&context, trees).map(Binary::Previous),
            None => M::open_with(&context, trees).map(Binary::Current),
        }
    }

    fn apply(&mut self, command: M::Command, at: ApplyContext) -> Result<M::Reply, StorageError> {
        match self {
            Binary::Current(machine) => machine.apply(command, at),
            Binary::Previous(machine) => machine.apply(&command, at),
        }
    }

    fn view(&self) -> Self::View {
        match self {
            Binary::Current(machine) => BinaryView::Current(machine.view()),
            Binary::Previous(machine) => BinaryView::Previous(machine.view()),
        }
    }

    fn trees(&mut self) -> Vec<&mut Tree> {
        either!(self, it => it.trees())
    }
    fn flush(&mut self) -> Result<(), StorageError> {
        either!(self, it => it.flush())
    }
    fn state_hash(&self) -> u64 {
        either!(self, it => it.state_hash())
    }
    fn migrate(&mut self, version: u32) -> Result<(), StorageError> {
        either!(self, it => it.migrate(version))
    }
    fn advance(&mut self, now_ms: u64) -> Result<(), StorageError> {
        either!(self, it => it.advance(now_ms))
    }
    fn deadline(&self) -> Option<u64> {
        either!(self, it => it.deadline())
    }
    fn backing(&mut self) -> Option<&mut dyn Backing> {
        either!(self, it => it.backing())
    }
    fn frees_space(command: &M::Command) -> bool {
        M::frees_space(command)
    }
    fn command_version(command: &M::Command) -> u32 {
        M::command_version(command)
    }
}
