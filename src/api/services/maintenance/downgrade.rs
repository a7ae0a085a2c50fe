//! The Downgrade RPC, with which etcd tracks a downgrade of its members to an older release.
//!
//! The validation, the recorded job and the responses match etcd 3.6. In etcd, the job makes
//! members lower the cluster version and their storage format, and ends once all run the older
//! release. That does not apply here, because every Quorate release implements one version of
//! etcd's API and reads its own file format. The job is only recorded and reported by Status until
//! it is cancelled. No member changes its behaviour.

use crate::api::services::access::KeyspaceAccess;
use crate::api::services::common::header;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::downgrade_request::DowngradeAction;
use quorate_kv::types::etcd_version::CLUSTER_VERSION;
use quorate_kv::types::{ApiError, ClusterCommand};
use tonic::Status;

/// Returns the downgrade job for the Status response.
pub fn info(node: &KeyspaceAccess) -> pb::DowngradeInfo {
    let target = node.downgrade_target();
    pb::DowngradeInfo { enabled: target.is_some(), target_version: target.unwrap_or_default() }
}

pub async fn handle(
    node: &KeyspaceAccess,
    request: &pb::DowngradeRequest,
) -> Result<pb::DowngradeResponse, Status> {
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => {
            validate(node, &request.version).await?;
        }
        Ok(DowngradeAction::Enable) => {
            let target = validate(node, &request.version).await?;
            set(node, target).await?;
        }
        Ok(DowngradeAction::Cancel) => {
            // etcd 3.6 logs a failed cancellation and still reports success.
            if let Err(error) = cancel(node).await {
                tracing::warn!(?error, "failed to cancel downgrade");
            }
        }
        Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
    }

    let (major, minor) = major_minor(CLUSTER_VERSION).expect("our own version");
    Ok(pb::DowngradeResponse {
        header: Some(header(node, node.revision())),
        version: format!("{major}.{minor}"),
    })
}

/// Checks that a downgrade to `version` may start now, and returns the target as `X.Y.0`.
async fn validate(node: &KeyspaceAccess, version: &str) -> Result<String, ApiError> {
    let (major, minor) = target_of(version).ok_or(ApiError::DowngradeFormat)?;
    node.read_barrier().await?;
    let now = major_minor(CLUSTER_VERSION).expect("our own version");
    if (major, minor) != (now.0, now.1 - 1) {
        return Err(ApiError::DowngradeTarget);
    }
    if node.downgrade_target().is_some() {
        return Err(ApiError::DowngradeInProgress);
    }
    Ok(format!("{major}.{minor}.0"))
}

async fn cancel(node: &KeyspaceAccess) -> Result<(), ApiError> {
    node.read_barrier().await?;
    match node.downgrade_target() {
        Some(_) => set(node, String::new()).await,
        None => Ok(()),
    }
}

async fn set(node: &KeyspaceAccess, target: String) -> Result<(), ApiError> {
    node.propose_cluster(ClusterCommand::SetDowngrade { target }).await.map(drop)
}

/// Parses a target version as etcd does: `X.Y`, or `X.Y.Z` with an optional pre-release or build
/// suffix. Returns `X` and `Y`.
fn target_of(text: &str) -> Option<(i64, i64)> {
    major_minor(text).or_else(|| major_minor(&format!("{text}.0")))
}

fn major_minor(text: &str) -> Option<(i64, i64)> {
    let is_valid_suffix = |text: &str| {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'.' || b == b'-';
        !text.is_empty() && text.bytes().all(plain)
    };

    let (text, build) = text.split_once('+').map_or((text, None), |(a, b)| (a, Some(b)));
    let (text, pre) = text.split_once('-').map_or((text, None), |(a, b)| (a, Some(b)));
    if build.is_some_and(|b| !b.is_empty() && !is_valid_suffix(b))
        || pre.is_some_and(|p| !p.is_empty() && !is_valid_suffix(p))
    {
        return None;
    }

    let number = |text: &str| text.parse::<i64>().ok();
    let mut parts = text.splitn(3, '.').map(number);
    let (major, minor, _) = (parts.next()??, parts.next()??, parts.next()??);
    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_etcd_reads_them() {
        for (text, read) in [
            ("3.5", Some((3, 5))),
            ("3.5.0", Some((3, 5))),
            ("3.5.21", Some((3, 5))),
            ("3.5.0-rc.1", Some((3, 5))),
            ("3.5.0+build", Some((3, 5))),
            ("", None),
            ("3", None),
            ("v3.5", None),
            ("3.5.x", None),
            ("3.5.1.2", None),
            ("3.five", None),
            ("3.5-rc", None),
            ("three", None),
        ] {
            assert_eq!(target_of(text), read, "{text:?}");
        }
    }
}
