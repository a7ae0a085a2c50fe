//! Names items that the guides in docs/engine show, above all those that nothing else here uses.
//! The compiler is the check: this file stops compiling if one of them is removed or renamed.

#![expect(dead_code, reason = "these functions are only compiled")]

use crate::machine::Shard;
use quorate_dst::{Client, Failure, Fault, Retry, Simulation, Summary, Workload};
use quorate_engine::{
    BackupError, Config, Error, Expected, Group, GroupStatus, Indexed, MemoryMachine, Node,
    OpenContext, ReplicaFailure, RequestError, Restorer, Sessions, StateMachine, Status,
    StorageError, StoreMachine, TreeKind, VersionError, View, Watch,
};

fn state_machines<B: StateMachine, M: MemoryMachine, S: StoreMachine, R: Restorer>() {
    let _: &[TreeKind] = B::TREES;
    let _ = (B::OLDEST_VERSION, B::open_with, B::flush, B::frees_space);
    let _ = (M::OLDEST_VERSION, M::init, M::frees_space);
    let _ = (S::OLDEST_VERSION, S::apply_with, S::migrate, S::advance, S::frees_space, R::begin);
    let _ = Sessions::<u64>::since;
}

fn opening(context: OpenContext) {
    let OpenContext { values: _, name: _, group: _, member: _, version: _, .. } = context;
}

fn views(view: &View) {
    let _ = (view.range("a".."b"), View::count_live);
    let _ = |tree: &mut quorate_engine::Tree| tree.remove_range("a".."b");
    let _ = (Indexed::<View>::time_ms, Indexed::<View>::version, Indexed::<View>::is_detached);
}

fn settings(config: Config) {
    let Config { apply_threads: _, cache_bytes: _, leader_priority: _, .. } = config;
    let Config { learners_max: _, replace_after: _, log_budget_bytes: _, .. } = config;
}

async fn operations(node: &Node<Shard>, group: &Group<Shard>) {
    let _: Result<Vec<String>, BackupError> = node.backup_groups("backup", &["orders"]).await;
    let _ = (node.exited().await, node.reset_time().await);
    let _: Watch<Shard> = group.watch();
}

fn status(status: Status, group: GroupStatus) {
    let Status { clock_offsets_ms: _, .. } = status;
    let _: Option<ReplicaFailure> = group.failure;
}

fn errors(request: &RequestError, backup: &BackupError, version: &VersionError) {
    let _ = [Error::GroupLoading, Error::NotEnoughStarted, Error::TooManyRequests];
    let _ = matches!(
        request,
        RequestError::ClocksDisagree
            | RequestError::ImportRefused(_)
            | RequestError::StoreUnavailable { .. }
            | RequestError::Unanswered(_)
    );
    let _ = matches!(backup, BackupError::Unrestorable { .. });
    let _ = matches!(version, VersionError::BinaryTooNew { .. });
}

fn storage_errors(_: Expected) {
    let _ = StorageError::application("a record cannot be decoded");
}

fn simulator(simulation: Simulation<Shard, ()>, summary: Summary, _: Failure) {
    let _ = (Client::id, Client::sequence, Client::group, Client::now_ms, Client::version);
    let _ = (Retry::Never, Retry::UntilAnswered, Workload::<Shard>::without_read_barrier);
    let _ = (summary.trace_hash, summary.undecided, Summary::reached);

    let simulation = simulation.members(3).faults(Fault::ALL).search(200).check_time();
    let simulation = simulation.context(()).shrink_for(std::time::Duration::ZERO);
    let _ = (simulation.check(), simulation.replay(""));
}
