//! Lets the commands that are proposed through one handle share a request (`managed::joined`).
//!
//! No caller depends on another one: whichever is polled first takes the answer, and the request is cancelled
//! only when all have gone.

use crate::StateMachine;
use crate::effects::action::{Action, Answer, AnswerOf, RequestResult};
use crate::managed::{AnyReply, Joined, Managed, Request, RequestError};
use crate::node::Group;
use crate::runtime::lock;
use crate::types::version::ClusterVersion;
use bytes::Bytes;
use futures_util::FutureExt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

/// More than what precedes a command in its proposal.
const PREFIX_BYTES_MAX: usize = 64;
/// A larger command would leave little space for others.
const COMMAND_BYTES_MAX: usize = 8 << 10;

/// The request that a handle's next command may join.
#[derive(Default)]
pub(in crate::node) struct Latest(Mutex<Weak<Shared>>);

type Replies = Result<Vec<Option<AnyReply>>, RequestError>;

struct Shared {
    commands: Arc<Joined>,
    callers: Arc<Callers>,
    stage: Mutex<Stage>,
}

enum Stage {
    Waiting(crate::io::BoxFuture<RequestResult<Managed>>),
    Answered(Replies),
}

/// The wakers of the callers, by position. The answer wakes them all.
#[derive(Default)]
struct Callers(Mutex<Vec<Option<Waker>>>);

impl Wake for Callers {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *lock(&self.0));
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

impl Shared {
    fn poll(&self, position: usize, cx: &Context<'_>) -> Poll<Result<AnyReply, RequestError>> {
        let mut stage = lock(&self.stage);
        if let Stage::Waiting(request) = &mut *stage {
            // The waker is listed before the poll, so that it cannot miss the answer.
            let mut callers = lock(&self.callers.0);
            let count = callers.len().max(position + 1);
            callers.resize(count, None);
            callers[position] = Some(cx.waker().clone());
            drop(callers);

            let waker = Waker::from(self.callers.clone());
            let answer = std::task::ready!(request.poll_unpin(&mut Context::from_waker(&waker)));
            *stage = Stage::Answered(answer.map(replies));

            // This poll may have come before the answer's wake-up.
            lock(&self.callers.0).get_mut(position).map(Option::take);
            waker.wake();
        }

        Poll::Ready(match &mut *stage {
            Stage::Answered(Ok(replies)) => replies[position].take().ok_or(RequestError::ReplyLost),
            Stage::Answered(Err(error)) => Err(error.clone()),
            Stage::Waiting(_) => unreachable!("the request has been answered"),
        })
    }
}

fn replies(answer: Answer<Managed>) -> Vec<Option<AnyReply>> {
    let AnswerOf::Applied { response: Some(reply), .. } = answer else {
        unreachable!("commands were answered with {answer:?}")
    };

    // No application can name this type, so a lone command's reply never has it.
    match reply.downcast::<Vec<Option<AnyReply>>>() {
        Ok(replies) => replies.into_inner(),
        Err(reply) => vec![Some(reply)],
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns whether the core would treat `command` like any other of its version.
    #[inline]
    pub(super) fn may_join(&self, command: &[u8]) -> bool {
        let bytes_max = self.member.command_bytes_max.saturating_sub(PREFIX_BYTES_MAX);
        M::BATCHES
            && command.len() <= bytes_max.min(COMMAND_BYTES_MAX)
            && self.member.has_cluster_version(ClusterVersion::V6)
            && (self.machine_type.inspect)(command).is_some_and(|info| !info.frees_space)
    }

    /// Proposes a command that `may_join`.
    pub(super) async fn propose_joined(
        &self,
        command: Bytes,
        version: u32,
    ) -> Result<AnyReply, RequestError> {
        let (shared, position) = self.join(command, version)?;
        poll_fn(|cx| shared.poll(position, cx)).await
    }

    fn join(&self, command: Bytes, version: u32) -> Result<(Arc<Shared>, usize), RequestError> {
        let mut latest = lock(&self.latest.0);
        if let Some(shared) = latest.upgrade().filter(|it| it.commands.version == version)
            && let Some(position) = shared.commands.join(&command)
        {
            return Ok((shared, position));
        }

        self.check_hosted()?;
        let commands = Arc::new(Joined::new(command, version));
        let (member, group, joined) = (self.member.shared.clone(), self.id(), commands.clone());
        let propose =
            move |token| Action::Extension(Request::Propose { token, group, commands: joined });
        let request = Box::pin(async move { member.request(None, propose).await });

        let stage = Mutex::new(Stage::Waiting(request));
        let shared = Arc::new(Shared { commands, callers: Arc::default(), stage });
        *latest = Arc::downgrade(&shared);
        Ok((shared, 0))
    }
}
