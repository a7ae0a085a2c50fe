//! Leases that are renewed through each member, and leases that nobody renews.

use super::{POLL_US, TimedRun};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::{SECOND, pick};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::kv::types::LeaseId;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Demand, Request, RequestEnd, Unmasked, millis};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

/// A lease, and when its last acknowledged grant or renewal was sent.
#[derive(Clone, Copy)]
struct Lease {
    id: i64,
    ttl_us: u64,
    renewed_us: u64,
}

struct KeepAlives {
    requests: mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

async fn grant(run: &TimedRun, host: usize, elections: u64) -> Option<Lease> {
    let ttl = (elections * run.world.plan.election_us()).div_ceil(SECOND) as i64;
    let (renewed_us, mut leases) = (run.now_us(), LeaseClient::new(run.channel(host)));

    let granting = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl });
    let granted = run.call(("a grant", host, &[Demand::Write]), granting).await?.into_inner();
    Some(Lease { id: granted.id, ttl_us: granted.ttl as u64 * SECOND, renewed_us })
}

/// Renews a few leases on one stream, three times per TTL. It replaces them once one is lost.
pub(super) async fn hold(run: Arc<TimedRun>, host: usize) {
    let world = &run.world;
    let rng = &mut world.plan.stream(&format!("timed-leases-{host}"));

    while !world.is_quiet() {
        let (count, elections) = (pick(rng, &[1, 1, 5]), rng.between(2, 6));
        let mut leases = Vec::new();
        for _ in 0..count {
            leases.extend(grant(&run, host, elections).await);
        }

        match leases.is_empty() {
            true => world.sleep_us(world.plan.election_us()).await,
            false => keep_alive(&run, host, leases).await,
        }
    }
}

async fn keep_alive(run: &TimedRun, host: usize, mut leases: Vec<Lease>) {
    let (mut stream, mut first_sent_us) = (None, None);
    while !run.world.is_quiet() {
        run.world.sleep_us(leases[0].ttl_us / 3).await;
        let sent_us = run.now_us();
        let first_us = *first_sent_us.get_or_insert(sent_us);

        // The first renewal goes alone, and the others follow together. A lease that may have run out is
        // reported only after its revocation.
        let mut demands = vec![Demand::Renewal; leases.len().min(2)];
        let is_overdue =
            leases.iter().any(|it| it.renewed_us + it.ttl_us < sent_us + it.ttl_us / 3);
        demands.extend(is_overdue.then_some(Demand::Expiry));

        let renewing = renew(run, host, stream.take(), &leases);
        match run.call(("a renewal", host, &demands), renewing).await {
            None => {}
            Some((_, Some(lost))) => return on_lost(run, host, lost, first_us),
            Some((open, None)) => {
                leases.iter_mut().for_each(|lease| lease.renewed_us = sent_us);
                (stream, first_sent_us) = (Some(open), None);
            }
        }
    }
}

/// Renews each lease once. Returns the stream, and a lease that has expired.
async fn renew(
    run: &TimedRun,
    host: usize,
    stream: Option<KeepAlives>,
    leases: &[Lease],
) -> Result<(KeepAlives, Option<Lease>), Status> {
    let mut stream = match stream {
        Some(stream) => stream,
        None => {
            let (requests, sent) = mpsc::unbounded_channel();
            let mut client = LeaseClient::new(run.channel(host));
            let responses = client.lease_keep_alive(UnboundedReceiverStream::new(sent)).await?;
            KeepAlives { requests, responses: responses.into_inner() }
        }
    };

    // If the stream has ended, its responses say why.
    for lease in leases {
        let _ = stream.requests.send(pb::LeaseKeepAliveRequest { id: lease.id });
    }

    let mut lost = None;
    for lease in leases {
        let response = stream.responses.message().await?;
        let response = response.ok_or_else(|| Status::unknown("the stream has ended"))?;
        lost = lost.or((response.ttl <= 0).then_some(*lease));
    }
    Ok((stream, lost))
}

/// Judges a lease that has expired, although a renewal was sent at `sent_us`.
fn on_lost(run: &TimedRun, host: usize, lease: Lease, sent_us: u64) {
    let (now_us, mut judge) = (run.now_us(), lock(&run.judge));
    let arrived_us = sent_us + judge.timing.client_us;
    let is_leader = judge.leader_during(run.keyspace.group, sent_us, arrived_us) == Some(host);
    let is_starved = judge.faults.cpu_wait_us(host, arrived_us) > 0;
    if !is_leader || is_starved || !judge.was_present(host, sent_us, now_us) {
        return;
    }

    // An earlier leader may have ended the lease only after its TTL, but this one has had the renewal.
    let has_stalled =
        judge.faults.begun_by(now_us).any(|it| it.device().is_some() && it.affects(host));
    let checked = check_renewed_in_time(lease, arrived_us, has_stalled);
    match has_stalled {
        true => judge.defer(Unmasked::LostLease, checked),
        false => run.world.recorder.check(checked),
    }
}

fn check_renewed_in_time(lease: Lease, arrived_us: u64, has_stalled: bool) -> Checked {
    let until_us = lease.renewed_us + lease.ttl_us;
    ensure!(
        arrived_us >= until_us,
        "renewal-ignored",
        "lease {:x} has expired, although it lasted until {} and a renewal reached the leader by {}{}",
        lease.id,
        millis(until_us),
        millis(arrived_us),
        if has_stalled { ", which was waiting for its disk" } else { "" }
    );
    Ok(())
}

/// Grants one short lease after another, and waits for each to expire.
pub(super) async fn abandon(run: Arc<TimedRun>) {
    let world = &run.world;
    while !world.is_quiet() {
        world.sleep_us(run.client.draw(world.plan.election_us())).await;
        let Some(lease) = grant(&run, run.client.any_host(), 2).await else { continue };

        let due_us = run.now_us() + lease.ttl_us;
        world.sleep_us(lease.ttl_us).await;
        while exists(&run, lease) && !world.is_quiet() {
            let what = format!("the expiry of lease {:x}", lease.id);
            let expiry = run.request(&what, 0, &[Demand::Expiry], due_us);
            let expiry = Request { end: RequestEnd::Unanswered, ..expiry };

            let restart_us = lease.ttl_us + world.plan.election_us();
            world.recorder.check(lock(&run.judge).check_expiry(&expiry, restart_us));
            world.sleep_us(5 * POLL_US).await;
        }
    }
}

/// Returns whether the replica that has applied the most has the lease.
fn exists(run: &TimedRun, lease: Lease) -> bool {
    let replicas =
        run.world.hosts().filter_map(|host| run.world.node(host)?.of_group(run.keyspace.group));
    let newest = replicas.filter(|it| it.has_state()).max_by_key(|it| it.status().applied_index);
    newest.is_some_and(|it| it.view().lease(LeaseId(lease.id), false).is_ok_and(|it| it.is_some()))
}

pub fn self_check() {
    control("renewal-ignored", |corrupt| {
        let lease = Lease { id: 1, ttl_us: 2 * SECOND, renewed_us: 0 };
        check_renewed_in_time(lease, if corrupt { SECOND } else { 3 * SECOND }, false)
    });
}
