//! What a member is told once, at its start: who it is, and its knobs with etcd's defaults.
//!
//! Times in milliseconds. Nothing here changes while the process runs, and nothing is checked:
//! `cli::config` has done that.

use super::compactor::Retention;
use super::rest::Rests;
use super::upgrade::UpgradeConfig;
use crate::codec::raft::encode_conf_change;
use crate::multiraft::host::TrimPolicy;
use crate::raft;
use crate::types::prng::Prng;
use crate::types::{ClusterId, GroupId, Incarnation, NodeId, limits};

/// A day: whoever has deleted the wrong keyspace hears of it by then.
const DELETED_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// What a member is, and its knobs. Times in milliseconds.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Drawn anew at each start of the process: names its requests and its read rounds.
    pub origin: u64,
    /// Seeds the election timeouts and the ids drawn for leases.
    pub seed: u64,
    pub name: String,
    pub client_urls: Vec<String>,
    /// etcd's heartbeat interval: one raft tick.
    pub tick_ms: u64,
    pub election_ticks: u32,
    pub pre_vote: bool,
    pub bounds: raft::Bounds,
    pub trim: TrimPolicy,
    pub rests: Rests,
    /// At twice this many bytes beyond the store, writes wait for a checkpoint.
    pub tail_bytes: u64,
    /// Limit on the writes that wait for a leader or a checkpoint; it applies separately to forwarded ones.
    pub waiting_bytes_max: usize,
    /// Limit on the events that wait in all watch streams of one keyspace.
    pub watch_bytes_max: usize,
    pub request_bytes_max: usize,
    /// 0 is unlimited.
    pub quota_bytes: u64,
    /// What the disk must keep free for writes that add data.
    pub disk_reserve_bytes: u64,
    pub pending_max: usize,
    pub strict_reconfig: bool,
    pub learners_max: usize,
    /// How long a peer must have been connected to count as healthy (etcd: 5 s).
    pub healthy_ms: u64,
    /// How often the rest of a long lease is put into the log; `None` is never (etcd's default).
    pub lease_checkpoint_ms: Option<u64>,
    /// How long a deleted keyspace can be called back.
    pub deleted_grace_ms: u64,
    /// After so long a silent member's copies of keyspaces are made anew on others.
    pub lost_ms: u64,
    /// How much history the leader keeps; `None` is all.
    pub auto_compaction: Option<Retention>,
    pub upgrade: UpgradeConfig,
}

impl CoreConfig {
    /// etcd's defaults.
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
            bounds: raft::Bounds::default(),
            trim: TrimPolicy {
                keep_entries: limits::TRIM_KEEP_ENTRIES,
                keep_bytes: limits::TRIM_KEEP_BYTES,
                step_entries: 1000,
            },
            rests: Rests::default(),
            tail_bytes: limits::WAL_TAIL_BYTES,
            waiting_bytes_max: limits::WAITING_WRITES_BYTES_MAX,
            watch_bytes_max: limits::WATCH_BUFFERS_BYTES_MAX,
            request_bytes_max: limits::REQUEST_BYTES_DEFAULT,
            quota_bytes: limits::QUOTA_BYTES_DEFAULT,
            disk_reserve_bytes: limits::DISK_RESERVE_BYTES,
            pending_max: limits::PENDING_PROPOSALS_MAX,
            strict_reconfig: true,
            learners_max: 1,
            healthy_ms: 5_000,
            lease_checkpoint_ms: None,
            deleted_grace_ms: DELETED_GRACE_MS,
            lost_ms: 300_000,
            auto_compaction: None,
            upgrade: UpgradeConfig::default(),
        }
    }

    /// What a group's replica is told of the knobs.
    pub(super) fn of_group(&self, group: GroupId) -> raft::Config {
        let seed = Prng::stream(self.seed ^ group.0.rotate_left(32), "election").next_u64();
        let mut config = raft::Config::new(self.node, group, seed, encode_conf_change);
        config.election_ticks = self.election_ticks;
        if group != GroupId::ROOT {
            config.heartbeat_ticks = self.further_heartbeat_ticks();
        }
        config.pre_vote = self.pre_vote;
        config.bounds = self.bounds;
        config
    }

    /// Thousands of further groups may be awake: three of their heartbeats in an election timeout will do.
    pub(super) fn further_heartbeat_ticks(&self) -> u32 {
        (self.election_ticks / 3).clamp(1, 3)
    }

    pub fn election_ms(&self) -> u64 {
        self.tick_ms * u64::from(self.election_ticks)
    }
    /// How long a request may take (etcd: 5 s and twice the election timeout).
    pub fn request_ms(&self) -> u64 {
        5_000 + 2 * self.election_ms()
    }
    /// etcd's smallest TTL: one and a half election timeouts, in whole seconds.
    pub fn ttl_seconds_min(&self) -> i64 {
        i64::try_from((self.election_ms() * 3).div_ceil(2000)).unwrap_or(i64::MAX)
    }
}
