//! A simulated operator, who takes a cluster through backups, crashes, the loss of all disks, and
//! restores. The operator sometimes passes wrong flags, and clients keep writing to several
//! keyspaces.
//!
//! Each of the operator's *steps* must either produce exactly the state that it reports, or fail
//! with an error and destroy nothing. The operator has a cluster of its own, which starts after the
//! seed's main cluster has ended.
//!
//! `model` records what was written when, and `client` sends the requests. The steps are in
//! `members`, `keyspaces`, `files`, `continuous`, `restore`, `survivor`, `takeover`, `upgrade`,
//! `wal_replays`, `wrong_starts` and `wrong_restores`. `refusals` checks the steps that fail, and
//! `exposure` lets faults interrupt them, and `reach` tracks what those hide from a snapshot.

mod client;
mod continuous;
mod etcd_tool;
mod exposure;
pub(super) mod files;
mod keyspaces;
mod members;
mod model;
mod reach;
mod refusals;
mod restore;
mod revisions;
mod survivor;
mod takeover;
mod upgrade;
mod wal_replays;
mod wrong_restores;
mod wrong_starts;

pub use client::enable_auth;
pub use refusals::is_refused;

use super::retry::Client;
use super::world::World;
use super::{nemesis, tasks};
use crate::isolation::lock;
use crate::plan::{MS, Plan, SECOND};
use exposure::Exposure;
use model::{History, Window, check_state};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The WAL directory of a member that keeps its WAL outside its data directory.
const WAL_DIR: &str = "/elsewhere/wal";

/// The numbers of random steps, of which a run draws one. Most bugs need only a few steps.
const STEP_COUNTS: [usize; 4] = [3, 5, 5, 14];

#[derive(Clone, Copy, Debug)]
enum Step {
    Wait,
    CreateGroup,
    DeleteKeyspace,
    EnableAuth,
    Compact,
    Crash,
    StopAllAndStartOne,
    StartWithWrongFlags,
    StartOnWrongFiles,
    RestoreWrongly,
    LimitKeyspace,
    FinalizeUpgrade,
    SaveMachineImages,
    ReplaceMember,
    SaveSnapshot,
    SaveSnapshotWithMemberDown,
    CopyStoreFile,
    InterruptBackup,
    BackUpTwice,
    BackUpWithDelay,
    RevertAllMachines,
    LoseAllAndRestore,
    LoseAllAndRecreate,
    SaveSnapshotWithoutQuorum,
    StartOnOldCopy,
    /// The final check, which restores every backup. It stops the writers and the backup process.
    TestBackups,
    /// This step and the following ones come after it, because they end the cluster.
    ForceNewCluster,
    ForceRemovedMember,
    InterruptTakeovers,
}

impl Step {
    /// Returns whether the step consists of requests that it retries. Those that start processes
    /// call `expose_starts`.
    fn is_requests(self) -> bool {
        use Step::*;
        matches!(
            self,
            Wait | CreateGroup
                | DeleteKeyspace
                | Compact
                | LimitKeyspace
                | ReplaceMember
                | SaveSnapshot
                | InterruptBackup
        )
    }
}

const WEIGHTS: &[(Step, usize)] = &[
    (Step::Wait, 2),
    (Step::CreateGroup, 3),
    (Step::DeleteKeyspace, 1),
    (Step::EnableAuth, 1),
    (Step::Compact, 1),
    (Step::Crash, 2),
    (Step::StopAllAndStartOne, 1),
    (Step::StartWithWrongFlags, 1),
    (Step::StartOnWrongFiles, 1),
    (Step::RestoreWrongly, 1),
    (Step::LimitKeyspace, 1),
    (Step::FinalizeUpgrade, 1),
    (Step::SaveMachineImages, 1),
    (Step::ReplaceMember, 1),
    (Step::SaveSnapshot, 2),
    (Step::SaveSnapshotWithMemberDown, 1),
    (Step::SaveSnapshotWithoutQuorum, 2),
    (Step::StartOnOldCopy, 2),
    (Step::CopyStoreFile, 2),
    (Step::InterruptBackup, 2),
    (Step::BackUpTwice, 1),
    (Step::BackUpWithDelay, 3),
    (Step::RevertAllMachines, 2),
    (Step::LoseAllAndRestore, 3),
    (Step::LoseAllAndRecreate, 1),
];

