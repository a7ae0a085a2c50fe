//! Checks that members repair the damage injected into their files. No damage may remain at the end of a
//! run, because the simulator either leaves one good copy of the data to repair from, or undoes the damage itself.

use crate::checkers::steps::reveals_damage;
use crate::faults::Fault;
use crate::kit::progress::{REPEATS_MAX, Work};
use crate::kit::raft::Checked;
use crate::world::client::CallId;
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, World};
use crate::{broken, rule};
use quorate_engine::Error;
use quorate_engine::boot::damage::discard_damaged_entries;
use quorate_engine::core::action::Action;
use quorate_engine::io::Disk;
use quorate_engine::repair::{RepairAction, RepairEvent};
use quorate_engine::types::{NodeId, StorageError};
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::wal::{Wal, WalOptions};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

impl<A: Application> World<A> {
    /// Handles a storage error that member `m` hit while it read for a client's `call` or for a
    /// lagging watcher. As in production (`Shared::read_failed`), a damaged page starts a repair,
    /// and any other error stops the member.
    pub fn read_failed(&mut self, m: usize, call: Option<CallId>, error: &StorageError) -> Checked {
        if !error.is_damaged_page() || self.slots[m].damaged.is_none() {
            return self.storage_error(m, "read", error);
        }
        let probe =
            if call.is_some() { "read-refused-for-damage" } else { "watcher-waits-for-repair" };
        self.report.coverage.reached(probe);
        self.deliver(m, Action::Repair(RepairAction::PageDamaged));
        call.map_or(Ok(()), |call| self.fail(call, Error::Damaged))
    }

