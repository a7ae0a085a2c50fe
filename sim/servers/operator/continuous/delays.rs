//! Delays the requests, watches or uploads of a backup process while the cluster changes. The
//! process has a location of its own, so the main one must still keep its promises meanwhile.

use super::super::Operator;
use super::super::model::{Keyspace, Window, check_state};
use super::super::refusals::is_usable;
use super::Process;
use super::audit::check_at_most;
use super::bucket::{Bucket, HeldBases, Objects};
use super::trial_restores::select;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use quorate::continuous::{Options, Target};
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Delay {
    WatchesUntilCompacted,
    WatchesForever,
    UploadsUntilPruned,
    RequestsUntilKeyspaceRecreated,
    RequestsUntilClusterRecreated,
}

const DELAYS: [Delay; 8] = [
    Delay::WatchesUntilCompacted,
    Delay::WatchesUntilCompacted,
    Delay::WatchesForever,
    Delay::UploadsUntilPruned,
    Delay::UploadsUntilPruned,
    Delay::RequestsUntilKeyspaceRecreated,
    Delay::RequestsUntilKeyspaceRecreated,
    Delay::RequestsUntilClusterRecreated,
];

impl Operator {
    /// Checks that the process catches up after a delay, and that all it has stored is right.
    pub(in crate::servers::operator) async fn back_up_with_delay(&mut self) -> Checked {
        let delay = DELAYS[self.client.draw(DELAYS.len() as u64) as usize];
        if self.writers.len() == 1 {
            self.create_keyspace().await;
        }
        let mut clusters = 1 + usize::from(delay == Delay::RequestsUntilClusterRecreated);
        let mut options = Options {
            lag: Duration::from_millis(200),
            request_timeout: Duration::from_secs(60),
            ..Options::default()
        };
        let mut objects = Objects::new();
        if delay == Delay::UploadsUntilPruned {
            (options.keep, options.snapshot_every) = (Duration::from_secs(1), Duration::ZERO);
        } else if !self.chance(3) {
            // The main process may not have noticed yet that the cluster is a new one.
            clusters += usize::from(self.backup.steady_us().is_none());
            objects = self.backup.moment().objects;
            let current = self.trial(objects.clone(), String::new()).await.listed.pop();
            objects.retain(|name, _| current.as_ref().is_some_and(|it| name.starts_with(&it.name)));
        }
        // Through etcd's API, the process would need a user in each keyspace that has auth.
        let has_auth =
            self.with_history(|it| it.keyspaces.iter().any(|it| it.auth_enabled.is_some()));
        let is_old_server = !has_auth && self.chance(2);
        let what =
            format!("of {} objects after {delay:?} (old server: {is_old_server})", objects.len());
        self.world.recorder.note(|| format!("operator: a backup {what}"));
        self.world.recorder.fired(Fault::BackupOutage);

        let bucket = Arc::new(Bucket::new(&self.backup.client, objects));
        let process = self.backup.spawn(bucket.clone(), options);
        lock(&process.link).is_old_server = is_old_server;
        self.delay(delay, &process, &bucket).await?;
        lock(&process.link).requests_left = None;
        self.wait_until_stored(&process).await?;
        if delay != Delay::UploadsUntilPruned {
            // With many keyspaces, this closes their watches until the next write.
            process.clock.skip_ahead();
            self.pause(100 * MS, SECOND).await;
        }
        let (from_us, exit) = (self.now_us(), process.finish(true).await);
        is_usable(&format!("a graceful stop of the backup {what}"), exit.is_ok(), &exit)?;

        let trial = self.trial(bucket.contents(), what).await;
        let histories = format!("histories in {}", trial.what);
        check_at_most(&histories, (trial.listed.len(), clusters), &trial.listed)?;
        self.restore_newest(&trial, from_us).await?;
        self.restore_samples(&trial, 1).await
    }

