//! Checks that `/readyz` is true of what a member's clients get.
//!
//! It must succeed, and end, as soon as a read must, unless the writes may be stuck or the member may lag. It must not succeed all the while that the member
//! serves no write, or no read.

use super::TimedRun;
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::SECOND;
use crate::servers::select::{First, race};
use crate::servers::world::World;
use crate::servers::{direct, gateway, tasks};
use quorate::kv::types::GroupId;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Demand, LastingFault, Request, RequestEnd, millis};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tonic::body::Body;

/// A broken connection can lose a single write of a member that is ready.
const FAILURES_IN_A_ROW: usize = 4;
/// The election timeouts after which a member takes its writes for stuck.
const STUCK_ELECTIONS: u64 = 3;
/// The election timeouts by which a member's WAL must lag before it does not count towards the quorum.
const UNSYNCED_ELECTIONS: u64 = 2;

/// Whether each request that began at some time has succeeded.
type Outcomes = BTreeMap<u64, bool>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Probe,
    Read,
    Write,
}

/// The outcomes in the default keyspace, by member.
#[derive(Default)]
pub(super) struct Record(Mutex<BTreeMap<(usize, Kind), Outcomes>>);

impl Record {
    pub fn on_request(&self, request: &Request) {
        let kind = match request.demands[0] {
            _ if request.group != GroupId::ROOT => return,
            Demand::Read => Kind::Read,
            Demand::Write => Kind::Write,
            _ => return,
        };
        self.add(kind, request);
    }

    fn add(&self, kind: Kind, request: &Request) {
        let is_served = request.end == RequestEnd::Served;
        lock(&self.0)
            .entry((request.member, kind))
            .or_default()
            .insert(request.began_us, is_served);
    }
}

/// Returns the status and the text of an HTTP page. It uses no connection, because the metrics
/// include figures of the real process, which must stay out of the trace.
pub async fn get(world: &World, host: usize, path: &str) -> Option<(u16, String)> {
    let request = http::Request::get(path).body(Body::empty()).expect("the path is valid");
    let (head, body) = direct::send(world, host, None, request).await.ok()?.into_parts();
    let text = gateway::collect(body).await.ok()?;
    Some((head.status.as_u16(), String::from_utf8_lossy(&text).into_owned()))
}

pub(super) async fn probe(run: Arc<TimedRun>, host: usize) {
    while !run.world.is_quiet() {
        run.world.sleep_us(run.client.draw(2 * run.world.plan.election_us())).await;
        tasks::spawn(probe_once(run.clone(), host));
    }
}

