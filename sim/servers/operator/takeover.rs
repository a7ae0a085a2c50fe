//! The step that converts an etcd data directory while the power keeps failing.

use super::files::{STORE, remove_files};
use super::model::Observed;
use super::refusals::is_usable;
use super::restore::observe_store;
use super::wrong_restores::check_same;
use super::{Operator, etcd_tool, upgrade};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;

const CONVERTING: &str = "/data/member-etcd.converting/snap/db";

impl Operator {
    /// Cuts the power during one takeover after another, each time later, until the member serves.
    /// The operator may restore again in between, and each of etcd's databases must be kept.
    pub(super) async fn interrupt_takeovers(&mut self) -> Checked {
        let file = self.files.iter().find(|it| it.is_complete_snapshot());
        let Some(file) = file.filter(|_| self.chance(2)) else { return Ok(()) };
        self.world.hosts().for_each(|host| self.world.kill(host, false));
        self.wipe(0);
        self.holds_restores = false;
        let (disk, reference, config) =
            (self.disk(0), MemDisk::new(1), self.restore_config(0, None));
        self.restore_file(file, &reference, &config)?;
        self.world.recorder.fired(Fault::Takeover);
        etcd_tool::restore(&file.contents[0].1, &disk, &config);
        let is_held = self.chance(3);
        self.world.with(0, |machine| machine.flags.insert(upgrade::HOLD, is_held.to_string()));
        let full = disk.fork();
        full.set_capacity(Some(full.used_bytes() + self.client.draw(32 << 10)));
        self.check_refused_start("etcd's files on a full disk", 0, full, &[], "No space left")
            .await?;
        let original = disk.contents(STORE);
        let (mut kept, mut operations) = (vec!["member-etcd".to_owned()], 1 + self.client.draw(4));
        while !self.start_and_lose_power(0, operations).await {
            is_usable("a repeated takeover", self.exit_of(0).is_none(), &self.exit_of(0))?;
            if disk.contents(STORE).is_none() && self.chance(16) {
                remove_files(&disk, "/data/member");
                etcd_tool::restore(&file.contents[0].1, &disk, &config);
                kept.push(format!("member-etcd.{}", kept.len() + 1));
            }
            let is_converted = disk.contents(STORE).is_some_and(|it| Some(it) != original);
            operations += 1 + self.client.draw(if is_converted { 100 } else { 6 });
        }
        self.world.kill(0, false);
        self.world.recorder.mattered(Fault::Takeover);
        ensure!(
            disk.contents(CONVERTING).is_none()
                && kept.iter().all(|dir| disk.contents(format!("/data/{dir}/snap/db")) == original),
            "operator-state",
            "a takeover must leave etcd's databases unchanged in {kept:?}, but left {:?}",
            disk.files()
        );
        upgrade::check_format("a takeover", &disk, is_held)?;

        // The member may have skipped revisions already.
        let with_skip = |(expected, found): (Observed, Observed)| Observed {
            revision: found.revision,
            compacted: if is_held { found.compacted } else { expected.compacted },
            ..expected
        };
        let expected = observe_store(&reference).into_iter().zip(observe_store(&disk));
        check_same("a repeated takeover", &disk, &Vec::from_iter(expected.map(with_skip)))
    }
}
