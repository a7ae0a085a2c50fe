//! The gRPC statuses that need a running member. `quorate_kv::status` has the table for `ApiError`.

use crate::member::NodeHandle;
use crate::member::growth::Refusal;
use quorate_engine::runtime::readiness::CatchingUp;
use quorate_kv::types::ApiError;
use quorate_kv::types::keyspace::Limit;
use tonic::Status;

#[cfg(any(test, feature = "inside"))]
pub use quorate_kv::status::ALL;
pub use quorate_kv::status::row;

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        match refusal {
            Refusal::Other(error) => error.into(),
            Refusal::TooCostly => Status::invalid_argument(
                "quorate: the txn would scan the same keys too often; use fewer or narrower \
                 ranges in its compares and deletions",
            ),
            Refusal::SharedPrefix => Status::invalid_argument(format!(
                "quorate: the key shares too long a prefix with another key: the limit is {} bytes",
                quorate_kv::types::limits::SHARED_PREFIX_BYTES_MAX
            )),
            Refusal::Uncompressed { bytes, limit } => Status::resource_exhausted(format!(
                "quorate: the keyspace's uncompressed size would exceed its limit: {bytes} of \
                 {limit} bytes. Delete keys and compact, or raise the quota"
            )),
        }
    }
}

/// Converts an error of `node`'s keyspace to a status. If a per-keyspace limit was reached, the
/// message also has the keyspace's name, the limit and the command that raises it.
pub(super) fn in_keyspace(node: &NodeHandle, error: ApiError) -> Status {
    let (limit, flag) = match error {
        ApiError::TooManyKeys => (Limit::Keys, "keys"),
        ApiError::TooManyLeases => (Limit::Leases, "leases"),
        ApiError::TooManyWatchers => (Limit::Watchers, "watchers"),
        _ => return error.into(),
    };
    let root = node.cluster_state();
    let keyspace = root.catalogue.groups.get(&node.group()).map(|listed| &listed.keyspace);
    // The keyspace or its limit may have been removed since the request was refused.
    let Some((name, max)) =
        keyspace.and_then(|keyspace| Some((&keyspace.name, keyspace.limits.of(limit)?)))
    else {
        return error.into();
    };
    let (code, text) = row(&error);
    let raise = format!("quorate ctl keyspace limit {name} --{flag}=N");
    Status::new(code, format!("{text} of {max}; to raise it, run `{raise}`"))
}

/// Converts an error that has prevented the response to a write, after the write was applied. An error
/// that asks for a retry would make the client apply it twice.
pub(super) fn after_write(error: ApiError) -> Status {
    match error {
        ApiError::TooManyRequests | ApiError::KeyspaceElsewhere | ApiError::KeyspaceNotFound => {
            Status::resource_exhausted(
                "quorate: the request was applied, but this member cannot send its response",
            )
        }
        error => error.into(),
    }
}

/// Returns the error for an RPC that a learner does not serve. `version` is the client's
/// `client-api-version` header. A client fails over to another member only if it gets the code that
/// its own etcd release uses for this error. Clients up to 3.5 therefore get `Unavailable`.
pub fn not_for_learners(version: Option<&[u8]>) -> Status {
    let status = Status::from(ApiError::NotSupportedForLearner);
    let minor = version
        .and_then(|version| {
            std::str::from_utf8(version).ok()?.strip_prefix("3.")?.split('.').next()
        })
        .and_then(|minor| minor.parse::<u32>().ok());
    match minor {
        Some(..=5) => Status::unavailable(status.message()),
        _ => status,
    }
}

/// Returns the error that a member sends while it is still catching up with the cluster. Clients
/// retry the request, or try another member.
pub fn catching_up(why: &CatchingUp) -> Status {
    Status::unavailable(format!("quorate: {}", why.describe("keyspace")))
}

/// Refuses a forwarded call that would get an older state than its client may have seen.
pub(crate) fn behind_forwarder() -> Status {
    Status::unavailable(
        "quorate: member is catching up in this keyspace: it lacks writes that the forwarding \
         member has served",
    )
}

