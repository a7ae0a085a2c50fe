//! A client's request and its response, as the workload and the checkers see them.

use bytes::Bytes;
use quorate_kv::types::command::{RangeRequest, RequestOp, TxnRequest};
use quorate_kv::types::reply::{RangeReply, Reply, TxnReply};
use quorate_kv::types::{ApiError, Command, LeaseId, LogIndex};
use std::fmt::Debug;

pub use quorate_dst::world::client::CallId;

/// A lease's ID, TTL in seconds and keys.
pub type LeaseRow = (LeaseId, i64, Vec<Bytes>);

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    Write(Command),
    Range(RangeRequest),
    ReadTxn(TxnRequest),
    KeepAlive(LeaseId),
    LeaseTtl(LeaseId),
    /// Lists every lease with its keys. This is not a real RPC; it combines LeaseLeases and
    /// LeaseTimeToLive.
    Leases,
}

impl Call {
    pub fn is_serializable(&self) -> bool {
        match self {
            Call::Range(r) => r.serializable,
            Call::ReadTxn(t) => t
                .success
                .iter()
                .chain(&t.failure)
                .all(|op| matches!(op, RequestOp::Range(r) if r.serializable)),
            _ => false,
        }
    }
}

/// The response that a client receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of a write. `index` is the Raft log index at which the command was applied.
    Wrote {
        reply: Result<Reply, ApiError>,
        revision: i64,
        index: LogIndex,
    },
    Range {
        reply: RangeReply,
        revision: i64,
    },
    ReadTxn {
        reply: TxnReply,
        revision: i64,
    },
    KeptAlive {
        ttl_seconds: i64,
    },
    LeaseTtl {
        granted_seconds: i64,
        remaining_seconds: i64,
    },
    Leases {
        leases: Vec<LeaseRow>,
        /// The applied index of the state from which the leases were read.
        applied: LogIndex,
    },
    /// An error response, which carries no revision or index. `never` guarantees that the command
    /// was not applied and never will be.
    Failed {
        error: ApiError,
        never: bool,
    },
}

/// Returns whether `error` is an authorization failure. A member can return such an error at two
/// points: before it proposes the command, or when it applies the command. In the first case,
/// `never` is set in `Answer::Failed`.
pub fn is_refusal(error: &ApiError) -> bool {
    matches!(
        error,
        ApiError::PermissionDenied
            | ApiError::AuthOldRevision
            | ApiError::UserEmpty
            | ApiError::UserNotFound
    )
}