    async fn delay(&mut self, delay: Delay, process: &Process, bucket: &Bucket) -> Checked {
        match delay {
            Delay::WatchesUntilCompacted => {
                lock(&process.link).holds_watches = true;
                self.pause(500 * MS, 2_500 * MS).await;
                for index in self.writers.keys().copied().collect::<Vec<_>>() {
                    self.compact_keyspace(index).await;
                }
                lock(&process.link).holds_watches = false;
            }
            Delay::WatchesForever => {
                lock(&process.link).holds_watches = true;
                while lock(&process.link).connections < 2 {
                    // Unlike `pause`, this is not progress, so the step fails if the loop goes on.
                    self.world.sleep_us(300 * MS).await;
                    process.clock.skip_ahead();
                }
            }
            Delay::UploadsUntilPruned => {
                *lock(&bucket.held_bases) =
                    if self.chance(3) { HeldBases::All } else { HeldBases::Named };
                self.pause(2 * SECOND, 4 * SECOND).await;
                process.clock.skip_ahead();
                self.pause(MS, 100 * MS).await;
                *lock(&bucket.held_bases) = HeldBases::None;
            }
            Delay::RequestsUntilKeyspaceRecreated => {
                self.hold_requests(process, 15 + self.client.draw(40)).await?;
                if let Some((index, Keyspace { name, .. })) = self.any_keyspace(false) {
                    self.delete_keyspace_at(index).await;
                    self.create_keyspace_named(&name).await;
                    self.pause(500 * MS, SECOND).await;
                }
            }
            Delay::RequestsUntilClusterRecreated => {
                // Once the process has a watch, the end of that reveals the loss of the cluster.
                self.hold_requests(process, 1).await?;
                self.lose_all_and_recreate().await?;
            }
        }
        Ok(())
    }

    /// Lets the process send `count` requests, and delays the others.
    async fn hold_requests(&self, process: &Process, count: u64) -> Checked {
        lock(&process.link).requests_left = Some(count);
        let is_held = || lock(&process.link).requests_left == Some(0);
        self.world.wait_for(rule!("backup-coverage"), "the backup's requests", is_held).await
    }

    /// Waits until the process reports that it has stored all writes acknowledged so far.
    async fn wait_until_stored(&self, process: &Process) -> Checked {
        let keyspaces = self.with_history(|history| history.keyspaces.clone());
        for keyspace in keyspaces.iter().filter(|it| it.deleted.is_none()) {
            let acked = keyspace.writes.iter().filter(|it| it.1.acked_us.is_some()).count();
            let due = keyspace.revision_after(acked);
            let is_stored = || {
                let status = lock(&process.log.status);
                let found = status.keyspaces.iter().find(|it| it.name == keyspace.name);
                found.is_some_and(|it| it.revision >= due && it.problem.is_none())
            };
            let goal = format!("the backup of revision {due} of {}", keyspace.name);
            self.world.wait_for(rule!("backup-coverage"), &goal, is_stored).await?;
        }
        Ok(())
    }

    /// Stops a process while it compares a reverted cluster with the backup in `objects`. The
    /// newest state must then be refused, or be that of a single cluster.
    pub(super) async fn interrupt_comparison(&mut self, objects: Objects) -> Checked {
        let bucket = Arc::new(Bucket::new(&self.backup.client, objects));
        let process = self.backup.spawn(bucket.clone(), self.backup.options.clone());
        self.hold_requests(&process, 4 + self.client.draw(5)).await?;
        self.pause(50 * MS, 300 * MS).await;
        // The delayed requests time out.
        process.clock.skip_ahead();
        self.pause(MS, 100 * MS).await;
        let exit = process.finish(true).await;
        let what = format!("after an interrupted comparison and the exit {exit:?}");
        let trial = self.trial(bucket.contents(), what).await;
        let Some(history) = trial.listed.last() else { return Ok(()) };
        let newest = select(history, Target::Latest, false);
        let Some((what, _, all)) = self.try_restore(&trial, &newest, false).await? else {
            return Ok(());
        };
        let window = Window { from_us: 0, to_us: self.now_us() };
        check_state(&what, &lock(&self.histories), window, &all, &[]).map(drop)
    }
}
