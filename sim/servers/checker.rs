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

use crate::checkers::call::{Answer, Call, CallId};
use crate::checkers::history::History;
use crate::checkers::model::Outcome;
use crate::checkers::raft::{Checked, ensure};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::{convert, errors};
use quorate::kv::codec::command::decode_proposal;
use quorate::kv::types::reply::{RangeReply, Reply, TxnReply};
use quorate::kv::types::{ApiError, Entry, EntryKind, GroupId, LogIndex, Term};
use quorate_dst::kit::trace::hash_bytes;
use quorate_engine::multiraft::output::BOOT_INDEX;
use std::collections::BTreeMap;
use tonic::Status;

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

type Log = BTreeMap<LogIndex, (Term, u64, usize)>;

#[derive(Default)]
pub struct Checker {
    pub history: History,
    /// The root group's committed entries. Each has its term, a hash of its data, and the machine
    /// that applied it first.
    log: Log,
    /// The committed entries of each non-root group. Responses from these groups are checked in
    /// `tenants`, not here.
    non_root: BTreeMap<GroupId, Log>,
    /// The HashKV for each (revision, compact revision), and the machine that reported it first.
    hashes: BTreeMap<(i64, i64), (u32, usize)>,
}

impl Checker {
    /// Creates the checker. `drift_ppm` bounds how much faster than true time a member's clock
    /// runs.
    pub fn new(drift_ppm: u64) -> Checker {
        Checker { history: History::new(1, drift_ppm), ..Checker::default() }
    }

    /// Returns the highest index that any member has applied in the root group, or `BOOT_INDEX` if
    /// none has applied an entry yet.
    pub fn committed(&self) -> LogIndex {
        self.log.last_key_value().map_or(BOOT_INDEX, |(index, _)| *index)
    }

    /// Returns the number of terms that have committed entries.
    pub fn terms(&self) -> u64 {
        let mut terms: Vec<Term> = self.log.values().map(|row| row.0).collect();
        terms.dedup();
        terms.len() as u64
    }

    pub fn revision(&self) -> i64 {
        self.history.model(GroupId::ROOT).revision()
    }

    /// Checks an entry that `host` is about to apply, and adds it to the history if it is new.
    pub fn applying(&mut self, now_us: u64, host: usize, group: GroupId, entry: &Entry) -> Checked {
        let mine = (entry.term, hash_bytes(&entry.data));
        let is_root = group == GroupId::ROOT;
        let log = if is_root { &mut self.log } else { self.non_root.entry(group).or_default() };
        if let Some((term, hash, first)) = log.get(&entry.index) {
            ensure!(
                (*term, *hash) == mine,
                "state-machine-safety",
                "index {}: member {host} applies {entry:?}, but member {first} applied a \
                 different entry of term {term}",
                entry.index
            );
            return Ok(());
        }
        log.insert(entry.index, (mine.0, mine.1, host));
        if !is_root {
            return Ok(());
        }
        let proposal = match entry.kind {
            EntryKind::Command => decode_proposal(&entry.data).ok(),
            _ => None,
        };
        self.history.commit(now_us, group, entry, proposal)
    }

    /// Checks a successful response, and converts it to an `Answer`.
    pub fn check_response(
        &mut self,
        now_us: u64,
        id: CallId,
        call: &Call,
        response: &Response,
    ) -> Result<Answer, crate::checkers::raft::Violation> {
        let header = response.header().copied().unwrap_or_default();
        let revision = header.revision;
        let answer = match (call, response) {
            (Call::Write(command), _) => {
                let fits = |outcome: &Outcome| {
                    expected_response(outcome, &header).as_ref() == Some(response)
                };
                match self.history.find_index(id, fits) {
                    Ok((index, outcome)) => Answer::Wrote { reply: outcome.reply, revision, index },
                    Err(near) => {
                        ensure!(
                            false,
                            "wrong-reply",
                            "no committed entry explains the response to {command:?}\n  \
                             got        {response:?}\n  candidates {near:?}"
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
                let model = self.history.model(GroupId::ROOT);
                let reply: TxnReply = model.read_txn_at(request, revision);
                let outcome = Outcome { reply: Ok(Reply::Txn(reply.clone())), revision };
                let expected = expected_response(&outcome, &header);
                ensure!(
                    expected.as_ref() == Some(response),
                    "wrong-read",
                    "{request:?}\n  got      {response:?}\n  expected {expected:?}"
                );
                Answer::ReadTxn { reply, revision }
            }
            (Call::KeepAlive(_), Response::KeepAlive(r)) => {
                Answer::KeptAlive { ttl_seconds: r.ttl }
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

    /// Treats a call as timed out, because its response makes no sense. Such a response normally
    /// ends the run with a violation, so this is reached only if that invariant is disabled.
    fn abandon_call(&mut self, id: CallId) -> Answer {
        self.history.abandon(id);
        Answer::Failed { error: ApiError::Timeout, never: false }
    }

    /// Checks an error response. An error that is not in `errors::ALL` leaves the call's outcome
    /// unknown.
    pub fn check_error(&mut self, now_us: u64, id: CallId, status: &Status) -> Checked {
        match api_error(status) {
            Some(error) => {
                let never = is_never(&error);
                self.history.end(now_us, id, Answer::Failed { error, never })
            }
            None => {
                self.history.abandon(id);
                Ok(())
            }
        }
    }

    /// Checks that all members report the same HashKV for the same revision and compact revision.
    pub fn hash_kv(&mut self, host: usize, response: &pb::HashKvResponse) -> Checked {
        let key = (response.hash_revision, response.compact_revision);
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
    )
}