/// Returns the plan for the operator's cluster. It keeps most settings of `seed_plan`, but has one
/// or three members and no nemesis.
pub fn plan(seed_plan: &Plan) -> Plan {
    let mut plan = seed_plan.clone();
    plan.members = if plan.stream("operator-size").chance(1, 3) { 1 } else { 3 };
    plan.faults
        .retain(|fault, _| matches!(fault, Fault::Settings | Fault::ClockOffset | Fault::Buggify));
    plan.tick_us = 100 * MS;
    plan.delay.tail_one_in = 0;
    plan.sync_us = plan.sync_us.min(MS);
    plan
}

pub fn plan_with_faults(seed_plan: &Plan) -> Plan {
    let mut plan = super::plan::with_transient_faults(plan(seed_plan), seed_plan);
    // `Exposure` decides when the faults take effect.
    plan.chaos_us = super::RUN_US_MAX;
    plan
}

pub fn self_check() {
    continuous::self_check();
    model::self_check();
    refusals::self_check();
    revisions::self_check();
}

struct Operator {
    world: Arc<World>,
    client: Client,
    /// The history of each cluster so far. The last one belongs to the running cluster.
    histories: Arc<Mutex<Vec<History>>>,
    /// The background client that writes to each keyspace. The map's key is the keyspace's index in
    /// the running cluster's `History::keyspaces`.
    writers: BTreeMap<usize, keyspaces::Writer>,
    files: Vec<files::SavedFile>,
    removed: Option<survivor::RemovedMember>,
    /// Whether snapshots are restored with `--hold-cluster-version`.
    holds_restores: bool,
    backup: continuous::Backup,
    exposure: Arc<Exposure>,
}

pub async fn run(world: Arc<World>) -> Checked {
    world.recorder.fired(Fault::Operator);
    let client = Client::new(world.clone(), "operator");
    let exposure = Exposure::new(Client::new(world.clone(), "second-operator"));
    let mut operator = Operator {
        exposure: exposure.clone(),
        backup: continuous::Backup::new(&client),
        world: world.clone(),
        client,
        histories: Arc::default(),
        writers: BTreeMap::new(),
        files: Vec::new(),
        removed: None,
        holds_restores: false,
    };
    let cluster = world.clone();
    let nemesis = tasks::spawn(async move {
        nemesis::take_turns(&cluster, cluster.plan.members, |act, number| {
            exposure.inject(act, number)
        })
        .await;
    });
    let mut checked = Ok(());
    for step in operator.draw_steps() {
        world.recorder.event(0xe1, step as u64, &[]);
        world.recorder.note(|| format!("operator: {step:?}"));
        let goal = format!("the operator's step {step:?}");
        checked = world.run_scenario(&goal, Box::pin(operator.step_under_faults(step))).await;
        if checked.is_err() || world.recorder.is_broken() {
            break;
        }
    }
    nemesis.abort();
    operator.abort_writers();
    operator.backup.kill();
    checked
}

impl Operator {
    fn draw_steps(&self) -> Vec<Step> {
        let deck: Vec<Step> =
            WEIGHTS.iter().flat_map(|&(step, weight)| std::iter::repeat_n(step, weight)).collect();
        let count = STEP_COUNTS[self.client.draw(STEP_COUNTS.len() as u64) as usize];

        let mut steps = vec![Step::LoseAllAndRecreate, Step::CreateGroup];
        steps.extend((0..count).map(|_| deck[self.client.draw(deck.len() as u64) as usize]));
        steps.extend([
            Step::TestBackups,
            Step::ForceNewCluster,
            Step::ForceRemovedMember,
            Step::InterruptTakeovers,
        ]);
        steps
    }

    /// Exposes half of the starts of members, until the next `check_cluster`. A second operator's snapshot
    /// could be of a wrongly restored member, so there is none.
    fn expose_starts(&self) {
        if self.chance(2) {
            self.exposure.begin(self.client.draw(SECOND), false);
        }
    }

