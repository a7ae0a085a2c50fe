//! A member's settings, their validation, and their translation for `boot`.

use super::{Connections, StartError};
use crate::Context;
use crate::boot::{BootConfig, Bootstrap};
use crate::core::config::CoreConfig;
use crate::io::descriptors;
use crate::managed::{MachineType, Managed, Settings};
use crate::multiraft::CatchUp;
use crate::tls::TlsContext;
use crate::types::{Url, limits};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const CLUSTER_NAME_BYTES_MAX: usize = 255;
/// The upper bound for `Config::command_bytes_max`. A command of this size fits easily in a peer
/// frame.
const COMMAND_BYTES_MAX: usize = 16 << 20;
const CACHE_BYTES_MIN: usize = 1 << 20;
/// Minimum number of heartbeat intervals in the election timeout, so that one late heartbeat does
/// not cause an election.
const ELECTION_HEARTBEATS_MIN: u32 = 5;
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// How long a peer must have been connected, in election timeouts, before the checks on membership
/// changes count it as healthy.
const HEALTHY_ELECTIONS: u64 = 5;

/// SQLite needs five for two connections. The rest is for sockets, snapshots and the engine's files.
const DESCRIPTORS_PER_STORE: usize = 10;

/// The settings of one member. Create them with [`Config::new`], then change any field.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The cluster's name, which keeps the members and data directories of different clusters apart.
    /// It cannot be changed later.
    pub cluster_name: String,
    /// The directory for this member's WAL and store. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The URL at which other members reach this one: `http://host:port`, or `https://host:port`
    /// with [`tls`](Self::tls). A member that will never have peers may use port 0.
    pub url: String,
    /// The URLs of the initial members. A joining member may list any running members instead.
    pub peers: Vec<String>,
    /// The `host:port` on which to listen for peers, such as `0.0.0.0:7100`. Default: that of `url`.
    pub listen: Option<String>,
    /// Addresses at which the application serves its clients. The engine only publishes them, in
    /// [`Member::client_urls`](crate::Member::client_urls). Default: none.
    pub client_urls: Vec<String>,
    /// Mutual TLS between the members. Default: none, so traffic is neither encrypted nor
    /// authenticated.
    pub tls: Option<PeerTls>,
    /// The application's own connections between the members. The engine then opens no socket, so `listen`
    /// and `tls` must not be set. Default: none.
    pub connections: Option<Connections>,
    /// The interval between a leader's heartbeats. Default: 100 ms.
    pub heartbeat_interval: Duration,
    /// How long a follower waits for a leader before it campaigns: at least five heartbeat
    /// intervals, and at most 50 s. A request times out after 5 s plus twice this. Default: 1 s.
    pub election_timeout: Duration,
    /// The maximum size of an encoded command, up to 16 MiB. Default: 1.5 MiB.
    pub command_bytes_max: usize,
    /// The memory for caching B+tree pages, shared by all groups; at least 1 MiB. Default: 256 MiB.
    pub cache_bytes: usize,
    /// The store size in bytes at which this member starts refusing commands with
    /// [`Error::NoSpace`](crate::Error::NoSpace). Commands for which
    /// [`frees_space`](crate::StateMachine::frees_space) returns true are still accepted. Default: no quota.
    pub quota_bytes: Option<u64>,
    /// The time between two calls of [`StoreMachine::sync`](crate::StoreMachine::sync) while commands
    /// arrive; at least 10 ms. A snapshot or a long log causes earlier calls. Default: 1 s.
    pub sync_interval: Duration,
    /// How long applied commands stay in the log for [`Group::commands_after`](crate::Group::commands_after).
    /// Default: 10 minutes.
    pub log_retention: Duration,
    /// How many bytes of each group's log `log_retention` may keep. Default: 1 MiB.
    pub log_retention_bytes: u64,
    /// How many bytes of checkpointed entries all logs together may keep, for members that lag and for
    /// `log_retention`. The latter gets at most half, or `log_retention_bytes` if that is more. Default: 1 GiB.
    pub log_budget_bytes: u64,
    /// The idle time after which a named group's state is evicted from memory. Default: 5 s.
    pub evict_after: Duration,
    /// How long a member may be unreachable before its replicas are recreated on other members.
    /// This applies to groups from [`Node::create_placed_group`](crate::Node::create_placed_group).
    /// Default: 5 minutes.
    pub replace_after: Duration,
    /// Whether to raise the cluster version automatically once all members have supported a newer
    /// version for 24 hours. [`Node::finalize_upgrade`](crate::Node::finalize_upgrade) raises it
    /// manually. If false, a new cluster starts at the previous release's version. Default: true.
    pub auto_finalize_upgrade: bool,
    /// The maximum number of learners. The leader's setting applies. Default: 8.
    pub learners_max: usize,
    /// How much this member should lead, from 0 to 100. Leadership moves to the available voters with
    /// the highest priority. With 0, the member is a tiebreaker, which hands it on at once. Default: 50.
    pub leader_priority: u8,
    /// The number of threads that apply commands, up to 64. Each group uses one at a time. Default: 0,
    /// which means a quarter of the cores, but 2 to 8. For a [`StoreMachine`](crate::StoreMachine) it means
    /// 8, and up to three quarters of them sync stores at once.
    pub apply_threads: usize,
    /// How many named groups of a [`StoreMachine`](crate::StoreMachine) may have their store open. Beyond
    /// that, the stores that have been idle for longest are closed. Default: 0, which means a tenth of the
    /// process's limit on file descriptors.
    pub open_stores_max: usize,
    /// Values for the state machines, such as handles and settings, which they get in
    /// [`OpenContext::values`](crate::OpenContext::values). Default: none.
    pub context: Context,
}

