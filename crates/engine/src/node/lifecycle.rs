//! The thread that starts a member, runs its network tasks, and cleans up after it.
//!
//! The member has its own Tokio runtime for two reasons. Application code cannot delay its
//! heartbeats, and dropping the runtime closes every socket, so that the port is free once the
//! member has exited.

use super::config::{Urls, ms};
use super::diverged::DivergedGroups;
use super::frontend::{NodeFrontend, clock_offset_ms};
use super::identity;
use super::link::Links;
use super::turns::Turns;
use super::{Config, ExitError, StartError};
use crate::Context;
use crate::boot::force_record::ForceRecord;
use crate::boot::state_dir::STATE_DIR;
use crate::boot::{self, BootConfig, Bootstrap};
use crate::cluster::state::ClusterState;
use crate::core::config::CoreConfig;
use crate::effects::action::Action;
use crate::io::tasks::Threads;
use crate::io::threads::{abort_on_panic, run_briefly, run_side_by_side};
use crate::io::{Io, TaskKind, biased_select, tokio_backend};
use crate::managed::{MachineType, Patience, VersionError};
use crate::runtime::shared::{ExitReason, Shared, lock};
use crate::runtime::startup::Decision;
use crate::runtime::tasks::Running;
use crate::runtime::{self, OpenError, PeerConfig};
use crate::tls::PeerNet;
use crate::transport::first_contact::FirstContact;
use crate::types::version::ClusterVersion;
use crate::types::{Error, Incarnation, Url};
use quorate_storage::wal::WalOptions;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};

/// The default number of apply threads for stores of the application's own, which wait for the disk.
const STORE_THREADS: usize = 8;

/// The connection to a running member, shared by its `Node` and `Group` values. Dropping it stops
/// the member.
pub(super) struct Handle {
    pub shared: Arc<Shared<NodeFrontend>>,
    pub uses_tls: bool,
    pub cluster_name: String,
    pub context: Context,
    /// Where the application's own stores are, if it has any on a real disk.
    pub stores: Option<PathBuf>,
    pub heartbeat: Duration,
    pub auto_finalize_upgrade: bool,
    pub command_bytes_max: usize,
    /// How many stores of the application's own may be open.
    pub open_stores_max: usize,
    pub links: Links,
    pub turns: Turns,
    /// A cluster version that is known to be in force.
    known_version: AtomicU32,
    /// Whether this is the application's handle, and not that of the member's own tasks.
    is_owner: bool,
    /// Whether the application version of a new cluster has been chosen, or the cluster is not new.
    pub is_settled: AtomicBool,
    /// Held while that version is being chosen.
    pub settling: Mutex<()>,
    /// Limits the readers that open a closed store, because each needs a thread.
    pub opening: Arc<Semaphore>,
    signals: Arc<Signals>,
}

/// What a `Handle` and the member's thread signal to each other.
#[derive(Default)]
struct Signals {
    stop: Notify,
    exit: OnceLock<Result<(), ExitError>>,
    on_exit: Notify,
}

impl Signals {
    fn report(&self, exit: Result<(), ExitError>) {
        if let Err(error) = &exit {
            tracing::error!(%error, "the member has stopped");
        }
        self.exit.set(exit).expect("a member exits once");
        self.on_exit.notify_waiters();
    }
}

type Started = oneshot::Sender<Result<Handle, StartError>>;

impl Handle {
    fn new(shared: Arc<Shared<NodeFrontend>>, config: &Config, signals: Arc<Signals>) -> Self {
        Handle {
            shared,
            uses_tls: config.tls.is_some(),
            cluster_name: config.cluster_name.clone(),
            context: config.context.clone(),
            stores: None,
            heartbeat: config.heartbeat_interval,
            auto_finalize_upgrade: config.auto_finalize_upgrade,
            command_bytes_max: config.command_bytes_max,
            open_stores_max: config.open_stores_max(),
            links: Links::default(),
            turns: Turns::default(),
            known_version: 1.into(),
            is_owner: true,
            is_settled: false.into(),
            settling: Mutex::new(()),
            opening: Arc::new(Semaphore::new(STORE_THREADS)),
            signals,
        }
    }

    /// Returns a handle that does not keep the member running.
    pub fn for_own_tasks(&self, config: &Config) -> Handle {
        let mut handle = Handle::new(self.shared.clone(), config, self.signals.clone());
        handle.is_owner = false;
        handle
    }

