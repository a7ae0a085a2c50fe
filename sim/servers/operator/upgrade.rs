//! The step that finalizes a cluster which was created with `--hold-cluster-version`. Backups that
//! run meanwhile span both formats.

use super::files::STORE;
use super::refusals::is_refused;
use super::{Operator, client};
use crate::servers::rpc::Channel;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::api::proto::quorate::{UpgradeFinalizeRequest, UpgradeStatusRequest};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use quorate_engine::types::version::ClusterVersion;
use quorate_storage::btree::format_of;
use tonic::Status;

pub const HOLD: &str = "hold-cluster-version";
/// The cluster version of the previous release.
const PREVIOUS: ClusterVersion = ClusterVersion(ClusterVersion::LATEST.0 - 1);

/// Checks that the previous release can open a new store if and only if the version `is_held`.
pub fn check_format(what: &str, disk: &MemDisk, is_held: bool) -> Checked {
    let format = disk.contents(STORE).and_then(|bytes| format_of(&bytes[..4096]));
    let version = if is_held { PREVIOUS } else { ClusterVersion::LATEST };
    ensure!(
        format == Some(version.store_format()),
        "operator-state",
        "{what} for cluster version {version} wrote the store format {format:?}"
    );
    Ok(())
}

async fn finalize(channel: Channel) -> Result<(), Status> {
    UpgradeClient::new(channel).finalize(UpgradeFinalizeRequest {}).await.map(drop)
}

impl Operator {
    async fn check_version(&self, host: usize, when: &str, expected: ClusterVersion) -> Checked {
        let status = |channel: Channel| async move {
            client::read(channel.clone(), false).await?;
            UpgradeClient::new(channel).status(UpgradeStatusRequest {}).await
        };
        let status = self.client.retry("upgrade status", &[host], status).await.0.into_inner();
        ensure!(
            status.cluster_version == u64::from(expected.0),
            "operator-state",
            "the cluster version must be {expected} {when}, but member {host} reports {status:?}"
        );
        Ok(())
    }

    /// Finalizes, after an attempt with one member down, which must name that member.
    pub(super) async fn finalize_upgrade(&mut self) -> Checked {
        let host = self.client.any_host();
        let down = (host + 1) % self.world.plan.members;
        if down != host && self.world.with(host, |machine| machine.flags.contains_key(HOLD)) {
            self.backup.end_coverage();
            self.world.kill(down, self.chance(2));
            self.check_version(host, "while it is held", PREVIOUS).await?;
            let answer = self.client.attempt(finalize(self.client.channel(host))).await;
            let error = answer.err().map(|status| status.message().to_owned());
            is_refused("finalizing with a member down", error, &format!("m{down}"))?;
            self.start(down).await?;
            self.recover("a refused finalization").await?;
            self.check_version(host, "after a refused finalization", PREVIOUS).await?;
        }
        self.client.retry("finalize", &[host], finalize).await;
        for host in self.world.hosts() {
            self.world.with(host, |machine| machine.flags.remove(HOLD));
            self.check_version(host, "after finalizing", ClusterVersion::LATEST).await?;
        }
        Ok(())
    }
}
