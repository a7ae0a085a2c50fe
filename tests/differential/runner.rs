//! Runs a sequence on both servers in lockstep, and stops at the first response that differs.

use crate::call::{Answer, Call, RawCodec, Reply, send};
use crate::gateway;
use crate::known::Differences;
use crate::normalise;
use crate::servers::{Pair, Server};
use crate::symbols::Revisions;
use crate::watch::StreamPair;
use bytes::Bytes;
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::v3electionpb as election;
use quorate::api::proto::v3lockpb;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataMap;

/// One step of a sequence.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    Call(Call),
    /// A call sent through the JSON gateway.
    Json(Call),
    /// Grants a lease and revokes it immediately. Used for leases that would make the two servers
    /// diverge if they stayed: those that expire during the sequence, and those whose ID the server
    /// chooses.
    ShortLease(pb::LeaseGrantRequest),
    /// Sends a keep-alive for each lease ID on one stream, and waits for each response before
    /// sending the next request.
    KeepAlive(Vec<i64>),
    /// One request on one of the sequence's watch streams.
    Watch {
        stream: usize,
        request: WatchRequest,
    },
    /// Authenticates as `user`, and stores the token for later `Op::As` operations.
    Login {
        user: &'static str,
        password: &'static str,
    },
    /// Runs the operation with the user's most recent token. `NOBODY` sends no token, and a user
    /// who has not authenticated sends an invalid token.
    As(&'static str, Box<Op>),
    /// Activates an alarm, runs `ops`, and deactivates the alarm.
    Alarmed {
        alarm: i32,
        member_id: u64,
        ops: Vec<Op>,
    },
}

/// A request on a watch stream.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchRequest {
    Create(pb::WatchCreateRequest),
    Cancel(i64),
    Progress,
}

const WATCH: &str = "/etcdserverpb.Watch/Watch";

impl Op {
    /// Returns the gRPC path of the operation.
    pub fn path(&self) -> &'static str {
        match self {
            Op::Call(call) | Op::Json(call) => call.path(),
            Op::ShortLease(_) => "/etcdserverpb.Lease/LeaseGrant",
            Op::KeepAlive(_) => "/etcdserverpb.Lease/LeaseKeepAlive",
            Op::Watch { .. } => WATCH,
            Op::Login { .. } => "/etcdserverpb.Auth/Authenticate",
            Op::As(_, op) => op.path(),
            Op::Alarmed { .. } => "/etcdserverpb.Maintenance/Alarm",
        }
    }
}

/// A request to which the two servers responded differently.
#[derive(Debug)]
pub struct Difference {
    /// Index of the operation in the sequence.
    pub at: usize,
    /// The request as it was sent, with symbolic revisions resolved.
    pub request: String,
    pub etcd: String,
    pub ours: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Difference { request, etcd, ours, .. } = self;
        write!(out, "{request}\netcd:    {etcd}\nQuorate: {ours}")
    }
}

/// Runs operations on both servers, and tracks the state that later operations refer to.
pub struct Runner<'a> {
    pair: &'a Pair,
    known: &'a mut Differences,
    revisions: Revisions,
    /// The open watch streams, by stream number and user.
    streams: BTreeMap<(usize, &'static str), StreamPair>,
    current_user: &'static str,
    /// etcd's and Quorate's auth token for each user.
    tokens: BTreeMap<&'static str, [String; 2]>,
    /// ID of the most recently added learner, in etcd and in Quorate.
    learners: [Option<u64>; 2],
    /// The leader key returned by the last successful campaign.
    leader: Option<election::LeaderKey>,
    pub ops: usize,
}

/// The user name for requests that carry no token.
pub const NOBODY: &str = "";

