//! Checks commits and responses against each group's expected results (`Reference`) and against the
//! history of the clients' calls.

use super::User;
use super::binaries::PreviousView;
use crate::faults::Fault;
use crate::kit::difference::contrast;
use crate::kit::invariants::{Checked, Violation};
use crate::kit::linearizability::SearchResult;
use crate::machine::history::{Call, Request};
use crate::value::Value;
use crate::world::client::CallId;
use crate::world::{Slot, World, decode_entry};
use crate::{Retry, ensure};
use quorate_engine::core::action::{AnswerOf, RequestResult};
use quorate_engine::extension::ApplyHooks;
use quorate_engine::managed::{AnyView, Command, Managed, Operation, Reply, Services};
use quorate_engine::types::{Entry, LogIndex, Payload};
use quorate_engine::{ApplyContext, Error, GroupId, Indexed, RequestError};

const DEDUPLICATE: &str = "Put the client's ID and sequence number in the command, remember each client's \
    latest number and reply in the state, and return that reply to a duplicate. Or use sessions, and \
    `Retry::InSession`.";

/// Returns whether a command that failed with `error` may be in the log.
fn is_outcome_unknown(error: &RequestError) -> bool {
    use RequestError::{ReplyLost, SequenceUsed, SessionExpired};
    // A session refuses a command once it is in the log.
    error.is_outcome_unknown() || matches!(error, ReplyLost | SequenceUsed { .. } | SessionExpired)
}

/// Reports a retry that left the state unchanged, but got another reply than the first attempt.
fn answered_twice(call: &Call) -> Violation {
    let detail = format!(
        "group {}: a retry was applied twice. Client {} sent the command {} again because it got no \
         reply, and the second copy got another reply than the one that took effect\n  {DEDUPLICATE}",
        call.group,
        call.client,
        call.describe()
    );
    Violation { rule: "retry-applied-twice", detail }
}

