//! Tells which of several endpoints can serve, so that a command does not wait at one that cannot.

use super::channel::ClientChannel;
use quorate::api::proto::etcdserverpb::RangeRequest;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use std::time::Duration;
use tonic::Code;

/// How long the answer may take with the default `--command-timeout`. If no member answers in time, the
/// command uses one of them nevertheless.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Returns whether the member answers within `wait`, and can serve by itself.
///
/// Otherwise it refuses the read of `endpoint health` with UNAVAILABLE. Any other error, such as one for a
/// missing login, comes from a member that works.
pub(super) async fn is_in_service(channel: ClientChannel, wait: Duration) -> bool {
    let request = RangeRequest { key: "health".into(), count_only: true, ..Default::default() };

    match tokio::time::timeout(wait, KvClient::new(channel).range(request)).await {
        Ok(Ok(_)) => true,
        // An error with a source is the connection's, and not the member's answer.
        Ok(Err(status)) => {
            status.code() != Code::Unavailable && std::error::Error::source(&status).is_none()
        }
        Err(_) => false,
    }
}
