//! Clients that choose a side and a member for each request.

use super::{FOLLOWER, SOURCE, Scenario};
use crate::checkers::call::{Answer, Call};
use crate::describe;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::checker::Response;
use crate::servers::session::perform;
use bytes::Bytes;
use pb::watch_request::RequestUnion;
use quorate::api::convert::key_value_from_proto;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::api::proto::v3lockpb::{LockRequest, UnlockRequest};
use quorate::kv::types::command::{
    CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use quorate::kv::types::reply::{DeleteRangeReply, PutReply, RangeReply, Reply, ReplyOp, TxnReply};
use quorate::kv::types::{Command, GroupId, KeyRange, LeaseId, LogIndex};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_stream::StreamExt as _;
use tonic::Status;

/// The clients move on to new keys after this many calls, which bounds each key's unanswered calls.
const CALLS_PER_GENERATION: u64 = 40;
const LEASE_SECONDS: i64 = 3;

pub fn all_keys() -> RangeRequest {
    RangeRequest { range: KeyRange::new("\0", "\0"), ..RangeRequest::default() }
}

pub fn put(key: Bytes, value: String, lease: LeaseId) -> PutRequest {
    PutRequest { key, value: value.into(), lease, ..PutRequest::default() }
}

impl Scenario {
    /// Sends a call to a random member of `side`.
    pub(super) async fn send(&self, side: usize, call: Call) -> Result<Response, Status> {
        let (client, host) = (&self.clients[side], self.clients[side].any_host());
        let is_own = self.has_own_history(side);
        let answer = client.attempt(perform(self.channel(side, host), call.clone())).await;
        let revision = answer.as_ref().ok().and_then(Response::header).map(|it| it.revision);
        self.recorder().event(0xe8, revision.unwrap_or(0) as u64, &[side as u8, host as u8]);
        self.recorder().note(|| {
            let outcome = answer.as_ref().map(|_| revision).map_err(Status::message);
            format!("side {side}, machine {host}: {}: {outcome:?}", describe::call(&call))
        });
        let mut history = lock(&self.history);
        history.newest = history.newest.max(revision.unwrap_or(0));
        if is_own {
            history.newest_of[side] = history.newest_of[side].max(revision.unwrap_or(0));
        }
        if side == FOLLOWER && matches!(call, Call::Write(_)) {
            history.acknowledged_by_follower =
                history.acknowledged_by_follower.max(revision.unwrap_or(0));
        }
        answer
    }

    /// Chooses the side for a request that a fence does not stop.
    pub(super) fn reading_side(&self) -> usize {
        self.side(self.have_readers_moved.load(Relaxed))
    }

    fn writing_side(&self) -> usize {
        self.side(self.have_writers_moved.load(Relaxed))
    }

    fn side(&self, has_moved: bool) -> usize {
        // Until the keyspace has its source, a client could write to it.
        if self.stage(FOLLOWER).is_some() && (has_moved || self.draw(2) == 0) {
            FOLLOWER
        } else {
            SOURCE
        }
    }

    fn draw_call(&self, id: u64, is_reader: bool) -> Call {
        let (epoch, generation) = (self.epoch.load(Relaxed), id / CALLS_PER_GENERATION);
        let prefix = format!("key/{epoch}/{generation}/");
        let key = Bytes::from(format!("{prefix}{}", self.draw(3)));
        let range = KeyRange::single(key.clone());
        let lengths = if self.bridge.source.plan.is_small() { 2 } else { 30 };
        let put =
            put(key, format!("{id:05} ").repeat(1 + self.draw(lengths) as usize), LeaseId::NONE);
        let delete = |range| Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false });
        Call::Write(match self.draw(10) {
            _ if is_reader => {
                return Call::Range(RangeRequest { range, ..RangeRequest::default() });
            }
            0 => delete(range),
            // An earlier generation's keys, in one large revision.
            1 => {
                let prefix = format!("key/{epoch}/{}", self.draw(generation + 1));
                delete(KeyRange::new(format!("{prefix}/"), format!("{prefix}0")))
            }
            2..=4 => {
                let target = CompareTarget::Version(self.draw(6) as i64);
                let compare = vec![Compare { range, result: CompareResult::Less, target }];
                Command::Txn(TxnRequest {
                    compare,
                    success: vec![RequestOp::Put(put)],
                    failure: Vec::new(),
                })
            }
            _ => Command::Put(PutRequest { prev_kv: true, ..put }),
        })
    }

    pub(super) async fn run_client(self: Arc<Scenario>, is_reader: bool) -> Checked {
        while !self.is_quiet() {
            self.sleep_us(self.think_us / 2 + self.draw(self.think_us)).await;
            self.make_call(is_reader).await?;
        }
        Ok(())
    }

    /// Sends writes, grants and new roles within a few round trips, and reads after each.
    pub(super) fn burst(self: &Arc<Scenario>, draw: u64, calls: u64) {
        self.recorder().fired(Fault::Burst);
        for number in (0..calls).filter(|_| !self.is_quiet()) {
            let (scenario, delay_us) =
                (self.clone(), self.draw(self.bridge.source.round_trips_us(draw)));
            self.spawn_racer(async move {
                scenario.sleep_us(delay_us).await;
                if number % 4 == 3 {
                    let grant =
                        Command::LeaseGrant { id: LeaseId::NONE, ttl_seconds: LEASE_SECONDS };
                    _ = scenario.send(scenario.writing_side(), Call::Write(grant)).await;
                } else if draw.is_multiple_of(4) && scenario.primary().is_none() {
                    _ = scenario.clients[SOURCE].attempt(scenario.add_role()).await;
                } else {
                    scenario.make_call(false).await?;
                }
                scenario.make_call(true).await
            });
        }
    }

    async fn make_call(&self, is_reader: bool) -> Checked {
        let id = {
            let mut history = lock(&self.history);
            history.calls += 1;
            history.calls
        };
        let (call, epoch) = (self.draw_call(id, is_reader), self.epoch.load(Relaxed));
        lock(&self.history).record.begin(id, GroupId::ROOT, &call);
        let side = if is_reader { self.reading_side() } else { self.writing_side() };
        let seen_anywhere = lock(&self.history).newest;
        let seen_here = lock(&self.history).newest_of[side];
        let answer = match self.send(side, call.clone()).await {
            Ok(response) => answer_of(response),
            Err(status) => match super::refusal(&status) {
                Some(error) => Answer::Failed { error, never: true },
                None => return Ok(()),
            },
        };
        let seen = match self.has_one_history() && !self.is_source_lost() {
            true => Some(seen_anywhere),
            false => self.has_own_history(side).then_some(seen_here),
        };
        if let (Answer::Range { revision, .. }, Some(seen)) = (&answer, seen) {
            ensure!(
                *revision >= seen,
                "linearizable-read",
                "side {side} serves revision {revision}, after a client has seen {seen}"
            );
        }
        let mut history = lock(&self.history);
        if epoch == self.epoch.load(Relaxed) {
            history.record.end(id, &answer);
        }
        if let (Call::Write(Command::Put(put)), Answer::Wrote { revision, .. }) = (call, answer) {
            history.put(revision, put.key, put.value)?;
        }
        Ok(())
    }

    /// Holds one lease after another, each with a key, and then lets it expire.
    pub(super) async fn run_lease_holder(self: Arc<Scenario>, holder: i64) -> Checked {
        for number in 0.. {
            let id = LeaseId(1_000_000 * holder + number);
            let (key, mut sent_us) = (Bytes::from(format!("lease/{id}")), self.recorder().now_us());
            let grant = Call::Write(Command::LeaseGrant { id, ttl_seconds: LEASE_SECONDS });
            let attach = Call::Write(Command::Put(put(key.clone(), String::new(), id)));
            let mut is_alive = self.send(self.writing_side(), grant).await.is_ok()
                && self.send(self.writing_side(), attach).await.is_ok();
            for _ in 0..self.draw(30) {
                if is_alive {
                    lock(&self.history).promise(&key, sent_us + LEASE_SECONDS as u64 * SECOND)?;
                }
                self.sleep_us(300 * MS + self.draw(700 * MS)).await;
                sent_us = self.recorder().now_us();
                match self.send(self.reading_side(), Call::KeepAlive(id)).await {
                    Ok(Response::KeepAlive(it)) if it.ttl == 0 || self.is_quiet() => break,
                    answer => is_alive = answer.is_ok(),
                }
            }
            self.sleep_us(self.think_us).await;
            if self.is_quiet() {
                break;
            }
        }
        Ok(())
    }

    /// Takes a lock through the Lock service, whose keys the watchers check. Its holder's key must be
    /// the oldest.
    pub(super) async fn run_contender(self: Arc<Scenario>) -> Checked {
        while !self.is_quiet() {
            self.sleep_us(200 * MS + self.draw(SECOND)).await;
            let grant =
                Call::Write(Command::LeaseGrant { id: LeaseId::NONE, ttl_seconds: LEASE_SECONDS });
            if self.stage(FOLLOWER).is_none() {
                continue;
            }
            let Ok(Response::Grant(lease)) = self.send(FOLLOWER, grant).await else { continue };
            let client = &self.clients[FOLLOWER];
            let mut locks = LockClient::new(self.channel(FOLLOWER, client.any_host()));
            let request = LockRequest { name: "lock".into(), lease: lease.id };
            let is_own = self.has_own_history(FOLLOWER);
            let Ok(held) = client.attempt(locks.lock(request)).await else { continue };
            let (key, range) = (held.into_inner().key, KeyRange::new("lock/", "lock0"));
            let read = Call::Range(RangeRequest { range, ..RangeRequest::default() });
            let side = self.reading_side();
            if let Ok(Response::Range(found)) = self.send(side, read).await
                && (self.has_one_history() || is_own && side == FOLLOWER)
            {
                let oldest = found.kvs.iter().min_by_key(|it| it.create_revision).map(|it| &it.key);
                ensure!(
                    oldest == Some(&key) || found.kvs.iter().all(|it| it.key != key),
                    "migration-state",
                    "{key:?} holds the lock, but {oldest:?} is older"
                );
            }
            let _ = client.attempt(locks.unlock(UnlockRequest { key })).await;
        }
        Ok(())
    }

    /// Compacts on either side, often so far that a lagging follower is overtaken.
    pub(super) async fn run_compactor(self: Arc<Scenario>) -> Checked {
        loop {
            self.sleep_us(SECOND / 2 + self.draw(5 * SECOND)).await;
            if self.is_quiet() {
                return Ok(());
            }
            let revision = lock(&self.history).newest - self.draw(4) as i64 * self.draw(10) as i64;
            let compacted = lock(&self.history).compacted;
            if revision > compacted {
                lock(&self.history).compacted = revision;
                let compact = Command::Compact(CompactRequest { revision, physical: false });
                let _ = self.send(self.writing_side(), Call::Write(compact)).await;
            }
        }
    }

    /// Watches all keys, and moves to another side or member now and then. Never returns `Ok`.
    pub(super) async fn run_watcher(self: Arc<Scenario>, number: usize) -> Checked {
        loop {
            self.sleep_us(50 * MS).await;
            let side = self.reading_side();
            let (client, next) = (&self.clients[side], &self.watched[number]);
            let channel = self.channel(side, client.any_host());
            let KeyRange { key, end: range_end } = all_keys().range;
            let start_revision = next.load(Relaxed);
            let create =
                pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            let request =
                pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let requests = tokio_stream::once(request).chain(tokio_stream::pending());
            let Ok(mut stream) =
                client.attempt(WatchClient::new(channel.clone()).watch(requests)).await
            else {
                continue;
            };
            let until_us = self.recorder().now_us() + self.draw(4 * SECOND);
            while let Ok(Some(message)) = client.attempt(stream.get_mut().message()).await {
                let (mut history, now_us) = (lock(&self.history), self.recorder().now_us());
                let revision = |it: &quorate::api::proto::mvccpb::Event| {
                    it.kv.as_ref().map_or(0, |kv| kv.mod_revision)
                };
                for events in message.events.chunk_by(|a, b| revision(a) == revision(b)) {
                    history.events(
                        now_us,
                        next.fetch_add(1, Relaxed),
                        revision(&events[0]),
                        events.to_vec(),
                    )?;
                }
                if message.compact_revision > 0 {
                    history.canceled(next.load(Relaxed), message.compact_revision)?;
                    // The revision that a promotion skips to has no events.
                    let is_skipped = message.compact_revision == history.lost.end;
                    next.store(message.compact_revision + i64::from(is_skipped), Relaxed);
                } else if message.canceled {
                    channel.forget_token();
                }
                if message.canceled
                    || now_us > until_us
                    || side == SOURCE && self.have_readers_moved.load(Relaxed)
                {
                    break;
                }
            }
        }
    }
}

fn answer_of(response: Response) -> Answer {
    let revision = response.header().map_or(0, |it| it.revision);
    let reply = match response {
        Response::Range(pb::RangeResponse { kvs, more, count, .. }) => {
            let kvs = kvs.into_iter().map(key_value_from_proto).collect();
            return Answer::Range { reply: RangeReply { kvs, more, count }, revision };
        }
        Response::Put(it) => Reply::Put(PutReply { prev_kv: it.prev_kv.map(key_value_from_proto) }),
        Response::Delete(it) => {
            Reply::DeleteRange(DeleteRangeReply { deleted: it.deleted, prev_kvs: Vec::new() })
        }
        Response::Txn(it) => {
            let put = |_| ReplyOp::Put { revision, reply: PutReply::default() };
            Reply::Txn(TxnReply {
                succeeded: it.succeeded,
                replies: it.responses.iter().map(put).collect(),
            })
        }
        other => unreachable!("no client draws a call for {other:?}"),
    };
    Answer::Wrote { reply: Ok(reply), revision, index: LogIndex::ZERO }
}
