//! The server's validated configuration, built from the raw flags. Each error is one line that says
//! how to fix the problem.

pub(crate) mod auth_token;
pub(crate) mod discovery;
mod feature_gates;
pub mod file;
pub(crate) mod flag_reader;
pub mod flag_table;
pub mod flags;
pub(crate) mod tls;
pub(crate) mod version;
pub(crate) mod yaml;

use super::log_rotation::Rotation;
use super::logging::{self, Format, LogOptions, Output};
use super::memory_limit::{self, Memory};
use crate::common::go_duration::nanos_or_zero;
use crate::common::go_quote::escape_controls;
use auth_token::TokenOptions;
use discovery::Discovery;
use flag_reader::{FlagReader, parse_url};
use flags::RawFlags;
use quorate::api::monitoring::traces::TraceOptions;
use quorate::api::routing::naming;
use quorate::kv::compactor::Retention;
use quorate::kv::types::keyspace::is_keyspace_name;
use quorate::kv::types::limits::QUOTA_BYTES_DEFAULT;
use quorate::startup::{ClusterOptions, InitialClusterState, InitialMember, Location, Names};
use quorate_engine::tls::TlsOptions;
use quorate_engine::types::limits::{APPLY_THREADS_MAX, LEADER_PRIORITY_MAX};
use quorate_engine::types::url::Url;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// etcd's maximum election timeout. With a longer timeout, a dead leader goes unnoticed for too
/// long.
const ELECTION_MS_MAX: u64 = 50_000;
/// A `--max-request-bytes` above this value causes a warning, as in etcd, because a large request
/// delays all requests behind it.
const REQUEST_BYTES_RECOMMENDED_MAX: usize = 10 << 20;
/// A higher quota causes a warning, because catch-up, backup and restore times grow with the store.
const QUOTA_BYTES_RECOMMENDED_MAX: u64 = 32 << 30;
/// Minimum interval between watch progress notifications, as in etcd. More frequent notifications
/// would not be useful.
const PROGRESS_INTERVAL_MIN_MS: u64 = 100;
/// The maximum length of a gRPC message. A higher `--max-request-bytes` has no further effect.
const REQUEST_BYTES_MAX: usize = u32::MAX as usize;
/// etcd's default value of `--initial-cluster`.
const INITIAL_CLUSTER_DEFAULT: &str = "default=http://localhost:2380";

/// Keepalive settings for idle client connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Interval between pings to an idle client; 0 disables pings.
    pub interval_ms: u64,
    /// Time to wait for the reply to a ping.
    pub timeout_ms: u64,
}

/// The validated configuration of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// `NAME.etcd`, which is etcd's default data directory. Startup considers it as an alternative
    /// to `data_dir`. `None` if `--data-dir` is set.
    pub fallback_data_dir: Option<PathBuf>,
    /// The WAL directory, if it is not inside `data_dir`.
    pub wal_dir: Option<PathBuf>,
    pub listen_peer_urls: Vec<Url>,
    pub listen_client_urls: Vec<Url>,
    /// If not empty, HTTP and JSON requests are served at these URLs instead of
    /// `listen_client_urls`.
    pub listen_client_http_urls: Vec<Url>,
    /// Additional URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The peer URLs to advertise, sorted.
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// The initial members, sorted by name. The list is used only if this member has no data yet,
    /// and must then be validated with `check_bootstrap`.
    pub initial_cluster: Vec<InitialMember>,
    /// How to discover the initial members. If set, `initial_cluster` lists only this member.
    pub discovery: Option<Discovery>,
    pub cluster_token: String,
    pub cluster_state: InitialClusterState,
    pub force_new_cluster: bool,

    pub client_tls: TlsOptions,
    pub peer_tls: TlsOptions,

    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub pre_vote: bool,
    /// Leadership moves to the available voters with the highest priority.
    pub leader_priority: u8,
    pub snapshot_count: u64,
    /// Number of applied Raft entries that are kept so that lagging followers can catch up.
    pub catchup_entries: u64,
    pub learners_max: usize,
    /// Whether a learner serves all requests, instead of only serializable reads.
    pub learner_serves_clients: bool,
    pub lost_ms: u64,
    pub hold_cluster_version: bool,
    pub finalize_upgrade_after_ms: u64,
    pub strict_reconfig: bool,

    /// Storage quota; `None` disables the quota.
    pub quota_bytes: Option<u64>,
    pub cache_bytes: usize,
    pub scrub_interval_ms: u64,
    pub scrub_bytes_per_second: u64,
    pub auto_compaction: Option<Retention>,
    /// The store is defragmented at startup if it has at least this much free space; 0 disables
    /// this.
    pub defrag_threshold_bytes: u64,
    pub unsafe_no_fsync: bool,
    pub memory_lock: bool,
    pub initial_corrupt_check: bool,

    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// Maximum number of concurrent streams on one client connection.
    pub concurrent_streams_max: u32,
    pub keepalive: Keepalive,
    pub reuse_port: bool,
    /// Whether the JSON gateway is enabled.
    pub grpc_gateway: bool,
    pub console: bool,
    /// Origins that may use the API besides the members' own; `*` allows all.
    pub cors: Vec<String>,
    /// Host names accepted in the Host header of HTTP requests that do not use TLS; `*` allows all.
    pub host_whitelist: Vec<String>,
    /// The `--keyspace-domain`. A client that connects to the host `NAME.DOMAIN` uses the keyspace
    /// `NAME`.
    pub keyspace_domain: Option<String>,
    /// Client URLs that each serve a single keyspace, with that keyspace's name.
    pub listen_keyspace_urls: Vec<(String, Url)>,
    pub auth_token: TokenOptions,
    pub auth_token_ttl_ms: u64,
    pub bcrypt_cost: u32,
    pub progress_interval_ms: u64,
    pub lease_checkpoints: bool,
    /// Number of threads that serve clients; at least 1.
    pub client_threads: usize,
    /// Number of threads that apply log entries; with 0, the engine derives it from the cores.
    pub apply_threads: usize,

    pub log: LogOptions,
    /// A warning is logged if applying a request takes longer than this many milliseconds.
    /// `warning_request_ms` is the same kind of threshold for the total time of a unary request.
    pub warning_apply_ms: u64,
    pub warning_request_ms: u64,
    pub metrics_extensive: bool,
    pub traces: Option<TraceOptions>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

