//! Sends the workload's calls as RPCs, and has each response checked against the model.

use super::authors::Writer;
use super::checker::{Response, Sent};
use super::failure::is_unprocessed;
use super::rpc::Channel;
use super::select::{First, race};
use super::spreading::{self, Policy, SpreadingClient};
use super::world::{Keyspace, World};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::control::control;
use crate::describe;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use quorate::api::convert;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::kv::mvcc::is_read_only;
use quorate::kv::types::Command;
use quorate::kv::types::GroupId;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::sockets::Origin;
use quorate_engine::types::limits::request_timeout_ms;
use quorate_engine::types::version::ClusterVersion;
use quorate_raft::types::prng::Prng;
use std::sync::{Arc, Mutex};
use tonic::{Code, Status};

/// One in this many responses is dropped, if the plan enables `LostAnswer`.
const LOST_ANSWER_ONE_IN: u64 = 60;
/// One in this many unary calls of a varied session goes through the JSON gateway.
const GATEWAY_ONE_IN: u64 = 24;

/// One user's connections to the members.
pub struct Session {
    world: Arc<World>,
    user: &'static str,
    rng: Arc<Mutex<Prng>>,
    /// Whether each call draws its own `Manner`.
    is_varied: bool,
    /// If it is set, it chooses the members, and repeats calls.
    spreading: Option<SpreadingClient>,
}

/// How one call is made.
struct Manner {
    /// The timeout that the member is told, if any.
    timeout_us: Option<u64>,
    /// The time after which the client cancels the call.
    patience_us: u64,
    requires_leader: bool,
    uses_gateway: bool,
}

impl Session {
    /// Creates a session whose calls go to the given member, once, and have the plan's timeout.
    pub fn new(world: Arc<World>, user: &'static str, purpose: &str) -> Session {
        let rng = Arc::new(Mutex::new(world.plan.stream(purpose)));
        Session { world, user, rng, is_varied: false, spreading: None }
    }

    /// Creates a session whose calls differ in their deadlines, headers and protocols. In some runs it has
    /// all endpoints, and then ignores the member that a caller names.
    pub fn varied(world: Arc<World>, user: &'static str, purpose: &str) -> Session {
        let spreading =
            spreading::is_used(&world.plan).then(|| SpreadingClient::new(world.clone(), purpose));
        Session { is_varied: true, spreading, ..Session::new(world, user, purpose) }
    }

    pub fn draw(&self, below: u64) -> u64 {
        lock(&self.rng).below(below)
    }

    /// Returns the address from which all of the session's calls come, if there is only one.
    pub fn address(&self) -> Option<String> {
        let Origin::Tcp(address) = self.world.connections.origin_of(Some(&self.rng)) else {
            return None;
        };
        self.spreading.is_none().then(|| address.to_string())
    }

    /// Returns the author of a write that begins now, unless a member may still be too old to record it.
    fn as_writer(&self, group: GroupId) -> Option<Writer> {
        let world = &self.world;
        let records = |host| {
            world.node(host).is_some_and(|it| it.cluster_state().version >= ClusterVersion::V6)
        };
        if !lock(&world.authors).are_recorded && !world.hosts().all(records) {
            return None;
        }
        lock(&world.authors).are_recorded = true;

        let has_auth = lock(&world.checker).history.model(group).users().is_enabled();
        Some(Writer { user: self.user, address: self.address(), has_auth })
    }

    pub fn any_host(&self) -> usize {
        self.draw(self.world.plan.members as u64) as usize
    }

    pub fn channel(&self, keyspace: &Keyspace, host: usize) -> Channel {
        Channel::new(self.world.clone(), host, self.rng.clone()).for_user(keyspace, self.user)
    }

