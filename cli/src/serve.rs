//! From a checked configuration to a serving member, and to its end.
//!
//! The order keeps a refused start from touching anything: flags, then the ports, then the data
//! directory; only then is anything written or answered.

use super::config::{ClusterState, Config};
use super::doors::{ClientPorts, Doors};
use super::names::Names;
use super::{alone, discovery, identity, joining, story, systemd};
use quorate::api::front::{Front, Setup};
use quorate::api::http::HttpOptions;
use quorate::api::naming::Naming;
use quorate::api::rpcs::Counters;
use quorate::api::tokens::AuthOptions;
use quorate::api::traces::Tracer;
use quorate::btree::StoreOptions;
use quorate::io::{Io, TaskKind, UnsyncedDisk, biased_select, descriptors, tokio_backend};
use quorate::multiraft::host::TrimPolicy;
use quorate::node::handle::RequestLimits;
use quorate::node::shared::Ended;
use quorate::node::shell::Running;
use quorate::node::start::{self, OpenError, StartConfig};
use quorate::node::telling::Expected;
use quorate::node::{BootConfig, CoreConfig, Founding, NodeHandle, boot, membership};
use quorate::types::command::AlarmKind;
use quorate::types::url::Url;
use quorate::types::{Incarnation, Member, limits};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Between two looks at whether the member is ready.
const READY_LOOK: Duration = Duration::from_millis(5);
/// Between a removed member's last act and its end, as with etcd.
const REMOVED_WAIT: Duration = Duration::from_secs(1);
/// Between two counts of what is left of a long lease (etcd: 5 minutes).
const LEASE_CHECKPOINT_MS: u64 = 300_000;

/// Why a server has ended. The text says what to do.
#[derive(Debug)]
pub struct Failure {
    pub text: String,
    /// Starting it again is no cure, or makes it worse.
    pub is_final: bool,
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure { text, is_final: false }
    }
}

/// Serves until told to stop or until the member cannot go on.
pub fn serve(config: &Config) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(quorate::io::memory::tidy)
        .build()
        .map_err(|error| format!("no runtime: {error}"))?;
    let mut io = tokio_backend::io(runtime.handle().clone());
    if config.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync: a power failure may lose or damage everything");
        io.disk = Arc::new(UnsyncedDisk);
    }
    if config.memory_lock {
        use rustix::mm::{MlockAllFlags, mlockall};
        mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE).map_err(|error| {
            format!("--memory-mlock: {error}: raise the limit of locked memory (ulimit -l)")
        })?;
    }
    let mut outcome = Ok(());
    tokio_backend::block_on(&runtime, std::pin::pin!(async { outcome = run(config, io).await }));
    story::closed(config, outcome.as_ref().err().map(|failure| failure.text.as_str()));
    outcome
}

async fn run(config: &Config, mut io: Io) -> Result<(), Failure> {
    let store = config.data_dir.join("member/snap/db");
    story::starting(config, io.disk.exists(&store).unwrap_or(false));
    descriptors::claim();
    let doors = Doors::open(config)?;
    io.net = Arc::new(doors.peers);

    let tokens = config.auth_token.open()?;
    let options = AuthOptions { tokens, bcrypt_cost: config.bcrypt_cost };
    identity::settle_foreign(config, &io)?;
    let config = &*discovery::complete(config, &io).await?;
    let boot = boot_config(config, &io).await?;
    if config.force_new_cluster {
        alone::stand_alone(&boot, &io).await?;
    }
    let running =
        start::open(&io, boot, start_config(config)).await.map_err(|error| match error {
            OpenError::Boot(error) => {
                format!("{error} (data directory {})", config.data_dir.display())
            }
            OpenError::Peers(error) => format!("{error}; choose another --listen-peer-urls"),
        })?;
    // Not before: until here a signal simply ends the process.
    let mut terminate = signal(tokio::signal::unix::SignalKind::terminate())?;
    let outcome = serve_clients(config, options, doors.clients, &running, &io).await;
    // Whatever happened, the member ends in order.
    let ended = start::close(&running, &*io.clock).await;
    outcome?;
    let text = match ended {
        Ended::Asked => return Ok(()),
        Ended::Removed => {
            // Whoever has removed it may be about to end it: that is no failure then.
            biased_select! {
                _ = terminate.recv() => return Ok(()),
                () = io.clock.sleep_until(io.clock.now() + REMOVED_WAIT) => {},
            }
            "this member has been removed from the cluster".to_string()
        }
        Ended::IncarnationRefused => {
            "this member's data directory is not the one the cluster knows under its id: remove the \
             member, add it again, and start it with an empty data directory and \
             --initial-cluster-state existing"
                .to_string()
        }
        Ended::OlderCopy { acked, last } => format!(
            "this member's log ends at {last}, but it had acknowledged {acked}: its data directory \
             is an older copy; remove the member, add it again, and start it with an empty data \
             directory and --initial-cluster-state existing"
        ),
        // What the disk has refused, the kernel may pretend to have written.
        Ended::Storage(error) => format!("stopped: {error}"),
    };
    Err(Failure { text, is_final: true })
}

