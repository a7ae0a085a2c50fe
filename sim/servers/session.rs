//! Sends the workload's calls as RPCs, and has each response checked against the model.

use super::checker::{Response, Sent};
use super::rpc::Channel;
use super::select::{First, race};
use super::world::{Keyspace, World};
use crate::checkers::call::{Answer, Call};
use crate::describe;
use crate::isolation::lock;
use quorate::api::convert;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::kv::mvcc::is_read_only;
use quorate::kv::types::Command;
use quorate_dst::faults::Fault;
use quorate_raft::types::prng::Prng;
use std::sync::{Arc, Mutex};
use tonic::Status;

/// One in this many responses is dropped, if the plan enables `LostAnswer`.
const LOST_ANSWER_ONE_IN: u64 = 60;

/// One user's connections to the members.
pub struct Session {
    world: Arc<World>,
    user: &'static str,
    rng: Arc<Mutex<Prng>>,
}

impl Session {
    pub fn new(world: Arc<World>, user: &'static str, purpose: &str) -> Session {
        let rng = Arc::new(Mutex::new(world.plan.stream(purpose)));
        Session { world, user, rng }
    }

    pub fn draw(&self, below: u64) -> u64 {
        lock(&self.rng).below(below)
    }

    pub fn any_host(&self) -> usize {
        self.draw(self.world.plan.members as u64) as usize
    }

    pub fn channel(&self, keyspace: &Keyspace, host: usize) -> Channel {
        Channel::new(self.world.clone(), host, self.rng.clone()).for_user(keyspace, self.user)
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
        recorder.event(0xc0, id, &[host as u8]);
        recorder.note(|| {
            let (name, call) = (&keyspace.name, describe::call(&call));
            format!("group {group}: call {id} of {user} to {host} in {name}: {call}")
        });
        let is_lost = self.draw(LOST_ANSWER_ONE_IN) == 0 && world.plan.on(Fault::LostReply);
        let request = perform(self.channel(keyspace, host), call.clone());
        let result = match race(request, world.sleep_us(world.plan.timeout_us)).await {
            First::A(result) if !is_lost => result,
            outcome => {
                if matches!(outcome, First::A(Ok(_))) {
                    recorder.fired(Fault::LostReply);
                    recorder.mattered(Fault::LostReply);
                }
                recorder.note(|| format!("group {group}: call {id} is abandoned"));
                return lock(&world.checker).abandon_call(id);
            }
        };
        let (now_us, sent) = (recorder.now_us(), Sent { id, group, user, call });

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
