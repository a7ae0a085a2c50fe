//! The continuous backup process, its object store, and restores from it.

mod audit;
mod bucket;
mod images;
mod trial_restores;

pub use audit::self_check;

use super::Operator;
use super::model::{Restored, Window};
use super::refusals::{Files, is_unchanged, is_usable};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::process::{Costs, SimProcess};
use crate::servers::process_io::io;
use crate::servers::retry::Client;
use crate::servers::run_state::Recorder;
use audit::Moment;
use bucket::Bucket;
use madsim::runtime::Handle;
use quorate::backup::restore_source;
use quorate::continuous;
use quorate::continuous::{
    Connection, Connector, Location, MemoryStore, ObjectStore, Observer, Options, Outcome,
    Selection, Status, Target,
};
use quorate::member::RestoreConfig;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::io::{BoxFuture, BoxFutureRef, Clock, Disk, MemDisk, Mono};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

const TOLERANCE_US: u64 = continuous::TOLERANCE.as_micros() as u64;
/// Time that the continuous backup may take to resume after a disturbance, such as a crash.
const RECOVERY_US: u64 = 6 * SECOND;

/// Connects the backup process to members. An endpoint is a machine's number.
impl Connector for Client {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        Box::pin(async { Ok(self.world.hosts().map(|host| host.to_string()).collect()) })
    }
    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        keyspace: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        let channel = self.channel(endpoint.parse().expect("the endpoint is one of `endpoints`"));
        Box::pin(async move {
            Ok(Connection::new(
                keyspace.into_iter().fold(channel, |channel, name| channel.within(name)),
            ))
        })
    }
}

/// Records a backup process's log, and keeps its latest metrics.
struct Log(Arc<Recorder>, Mutex<Status>);

impl Observer for Log {
    fn status(&self, status: &Status) {
        lock(&self.1).clone_from(status);
    }

    fn log(&self, message: &str) {
        self.0.note(|| format!("backup: {message}"));
    }
}

/// A clock whose wall time can be set back, by this many milliseconds.
struct SettableClock(Arc<dyn Clock>, AtomicU64);

impl Clock for SettableClock {
    fn now(&self) -> Mono {
        self.0.now()
    }
    fn wall_ms(&self) -> u64 {
        self.0.wall_ms() - self.1.load(Ordering::Relaxed)
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        self.0.sleep_until(at)
    }
}

struct Process {
    clock: Arc<SettableClock>,
    sim_process: Arc<SimProcess>,
    stop: oneshot::Sender<()>,
    exited: oneshot::Receiver<Result<Outcome, String>>,
    log: Arc<Log>,
}

impl Process {
    /// Waits for the exit, after a SIGTERM if `stops` is set. An error stands for exit status 1.
    async fn finish(self, stops: bool) -> Result<(), String> {
        if stops {
            let _ = self.stop.send(());
        }
        let outcome = self.exited.await;
        self.sim_process.kill();
        match outcome {
            Ok(Ok(outcome)) if outcome.unfollowed.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }
}

fn location(store: Arc<dyn ObjectStore>, disk: Arc<dyn Disk>) -> Location {
    let scratch = Path::new("/scratch");
    disk.create_dir_all(scratch).expect("this disk has no faults");
    Location { store, disk, scratch: scratch.to_path_buf() }
}

/// The target of a point-in-time restore from the continuous backup.
#[derive(Clone, Debug)]
pub struct Point {
    /// The time to restore to. `None` restores the newest state of the history that `choice`
    /// selects.
    at_us: Option<u64>,
    /// A random number that selects which timeline to restore, if the backup has several timelines
    /// and none of them includes `at_us`.
    choice: usize,
}

pub struct Backup {
    client: Client,
    bucket: Arc<Bucket>,
    options: Options,
    process: Option<Process>,
    /// The wall-clock time at virtual time 0.
    epoch_ms: u64,
    started_us: Option<u64>,
    /// Since when the cluster, the backup process and the object store have all worked.
    undisturbed_since_us: Option<u64>,
    /// The backup at the end of each such period, and after each graceful stop.
    moments: Vec<Moment>,
    /// Time that two writes to the object store and a follower's lag can add to `Options::lag`.
    delay_us: u64,
    /// Number of processes that ran beside the main one.
    second_processes: usize,
}

impl Backup {
    pub fn new(operator: &Client) -> Backup {
        let client = Client::new(operator.world.clone(), "backup");
        let pick = |values: &[u64]| values[client.draw(values.len() as u64) as usize];
        let options = Options {
            lag: Duration::from_millis(pick(&[200, 1_000])),
            snapshot_every: Duration::from_secs(pick(&[3, 10, 3_600])),
            keep: Duration::from_secs(pick(&[5, 20, 3_600])),
            ..Options::default()
        };
        let bucket = Arc::new(Bucket {
            objects: MemoryStore::default(),
            latency_us_max: pick(&[MS, 20 * MS, 100 * MS]).into(),
            is_down: AtomicBool::new(false),
            refuses_deletes: client.draw(3) == 0,
            half_pruned: Mutex::default(),
            deletes: AtomicU64::default(),
            client: client.clone(),
        });
        let delay_us = 4 * bucket.latency_us_max.load(Ordering::Relaxed) + 300 * MS;
        Backup {
            client,
            bucket,
            options,
            process: None,
            epoch_ms: 0,
            started_us: None,
            undisturbed_since_us: None,
            moments: Vec::new(),
            delay_us,
            second_processes: 0,
        }
    }