fn invalid<T>(text: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError(text.into()))
}

impl Config {
    /// Validates the raw flags. The error has one line per problem.
    pub fn new(raw_flags: &RawFlags, warnings: &mut Vec<String>) -> Result<Config, ConfigError> {
        let mut reader = FlagReader { raw_flags, problems: Vec::new(), warnings: Vec::new() };
        let config = Config::read(&mut reader);
        warnings.append(&mut reader.warnings);

        let lines: Vec<_> = reader.problems.iter().map(|it| escape_controls(it, &[])).collect();
        if lines.is_empty() { Ok(config) } else { invalid(lines.join("\n")) }
    }

    fn read(flags: &mut FlagReader<'_>) -> Config {
        let name = flags.text("name");
        if name.is_empty() || name.contains(['=', ',']) {
            flags.add_error("--name must not be empty and must not contain '=' or ','");
        }

        let listen_peer_urls = flags.listen_urls("listen-peer-urls");
        let listen_client_urls = flags.listen_urls("listen-client-urls");
        let listen_client_http_urls = flags.listen_urls("listen-client-http-urls");
        let listen_metrics_urls = flags.listen_urls("listen-metrics-urls");

        let advertise_peer_urls = flags.advertised_urls("initial-advertise-peer-urls");
        let advertise_client_urls = flags.advertised_urls("advertise-client-urls");
        let given = |name| flags.raw_flags.given(name).is_some();
        if given("listen-client-urls") && !given("advertise-client-urls") {
            flags.add_error(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly: \
                 set it to the URLs at which clients can reach this member",
            );
        }

        let client_tls = tls::client_tls_options(flags);
        let peer_tls = tls::peer_tls_options(flags);
        tls::check_urls(
            flags,
            (&client_tls, &[&listen_client_urls[..], &listen_client_http_urls].concat()),
            &listen_metrics_urls,
            (&peer_tls, &listen_peer_urls),
        );

        let data_dir = flags.path("data-dir");
        let fallback_data_dir = data_dir.is_none().then(|| PathBuf::from(format!("{name}.etcd")));
        let data_dir = data_dir.unwrap_or_else(|| PathBuf::from(format!("{name}.quorate")));

        let discovery = Discovery::read(flags);
        let this_member =
            InitialMember { name: name.clone(), peer_urls: advertise_peer_urls.clone() };
        let has_data = || {
            let mut dirs = std::iter::once(&data_dir).chain(&fallback_data_dir);
            dirs.any(|dir| dir.join("member/snap/db").exists())
        };
        let initial_cluster = initial_cluster(flags, this_member, discovery.is_some(), has_data);

        let (heartbeat_ms, election_ms) = raft_timing(flags);
        let request_bytes_max = request_bytes_max(flags);
        let quota_bytes = quota_bytes(flags);
        let gates = feature_gates::enabled(flags);
        check_unused_flags(flags);

        let validity = flags.raw_flags.value("self-signed-cert-validity");
        let makes_certificate = |tls: &TlsOptions| tls.auto && tls.cert_file.is_none();
        if validity == "0" && (makes_certificate(&client_tls) || makes_certificate(&peer_tls)) {
            flags.add_error(
                "--self-signed-cert-validity=0 is too small: it must be at least 1 year",
            );
        }

        Config {
            data_dir,
            fallback_data_dir,
            name,
            wal_dir: flags.path("wal-dir"),
            listen_peer_urls,
            listen_client_urls,
            listen_client_http_urls,
            listen_metrics_urls,
            advertise_peer_urls,
            advertise_client_urls,
            initial_cluster,
            cluster_token: match &discovery {
                Some(Discovery::Registry { token, .. }) => token.clone(),
                _ => flags.text("initial-cluster-token"),
            },
            discovery,
            cluster_state: flags.choice(
                "initial-cluster-state",
                [("new", InitialClusterState::New), ("existing", InitialClusterState::Existing)],
            ),
            force_new_cluster: flags.switch("force-new-cluster"),
            client_tls,
            peer_tls,
            heartbeat_ms,
            election_ms,
            pre_vote: flags.switch("pre-vote"),
            snapshot_count: flags.number("snapshot-count", 1),
            catchup_entries: flags.number("snapshot-catchup-entries", 0),
            learners_max: flags.number("max-learners", 0),
            lost_ms: flags.duration_ms_at_least("keyspace-lost-after", "1s"),
            hold_cluster_version: flags.switch("hold-cluster-version"),
            finalize_upgrade_after_ms: flags.duration_ms_at_least("finalize-upgrade-after", "1s"),
            strict_reconfig: flags.switch("strict-reconfig-check"),
            quota_bytes,
            cache_bytes: match flags.raw_flags.given("cache-bytes") {
                Some(_) => flags.number("cache-bytes", 1 << 20),
                None => Memory::of_this_process().cache_bytes(),
            },
            scrub_interval_ms: flags.duration_ms("scrub-interval"),
            scrub_bytes_per_second: flags.number("scrub-bytes-per-second", 64 << 10),
            auto_compaction: auto_compaction(flags),
            defrag_threshold_bytes: flags
                .number("bootstrap-defrag-threshold-megabytes", 0u64)
                .saturating_mul(1 << 20),
            unsafe_no_fsync: flags.switch("unsafe-no-fsync"),
            memory_lock: flags.switch("memory-mlock"),
            initial_corrupt_check: gates.contains("InitialCorruptCheck"),
            request_bytes_max,
            txn_ops_max: flags.number("max-txn-ops", 0),
            concurrent_streams_max: flags.number("max-concurrent-streams", 1),
            keepalive: keepalive(flags),
            reuse_port: flags.switch("socket-reuse-port"),
            grpc_gateway: flags.switch("enable-grpc-gateway"),
            console: flags.switch("enable-console"),
            cors: flags.list("cors"),
            host_whitelist: flags.list("host-whitelist"),
            keyspace_domain: keyspace_domain(flags),
            listen_keyspace_urls: keyspace_urls(flags),
            auth_token: {
                let token = TokenOptions::parse(flags.raw_flags.value("auth-token"));
                flags.or_fallback(token, TokenOptions::Simple)
            },
            auth_token_ttl_ms: flags.number("auth-token-ttl", 1u64).saturating_mul(1000),
            progress_interval_ms: progress_interval_ms(flags),
            lease_checkpoints: gates.contains("LeaseCheckpoint"),
            bcrypt_cost: bcrypt_cost(flags),
            client_threads: match flags.number("client-threads", 0) {
                0 => memory_limit::usable_cores(),
                count => count,
            },
            log: log_options(flags),
            warning_apply_ms: flags.duration_ms("warning-apply-duration"),
            warning_request_ms: flags.duration_ms("warning-unary-request-duration"),
            traces: traces(flags),
            metrics_extensive: has_extensive_metrics(flags),
            apply_threads: flags.number_at_most("apply-threads", APPLY_THREADS_MAX),
            leader_priority: flags.number_at_most("leader-priority", LEADER_PRIORITY_MAX.into())
                as u8,
            learner_serves_clients: flags.switch("learner-serves-clients"),
        }
    }

