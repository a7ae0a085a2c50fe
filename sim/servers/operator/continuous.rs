//! The continuous backup process, its object store, and restores from it.

mod audit;
mod bucket;
mod clock;
mod delays;
mod images;
mod link;
mod retention;
mod trial_restores;

pub use audit::self_check;

use super::Operator;
use super::model::{Restored, Window};
use super::refusals::{Files, is_unchanged, is_usable};
use super::restore::Point;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::process::{Costs, SimProcess};
use crate::servers::process_io::io;
use crate::servers::retry::Client;
use crate::servers::run_state::Recorder;
use crate::servers::select::{First, race};
use crate::servers::world::Role;
use audit::Moment;
use bucket::{Bucket, Counted, Objects};
use clock::{JumpingClock, Jumps};
use link::{Link, LinkState};
use madsim::runtime::Handle;
use quorate::backup::restore_source;
use quorate::continuous;
use quorate::continuous::{
    Location, MemoryStore, ObjectStore, Observer, Options, Outcome, Selection, Status, Target,
};
use quorate::member::RestoreConfig;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::io::{Disk, MemDisk};
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;

const TOLERANCE_US: u64 = continuous::TOLERANCE.as_micros() as u64;
/// The longest time for which a recovering process shows no progress: a request's timeout or the
/// longest pause between two writes, which are both 5 s, and the interval of its metrics.
const SILENCE_US: u64 = 6 * SECOND;

/// Records a backup process's log and metrics.
struct Log {
    recorder: Arc<Recorder>,
    status: Mutex<Status>,
    /// When each `Status::covered_ms` was reported.
    covered: Mutex<Vec<(u64, u64)>>,
    /// When the number of keyspaces that are up to date rose.
    advances_us: Mutex<Vec<u64>>,
    /// When the process first reported a keyspace. Before that, it reads the backup that it continues.
    opened_us: OnceLock<u64>,
}

impl Observer for Log {
    fn status(&self, status: &Status) {
        let followed = |it: &Status| it.keyspaces.iter().filter(|it| it.problem.is_none()).count();
        let (mut latest, now_us) = (lock(&self.status), self.recorder.now_us());
        lock(&self.advances_us).extend((followed(status) > followed(&latest)).then_some(now_us));
        lock(&self.covered).push((now_us, status.covered_ms));
        latest.clone_from(status);

        if !status.keyspaces.is_empty() && self.opened_us.set(now_us).is_ok() {
            self.recorder.note(|| "backup: has opened its history".to_owned());
        }
    }

    fn log(&self, message: &str) {
        self.recorder.note(|| format!("backup: {message}"));
    }
}

struct Process {
    clock: Arc<Jumps>,
    link: Arc<Mutex<LinkState>>,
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
    /// Whether the latest graceful stop ended with status 0.
    is_complete: bool,
    /// Until when an outage of the object store may postpone a base snapshot.
    backoff_until_us: u64,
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
            latency_us_max: pick(&[MS, 20 * MS, 100 * MS]).into(),
            refuses_deletes: client.draw(3) == 0,
            ..Bucket::new(&client, Objects::new())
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
            is_complete: false,
            backoff_until_us: 0,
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
        let io = io(world, &sim_process, &MemDisk::new(number), Role::Operated);
        self.epoch_ms = io.clock.wall_ms() - self.now_us() / MS;
        let location = location(store, io.disk);
        let log = Arc::new(Log {
            recorder: recorder.clone(),
            status: Mutex::default(),
            covered: Mutex::default(),
            advances_us: Mutex::default(),
            opened_us: OnceLock::new(),
        });
        let (clock, link) = (Arc::default(), Arc::default());

        // A client's connections end with the process that has opened them, so no two share one.
        let client = Client::new(world.clone(), &format!("backup-{number}"));
        let backup = continuous::Backup {
            connector: Arc::new(Link(client, Arc::clone(&link))),
            clock: Arc::new(JumpingClock(io.clock, Arc::clone(&clock))),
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
        Process { clock, link, sim_process, stop, exited, log }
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
        self.is_complete = exit.is_ok();
        self.client.world.recorder.check(is_usable(
            "a graceful stop of the backup",
            exit.is_ok() || !was_steady,
            &exit,
        ));
        self.moments
            .push(Moment { complete_us: exit.is_ok().then_some(asked_us), ..self.moment() });
    }

