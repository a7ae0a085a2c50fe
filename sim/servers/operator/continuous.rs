//! The continuous backup process, its object store, and restores from it.

use super::Operator;
use super::model::{Restored, Window};
use super::refusals::{Files, is_unchanged, is_usable};
use crate::plan::{MS, SECOND};
use crate::servers::process::{Costs, SimProcess};
use crate::servers::process_io::io;
use crate::servers::retry::Client;
use crate::servers::run_state::Recorder;
use madsim::runtime::Handle;
use quorate::backup::restore_source;
use quorate::continuous;
use quorate::continuous::{
    Chunks, Connection, Connector, Location, MemoryStore, Object, ObjectStore, Observer, Options,
    Selection, Sink, Target,
};
use quorate::member::RestoreConfig;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::io::{BoxFutureRef, Disk, MemDisk};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const TOLERANCE_US: u64 = continuous::TOLERANCE.as_micros() as u64;
/// Time that the continuous backup may take to resume after a disturbance, such as a crash. After
/// that, a point-in-time restore must succeed for any time up to `UPLOAD_US` before the next
/// disturbance.
const RECOVERY_US: u64 = 6 * SECOND;
const UPLOAD_US: u64 = 4 * SECOND;

/// An object store that has latency, and may be down or refuse deletes.
struct Bucket {
    objects: MemoryStore,
    client: Client,
    latency_us_max: AtomicU64,
    is_down: AtomicBool,
    refuses_deletes: bool,
}

impl Bucket {
    /// Simulates one network trip. It runs before and after each request, so a failed request may
    /// still have taken effect.
    async fn travel(&self) -> Result<(), String> {
        let latency_us = self.client.draw(self.latency_us_max.load(Ordering::Relaxed));
        self.client.world.sleep_us(latency_us).await;
        if self.is_down.load(Ordering::Relaxed) {
            self.client.world.recorder.mattered(Fault::BackupOutage);
            return Err("the object store is unreachable".to_string());
        }
        Ok(())
    }

    async fn request<T>(&self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        self.travel().await?;
        let answer = work.await;
        self.travel().await.and(answer)
    }
}

impl ObjectStore for Bucket {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        Box::pin(self.request(async { self.objects.list().await }))
    }
    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move { self.objects.get(name, sink).await }))
    }
    fn put<'a>(&'a self, name: &'a str, data: Chunks<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move { self.objects.put(name, data).await }))
    }
    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.request(async move {
            match self.refuses_deletes {
                true => Err("access denied".to_string()),
                false => self.objects.delete(name).await,
            }
        }))
    }
}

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

struct Log(Arc<Recorder>);

impl Observer for Log {
    fn log(&self, message: &str) {
        self.0.note(|| format!("backup: {message}"));
    }
}

struct Process {
    sim_process: Arc<SimProcess>,
    stop: oneshot::Sender<()>,
    exited: oneshot::Receiver<()>,
}

/// The target of a point-in-time restore from the continuous backup.
#[derive(Clone, Debug)]
pub struct Point {
    /// The time to restore to. `None` restores the newest state of the history that `choice`
    /// selects.
    at_us: Option<u64>,
    /// Whether the restore must succeed. It must if the cluster and the backup process were both
    /// working around `at_us`.
    is_covered: bool,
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
    /// The periods, as (start, end) in microseconds, in which the cluster, the backup process and
    /// the object store all worked.
    undisturbed: Vec<(u64, u64)>,
    undisturbed_since_us: Option<u64>,
}

impl Backup {
    pub fn new(operator: &Client) -> Backup {
        let client = Client::new(operator.world.clone(), "backup");
        let pick = |values: &[u64]| values[client.draw(values.len() as u64) as usize];
        let options = Options {
            lag: Duration::from_millis(pick(&[200, 1_000])),
            snapshot_every: Duration::from_secs(pick(&[3, 10, 3_600])),
            keep: Duration::from_secs(pick(&[20, 3_600, 3_600])),
            ..Options::default()
        };
        let bucket = Arc::new(Bucket {
            objects: MemoryStore::default(),
            latency_us_max: pick(&[MS, 20 * MS, 100 * MS]).into(),
            is_down: AtomicBool::new(false),
            refuses_deletes: client.draw(3) == 0,
            client: client.clone(),
        });
        let (undisturbed, undisturbed_since_us) = (Vec::new(), None);
        Backup {
            client,
            bucket,
            options,
            process: None,
            epoch_ms: 0,
            undisturbed,
            undisturbed_since_us,
        }
    }

    fn now_us(&self) -> u64 {
        self.client.world.recorder.now_us()
    }

    fn location(&self, disk: Arc<dyn Disk>) -> Location {
        let scratch = Path::new("/scratch");
        disk.create_dir_all(scratch).expect("this disk has no faults");
        Location { store: self.bucket.clone(), disk, scratch: scratch.to_path_buf() }
    }

