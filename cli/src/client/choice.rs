//! Tells which of several endpoints can serve, so that a command does not wait at one that cannot.

use super::channel::ClientChannel;
use quorate::api::proto::etcdserverpb::RangeRequest;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

/// How long the answer may take with the default `--command-timeout`. If no member answers in time, the
/// command uses one of them nevertheless.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Returns whether the member answers within `wait`, and does not send its clients elsewhere.
///
/// A member that is out of service refuses the calls of etcd's Go client before it looks at them. Any
/// other member rejects this one for its missing key, which needs neither a login nor a quorum.
pub(super) async fn is_in_service(channel: ClientChannel, wait: Duration) -> bool {
    let mut request = Request::new(RangeRequest::default());
    request.metadata_mut().insert("client-api-version", MetadataValue::from_static("3.7"));

    match tokio::time::timeout(wait, KvClient::new(channel).range(request)).await {
        Ok(Ok(_)) => true,
        // An error with a source is the connection's, and not the member's answer.
        Ok(Err(status)) => {
            status.code() != Code::Unavailable && std::error::Error::source(&status).is_none()
        }
        Err(_) => false,
    }
}
