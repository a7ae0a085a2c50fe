//! Ends a stream when the right with which it was opened has ended.
//!
//! The right is checked again after each change of users or roles: at once, and in any case before a
//! message that was produced after the change. The token itself is not, so its expiry ends no stream.

use crate::api::step_stream::unfold;
use crate::member::NodeHandle;
use crate::member::logins::{AuthFollower, Login};
use futures_util::StreamExt as _;
use quorate_engine::io::{BoxFuture, biased_select};
use quorate_kv::auth::{AuthState, Need};
use quorate_kv::types::{ApiError, KeyRange};
use tonic::Status;
use tonic::codegen::BoxStream;

/// Returns the last status of a stream whose right has ended because of `cause`.
///
/// etcd's Go client gives a watch up on any code but `Unavailable` and `Internal`. After those, it logs
/// in and creates its watchers again at their next revisions, which fails only for those without a right.
pub fn right_ended(cause: ApiError) -> Status {
    Status::unavailable(format!(
        "quorate: a change of users or roles has ended this stream ({}); log in and open it again",
        Status::from(cause).message()
    ))
}

/// Checks that a lasting `login` may still read all of `ranges`.
pub(crate) fn check_reader<'a>(
    auth: &AuthState,
    login: Option<&Login>,
    ranges: impl IntoIterator<Item = &'a KeyRange>,
) -> Result<(), ApiError> {
    let caller = Login::caller_in(login, auth)?;
    ranges.into_iter().try_for_each(|range| auth.check_range(caller, Need::Read, range))
}

/// What a stream needs for as long as it is open.
pub(crate) enum Right {
    Admin,
    Read(KeyRange),
}

/// The right of one open stream.
pub(crate) struct StreamRight {
    node: NodeHandle,
    changes: AuthFollower,
    login: Option<Login>,
    right: Right,
}

impl StreamRight {
    /// `node` is the keyspace that has the login's user.
    pub fn new(node: &NodeHandle, login: Option<Login>, right: Right) -> StreamRight {
        let login = login.map(Login::lasting);
        StreamRight { node: node.clone(), changes: AuthFollower::new(node), login, right }
    }

    /// Call this after a message was produced, and before it is sent. An error is reported only once.
    pub fn check(&mut self) -> Result<(), ApiError> {
        let Some(auth) = self.changes.take_change() else { return Ok(()) };
        let login = self.login.as_ref();

        match &self.right {
            Right::Admin => auth.check_admin(Login::caller_in(login, &auth)?),
            Right::Read(range) => check_reader(&auth, login, [range]),
        }
    }

    /// Resolves at the first change of users or roles after the last `check`.
    pub fn next_change(&self) -> BoxFuture<()> {
        self.changes.change_since_taken()
    }

    /// Returns the outcome of `work`, unless the right ends before it is done.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Status> {
        let mut work = std::pin::pin!(work);
        loop {
            let outcome = biased_select! {
                outcome = &mut work => Some(outcome),
                () = self.changes.changed() => None,
            };

            self.check().map_err(right_ended)?;
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
    }

    /// Returns `stream`, but ends it with the right.
    pub fn guard<T: Send + 'static>(self, stream: BoxStream<T>) -> BoxStream<T> {
        let step = |state: Option<(StreamRight, BoxStream<T>)>| async move {
            let (mut right, mut stream) = state?;
            match right.during(stream.next()).await {
                Ok(item) => Some((item?, Some((right, stream)))),
                Err(status) => Some((Err(status), None)),
            }
        };
        Box::pin(unfold(Some((self, stream)), step))
    }

    /// Like `guard`, for a stream of another keyspace's writes. That keyspace has its own log, so this
    /// member may apply a write before an earlier change of users. A read barrier restores their order.
    pub fn guard_other_keyspace<T: Send + 'static>(self, stream: BoxStream<T>) -> BoxStream<T> {
        let node = self.node.clone();
        let confirmed = stream.then(move |item| {
            let node = node.clone();
            async move {
                if item.is_ok() {
                    catch_up(&node).await?;
                }
                item
            }
        });
        self.guard(Box::pin(confirmed))
    }
}

/// Waits until this member has every acknowledged change of the keyspace's users.
async fn catch_up(node: &NodeHandle) -> Result<(), ApiError> {
    if node.auth_enabled() {
        return node.read_barrier().await;
    }

    // Without auth, the stream need not depend on this keyspace's quorum. It only learns of `auth enable`.
    if node.has_leader() {
        _ = node.read_barrier().await;
    }
    Ok(())
}