    fn now_us(&self) -> u64 {
        self.client.world.recorder.now_us()
    }

    /// Starts the backup process, unless it is already running.
    pub fn start(&mut self) {
        self.started_us = self.started_us.or(Some(self.now_us()));
        if self.process.is_none() {
            self.process = Some(self.spawn(self.bucket.clone(), self.options.clone()));
        }
    }

    fn spawn(&mut self, store: Arc<dyn ObjectStore>, options: Options) -> Process {
        let (world, recorder) = (&self.client.world, self.client.world.recorder.clone());
        let number = world.process_count.fetch_add(1, Ordering::Relaxed) + 1;
        let node = Handle::current().create_node().name(format!("backup-{number}")).build();
        let costs = Costs { write_us: 0, sync_us: 0 };
        let sim_process =
            SimProcess::new(number, 0, costs, recorder.clone(), node, Box::new(|| {}));
        let io = io(&sim_process, &MemDisk::new(number), &world.fabric, &world.plan);
        self.epoch_ms = io.clock.wall_ms() - self.now_us() / MS;
        let location = location(store, io.disk);
        let log = Arc::new(Log(recorder.clone(), Mutex::default()));
        let clock = Arc::new(SettableClock(io.clock, AtomicU64::default()));
        let backup = continuous::Backup {
            connector: Arc::new(self.client.clone()),
            clock: clock.clone(),
            entropy: io.entropy,
            observer: log.clone(),
            options,
        };
        let ((stop, stopped), (exit, exited)) = (oneshot::channel(), oneshot::channel());
        sim_process.spawn(async move {
            let outcome = continuous::run(&location, backup, async { drop(stopped.await) }).await;
            recorder.note(|| format!("backup ends: {outcome:?}"));
            let _ = exit.send(outcome.map_err(|it| it.to_string()));
        });
        Process { clock, sim_process, stop, exited, log }
    }

    pub fn kill(&mut self) {
        self.end_coverage();
        self.process.take().map(|process| process.sim_process.kill());
    }

    /// Stops the backup process gracefully, as SIGTERM does.
    pub async fn stop(&mut self) {
        self.end_coverage();
        let (Some(process), asked_us) = (self.process.take(), self.now_us()) else { return };
        let was_steady =
            self.moments.last().is_some_and(|it| it.at_us == asked_us && it.steady_us.is_some());
        let exit = process.finish(true).await;
        self.client.world.recorder.check(is_usable(
            "a graceful stop of the backup",
            exit.is_ok() || !was_steady,
            &exit,
        ));
        self.moments
            .push(Moment { complete_us: exit.is_ok().then_some(asked_us), ..self.moment() });
    }

    fn moment(&self) -> Moment {
        let status = self.process.as_ref().map(|it| lock(&it.log.1).clone());
        Moment {
            at_us: self.now_us(),
            objects: lock(&self.bucket.objects.0).clone(),
            status,
            ..Moment::default()
        }
    }

    /// Removes the object store's latency. A step that restores dozens of times would otherwise
    /// take minutes.
    pub fn remove_latency(&self) {
        self.bucket.latency_us_max.store(1, Ordering::Relaxed);
    }

    pub fn begin_coverage(&mut self) {
        let now_us = self.now_us();
        self.undisturbed_since_us.get_or_insert(now_us);
    }

    pub fn end_coverage(&mut self) {
        if let Some(since_us) = self.undisturbed_since_us.take() {
            let steady_us = Some(since_us + RECOVERY_US).filter(|it| *it <= self.now_us());
            self.moments.push(Moment { steady_us, ..self.moment() });
        }
    }

    /// Picks the newest state, or a random time since the backup process first started.
    pub fn any_point(&self) -> Option<Point> {
        let first_us = self.started_us?;
        let at_us = first_us + self.client.draw(self.now_us() - first_us + 1);
        Some(Point {
            at_us: (self.client.draw(3) > 0).then_some(at_us),
            choice: self.client.draw(1 << 16) as usize,
        })
    }

