//! Loses the quorum permanently, and forces one survivor to continue as a cluster of one
//! (`--force-new-cluster`). The run then continues under all invariants: clients
//! return, new members are added, and the survivor may crash. The final checks verify the result.
//!
//! The power may fail while the data directory is being converted. The operator then repeats the
//! conversion.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::world::live_member::Live;
use crate::world::{Application, Condition, Gone, Stage, World};
use crate::{broken, ensure, rule};
use quorate_engine::boot::force_new_cluster::Tail;
use quorate_engine::boot::{BootConfig, Bootstrap, force_new_cluster};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::Disk;
use quorate_engine::types::GroupId;
use quorate_storage::wal::WalOptions;
use std::sync::Arc;

/// A new cluster is forced only if the run has had at most this many members so far. A run can have
/// only `SLOTS_MAX` members in total, and enough of those must remain for the survivor to add.
const MEMBERS_SO_FAR_MAX: usize = 5;
/// Number of times that the operator tries to add a member.
const ADD_ATTEMPTS: u64 = 24;

impl<A: Application> World<A> {
    /// Heals all faults, then loses all members but one and forces it to continue alone.
    pub fn force_new_cluster(&mut self) -> Checked {
        let applies_here = self.plan.on(Fault::StandAlone)
            && !self.plan.on(Fault::CoreOnly)
            && self.slots.len() <= MEMBERS_SO_FAR_MAX;
        if !applies_here {
            return Ok(());
        }
        self.heal_all()?;
        self.calls.are_stopped = true;
        self.settle()?;
        let mut draws = self.plan.stream("stand-alone");
        let fit = |m: &usize| {
            let slot = &self.slots[*m];
            // Choose a survivor whose Raft logs all end exactly at the commit index. If a log ends
            // earlier, the member has the missing data only in a Raft snapshot, which is not
            // durable until the next checkpoint. If a log ends later, as after a recent election,
            // the survivor would apply entries that the checkers never saw. The power fails, so the
            // logs must also be synced.
            let has_all = |live: &Live<A::Machine>| {
                let holds = |group| {
                    let last = live.raft_state(group).map(|raft_state| raft_state.last);
                    let synced = self.checkers.safety.synced_log(slot.node, group);
                    last == Some(self.checkers.safety.committed_index(group))
                        && synced.is_none_or(|log| Some(log.last()) >= last)
                };
                self.groups().into_iter().all(holds)
            };
            let is_sound = slot.damaged.is_none() && self.is_full_member(*m);
            is_sound && slot.live.as_ref().is_some_and(has_all)
        };
        let survivors: Vec<usize> = (0..self.slots.len()).filter(fit).collect();
        if survivors.is_empty() {
            self.resume_clients();
            return Ok(());
        }
        let survivor = survivors[draws.below(survivors.len() as u64) as usize];
        self.report.faults.fired(Fault::StandAlone);
        self.note(|| {
            format!(
                "all members except {survivor} are lost, and it is forced to form a new cluster"
            )
        });
        for m in 0..self.slots.len() {
            self.power_off(m);
            if m != survivor {
                self.slots[m].condition = Condition::Gone(Gone::Removed);
            }
        }
        self.convert_directory(survivor, draws.chance(1, 2).then(|| 1 + draws.below(40)))?;
        // Drop the earlier copies of the disks, which some faults use as a source of stale data.
        // They belong to the cluster as it was before `--force-new-cluster`.
        self.chaos.older.clear();
        self.slots[survivor].earlier = None;
        // No log entry records the new configuration, so give it to the checker directly.
        for group in self.groups() {
            let at = self.checkers.safety.committed_index(group);
            self.checkers.safety.confs.begin(group, at, vec![self.slots[survivor].node]);
        }
        self.checkers.on_new_cluster(self.slots[survivor].node);
        A::at(self, Stage::NewCluster)?;
        self.boot(survivor)?;
        // An injected power failure may have interrupted the start, so wait until the survivor
        // runs.
        let goal = format!("member {survivor} to start as a new cluster");
        self.wait_for(rule!("stand-alone"), &goal, |world| world.slots[survivor].live.is_some())?;
        let root = self.live(survivor).root();
        ensure!(
            root.members.len() + usize::from(is_corrupted("not-alone")) == 1,
            "not-alone",
            "member {survivor} was forced to form a single-member cluster, but its membership is \
             {:?}",
            root.members
        );
        self.chaos.roster.reset_to(self.checkers.safety.committed_index(GroupId::ROOT), root);
        self.report.faults.mattered(Fault::StandAlone);
        self.resume_clients();
        for attempt in 0..ADD_ATTEMPTS {
            self.replace_lost(draws.next_u64(), 1);
            self.run_until(self.now_us + self.plan.election_us() * 2)?;
            // Crash the survivor, either while it is alone or after it has added members.
            if attempt == draws.below(ADD_ATTEMPTS) {
                self.crash(survivor, self.plan.tick_us * draws.between(1, 20), Fault::StandAlone);
            }
        }
        Ok(())
    }

    /// Turns the data directory of member `m` into that of a one-member cluster, as
    /// `--force-new-cluster` does. If `cut` is `Some(n)`, the power fails after n disk operations
    /// and the conversion is run again.
    pub fn convert_directory(&mut self, m: usize, cut: Option<u64>) -> Checked {
        self.check_binary(m)?;
        let slot = &self.slots[m];
        let mut core = CoreConfig::new(slot.setup.cluster, slot.node, slot.incarnation, 1);
        core.upgrade = slot.setup.binary;
        let mut config = BootConfig::<A::Machine>::new("/data", core, Bootstrap::Never);
        config.extension = self.app.extension();
        config.wal = WalOptions { segment_bytes: self.plan.segment_bytes, spare_segments: 2 };
        let disk: Arc<dyn Disk> = Arc::new(slot.disk.clone());
        if let Some(after_ops) = cut {
            slot.disk.set_crash_after(after_ops);
            // Ignore the result. This attempt either fails at the power failure or finishes before
            // it.
            let _ = force_new_cluster::stand_alone(
                disk.clone(),
                config.clone(),
                Tail::Kept,
                0,
                &mut |_, _| {},
            );
            slot.disk.clear_crash_after();
            slot.disk.crash();
        }
        let done = force_new_cluster::stand_alone(disk, config, Tail::Kept, 0, &mut |_, _| {});
        self.report.effects.drain(m, &self.slots[m].disk);
        match done {
            Ok(_) => Ok(()),
            Err(error) => broken!("stand-alone", format!("member {m}: {error}")),
        }
    }
}
