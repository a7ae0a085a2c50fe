//! For runs that test upgrades: the cluster versions of the old and the new release, and which of
//! the two releases each member starts on.

use super::Plan;
use crate::faults::Fault;
use quorate_engine::core::upgrade::UpgradeConfig;
use quorate_engine::types::version::ClusterVersion;

/// The cluster version of the current release.
pub const NEW: ClusterVersion = ClusterVersion::LATEST;

/// Returns the cluster version of the release from which the run upgrades. That is most often the
/// previous release. An earlier one keeps the cluster at a version that an old data directory may still have.
pub fn old_release(plan: &Plan) -> ClusterVersion {
    let mut rng = plan.stream("old-release");
    if rng.chance(1, 3) {
        return ClusterVersion::V1;
    }
    ClusterVersion(NEW.0 - if rng.chance(1, 4) { 2 } else { 1 })
}

/// Returns the release (old or new) and the upgrade flags with which member `m` first starts.
pub fn first_binary(plan: &Plan, m: usize) -> UpgradeConfig {
    let mut config = UpgradeConfig::default();
    if plan.on(Fault::Upgrade) {
        let mut rng = plan.stream(&format!("binary-{m}"));
        config.supported =
            if m < plan.members || rng.chance(1, 2) { old_release(plan) } else { NEW };
        config.hold = rng.chance(1, 6);
        config.finalize_after_ms = plan.election_us() / 1000 * (1 << (plan.seed / 2 % 6));
    }
    config
}