    /// Exposes half of the steps that only send requests.
    async fn step_under_faults(&mut self, step: Step) -> Checked {
        if !step.is_requests() || self.chance(2) {
            return self.step(step).await;
        }
        let (exposure, lead_us) = (self.exposure.clone(), self.client.draw(SECOND));
        self.backup.end_coverage();
        exposure.begin(lead_us, true);
        self.world.pause_us(lead_us).await;
        Box::pin(self.step(step)).await?;
        self.backup.cancel_coverage();
        exposure.end().await;
        self.files.append(&mut lock(&exposure.saved));
        self.recover("faults").await
    }

    async fn step(&mut self, step: Step) -> Checked {
        match step {
            Step::Wait => self.pause(SECOND, 6 * SECOND).await,
            Step::CreateGroup => self.create_keyspace().await,
            Step::DeleteKeyspace => self.delete_keyspace().await,
            Step::EnableAuth => self.enable_auth().await?,
            Step::Compact => self.compact().await,
            Step::Crash => self.crash().await?,
            Step::StopAllAndStartOne => self.stop_all_and_start_one().await?,
            Step::StartWithWrongFlags => self.start_with_wrong_flags().await?,
            Step::ReplaceMember => self.replace_member().await?,
            Step::SaveSnapshot => self.save_snapshot().await,
            Step::SaveSnapshotWithMemberDown => self.save_snapshot_with_member_down().await?,
            Step::CopyStoreFile => self.copy_store_file().await,
            Step::InterruptBackup => self.interrupt_backup().await,
            Step::LoseAllAndRestore => self.lose_all_and_restore().await?,
            Step::LoseAllAndRecreate => self.lose_all_and_recreate().await?,
            Step::SaveSnapshotWithoutQuorum => self.save_snapshot_without_quorum().await?,
            Step::BackUpTwice => self.back_up_twice().await?,
            Step::BackUpWithDelay => self.back_up_with_delay().await?,
            Step::RevertAllMachines => self.revert_all_machines().await?,
            Step::TestBackups => self.test_backups().await?,
            Step::StartOnWrongFiles => self.start_on_wrong_files().await?,
            Step::RestoreWrongly => self.restore_wrongly().await?,
            Step::LimitKeyspace => self.limit_keyspace().await,
            Step::FinalizeUpgrade => self.finalize_upgrade().await?,
            Step::SaveMachineImages => self.save_machine_images().await?,
            Step::StartOnOldCopy => self.start_on_old_copy().await?,
            Step::ForceNewCluster => self.force_new_cluster().await?,
            Step::ForceRemovedMember => self.force_removed_member().await?,
            Step::InterruptTakeovers => self.interrupt_takeovers().await?,
        }
        Ok(())
    }

    fn now_us(&self) -> u64 {
        self.world.recorder.now_us()
    }

    fn chance(&self, one_in: u64) -> bool {
        self.client.draw(one_in) == 0
    }

    async fn pause(&self, least_us: u64, most_us: u64) {
        self.world.pause_us(least_us + self.client.draw(most_us - least_us)).await;
    }

    fn with_history<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(lock(&self.histories).last_mut().expect("the first step creates a cluster"))
    }

    /// A power failure can leave a peer's handshake waiting for its timeout. Until then, that peer's
    /// replicas may lag by more than later steps allow.
    async fn wait_until_connected(&self) -> Checked {
        let is_connected = || {
            let nodes = Vec::from_iter(self.world.hosts().filter_map(|host| self.world.node(host)));
            nodes.iter().all(|from| nodes.iter().all(|to| from.reaches(to.member_id())))
        };
        self.world.wait_for(rule!("no-service"), "all members to be connected", is_connected).await
    }

    /// Waits until every member serves every keyspace, and checks what each serves.
    async fn check_cluster(&self, step: &str) -> Checked {
        self.exposure.run_out().await;
        self.wait_until_connected().await?;
        for host in self.world.hosts() {
            let from_us = self.now_us();
            let observed = self.client.observe(host).await;
            if self.with_history(|history| std::mem::take(&mut history.may_have_skipped)) {
                self.with_history(|history| history.note_skips(step, &observed))?;
            }

            let window = Window { from_us, to_us: self.now_us() };
            let histories = lock(&self.histories);
            let running = &histories[histories.len() - 1..];
            check_state(&format!("member {host} after {step}"), running, window, &observed, &[])?;
            self.check_member_count(step, host, self.world.plan.members)?;
        }
        self.exposure.disturbed.clear();
        Ok(())
    }
}