    /// Returns the configured location of the member's files.
    pub fn location(&self) -> Location {
        Location {
            data_dir: self.data_dir.clone(),
            wal_dir: self.wal_dir.clone(),
            fallback_data_dir: self.fallback_data_dir.clone(),
        }
    }

    /// Returns the configured identity of the member and its cluster.
    pub fn cluster(&self) -> ClusterOptions {
        ClusterOptions {
            name: self.name.clone(),
            advertise_peer_urls: self.advertise_peer_urls.clone(),
            initial_cluster: self.initial_cluster.clone(),
            token: self.cluster_token.clone(),
            state: self.cluster_state,
            uses_discovery: self.discovery.is_some(),
        }
    }

    /// Checks that the configuration allows a member without data to bootstrap a cluster.
    pub fn check_bootstrap(&self, names: &Names) -> Result<(), ConfigError> {
        self.cluster().check_bootstrap(names).map_err(ConfigError)
    }
}

fn initial_cluster(
    flags: &mut FlagReader<'_>,
    this_member: InitialMember,
    uses_discovery: bool,
    has_data: impl FnOnce() -> bool,
) -> Vec<InitialMember> {
    let parsed = match flags.raw_flags.given("initial-cluster") {
        None => Ok(vec![this_member]),
        Some("") if uses_discovery => Ok(vec![this_member]),
        Some(INITIAL_CLUSTER_DEFAULT) if this_member.name != "default" => Ok(vec![this_member]),
        Some(text) => parse_cluster(text),
    };

    // Like etcd, treat an invalid `--initial-cluster` as an error only if the member has no data
    // yet. A member with data does not use the flag, so it gets a warning.
    parsed.unwrap_or_else(|error| {
        if has_data() {
            flags.warnings.push(format!(
                "{error} (starting anyway: the member already has data, so --initial-cluster is \
                 not used)"
            ));
        } else {
            flags.add_error(error.0);
        }
        Vec::new()
    })
}

