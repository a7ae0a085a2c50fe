//! Exposes a step of the operator to the nemesis, and to a second operator who saves snapshots.

use super::client;
use super::files::{Kind, REPLICA_LAG_US_MAX, SavedFile};
use super::model::Window;
use crate::isolation::lock;
use crate::servers::retry::Client;
use crate::servers::{nemesis, tasks};
use quorate_dst::faults::{Act, Fault};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

pub struct Exposure {
    client: Client,
    /// When the faults began, unless they have ended.
    since_us: Mutex<Option<u64>>,
    pub saved: Mutex<Vec<SavedFile>>,
}

impl Exposure {
    pub fn new(client: Client) -> Arc<Exposure> {
        Arc::new(Exposure { client, since_us: Mutex::default(), saved: Mutex::default() })
    }

    pub fn begin(&self) {
        let world = &self.client.world;
        *lock(&self.since_us) = Some(world.recorder.now_us());
        world.liveness.is_required.store(false, Relaxed);
        world.recorder.allow_branches(true);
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
            Act::Operate { member, .. } => {
                drop(tasks::spawn(self.clone().save_snapshot(member, since_us)))
            }
            // The model has one writer for each keyspace.
            Act::Burst { .. } => {}
            _ => nemesis::carry_out(&self.client.world, act, number),
        }
    }

    async fn save_snapshot(self: Arc<Self>, host: usize, since_us: u64) {
        let (recorder, from_us) = (&self.client.world.recorder, self.oldest_state_us());
        recorder.fired(Fault::OperatorStep);
        let file = self.client.attempt(client::snapshot(self.client.channel(host))).await;
        // A later step may have replaced the cluster.
        if let Ok(file) = file
            && *lock(&self.since_us) == Some(since_us)
        {
            recorder.mattered(Fault::OperatorStep);
            let window = Window { from_us, to_us: recorder.now_us() };
            let contents = vec![("/backup/snapshot.db".into(), file)];
            lock(&self.saved).push(SavedFile { kind: Kind::Snapshot, window, contents });
        }
    }
}
