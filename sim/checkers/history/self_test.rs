//! Checker self-tests. Each corrupts one record of a valid history and expects a violation.

use super::History;
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::control::control;
use bytes::Bytes;
use quorate::kv::types::command::{CompactRequest, Proposal, PutRequest, RangeRequest};
use quorate::kv::types::reply::{PutReply, Reply};
use quorate::kv::types::{
    ApiError, Command, Entry, EntryKind, GroupId, KeyRange, LeaseId, LogIndex, RequestId, Term,
};
use quorate_dst::kit::raft::Violation;
use quorate_engine::multiraft::output::BOOT_INDEX;

const G: GroupId = GroupId(1);

fn put(value: &'static str) -> Command {
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(value.as_bytes()));
    Command::Put(PutRequest { key, value, ..PutRequest::default() })
}

fn read(revision: i64) -> RangeRequest {
    RangeRequest { range: KeyRange::single("k"), revision, ..RangeRequest::default() }
}

/// Wraps `command` in a proposal with sequence number `seq`.
pub(super) fn proposal(seq: u64, command: Command) -> Proposal {
    Proposal {
        id: RequestId { origin: 1, seq },
        caller: None,
        origin: None,
        command: command.into(),
    }
}

pub(super) fn at(n: u64) -> LogIndex {
    LogIndex(BOOT_INDEX.0 + n)
}

pub(super) fn log(n: u64) -> Entry {
    Entry { term: Term(1), index: at(n), kind: EntryKind::Command, data: Bytes::new() }
}

fn wrote(revision: i64, n: u64) -> Answer {
    Answer::Wrote { reply: Ok(Reply::Put(PutReply::default())), revision, index: at(n) }
}

fn failed(error: ApiError) -> Answer {
    Answer::Failed { error, never: false }
}

pub fn self_check() {
    // Two acknowledged writes, then one read, then one rejected write.
    let scenario = |corruption: u8| -> Result<(), Violation> {
        let mut h = History::new(1, 0);
        for seq in 1..=2_u64 {
            let command = put(if seq == 1 { "a" } else { "b" });
            let call = h.begin(seq * 10, G, Call::Write(command.clone()));
            h.commit(seq * 10 + 1, G, &log(seq), Some(proposal(seq, command)))?;
            let revision = 1 + seq as i64 + i64::from(corruption == 1 && seq == 2);
            h.end(seq * 10 + 2, call, wrote(revision, seq))?;
        }
        let call = h.begin(40, G, Call::Range(read(0)));
        let revision = if corruption == 2 { 2 } else { 3 };
        let mut reply = h.model(G).range_at(&read(0), revision);
        if corruption == 3 {
            reply.kvs[0].value = Bytes::from_static(b"a");
        }

        h.end(41, call, Answer::Range { reply, revision })?;
        if corruption == 4 {
            h.commit(50, G, &log(3), Some(proposal(1, put("a"))))?;
        }
        let call = h.begin(60, G, Call::Write(put("c")));
        match corruption {
            5 => h.end(61, call, wrote(4, 3))?,
            7 => h.end(61, call, wrote(3, 2))?,
            _ => {
                let error = ApiError::TooManyRequests;
                h.end(61, call, Answer::Failed { error, never: true })?;
            }
        }
        if corruption == 6 {
            h.commit(62, G, &log(3), Some(proposal(9, put("c"))))?;
        }
        Ok(())
    };
    let expected = [
        "wrong-reply",
        "linearizable-read",
        "wrong-read",
        "applied-twice",
        "acked-not-committed",
        "refused-but-done",
        "answered-twice",
    ];
    for (corruption, rule) in (1_u8..).zip(expected) {
        control(rule, |corrupt| scenario(if corrupt { corruption } else { 0 }));
    }
    writes();
    reads();
}