pub(crate) fn is_catching_up(status: &Status) -> bool {
    status.message().starts_with("quorate: member is catching up in ")
}

/// Compares the message, because the lock and election services send every error with the code UNKNOWN.
pub(crate) fn is_timeout(status: &Status) -> bool {
    status.message() == Status::from(ApiError::Timeout).message()
}

pub(crate) fn is_no_leader(status: &Status) -> bool {
    status.message() == Status::from(ApiError::NoLeader).message()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn learners_refuse_each_client_with_the_code_it_knows() {
        let code = |version: &'static str| not_for_learners(Some(version.as_bytes())).code();
        assert_eq!(["3.4.39", "3.5.30"].map(code), [Code::Unavailable; 2]);
        assert_eq!(["3.6.0", "3.10", "", "4.0"].map(code), [Code::FailedPrecondition; 4]);
        assert_eq!(not_for_learners(None).code(), Code::FailedPrecondition);
    }

    /// Checks the error table against a second copy with numeric codes, so that a code or message
    /// cannot be changed by accident.
    #[test]
    fn the_table_is_etcds() {
        use ApiError::*;
        let rows = [
            (3, "key is not provided", EmptyKey),
            (3, "key not found", KeyNotFound),
            (3, "value is provided", ValueProvided),
            (3, "lease is provided", LeaseProvided),
            (3, "too many operations in txn request", TooManyOps),
            (3, "duplicate key given in txn request", DuplicateKey),
            (3, "invalid sort option", InvalidSortOption),
            (11, "mvcc: required revision has been compacted", Compacted),
            (11, "mvcc: required revision is a future revision", FutureRevision),
            (8, "mvcc: database space exceeded", NoSpace),
            (5, "requested lease not found", LeaseNotFound),
            (9, "lease already exists", LeaseExists),
            (11, "too large lease TTL", LeaseTtlTooLarge),
            (3, "request is too large", RequestTooLarge),
            (2, "too many requests", TooManyRequests),
            (5, "member not found", MemberNotFound),
            (14, "no leader", NoLeader),
            (9, "not leader", NotLeader),
            (14, "leader changed", LeaderChanged),
            (14, "server stopped", Stopped),
            (14, "request timed out", Timeout),
            (14, "request timed out, possibly due to previous leader failure", TimeoutLeaderFail),
            (14, "request timed out, possibly due to connection lost", TimeoutConnectionLost),
            (14, "unhealthy cluster", Unhealthy),
            (15, "corrupt cluster", Corrupt),
            (9, "rpc not supported for learner", NotSupportedForLearner),
            (9, "bad leader transferee", BadLeaderTransferee),
            (9, "root user does not exist", RootUserNotExist),
            (9, "root user does not have root role", RootRoleNotExist),
            (9, "user name already exists", UserExists),
            (3, "user name is empty", UserEmpty),
            (9, "user name not found", UserNotFound),
            (9, "role name already exists", RoleExists),
            (9, "role name not found", RoleNotFound),
            (3, "role name is empty", RoleEmpty),
            (3, "authentication failed, invalid user ID or password", AuthFailed),
            (3, "permission not given", PermissionNotGiven),
            (7, "permission denied", PermissionDenied),
            (9, "role is not granted to the user", RoleNotGranted),
            (9, "permission is not granted to the role", PermissionNotGranted),
            (9, "authentication is not enabled", AuthNotEnabled),
            (16, "invalid auth token", InvalidAuthToken),
            (3, "invalid auth management", InvalidAuthManagement),
            (3, "revision of auth store is old", AuthOldRevision),
            (3, "wrong downgrade target version format", DowngradeFormat),
            (3, "invalid downgrade target version", DowngradeTarget),
            (9, "cluster has a downgrade job in progress", DowngradeInProgress),
        ];
        for (code, text, error) in rows {
            let status = Status::from(error.clone());
            // Codes are compared as numbers because their names vary: 1 is `Canceled` in Go and
            // `CANCELLED` in the protocol.
            assert_eq!(status.code() as i32, code, "{error:?}");
            assert_eq!(status.message(), format!("etcdserver: {text}"), "{error:?}");
        }
    }
}
