//! Starts the run with members that were restored from an old cluster's backup. The run then
//! continues with all the usual checks. It inherits the old cluster's keys, versions, users,
//! unexpired leases and unfinished compactions.
//!
//! The old cluster is a single member in a `SideCluster`. The entries that it applies are also
//! applied to the reference model, so the checkers start from the restored state.

use super::restored_cluster::{
    Open, SNAPSHOT, opened, restore_config, restore_maybe_crashing, save,
};
use super::separate_cluster::write;
use crate::checkers::auto_compaction;
use crate::checkers::call::Answer;
use crate::checkers::model::Model;
use crate::plan::Plan;
use crate::workload::Client;
use crate::world::World;
use crate::world::separate_cluster::SideCluster;
use prost::Message as _;
use quorate::api::proto::mvccpb;
use quorate::backup;
use quorate::backup::{Change, Changes, Series, Source};
use quorate::kv::codec::command::decode_proposal;
use quorate::kv::types::reply::{Event, EventKind};
use quorate::kv::types::{AnyCommand, ClusterId, EntryKind, GroupId, Incarnation, LeaseId, NodeId};
use quorate::member::{RestoreError, RestoreSource};
use quorate_dst::broken;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::live_member::{MemberSetup, Origin, STORE};
use quorate_engine::io::{Disk, MemDisk};
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

const WRITES: u64 = 80;
/// ID of the client that writes to the old cluster. The run's own clients have smaller IDs.
const WRITER: u64 = 90;

/// What the members are restored from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    Snapshot,
    /// A member's store file (`snap/db`). The file is produced by first restoring the old cluster's
    /// snapshot onto a scratch disk.
    Store,
    /// A snapshot and the changes after it, as in a continuous backup.
    Series,
}

#[easy_ext::ext(RestoredStartExt)]
pub(crate) impl World {
    fn inherit(&mut self) -> Checked {
        if !self.plan.on(Fault::Inherited) {
            return Ok(());
        }
        self.report.faults.fired(Fault::Inherited);
        let plan = self.app.plan.clone();
        let mut draws = plan.stream("inherited");
        // Restore from a continuous backup (`From::Series`) only if the run has a single group and
        // no automatic compaction. The simulated backup covers only the root group, and records no
        // compactions.
        let has_series = plan.groups == 1 && !auto_compaction::is_on(&plan);
        let from = match draws.below(3) {
            0 => From::Store,
            1 if has_series => From::Series,
            _ => From::Snapshot,
        };
        let skipped = if draws.chance(1, 3) { draws.between(1, 1_000) as i64 } else { 0 };
        self.note(|| format!("the members are restored from another cluster's {from:?}"));
        let restored = run_old_cluster(&plan, from, &mut draws)
            .and_then(|past| self.restore_all(&past, from, skipped, &mut draws).map(|()| past));
        let past = match restored {
            Ok(past) => past,
            Err(error) => return broken!("restore", format!("{from:?}: {error}")),
        };
        for (group, mut model) in past.models {
            if model.revision() > 1 {
                self.report.faults.mattered(Fault::Inherited);
            }
            model.rebase(skipped);
            self.app.revision_times.committed(0, group, model.revision());
            self.app.history.inherit(group, model);
        }
        Ok(())
    }

    fn restore_all(
        &mut self,
        past: &OldClusterBackup,
        from: From,
        skipped: i64,
        draws: &mut Prng,
    ) -> Result<(), String> {
        let series = || -> Result<Box<dyn RestoreSource>, RestoreError> {
            let disk: Arc<dyn Disk> = Arc::new(past.base.clone());
            let Source::Snapshot(base) = backup::open(&disk, Path::new(SNAPSHOT))? else {
                unreachable!("the backup was written as a snapshot")
            };
            let after = vec![past.after.clone()];
            Ok(Box::new(Series { base, after: Box::new(after.into_iter().map(Ok)) }))
        };
        let snapshot = || opened(&past.base, SNAPSHOT);
        let store = || opened(&past.base, STORE);
        let source: Open<'_> = match from {
            From::Snapshot => &snapshot,
            From::Store => &store,
            From::Series => &series,
        };
        for m in 0..self.slots.len() {
            let slot = &self.slots[m];
            let mut config = restore_config(&self.app.plan, &slot.setup, slot.incarnation);
            config.skip_revisions = Some(skipped);
            restore_maybe_crashing(&slot.disk, source, &config, draws)?;
            self.report.effects.drain(m, &self.slots[m].disk);
        }
        Ok(())
    }
}

/// The old cluster's backup, with a reference model of each of its groups.
pub struct OldClusterBackup {
    /// A disk that holds the file to restore from, which is a snapshot or a store file.
    base: MemDisk,
    after: Changes,
    models: BTreeMap<GroupId, Model>,
}

