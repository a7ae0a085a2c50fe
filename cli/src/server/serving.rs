//! Serves the clients of a member that has started, and stops it gracefully. The program and the
//! simulator both run this code, and differ only in their `Process`.

use super::config::Config;
use super::lifecycle_log;
use quorate::api::admission::tokens::AuthOptions;
use quorate::api::connection::server::Server;
use quorate::api::dispatch::Setup;
use quorate::api::dispatch::http_endpoints::HttpOptions;
use quorate::api::monitoring::traces::Tracer;
use quorate::api::routing::naming::Naming;
use quorate::api::rpc_table::Counters;
use quorate::kv::types::command::AlarmKind;
use quorate::member::{NodeHandle, Running, start};
use quorate::migration::Dialer;
use quorate_engine::io::{Io, TaskKind, biased_select};
use quorate_engine::runtime::shared::ExitReason;
use quorate_engine::types::limits::request_timeout_ms;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Interval between checks of whether the member is ready. It limits no wait.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What serving needs from the operating system, apart from `Io`.
pub trait Process {
    /// Returns what connects to the sources of keyspaces that follow another cluster.
    fn source_dialer(&self) -> Option<Arc<dyn Dialer>>;

    /// Starts one client thread per shard, and serves the client ports. It is called at most once.
    fn serve(
        &mut self,
        node: &NodeHandle,
        shards: &Arc<[Arc<Counters>]>,
        setup: &dyn Fn(Arc<Counters>) -> Setup,
    ) -> std::io::Result<Server>;

    /// Adapts the member's buffers to changes of the memory limit. Never returns.
    fn follow_memory_limit(&self, _: &NodeHandle, _: &[Arc<Counters>]) -> impl Future<Output = ()> {
        pending()
    }

    /// Reports to the supervisor that the member is ready.
    fn report_ready(&self) -> impl Future<Output = ()> {
        ready(())
    }

    /// Keeps reporting to the supervisor that the member is alive. Never returns.
    fn report_alive(&self, _: &NodeHandle, _: &Io) -> impl Future<Output = ()> {
        pending()
    }

    fn report_stopping(&self) {}
}

/// Serves clients until `stop` resolves or the member stops by itself, and then shuts the member down.
/// Returns why it has stopped, or why it could not serve.
pub async fn serve_and_close(
    config: &Config,
    options: AuthOptions,
    running: &Running,
    io: &Io,
    process: impl Process,
    stop: impl Future<Output = ()>,
) -> Result<ExitReason, String> {
    running.handle.configure_site(config.leader_priority, config.learner_serves_clients);
    let served = serve_clients(config, options, running, io, process, stop).await;

    // Shut down gracefully, even if serving failed.
    let ended = start::close(running, &*io.clock).await;
    served.map(|()| ended)
}

async fn serve_clients(
    config: &Config,
    options: AuthOptions,
    running: &Running,
    io: &Io,
    mut process: impl Process,
    stop: impl Future<Output = ()>,
) -> Result<(), String> {
    let handle = &running.handle;
    let mut scrub = quorate_engine::repair::ScrubConfig::default();
    scrub.interval_ms = config.scrub_interval_ms;
    scrub.bytes_per_second = config.scrub_bytes_per_second;
    handle.configure_scrub(scrub);

    let mut stop = std::pin::pin!(stop);
    if config.initial_corrupt_check {
        biased_select! {
            () = &mut stop => return Ok(()),
            checked = check_for_corruption(config, handle, io) => checked?,
        }
    }

    if let Some(dialer) = process.source_dialer() {
        quorate::migration::start(handle, dialer);
    }

    let shards = Counters::shards(config.client_threads);
    if config.metrics_extensive {
        shards.iter().for_each(|shard| shard.time());
    }

    let has_keyspace_ports = !config.listen_keyspace_urls.is_empty();
    let naming = Arc::new(Naming::new(config.keyspace_domain.clone(), has_keyspace_ports));
    let mut server = {
        let setup = thread_setup(config, options, naming.clone(), &shards, io)?;
        let started = process.serve(handle, &shards, &setup);
        started.map_err(|error| format!("cannot serve clients: {error}"))?
    };

    let process = &process;
    let ready = async {
        while !is_ready(handle) {
            io.clock.sleep_until(io.clock.now() + READY_POLL_INTERVAL).await;
        }
        log_ready(config, &server);
        process.report_ready().await;

        let defragmented = defragment_at_start(handle.clone(), config.defrag_threshold_bytes);
        io.tasks.spawn("defragment", TaskKind::Shared, Box::pin(defragmented));
        process.report_alive(handle, io).await;
    };
    let domains = async {
        naming.exchange_domains(handle).await;
        pending().await
    };
    biased_select! {
        () = &mut stop => {},
        () = handle.stopping() => {},
        () = domains => {},
        () = ready => {},
        () = process.follow_memory_limit(handle, &shards) => {},
    }

    process.report_stopping();
    lifecycle_log::closing(config);
    running.drain_and_stop(server.drain()).await;
    server.stop().await;
    Ok(())
}

/// Returns a function that builds the `Setup` of the client thread with the given counters.
fn thread_setup(
    config: &Config,
    options: AuthOptions,
    naming: Arc<Naming>,
    shards: &Arc<[Arc<Counters>]>,
    io: &Io,
) -> Result<impl Fn(Arc<Counters>) -> Setup, String> {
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
    let clients_need_certificates = config.client_tls.requires_client_certificate();

    Ok(move |counters| Setup {
        http: http.clone(),
        naming: naming.clone(),
        clients_need_certificates,
        traces: traces.clone(),
        ..Setup::new(options.clone(), counters, shards.clone())
    })
}

fn log_ready(config: &Config, server: &Server) {
    for address in server.addresses() {
        tracing::info!(%address, "ready to serve client requests");
    }
    for url in config.listen_client_urls.iter().filter(|url| url.scheme().is_unix()) {
        tracing::info!(address = url.host(), "ready to serve client requests");
    }
}

/// Defragments the store if it has at least `threshold_bytes` of free space. A threshold of 0
/// disables this.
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

    // Ignore the result: the defragmentation logs its own success or failure. It ends without an
    // outcome only if the member is stopping.
    let _ = handle.defragment().await;
}

/// Runs the corruption check at startup. First waits until the member is ready, but no longer than
/// the request timeout. Then waits for one election timeout, during which the leader compares the
/// members' data hashes. Fails if this member has a CORRUPT alarm after that.
async fn check_for_corruption(config: &Config, node: &NodeHandle, io: &Io) -> Result<(), String> {
    let id = node.member_id();
    tracing::info!("local-member-id" = %id, "starting initial corruption check");

    let clock = &io.clock;
    let election = Duration::from_millis(config.election_ms);
    let deadline = clock.now() + Duration::from_millis(request_timeout_ms(config.election_ms));
    while !is_ready(node) && clock.now() < deadline {
        clock.sleep_until(clock.now() + READY_POLL_INTERVAL).await;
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

/// Returns whether the member is ready to serve clients. As in etcd, it must know a leader and have
/// registered itself in the cluster's member list. In addition, its replica must have caught up.
fn is_ready(handle: &NodeHandle) -> bool {
    let is_registered = || {
        let members = handle.members();
        members.iter().any(|member| member.id == handle.member_id() && member.incarnation.is_some())
    };
    handle.has_leader() && handle.is_current() && is_registered()
}
