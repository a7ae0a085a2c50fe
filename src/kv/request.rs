//! A keyspace's command on its way through the engine, and its results.

use super::mvcc::{Applied, DeferredRange};
use super::types::auth::Caller;
use super::types::reply::Reply;
use super::types::{Command, GroupId};
use quorate_engine::core::action::Token;

/// A keyspace's command, with the user on whose behalf it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// `None` if the client is not authenticated, or the member itself proposes the command.
    pub caller: Option<Caller>,
    pub command: Command,
}

impl From<Command> for Request {
    fn from(command: Command) -> Request {
        Request { caller: None, command }
    }
}

/// An applied command and its results.
#[derive(Debug)]
pub struct Output {
    pub command: Command,
    pub applied: Applied,
}

/// A client's command that has not been proposed yet, with its group and the token for the reply.
#[derive(Debug)]
pub struct Unproposed {
    pub(super) group: GroupId,
    pub(super) token: Token,
    pub(super) request: Request,
}

/// The result of a command that was committed and applied on this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub reply: Reply,
    /// Ranges of a transaction that have yet to be read into `reply`; see `TxnReply::fill`.
    pub late: Vec<DeferredRange>,
    /// The keyspace's revision after the command (etcd's header revision).
    pub revision: i64,
}
