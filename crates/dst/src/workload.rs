//! What the simulated clients ask for, and how they react to failures.

use crate::command::Generated;
use crate::value::{Value, typed};
use quorate_engine::managed::AnyView;
use quorate_engine::{GroupId, StateMachine};
use quorate_raft::types::prng::Prng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::marker::PhantomData;

/// A state machine that can be simulated: its `Extension` is `()`, its commands can be serialized,
/// and its replies can be compared. Every such [`StateMachine`] implements this trait, including
/// `InMemory<T>`.
pub trait Machine:
    StateMachine<Extension = (), Command: Serialize + DeserializeOwned, Reply: PartialEq>
{
}

impl<M> Machine for M where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned, Reply: PartialEq>
{
}

/// A simulated client that is about to send a request. Request generators must take all their
/// randomness from it, so that the seed determines the run.
#[derive(Debug)]
pub struct Client {
    pub(crate) id: u64,
    pub(crate) sequence: u64,
    pub(crate) group: GroupId,
    /// The number of initial groups.
    pub(crate) groups: u64,
    pub(crate) rng: Prng,
    pub(crate) now_ms: u64,
    pub(crate) version: u32,
}

pub(crate) fn initial_name(group: GroupId) -> String {
    if group == GroupId::ROOT { "default".into() } else { format!("group-{}", group.0) }
}

impl Client {
    /// Returns the client's number, counted from 0. Each client has one request open at a time.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the request's sequence number. It is at least 1, and grows with each request of this
    /// client. One group's state machine sees gaps in the numbers, because reads and requests to
    /// other groups use numbers too.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the group that the request goes to. Each group has its own state machine.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the name of a random initial group, for a command that makes its group send another. The names
    /// are `default`, `group-2`, `group-3` and so on.
    pub fn any_group_name(&mut self) -> String {
        initial_name(GroupId(self.rng.between(1, self.groups)))
    }

    /// Returns the simulated time, in milliseconds since the Unix epoch. The members' clocks may differ
    /// from it by a few seconds.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the active application version.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns a random number in `low..=high`.
    ///
    /// # Panics
    ///
    /// Panics if `low` is greater than `high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.between(low, high)
    }

    /// Returns true in one of `n` calls on average.
    ///
    /// # Panics
    ///
    /// Panics if `n` is 0.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.rng.chance(1, n)
    }

    /// Returns a random element of `choices`.
    ///
    /// # Panics
    ///
    /// Panics if `choices` is empty.
    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        assert!(!choices.is_empty(), "`Client::pick` needs at least one choice");
        choices[self.rng.below(choices.len() as u64) as usize].clone()
    }
}

/// What a client does when a command fails or gets no response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The client moves on. The command may still take effect, at most once.
    #[default]
    Never,
    /// The client sends the same command again, to any member, until it gets a reply. Several
    /// copies may be committed, so the state machine must recognize and ignore the later ones.
    UntilAnswered,
    /// Like `UntilAnswered`, but the client opens a session and uses `Group::propose_once`. If the
    /// session expires, the client gives up the command and opens another.
    InSession,
}

type Generator<T> = Box<dyn Fn(&mut Client) -> T + Send + Sync>;
type Commands = Box<dyn Fn(&mut Client, &[Value]) -> Generated + Send + Sync>;
type Reader = Box<dyn Fn(&AnyView, &Value) -> Value + Send + Sync>;

/// The reads of a workload, with their types erased.
pub(crate) struct Reads {
    pub query: Generator<Value>,
    pub answer: Reader,
}

/// The contents of a `Workload`, with its types erased.
pub(crate) struct Requests {
    pub command: Commands,
    pub reads: Option<Reads>,
    pub retry: Retry,
    pub has_barrier: bool,
}

/// The requests that clients send to the state machine `M`. Reads have queries of type `Q`, and
/// answers of type `A`.
#[must_use]
pub struct Workload<M: Machine, Q = (), A = ()> {
    pub(crate) requests: Requests,
    types: PhantomData<fn(M, Q) -> A>,
}

impl<M: Machine> Workload<M> {
    /// Creates a workload in which clients propose the commands that `command` generates.
    pub fn new(command: impl Fn(&mut Client) -> M::Command + Send + Sync + 'static) -> Workload<M> {
        Workload::with_replies(move |client, _| command(client))
    }

    /// Like [`new`](Self::new), but `command` also gets the replies that this client has received from
    /// this group, oldest first. A client can then act on them, for example to finish a job that it has
    /// claimed.
    pub fn with_replies(
        command: impl Fn(&mut Client, &[&M::Reply]) -> M::Command + Send + Sync + 'static,
    ) -> Workload<M> {
        let command: Commands = Box::new(move |client, replies| {
            let command = command(client, &replies.iter().map(Value::get).collect::<Vec<_>>());
            Generated::new(M::command_version(&command), command)
        });
        let requests = Requests { command, reads: None, retry: Retry::Never, has_barrier: true };
        Workload { requests, types: PhantomData }
    }

    /// Adds reads to the workload. `query` generates what a client asks. `answer` evaluates the
    /// query on a member's read-only view of the state machine, after a read barrier (a read-index
    /// round).
    pub fn reads<Q, A>(
        self,
        query: impl Fn(&mut Client) -> Q + Send + Sync + 'static,
        answer: impl Fn(&M::View, &Q) -> A + Send + Sync + 'static,
    ) -> Workload<M, Q, A>
    where
        Q: Debug + PartialEq + 'static,
        A: Debug + PartialEq + 'static,
    {
        let reads = Reads {
            query: Box::new(move |client| Value::new(query(client))),
            answer: Box::new(move |view, query| Value::new(answer(typed(&**view), query.get()))),
        };
        Workload { requests: Requests { reads: Some(reads), ..self.requests }, types: PhantomData }
    }
}

impl<M: Machine, Q, A> Workload<M, Q, A> {
    /// Sets how clients retry commands. The default is [`Retry::Never`].
    pub fn retry(mut self, retry: Retry) -> Self {
        self.requests.retry = retry;
        self
    }

    /// Makes reads use the member's local state at once, without a read barrier. The reads are
    /// still checked for linearizability, so this shows whether a service can do without the
    /// barrier.
    pub fn without_read_barrier(mut self) -> Self {
        self.requests.has_barrier = false;
        self
    }
}