impl<'a> Runner<'a> {
    pub fn new(pair: &'a Pair, known: &'a mut Differences) -> Runner<'a> {
        Runner {
            pair,
            known,
            revisions: Revisions { now: 1, compacted: 0 },
            streams: BTreeMap::new(),
            current_user: NOBODY,
            tokens: BTreeMap::new(),
            learners: [None; 2],
            leader: None,
            ops: 0,
        }
    }

    pub async fn run(&mut self, ops: &[Op]) -> Option<Difference> {
        for (at, op) in ops.iter().enumerate() {
            self.ops += 1;
            if let Err(difference) = self.step(at, op.clone()).await {
                return Some(difference);
            }
        }
        self.compare_streams(ops.len().saturating_sub(1)).await.err()
    }

    async fn step(&mut self, at: usize, op: Op) -> Result<(), Difference> {
        // Unlike etcd, Quorate writes a contender's key again if it exists, which takes a revision.
        if let Op::Call(call) | Op::Json(call) = &op
            && let Some(key) = contender_key(call)
        {
            self.call(at, Call::Unlock(v3lockpb::UnlockRequest { key })).await?;
        }

        match op {
            Op::Call(call) => self.call(at, call).await.map(|_| ()),
            Op::Json(mut call) => {
                self.revisions.resolve_call(&mut call);
                if matches!(call, Call::Compact(_)) {
                    self.compare_streams(at).await?;
                }
                let etcd = gateway::post(&self.pair.etcd, &call);
                let ours = gateway::post(&self.pair.ours, &call);
                if let Answer::Text(body) = &etcd {
                    self.revisions.now = gateway::revision(body).unwrap_or(self.revisions.now);
                    if let Call::Compact(compact) = &call {
                        self.revisions.compacted = compact.revision;
                    }
                }
                let request = format!("JSON of {}", readable(&call));
                self.compare(at, call.path(), request, vec![etcd], vec![ours])
            }
            Op::ShortLease(grant) => {
                let (etcd, ours) = self.call(at, Call::LeaseGrant(grant)).await?;
                if let (Some(etcd), Some(ours)) = (granted(&etcd), granted(&ours)) {
                    let revoke = |id| Call::LeaseRevoke(pb::LeaseRevokeRequest { id });
                    self.both(at, revoke(etcd), revoke(ours)).await?;
                }
                Ok(())
            }
            Op::Login { user, password } => self.login(at, user, password).await,
            Op::As(current_user, op) => {
                let before = std::mem::replace(&mut self.current_user, current_user);
                let done = Box::pin(self.step(at, *op)).await;
                self.current_user = before;
                done
            }
            Op::Watch { stream, request } => self.watch(at, stream, request).await,
            Op::Alarmed { alarm, member_id, ops } => self.alarmed(at, alarm, member_id, ops).await,
            Op::KeepAlive(ids) => {
                let [with_etcd, with_ours] = self.credentials();
                let (etcd, ours) = tokio::join!(
                    keep_alive(&self.pair.etcd, &ids, with_etcd),
                    keep_alive(&self.pair.ours, &ids, with_ours)
                );
                self.compare(
                    at,
                    "/etcdserverpb.Lease/LeaseKeepAlive",
                    format!("{ids:?}"),
                    etcd,
                    ours,
                )
            }
        }
    }

    async fn watch(
        &mut self,
        at: usize,
        stream: usize,
        watch_request: WatchRequest,
    ) -> Result<(), Difference> {
        let Revisions { now, compacted } = self.revisions;
        let request = format!("{watch_request:?}");
        let credentials = self.credentials();
        let pair = self
            .streams
            .entry((stream, self.current_user))
            .or_insert_with(|| StreamPair::open(&self.pair.etcd, &self.pair.ours, credentials));
        match watch_request {
            WatchRequest::Create(mut create) => {
                self.revisions.resolve(&mut create.start_revision);
                if pair.create(create, now, compacted).await {
                    self.known.ended_watch();
                }
                Ok(())
            }
            WatchRequest::Cancel(id) => {
                pair.cancel(id, now).await;
                self.compare_streams(at).await
            }
            WatchRequest::Progress => {
                let (etcd, ours) = pair.progress(now).await;
                let as_answers = |revision| vec![Answer::Text(format!("progress {revision:?}"))];
                self.compare(at, WATCH, request, as_answers(etcd), as_answers(ours))
            }
        }
    }

    async fn compare_streams(&mut self, at: usize) -> Result<(), Difference> {
        for (number, stream) in &self.streams {
            let (etcd, ours) =
                stream.views(&self.pair.etcd, &self.pair.ours, self.revisions.now).await;
            if etcd != ours {
                return Err(Difference {
                    at,
                    request: format!("what was told on stream {number:?}"),
                    etcd: format!("{etcd:#?}"),
                    ours: format!("{ours:#?}"),
                });
            }
        }
        Ok(())
    }

    async fn login(
        &mut self,
        at: usize,
        user: &'static str,
        password: &'static str,
    ) -> Result<(), Difference> {
        let login = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        let (etcd, ours) = self.call(at, Call::Authenticate(login)).await?;
        let token = |answer| match answer {
            Answer::Reply(Reply::Authenticate(login)) => Some(login.token),
            _ => None,
        };
        if let (Some(etcd), Some(ours)) = (token(etcd), token(ours)) {
            self.tokens.insert(user, [etcd, ours]);
        }
        Ok(())
    }

    /// Returns the request metadata with the current user's token, for etcd and for Quorate.
    fn credentials(&self) -> [MetadataMap; 2] {
        let none = [const { String::new() }; 2];
        let mut tokens = self.tokens.get(self.current_user).cloned().unwrap_or(none);
        tokens.each_mut().map(|token| {
            let mut metadata = MetadataMap::new();
            if self.current_user != NOBODY {
                let token = if token.is_empty() { "never.was" } else { token };
                metadata.insert("token", token.parse().expect("tokens are ASCII"));
            }
            metadata
        })
    }

    async fn alarmed(
        &mut self,
        at: usize,
        alarm: i32,
        member_id: u64,
        ops: Vec<Op>,
    ) -> Result<(), Difference> {
        let alarm = |action| Call::Alarm(pb::AlarmRequest { action, member_id, alarm });
        self.call(at, alarm(1)).await?;
        for op in ops {
            Box::pin(self.step(at, op)).await?;
        }
        self.call(at, alarm(2)).await.map(|_| ())
    }

    async fn call(&mut self, at: usize, mut call: Call) -> Result<(Answer, Answer), Difference> {
        self.revisions.resolve_call(&mut call);
        if matches!(call, Call::Compact(_)) {
            // Let the watchers catch up first, because the compaction could remove events that they
            // have not received yet.
            self.compare_streams(at).await?;
        }
        match &mut call {
            Call::Proclaim(request) => self.resolve_leader_key(&mut request.leader),
            Call::Resign(request) => self.resolve_leader_key(&mut request.leader),
            _ => {}
        }
        let (mut etcd, mut ours) = (call.clone(), call);
        Revisions::resolve_members(&mut etcd, self.pair.etcd.member_id, self.learners[0]);
        Revisions::resolve_members(&mut ours, self.pair.ours.member_id, self.learners[1]);
        let answers = self.both(at, etcd, ours).await?;
        for (learner, answer) in self.learners.iter_mut().zip([&answers.0, &answers.1]) {
            if let Answer::Reply(Reply::MemberAdd(added)) = answer {
                *learner = added.member.as_ref().map(|member| member.id);
            }
        }
        Ok(answers)
    }

    /// Replaces `leader` with the leader key of the last election winner, if its name is empty. The
    /// generator uses an empty name as a placeholder for that key.
    fn resolve_leader_key(&self, leader: &mut Option<election::LeaderKey>) {
        if leader.as_ref().is_some_and(|leader| leader.name.is_empty()) {
            leader.clone_from(&self.leader);
        }
    }

    /// Sends one call to each server and compares the normalised responses. Returns the original
    /// responses.
    async fn both(
        &mut self,
        at: usize,
        etcd: Call,
        ours: Call,
    ) -> Result<(Answer, Answer), Difference> {
        let pair = self.pair;
        let [with_etcd, with_ours] = self.credentials();
        if matches!(etcd, Call::MemberAdd(_)) {
            avoid_second_boundary().await;
        }
        let (from_etcd, from_ours) = tokio::join!(
            send_to_etcd(&pair.etcd, &etcd, with_etcd),
            send(&pair.ours.channel, &ours, with_ours)
        );
        self.track_response(&etcd, &from_etcd);
        let path = etcd.path();
        self.compare(
            at,
            path,
            readable(&etcd),
            vec![normalise::answer(from_etcd.clone(), &pair.etcd)],
            vec![normalise::answer(from_ours.clone(), &pair.ours)],
        )?;
        Ok((from_etcd, from_ours))
    }

    fn track_response(&mut self, call: &Call, answer: &Answer) {
        let Answer::Reply(reply) = answer else { return };
        if let Some(header) = reply.clone().header_mut()
            && header.revision > 0
        {
            self.revisions.now = header.revision;
        }
        if let Reply::Campaign(won) = reply {
            self.leader = won.leader.clone();
        }
        if let Call::Compact(compact) = call {
            self.revisions.compacted = compact.revision;
        }
    }

    fn compare(
        &mut self,
        at: usize,
        path: &'static str,
        request: String,
        etcd: Vec<Answer>,
        ours: Vec<Answer>,
    ) -> Result<(), Difference> {
        if etcd == ours || self.known.allows(path, &etcd, &ours) {
            return Ok(());
        }
        Err(Difference { at, request, etcd: format!("{etcd:?}"), ours: format!("{ours:?}") })
    }
}

