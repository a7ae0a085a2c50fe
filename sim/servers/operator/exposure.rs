//! Exposes a step of the operator to the nemesis, and to a second operator who saves snapshots.

use super::client;
use super::files::{Kind, REPLICA_LAG_US_MAX, SavedFile};
use super::model::Window;
use super::reach::{self, Disturbed};
use crate::isolation::lock;
use crate::plan::SECOND;
use crate::servers::machine_faults::POLL_US;
use crate::servers::retry::Client;
use crate::servers::{nemesis, tasks};
use quorate_dst::faults::{Act, Fault};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

pub struct Exposure {
    client: Client,
    /// When the faults began, unless they have ended.
    since_us: Mutex<Option<u64>>,
    has_second_operator: AtomicBool,
    pub saved: Mutex<Vec<SavedFile>>,
    pub disturbed: Disturbed,
}

impl Exposure {
    pub fn new(client: Client) -> Arc<Exposure> {
        Arc::new(Exposure {
            client,
            since_us: Mutex::default(),
            has_second_operator: false.into(),
            saved: Mutex::default(),
            disturbed: Disturbed::default(),
        })
    }

    /// Lets the nemesis act for a few seconds. One more fault comes about a round trip after `lead_us`.
    pub fn begin(self: &Arc<Self>, lead_us: u64, has_second_operator: bool) {
        let (exposure, world) = (self.clone(), self.client.world.clone());
        let since_us = Some(world.recorder.now_us());
        *lock(&self.since_us) = since_us;
        self.has_second_operator.store(has_second_operator, Relaxed);
        world.liveness.is_required.store(false, Relaxed);
        world.recorder.allow_branches(true);
        let draw = self.client.draw(u64::MAX);
        tasks::spawn(async move {
            world.sleep_us(lead_us + draw % world.round_trips_us(draw)).await;
            if let Some(act) = nemesis::any_act(&world, draw) {
                world.recorder.note(|| format!("nemesis: {act:?}"));
                exposure.inject(act, draw);
            }
            world.sleep_us(exposure.client.draw(5 * SECOND)).await;
            if *lock(&exposure.since_us) == since_us {
                exposure.end().await;
            }
        });
    }

    /// Waits until the faults have ended, and all machines have recovered from them.
    pub async fn run_out(&self) {
        while !self.client.world.liveness.is_required.load(Relaxed) {
            self.client.world.sleep_us(POLL_US).await;
        }
    }

    pub async fn end(&self) {
        *lock(&self.since_us) = None;
        self.client.world.recorder.allow_branches(false);
        nemesis::heal(&self.client.world).await;
    }

    /// Returns the time of the oldest state that a snapshot may have which begins now. Without a quorum,
    /// it copies a replica that may have been cut off since the faults began.
    pub fn oldest_state_us(&self) -> u64 {
        let now_us = self.client.world.recorder.now_us();
        lock(&self.since_us).map_or(now_us, |since_us| since_us.saturating_sub(REPLICA_LAG_US_MAX))
    }

    pub fn inject(self: &Arc<Self>, act: Act, number: u64) {
        let Some(since_us) = *lock(&self.since_us) else { return };
        match act {
            Act::Operate { member, .. } if self.has_second_operator.load(Relaxed) => {
                drop(tasks::spawn(self.clone().save_snapshot(member, since_us)))
            }
            // The model has one writer for each keyspace.
            Act::Burst { .. } | Act::Operate { .. } => {}
            _ => {
                self.disturbed.record(&self.client.world, act);
                nemesis::carry_out(&self.client.world, act, number);
            }
        }
    }

    async fn save_snapshot(self: Arc<Self>, host: usize, since_us: u64) {
        let (recorder, from_us) = (&self.client.world.recorder, self.oldest_state_us());
        recorder.fired(Fault::OperatorStep);
        let homes = reach::homes(&self.client.world);
        let save = client::snapshot_allowing(self.client.channel(host), self.client.draw(2) == 0);
        let file = self.client.attempt(save).await;
        // A later step may have replaced the cluster.
        if let Ok((file, allow_incomplete)) = file
            && *lock(&self.since_us) == Some(since_us)
        {
            recorder.mattered(Fault::OperatorStep);
            let window = Window { from_us, to_us: recorder.now_us() };
            let contents = vec![("/backup/snapshot.db".into(), file)];
            let out_of_reach = self.disturbed.out_of_reach(&self.client.world, host, homes);
            let may_lack = if allow_incomplete { out_of_reach } else { Vec::new() };
            lock(&self.saved).push(SavedFile { kind: Kind::Snapshot, window, contents, may_lack });
        }
    }
}