fn writes() {
    // The first attempt at a repeated write is committed before or after the client repeats it.
    for is_committed_early in [true, false] {
        control("refused-but-done", |corrupt| {
            let mut h = History::new(1, 0);
            let call = h.begin(1, G, Call::Write(put("d")));
            let other = proposal(1, put(if corrupt { "d" } else { "e" }));
            if is_committed_early {
                h.commit(2, G, &log(1), Some(other))?;
                return h.repeat(call);
            }
            h.repeat(call)?;
            h.commit(2, G, &log(1), Some(other))?;
            h.commit(3, G, &log(2), Some(proposal(2, put("d"))))
        });
    }
    control("wrong-alarm", |corrupt| {
        let mut h = History::new(1, 0);
        let call = h.begin(1, G, Call::Write(put("d")));
        h.end(2, call, failed(if corrupt { ApiError::NoSpace } else { ApiError::Timeout }))
    });
    control("refused-for-space", |corrupt| {
        let mut h = History::new(1, 0);
        h.quota = true;
        let revoke = Command::LeaseRevoke { ids: vec![LeaseId(7)], leader: None };
        let call = h.begin(1, G, Call::Write(if corrupt { revoke } else { put("d") }));
        h.end(2, call, failed(ApiError::NoSpace))
    });
    // The client gets a `LeaseNotFound` error. That is valid only if its command is in the Raft log
    // and failed with that error when it was applied.
    control("wrong-verdict", |corrupt| {
        let mut h = History::new(1, 0);
        let revoke = Command::LeaseRevoke { ids: vec![LeaseId(7)], leader: None };
        let call = h.begin(1, G, Call::Write(revoke.clone()));
        let logged = if corrupt { put("other") } else { revoke };
        h.commit(2, G, &log(1), Some(proposal(1, logged)))?;
        h.end(3, call, failed(ApiError::LeaseNotFound))
    });
    control("wrong-command", |corrupt| {
        let mut h = History::new(1, 0);
        let call = h.begin(1, G, Call::Write(put("a")));
        let logged = put(if corrupt { "b" } else { "a" });
        h.commit(2, G, &log(1), Some(proposal(1, logged)))?;
        h.end(3, call, wrote(2, 1))
    });
    control("wrong-kind", |corrupt| {
        let mut h = History::new(1, 0);
        let call = h.begin(1, G, Call::Write(put("a")));
        h.commit(2, G, &log(1), Some(proposal(1, put("a"))))?;
        let other = Answer::KeptAlive { ttl_seconds: 1 };
        h.end(3, call, if corrupt { other } else { wrote(2, 1) })
    });
    control("undecodable", |corrupt| {
        let kind = if corrupt { EntryKind::Command } else { EntryKind::Empty };
        History::new(1, 0).commit(1, G, &Entry { kind, ..log(1) }, None)
    });
    control("commit-gap", |corrupt| {
        let mut h = History::new(1, 0);
        h.commit(1, G, &log(if corrupt { 2 } else { 1 }), Some(proposal(1, put("a"))))
    });
    // Puts of "a" and "b" commit in that order. After "b" is acknowledged, a second call puts "a"
    // again. With `corrupt`, that late call gets the result of the first put of "a", which violates
    // real-time order.
    control("real-time-order", |corrupt| {
        let mut h = History::new(1, 0);
        let early = h.begin(1, G, Call::Write(put("a")));
        h.commit(2, G, &log(1), Some(proposal(1, put("a"))))?;
        let second = h.begin(3, G, Call::Write(put("b")));
        h.commit(4, G, &log(2), Some(proposal(2, put("b"))))?;
        h.end(5, second, wrote(3, 2))?;
        let late = h.begin(6, G, Call::Write(put("a")));
        h.end(7, if corrupt { late } else { early }, wrote(2, 1))
    });
}

fn reads() {
    // Two writes, at revisions 2 and 3, optionally followed by a compaction at 3.
    let scenario = |compacted: bool| -> Result<History, Violation> {
        let mut h = History::new(1, 0);
        for (seq, value) in [(1, "a"), (2, "b")] {
            h.commit(seq, G, &log(seq), Some(proposal(seq, put(value))))?;
        }
        if compacted {
            let compact = Command::Compact(CompactRequest { revision: 3, physical: false });
            let call = h.begin(3, G, Call::Write(compact.clone()));
            h.commit(4, G, &log(3), Some(proposal(3, compact)))?;
            let answer = Answer::Wrote { reply: Ok(Reply::Compact), revision: 3, index: at(3) };
            h.end(5, call, answer)?;
        }
        Ok(h)
    };
    // Simulates a read that asks for `revision`. The response holds the data of revision `from`,
    // and its header carries the revision `header`.
    let ask = |mut h: History, revision, from, header| {
        let call = h.begin(6, G, Call::Range(read(revision)));
        let reply = h.model(G).range_at(&read(from), header);
        h.end(7, call, Answer::Range { reply, revision: header })
    };
    control("read-uncommitted", |corrupt| ask(scenario(false)?, 0, 3, if corrupt { 4 } else { 3 }));
    control("read-future", |corrupt| ask(scenario(false)?, 3, 3, if corrupt { 2 } else { 3 }));
    control("read-compacted", |corrupt| {
        let revision = if corrupt { 2 } else { 3 };
        ask(scenario(true)?, revision, revision, 3)
    });
    control("linearizable-read", |corrupt| {
        let mut h = scenario(false)?;
        let call = h.begin(6, G, Call::Range(read(if corrupt { 1 } else { 9 })));
        h.end(7, call, failed(ApiError::FutureRevision))
    });
}