    /// Takes no lock once the answer has been true.
    #[inline]
    pub fn has_cluster_version(&self, version: ClusterVersion) -> bool {
        self.known_version.load(Ordering::Relaxed) >= version.0 || {
            let current = lock(&self.shared.root).version;
            self.known_version.fetch_max(current.0, Ordering::Relaxed);
            current >= version
        }
    }

    /// Starts the member's thread, and waits until the member listens for peers.
    #[allow(clippy::disallowed_methods, reason = "this thread provides the member's `Io`")]
    pub async fn start(
        machine_type: &'static MachineType,
        config: Config,
    ) -> Result<Handle, StartError> {
        let (started, handle) = oneshot::channel();
        let thread = std::thread::Builder::new().name("peers".into());
        thread.spawn(move || run(machine_type, &config, started)).map_err(StartError::Thread)?;
        handle.await.expect("the member's thread panicked during the start")
    }

    /// Starts the member as tasks of `io`, without a thread of its own. The future is boxed so
    /// that this crate compiles it, and not the caller's.
    #[cfg(feature = "inside")]
    pub fn start_on(
        machine_type: &'static MachineType,
        io: Io,
        config: Config,
        segment_bytes: u64,
    ) -> crate::io::BoxFuture<Result<Self, StartError>> {
        Box::pin(async move {
            let wal = WalOptions { segment_bytes, ..WalOptions::default() };
            let urls = config.validate()?;
            let running =
                open(machine_type, io.clone(), &config, &urls, wal, Patience::default()).await?;
            let shared = running.shared.clone();
            let signals = Arc::new(Signals::default());
            let handle = Handle::new(shared, &config, signals.clone());
            let task = async move { signals.report(supervise(&running, &signals).await) };
            io.tasks.spawn("supervise", TaskKind::Shared, Box::pin(task));
            Ok(handle)
        })
    }

    /// Returns the cluster's membership and its list of groups, as this member has applied them.
    pub fn cluster_state(&self) -> Arc<ClusterState> {
        lock(&self.shared.root).clone()
    }

    /// Runs `future` on the member's runtime, because the caller's executor may have no Tokio timers.
    pub async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let task = async move { drop(sender.send(future.await)) };
        self.shared.io.tasks.spawn("wait", TaskKind::Shared, Box::pin(task));
        receiver.await.ok().filter(|_| !self.shared.is_stopping()).ok_or(Error::Stopped)
    }

    pub async fn sleep(&self, duration: Duration) -> Result<(), Error> {
        let clock = self.shared.io.clock.clone();
        self.run(async move { clock.sleep_until(clock.now() + duration).await }).await
    }

    /// Starts a graceful shutdown.
    pub fn stop(&self) {
        self.signals.stop.notify_one();
    }

    /// Waits until the member has released its port and its data directory.
    pub async fn exited(&self) -> Result<(), ExitError> {
        loop {
            // Start listening before checking `exit`, so that an exit right after the check is not
            // missed.
            let notified = self.signals.on_exit.notified();
            if let Some(exit) = self.signals.exit.get() {
                return exit.clone();
            }
            notified.await;
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.is_owner {
            self.stop();
        }
    }
}

/// Runs the member on the current thread until it has stopped.
fn run(machine_type: &'static MachineType, config: &Config, started: Started) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(StartError::Thread(error)))),
    };

    let opening = async {
        let urls = config.validate()?;
        let net = Arc::new(PeerNet::new(config.tls_context()?, None));
        let apply = match config.apply_threads {
            0 if machine_type.restore.is_some() => STORE_THREADS,
            threads => threads,
        };
        let io = Io {
            net,
            ..tokio_backend::io_with_threads(runtime.handle().clone(), Threads { apply })
        };
        let patience = Patience { run: run_briefly, run_all: run_side_by_side };
        open(machine_type, io, config, &urls, WalOptions::default(), patience).await
    };
    let running = match runtime.block_on(opening) {
        Ok(running) => running,
        Err(error) => {
            drop(runtime);
            return drop(started.send(Err(error)));
        }
    };

    let shared = running.shared.clone();
    let signals = Arc::new(Signals::default());
    let mut handle = Handle::new(shared, config, signals.clone());
    handle.stores = machine_type.restore.map(|_| config.data_dir.join(STATE_DIR));
    // If the caller has gone away, this drops the handle, which stops the member.
    drop(started.send(Ok(handle)));

    let exit = abort_on_panic("peers", || runtime.block_on(supervise(&running, &signals)));
    drop((runtime, running));
    signals.report(exit);
}