    /// Starts the backup process, unless it is already running.
    pub fn start(&mut self) {
        if self.process.is_some() {
            return;
        }
        let (world, recorder) = (&self.client.world, self.client.world.recorder.clone());
        let number = world.process_count.fetch_add(1, Ordering::Relaxed) + 1;
        let node = Handle::current().create_node().name(format!("backup-{number}")).build();
        let costs = Costs { write_us: 0, sync_us: 0 };
        let sim_process =
            SimProcess::new(number, 0, costs, recorder.clone(), node, Box::new(|| {}));
        let io = io(&sim_process, &MemDisk::new(number), &world.fabric, &world.plan);
        self.epoch_ms = io.clock.wall_ms() - self.now_us() / MS;
        let location = self.location(io.disk);
        let backup = continuous::Backup {
            connector: Arc::new(self.client.clone()),
            clock: io.clock,
            entropy: io.entropy,
            observer: Arc::new(Log(recorder.clone())),
            options: self.options.clone(),
        };
        let ((stop, stopped), (exit, exited)) = (oneshot::channel(), oneshot::channel());
        sim_process.spawn(async move {
            let outcome = continuous::run(&location, backup, async { drop(stopped.await) }).await;
            recorder.note(|| format!("backup ends: {:?}", outcome.err().map(|it| it.to_string())));
            let _ = exit.send(());
        });
        self.process = Some(Process { sim_process, stop, exited });
    }

    pub fn kill(&mut self) {
        self.end_coverage();
        self.process.take().map(|process| process.sim_process.kill());
    }

    /// Stops the backup process gracefully, as SIGTERM does.
    pub async fn stop(&mut self) {
        self.end_coverage();
        if let Some(Process { sim_process, stop, exited }) = self.process.take() {
            let _ = (stop.send(()), exited.await);
            sim_process.kill();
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
        let now_us = self.now_us();
        self.undisturbed.extend(self.undisturbed_since_us.take().map(|since| (since, now_us)));
    }

    fn point(&self, at_us: Option<u64>) -> Point {
        let is_kept = |at_us| at_us + self.options.keep.as_micros() as u64 > self.now_us();
        let is_inside = |at_us, &(from, to): &(u64, u64)| {
            from + RECOVERY_US <= at_us && at_us + UPLOAD_US <= to && is_kept(at_us)
        };
        let is_covered =
            at_us.is_some_and(|at| self.undisturbed.iter().any(|it| is_inside(at, it)));
        Point { at_us, is_covered, choice: self.client.draw(1 << 16) as usize }
    }

    /// Picks the newest state, or a random time since the backup process first started.
    pub fn any_point(&self) -> Option<Point> {
        let (first_us, _) = *self.undisturbed.first()?;
        let at_us = first_us + self.client.draw(self.now_us() - first_us + 1);
        Some(self.point((self.client.draw(3) > 0).then_some(at_us)))
    }

    /// Returns points in time from which a restore must succeed: one every 2.3 s in each period in
    /// which the cluster and the backup worked.
    pub fn covered_points(&self) -> Vec<Point> {
        let times = self.undisturbed.iter().flat_map(|&(from, to)| (from..to).step_by(2_300_000));
        times.map(|at_us| self.point(Some(at_us))).filter(|point| point.is_covered).collect()
    }

    /// Restores `point` onto `disk`. Returns `None` if the restore is refused for a valid reason.
    pub async fn restore(
        &self,
        point: &Point,
        disk: &MemDisk,
        config: &RestoreConfig,
    ) -> Result<Option<Restored>, Violation> {
        let what = format!("a restore from the continuous backup at {point:?}");
        let location = self.location(Arc::new(MemDisk::new(0)));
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
                let must_restore = point.is_covered || covering.is_some();
                return is_usable(&what, !must_restore, &error.to_string()).map(|()| None);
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

    /// Checks each timeline in the backup: if `continuous::verify` accepts the timeline, restoring
    /// its newest state must succeed. (`continuous` calls a timeline a history.)
    pub async fn check_verify(&self, config: &RestoreConfig) -> Checked {
        let location = self.location(Arc::new(MemDisk::new(0)));
        for history in continuous::list(&location).await.unwrap_or_default() {
            let selection = Selection { history: Some(history.name), ..Selection::default() };
            if continuous::verify(&location, &selection).await.is_ok() {
                let disk: Arc<dyn Disk> = Arc::new(MemDisk::new(0));
                let prepared = continuous::prepare(&location, &selection).await;
                let restored =
                    prepared.map_err(|error| error.to_string()).and_then(|mut source| {
                        restore_source(&disk, &mut source, &Default::default(), config)
                            .map_err(|it| it.to_string())
                    });
                is_usable("a timeline that `verify` accepts", restored.is_ok(), &restored.err())?;
            }
        }
        Ok(())
    }
}

impl Operator {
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
        self.backup.bucket.is_down.store(false, Ordering::Relaxed);
        self.backup.start();
        self.backup.begin_coverage();
    }
}