async fn probe_once(run: Arc<TimedRun>, host: usize) {
    let (world, began_us) = (&run.world, run.now_us());
    let end = match race(get(world, host, "/readyz"), world.sleep_us(world.plan.timeout_us)).await {
        First::A(Some((200, _))) => RequestEnd::Served,
        First::A(Some((_, text))) => RequestEnd::Failed(format!("{text:?}")),
        First::A(None) => RequestEnd::Failed("no connection".to_owned()),
        First::B(()) => RequestEnd::Unanswered,
    };

    let probe = run.request("/readyz", host, &[], began_us);
    let probe = Request { group: GroupId::ROOT, demands: vec![Demand::Read], end, ..probe };
    run.readiness.add(Kind::Probe, &probe);

    let says = |words| matches!(&probe.end, RequestEnd::Failed(text) if text.contains(words));
    let is_own_disk = |it: &LastingFault| it.affects(host) && it.device().is_some();
    let has_bad_disk = run.checker().faults.0.iter().any(is_own_disk);
    if says("writes do not advance") {
        // That is right only if a write may have taken so long.
        let began_us = began_us.saturating_sub(STUCK_ELECTIONS * world.plan.election_us());
        let (demands, end) = (vec![Demand::Write], RequestEnd::Unanswered);
        let write = Request { demands, began_us, end, ..probe };
        world.recorder.check(run.checker().check_wait(&write));
    } else if says("etcdserver: no leader") || says("it has no leader") || says("it is cut off") {
        // That is right only if a read may have taken as long as the member waits for a leader.
        let began_us = probe.ended_us.saturating_sub(world.plan.election_us() / 2);
        let read = Request { began_us, end: RequestEnd::Unanswered, ..probe };
        if run.checker().has_run(host, began_us, read.ended_us) {
            world.recorder.check(run.checker().check_wait(&read));
        }
    } else if says("request timed out") {
        // The read, and so its timeout, begins only after the wait for a leader.
        let latest_us = began_us + world.plan.election_us() / 2;
        let timeout_us = run.checker().timing.request_timeout_us;
        let began_us = probe.ended_us.saturating_sub(timeout_us).clamp(began_us, latest_us);
        run.check(&Request { began_us, ..probe });
    } else if has_bad_disk && says("does not keep up") {
        // `diagnosis` and the outages check how a member judges its own disks.
    } else if says("does not count towards the quorum") || says("the other members' writes") {
        // With good disks, that is right only if the news of a commit may have taken so long.
        let elections = if says("quorum") { UNSYNCED_ELECTIONS } else { 1 };
        let began_us = probe.ended_us.saturating_sub(elections * world.plan.election_us());
        let (demands, end) = (vec![Demand::Event], RequestEnd::Unanswered);
        let event = Request { demands, began_us, end, ..probe };
        world.recorder.check(run.checker().check_wait(&event));
    } else {
        run.check(&probe);
    }
}

pub(super) fn check(run: &TimedRun) -> Checked {
    let record = lock(&run.readiness.0);
    let notice_us = (STUCK_ELECTIONS + 1) * run.world.plan.election_us();

    for (&(host, kind), outcomes) in record.iter().filter(|((_, kind), _)| *kind != Kind::Probe) {
        let Some(probes) = record.get(&(host, Kind::Probe)) else { continue };

        // A process that has just started has not had the time to notice either.
        let has_noticed = |at_us: u64| {
            kind == Kind::Read
                || run.checker().has_run(host, at_us.saturating_sub(notice_us), at_us)
        };
        let mut probes = probes.clone();
        probes.retain(|at_us, is_ready| !*is_ready || has_noticed(*at_us));
        check_member((host, kind), outcomes, &probes, notice_us)?;
    }
    Ok(())
}

/// The member has `notice_us` to notice that its writes are stuck. A read fails the probe itself.
fn check_member(
    (host, kind): (usize, Kind),
    outcomes: &Outcomes,
    probes: &Outcomes,
    notice_us: u64,
) -> Checked {
    let outcomes = Vec::from_iter(outcomes);
    let outages = outcomes.split(|(_, is_served)| **is_served);

    for failures in outages.filter(|it| it.len() >= FAILURES_IN_A_ROW) {
        let (from_us, until_us) = (*failures[0].0, *failures[failures.len() - 1].0);
        let noticed_us = if kind == Kind::Write { from_us + notice_us } else { from_us };
        let answers = Vec::from_iter(probes.range(from_us..until_us));
        let late = answers.iter().filter(|(at_us, _)| **at_us >= noticed_us).count();
        ensure!(
            late < FAILURES_IN_A_ROW || answers.iter().any(|(_, is_ready)| !**is_ready),
            "readyz-wrong",
            "member {host} served no {kind:?} that began from {} to {}, but all {} of its answers to \
             /readyz were positive",
            millis(from_us),
            millis(until_us),
            answers.len()
        );
    }
    Ok(())
}

pub fn self_check() {
    control("readyz-wrong", |corrupt| {
        let failures = (0..10).map(|second| (second * SECOND, false)).collect();
        let probes = (0..10).map(|second| (second * SECOND, corrupt || second == 0)).collect();
        check_member((0, Kind::Write), &failures, &probes, 4 * SECOND)
    });
}
