//! Runs a member from a validated configuration, from startup to shutdown.
//!
//! Startup validates the flags, inspects the data directory and opens the listeners before it
//! writes or serves anything. A member that refuses to start has therefore modified no data. The
//! startup logic itself is in `quorate::startup`.

pub mod config;
pub(crate) mod discovery;
mod failure;
pub(crate) mod lifecycle_log;
pub(crate) mod listeners;
mod log_budget;
mod log_queue;
pub(crate) mod log_rotation;
pub mod logging;
pub(crate) mod memory_limit;
mod os_process;
pub(crate) mod reverse_dns;
pub mod serving;
mod source_dialer;
pub(crate) mod systemd;

pub use failure::Failure;

use super::common::progress::Progress;
use config::Config;
use failure::{Files, Stopped};
use listeners::Listeners;
use memory_limit::Memory;
use os_process::OsProcess;
use quorate::api::admission::tokens::AuthOptions;
use quorate::api::connection::server::ServerOptions;
use quorate::kv::BootConfig;
use quorate::kv::types::{ClusterId, Incarnation, NodeId, limits};
use quorate::member::handle::RequestLimits;
use quorate::member::start::StartConfig;
use quorate::startup;
use quorate::startup::{Action, Options, Plan};
use quorate::telemetry::logger::SlowThresholds;
use quorate_engine::boot::{Bootstrap, probation};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::sockets::SocketOptions;
use quorate_engine::io::tasks::Threads;
use quorate_engine::io::{BoxFuture, Io, UnsyncedDisk, biased_select, descriptors, tokio_backend};
use quorate_engine::multiraft::CatchUp;
use quorate_engine::runtime::shared::ExitReason;
use quorate_engine::types::url::Url;
use quorate_storage::btree::StoreOptions;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind};

/// Delay before a removed member exits, as in etcd.
const REMOVED_WAIT: Duration = Duration::from_secs(1);
/// How often the remaining TTL of a long-lived lease is checkpointed. The interval is 5 minutes, as
/// in etcd.
const LEASE_CHECKPOINT_MS: u64 = 300_000;

/// Runs the member until it receives a stop signal or fails.
pub fn serve(config: &Config) -> Result<(), Failure> {
    let mut restart = None;
    let mut outcome = serve_once(config, &mut restart);

    // A member that has stopped a second cluster joins the first one if it has already been replaced.
    // Otherwise this start is refused, with the remedy.
    if restart.is_some() {
        outcome = serve_once(config, &mut restart);
    }

    lifecycle_log::closed(config, outcome.as_ref().err().map(|failure| failure.text.as_str()));
    logging::flush();
    outcome
}

/// A request to start the member again. It holds a `stop_signal`, so that none is lost in between.
type Restart = Option<BoxFuture<()>>;

fn serve_once(config: &Config, restart: &mut Restart) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(quorate_engine::io::memory::release_freed)
        .build()
        .map_err(|error| format!("cannot start the async runtime: {error}"))?;

    let cores = memory_limit::usable_cores();
    let threads = Threads { apply: config.apply_threads };
    let mut io = tokio_backend::io_on_cores(runtime.handle().clone(), threads, cores);
    if config.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync is set: a power failure can lose or corrupt all data");
        io.disk = Arc::new(UnsyncedDisk);
    }
    if config.memory_lock {
        lock_memory()?;
    }

    let mut outcome = Ok(());
    let serve = async {
        outcome = run(config, &mut io, restart).await;
        if let Err(stopped) = &outcome
            && stopped.is_fatal(config, &io).await
        {
            lifecycle_log::must_be_replaced(&stopped.failure.text);
        }
    };
    tokio_backend::block_on(&runtime, std::pin::pin!(serve));

    // Dropping the runtime would wait for DNS lookups, which can take a minute.
    runtime.shutdown_background();
    outcome.map_err(|stopped| stopped.failure)
}

fn lock_memory() -> Result<(), String> {
    use rustix::mm::{MlockAllFlags, mlockall};

    // With `MCL_ONFAULT`, a page is locked in RAM only when it is first used. Without that flag, all
    // of the address space that the allocator reserves would become resident.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    mlockall(flags).map_err(|error| {
        format!(
            "--memory-mlock: cannot lock memory: {error}; raise the locked-memory limit (ulimit -l)"
        )
    })
}

