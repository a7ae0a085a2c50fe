//! Checks commits and responses against each group's expected results (`Reference`) and against the
//! history of the clients' calls.

use super::World;
use crate::Machine;
use crate::checkers::history::Request;
use crate::kit::invariants::{Checked, Violation, ensure};
use crate::value::{Value, contrast};
use quorate_engine::codec::proposal::decode_serde_proposal;
use quorate_engine::core::action::{AnswerOf, RequestResult};
use quorate_engine::types::{Entry, EntryKind, LogIndex, Payload, Proposal};
use quorate_engine::{ApplyContext, Error, GroupId};

/// Returns whether a command that failed with `error` may still be applied.
fn is_outcome_unknown(error: &Error) -> bool {
    use Error::*;
    matches!(error, Timeout | TimeoutLeaderFail | TimeoutConnectionLost | Stopped)
}

impl<M: Machine> World<'_, M> {
    /// Handles a newly committed entry. If it is a client's command, computes the expected reply
    /// and state. Also checks that the engine had not refused the command, and that a retried
    /// command does not take effect twice.
    pub(super) fn on_commit(&mut self, group: GroupId, entry: &Entry) -> Checked {
        let proposal = (entry.kind == EntryKind::Command)
            .then(|| decode_serde_proposal::<M::Command>(&entry.data));
        let Some(Ok(Proposal { id, payload: Payload::Machine(_) })) = proposal else {
            return Ok(());
        };
        let (time, index) = (self.clients.next_time(), entry.index);
        let attempt = &self.clients.attempts[&id.seq];
        let call = &mut self.clients.calls[attempt.call];
        let Request::Command(command) = &call.request else { unreachable!("a read is in the log") };
        ensure!(
            attempt.refusal.is_none(),
            "refused-but-committed",
            "group {group}: {} was refused with {:?}, but is committed at index {index}",
            call.describe(),
            attempt.refusal
        );
        let reference = self.references.get_mut(&group).expect("every group has a reference");
        let (before, after) =
            reference.commit(command.clone(), ApplyContext { index, term: entry.term })?;
        self.summary.duplicates += u64::from(call.committed.replace((time, index)).is_some());
        if before != after
            && let Some(first) = call.took_effect.replace(index)
        {
            let detail = format!(
                "group {group}: a retry was applied twice. Client {} sent the command {} again \
                 because it got no reply. It took effect at index {first}, and changed the state \
                 again at index {index}{}\n  Put the client's ID and sequence number in the \
                 command, remember each client's latest number and reply in the state, and return \
                 that reply to a duplicate.",
                call.client,
                call.describe(),
                contrast(("before the duplicate", &before), ("after the duplicate", &after))
            );
            return Err(Violation { rule: "retry-applied-twice", detail });
        }
        Ok(())
    }

    /// Checks the engine's answer to a request, and passes it on to the client.
    pub(super) fn answered(&mut self, m: usize, token: u64, answer: RequestResult<M>) -> Checked {
        if let Some(group) = self.clients.final_reads.remove(&token) {
            return if answer.is_ok() { self.read_back(m, group) } else { Ok(()) };
        }
        // If no client used this request ID, the request was an administrative operation such as a
        // membership change. Its answer is ignored.
        let Some(attempt) = self.clients.attempts.get_mut(&token) else { return Ok(()) };
        match answer {
            Ok(AnswerOf::Applied { response, index, .. }) => {
                let (group, reply) = (self.clients.calls[attempt.call].group, Value::new(response));
                self.references[&group].check_reply(&format!("member {m}"), index, &reply)?;
                self.respond(token, Ok((reply, index)));
            }
            Ok(AnswerOf::Barrier { .. }) => self.serve_read(m, token)?,
            Ok(other) => unreachable!("a client's request is answered with {other:?}"),
            Err(error) => {
                attempt.refusal = Some(error.clone()).filter(|error| !is_outcome_unknown(error));
                self.respond(token, Err(error));
            }
        }
        Ok(())
    }

    /// Returns the applied index of member `m`'s replica of `group`, and a read-only view of that
    /// replica's state machine. Loads the replica if it was evicted. Returns `None` if the member
    /// has no such replica, or if an injected disk fault stops the member during the load.
    pub(super) fn view(
        &mut self,
        m: usize,
        group: GroupId,
    ) -> Result<Option<(LogIndex, M::View)>, Violation> {
        let applier = &mut self.live(m).engine.state.applier;
        match applier.load(group) {
            Ok(()) => Ok(applier.meta(group).map(|meta| meta.applied).zip(applier.view(group))),
            Err(error) => self.storage_error(m, &error).map(|()| None),
        }
    }

    /// Answers a read from member `m`'s local state, and checks that the answer is not stale.
    pub(super) fn serve_read(&mut self, m: usize, token: u64) -> Checked {
        let number = self.clients.attempts[&token].call;
        let group = self.clients.calls[number].group;
        let Some((applied, view)) = self.view(m, group)? else {
            self.respond(token, Err(Error::GroupElsewhere));
            return Ok(());
        };
        let (call, requests) = (&self.clients.calls[number], &self.spec.requests);
        let (Request::Read(query), Some(reads)) = (&call.request, &requests.reads) else {
            unreachable!("only reads are served from a view")
        };
        let answer = (reads.answer)(&view, query);
        let reference = &self.references[&group];
        reference.check_query(query)?;
        if let Some((floor, write)) = call.floor.filter(|(floor, _)| applied < *floor)
            && let Some(expected) = reference.stale_read_expectation(query, &answer, floor)?
        {
            let cause = match requests.has_barrier {
                true => "The read had passed a read barrier, so this is a bug in the engine.",
                false => {
                    "The workload reads without a read barrier, and a member's local view can lag \
                     behind. Use a linearizable read."
                }
            };
            let detail = format!(
                "group {group}: stale read. Member {m} answered client {}'s {} at index {applied}, \
                 but the command {} at index {floor} was acknowledged before the read began{}\n  \
                 {cause}",
                call.client,
                call.describe(),
                self.clients.calls[write].describe(),
                contrast(("expected", &expected), ("found", &answer))
            );
            return Err(Violation { rule: "stale-read", detail });
        }
        self.respond(token, Ok((answer, applied)));
        Ok(())
    }
}