/// Serves clients until a signal or until the member ends by itself.
async fn serve_clients(
    config: &Config,
    options: AuthOptions,
    ports: ClientPorts,
    running: &Running,
    io: &Io,
) -> Result<(), String> {
    let handle = running.handle.clone();
    if config.initial_corrupt_check {
        check_for_corruption(config, &handle, io).await?;
    }
    let shards = Counters::shards(config.client_threads);
    if config.metrics_extensive {
        shards.iter().for_each(|shard| shard.time());
    }
    let options = Arc::new(options);
    let http = Arc::new(HttpOptions {
        gateway: config.grpc_gateway,
        console: config.console,
        origins: config.cors.clone(),
        hosts: config.host_whitelist.clone(),
        json_streams: (config.concurrent_streams_max < u32::MAX)
            .then(|| Arc::new(Semaphore::new(config.concurrent_streams_max as usize))),
    });
    let traces = config.traces.clone().map(|traces| Tracer::start(traces, io)).transpose()?;
    let ClientPorts { open, options: server_options, strangers } = ports;
    let naming = Arc::new(Naming { domain: config.keyspace_domain.clone() });
    let server = Front::serve(open, strangers, &server_options, &shards, &|counters| {
        let (http, naming, traces) = (http.clone(), naming.clone(), traces.clone());
        let setup = Setup::new(options.clone(), counters, shards.clone());
        Front::new(&handle, Setup { http, naming, traces, ..setup })
    })
    .map_err(|error| format!("cannot serve clients: {error}"))?;
    let mut terminate = signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut interrupt = signal(tokio::signal::unix::SignalKind::interrupt())?;
    let ready = async {
        while !is_ready(&handle) {
            io.clock.sleep_until(io.clock.now() + READY_LOOK).await;
        }
        for address in server.addresses() {
            tracing::info!(%address, "ready to serve client requests");
        }
        systemd::ready();
        let defragmented = defragment_at_start(handle.clone(), config.defrag_threshold_bytes);
        io.tasks.spawn("defragment", TaskKind::Shared, Box::pin(defragmented));
        systemd::watch(&handle, io).await;
    };
    biased_select! {
        _ = terminate.recv() => tracing::info!(signal = "terminated", "received signal; shutting down"),
        _ = interrupt.recv() => tracing::info!(signal = "interrupt", "received signal; shutting down"),
        () = handle.stopping() => {},
        () = ready => {},
    }
    systemd::stopping();
    story::closing(config);
    // Leadership leaves while requests under way are still answered.
    running.stop();
    server.stop().await;
    Ok(())
}

/// Gives the file's free space back if it is at least so much; 0 is never.
async fn defragment_at_start(handle: NodeHandle, threshold_bytes: u64) {
    if threshold_bytes == 0 {
        return;
    }
    let now = handle.status();
    let free_bytes = now.db_bytes.saturating_sub(now.db_bytes_in_use);
    if free_bytes < threshold_bytes {
        tracing::info!(free_bytes, threshold_bytes, "Skipping defragmentation");
        return;
    }
    // What becomes of it is in the log. Only a member that stops does not end it.
    let _ = handle.defragment().await;
}

fn signal(kind: tokio::signal::unix::SignalKind) -> Result<tokio::signal::unix::Signal, String> {
    tokio::signal::unix::signal(kind).map_err(|error| format!("no signal handler: {error}"))
}

/// Waits until the leader has compared what this member holds with what the others do
/// (`node::agreement`), or for as long as a request may take.
async fn check_for_corruption(config: &Config, node: &NodeHandle, io: &Io) -> Result<(), String> {
    let id = node.member_id();
    tracing::info!("local-member-id" = %id, "starting initial corruption check");
    let election = Duration::from_millis(config.election_ms);
    let clock = &io.clock;
    let deadline = clock.now() + Duration::from_secs(5) + 2 * election;
    while !is_ready(node) && clock.now() < deadline {
        clock.sleep_until(clock.now() + READY_LOOK).await;
    }
    clock.sleep_until(clock.now() + election).await;
    let view = node.view();
    let alarms = view.alarms(Some(AlarmKind::Corrupt));
    if alarms.iter().any(|(member, _)| *member == id) {
        return Err(format!(
            "{:016x} found data inconsistency with peers: remove the member, add it again, and \
             start it with an empty data directory and --initial-cluster-state existing",
            id.0
        ));
    }
    tracing::info!("local-member-id" = %id, "initial corruption checking passed; no corruption");
    Ok(())
}