    /// Returns a channel to any member, on which to open a stream.
    pub async fn stream_channel(&self, keyspace: &Keyspace) -> Channel {
        let Some(client) = &self.spreading else { return self.channel(keyspace, self.any_host()) };

        // If the login fails, a program would open the stream again. That is left to the channel.
        let log_in =
            |channel: Channel| async { channel.for_user(keyspace, self.user).log_in().await };
        _ = client.call(Policy::AtMostOnce, log_in).await;
        client.next_channel().await.for_user(keyspace, self.user)
    }

    /// Makes a call that is not part of the history. The caller must enforce a timeout.
    pub async fn send<T, F: Future<Output = Result<T, Status>>>(
        &self,
        (keyspace, host): (&Keyspace, usize),
        policy: Policy,
        mut attempt: impl FnMut(Channel) -> F,
    ) -> Result<T, Status> {
        match &self.spreading {
            Some(client) => {
                client.call(policy, |channel| attempt(channel.for_user(keyspace, self.user))).await
            }
            None => attempt(self.channel(keyspace, host).reporting_unprocessed()).await,
        }
    }

    fn draw_manner(&self, call: &Call) -> Manner {
        let plan = &self.world.plan;
        if !self.is_varied {
            let patience_us = plan.timeout_us;
            return Manner {
                timeout_us: None,
                patience_us,
                requires_leader: false,
                uses_gateway: false,
            };
        }

        // A short time ends the call at any of its steps, and a long one outlasts the member's timeout.
        let short_us = || self.draw(self.world.round_trips_us(self.draw(5)));
        let request_timeout_us = request_timeout_ms(plan.election_us() / MS) * MS;
        let timeout_us = match self.draw(16) {
            0 => short_us(),
            1 | 2 => request_timeout_us + SECOND,
            _ => plan.timeout_us / 2 + self.draw(plan.timeout_us),
        };
        let patience_us = match self.draw(16) {
            0 => short_us(),
            // The client's timer is late, so that the member's error arrives first.
            1..=4 => timeout_us + 10 * MS,
            _ => timeout_us,
        };

        let is_unary = !matches!(call, Call::KeepAlive(_));
        let uses_gateway = is_unary && self.draw(GATEWAY_ONE_IN) == 0;
        Manner {
            timeout_us: (self.draw(4) > 0).then_some(timeout_us),
            patience_us,
            requires_leader: self.draw(4) == 0,
            uses_gateway,
        }
    }

    /// Makes the attempts at a call. Returns the last one's member and outcome, or `None` if the client
    /// cancels the call.
    async fn attempt(
        &self,
        (keyspace, mut host): (&Keyspace, usize),
        sent: &mut Sent,
    ) -> Option<(usize, Result<Response, Status>)> {
        let (world, recorder) = (&self.world, &self.world.recorder);
        let manner = self.draw_manner(&sent.call);
        let began_us = recorder.now_us();
        let last_error: &Mutex<Option<Status>> = &Mutex::default();

        let target = (keyspace, host);
        let attempts = self.send(target, policy(&sent.call), |mut channel| {
            if let Some(status) = lock(last_error).take() {
                recorder.check(self.record_repetition(sent, &status));
            }
            host = channel.host();
            recorder.event(0xc0, sent.id, &[host as u8]);
            recorder.note(|| {
                let (group, name) = (sent.group, &keyspace.name);
                let call = describe::call(&sent.call);
                format!(
                    "group {group}: call {} of {} to {host} in {name}: {call}",
                    sent.id, sent.user
                )
            });

            if let Some(timeout_us) = manner.timeout_us {
                channel =
                    channel.with_timeout(timeout_us.saturating_sub(recorder.now_us() - began_us));
            }
            if manner.requires_leader {
                channel = channel.requiring_leader();
            }
            if manner.uses_gateway {
                channel = channel.through_gateway();
            }
            let outcome = perform(channel, sent.call.clone());
            async { outcome.await.inspect_err(|status| *lock(last_error) = Some(status.clone())) }
        });
        let First::A(result) = race(attempts, world.sleep_us(manner.patience_us)).await else {
            return None;
        };

        if result.as_ref().is_err_and(|status| status.code() == Code::DeadlineExceeded) {
            let took_us = recorder.now_us() - began_us;

            // A write that has found no leader for a request timeout gets this code, so that Go repeats it.
            let is_write = matches!(sent.call, Call::Write(_) | Call::ReadTxn(_));
            let unsent_us = is_write.then(|| world.plan.request_timeout_us());
            let timeout_us = manner.timeout_us.into_iter().chain(unsent_us).min();
            recorder.check(check_deadline(host, timeout_us, took_us, world.plan.drift_ppm()));
        }
        Some((host, result))
    }

