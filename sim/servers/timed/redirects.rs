//! A client with all endpoints, which one hung or isolated member must not fail or keep waiting.

use super::{POLL_US, TimedRun};
use crate::checkers::invariants::control::control;
use crate::plan::SECOND;
use crate::servers::select::{First, race};
use crate::servers::spreading::watch::Watch;
use crate::servers::spreading::{Policy, SpreadingClient};
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::millis;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use tonic::Status;

const KEY: &str = "redirected";
/// The election timeouts from a fault's beginning until its member sends its clients away.
const NOTICE_ELECTIONS: u64 = 3;
/// The election timeouts that a round may then take. It can meet a transfer, or the end of an election.
const ROUND_ELECTIONS: u64 = 2;

struct Client {
    run: Arc<TimedRun>,
    endpoints: SpreadingClient,
    /// The newest revision that the watcher has seen.
    watched: AtomicI64,
}

pub(super) async fn spread(run: Arc<TimedRun>) {
    let endpoints =
        SpreadingClient::new(run.world.clone(), "timed").within(&run.keyspace, run.has_auth);
    let client = Arc::new(Client { run: run.clone(), endpoints, watched: AtomicI64::new(0) });
    tasks::spawn(client.clone().watch());

    while !run.world.is_quiet() {
        run.world.sleep_us(run.client.draw(run.world.plan.election_us())).await;
        tasks::spawn(client.clone().time_round());
    }
}

impl Client {
    async fn time_round(self: Arc<Client>) {
        let (run, began_us) = (&self.run, self.run.now_us());
        let limit_us = ROUND_ELECTIONS * run.world.plan.election_us();

        let outcome = match race(self.round(), run.world.sleep_us(limit_us)).await {
            First::A(outcome) => outcome,
            First::B(()) => Err(Status::deadline_exceeded("no answer, or no event")),
        };
        if !run.world.is_quiet() && is_promised(run, began_us) {
            run.world.recorder.check(check_round(began_us, outcome));
        }
    }

    /// Writes the key, reads it, and waits until the watcher has seen the write.
    async fn round(&self) -> Result<(), Status> {
        let value = self.run.now_us().to_string();
        let put = pb::PutRequest { key: KEY.into(), value: value.into(), ..Default::default() };
        let write = |channel| async { KvClient::new(channel).put(put.clone()).await };
        let written = self.endpoints.call(Policy::AtMostOnce, write).await?.into_inner();

        let range = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let read = |channel| async { KvClient::new(channel).range(range.clone()).await };
        self.endpoints.call(Policy::Repeatable, read).await?;

        let revision = written.header.map_or(0, |header| header.revision);
        while self.watched.load(Relaxed) < revision {
            self.run.world.sleep_us(POLL_US).await;
        }
        Ok(())
    }

    /// Begins a new watch whenever the client has closed one.
    async fn watch(self: Arc<Client>) {
        while !self.run.world.is_quiet() {
            let ended = self.follow().await;
            self.run.world.recorder.note(|| format!("a watch is closed with {ended:?}"));
            self.run.world.sleep_us(POLL_US).await;
        }
    }

    async fn follow(&self) -> Result<(), Status> {
        let mut watch = Watch::new(&self.endpoints, KEY, self.watched.load(Relaxed) + 1);
        loop {
            let response = watch.next().await?;
            if response.canceled {
                self.watched.fetch_max(response.compact_revision - 1, Relaxed);
                return Ok(());
            }

            let events = response.events.iter().filter_map(|event| event.kv.as_ref());
            let newest = events.map(|kv| kv.mod_revision).max();
            self.watched.fetch_max(newest.unwrap_or(0), Relaxed);
        }
    }
}

/// Returns whether the only trouble since shortly before `began_us` is one hung or isolated member.
fn is_promised(run: &TimedRun, began_us: u64) -> bool {
    let (plan, checker) = (&run.world.plan, run.checker());
    let noticed_us = began_us.saturating_sub(NOTICE_ELECTIONS * plan.election_us());
    let [lasting] = Vec::from_iter(checker.faults.between(noticed_us, run.now_us()))[..] else {
        return false;
    };

    // An isolated member cannot tell a loss of the others' quorum from a client without other endpoints. It
    // then keeps that client, as etcd's would.
    let calm_us = if lasting.fault == Fault::CutLink { lasting.from_us } else { noticed_us };

    matches!(lasting.fault, Fault::HungWal | Fault::HungStore | Fault::CutLink)
        && plan.members >= 3
        && lasting.from_us <= noticed_us
        && run.world.hosts().all(|host| checker.has_run(host, calm_us, run.now_us()))
}

fn check_round(began_us: u64, outcome: Result<(), Status>) -> Checked {
    ensure!(
        outcome.is_ok(),
        "client-not-redirected",
        "a client with all endpoints began to write, read and watch at {}, and got {outcome:?}",
        millis(began_us)
    );
    Ok(())
}

pub fn self_check() {
    control("client-not-redirected", |corrupt| {
        check_round(SECOND, if corrupt { Err(Status::unavailable("no leader")) } else { Ok(()) })
    });
}
