//! Leases that are renewed through each member, and leases that nobody renews.

use super::{POLL_US, TimedRun};
use crate::plan::{SECOND, pick};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::kv::types::LeaseId;
use quorate_dst::timed::{Demand, Request, RequestEnd};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

/// A lease, and when its last acknowledged grant or renewal was sent.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub id: i64,
    ttl_us: u64,
    renewed_us: u64,
}

struct KeepAlives {
    opened_us: u64,
    requests: mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

pub(super) async fn grant(run: &TimedRun, host: usize, elections: u64) -> Option<Lease> {
    let ttl = (elections * run.world.plan.election_us()).div_ceil(SECOND) as i64;
    let (renewed_us, mut leases) = (run.now_us(), LeaseClient::new(run.channel(host)));

    let granting = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl });
    let granted = run.call(("a grant", host, &[Demand::Write]), granting).await?.into_inner();
    Some(Lease { id: granted.id, ttl_us: granted.ttl as u64 * SECOND, renewed_us })
}

/// Renews a few leases on one stream, early or at the last moment. It replaces them once one is lost.
pub(super) async fn hold(run: Arc<TimedRun>, host: usize) {
    let world = &run.world;
    let rng = &mut world.plan.stream(&format!("timed-leases-{host}"));

    while !world.is_quiet() {
        let (count, elections) = (pick(rng, &[1, 1, 5]), rng.between(2, 6));
        let mut leases = Vec::new();
        for _ in 0..count {
            leases.extend(grant(&run, host, elections).await);
        }

        let Some(first) = leases.first() else {
            world.sleep_us(world.plan.election_us()).await;
            continue;
        };
        let margin_us = pick(rng, &[first.ttl_us * 2 / 3, world.plan.tick_us, 3 * POLL_US]);
        keep_alive(&run, host, leases, margin_us).await;
    }
}

async fn keep_alive(run: &TimedRun, host: usize, mut leases: Vec<Lease>, margin_us: u64) {
    let mut stream: Option<KeepAlives> = None;
    while !run.world.is_quiet() {
        let due_us = leases[0].renewed_us + leases[0].ttl_us;
        let pause_us = due_us.saturating_sub(run.now_us() + margin_us);
        run.world.sleep_us(pause_us.max(run.world.plan.tick_us)).await;

        // The first renewal goes alone, and the others follow together. A lease that may have run out is
        // reported only after its revocation.
        let sent_us = run.now_us();
        let mut demands = vec![Demand::Renewal; leases.len().min(2)];
        demands.extend((due_us < sent_us + leases[0].ttl_us / 2).then_some(Demand::Expiry));

        // The stream has ended with its member.
        stream.take_if(|it| !run.checker().was_present(host, it.opened_us, sent_us));
        let renewing = renew(run, host, stream.take(), &leases);
        match run.call(("a renewal", host, &demands), renewing).await {
            None => {}
            Some((open, None)) => {
                leases.iter_mut().for_each(|lease| lease.renewed_us = sent_us);
                stream = Some(open);
            }
            Some((_, Some(lost))) => return check_lost(run, host, lost, sent_us),
        }
    }
}

fn check_lost(run: &TimedRun, host: usize, lease: Lease, sent_us: u64) {
    // With auth, a renewal reaches the core only after a read barrier.
    if !run.has_auth && !run.world.is_quiet() {
        let what = format!("the renewal of lease {:x}", lease.id);
        let renewal = run.request(&what, host, &[Demand::Renewal], sent_us);
        let due_us = lease.renewed_us + lease.ttl_us;
        run.world.recorder.check(run.checker().check_late_renewal(&renewal, due_us));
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
            KeepAlives { opened_us: run.now_us(), requests, responses: responses.into_inner() }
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
            world.recorder.check(run.checker().check_expiry(&expiry, restart_us));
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
