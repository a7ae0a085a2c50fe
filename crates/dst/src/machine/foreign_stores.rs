//! Starts copies of a member whose store of the application's own is not the one that its log belongs to.
//! The default group's must be refused. A named group's must not keep the others from a forced cluster.

use super::User;
use crate::ensure;
use crate::kit::invariants::{Checked, Violation};
use crate::world::World;
use quorate_engine::boot::force_new_cluster::{Tail, retry_left_out, stand_alone};
use quorate_engine::boot::{BootError, boot, engine::Engine};
use quorate_engine::extension::ApplyHooks;
use quorate_engine::io::{Disk, MemDisk, OpenMode};
use quorate_engine::managed::{Managed, Services};
use quorate_engine::{GroupId, LogIndex, StorageError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const STORES: &str = "/data/member/state";

/// Returns the directories of a group's stores, oldest first.
fn stores(disk: &MemDisk, group: GroupId) -> Vec<PathBuf> {
    let names = disk.list(Path::new(STORES)).unwrap_or_default();
    let prefix = format!("{}-", group.0);
    let index = |name: &String| name.strip_prefix(&prefix)?.parse::<u64>().ok();
    let mut indexes: Vec<u64> = names.iter().filter_map(index).collect();
    indexes.sort_unstable();
    indexes.iter().map(|index| format!("{STORES}/{prefix}{index}").into()).collect()
}

/// Replaces the root group's stores on `to` with the newest one on `from`, and returns whether that has
/// been used.
fn transplant(from: &MemDisk, to: &MemDisk) -> Result<bool, StorageError> {
    let Some(source) = stores(from, GroupId::ROOT).pop() else { return Ok(false) };
    for dir in stores(to, GroupId::ROOT) {
        to.list(&dir)?.iter().try_for_each(|name| to.unlink(&dir.join(name)))?;
        for name in from.list(&source)? {
            let content = from.contents(source.join(&name)).unwrap_or_default();
            to.open(&dir.join(name), OpenMode::CreateNew)?.write_at(&[&content], 0)?;
        }
    }
    from.exists(&source.join(".quorate"))
}

impl World<User<'_>> {
    /// Returns member `m` on `disk`, if it starts with the store of member `from`.
    fn start_with_store(
        &mut self,
        m: usize,
        disk: MemDisk,
        from: usize,
    ) -> Option<Engine<Managed>> {
        if !transplant(&self.slots[from].disk.fork(), &disk).ok()? {
            return None;
        }
        self.report.count("foreign stores", 1);
        let slot = &self.slots[m];
        boot(Arc::new(disk), self.boot_config(&slot.setup, slot.incarnation, slot.process)).ok()
    }

    pub(super) fn check_foreign_stores(&mut self) -> Checked {
        let Some(early_disk) = self.app.early_disk.take() else { return Ok(()) };
        if let Some(member) = self.start_with_store(0, early_disk, 0) {
            let stored = member.state.applier.machine(GroupId::ROOT).map(Services::stored_index);
            let (_, last) = member.core.logged(GroupId::ROOT).unwrap_or_default();
            ensure!(
                stored <= Some(last),
                "foreign-store",
                "member 0 starts with a store at {stored:?}, although its log ends at {last}"
            );
        }
        let mut members = self.up();
        members.retain(|m| self.is_member(*m) && self.slots[*m].damaged.is_none());
        if let [m, other, ..] = members[..] {
            let started = self.start_with_store(m, self.slots[m].disk.fork(), other);
            ensure!(
                started.is_none(),
                "foreign-store",
                "member {m} starts with the store of member {other}"
            );
        }

        let survivor = members.iter().find_map(|m| Some((*m, self.settled_named_group(*m)?)));
        survivor.map_or(Ok(()), |(m, (group, last))| self.check_left_out(m, group, last))
    }

    /// Returns a named group of member `m` whose log ends at its last committed entry, with that index.
    fn settled_named_group(&self, m: usize) -> Option<(GroupId, LogIndex)> {
        let live = self.slots[m].live.as_ref()?;
        let group = self.groups().into_iter().rfind(|group| *group != GroupId::ROOT)?;

        let synced = self.checkers.safety.synced_log(self.slots[m].node, group)?.last();
        let committed = self.checkers.safety.committed_index(group);
        (live.raft_state(group)?.last == committed && synced == committed)
            .then_some((group, committed))
    }

    /// Forces a new cluster on a copy of member `m`, while `group`'s store has a wrong label. The group
    /// must be left out, and must have all commands up to `last` once the label is right again.
    fn check_left_out(&mut self, m: usize, group: GroupId, last: LogIndex) -> Checked {
        let slot = &self.slots[m];
        let config = self.boot_config(&slot.setup, slot.incarnation, slot.process);
        let (node, copy) = (slot.node, slot.disk.fork());
        let disk: Arc<dyn Disk> = Arc::new(copy.clone());

        let mut labels = stores(&copy, group).into_iter().map(|dir| dir.join(".quorate"));
        let (Some(label), None) = (labels.next(), labels.next()) else { return Ok(()) };
        if copy.contents(&label).is_none() {
            return Ok(());
        }
        copy.flip_bit(&label, 0);
        let wrong_label = copy.contents(&label);
        self.report.count("left-out groups", 1);

        let failed = |error: BootError| Violation {
            rule: "foreign-store",
            detail: format!("member {m} is not forced without its store of group {group}: {error}"),
        };
        copy.set_crash_after(1 + self.plan.stream("left-out").below(60));
        let _interrupted = stand_alone(disk.clone(), config.clone(), Tail::Kept, 0, &mut |_, _| {});
        copy.clear_crash_after();
        copy.kill_process();
        let named = stand_alone(disk.clone(), config.clone(), Tail::Kept, 0, &mut |_, _| {});
        let named = named.map_err(failed)?;

        let before = retry_left_out(&disk, &config).map_err(failed)?;

        // A group that is in no checkpoint yet gets a new store, from its whole log.
        let is_rebuilt = copy.contents(&label) != wrong_label;
        if !is_rebuilt {
            copy.flip_bit(&label, 0);
        }
        let after = retry_left_out(&disk, &config).map_err(failed)?;
        copy.crash();

        let applier = boot(disk, config).map_err(failed)?.state.applier;
        let voters = applier.meta(group).map(|meta| &meta.conf.voters[..]);
        let listed = applier.root().catalogue.groups.get(&group).cloned();
        ensure!(
            before.contains_key(&group) != is_rebuilt
                && after.is_empty()
                && voters == Some(&[node]),
            "foreign-store",
            "member {m} names {named:?} and leaves out {before:?} while its store of group {group} is \
             wrong, and then {after:?}. That group's voters are {voters:?}, and it is listed as {listed:?}"
        );
        let view = applier.view(group).expect("the group has metadata");
        self.app.references[&group].check_state("a group that was left out", last, &view)
    }
}