/// The PEM files for mutual TLS between members. Changed files are used for new connections.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// This member's certificate chain, leaf first. The certificate must allow server and client
    /// authentication, and be valid for the host in [`Config::url`] and for the address from which
    /// the member connects.
    pub cert_file: PathBuf,
    /// The private key for `cert_file`.
    pub key_file: PathBuf,
    /// The certificate authorities that sign the members' certificates. Use a CA that signs nothing
    /// else.
    pub ca_file: PathBuf,
}

/// The parsed URLs of a valid `Config`.
pub(super) struct Urls {
    pub own: Url,
    pub peers: Vec<Url>,
    /// The address to listen on, in the form that `io::Net` expects.
    pub listen: String,
}

impl Urls {
    /// Returns the peers other than this member.
    pub fn others(&self) -> impl Iterator<Item = &Url> {
        self.peers.iter().filter(|url| **url != self.own)
    }
}

impl Config {
    /// Creates the settings of the member at `url`, with defaults for everything else.
    ///
    /// `peers` lists the URLs of the cluster's initial members, and can stay the same on every
    /// member for the life of the cluster:
    ///
    /// - If `data_dir` holds a member, that member restarts with its stored identity and membership.
    /// - Otherwise, if the cluster has added a member at `url` (see
    ///   [`Node::add_learner`](crate::Node::add_learner)), this process joins as that member.
    /// - Otherwise, if `peers` contains `url`, an initial member is bootstrapped. All initial members
    ///   must have the same `cluster_name` and the same `peers`, in any order.
    pub fn new(
        cluster_name: impl Into<String>,
        data_dir: impl Into<PathBuf>,
        url: impl Into<String>,
        peers: impl IntoIterator<Item: Into<String>>,
    ) -> Config {
        Config {
            cluster_name: cluster_name.into(),
            data_dir: data_dir.into(),
            url: url.into(),
            peers: peers.into_iter().map(Into::into).collect(),
            listen: None,
            client_urls: Vec::new(),
            tls: None,
            connections: None,
            sync_interval: Duration::from_secs(1),
            open_stores_max: 0,
            log_retention: Duration::from_secs(600),
            log_retention_bytes: 1 << 20,
            log_budget_bytes: limits::LOG_BUDGET_BYTES,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            command_bytes_max: limits::REQUEST_BYTES_DEFAULT,
            cache_bytes: limits::CACHE_BYTES_DEFAULT,
            quota_bytes: None,
            evict_after: Duration::from_secs(5),
            replace_after: Duration::from_secs(300),
            auto_finalize_upgrade: true,
            learners_max: 8,
            leader_priority: limits::LEADER_PRIORITY_DEFAULT,
            apply_threads: 0,
            context: Context::default(),
        }
    }