    pub fn on_repair_event(&mut self, m: usize, event: &RepairEvent) -> Checked {
        if let RepairEvent::Status(_) = event {
            return Ok(());
        }
        self.note(|| format!("{m} group {:?}: {event}", event.group()));
        // Connect the member to all its peers, as the real transport would. The simulator otherwise
        // connects only to send a message, which could leave a damaged member stuck: it may send
        // nothing until it has learned its peers' versions, and it learns those when it connects.
        if matches!(event, RepairEvent::EntryMissing { .. } | RepairEvent::StillDamaged(_)) {
            self.dial_all(m)?;
        }

        match (self.slots[m].damaged, event) {
            (Some(fault), _) if reveals_damage(event) => self.report.faults.mattered(fault),
            (None | Some(Fault::UnreplicatedDamage), RepairEvent::EntryMissing { silent, .. }) => {
                return self.accept_loss(m, silent);
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles member `m`'s report that it cannot repair a damaged Raft log entry. `silent` lists
    /// the voters that have not answered its request for that entry. If all of them are wiped or
    /// permanently down, this does what an operator would: it restarts `m` with its damaged entries
    /// discarded.
    fn accept_loss(&mut self, m: usize, silent: &[NodeId]) -> Checked {
        let is_lost =
            |id: &NodeId| self.slots.iter().any(|it| it.node == *id && (it.wiped || it.is_gone()));
        if silent.is_empty()
            || !silent.iter().all(is_lost)
            || self.slots[m].armed_disk_fault.is_some()
        {
            return Ok(());
        }
        self.report.coverage.reached("loss-accepted");
        self.slots[m].disk.kill_process();
        self.stop_process(m);
        self.schedule_restart(m, self.now_us + self.plan.tick_us);
        let slot = &self.slots[m];
        let config = self.boot_config(&slot.setup, slot.incarnation, 0);
        let (node, disk): (_, Arc<dyn Disk>) = (slot.node, Arc::new(slot.disk.clone()));
        for it in discard_damaged_entries(&disk, &config, true).into_iter().flatten() {
            self.checkers.safety.on_discard(node, it.first.group, it.first.index)?;
        }
        // Discarding fails only on a full disk. That needs no handling here, because the restarted
        // member then reports the damaged entry again.
        let discarded = discard_damaged_entries(&disk, &config, false);
        self.note(|| format!("the operator discards the damaged entries of {m}: {discarded:?}"));
        Ok(())
    }

    /// Returns whether the member knows of no damage.
    fn is_repaired(&self, m: usize) -> bool {
        self.slots[m].live.as_ref().map_or(self.slots[m].is_gone(), |live| {
            self.is_removed(m)
                || self.may_stay_damaged(m)
                || live.member.core.repair_status().damaged_groups.is_empty()
        })
    }

    /// Waits until no member has a torn Raft log entry, which is one that a crash left partly
    /// written.
    pub fn wait_for_torn_entries(&mut self) -> Checked {
        let all_repaired = |world: &World<A>| (0..world.slots.len()).all(|m| world.is_repaired(m));
        self.wait_for(rule!("damage-unrepaired"), "the repair of all known damage", all_repaired)
    }

    /// Scrubs every damaged member, and checks that no damage remains.
    pub fn check_repaired(&mut self) -> Checked {
        let damaged = (0..self.slots.len()).filter(|m| self.remaining_damage(*m).is_some());
        self.check_scrub_repairs(damaged.collect())
    }

    /// Checks that one complete pass of the scrubber leaves no damage on `members`.
    pub fn check_scrub_repairs(&mut self, mut members: Vec<usize>) -> Checked {
        let mut leaked = BTreeSet::new();
        while !members.is_empty() {
            let processes: Vec<_> = members.iter().map(|m| self.slots[*m].process).collect();
            self.scrub(&members)?;
            for (m, process) in std::mem::take(&mut members).into_iter().zip(processes) {
                let Some(what) = self.remaining_damage(m) else { continue };
                // Unused pages that were below a lost inner page are freed by the following pass.
                let is_leak =
                    what.contains("nothing in the store file") && !what.contains("expected");
                if self.slots[m].process == process && !(is_leak && leaked.insert(m)) {
                    return broken!(
                        "damage-unrepaired",
                        format!("member {m} still has damage after a scrub: {what}")
                    );
                }
                members.push(m);
            }
        }
        Ok(())
    }

    /// Requests a checkpoint if the store file still has the B-trees of a deleted group. A member
    /// does not repair damage in those B-trees, because its next checkpoint frees them anyway.
    /// Without this request, that checkpoint might not come for a long time.
    fn checkpoint_deletions(&mut self, m: usize) {
        let groups = self.groups_on(m);
        let Some(live) = &mut self.slots[m].live else { return };
        if live.applier().store().group_metas().keys().any(|group| !groups.contains(group)) {
            live.member.state.applier.request_checkpoint();
        }
    }

    /// Runs one pass of the scrubber on `members`, and waits until they have repaired what it finds.
    pub fn scrub(&mut self, members: &[usize]) -> Checked {
        // Use the current time as the scrub request's number, which must be higher than that of any
        // earlier request to the same process.
        let request = self.now_us;
        for &m in members {
            self.checkpoint_deletions(m);
            self.deliver(m, Action::Repair(RepairAction::StartScrub(request)));
        }
        // A pass that reads the member's files many times over will never end.
        let begin =
            |m: usize| (m, self.slots[m].process, REPEATS_MAX * self.slots[m].disk.used_bytes());
        let passes: Vec<_> = members.iter().copied().map(begin).collect();
        let waited = self.wait(None, &mut |world, progress| {
            let mut is_done = true;
            for &(m, process, bytes_max) in &passes {
                // A restart forgets the request.
                let live = world.slots[m]
                    .live
                    .as_ref()
                    .filter(|_| world.slots[m].process == process && !world.is_removed(m));
                let scrub = live.map(|it| it.member.core.repair_status().scrub);
                let running = scrub.filter(|it| it.request_done < request);
                let bytes = running.map_or(0, |it| bytes_max.saturating_sub(it.pass_bytes).max(1));
                progress.remaining(Work("bytes that a scrub may read", Some(m), None), bytes);
                is_done &= running.is_none() && world.is_repaired(m);
            }
            Ok(is_done)
        })?;
        let goal = format!("the members {members:?} to scrub and repair their files");
        waited.or_fail(rule!("damage-unrepaired"), &goal)?;
        // The next checkpoint has to write the store structures that the scrubber has rebuilt, and
        // WAL segments are retired in the background. The caller checks any damage that remains.
        self.run_until(self.now_us + 2 * self.plan.tick_us)?;
        let mut left = members.to_vec();
        let waited = self.wait(None, &mut |world, progress| {
            if progress.is_new_round() {
                left.retain(|m| world.remaining_damage(*m).is_some());
            }
            Ok(left.is_empty())
        });
        waited.map(drop)
    }

    /// Returns whether the member was damaged, and is being removed or has been removed. Such a
    /// member has left the named keyspaces, so no snapshot can repair its replicas. `settle` checks
    /// that its removal finishes.
    pub fn may_stay_damaged(&self, m: usize) -> bool {
        let slot = &self.slots[m];
        let is_departing = self.chaos.roster.root.departing().contains(&slot.node);
        slot.damaged.is_some() && (is_departing || self.is_removed(m))
    }

    /// Describes the damage that is left in the member's files, by reading them directly.
    fn remaining_damage(&self, m: usize) -> Option<String> {
        let slot = &self.slots[m];
        if slot.damaged.is_none() || slot.is_gone() || self.may_stay_damaged(m) {
            return None;
        }
        // The member may be down because a rolling restart has just stopped it. Report that instead
        // of reading its files.
        let Some(live) = &slot.live else { return Some("it is not running".into()) };
        let scan = Wal::scan(Arc::new(slot.disk.fork()), Path::new(WAL_DIR), WalOptions::default());
        let in_wal = match scan {
            Ok((scan, _)) => {
                scan.segments_with_damaged_metadata().first().map(|it| format!("{it:?}"))
            }
            Err(error) => Some(error.to_string()),
        };
        let known =
            (!self.is_repaired(m)).then(|| format!("{:?}", live.member.core.repair_status()));
        // Read a copy first. The member's own store would note each damaged page, and repair it
        // without the scrubber. A copy cannot show everything, because it opens despite some damage.
        let in_copy = || {
            let store = Store::open_to_read(
                Arc::new(slot.disk.fork()),
                Path::new(STORE),
                StoreOptions::default(),
            );
            let report = store.and_then(|it| it.verify()).ok()?;
            (!report.is_clean()).then(|| format!("{:?}", report.problems))
        };
        known
            .or(in_wal)
            .or_else(in_copy)
            .or_else(|| slot.disk.on_device(|| live.verify_store().err()))
    }
}