/// Returns the key that a `Lock` or `Campaign` puts.
fn contender_key(call: &Call) -> Option<Bytes> {
    let (name, lease) = match call {
        Call::Lock(lock) => (&lock.name, lock.lease),
        Call::Campaign(campaign) => (&campaign.name, campaign.lease),
        _ => return None,
    };
    Some([name, format!("/{lease:x}").as_bytes()].concat().into())
}

fn granted(answer: &Answer) -> Option<i64> {
    match answer {
        Answer::Reply(Reply::LeaseGrant(grant)) => Some(grant.id),
        _ => None,
    }
}

/// Formats a request on one line. A large put value is replaced by its size.
fn readable(call: &Call) -> String {
    match call {
        Call::Put(put) if put.value.len() > 100 => {
            let short = pb::PutRequest { value: Bytes::new(), ..put.clone() };
            format!("Put({short:?} with {} bytes of value)", put.value.len())
        }
        call => format!("{call:?}"),
    }
}

/// If the wall clock is within 100 ms of the next whole second, sleeps until that second has begun.
/// Both servers must add a member within the same second, because the new member's ID is derived
/// from the time in seconds. Otherwise the ID could collide with an existing or removed member on
/// only one server.
async fn avoid_second_boundary() {
    const ENOUGH: Duration = Duration::from_millis(100);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970");
    let left = Duration::from_secs(1) - Duration::from_nanos(now.subsec_nanos().into());
    if left < ENOUGH {
        tokio::time::sleep(left + Duration::from_millis(1)).await;
    }
}