    /// Checks every setting, and returns the parsed URLs.
    pub(super) fn validate(&self) -> Result<Urls, StartError> {
        self.check().map_err(StartError::Config)
    }

    /// Like `validate`, but the error is only the broken rule.
    pub(super) fn check(&self) -> Result<Urls, String> {
        self.check_values().and_then(|()| self.parse_urls())
    }

    fn check_values(&self) -> Result<(), String> {
        let name = &self.cluster_name;
        let heartbeat = self.heartbeat_interval;
        let election_min = heartbeat.saturating_mul(ELECTION_HEARTBEATS_MIN);
        let rules = [
            (
                (1..=CLUSTER_NAME_BYTES_MAX).contains(&name.len())
                    && !name.contains(char::is_control),
                "cluster_name must have 1 to 255 bytes and no control characters",
            ),
            (!self.data_dir.as_os_str().is_empty(), "data_dir is empty"),
            (heartbeat.as_millis() > 0, "heartbeat_interval must be at least 1 ms"),
            (
                (election_min..=ELECTION_TIMEOUT_MAX).contains(&self.election_timeout),
                "election_timeout must be at least five times as long as heartbeat_interval, and \
                 at most 50 s",
            ),
            (
                (1..=COMMAND_BYTES_MAX).contains(&self.command_bytes_max),
                "command_bytes_max must be between 1 byte and 16 MiB",
            ),
            (self.cache_bytes >= CACHE_BYTES_MIN, "cache_bytes must be at least 1 MiB"),
            (self.quota_bytes != Some(0), "quota_bytes must not be 0; use None for no quota"),
            (
                self.connections.is_none() || self.tls.is_none() && self.listen.is_none(),
                "connections cannot be combined with tls or listen",
            ),
            (self.sync_interval.as_millis() >= 10, "sync_interval must be at least 10 ms"),
            (self.evict_after.as_millis() > 0, "evict_after must be at least 1 ms"),
            (
                self.replace_after >= self.election_timeout,
                "replace_after must be at least election_timeout",
            ),
            (self.apply_threads <= limits::APPLY_THREADS_MAX, "apply_threads must be at most 64"),
            (
                self.leader_priority <= limits::LEADER_PRIORITY_MAX,
                "leader_priority must be at most 100",
            ),
        ];

        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(rule.to_string()))
    }

    fn parse_urls(&self) -> Result<Urls, String> {
        let parse = |text: &String| {
            if !text.starts_with("http://") && !text.starts_with("https://") {
                return Err(format!("{text} must be an http or https URL"));
            }
            let url = Url::parse(text)?;
            match (url.scheme().is_secure(), self.tls.is_some()) {
                (true, false) => Err(format!(
                    "{url} is an https URL, but tls is not set in this member's configuration; \
                         set the `tls` field or use an http URL"
                )),
                (false, true) => {
                    Err(format!("the `tls` setting is present, so {url} must be an https URL"))
                }
                _ => Ok(url),
            }
        };

        let own = parse(&self.url)?;
        let mut peers = self.peers.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        peers.sort();
        if peers.is_empty() {
            return Err(
                "the list of peers is empty; for a single-member cluster, put this member's own \
                 URL in the `peers` setting"
                    .into(),
            );
        }
        if let Some(pair) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("peers lists {} twice", pair[0]));
        }
        if peers.iter().any(|peer| *peer != own) {
            peers.iter().chain([&own]).try_for_each(check_reachable)?;
        }

        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let listen = match &self.listen {
            None => own.address(),
            Some(address) => Url::parse(&format!("{scheme}://{address}"))
                .map_err(|_| {
                    format!("the `listen` setting must have the form host:port, but is {address:?}")
                })?
                .address(),
        };
        Ok(Urls { own, peers, listen })
    }

    /// Refuses TLS settings, which this build cannot honour.
    #[cfg(not(feature = "tls"))]
    pub(super) fn tls_context(&self) -> Result<Option<Arc<TlsContext>>, StartError> {
        let reason = "the `tls` setting needs the feature `tls` of quorate-engine";
        if self.tls.is_some() { Err(StartError::Config(reason.into())) } else { Ok(None) }
    }

    /// Loads the TLS files, if there are any.
    #[cfg(feature = "tls")]
    pub(super) fn tls_context(&self) -> Result<Option<Arc<TlsContext>>, StartError> {
        use crate::tls::{Port, TlsOptions};
        let Some(tls) = self.tls.clone() else { return Ok(None) };
        let options = TlsOptions {
            cert_file: Some(tls.cert_file),
            key_file: Some(tls.key_file),
            trusted_ca_file: Some(tls.ca_file),
            client_cert_auth: true,
            ..TlsOptions::default()
        };
        let context = TlsContext::open(&options, Port::Peers);
        context.map(Some).map_err(|error| StartError::Config(format!("tls: {error}")))
    }

    pub(super) fn open_stores_max(&self) -> usize {
        match self.open_stores_max {
            0 => (descriptors::limit() / DESCRIPTORS_PER_STORE).max(1),
            count => count,
        }
    }

    /// Builds the configuration for `boot` from these settings and `core`, which already holds the
    /// member's identity.
    pub(super) fn boot_config(
        &self,
        machine_type: &'static MachineType,
        mut core: CoreConfig,
        bootstrap: Bootstrap,
    ) -> BootConfig<Managed> {
        core.name = self.url.trim().to_string();
        core.client_urls = self.client_urls.clone();
        core.tick_ms = ms(self.heartbeat_interval);
        core.election_ticks = (ms(self.election_timeout) / core.tick_ms) as u32;
        core.healthy_ms = HEALTHY_ELECTIONS * core.election_ms();
        core.request_bytes_max = self.command_bytes_max;
        core.quota_bytes = self.quota_bytes.unwrap_or(0);
        core.lost_ms = ms(self.replace_after);
        core.upgrade.hold = !self.auto_finalize_upgrade;
        core.learners_max = self.learners_max;
        core.trim.budget_bytes = self.log_budget_bytes;
        if machine_type.restore.is_some() {
            core.trim.catch_up = CatchUp::WithinBudget;
        }

        let mut boot = BootConfig::<Managed>::new(&self.data_dir, core, bootstrap);
        boot.extension = Settings::new(machine_type, self.context.clone());
        boot.extension.open_stores_max = self.open_stores_max();
        boot.store.cache_bytes = self.cache_bytes;
        boot.checkpoint.buffer_bytes = limits::buffer_bytes(self.cache_bytes);
        boot.checkpoint.fold_ms = ms(self.evict_after);
        boot
    }
}

/// Caps the duration, because the core adds it to timestamps and `Duration::MAX` would overflow.
pub(super) fn ms(duration: Duration) -> u64 {
    duration.as_millis().min(1 << 42) as u64
}

/// Checks that other members could dial `url`.
pub(super) fn check_reachable(url: &Url) -> Result<(), String> {
    if url.port() == 0 || url.host().is_empty() || url.is_unspecified() {
        Err(format!(
            "other members cannot connect to {url}; give a specific host and port. To bind to a \
             wildcard address, put that address in the `listen` setting"
        ))
    } else {
        Ok(())
    }
}