/// A member is ready once the cluster knows it and it knows a leader (etcd's rule).
fn is_ready(handle: &NodeHandle) -> bool {
    handle.has_leader()
        && handle
            .members()
            .iter()
            .any(|member| member.id == handle.member_id() && member.incarnation.is_some())
}

/// What the flags mean for a member's start, its data directory apart.
pub fn start_config(config: &Config) -> StartConfig {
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
        expected: Expected {
            round_trip: Duration::from_millis(config.heartbeat_ms),
            apply: Duration::from_millis(config.warning_apply_ms),
            request: Duration::from_millis(config.warning_request_ms),
        },
        observer: None,
    }
}

/// What the flags mean for the data directory: found a member, or recover the one that is there.
/// Only a member that joins a cluster waits for anybody.
pub async fn boot_config(config: &Config, io: &Io) -> Result<BootConfig, String> {
    let rows: Vec<Member> = config
        .initial_cluster
        .iter()
        .map(|member| {
            let peer_urls: Vec<String> = member.peer_urls.iter().map(Url::to_string).collect();
            let id = membership::member_id(&peer_urls, &config.cluster_token, None);
            Member { id, name: member.name.clone(), peer_urls, ..Member::default() }
        })
        .collect();
    let cluster = membership::cluster_id(rows.iter().map(|member| member.id));
    let found = boot::whose(&io.disk, &config.data_dir, config.wal_dir.as_deref())
        .map_err(|error| format!("{error} (data directory {})", config.data_dir.display()))?;
    let (cluster, node, founding) = match found {
        Some((found, root)) => {
            identity::Flags { config, rows: &rows, cluster }.check(io, &found, &root).await?;
            (found.cluster, found.node, Founding::Never)
        }
        None if config.cluster_state == ClusterState::Existing => {
            let (cluster, node) = joining::place(config, io).await?;
            (cluster, node, Founding::Join)
        }
        None => {
            let me = config.own_entry().map_err(|error| error.to_string())?;
            let mut names = Names::default();
            if me.peer_urls != config.advertise_peer_urls {
                names.learn(me.peer_urls.iter().chain(&config.advertise_peer_urls), io).await;
            }
            config.check_bootstrap(&names).map_err(|error| error.to_string())?;
            // The other members have the id that follows from the list, whatever is advertised.
            let entry = config.initial_cluster.iter().position(|entry| entry == me);
            let node = rows[entry.expect("it has an entry")].id;
            (cluster, node, Founding::New { members: rows, groups: Vec::new() })
        }
    };
    let origin = nonzero(io);
    let mut core = CoreConfig::new(cluster, node, Incarnation(nonzero(io)), origin);
    core.seed = io.entropy.u64();
    core.name = config.name.clone();
    core.client_urls = config.advertise_client_urls.iter().map(Url::to_string).collect();
    core.tick_ms = config.heartbeat_ms;
    core.election_ticks =
        u32::try_from(config.election_ms / config.heartbeat_ms.max(1)).unwrap_or(u32::MAX);
    core.trim = TrimPolicy {
        keep_entries: config.catchup_entries.min(config.snapshot_count),
        keep_bytes: limits::TRIM_KEEP_BYTES,
        step_entries: 1_000.min(config.snapshot_count.max(1)),
    };
    core.pre_vote = config.pre_vote;
    core.request_bytes_max = config.request_bytes_max;
    core.lost_ms = config.lost_ms;
    core.learners_max = config.learners_max;
    core.strict_reconfig = config.strict_reconfig;
    core.quota_bytes = config.quota_bytes.unwrap_or(0);
    core.auto_compaction = config.auto_compaction;
    core.lease_checkpoint_ms = config.lease_checkpoints.then_some(LEASE_CHECKPOINT_MS);
    let mut boot = BootConfig::new(&config.data_dir, core, founding);
    boot.wal_dir = config.wal_dir.clone();
    boot.store = StoreOptions { cache_bytes: config.cache_bytes };
    boot.checkpoint.buffer_bytes = quorate::types::limits::buffer_bytes(config.cache_bytes);
    Ok(boot)
}

fn nonzero(io: &Io) -> u64 {
    let mut drawn = std::iter::repeat_with(|| io.entropy.u64());
    drawn.find(|number| *number != 0).expect("it never ends")
}