    /// Enters in the history that a call is repeated after an attempt that has ended with `status`.
    fn record_repetition(&self, sent: &mut Sent, status: &Status) -> Checked {
        let (mut checker, now_us) = (lock(&self.world.checker), self.world.recorder.now_us());

        // The client repeats a grant or a revocation that may be in the Raft log. That is a call of its own.
        let may_be_logged = policy(&sent.call) == Policy::Repeatable && !is_unprocessed(status);
        if !may_be_logged || !matches!(sent.call, Call::Write(_)) {
            return checker.history.repeat(sent.id);
        }

        checker.check_error(now_us, sent, status)?;
        sent.id = checker.history.begin(now_us, sent.group, sent.call.clone());
        Ok(())
    }

    /// Sends `call` to `host`, and returns the checked response. A call that times out, or whose
    /// response violates an invariant, yields `Answer::Failed`.
    pub async fn call(&self, keyspace: &Keyspace, host: usize, call: Call) -> Answer {
        let call = match call {
            Call::Write(Command::Txn(txn)) if is_read_only(&txn) => Call::ReadTxn(txn),
            other => other,
        };
        let (world, group, user) = (&self.world, keyspace.group, self.user);
        let recorder = &world.recorder;
        let id = lock(&world.checker).history.begin(recorder.now_us(), group, call.clone());
        let mut sent = Sent { id, group, user, call };
        let writer = self.as_writer(group);

        let is_lost = self.draw(LOST_ANSWER_ONE_IN) == 0 && world.plan.on(Fault::LostReply);
        let outcome = self.attempt((keyspace, host), &mut sent).await;
        let id = sent.id;
        let (host, result) = match outcome {
            Some(outcome) if !is_lost => outcome,
            outcome => {
                if matches!(outcome, Some((_, Ok(_)))) {
                    recorder.fired(Fault::LostReply);
                    recorder.mattered(Fault::LostReply);
                }
                recorder.note(|| format!("group {group}: call {id} is abandoned"));
                return lock(&world.checker).abandon_call(id);
            }
        };

        let now_us = recorder.now_us();
        let answer = match &result {
            Ok(response) => {
                recorder.event(0xc1, id, format!("{response:?}").as_bytes());
                let revision = response.header().map_or(0, |header| header.revision);
                // A relayed request may reach another replica next time, and that one may lag.
                if !keyspace.is_placed {
                    world.note_served(host, &keyspace.name, |it| {
                        it.revision = it.revision.max(revision);
                    });
                }
                lock(&world.authors).wrote(group, response, writer);
                lock(&world.checker).check_response(now_us, &sent, response)
            }
            Err(status) => {
                recorder.event(0xc2, id, status.message().as_bytes());
                lock(&world.checker).check_error(now_us, &sent, status)
            }
        };
        recorder.note(|| {
            let text = match (&result, &answer) {
                (Err(status), _) => format!("{:?}: {}", status.code(), status.message()),
                (_, Ok(answer)) => describe::answer(answer),
                (Ok(response), Err(_)) => format!("{response:?}"),
            };
            format!("group {group}: call {id}: {text}")
        });
        answer.unwrap_or_else(|mut violation| {
            if !recorder.is_broken() {
                lock(&world.checker).history.add_counterexample(&mut violation);
            }
            recorder.check(Err(violation));
            lock(&world.checker).abandon_call(id)
        })
    }

