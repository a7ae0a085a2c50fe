//! A member's identity and tuning parameters, with etcd's defaults.
//!
//! Times are in milliseconds. The values are fixed while the process runs. They are validated by
//! `cli::config`, not here.

use crate::codec::raft::encode_conf_change;
use crate::multiraft::host::{CatchUp, TrimPolicy};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterId, GroupId, Incarnation, NodeId, limits};
use quorate_raft::types::prng::Prng;

/// Interval between scans for timed work, such as the extension's timers and disk space checks. A
/// scan waits for no reply, so a slow cluster only repeats it more often.
pub const SCAN_MS: u64 = 500;

/// The default time during which a deleted group can be undeleted. One day is long enough to notice
/// that the wrong group was deleted.
const DELETED_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// A member's identity and tuning parameters. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The ID of the member's cluster.
    pub cluster: ClusterId,
    /// The member's ID.
    pub node: NodeId,
    /// The random ID of the member's data directory.
    pub incarnation: Incarnation,
    /// Random ID of this process, chosen at each start. It distinguishes this process's requests
    /// and read-index rounds from those of other members, and from those made before a restart.
    pub origin: u64,
    /// Seed for the election timeouts, and for the random choices of the state machine's extension.
    pub seed: u64,
    /// The name that the member publishes to the cluster.
    pub name: String,
    /// The client URLs that the member publishes to the cluster.
    pub client_urls: Vec<String>,
    /// Duration of one Raft tick (etcd's heartbeat interval).
    pub tick_ms: u64,
    /// The minimum election timeout, in ticks.
    pub election_ticks: u32,
    /// Whether a candidate collects pre-votes before it raises its term.
    pub pre_vote: bool,
    /// The limits of each Raft replica.
    pub bounds: quorate_raft::Bounds,
    /// How much of each Raft log is kept for lagging followers.
    pub trim: TrimPolicy,
    /// When idle groups quiesce, and how fast they wake.
    pub quiescence: QuiescenceConfig,
    /// The applier's checkpoint threshold (`CheckpointPolicy::tail_bytes`). Writes have to wait
    /// once the entries that are applied but not yet checkpointed reach twice this many bytes.
    pub tail_bytes: u64,
    /// Maximum total bytes of the writes that wait for a leader or a checkpoint. Writes forwarded
    /// by other members have a separate budget of the same size.
    pub waiting_bytes_max: usize,
    /// Maximum size of a client's request.
    pub request_bytes_max: usize,
    /// Storage quota of the member; 0 means unlimited.
    pub quota_bytes: u64,
    /// Free disk space below which writes that add data are refused.
    pub disk_reserve_bytes: u64,
    /// Maximum number of pending requests. Any more fail with `Error::TooManyRequests`.
    pub pending_max: usize,
    /// Whether to refuse membership changes that endanger the quorum.
    pub strict_reconfig: bool,
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    /// How long a peer must have been connected to count as healthy (etcd: 5 s). The time begins
    /// after the handshake, so a slow link does not shorten it.
    pub healthy_ms: u64,
    /// How long a deleted group can be undeleted.
    pub deleted_grace_ms: u64,
    /// How long a member may be silent before its replicas are recreated on other members.
    pub lost_ms: u64,
    /// When the cluster version is raised.
    pub upgrade: UpgradeConfig,
}

