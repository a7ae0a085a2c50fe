//! Reverts all machines to earlier images. The cluster keeps its IDs and its data directories, so
//! only a comparison of the data can show the backup process that the history has diverged.

use super::super::Operator;
use super::super::model::{Window, check_state};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use quorate_dst::kit::raft::Checked;

impl Operator {
    pub(in crate::servers::operator) async fn revert_all_machines(&mut self) -> Checked {
        // Without writes to the default keyspace, only a named one can reveal the revert.
        let is_default_idle = self.writers.len() > 1 && self.chance(2);
        if is_default_idle {
            self.stop_writer(0).await;
        }
        // The images are of one instant, so they are what a power failure would leave.
        let images: Vec<_> = self.world.hosts().map(|host| self.disk(host).fork()).collect();
        let window = Window { from_us: self.now_us(), to_us: self.now_us() };
        self.pause(100 * MS, 2 * SECOND).await;
        match self.client.draw(4) {
            0 => self.compact().await,
            1 => self.create_keyspace().await,
            _ => {}
        }
        self.pause(100 * MS, 2 * SECOND).await;

        self.abort_writers();
        self.backup.end_coverage();
        let (is_backup_late, now_us) = (!self.chance(3), self.now_us());
        if is_backup_late {
            self.backup.kill();
        }
        self.with_history(|history| history.ended_us = Some(now_us));
        for (host, image) in images.into_iter().enumerate() {
            self.world.kill(host, true);
            self.world.with(host, |machine| {
                machine.exchange_disk(image);
                machine.served.clear();
            });
        }
        // No request of the old writers may reach the reverted cluster.
        self.pause(500 * MS, 2 * SECOND).await;
        let began_us = self.now_us();
        self.expose_starts();
        for host in self.world.hosts() {
            self.start(host).await?;
        }
        self.exposure.run_out().await;
        let observed = self.client.observe(self.client.any_host()).await;
        let mut keyspaces =
            check_state("the reverted cluster", &lock(&self.histories), window, &observed, &[])?;
        // No member can tell that it was reverted, so the cluster uses revisions again.
        keyspaces.iter_mut().for_each(|keyspace| keyspace.used = Default::default());
        self.begin_history(keyspaces);
        self.with_history(|history| history.began_us = began_us);
        let objects = self.backup.bucket.contents();
        self.resume("a revert", is_backup_late).await?;
        // The backup process that has just started then has less left to compare.
        if self.chance(3) {
            self.compact().await;
        }
        if is_default_idle {
            self.interrupt_comparison(objects).await?;
        }
        Ok(())
    }
}