    /// Repeats `call` at random members until it succeeds. The caller must enforce a timeout.
    pub async fn call_until_served(&self, keyspace: &Keyspace, call: Call) -> Answer {
        loop {
            match self.call(keyspace, self.any_host(), call.clone()).await {
                Answer::Failed { .. } => self.world.sleep_us(self.world.plan.tick_us).await,
                answer => {
                    self.world.liveness.step_done();
                    return answer;
                }
            }
        }
    }
}

/// Returns how etcd's Go client repeats `call`.
fn policy(call: &Call) -> Policy {
    match call {
        Call::Write(Command::LeaseGrant { .. } | Command::LeaseRevoke { .. }) => Policy::Repeatable,
        Call::Write(_) | Call::ReadTxn(_) => Policy::AtMostOnce,
        _ => Policy::Repeatable,
    }
}

/// Checks a call that a member has ended after `took_us` because its deadline had passed.
fn check_deadline(host: usize, timeout_us: Option<u64>, took_us: u64, drift_ppm: u64) -> Checked {
    let measured_us_max = took_us + (took_us * drift_ppm).div_ceil(1_000_000);
    ensure!(
        timeout_us.is_some_and(|timeout_us| measured_us_max >= timeout_us),
        "deadline-early",
        "member {host} reported an exceeded deadline after {took_us} µs, but the call's timeout is \
         {timeout_us:?} µs"
    );
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("deadline-early", |corrupt| {
        check_deadline(0, Some(100), if corrupt { 98 } else { 99 }, 10_000)
    });
}

/// Sends `call` as the corresponding RPC.
pub async fn perform(channel: Channel, call: Call) -> Result<Response, Status> {
    let (kv, lease) = (|| KvClient::new(channel.clone()), || LeaseClient::new(channel.clone()));
    Ok(match call {
        Call::Range(r) => {
            Response::Range(kv().range(convert::range_to_proto(r)).await?.into_inner())
        }
        Call::ReadTxn(r) | Call::Write(Command::Txn(r)) => {
            Response::Txn(kv().txn(convert::txn_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::Put(r)) => {
            Response::Put(kv().put(convert::put_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::DeleteRange(r)) => {
            Response::Delete(kv().delete_range(convert::delete_to_proto(r)).await?.into_inner())
        }
        Call::Write(Command::Compact(r)) => {
            let request = pb::CompactionRequest { revision: r.revision, physical: r.physical };
            Response::Compact(kv().compact(request).await?.into_inner())
        }
        Call::Write(Command::LeaseGrant { id, ttl_seconds }) => {
            let request = pb::LeaseGrantRequest { id: id.0, ttl: ttl_seconds };
            Response::Grant(lease().lease_grant(request).await?.into_inner())
        }
        Call::Write(Command::LeaseRevoke { ids, .. }) => {
            let request = pb::LeaseRevokeRequest { id: ids[0].0 };
            Response::Revoke(lease().lease_revoke(request).await?.into_inner())
        }
        Call::KeepAlive(id) => {
            // Pipeline the renewal behind some of a lease that does not exist.
            let earlier = id.0.rem_euclid(4) as usize;
            let ids = std::iter::repeat_n(0, earlier).chain([id.0]);
            let requests = tokio_stream::iter(ids.map(|id| pb::LeaseKeepAliveRequest { id }));
            let mut answers = lease().lease_keep_alive(requests).await?.into_inner();
            for _ in 0..earlier {
                let answer = answers.message().await?.unwrap_or_default();
                assert_eq!((answer.id, answer.ttl), (0, 0), "responses keep their order");
            }
            let answer = answers.message().await?;
            Response::KeepAlive(answer.ok_or_else(|| Status::unknown("the stream ended"))?)
        }
        Call::LeaseTtl(id) => {
            let request = pb::LeaseTimeToLiveRequest { id: id.0, keys: false };
            Response::LeaseTtl(lease().lease_time_to_live(request).await?.into_inner())
        }
        other => unreachable!("this tier's plan has no {other:?}"),
    })
}
