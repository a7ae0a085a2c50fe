//! Tests of a member that need private items. Those of whole clusters are in tests/members.

mod continuous_backup;
mod fairness;
mod races;
mod runtime;
mod waits;

use quorate_engine::boot::Bootstrap;
use quorate_engine::cluster::membership::{cluster_id, member_id};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::tokio_backend;
use quorate_kv::BootConfig;
use quorate_kv::types::{GroupId, Incarnation, Member};
use std::time::Duration;

pub fn lone_member(token: &str) -> Member {
    let peer_urls = vec!["http://127.0.0.1:2".to_owned()];
    Member { id: member_id(&peer_urls, token, None), peer_urls, ..Member::default() }
}

/// Returns the settings of the only member of a new cluster.
pub fn lone_config(groups: u64, incarnation: u64) -> BootConfig {
    let (member, groups) = (lone_member("t"), (1..=groups).map(GroupId).collect());
    let mut core = CoreConfig::new(cluster_id([member.id]), member.id, Incarnation(incarnation), 1);
    core.tick_ms = 10;
    let mut config =
        BootConfig::new("/data", core, Bootstrap::New { members: vec![member], groups });
    config.wal.segment_bytes = 256 << 10;
    config
}

/// Polls `condition` until it holds, for at most a minute.
pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    wait_within(Duration::from_secs(60), what, condition).await;
}

pub async fn wait_within(limit: Duration, what: &str, condition: impl Fn() -> bool) {
    let clock = tokio_backend::io(tokio::runtime::Handle::current()).clock;
    let deadline = clock.now() + limit;
    while !condition() {
        assert!(clock.now() < deadline, "timed out: {what}");
        clock.sleep_until(clock.now() + Duration::from_millis(5)).await;
    }
}
