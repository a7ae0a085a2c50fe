//! Checks applied entries and gRPC responses against the reference model.
//!
//! A gRPC response does not include its command's log index, so the checker has to find the entry.
//! It takes the first entry that:
//!
//! - has the same command and outcome,
//! - follows everything acknowledged before the call began, and
//! - is not yet matched to another response.
//!
//! Calls are checked in the order in which they end, so the first such entry is always a valid
//! choice. The remaining checks are in `history`, as for the `members` tier.

use super::failure::is_unprocessed;
use crate::checkers::call::{Answer, Call, CallId, is_refusal};
use crate::checkers::history::{History, proposals_of};
use crate::checkers::model::{Model, Outcome};
use crate::checkers::views::Publication;
use crate::describe;
use crate::plan::Plan;
use crate::workload::ProgramChecker;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::{convert, errors};
use quorate::kv::types::command::Proposal;
use quorate::kv::types::reply::{RangeReply, Reply, TxnReply};
use quorate::kv::types::{AnyCommand, ApiError, Command, Entry, GroupId, LogIndex};
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::multiraft::output::BOOT_INDEX;
use std::collections::BTreeMap;
use tonic::Status;

/// A call that has been sent and entered in the history.
pub struct Sent {
    pub id: CallId,
    pub group: GroupId,
    pub user: &'static str,
    pub call: Call,
}

/// A gRPC response. Its `Debug` text is mixed into the trace hash.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Range(pb::RangeResponse),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    LeaseTtl(pb::LeaseTimeToLiveResponse),
}

impl Response {
    pub fn header(&self) -> Option<&pb::ResponseHeader> {
        match self {
            Response::Put(r) => r.header.as_ref(),
            Response::Delete(r) => r.header.as_ref(),
            Response::Txn(r) => r.header.as_ref(),
            Response::Range(r) => r.header.as_ref(),
            Response::Compact(r) => r.header.as_ref(),
            Response::Grant(r) => r.header.as_ref(),
            Response::Revoke(r) => r.header.as_ref(),
            Response::KeepAlive(r) => r.header.as_ref(),
            Response::LeaseTtl(r) => r.header.as_ref(),
        }
    }
}

/// Returns the full response that a command with this outcome should get, or `None` for an error.
fn expected_response(outcome: &Outcome, header: &pb::ResponseHeader) -> Option<Response> {
    let header = pb::ResponseHeader { revision: outcome.revision, ..*header };
    let at = Some(header);
    Some(match outcome.reply.clone().ok()? {
        Reply::Put(reply) => Response::Put(convert::put_reply_to_proto(at, reply)),
        Reply::DeleteRange(reply) => Response::Delete(convert::delete_reply_to_proto(at, reply)),
        Reply::Txn(reply) => Response::Txn(convert::txn_reply_to_proto(header, reply)),
        Reply::Compact => Response::Compact(pb::CompactionResponse { header: at }),
        Reply::LeaseGrant { id, ttl_seconds } => Response::Grant(pb::LeaseGrantResponse {
            header: at,
            id: id.0,
            ttl: ttl_seconds,
            error: String::new(),
        }),
        Reply::LeaseRevoke => Response::Revoke(pb::LeaseRevokeResponse { header: at }),
        _ => return None,
    })
}

/// A committed entry, with the time at which it was first applied.
struct Committed {
    entry: Entry,
    applied_us: u64,
}

type Log = BTreeMap<LogIndex, Committed>;

pub struct Checker {
    pub history: History,
    pub programs: ProgramChecker,
    drift_ppm: u64,
    is_verbose: bool,
    logs: BTreeMap<GroupId, Log>,
    /// The initial state of each group that `history` models. Responses from the other groups are
    /// checked in `tenants`.
    initial: BTreeMap<GroupId, Model>,
    /// The HashKV for each (group, revision, compact revision), and the machine that reported it
    /// first.
    hashes: BTreeMap<(GroupId, i64, i64), (u32, usize)>,
}

impl Checker {
    pub fn new(plan: &Plan, is_verbose: bool) -> Checker {
        let drift_ppm = plan.drift_ppm();
        let mut history = History::new(1, drift_ppm);
        history.lease_grace(plan.election_us());
        if is_verbose {
            history.keep_record();
        }

        Checker {
            is_verbose,
            history,
            programs: ProgramChecker::new(drift_ppm),
            drift_ppm,
            logs: BTreeMap::new(),
            initial: [(GroupId::ROOT, Model::default())].into(),
            hashes: BTreeMap::new(),
        }
    }

    fn log(&self, group: GroupId) -> impl DoubleEndedIterator<Item = &Committed> {
        self.logs.get(&group).into_iter().flat_map(Log::values)
    }

