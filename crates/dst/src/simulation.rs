//! The `Simulation` builder, which combines a workload with the checks to run on it.

mod runs;

use crate::command::Generated;
use crate::job::{Job, Outcome};
use crate::machine::binaries::Previous;
use crate::machine::history;
use crate::machine::plan::{Plan, Shape};
use crate::machine::spec::Spec;
use crate::plan::{GROUPS_MAX, MEMBERS_MAX, Seed};
use crate::value::{Value, typed};
use crate::{Failure, Fault, Machine, Summary, Workload, runner};
use quorate_engine::managed::MachineType;
use std::fmt::Debug;
use std::hash::Hash;
use std::marker::PhantomData;
use std::ops::Range;
use std::time::Duration;

/// A test of the state machine `M` on simulated clusters. `S` is its observable state, and `Q` and
/// `A` are the queries and answers of its [`Workload`].
#[must_use = "call `run` to start the simulation"]
pub struct Simulation<M: Machine, S, Q = (), A = ()> {
    pub(crate) spec: Spec,
    types: PhantomData<fn(M, S, Q) -> A>,
}

fn sent_command<M: Machine>(bytes: &[u8]) -> M::Command {
    quorate_engine::decode(bytes).expect("`Outbox::send` has decoded it")
}

impl<M: Machine, S, Q, A> Simulation<M, S, Q, A>
where
    S: Debug + PartialEq + 'static,
    Q: Debug + PartialEq + 'static,
    A: Debug + PartialEq + 'static,
{
    /// Creates a simulation of `workload`.
    ///
    /// `state` copies the state that matters to clients out of the state machine's read-only view.
    /// The simulator compares these copies between replicas, and before and after saving the state.
    /// `state` must not use `MemoryMachine::save`, which is under test.
    pub fn new(
        workload: Workload<M, Q, A>,
        state: impl Fn(&M::View) -> S + Send + Sync + 'static,
    ) -> Self {
        let spec = Spec {
            requests: workload.requests,
            machine_type: MachineType::of::<M>(),
            printer: crate::command::print::<M::Command>,
            decode: |bytes| {
                let command = sent_command::<M>(bytes);
                Generated::new(M::command_version(&command), command)
            },
            reply: |reply| {
                Value::new(reply.downcast::<M::Reply>().expect("the reply is of `M`").into_inner())
            },
            state: Box::new(move |view| Value::new(state(typed(&**view)))),
            invariants: Vec::new(),
            cluster_invariants: Vec::new(),
            model: None,
            shape: Shape::default(),
            seeds: runner::Seeds::Range(0..20),
            shrink_for: Duration::from_secs(10),
            values: Default::default(),
            has_time_jumps: false,
            previous: None,
        };
        Simulation { spec, types: PhantomData }
    }

    /// Adds an invariant that each group's state must satisfy after every command.
    pub fn invariant(
        mut self,
        name: &str,
        holds: impl Fn(&S) -> bool + Send + Sync + 'static,
    ) -> Self {
        let holds = Box::new(move |state: &Value| holds(state.get()));
        self.spec.invariants.push((name.to_owned(), holds));
        self
    }

    /// Adds an invariant that all groups together must satisfy after every command. `holds` gets the state of
    /// each group that the run has had, and the commands that groups have sent and their receivers have not applied.
    pub fn cluster_invariant(
        mut self,
        name: &str,
        holds: impl Fn(&[&S], &[M::Command]) -> bool + Send + Sync + 'static,
    ) -> Self {
        let holds = Box::new(move |states: &[&Value], commands: &[&[u8]]| {
            let states = Vec::from_iter(states.iter().map(|state| state.get()));
            holds(&states, &Vec::from_iter(commands.iter().map(|it| sent_command::<M>(it))))
        });
        self.spec.cluster_invariants.push((name.to_owned(), holds));
        self
    }

    /// Checks that the clients' history of each group is linearizable with respect to a sequential
    /// model. The model starts as `initial`, `apply` runs a command on it, and `read` answers a
    /// query. A command that was retried counts once.
    pub fn model<T: Clone + Eq + Hash + Send + Sync + 'static>(
        mut self,
        initial: T,
        apply: impl Fn(&mut T, &M::Command) -> M::Reply + Send + Sync + 'static,
        read: impl Fn(&T, &Q) -> A + Send + Sync + 'static,
    ) -> Self {
        self.spec.model = Some(Box::new(move |calls, explains| {
            let apply = |state: &mut T, command: &dyn std::any::Any| {
                Value::new(apply(state, typed(command)))
            };
            let read = |state: &T, query: &Value| Value::new(read(state, query.get()));
            history::linearize(calls, initial.clone(), &apply, &read, explains)
        }));
        self
    }

    /// Gives the state machines a value, as `Config::context` does. All members and runs share it.
    pub fn context(mut self, value: impl std::any::Any + Send + Sync) -> Self {
        self.spec.values.insert(value);
        self
    }

    /// Starts each cluster on `P`, the state machine of the application's previous release. Members
    /// are then upgraded to `M` and rolled back, until `M::VERSION` is activated. `state` copies the
    /// state out of a view of `P`, and must agree with the closure of [`new`](Self::new).
    ///
    /// # Panics
    ///
    /// Panics unless `M` supports `P::VERSION`, has all the trees of `P`, and has a store of its own
    /// exactly if `P` has.
    pub fn upgrade_from<P: Machine<Reply: Into<M::Reply>>>(
        mut self,
        state: impl Fn(&P::View) -> S + Send + Sync + 'static,
    ) -> Self {
        let versions = M::OLDEST_VERSION..=M::VERSION;
        assert!(versions.contains(&P::VERSION), "version {} is not in {versions:?}", P::VERSION);
        assert!(P::TREES.iter().all(|kind| M::TREES.contains(kind)), "a tree has been dropped");
        assert_eq!(P::RESTORE.is_some(), M::RESTORE.is_some(), "only one version has a store");
        self.spec.previous = Some(Previous::new::<M, P>(move |view| Value::new(state(view))));
        self
    }

    /// Sets the seeds to run. The default is `0..20`.
    ///
    /// # Panics
    ///
    /// Panics if the range is empty.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        assert!(!seeds.is_empty(), "the range of seeds {seeds:?} is empty");
        self.spec.seeds = runner::Seeds::Range(seeds);
        self
    }

    /// Makes `runs` runs of a guided search on all cores, instead of independent seeds. The search
    /// continues from the runs that reached something rare, such as one of your
    /// [probes](quorate_engine::probe). It makes the same runs every time.
    ///
    /// # Panics
    ///
    /// Panics if `runs` is 0.
    pub fn search(mut self, runs: u64) -> Self {
        assert!(runs > 0, "a search needs at least one run");
        self.spec.seeds = runner::Seeds::Search { seed: runner::SEARCH_SEED, runs };
        self
    }

    /// Sets the number of initial members. By default each seed draws 1, 3 or 5.
    ///
    /// # Panics
    ///
    /// Panics unless `members` is 1 to 7.
    pub fn members(mut self, members: usize) -> Self {
        assert!((1..=MEMBERS_MAX).contains(&members), "a cluster has 1 to {MEMBERS_MAX} members");
        self.spec.shape.members = Some(members);
        self
    }

    /// Sets the number of initial groups. By default each seed draws 1 to 3.
    ///
    /// # Panics
    ///
    /// Panics unless `groups` is 1 to 64.
    pub fn groups(mut self, groups: u64) -> Self {
        assert!((1..=GROUPS_MAX).contains(&groups), "a cluster has 1 to {GROUPS_MAX} groups");
        self.spec.shape.groups = Some(groups);
        self
    }

    /// Restricts the faults from which each seed draws its own subset. The default is
    /// [`Fault::ALL`].
    pub fn faults(mut self, faults: &[Fault]) -> Self {
        self.spec.shape.faults = faults.to_vec();
        self
    }

    /// Makes every third seed a *timed run*, which fails if a request is slower than the faults allow.
    ///
    /// Such a run has a light load, and its own faults instead of those of [`faults`](Self::faults):
    /// slow or hung disks, starved members, bad links and crash loops, which last to its end. Each command,
    /// read and election gets the time of the hops and syncs that it needs.
    pub fn check_time(mut self) -> Self {
        self.spec.shape.checks_time = true;
        self
    }

    /// Sets the real time that may be spent on shrinking a failure. The default is 10 s.
    pub fn shrink_for(mut self, limit: Duration) -> Self {
        self.spec.shrink_for = limit;
        self
    }

    /// Runs the seeds, as the body of a test. These environment variables apply:
    ///
    /// | variable | effect |
    /// |---|---|
    /// | `QUORATE_SEED=7` | runs only this seed |
    /// | `QUORATE_SEEDS=0..1000` | runs these seeds |
    /// | `QUORATE_RUNS=500`, `QUORATE_MINUTES=10` | searches with this budget |
    /// | `QUORATE_SEARCH=2` | searches from another seed |
    /// | `QUORATE_CORPUS=DIR` | continues the search that was saved in this directory |
    /// | `QUORATE_TAPE=FILE` | replays a tape instead of seeds |
    /// | `QUORATE_TRACE=FILE` | with a seed or tape, writes the timeline (`.html`) or the event log |
    ///
    /// # Panics
    ///
    /// Panics at the first failure, with a report. The shrunk tape and its timeline are written to
    /// a directory `quorate-dst` next to the test executable.
    #[track_caller]
    pub fn run(&self) -> Summary {
        match runs::run_from_environment(&self.spec) {
            Ok(summary) => summary,
            Err(report) => panic!("{report}"),
        }
    }

    /// Runs the seeds, and returns the first failure after shrinking it. Unlike [`run`](Self::run),
    /// it reads no environment variables and writes no files.
    pub fn check(&self) -> Result<Summary, Box<Failure>> {
        runs::check(&self.spec, None)
    }

    /// Lets all clocks jump ahead, after which the operator sets the replicated time back.
    #[doc(hidden)]
    pub fn with_time_jumps(mut self) -> Self {
        self.spec.has_time_jumps = true;
        self
    }

    /// Runs a seed, and returns its tape.
    #[doc(hidden)]
    pub fn record(&self, seed: u64) -> String {
        let job = Job { record: true, ..Job::new(Seed::new(seed)) };
        self.run_job(&job).tape.expect("the run is recorded").to_string()
    }

    #[doc(hidden)]
    pub fn run_job(&self, job: &Job) -> Outcome {
        let plan = Plan::of_job(job, &self.spec.shape()).expect("the tape was validated");
        crate::machine::run(&self.spec, plan, job)
    }

    #[doc(hidden)]
    pub fn describe_plan(&self, job: &Job) -> Result<String, String> {
        Plan::of_job(job, &self.spec.shape()).map(|plan| plan.summary())
    }

    /// Replays a recorded run, such as [`Failure::tape`], without shrinking it. A tape that cannot
    /// be parsed is reported as a failure whose invariant is `tape`.
    pub fn replay(&self, tape: &str) -> Result<Summary, Box<Failure>> {
        runs::check(&self.spec, Some(tape))
    }
}
