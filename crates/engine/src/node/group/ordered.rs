//! Several commands of one session in flight.
//!
//! The group's state alone keeps their order, by refusing a command that comes early. This file sends such
//! commands again in the right order, so that one lost command costs its successors one more attempt each.

use crate::codec::checksum::crc32;
use crate::managed::{Operation, RequestError};
use crate::node::Group;
use crate::node::turns::Place;
use crate::{Error, SessionId, StateMachine};
use futures_util::future::maybe_done;
use quorate_raft::probes::probe;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

impl<M: StateMachine> Group<M> {
    /// Like [`propose_once`](Self::propose_once), but a session may have many such commands in flight, through any
    /// members. The group applies them in the order of their sequence numbers, which must be consecutive.
    ///
    /// A command waits for its predecessors, and fails with [`RequestError::OutOfOrder`] if one does not come in
    /// time. A session keeps the replies to its latest 256 commands, so have no more in flight.
    pub async fn propose_in_order(
        &self,
        session: SessionId,
        sequence: u64,
        command: M::Command,
    ) -> Result<M::Reply, RequestError> {
        let (digest, version) = ((self.digest)(&command), M::command_version(&command));
        let command = (self.encode)(&command).ok_or(Error::UndecodableCommand)?;
        let digest = digest.unwrap_or_else(|| crc32(&command));
        let operation = Operation::ApplyInOrder { id: session, sequence, digest, command };

        let place = Place::take(&self.member.turns, (self.id(), session, sequence));
        let mut backoff = self.backoff();
        let mut is_first = true;
        loop {
            place.wait_for_turn().await;

            // The first poll queues the command.
            let mut attempt = pin!(maybe_done(self.submit(operation.clone(), version)));
            _ = poll_fn(|cx| Poll::Ready(attempt.as_mut().poll(cx))).await;
            place.on_sent();

            attempt.as_mut().await;
            let error = match attempt.take_output().expect("the attempt has ended") {
                Err(error @ RequestError::OutOfOrder { .. }) => error,
                result => return result.map(|reply| reply.expect("a command's reply")),
            };

            probe("managed/early-command-resent");
            place.on_refused();
            if !std::mem::take(&mut is_first) && !backoff.wait().await? {
                return Err(error);
            }
        }
    }
}