async fn run(config: &Config, io: &mut Io, restart: &mut Restart) -> Result<(), Stopped> {
    crate::signals::ignore_unused().map_err(|error| format!("cannot ignore a signal: {error}"))?;

    // Inspect the data directory first, because opening the listeners may write self-signed
    // certificates into it.
    let plan = startup::plan(&io.disk, &config.location());
    let data_dir = plan.as_ref().map_or(&config.data_dir, |plan| &plan.data_dir).clone();
    let config = &Config { data_dir, fallback_data_dir: None, ..config.clone() };

    let store = config.data_dir.join("member/snap/db");
    let threads = io.tasks.threads().on(io.tasks.cores());
    lifecycle_log::starting(config, threads.apply, io.disk.exists(&store).unwrap_or(false));

    // `Stopped::is_fatal` needs the peers' TLS settings even if the files are refused.
    io.net = Arc::new(listeners::peer_dialer(config));
    let Plan { action, .. } = plan?;

    descriptors::raise_limit();
    let listeners = Listeners::open(config)?;
    io.net = Arc::new(listeners.peers);

    let tokens = config.auth_token.open()?;
    let options = AuthOptions { tokens, bcrypt_cost: config.bcrypt_cost };
    let config = &*match action {
        Action::Bootstrap => discovery::discover_members(config, io).await?,
        _ => Cow::Borrowed(config),
    };

    let is_takeover = matches!(action, Action::TakeOver | Action::ResumeTakeover);
    let progress = is_takeover.then(|| Progress::of_reading("taking over", &store, 1));
    let started = startup::start(io, startup_options(config)).await;
    drop(progress);
    let running = started?;

    // Install the signal handlers only after startup, so that a signal during startup simply kills
    // the process.
    let stop = restart.take().map_or_else(stop_signal, Ok)?;
    let next_stop = stop_signal()?;
    let mut terminate = signal(SignalKind::terminate())?;

    let process = OsProcess { config, ports: Some(listeners.clients) };
    let ended = serving::serve_and_close(config, options, &running, io, process, stop).await?;
    if probation::is_superseded(&*io.disk, &config.data_dir)
        && matches!(ended, ExitReason::IncarnationRefused)
    {
        *restart = Some(next_stop);
    }

    outcome_of(ended, &mut terminate, io).await
}

/// Decides whether the member's end is a failure, and words it for the operator.
async fn outcome_of(ended: ExitReason, terminate: &mut Signal, io: &Io) -> Result<(), Stopped> {
    // An older copy may have acknowledged writes of its own before it was detected.
    let files = match ended {
        ExitReason::IncarnationRefused => Files::Unusable,
        _ => Files::Needed,
    };
    let is_final = !ended.is_missing_task();

    let text = match ended {
        ExitReason::Asked => return Ok(()),
        ExitReason::Removed => {
            // This member has been removed, and the operator may be about to stop it with SIGTERM.
            // Wait briefly for that signal. If it arrives, exit successfully instead of with an
            // error.
            biased_select! {
                _ = terminate.recv() => return Ok(()),
                () = io.clock.sleep_until(io.clock.now() + REMOVED_WAIT) => {},
            }
            "this member has been removed from the cluster. To bring it back, see \
             docs/recovery/one-member.md, or docs/recovery/majority.md if the cluster has no quorum"
                .to_string()
        }
        ExitReason::IncarnationRefused => {
            "this member's data directory was wiped or replaced: it is not the one registered with \
             the cluster when the member joined. Remove the member, add it again, and start it \
             with an empty data directory and --initial-cluster-state existing. That needs a \
             quorum of the other members. If the majority is lost, keep the remaining data \
             directories, and see docs/recovery/majority.md, or docs/deploy/helm.md for the Helm chart"
                .to_string()
        }
        ExitReason::Duplicate => {
            "two processes have run as this member, and its peers were connected to the other one. \
             This machine or data directory is probably a clone; keep it stopped, and do not remove \
             the member. See docs/recovery/copies.md"
                .to_string()
        }
        ExitReason::OlderCopy { acked, last } => {
            format!(
                "this member has lost Raft log entries, because its data directory is an older \
                 copy. Move that directory away, and keep it. If the other members have a quorum, \
                 remove this member, add it again, and start it with --initial-cluster-state \
                 existing. Otherwise see docs/recovery/copies.md. Details: the member had \
                 acknowledged position {acked}, but its data ends at position {last} (positions \
                 are either Raft log indexes or counts of WAL writes)"
            )
        }
        // The member must not be restarted automatically after a storage error either. After a
        // failed write, the page cache may hold data that never reached the disk, and a restarted
        // member could read that data.
        ExitReason::Storage(error) => format!("stopped: {error}"),
    };
    Err(Stopped { failure: Failure { text, is_final }, files })
}

