//! Moves clients from three etcd members to three Quorate members, and kills the leaders of both in
//! every phase.

use crate::clients::History;
use crate::cluster::{MEMBERS, RECOVERY_TIMEOUT, leader, open};
use crate::grpc::Outcome;
use crate::harness::Cluster;
use crate::{FAULT_DURATION, HEALTHY_DURATION, check, start_clients, violation};
use quorate::api::proto::etcdserverpb as etcd;
use quorate::api::proto::quorate::{self as pb, MigrationPhase, MigrationStatus};
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_raft::types::prng::Prng;
use quorate_test_support::wait::Wait;
use std::rc::Rc;
use tokio::time::sleep;

/// The number and size of the values that make the first copy last long enough to be interrupted.
const BALLAST: (u64, usize) = (100, 200_000);
const FLAGS: &[&str] = &["--heartbeat-interval=50", "--election-timeout=500"];

/// etcd, and then Quorate.
struct Sides([Cluster; 2]);

async fn retry<T>(what: &str, attempt: impl AsyncFn() -> Outcome<T>) -> Result<T, Violation> {
    let outcome = Wait::within(RECOVERY_TIMEOUT).every_ms(1).try_until_async(attempt).await;
    outcome.map_err(|error| violation("recovery", format!("{what}: {error}")))
}

async fn step(url: &str, name: &str, request: &impl prost::Message) -> Outcome<MigrationStatus> {
    open(url).await?.call(&format!("/quorate.Migration/{name}"), request).await
}

/// Waits until the migration's status satisfies `condition`.
async fn status(
    url: &str,
    what: &str,
    condition: impl Fn(&MigrationStatus) -> bool,
) -> Result<MigrationStatus, Violation> {
    retry(what, async || {
        let status = step(url, "Status", &pb::MigrationRequest::default()).await?;
        if condition(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

impl Sides {
    fn urls(&self, side: usize) -> Vec<String> {
        self.0[side].members.iter().map(|member| format!("http://{}", member.client())).collect()
    }

    /// Starts the members that are down, waits until all are healthy, and returns the leaders.
    async fn heal(&mut self) -> Result<[usize; 2], Violation> {
        let members = self.0.iter_mut().flat_map(|side| &mut side.members);
        members.filter(|member| !member.is_running()).for_each(|member| member.start());
        let find = async |side| retry("a leader", async || leader(&self.urls(side)).await).await;
        Ok([find(0).await?, find(1).await?])
    }

    /// Kills a member of each side, starts them again later, and returns the new leaders.
    async fn kill(&mut self, phase: &str, members: [usize; 2]) -> Result<[usize; 2], Violation> {
        self.0.iter_mut().zip(members).rev().for_each(|(side, at)| side.members[at].kill());
        println!("killed the members {members:?} of etcd and Quorate while {phase}");
        sleep(FAULT_DURATION).await;
        self.heal().await?;
        sleep(HEALTHY_DURATION).await;
        self.heal().await
    }

    /// Kills the two leaders, and then two other members.
    async fn kill_twice(&mut self, phase: &str) -> Result<[usize; 2], Violation> {
        sleep(HEALTHY_DURATION).await;
        let leaders = self.heal().await?;
        let leaders = self.kill(phase, leaders).await?;
        self.kill(phase, leaders.map(|at| (at + 1) % MEMBERS)).await
    }
}

pub async fn run() -> Checked {
    let Some(etcd) = std::env::var_os("QUORATE_ETCD") else {
        println!("skipped migration: QUORATE_ETCD names no etcd");
        return Ok(());
    };
    let mut sides = Sides(["etcd", "quorate"].map(|name| Cluster::prepare(name, MEMBERS, FLAGS)));
    sides.0[0].members.iter_mut().for_each(|member| member.binary = etcd.clone().into());
    let checked = migrate(&mut sides).await;
    if checked.is_err() {
        for side in sides.0 {
            eprintln!("The members' logs are in {}.", side.dir.path().display());
            std::mem::forget(side.dir);
        }
    }
    checked
}

async fn migrate(sides: &mut Sides) -> Checked {
    let leaders = sides.heal().await?;
    let (old, new) = (sides.urls(0), sides.urls(1));
    let both = [old.clone(), new.clone()].concat();
    add_ballast(&old[0]).await.map_err(|error| violation("recovery", error))?;
    let history = Rc::new(History::new(&old));
    let (clients, watchers) = start_clients(&history, 0..both.len(), false);

    let start = pb::MigrationStartRequest { endpoints: old.clone(), ..Default::default() };
    retry("start", async || step(&new[0], "Start", &start).await).await?;
    status(&new[0], "a part of the copy", |it| it.progress.starts_with("storing")).await?;
    sides.kill("copying", leaders).await?;
    status(&new[0], "following", |it| it.phase() == MigrationPhase::Following).await?;
    history.move_clients(&old, &both);
    sides.kill_twice("following").await?;

    let request = pb::MigrationRequest::default();
    retry("forward", async || step(&new[0], "Forward", &request).await).await?;
    history.move_clients(&both, &both);
    sides.kill_twice("forwarding").await?;

    // Some writers stay with etcd, to test the fence.
    history.move_clients(&both, &new);
    sleep(FAULT_DURATION).await;
    let leaders = sides.heal().await?;
    let request = pb::MigrationSwitchRequest { ignore_other_clients: true, ..Default::default() };
    let (url, first) = (new[leaders[1]].clone(), request.clone());
    tokio::task::spawn_local(async move { step(&url, "Switch", &first).await });
    status(&new[leaders[1]], "switching", |it| it.phase() == MigrationPhase::Switching).await?;
    sides.kill("switching", leaders).await?;
    let switched = retry("switch", async || step(&new[0], "Switch", &request).await).await?;
    sides.kill_twice("primary").await?;

    history.stop_clients();
    clients.join_all().await;
    check_hashes(&old, &new, switched.source_revision).await?;
    check(&history, watchers).await?;
    println!("ok: no violation in a migration at revision {}", switched.source_revision);
    Ok(())
}

async fn add_ballast(url: &str) -> Outcome<()> {
    let (connection, mut prng) = (open(url).await?, Prng::new(1));
    for number in 0..BALLAST.0 {
        let random = std::iter::repeat_with(|| prng.next_u64().to_le_bytes()).flatten();
        let put = etcd::PutRequest {
            key: format!("key/ballast/{}", number % 2).into(),
            value: random.take(BALLAST.1).collect(),
            ..Default::default()
        };
        connection.call::<_, etcd::PutResponse>("/etcdserverpb.KV/Put", &put).await?;
    }
    Ok(())
}

/// Checks that etcd has stayed at `revision`, and that all members have the same hash of it.
async fn check_hashes(old: &[String], new: &[String], revision: i64) -> Checked {
    let (request, mut first) = (etcd::HashKvRequest { revision }, None);
    for url in old.iter().chain(new) {
        let hash =
            async || open(url).await?.call("/etcdserverpb.Maintenance/HashKV", &request).await;
        let found: etcd::HashKvResponse = retry("HashKV", hash).await?;
        let newest = found.header.unwrap_or_default().revision;
        if old.contains(url) && newest != revision {
            return Err(violation(
                "both-writable",
                format!("{url} is at {newest}, not {revision}"),
            ));
        } else if *first.get_or_insert(found.hash) != found.hash {
            return Err(violation("migration-state", format!("{url} has another hash")));
        }
    }
    Ok(())
}