    fn moment(&self) -> Moment {
        let status = self.process.as_ref().map(|it| lock(&it.log.status).clone());
        Moment {
            at_us: self.now_us(),
            objects: self.bucket.contents(),
            backoff_until_us: self.backoff_until_us,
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

    /// Returns since when the backup must be up to date: since the process reported its recovery
    /// from the last disturbance, or else since that recovery stopped making progress.
    fn steady_us(&self) -> Option<u64> {
        let (since_us, log) = (self.undisturbed_since_us?, &self.process.as_ref()?.log);
        // An earlier time may count as covered because of a poll from before the disturbance.
        let proof_ms = self.epoch_ms + (since_us + TOLERANCE_US) / MS;
        let recovered_us = lock(&log.covered).iter().find(|it| it.1 > proof_ms).map(|it| it.0);
        // More advances than keyspaces are repeated work.
        let keyspaces = lock(&log.status).keyspaces.len();

        // Reads are progress only until the history is open.
        let opened_us = log.opened_us.get().copied().unwrap_or(u64::MAX);
        let read_us = self.bucket.read_us.load(Ordering::Relaxed).min(opened_us);
        let mut stalled_us = since_us.max(read_us) + SILENCE_US;
        for &at_us in lock(&log.advances_us).iter().filter(|it| **it > since_us).take(keyspaces) {
            if at_us <= stalled_us {
                stalled_us = at_us + SILENCE_US;
            }
        }
        Some(recovered_us.unwrap_or(u64::MAX).min(stalled_us)).filter(|it| *it <= self.now_us())
    }

    /// Forgets the current period, which began during a disturbance.
    pub fn cancel_coverage(&mut self) {
        self.undisturbed_since_us = None;
    }

    pub fn end_coverage(&mut self) {
        let steady_us = self.steady_us();
        if self.undisturbed_since_us.take().is_some() {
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
        let store = Arc::new(Counted { store, requests: 0.into() });
        let process = self.spawn(store.clone(), Options { once: true, ..options });
        // The process is another task, whose progress the operator's wait does not see by itself.
        let report_progress = async {
            loop {
                self.client.world.sleep_us(SECOND).await;
                if store.requests.swap(0, Ordering::Relaxed) > 0 {
                    self.client.world.liveness.step_done();
                }
            }
        };
        let First::A::<_, Infallible>(exit) = race(process.finish(false), report_progress).await;
        is_usable("a backup with --once", exit.is_ok(), &exit)
    }
}

impl Operator {
    /// Runs a second backup process into an empty location, and sets its clock back.
    async fn back_up_with_wrong_clock(&mut self) -> Checked {
        let store = Arc::new(MemoryStore::default());
        let process = self.backup.spawn(store.clone(), self.backup.options.clone());
        self.pause(SECOND, 2 * SECOND).await;
        process.clock.set_back_ms.store(1 << (8 + self.client.draw(10)), Ordering::Relaxed);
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
        let began_us = self.now_us();
        match self.client.draw(3) {
            0 => self.backup.kill(),
            1 => self.backup.stop().await,
            _ => self.backup.bucket.is_down.store(true, Ordering::Relaxed),
        }
        self.pause(100 * MS, 6 * SECOND).await;
        if self.chance(2) {
            self.compact().await;
            self.backup.cancel_coverage();
        }
        // A process whose last write fails must not exit with status 0.
        if self.chance(3) {
            self.backup.stop().await;
        }
        if self.backup.bucket.is_down.swap(false, Ordering::Relaxed) {
            // The pause between attempts doubles, so the last one is as long as the outage was.
            let outage_us = self.now_us() - began_us;
            self.backup.backoff_until_us =
                self.backup.backoff_until_us.max(began_us) + 2 * outage_us;
        }
        self.backup.start();
        self.backup.begin_coverage();
    }
}