/// Returns the heartbeat interval and the election timeout, in milliseconds.
fn raft_timing(flags: &mut FlagReader<'_>) -> (u64, u64) {
    let heartbeat_ms: u64 = flags.number("heartbeat-interval", 1);
    let election_ms: u64 = flags.number("election-timeout", 1);

    if election_ms < heartbeat_ms.saturating_mul(5) {
        flags.add_error(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        ));
    }
    if election_ms > ELECTION_MS_MAX {
        flags.add_error(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than \
             {ELECTION_MS_MAX}ms"
        ));
    }
    (heartbeat_ms, election_ms)
}

fn request_bytes_max(flags: &mut FlagReader<'_>) -> usize {
    let bytes = flags.number("max-request-bytes", 1).min(REQUEST_BYTES_MAX);
    if bytes > REQUEST_BYTES_RECOMMENDED_MAX {
        flags.warnings.push(format!(
            "--max-request-bytes={bytes} exceeds the recommended maximum of \
             {REQUEST_BYTES_RECOMMENDED_MAX} bytes"
        ));
    }
    bytes
}

/// Returns `None` for a negative value, which disables the quota.
fn quota_bytes(flags: &mut FlagReader<'_>) -> Option<u64> {
    let bytes = match flags.number("quota-backend-bytes", i64::MIN) {
        0 => QUOTA_BYTES_DEFAULT,
        bytes => u64::try_from(bytes).ok()?,
    };
    if bytes > QUOTA_BYTES_RECOMMENDED_MAX {
        flags.warnings.push(format!(
            "--quota-backend-bytes exceeds the recommended maximum of \
             {QUOTA_BYTES_RECOMMENDED_MAX} bytes"
        ));
    }
    Some(bytes)
}

/// Reports malformed values of flags that Quorate does not use, as etcd would.
fn check_unused_flags(flags: &mut FlagReader<'_>) {
    // Quorate needs no periodic corruption checks, because it compares replicas continuously.
    flags.duration_ms("corrupt-check-time");
    flags.duration_ms_at_least("compact-hash-check-time", "1ns");

    flags.duration_ms("grpc-keepalive-min-time");
    flags.switch("socket-reuse-address");
}

fn keepalive(flags: &mut FlagReader<'_>) -> Keepalive {
    let interval_ms = flags.duration_ms("grpc-keepalive-interval");
    let timeout_ms = flags.duration_ms("grpc-keepalive-timeout");

    // An interval or a timeout of 0 disables pings.
    Keepalive { interval_ms: if timeout_ms == 0 { 0 } else { interval_ms }, timeout_ms }
}