/// Sends a call to etcd. If a membership change times out, retries it once. Such a timeout means
/// that etcd's Raft dropped the change because the previous one was still pending. The dropped
/// change had no effect, so the retry is safe.
async fn send_to_etcd(etcd: &Server, call: &Call, metadata: MetadataMap) -> Answer {
    let answer = send(&etcd.channel, call, metadata.clone()).await;
    let is_lost = matches!(&answer, Answer::Refused(tonic::Code::Cancelled, text) if text == "Timeout expired");
    if is_lost && call.path().starts_with("/etcdserverpb.Cluster/Member") {
        return send(&etcd.channel, call, metadata).await;
    }
    answer
}

async fn keep_alive(server: &Server, ids: &[i64], metadata: MetadataMap) -> Vec<Answer> {
    let mut grpc = tonic::client::Grpc::new(server.channel.clone());
    let mut answers = Vec::new();
    if let Err(error) = grpc.ready().await {
        return vec![Answer::Broken(error.to_string())];
    }
    let (sender, requests) = tokio::sync::mpsc::unbounded_channel::<Bytes>();
    let path = "/etcdserverpb.Lease/LeaseKeepAlive".parse().expect("a path");
    // Send the first request before awaiting the stream, because etcd sends its headers only with
    // the first response.
    let renew = |id: i64| sender.send(pb::LeaseKeepAliveRequest { id }.encode_to_vec().into());
    renew(ids[0]).expect("the stream is open");
    let mut request = tonic::Request::new(UnboundedReceiverStream::new(requests));
    *request.metadata_mut() = metadata;
    let opened = grpc.streaming(request, path, RawCodec).await;
    let mut stream = match opened {
        Ok(stream) => stream.into_inner(),
        Err(status) => return vec![Answer::Refused(status.code(), status.message().to_string())],
    };
    for (at, id) in ids.iter().enumerate() {
        if at > 0 {
            renew(*id).expect("the stream is open");
        }
        match tokio::time::timeout(Duration::from_secs(5), stream.message()).await {
            Ok(Ok(Some(bytes))) => match pb::LeaseKeepAliveResponse::decode(bytes) {
                Ok(mut reply) => {
                    if let Some(header) = &mut reply.header {
                        normalise::header(header, server);
                    }
                    answers.push(Answer::Text(format!("{reply:?}")));
                }
                Err(error) => answers.push(Answer::Broken(error.to_string())),
            },
            Ok(Ok(None)) => answers.push(Answer::Broken("the stream ended".to_string())),
            Ok(Err(status)) => {
                answers.push(Answer::Refused(status.code(), status.message().to_string()));
                break;
            }
            Err(_) => answers.push(Answer::Broken("no answer".to_string())),
        }
    }
    answers
}

/// Returns the operations that revoke all leases, delete all keys and compact, so that the next
/// sequence starts from an empty store on both servers.
pub fn reset() -> Vec<Op> {
    let all = || Bytes::from_static(b"\0");
    let mut ops = Vec::new();
    for id in [1, 2, 3, -5, 77, i64::MAX] {
        ops.push(Op::Call(Call::LeaseRevoke(pb::LeaseRevokeRequest { id })));
    }
    ops.push(Op::Call(Call::Put(pb::PutRequest { key: all(), ..Default::default() })));
    let delete = pb::DeleteRangeRequest { key: all(), range_end: all(), prev_kv: false };
    ops.push(Op::Call(Call::DeleteRange(delete)));
    let compact = pb::CompactionRequest { revision: crate::symbols::NOW, physical: true };
    ops.push(Op::Call(Call::Compact(compact)));
    ops
}