fn run_old_cluster(plan: &Plan, from: From, draws: &mut Prng) -> Result<OldClusterBackup, String> {
    let mut plan = plan.clone();
    // Disable the old cluster's quota. A NOSPACE alarm would be restored along with the data, and
    // would name a member that the new cluster does not have.
    plan.quota_bytes = 0;
    let groups: Vec<GroupId> = (1..=plan.groups).map(GroupId).collect();
    let (node, peer_urls) = (NodeId(0x99), vec!["http://before:2380".to_owned()]);
    let origin = Origin::New { members: vec![(node, peer_urls.clone())] };
    let setup = MemberSetup {
        cluster: ClusterId(0xbef0),
        node,
        peer_urls,
        origin,
        binary: Default::default(),
    };

    let disk = MemDisk::new(draws.next_u64());
    let incarnation = Incarnation(draws.next_u64() | 1);
    let retention = auto_compaction::retention(&plan);
    let started = SideCluster::beside(
        &plan,
        Default::default(),
        [(setup.clone(), incarnation, disk)],
        move |it| it.extension.auto_compaction = retention,
    );
    let mut side_cluster = started.map_err(|it| it.detail)?;
    side_cluster.elect_leaders().map_err(|it| it.detail)?;
    let mut past = OldClusterBackup {
        base: MemDisk::new(0),
        after: Changes::default(),
        models: groups.iter().map(|group| (*group, Model::default())).collect(),
    };
    let mut writer = Client::new(&plan, WRITER);
    let early = if from == From::Series { WRITES / 2 } else { WRITES };
    let mut saved_at = 0;
    for n in 0..=WRITES {
        if n == early {
            // `save` is for a stopped member, which has evicted nothing.
            let applier = &mut side_cluster.world.live(0).member.state.applier;
            groups.iter().try_for_each(|it| applier.load(*it)).map_err(|it| it.to_string())?;
            past.base = save(side_cluster.live(0).applier()).map_err(|error| error.to_string())?;
            saved_at = past.models[&GroupId::ROOT].revision();
        }
        if n == WRITES {
            break;
        }
        let group = groups[draws.below(groups.len() as u64) as usize];
        // The write may be refused, but it must get a response.
        let command = writer.any_write(&plan, group, n >= early);
        let _ = write(&mut side_cluster, 0, group, command).map_err(|it| it.detail)?;
        side_cluster.pass(plan.tick_us).map_err(|it| it.detail)?;
        // The models must have exactly the entries that a backup would have.
        let is_applied = side_cluster.within(1, |it| {
            let Some(live) = &it.slots[0].live else { return false };
            let committed = |group| it.checkers.safety.committed_index(group);
            // The applier lacks a group that is lent, as to a compaction.
            live.member.state.loans() == 0
                && groups.iter().all(|group| live.applied(*group) == committed(*group))
        });
        is_applied.map_err(|it| it.detail)?;
        past.apply_to_models(&mut side_cluster, &mut writer);
    }
    if from == From::Series {
        past.after = changes(&past.models[&GroupId::ROOT], saved_at);
    }
    if from == From::Store {
        let first = MemDisk::new(draws.next_u64());
        let config = restore_config(&plan, &setup, incarnation);
        restore_maybe_crashing(&first, &|| opened(&past.base, SNAPSHOT), &config, draws)?;
        past.base = first;
    }
    Ok(past)
}

impl OldClusterBackup {
    /// Updates each group's reference model with the entries that the old cluster has applied since
    /// the last call.
    fn apply_to_models(&mut self, side_cluster: &mut SideCluster, writer: &mut Client) {
        for (group, entry) in std::mem::take(&mut side_cluster.world.app.committed) {
            if entry.kind != EntryKind::Command {
                continue;
            }
            let proposal = decode_proposal(&entry.data).expect("an applied entry decodes");
            let AnyCommand::Keyspace(command) = &proposal.command else { continue };
            let model = self.models.get_mut(&group).expect("every group has a model");
            let by = proposal.caller.as_ref();
            let outcome = model.apply_for(by, command, entry.index, entry.term);
            let (reply, revision) = (outcome.reply, outcome.revision);
            writer.record_answer(group, &Answer::Wrote { reply, revision, index: entry.index });
        }
    }
}

/// Returns the changes that a continuous backup would have recorded after revision `after`.
fn changes(model: &Model, after: i64) -> Changes {
    let alive: BTreeMap<LeaseId, i64> = model.lease_ttls().collect();
    let mut leases = alive.clone();
    let mut version = |revision: i64, (sub, event): (usize, &Event)| {
        let (kv, is_delete) = (&event.kv, event.kind == EventKind::Delete);
        let mut pair = mvccpb::KeyValue { key: kv.key.clone(), ..Default::default() };
        if !is_delete {
            pair.value = kv.value.clone();
            (pair.create_revision, pair.mod_revision) = (kv.create_revision, kv.mod_revision);
            (pair.version, pair.lease) = (kv.version, kv.lease.0);
            // The backup must list every lease that a key refers to. If the lease has since ended,
            // list it with a dummy TTL of 1 s.
            leases.entry(kv.lease).or_insert(1);
        }
        let key = backup::revision_key(revision, sub as i64, is_delete);
        (key.into(), pair.encode_to_vec().into())
    };
    let mut change = |revision: i64| Change {
        revision,
        time_ms: 0,
        versions: model
            .events_at(revision)
            .iter()
            .enumerate()
            .map(|e| version(revision, e))
            .collect(),
    };
    let changes = (after + 1..=model.revision()).map(&mut change).collect();
    leases.remove(&LeaseId::NONE);
    let leases = leases.into_iter().collect();
    Changes { changes, leases, alive: alive.into_keys().collect() }
}
