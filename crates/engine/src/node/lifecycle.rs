//! The thread that starts a member, runs its network tasks, and cleans up after it.
//!
//! The member has its own Tokio runtime for two reasons. Application code cannot delay its
//! heartbeats, and dropping the runtime closes every socket, so that the port is free once the
//! member has exited.

use super::config::Urls;
use super::identity;
use super::logger::Logger;
use super::{Config, ExitError, StartError};
use crate::StateMachine;
use crate::boot::{self, BootConfig, Bootstrap};
use crate::cluster::state::ClusterState;
use crate::core::config::CoreConfig;
use crate::io::{Io, biased_select, tokio_backend};
use crate::runtime::shared::{ExitReason, Shared, lock};
use crate::runtime::startup::Decision;
use crate::runtime::tasks::Running;
use crate::runtime::{self, OpenError, PeerConfig};
use crate::tls::PeerNet;
use crate::transport::first_contact::FirstContact;
use crate::types::{Incarnation, Url};
use quorate_storage::wal::WalOptions;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, oneshot};

/// The connection to a running member, shared by its `Node` and `Group` values. Dropping it stops
/// the member.
pub(super) struct Handle<M: StateMachine> {
    pub shared: Arc<Shared<Logger<M>>>,
    pub uses_tls: bool,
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

type Started<M> = oneshot::Sender<Result<Handle<M>, StartError>>;

impl<M: StateMachine> Handle<M> {
    /// Starts the member's thread, and waits until the member listens for peers.
    #[allow(clippy::disallowed_methods, reason = "this thread provides the member's `Io`")]
    pub async fn start(config: Config) -> Result<Handle<M>, StartError> {
        let (started, handle) = oneshot::channel();
        let thread = std::thread::Builder::new().name("peers".into());
        thread.spawn(move || run(&config, started)).map_err(StartError::Thread)?;
        handle.await.expect("the member's thread panicked during the start")
    }

    /// Starts the member as tasks of `io`, without a thread of its own.
    #[cfg(feature = "inside")]
    pub async fn start_on(io: Io, config: Config, segment_bytes: u64) -> Result<Self, StartError> {
        let wal = WalOptions { segment_bytes, ..WalOptions::default() };
        let urls = config.validate()?;
        let running = open::<M>(io.clone(), &config, &urls, wal).await?;
        let (shared, signals) = (running.shared.clone(), Arc::new(Signals::default()));
        let handle = Handle { shared, uses_tls: false, signals: signals.clone() };
        let task = async move { signals.report(supervise(&running, &signals).await) };
        io.tasks.spawn("supervise", crate::io::TaskKind::Shared, Box::pin(task));
        Ok(handle)
    }

    /// Returns the cluster's membership and its list of groups, as this member has applied them.
    pub fn cluster_state(&self) -> Arc<ClusterState> {
        lock(&self.shared.root).clone()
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

impl<M: StateMachine> Drop for Handle<M> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs the member on the current thread until it has stopped.
fn run<M: StateMachine>(config: &Config, started: Started<M>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(StartError::Thread(error)))),
    };
    let opening = async {
        let urls = config.validate()?;
        let net = Arc::new(PeerNet::new(config.tls_context()?, None));
        let io = Io { net, ..tokio_backend::io(runtime.handle().clone()) };
        open(io, config, &urls, WalOptions::default()).await
    };
    let running = match runtime.block_on(opening) {
        Ok(running) => running,
        Err(error) => {
            drop(runtime);
            return drop(started.send(Err(error)));
        }
    };
    let (shared, signals) = (running.shared.clone(), Arc::new(Signals::default()));
    let handle = Handle { shared, uses_tls: config.tls.is_some(), signals: signals.clone() };
    // If the caller has gone away, this drops the handle, which stops the member.
    drop(started.send(Ok(handle)));
    let exit = runtime.block_on(supervise(&running, &signals));
    drop((runtime, running));
    signals.report(exit);
}

/// Identifies the member, opens its data directory and starts it.
async fn open<M: StateMachine>(
    mut io: Io,
    config: &Config,
    urls: &Urls,
    wal: WalOptions,
) -> Result<Running<Logger<M>>, StartError> {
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
    let boot = BootConfig { wal, ..config.boot_config(core, bootstrap) };
    let engine = boot::boot::<M>(io.disk.clone(), boot)?;
    let peers = PeerConfig {
        listen,
        peer_urls: vec![urls.own.to_string()],
        ask: ask.unwrap_or_else(|| urls.others().map(Url::address).collect()),
        server_version: identity::server_version(config),
    };
    let started = runtime::start(&io, engine, Logger::new(), &config.data_dir, peers).await;
    let running = started.map_err(|error| match error {
        OpenError::Boot(error) => StartError::Storage(error),
        OpenError::Peers(error) => StartError::listen(error),
    })?;
    let data_dir = config.data_dir.display();
    tracing::info!(member = %node, %cluster, url = %urls.own, %data_dir, "started the member");
    Ok(running)
}

/// Waits until the member is asked to stop or stops by itself, and then for all of its tasks.
async fn supervise<M: StateMachine>(
    running: &Running<Logger<M>>,
    signals: &Signals,
) -> Result<(), ExitError> {
    let shared = &running.shared;
    biased_select! {
        () = signals.stop.notified() => {},
        () = shared.stopping() => {},
    }
    let first = running.close(&*shared.io.clock).await;
    // `close` may return while a slow final checkpoint is still running. Wait for every task,
    // because the data directory must stay locked until that checkpoint ends.
    let last = running.ended().await;
    match if matches!(first, ExitReason::Asked) { last } else { first } {
        ExitReason::Asked => Ok(()),
        ExitReason::Removed => Err(ExitError::Removed),
        ExitReason::IncarnationRefused => Err(ExitError::DataLost),
        ExitReason::OlderCopy { acked, last } => Err(ExitError::OutdatedCopy { acked, last }),
        ExitReason::Storage(error) => Err(ExitError::Storage(Arc::new(error))),
    }
}

#[cfg(test)]
impl<M: StateMachine> Handle<M> {
    /// Returns a handle to a member that has no thread, so that a test can act as its core.
    pub fn without_thread(shared: Arc<Shared<Logger<M>>>) -> Handle<M> {
        Handle { shared, uses_tls: false, signals: Arc::default() }
    }
}
