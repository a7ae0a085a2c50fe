//! The Upgrade service and its metrics, which report the cluster version and each member's release.
//! The upgrade logic is in `quorate_engine::core::upgrade`.

use super::access::KeyspaceAccess;
use super::common::header;
use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::core::upgrade::{MemberVersion, UpgradeStatus};
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::proto::quorate as pb;
use quorate_etcd_api::proto::quorate::upgrade_server::Upgrade;
use quorate_kv::types::NodeId;
use tonic::codegen::async_trait;
use tonic::{Request, Response, Status};

pub struct UpgradeService {
    pub node: KeyspaceAccess,
}

#[async_trait]
impl Upgrade for UpgradeService {
    async fn status(
        &self,
        _: Request<pb::UpgradeStatusRequest>,
    ) -> Result<Response<pb::UpgradeStatusResponse>, Status> {
        Ok(self.response(&self.node.upgrade_status().await?))
    }

    async fn finalize(
        &self,
        _: Request<pb::UpgradeFinalizeRequest>,
    ) -> Result<Response<pb::UpgradeStatusResponse>, Status> {
        // Get the current membership first. Otherwise the upgrade could start without noticing a
        // newly added member that runs an older release.
        self.node.read_barrier().await?;
        Ok(self.response(&self.node.finalize_upgrade().await?))
    }
}

impl UpgradeService {
    fn response(&self, status: &UpgradeStatus) -> Response<pb::UpgradeStatusResponse> {
        let node = &self.node;
        let root = self.node.cluster_state();
        let member = |(&id, member): (&NodeId, &MemberVersion)| {
            let release = node.release_of(id);
            let required = match (member.report, member.supported) {
                (Some(report), _) => Some(report.prepared.max(status.cluster_version)),
                (None, Some(supported)) if supported <= status.cluster_version => Some(supported),
                // This member has not reported the cluster version that its data directory
                // requires. If the cluster is already at `LATEST`, assume that version, because
                // there is no higher one. Otherwise the required version is unknown.
                _ => Some(status.cluster_version)
                    .filter(|version| *version == ClusterVersion::LATEST),
            };
            pb::UpgradeMember {
                id: id.0,
                name: root.members.get(&id).map(|member| member.name.clone()).unwrap_or_default(),
                supported_version: release.as_ref().map_or(0, |release| release.supported.0.into()),
                release: release.map(|release| release.name).unwrap_or_default(),
                required_version: required.map_or(0, |version| version.0.into()),
                connected: member.is_connected,
                hold: member.report.is_some_and(|report| report.hold),
            }
        };

        Response::new(pb::UpgradeStatusResponse {
            header: Some(header(node, node.revision())),
            cluster_version: status.cluster_version.0.into(),
            supported_version: ClusterVersion::LATEST.0.into(),
            members: status.members.iter().map(member).collect(),
            finalizes_in_seconds: status.finalizes_in_ms.map(|ms| ms.div_ceil(1000)),
        })
    }
}

pub fn metrics(page: &mut Page, node: &NodeHandle) {
    let root = node.cluster_state();
    page.one(
        "quorate_cluster_version",
        Type::Gauge,
        "The current cluster version. It determines which Raft log commands, peer messages and \
         disk formats the members may use.",
        u64::from(root.version.0),
    );

    let name = "quorate_member_supported_cluster_version";
    let help = "The newest cluster version (of the peer protocol and disk formats) that each \
                member supports. The labels give the member's ID and its Quorate release.";
    page.family(name, Type::Gauge, help);
    for &id in root.members.keys() {
        if let Some(release) = node.release_of(id) {
            let id = id.to_string();
            let labels = [("Remote", id.as_str()), ("release", release.name.as_str())];
            page.value(name, &labels, u64::from(release.supported.0));
        }
    }
}