    /// Restores `point` onto `disk`. Returns `None` if the restore is refused for a valid reason.
    pub async fn restore(
        &self,
        point: &Point,
        disk: &MemDisk,
        config: &RestoreConfig,
    ) -> Result<Option<Restored>, Violation> {
        let what = format!("a restore from the continuous backup at {point:?}");
        let location = location(self.bucket.clone(), Arc::new(MemDisk::new(0)));
        let at_ms = point.at_us.map(|at_us| self.epoch_ms + at_us / MS);
        let target = at_ms.map_or(Target::Latest, |ms| Target::Time { from_ms: ms, until_ms: ms });
        let listed = continuous::list(&location).await.unwrap_or_default();
        if listed.len() > 1 && at_ms.is_none() {
            let unnamed = continuous::prepare(&location, &Selection::default()).await;
            ensure!(
                unnamed.is_err(),
                "operator-state",
                "{what} chose one of several timelines, although none was specified"
            );
        }
        let covers = |ranges: &[(u64, u64)]| {
            at_ms.is_some_and(|ms| ranges.iter().any(|&(from, to)| (from..=to).contains(&ms)))
        };
        let covering = listed.iter().find(|history| covers(&history.covered));
        let history = covering.or(listed.get(point.choice % listed.len().max(1)));
        let history = history.map(|history| history.name.clone());
        let selection = Selection { history, target, ..Selection::default() };
        let mut prepared = match continuous::prepare(&location, &selection).await {
            Ok(prepared) => prepared,
            Err(error) => {
                return is_usable(&what, covering.is_none(), &error.to_string()).map(|()| None);
            }
        };
        let reported_us = (prepared.report.time_ms - self.epoch_ms) * MS;
        // Allow for rounding, because the wall clock has millisecond resolution.
        let to_us = point.at_us.map_or(self.now_us(), |at_us| at_us + 2 * MS);
        let from_us = point.at_us.unwrap_or(reported_us).saturating_sub(TOLERANCE_US);
        let (before, shared): (_, Arc<dyn Disk>) = (Files::of(disk), Arc::new(disk.clone()));
        match restore_source(&shared, &mut prepared, &Default::default(), config) {
            Ok(report) => Ok(Some(Restored { what, window: Window { from_us, to_us }, report })),
            Err(error) => {
                is_unchanged(&what, &before, disk)?;
                is_usable(&what, false, &error).map(|()| None)
            }
        }
    }

    /// Runs `backup run --once` on `store`, which must succeed.
    async fn run_once(&mut self, store: Arc<dyn ObjectStore>, options: Options) -> Checked {
        let exit = self.spawn(store, Options { once: true, ..options }).finish(false).await;
        is_usable("a backup with --once", exit.is_ok(), &exit)
    }
}

impl Operator {
    /// Runs a second backup process into an empty location, and sets its clock back.
    async fn back_up_with_wrong_clock(&mut self) -> Checked {
        let store = Arc::new(MemoryStore::default());
        let process = self.backup.spawn(store.clone(), self.backup.options.clone());
        self.pause(SECOND, 2 * SECOND).await;
        process.clock.1.store(1 << (8 + self.client.draw(10)), Ordering::Relaxed);
        self.pause(100 * MS, 2 * SECOND).await;
        let (from_us, exit) = (self.now_us(), process.finish(true).await);
        is_usable("a graceful stop of the backup", exit.is_ok(), &exit)?;
        let objects = lock(&store.0).clone();
        self.restore_newest(
            &self.trial(objects, "with a clock that was set back".into()).await,
            from_us,
        )
        .await
    }

    /// Runs a second backup process on the same location, which must not disturb the first.
    pub(super) async fn back_up_twice(&mut self) -> Checked {
        if self.chance(4) {
            return self.back_up_with_wrong_clock().await;
        }
        let mut options = self.backup.options.clone();
        if self.chance(2) {
            options.snapshot_every = Duration::ZERO;
        }
        self.backup.second_processes += 1;
        for _ in 0..if self.world.plan.seed.is_multiple_of(2) { 3 } else { 1 } {
            self.backup.run_once(self.backup.bucket.clone(), options.clone()).await?;
        }
        Ok(())
    }

    /// Kills or stops the backup process, or takes the object store down, while the clients keep
    /// writing.
    pub(super) async fn interrupt_backup(&mut self) {
        self.world.recorder.fired(Fault::BackupOutage);
        self.backup.end_coverage();
        match self.client.draw(3) {
            0 => self.backup.kill(),
            1 => self.backup.stop().await,
            _ => self.backup.bucket.is_down.store(true, Ordering::Relaxed),
        }
        self.pause(100 * MS, 6 * SECOND).await;
        if self.chance(2) {
            self.compact().await;
            self.backup.undisturbed_since_us = None;
        }
        // A process whose last write fails must not exit with status 0.
        if self.chance(3) {
            self.backup.stop().await;
        }
        self.backup.bucket.is_down.store(false, Ordering::Relaxed);
        self.backup.start();
        self.backup.begin_coverage();
    }
}