fn keyspace_domain(flags: &mut FlagReader<'_>) -> Option<String> {
    let text = flags.raw_flags.value("keyspace-domain");
    if text.is_empty() {
        return None;
    }

    let domain = naming::domain(text).map_err(|error| format!("--keyspace-domain: {error}"));
    flags.or_fallback(domain.map(Some), None)
}

fn keyspace_urls(flags: &mut FlagReader<'_>) -> Vec<(String, Url)> {
    let parse = |text: &String| {
        let (name, url) = text.split_once('=').ok_or("expected NAME=URL")?;
        if !is_keyspace_name(name) {
            return Err(format!("{name:?} is not a valid keyspace name"));
        }
        Ok((name.to_string(), Url::parse(url)?))
    };

    let urls: Result<_, String> = flags.list("listen-keyspace-urls").iter().map(parse).collect();
    let urls = urls.map_err(|error| format!("--listen-keyspace-urls: {error}"));
    flags.or_fallback(urls, Vec::new())
}

fn progress_interval_ms(flags: &mut FlagReader<'_>) -> u64 {
    let ms = flags.duration_ms("watch-progress-notify-interval");
    if ms < PROGRESS_INTERVAL_MIN_MS {
        flags.warnings.push(format!(
            "--watch-progress-notify-interval={ms}ms is below the minimum, so \
             {PROGRESS_INTERVAL_MIN_MS}ms is used instead"
        ));
    }
    ms.max(PROGRESS_INTERVAL_MIN_MS)
}

fn bcrypt_cost(flags: &mut FlagReader<'_>) -> u32 {
    match flags.number("bcrypt-cost", i128::MIN) {
        cost @ 4..=31 => cost as u32,
        cost => {
            let warning =
                format!("--bcrypt-cost={cost} is outside the range 4 to 31; using 10 instead");
            flags.warnings.push(warning);
            10
        }
    }
}

fn has_extensive_metrics(flags: &mut FlagReader<'_>) -> bool {
    let text = flags.raw_flags.value("metrics");
    if !matches!(text, "basic" | "extensive") {
        flags.warnings.push(format!(
            "--metrics={text} is invalid (expected basic or extensive); using basic instead"
        ));
    }
    text == "extensive"
}

