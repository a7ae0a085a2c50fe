//! The scrubber's schedule.

use super::*;
use quorate_engine::repair::ScrubConfig;

#[test]
fn a_member_scrubs_periodically_without_being_asked() {
    let mut config = ScrubConfig::default();
    assert_eq!(config.interval_ms, 24 * 60 * 60 * 1_000);
    config.interval_ms = 5_000;
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let member = cluster.member_mut(id);
    member.core.configure_scrub(config);
    let start_ms = cluster.now_ms();
    let passes = |cluster: &Cluster| cluster.member(id).core.repair_status().scrub.passes;
    for pass in 1..=2 {
        cluster.run_until("a pass", 9_000, |cluster| passes(cluster) == pass);
        assert!(cluster.now_ms() >= start_ms + pass * 5_000, "pass {pass} is early");
    }
}
