//! A keyspace's command on its way through the engine, and its results.
//!
//! 1. A client's [`Request`] is proposed, committed and applied.
//! 2. Every member gets an [`AppliedCommand`]: the reply, and the changes for watchers and leases.
//! 3. Once those changes are taken out, the [`Response`] for the client remains.
//!
//! The engine passes the response on unchanged. Its `Outcome` says when to send it, and its `Answer`
//! delivers it.

use super::mvcc::{Applied, DeferredRange};
use super::types::audit::Origin;
use super::types::auth::Caller;
use super::types::reply::Reply;
use super::types::{Command, GroupId, KeyRange};
use bytes::Bytes;
use quorate_engine::core::action::Token;

/// A keyspace's command, with the user on whose behalf it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// `None` if the client is not authenticated, or the member itself proposes the command.
    pub caller: Option<Caller>,
    /// See `Proposal::origin`.
    pub origin: Option<Origin>,
    pub command: Command,
}

impl From<Command> for Request {
    fn from(command: Command) -> Request {
        Request { caller: None, origin: None, command }
    }
}

/// An applied command and its results.
#[derive(Debug)]
pub struct AppliedCommand {
    pub command: Command,
    pub origin: Option<Origin>,
    pub applied: Applied,
    /// A range that includes every key that the command changed. Set only if the command had too
    /// many watch events to hold in memory.
    pub unreported: Option<KeyRange>,
}

/// A client's command that has not been proposed yet, with its Raft group and the token that routes
/// the reply to the client.
#[derive(Debug)]
pub struct Unproposed {
    pub(super) group: GroupId,
    pub(super) token: Token,
    pub(super) request: Request,
    /// The proposal, if the caller has encoded it and knows that it decodes.
    pub(super) encoded: Option<Bytes>,
}

/// What the client gets for a command that this member has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub reply: Reply,
    /// Range reads that apply has deferred. `reply` is incomplete until their results are filled in
    /// (`TxnReply::fill`).
    pub late: Vec<DeferredRange>,
    /// The keyspace's revision after the command (etcd's header revision).
    pub revision: i64,
}