impl CoreConfig {
    /// Creates a configuration with etcd's defaults.
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        incarnation: Incarnation,
        origin: u64,
    ) -> CoreConfig {
        CoreConfig {
            cluster,
            node,
            incarnation,
            origin,
            seed: origin ^ node.0,
            name: "default".to_string(),
            client_urls: Vec::new(),
            tick_ms: 100,
            election_ticks: 10,
            pre_vote: true,
            bounds: quorate_raft::Bounds::default(),
            trim: TrimPolicy {
                keep_entries: limits::TRIM_KEEP_ENTRIES,
                keep_bytes: limits::TRIM_KEEP_BYTES,
                step_entries: 1000,
                budget_bytes: limits::LOG_BUDGET_BYTES,
                catch_up: CatchUp::WhileSmallerThanState,
            },
            quiescence: QuiescenceConfig::default(),
            tail_bytes: limits::WAL_TAIL_BYTES,
            waiting_bytes_max: limits::WAITING_WRITES_BYTES_MAX,
            request_bytes_max: limits::REQUEST_BYTES_DEFAULT,
            quota_bytes: limits::QUOTA_BYTES_DEFAULT,
            disk_reserve_bytes: limits::DISK_RESERVE_BYTES,
            pending_max: limits::PENDING_PROPOSALS_MAX,
            strict_reconfig: true,
            learners_max: 1,
            healthy_ms: 5_000,
            deleted_grace_ms: DELETED_GRACE_MS,
            lost_ms: 300_000,
            upgrade: UpgradeConfig::default(),
        }
    }

    /// Returns the Raft configuration for this member's replica of `group`.
    pub(super) fn raft_config(&self, group: GroupId) -> quorate_raft::Config {
        let seed = Prng::stream(self.seed ^ group.0.rotate_left(32), "election").next_u64();
        let mut config = quorate_raft::Config::new(self.node, group, seed, encode_conf_change);
        config.election_ticks = self.election_ticks;
        if group != GroupId::ROOT {
            config.heartbeat_ticks = self.non_root_heartbeat_ticks();
        }
        config.pre_vote = self.pre_vote;
        config.bounds = self.bounds;
        config
    }

    /// Returns the heartbeat interval of non-root groups, in ticks. The root group sends a
    /// heartbeat on every tick. There may be thousands of other groups, so they send fewer: three
    /// heartbeats per election timeout are enough.
    pub(super) fn non_root_heartbeat_ticks(&self) -> u32 {
        (self.election_ticks / 3).clamp(1, 3)
    }

    /// Returns the election timeout in milliseconds.
    pub fn election_ms(&self) -> u64 {
        self.tick_ms * u64::from(self.election_ticks)
    }
    /// Returns the request timeout in milliseconds: as in etcd, 5 s plus two election timeouts.
    pub fn request_ms(&self) -> u64 {
        crate::types::limits::request_timeout_ms(self.election_ms())
    }

    /// See `limits::scaled_timeout_ms`.
    pub(super) fn scaled_ms(&self, default_ms: u64) -> u64 {
        limits::scaled_timeout_ms(default_ms, self.election_ms())
    }
}

/// Settings for quiescing and waking groups.
#[derive(Clone, Copy, Debug)]
pub struct QuiescenceConfig {
    /// Number of idle ticks after which a group quiesces. It also waits for its followers' replies,
    /// however long they take. The default ends just before a Raft heartbeat would be due.
    pub after_ticks: u32,
    /// Maximum number of groups that wake per tick after a peer has left or returned. Thousands of
    /// simultaneous elections would delay the heartbeats of busy groups.
    pub woken_per_tick: usize,
}

impl Default for QuiescenceConfig {
    fn default() -> QuiescenceConfig {
        QuiescenceConfig { after_ticks: 2, woken_per_tick: 512 }
    }
}

/// How this member takes part in upgrades.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct UpgradeConfig {
    /// The newest cluster version that this member supports. Only the simulator lowers it.
    pub supported: ClusterVersion,
    /// Never finalize without the operator's command.
    pub hold: bool,
    /// How long all members must have supported a version before it is finalized automatically.
    pub finalize_after_ms: u64,
}

impl UpgradeConfig {
    /// Returns the cluster version for which an initial member of a new cluster prepares.
    pub fn first_version(&self) -> ClusterVersion {
        ClusterVersion::newest_unless(self.hold).min(self.supported)
    }
}

impl Default for UpgradeConfig {
    fn default() -> UpgradeConfig {
        let finalize_after_ms = 24 * 60 * 60 * 1000;
        UpgradeConfig { supported: ClusterVersion::LATEST, hold: false, finalize_after_ms }
    }
}