/// Returns a future that completes on the first SIGTERM or SIGINT after this call, even if the
/// signal arrives before the future is polled.
fn stop_signal() -> Result<BoxFuture<()>, String> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(Box::pin(async move {
        biased_select! {
            _ = terminate.recv() => tracing::info!(signal = "terminated", "received signal; shutting down"),
            _ = interrupt.recv() => tracing::info!(signal = "interrupt", "received signal; shutting down"),
        }
    }))
}

fn signal(kind: SignalKind) -> Result<Signal, String> {
    crate::signals::signal(kind)
        .map_err(|error| format!("cannot install a signal handler: {error}"))
}

/// Builds the `StartConfig`, which holds the member's settings other than those for its data
/// directory.
fn start_config(config: &Config) -> StartConfig {
    StartConfig {
        listen_peers: config.listen_peer_urls.iter().map(Url::address).collect(),
        peer_urls: config.advertise_peer_urls.iter().map(Url::to_string).collect(),
        ask_peers: config
            .initial_cluster
            .iter()
            .filter(|member| member.name != config.name)
            .flat_map(|member| member.peer_urls.iter().map(Url::address))
            .collect(),
        limits: RequestLimits {
            request_bytes_max: config.request_bytes_max,
            txn_ops_max: config.txn_ops_max,
            token_ttl_ms: config.auth_token_ttl_ms,
        },
        checkpoint_entries: config.snapshot_count,
        progress_interval_ms: config.progress_interval_ms,
        expected: SlowThresholds {
            round_trip: Duration::from_millis(config.heartbeat_ms),
            apply: Duration::from_millis(config.warning_apply_ms),
            request: Duration::from_millis(config.warning_request_ms),
        },
    }
}

/// Builds the options for the client ports, without TLS.
pub fn server_options(config: &Config) -> ServerOptions {
    ServerOptions {
        secure: None,
        socket: SocketOptions { reuse_port: config.reuse_port },
        streams_max: config.concurrent_streams_max,
        keepalive_interval: match config.keepalive.interval_ms {
            0 => None,
            ms => Some(Duration::from_millis(ms)),
        },
        keepalive_timeout: Duration::from_millis(config.keepalive.timeout_ms),
    }
}

/// Builds the settings for bootstrapping a new member or recovering the existing one in the data
/// directory. Waits for other members only when joining a cluster.
pub async fn boot_config(config: &Config, io: &Io) -> Result<BootConfig, String> {
    startup::boot_config(io, &startup_options(config)).await.map_err(|error| error.to_string())
}

/// Builds the options for `startup::start`.
pub fn startup_options(config: &Config) -> Options {
    // The IDs are placeholders, which `startup::start` fills in.
    let mut core = CoreConfig::new(ClusterId(0), NodeId::NONE, Incarnation(0), 0);
    core.client_urls = config.advertise_client_urls.iter().map(Url::to_string).collect();
    core.tick_ms = config.heartbeat_ms;
    core.election_ticks =
        u32::try_from(config.election_ms / config.heartbeat_ms.max(1)).unwrap_or(u32::MAX);

    core.trim.keep_entries = config.catchup_entries.min(config.snapshot_count);
    core.trim.step_entries = 1_000.min(config.snapshot_count.max(1));
    // An operator who asks for fewer entries than the default wants a short log.
    if core.trim.keep_entries < limits::TRIM_KEEP_ENTRIES {
        core.trim.catch_up = CatchUp::Never;
    }
    core.pre_vote = config.pre_vote;
    core.request_bytes_max = config.request_bytes_max;
    let memory = Memory::of_this_process();
    core.waiting_bytes_max = memory.waiting_write_bytes(config.request_bytes_max);

    core.lost_ms = config.lost_ms;
    core.upgrade.hold = config.hold_cluster_version;
    core.upgrade.finalize_after_ms = config.finalize_upgrade_after_ms;
    core.learners_max = config.learners_max;
    core.strict_reconfig = config.strict_reconfig;
    core.quota_bytes = config.quota_bytes.unwrap_or(0);

    let mut boot = BootConfig::new(&config.data_dir, core, Bootstrap::Never);
    boot.extension.watch_bytes_max = memory.watch_bytes();
    boot.extension.auto_compaction = config.auto_compaction;
    boot.extension.lease_checkpoint_ms = config.lease_checkpoints.then_some(LEASE_CHECKPOINT_MS);
    boot.wal_dir = config.wal_dir.clone();
    boot.store = StoreOptions { cache_bytes: config.cache_bytes };
    boot.checkpoint.buffer_bytes = limits::buffer_bytes(config.cache_bytes);

    Options {
        cluster: config.cluster(),
        boot,
        fallback_data_dir: config.fallback_data_dir.clone(),
        force_new_cluster: config.force_new_cluster,
        start: start_config(config),
    }
}