fn log_options(flags: &mut FlagReader<'_>) -> LogOptions {
    let text = flags.raw_flags.value("log-level");
    let level = logging::level(text).unwrap_or_else(|| {
        flags.add_error(format!(
            "--log-level={text} is invalid: expected debug, info, warn, error, panic or fatal"
        ));
        tracing::level_filters::LevelFilter::INFO
    });

    let format = match flags.raw_flags.value("log-format") {
        "" => Format::Json,
        _ => flags.choice("log-format", [("json", Format::Json), ("console", Format::Console)]),
    };

    let logger = flags.raw_flags.value("logger");
    if logger != "zap" {
        flags.add_error(format!("--logger={logger} is not supported: expected zap"));
    }

    let mut outputs = Vec::new();
    for name in flags.list("log-outputs") {
        let output = match name.as_str() {
            "default" | "stderr" => Output::Stderr,
            "stdout" => Output::Stdout,
            "systemd/journal" => Output::Journal,
            path => Output::File(PathBuf::from(path.strip_prefix("file://").unwrap_or(path))),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }

    let rotation = log_rotation(flags, &outputs);
    LogOptions { level, format, outputs, rotation }
}

fn log_rotation(flags: &mut FlagReader<'_>, outputs: &[Output]) -> Option<Rotation> {
    if !flags.switch("enable-log-rotation") {
        return None;
    }

    let files = outputs.iter().filter(|output| matches!(output, Output::File(_))).count();
    if files != 1 {
        flags.add_error(
            "--log-outputs requires a single file path when --enable-log-rotation is set",
        );
    }

    match Rotation::parse(flags.raw_flags.value("log-rotation-config-json")) {
        Ok((rotation, ignored)) => {
            if !ignored.is_empty() {
                let ignored = ignored.join(", ");
                let warning =
                    format!("--log-rotation-config-json: {ignored}: no effect in quorate");
                flags.warnings.push(warning);
            }
            Some(rotation)
        }
        Err(why) => {
            flags.add_error(format!("--log-rotation-config-json: {why}"));
            None
        }
    }
}

fn traces(flags: &mut FlagReader<'_>) -> Option<TraceOptions> {
    let rate = flags.number("distributed-tracing-sampling-rate", i64::MIN);
    if !flags.switch("enable-distributed-tracing") {
        return None;
    }

    let per_million = rate.try_into().ok().filter(|rate| *rate <= 1_000_000);
    let why =
        format!("--distributed-tracing-sampling-rate={rate} is outside the range 0 to 1000000");
    let per_million = flags.or_fallback(per_million.ok_or(why), 0);

    Some(TraceOptions {
        address: flags.text("distributed-tracing-address"),
        service_name: flags.text("distributed-tracing-service-name"),
        instance_id: flags.text("distributed-tracing-instance-id"),
        per_million,
    })
}

/// Parses the `--auto-compaction-*` flags. In periodic mode a bare number means hours, as in etcd.
fn auto_compaction(flags: &mut FlagReader<'_>) -> Option<Retention> {
    let text = flags.raw_flags.value("auto-compaction-retention");
    match flags.raw_flags.value("auto-compaction-mode") {
        "periodic" | "revision" | "" if text.is_empty() => None,
        "periodic" | "" => {
            let ms = match text.parse::<u64>() {
                Ok(hours) => hours.saturating_mul(3_600_000),
                Err(_) => flags.duration_ms("auto-compaction-retention"),
            };
            (ms > 0).then_some(Retention::Time { ms })
        }
        "revision" => {
            // The value should be a decimal number of revisions. etcd also accepts a duration, and
            // counts each nanosecond as one revision. Do the same, but warn.
            let count = text.parse::<u64>().ok().or_else(|| {
                let count = nanos_or_zero(text)?;
                flags.warnings.push(format!(
                    "--auto-compaction-retention={text} is a duration, but \
                     --auto-compaction-mode=revision expects a number of revisions. As in etcd, \
                     each nanosecond counts as one revision, so {count} revisions are kept. \
                     To keep history for a duration, set --auto-compaction-mode=periodic"
                ));
                Some(count)
            });

            let count = count.and_then(|count| count.try_into().ok());
            let why = format!("--auto-compaction-retention={text} is not a number of revisions");
            let count = flags.or_fallback(count.ok_or(why), 0);
            (count > 0).then_some(Retention::Revisions(count))
        }
        other => {
            flags.add_error(format!(
                "--auto-compaction-mode={other} is invalid: expected periodic or revision"
            ));
            None
        }
    }
}

/// Parses `name=url,name=url`. A name that is repeated gets several URLs.
pub(crate) fn parse_cluster(text: &str) -> Result<Vec<InitialMember>, ConfigError> {
    let mut members: BTreeMap<&str, Vec<Url>> = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return invalid(format!("--initial-cluster: \"{part}\" is not name=URL"));
        };
        let url = parse_url(url).map_err(|why| ConfigError(format!("--initial-cluster: {why}")))?;

        if let Some((other, _)) = members.iter().find(|(_, urls)| urls.contains(&url)) {
            return invalid(format!(
                "--initial-cluster: {url} is given for both {other} and {name}: each member needs \
                 its own URL"
            ));
        }
        members.entry(name).or_default().push(url);
    }
    if members.is_empty() {
        return invalid("--initial-cluster is empty: list every initial member as name=URL");
    }

    let member = |(name, mut peer_urls): (&str, Vec<Url>)| {
        peer_urls.sort();
        InitialMember { name: name.to_string(), peer_urls }
    };
    Ok(members.into_iter().map(member).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::flags;
    use super::*;
    use quorate::startup::joined;
    use std::ffi::OsString;

    pub fn config(args: &[&str]) -> Result<Config, ConfigError> {
        let raw_flags = flags::parse(args.iter().map(OsString::from), []).expect("flags parse");
        Config::new(&raw_flags, &mut Vec::new())
    }

    fn boot(args: &[&str]) -> Result<(), ConfigError> {
        config(args)?.check_bootstrap(&Names::default())
    }

    #[test]
    fn the_defaults_are_etcds() {
        let c = config(&[]).expect("valid");
        assert_eq!((c.name.as_str(), c.data_dir.to_str()), ("default", Some("default.quorate")));
        assert_eq!(joined(&c.listen_client_urls), "http://localhost:2379");
        assert_eq!(joined(&c.listen_peer_urls), "http://localhost:2380");
        assert_eq!(joined(&c.advertise_client_urls), "http://localhost:2379");
        assert_eq!(joined(&c.advertise_peer_urls), "http://localhost:2380");
        assert_eq!((c.heartbeat_ms, c.election_ms, c.snapshot_count), (100, 1000, 10_000));
        assert_eq!((c.request_bytes_max, c.txn_ops_max), (1_572_864, 128));
        assert_eq!((c.learners_max, c.strict_reconfig), (1, true));
        assert_eq!(
            (c.quota_bytes, c.cache_bytes),
            (Some(2 << 30), Memory::of_this_process().cache_bytes())
        );
        assert_eq!(c.cluster_token, "etcd-cluster");
        assert_eq!(c.cluster_state, InitialClusterState::New);
        c.check_bootstrap(&Names::default()).expect("a member of its own cluster");
    }

    #[test]
    fn the_data_directory_is_named_after_the_member() {
        assert_eq!(config(&["--name=a"]).expect("valid").data_dir, PathBuf::from("a.quorate"));
        assert_eq!(config(&["--data-dir=/d"]).expect("valid").data_dir, PathBuf::from("/d"));
    }

    #[test]
    fn zero_and_empty_mean_what_they_mean_in_etcd() {
        let defaults = config(&[]).expect("valid");
        for arg in [
            "--snapshot-count=0",
            "--snapshot-catchup-entries=0",
            "--auth-token-ttl=0",
            "--max-concurrent-streams=0",
            "--watch-progress-notify-interval=0",
            "--watch-progress-notify-interval=-1s",
            "--warning-unary-request-duration=0s",
            "--auto-compaction-mode=",
            "--auto-compaction-retention=",
            "--advertise-client-urls=",
            "--initial-advertise-peer-urls=HTTP://localhost:2380",
            "--log-level=",
            "--log-level=INFO",
            "--log-format=",
            "--metrics=",
            "--heartbeat-interval=0x64",
            "--election-timeout=1_000",
        ] {
            assert_eq!(config(&[arg]).as_ref(), Ok(&defaults), "{arg}");
        }
        let with = |arg| config(&[arg]).expect(arg);
        assert_eq!(with("--watch-progress-notify-interval=10ms").progress_interval_ms, 100);
        assert_eq!(with("--grpc-keepalive-timeout=0").keepalive.interval_ms, 0);
    }

    #[test]
    fn the_apply_threads_and_the_role_of_the_member_are_read() {
        let read = |args: &[&str]| {
            config(args).map(|c| (c.apply_threads, c.leader_priority, c.learner_serves_clients))
        };
        let default_priority = quorate_engine::types::limits::LEADER_PRIORITY_DEFAULT;
        assert_eq!(read(&[]), Ok((0, default_priority, false)));

        let args = ["--apply-threads=64", "--leader-priority=100", "--learner-serves-clients"];
        assert_eq!(read(&args), Ok((64, 100, true)));

        for (arg, part) in [
            ("--apply-threads=65", "must be at most 64"),
            ("--leader-priority=256", "must be at most 100"),
            ("--leader-priority=-1", "must be at least 0"),
        ] {
            let error = read(&[arg]).expect_err(arg).to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn quotas() {
        let quota = |v: &str| config(&["--quota-backend-bytes", v]).expect("valid").quota_bytes;
        assert_eq!((quota("-1"), quota("0"), quota("5")), (None, Some(2 << 30), Some(5)));
    }

    #[test]
    fn an_initial_cluster_may_repeat_names() {
        let c = config(&["--initial-cluster=b=http://2:1,a=http://1:2,a=http://1:1"]);
        let c = c.expect("valid").initial_cluster;
        let shown: Vec<_> = c.iter().map(|m| (m.name.as_str(), joined(&m.peer_urls))).collect();
        assert_eq!(shown, [("a", "http://1:1,http://1:2".into()), ("b", "http://2:1".into())]);
    }

    #[test]
    fn each_error_says_what_to_do() {
        let two = "--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
        for (args, part) in [
            (&["--listen-metrics-urls=localhost:1"][..], "URL scheme must be http, https, unix"),
            (&["--listen-peer-urls=http://example.com:1"], "expected IP in URL for binding"),
            (&["--listen-peer-urls=https://10.0.0.1:1"], "TLS key/cert (--peer-cert-file"),
            (&["--listen-metrics-urls=https://10.0.0.1:1"], "provided for metrics secure url"),
            (&["--cert-file=a"], "--cert-file and --key-file must both be given"),
            (&["--auto-compaction-mode=daily"], "expected periodic or revision"),
            (&["--auto-compaction-retention=1d"], "is not a duration"),
            (&["--feature-gates=Nope=true"], "unrecognized feature gate: Nope"),
            (&["--listen-client-urls=http://127.0.0.1:1"], "--advertise-client-urls is required"),
            (&["--initial-advertise-peer-urls=http://:1"], "has no host"),
            (&["--election-timeout=499"], "at least as 5 times"),
            (&["--election-timeout=50001"], "is too long"),
            (&["--heartbeat-interval=0"], "must be at least 1"),
            (&["--max-txn-ops=x"], "--max-txn-ops=x is not an integer"),
            (&["--initial-cluster-state=old"], "expected new or existing"),
            (&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "is greater than max"),
            (&["--max-learners=-1"], "is not an integer in the allowed range"),
            (&["--strict-reconfig-check=maybe"], "expected true or false"),
            (&["--log-level=loud"], "--log-level=loud is invalid"),
            (&["--name=a=b"], "--name must not"),
            (&["--initial-cluster=http://1:1"], "is not name=URL"),
            (&["--initial-cluster="], "--initial-cluster is empty"),
            (&["--initial-cluster=a=http://1:1,b=http://1:1"], "each member needs its own"),
            (&[two], "has no member named \"default\": add default=http://localhost:2380"),
            (&[two, "--name=a"], "the URLs must match"),
        ] {
            let error = boot(args).expect_err(part).to_string();
            assert!(error.contains(part), "{args:?}: {error}");
        }
    }

    #[test]
    fn localhost_and_its_address_are_the_same() {
        boot(&["--initial-cluster=default=http://127.0.0.1:2380"]).expect("the same URL");
    }

    #[test]
    fn advertising_a_wildcard_address_causes_a_warning() {
        let args = [
            "--listen-client-urls=http://0.0.0.0:2379",
            "--advertise-client-urls=http://0.0.0.0:2379",
        ];
        let raw_flags = flags::parse(args.iter().map(OsString::from), []).expect("flags parse");
        let mut warnings = Vec::new();
        Config::new(&raw_flags, &mut warnings).expect("valid");
        assert!(
            warnings[0].contains("other machines cannot connect to http://0.0.0.0:2379"),
            "{warnings:?}"
        );
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let args = ["--heartbeat-interval=x", "--log-format=\n", "--listen-peer-urls=a,ftp://b:1"];
        let error = config(&args).expect_err("four errors").to_string();
        assert_eq!(error.lines().count(), 4, "{error}");
    }

    #[test]
    fn logs_go_where_they_are_sent() {
        let log = |args: &[&str]| config(args).map(|config| config.log);
        let options = log(&[]).expect("valid");
        assert_eq!((options.outputs, options.rotation), (vec![Output::Stderr], None));
        let args =
            ["--log-outputs=stdout,/a,stdout", "--enable-log-rotation", "--log-format=console"];
        let options = log(&args).expect("valid");
        assert_eq!(options.outputs, [Output::Stdout, Output::File("/a".into())]);
        assert_eq!((options.rotation.is_some(), options.format), (true, Format::Console));
        for invalid in
            [&["--enable-log-rotation"][..], &["--logger=capnslog"], &["--log-format=xml"]]
        {
            log(invalid).expect_err("wrong");
        }
    }

    #[test]
    fn history_is_kept_by_time_or_by_count() {
        let kept = |mode: &str, length: &str| {
            let mode = format!("--auto-compaction-mode={mode}");
            let length = format!("--auto-compaction-retention={length}");
            config(&[&mode, &length]).expect("valid").auto_compaction
        };
        assert_eq!(kept("periodic", "72h"), Some(Retention::Time { ms: 72 * 3_600_000 }));
        assert_eq!(kept("periodic", "72"), Some(Retention::Time { ms: 72 * 3_600_000 }));
        assert_eq!(kept("periodic", "0"), None);
        assert_eq!(kept("revision", "1000"), Some(Retention::Revisions(1000)));
        assert_eq!(kept("revision", "0"), None);
    }

    #[test]
    fn gates_are_known_by_their_older_switches_too() {
        for args in [
            &["--experimental-enable-lease-checkpoint"][..],
            &["--feature-gates=LeaseCheckpoint=true"],
        ] {
            let c = config(args).expect("valid");
            assert_eq!((c.lease_checkpoints, c.initial_corrupt_check), (true, false));
        }
        let c = config(&["--feature-gates=InitialCorruptCheck=true,AllAlpha=false"]);
        assert!(c.expect("valid").initial_corrupt_check);
    }

    #[test]
    fn gates_that_are_always_on_cause_a_warning() {
        let args = ["--feature-gates=CompactHashCheck=false,LeaseCheckpointPersist=true"];
        let raw_flags = flags::parse(args.iter().map(OsString::from), []).expect("flags parse");
        let mut warnings = Vec::new();
        Config::new(&raw_flags, &mut warnings).expect("valid");
        let warnings = warnings.join("; ");
        assert_eq!(warnings.matches("(this feature is always on)").count(), 2, "{warnings}");
    }
}