/// Identifies the member, opens its data directory and starts it.
async fn open(
    machine_type: &'static MachineType,
    mut io: Io,
    config: &Config,
    urls: &Urls,
    wal: WalOptions,
    patience: Patience,
) -> Result<Running<NodeFrontend>, StartError> {
    if let Some(connections) = config.connections.clone() {
        io.net = Arc::new(connections);
    }
    let Decision { cluster, node, bootstrap, ask, .. } =
        identity::identify(&mut io, config, urls).await?;

    // Bind the port before the member is created, so that a wrong address leaves no data behind.
    let listen = vec![urls.listen.clone()];
    let io = FirstContact::listen(&io, &listen).await.map_err(StartError::listen)?.into_io();
    if !matches!(bootstrap, Bootstrap::Never) {
        identity::record_name(&*io.disk, config, cluster)?;
    }

    let nonzero = || io.entropy.u64().max(1);
    let core = CoreConfig::new(cluster, node, Incarnation(nonzero()), nonzero());
    let mut boot = BootConfig { wal, ..config.boot_config(machine_type, core, bootstrap) };
    boot.extension.clock_offset_ms = clock_offset_ms(&*io.clock);
    let diverged =
        DivergedGroups::load(&*io.disk, &config.data_dir).map_err(boot::BootError::from)?;
    let mut frontend = NodeFrontend::new(boot.extension.clock_offset_ms, diverged);
    frontend.token = identity::token(config);

    // This must wait for every store, because the member then opens them all again.
    let left_out = boot::force_new_cluster::retry_left_out(&io.disk, &boot)?;
    boot.extension.patience = patience;

    let mut engine = boot::boot_without(io.disk.clone(), boot, &left_out)?;
    ForceRecord::new(&config.data_dir, engine.core.config().incarnation).note_start(&*io.disk)?;
    engine.core.extension.set_diverged(frontend.diverged.all());
    engine.core.extension.set_left_out(left_out.into_keys().collect());
    engine.core.handle(Action::SetLeaderPriority(config.leader_priority));
    engine.core.handle(Action::RetainLogs {
        ms: ms(config.log_retention),
        bytes: config.log_retention_bytes,
    });
    if machine_type.restore.is_some() {
        engine.state.set_sync_interval(ms(config.sync_interval));
    }

    let peers = PeerConfig {
        listen,
        peer_urls: vec![urls.own.to_string()],
        ask: ask.unwrap_or_else(|| urls.others().map(Url::address).collect()),
        server_version: identity::server_version(config),
    };
    let started = runtime::start(&io, engine, frontend, &config.data_dir, peers).await;
    let running = started.map_err(|error| match error {
        OpenError::Boot(error) => error.into(),
        OpenError::Peers(error) => StartError::listen(error),
    })?;

    let data_dir = config.data_dir.display();
    tracing::info!(member = %node, %cluster, url = %urls.own, %data_dir, "started the member");
    Ok(running)
}

/// Waits until the member is asked to stop or stops by itself, and then for all of its tasks.
async fn supervise(running: &Running<NodeFrontend>, signals: &Signals) -> Result<(), ExitError> {
    let shared = &running.shared;
    biased_select! {
        () = signals.stop.notified() => {},
        () = shared.stopping() => {},
    }

    let first = running.close(&*shared.io.clock).await;
    // `close` may return while a slow final checkpoint is still running. Wait for every task,
    // because the data directory must stay locked until that checkpoint ends.
    let last = running.ended().await;
    // A view may keep the application's store locked, and the application may keep its handles.
    shared.drop_slots();

    let reason = if matches!(first, ExitReason::Asked) { last } else { first };
    match reason {
        ExitReason::Asked => Ok(()),
        ExitReason::Duplicate => Err(ExitError::Duplicate),
        ExitReason::Removed => Err(ExitError::Removed),
        ExitReason::IncarnationRefused => Err(ExitError::DataLost),
        ExitReason::OlderCopy { acked, last } => Err(ExitError::OutdatedCopy { acked, last }),
        ExitReason::Storage(error) => Err(match VersionError::behind(&error) {
            Some(error) => ExitError::Version(error),
            None => ExitError::Storage(Arc::new(error)),
        }),
    }
}

#[cfg(test)]
impl Handle {
    /// Returns a handle to a member that has no thread, so that a test can act as its core.
    pub fn without_thread(shared: Arc<Shared<NodeFrontend>>) -> Handle {
        Handle::new(shared, &Config::new("test", "", "", [""]), Arc::default())
    }
}