    /// Returns the highest index that any member has applied in `group`, or `BOOT_INDEX` if none
    /// has applied an entry yet.
    pub fn committed(&self, group: GroupId) -> LogIndex {
        self.log(group).next_back().map_or(BOOT_INDEX, |it| it.entry.index)
    }

    pub fn revision(&self, group: GroupId) -> i64 {
        self.history.model(group).revision()
    }

    /// Starts to model `group`, whose state is `initial` once any backup has been loaded into it.
    pub fn add_group(&mut self, group: GroupId, initial: Model) -> Checked {
        self.history.add_group(group, self.drift_ppm);
        self.history.inherit(group, initial.clone());
        self.initial.insert(group, initial);
        let mut log = self.logs.get(&group).into_iter().flat_map(Log::values);
        log.try_for_each(|it| {
            self.history.commit(it.applied_us, group, &it.entry, proposals_of(&it.entry))
        })
    }

    /// Returns the state of a modelled group just after the entry at `index`.
    pub fn model_at(&self, group: GroupId, index: LogIndex) -> Model {
        let mut model = self.initial[&group].clone();
        for Committed { entry, .. } in self.log(group).take_while(|it| it.entry.index <= index) {
            for Proposal { caller, command, .. } in proposals_of(entry) {
                if let AnyCommand::Keyspace(command) = command
                    && !matches!(command, Command::Load(_))
                {
                    model.apply_for(caller.as_ref(), &command, entry.index, entry.term);
                }
            }
        }
        model
    }

    /// Adds a committed entry to the history. Describes it for the event log if it is new.
    pub fn on_commit(
        &mut self,
        now_us: u64,
        group: GroupId,
        entry: &Entry,
    ) -> Result<Option<String>, Violation> {
        let log = self.logs.entry(group).or_default();
        if log.contains_key(&entry.index) {
            return Ok(None);
        }
        log.insert(entry.index, Committed { entry: entry.clone(), applied_us: now_us });

        if self.initial.contains_key(&group) {
            self.history.commit(now_us, group, entry, proposals_of(entry))?;
        }
        Ok(self.is_verbose.then(|| self.describe_commit(group, entry)))
    }

    fn describe_commit(&self, group: GroupId, entry: &Entry) -> String {
        let what = describe::DESCRIBER.entry(entry);
        let mut text = format!("first to apply {}@{}: {what}", entry.index, entry.term);
        if self.initial.contains_key(&group) {
            text += &format!(" (rev {})", self.revision(group));
        }
        text
    }

    /// A keyspace that is being loaded from a backup is not yet what the model begins with.
    pub fn check_publication(&self, publication: &Publication<'_>) -> Checked {
        let group = publication.group;
        match self.initial.get(&group) {
            Some(initial) if publication.view.revision() > initial.revision() => {
                publication.check(self.history.model(group), self.committed(group))
            }
            _ => Ok(()),
        }
    }

    /// Finds the entry of a write (see `History::find_index`). The entry has no caller if the
    /// member that received the write had not enabled auth yet.
    fn find_entry(
        &mut self,
        sent: &Sent,
        fits: impl Fn(&Outcome) -> bool,
    ) -> Result<(LogIndex, Outcome), Vec<(LogIndex, Outcome)>> {
        self.history.find_index(sent.id, Some(sent.user), &fits).or_else(|near| {
            self.history.find_index(sent.id, None, &fits).map_err(|more| [near, more].concat())
        })
    }