impl World<User<'_>> {
    /// Handles a newly committed entry. If it is a client's command, computes the expected reply
    /// and state. Also checks that the engine had not refused the command, and that a retried
    /// command does not take effect twice.
    pub(super) fn check_commit(&mut self, group: GroupId, entry: &Entry) -> Checked {
        self.note_commit(group, entry.index);
        let mut proposals = decode_entry::<User>(entry).into_iter();
        while let Some((token, Payload::Machine(command))) = proposals.next() {
            self.check_command(group, entry, token, command, proposals.len() == 0)?;
        }
        Ok(())
    }

    fn check_command(
        &mut self,
        group: GroupId,
        entry: &Entry,
        token: CallId,
        command: Command,
        ends_entry: bool,
    ) -> Checked {
        let (time, index) = (self.app.next_time(), entry.index);
        self.check_time(group, command.stamp)?;
        let is_message = matches!(command.operation, Operation::Deliver { .. });
        let is_call = command.operation.command().is_some() && !is_message;
        let reference = self.app.references.get_mut(&group).expect("every group has a reference");
        let (before, after) = reference.commit(
            token,
            command.clone(),
            ApplyContext { index, term: entry.term },
            ends_entry,
        )?;
        self.check_messages(group, &command, index)?;
        if !is_call {
            return Ok(());
        }
        let (_, attempt) = &self.app.attempts[&token];
        let call = &mut self.app.calls[attempt.call.expect("a barrier is not in the log")];
        ensure!(
            attempt.refusal.is_none(),
            "refused-but-committed",
            "group {group}: {} was refused with {:?}, but is committed at index {index}",
            call.describe(),
            attempt.refusal
        );
        self.report.count("duplicates", call.committed.replace((time, index)).is_some().into());

        let reply = self.app.references[&group].last_reply();
        match &mut call.first_reply {
            Some((first, differs)) => *differs |= first != reply,
            none => *none = (before != after).then(|| (reply.clone(), false)),
        }
        if before != after
            && let Some(first) = call.took_effect.replace(index)
        {
            let detail = format!(
                "group {group}: a retry was applied twice. Client {} sent the command {} again \
                 because it got no reply. It took effect at index {first}, and changed the state \
                 again at index {index}{}\n  {DEDUPLICATE}",
                call.client,
                call.describe(),
                contrast(("before the duplicate", &before), ("after the duplicate", &after))
            );
            return Err(Violation { rule: "retry-applied-twice", detail });
        }
        Ok(())
    }

    /// Checks the engine's answer to a client's request, and passes it on.
    pub(super) fn check_answer(
        &mut self,
        m: usize,
        id: CallId,
        answer: RequestResult<Managed>,
    ) -> Checked {
        let Some((group, attempt)) = self.app.attempts.get_mut(&id) else {
            return self.check_operator_answer(m, id, answer);
        };
        match answer {
            Ok(AnswerOf::Applied { response, index, .. }) => {
                let (reference, member) = (&self.app.references[&*group], format!("member {m}"));
                let reply = response.map(self.app.spec.reply);
                reference.check_reply(
                    &member,
                    (index, id),
                    &Value::new(reply.clone().map_or(Reply::Done, Reply::Applied)),
                )?;
                self.answer(id, Ok((reply, index)));
                Ok(())
            }
            Ok(AnswerOf::Barrier { applied, .. }) => {
                let floor = attempt.floor;
                ensure!(
                    applied >= floor,
                    "lost-write",
                    "group {group}: member {m} serves index {applied}, but {floor} was acknowledged"
                );
                self.serve_read(m, id)
            }
            Ok(other) => unreachable!("a client's request is answered with {other:?}"),
            Err(error) => {
                attempt.refusal = Some(error.clone()).filter(|error| !is_outcome_unknown(error));
                // A session's file need not keep a reply that its client has moved past.
                let is_answered = attempt.call.is_some_and(|it| self.app.calls[it].end.is_some());
                ensure!(
                    error != RequestError::ReplyLost
                        || !self.app.spec.has_own_store()
                        || is_answered,
                    "session-reply",
                    "group {group}: member {m} has lost the reply to {attempt:?}. Check that the reply \
                     survives postcard"
                );
                ensure!(
                    error != RequestError::ReplyLost || self.app.spec.has_own_store(),
                    "command-encoding",
                    "group {group}: a session has lost the reply to {attempt:?}, so the reply does not \
                     survive postcard"
                );
                ensure!(
                    error != RequestError::SessionsOff,
                    "command-encoding",
                    "the workload uses `Retry::InSession`, but {error}"
                );
                self.answer(id, Err(error));
                Ok(())
            }
        }
    }

    /// Returns a replica's applied index and view, unless reading it might fail. The user's functions have
    /// no way to report a storage error.
    pub(super) fn readable_view(
        &mut self,
        m: usize,
        group: GroupId,
    ) -> Result<(LogIndex, Indexed<AnyView>), Error> {
        let Slot { damaged, armed_disk_fault, .. } = self.slots[m];
        let live = self.live(m);
        if armed_disk_fault == Some(Fault::IoError)
            || live.applier().is_quarantined(group)
            || damaged.is_some() && live.verify_store().is_err()
        {
            return Err(Error::Damaged);
        }
        // After a crash, a store of the application's own is ahead until the log has been replayed.
        let stored = Services::stored_index;
        if live.machine(group).is_some_and(|machine| stored(machine) > live.applied(group)) {
            return Err(Error::NoLeader);
        }
        Ok((live.applied(group), live.view(group).ok_or(Error::GroupElsewhere)?))
    }

    /// Checks each group's whole history, at the end of a run.
    pub(super) fn check_histories(&mut self) -> Checked {
        // Real time has passed, so an `apply` that reads the clock may now give other results.
        self.app.references.values().try_for_each(|reference| reference.replay())?;
        let Some(model) = &self.app.spec.model else { return Ok(()) };
        for &group in self.app.references.keys() {
            let calls: Vec<_> = self.app.calls.iter().filter(|call| call.group == group).collect();
            match model(&calls, self.report.trace.is_on()) {
                SearchResult::Order => {}
                SearchResult::Undecided => self.report.count("undecided", 1),
                SearchResult::None { longest, stuck } => {
                    let is_repeated = |call: &&&Call| matches!(call.first_reply, Some((_, true)));
                    if self.app.spec.requests.retry == Retry::UntilAnswered
                        && let Some(call) = calls.iter().find(is_repeated)
                    {
                        return Err(answered_twice(call));
                    }

                    let detail = format!(
                        "group {group}: no order of the calls explains their responses in the model. \
                     {longest} calls fit, and then none of these can be next:{stuck}"
                    );
                    return Err(Violation { rule: "not-linearizable", detail });
                }
            }
        }
        Ok(())
    }

    /// Answers a read from member `m`'s local state, and checks that the answer is not stale.
    pub(super) fn serve_read(&mut self, m: usize, token: u64) -> Checked {
        let &(group, ref attempt) = &self.app.attempts[&token];
        let Some(number) = attempt.call else {
            self.answer(token, Ok((None, attempt.floor)));
            return Ok(());
        };
        let (applied, view) = match self.readable_view(m, group) {
            Ok(found) => found,
            Err(error) => return self.fail(token, error),
        };
        let (call, requests) = (&self.app.calls[number], &self.app.spec.requests);
        let (Request::Read(query), Some(reads)) = (&call.request, &requests.reads) else {
            unreachable!("only reads are served from a view")
        };
        // The workload's queries are written for the current binary.
        if view.is::<PreviousView>() {
            self.answer(token, Ok((None, applied)));
            return Ok(());
        }
        let answer = (reads.answer)(&view, query);
        let reference = &self.app.references[&group];
        reference.check_query(query)?;
        if let Some((floor, write)) = call.floor.filter(|(floor, _)| applied < *floor)
            && let Some(expected) = reference.stale_read_expectation(query, &answer, floor)?
        {
            let detail = format!(
                "group {group}: stale read. Member {m} answered client {}'s {} at index {applied}, \
                 but the command {} at index {floor} was acknowledged before the read began{}\n  \
                 The workload reads without a read barrier, and a member's local view can lag \
                 behind. Use a linearizable read.",
                call.client,
                call.describe(),
                self.app.calls[write].describe(),
                contrast(("expected", &expected), ("found", &answer))
            );
            return Err(Violation { rule: "stale-read", detail });
        }
        self.answer(token, Ok((Some(answer), applied)));
        Ok(())
    }
}