    /// Checks a successful response, and converts it to an `Answer`.
    pub fn check_response(
        &mut self,
        now_us: u64,
        sent: &Sent,
        response: &Response,
    ) -> Result<Answer, Violation> {
        let Sent { id, group, user, ref call } = *sent;
        self.history.check_read_decision(id, user, true)?;
        let header = response.header().copied().unwrap_or_default();
        let revision = header.revision;
        let answer = match (call, response) {
            (Call::Write(_), _) => {
                let fits = |outcome: &Outcome| {
                    expected_response(outcome, &header).as_ref() == Some(response)
                };
                match self.find_entry(sent, fits) {
                    Ok((index, outcome)) => Answer::Wrote { reply: outcome.reply, revision, index },
                    Err(near) => {
                        ensure!(
                            false,
                            "wrong-reply",
                            "group {group}: no committed entry explains the response to `{}` at \
                             revision {revision}{}",
                            describe::call(call),
                            contrast_with_nearest(response, &near)
                        );
                        return Ok(self.abandon_call(id));
                    }
                }
            }
            (Call::Range(_), Response::Range(r)) => {
                let kvs = r.kvs.iter().cloned().map(convert::key_value_from_proto).collect();
                let reply = RangeReply { kvs, more: r.more, count: r.count };
                Answer::Range { reply, revision }
            }
            (Call::ReadTxn(request), Response::Txn(_)) => {
                let model = self.history.model(group);
                let reply: TxnReply = model.read_txn_at(request, revision);
                let outcome = Outcome { reply: Ok(Reply::Txn(reply.clone())), revision };
                let expected = expected_response(&outcome, &header);
                ensure!(
                    expected.as_ref() == Some(response),
                    "wrong-read",
                    "group {group}: wrong response to `{}` at revision {revision}{}",
                    describe::call(call),
                    contrast(("answered", &Some(response)), ("expected", &expected))
                );
                Answer::ReadTxn { reply, revision }
            }
            (Call::KeepAlive(_), Response::KeepAlive(r)) => {
                Answer::KeptAlive { ttl_seconds: r.ttl }
            }
            (Call::LeaseTtl(_), Response::LeaseTtl(r)) => {
                Answer::LeaseTtl { granted_seconds: r.granted_ttl, remaining_seconds: r.ttl }
            }
            (call, response) => {
                ensure!(
                    false,
                    "wrong-kind",
                    "{call:?} got a response of the wrong type: {response:?}"
                );
                return Ok(self.abandon_call(id));
            }
        };
        self.history.end(now_us, id, answer.clone())?;
        Ok(answer)
    }

    /// Ends a call whose outcome the client does not learn.
    pub fn abandon_call(&mut self, id: CallId) -> Answer {
        self.history.abandon(id);
        Answer::Failed { error: ApiError::Timeout, never: false }
    }

    /// Checks an error response. An error that is not in `errors::ALL` leaves the call's outcome
    /// unknown.
    pub fn check_error(
        &mut self,
        now_us: u64,
        sent: &Sent,
        status: &Status,
    ) -> Result<Answer, Violation> {
        if is_unprocessed(status) {
            let answer = Answer::Failed { error: ApiError::Stopped, never: true };
            self.history.end(now_us, sent.id, answer.clone())?;
            return Ok(answer);
        }

        let Some(error) = api_error(status) else { return Ok(self.abandon_call(sent.id)) };
        if error == ApiError::PermissionDenied {
            self.history.check_read_decision(sent.id, sent.user, false)?;
        }
        let is_logged = self.find_entry(sent, |it| it.reply.as_ref() == Err(&error)).is_ok();
        // A refusal that is not in the Raft log was made before the command was proposed.
        let never = is_never(&error) || is_refusal(&error) && !is_logged;
        let answer = Answer::Failed { error, never };
        self.history.end(now_us, sent.id, answer.clone())?;
        Ok(answer)
    }

    /// Checks that all members report the same HashKV for the same revision and compact revision.
    pub fn hash_kv(
        &mut self,
        group: GroupId,
        host: usize,
        response: &pb::HashKvResponse,
    ) -> Checked {
        let key = (group, response.hash_revision, response.compact_revision);
        let (hash, first) = *self.hashes.entry(key).or_insert((response.hash, host));
        ensure!(
            hash == response.hash,
            "hash-kv",
            "member {host} returned {response:?}, but member {first} returned hash {hash} for the \
             same history"
        );
        Ok(())
    }
}

/// Returns the `ApiError` that has the code and message of `status`, if any.
fn api_error(status: &Status) -> Option<ApiError> {
    let is_it = |error: &&ApiError| errors::row(error) == (status.code(), status.message());
    errors::ALL.iter().find(is_it).cloned()
}

/// Returns whether a command that failed with `error` is guaranteed never to be applied. These
/// errors are all raised before the command is proposed.
fn is_never(error: &ApiError) -> bool {
    use ApiError::*;
    matches!(
        error,
        EmptyKey
            | ValueProvided
            | LeaseProvided
            | TooManyOps
            | DuplicateKey
            | InvalidSortOption
            | RequestTooLarge
            | TooManyRequests
            | InvalidAuthToken
            | KeyspaceElsewhere
    )
}

/// Shows how `response` differs from that of the candidate entry with the nearest revision.
fn contrast_with_nearest(response: &Response, candidates: &[(LogIndex, Outcome)]) -> String {
    let header = response.header().copied().unwrap_or_default();
    let nearest = candidates.iter().min_by_key(|it| it.1.revision.abs_diff(header.revision));
    let Some((index, outcome)) = nearest else { return format!(": {response:?}") };
    let difference = match expected_response(outcome, &header) {
        Some(expected) => contrast(("answered", response), ("expected", &expected)),
        None => contrast(("answered", response), ("expected", outcome)),
    };
    format!("; the nearest of {} is at index {index}{difference}", candidates.len())
}
