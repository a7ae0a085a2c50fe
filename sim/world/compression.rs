//! Checks which values are stored compressed, and from which cluster version on (docs/internals/compression.md).

use crate::checkers::invariants::is_corrupted;
use crate::world::World;
use crate::world::methods::*;
use quorate::kv::KvExtension;
use quorate::kv::types::GroupId;
use quorate_dst::faults::Fault;
use quorate_dst::kit::progress::Work;
use quorate_dst::kit::raft::Checked;
use quorate_dst::world::Event;
use quorate_dst::{ensure, rule};
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::types::version::ClusterVersion;

/// The last cluster version that changed how a keyspace stores its data.
const NEWEST_DATA_VERSION: ClusterVersion = ClusterVersion::V3;
const VALUE_BYTES_MIN: usize = 320;
/// Maximum size of the length that precedes a compressed value.
const LENGTH_BYTES: usize = 4;

#[easy_ext::ext(CompressionExt)]
pub(crate) impl World {
    /// Checks that a replica's data needs no cluster version that is not in force.
    fn check_data_version(&mut self, m: usize, group: GroupId) -> Checked {
        let in_force = self.chaos.roster.root.version;
        if in_force == ClusterVersion::LATEST {
            return Ok(());
        }
        let live = self.live(m);
        let Some(keyspace) = live.applier().machine(group) else { return Ok(()) };
        let allowed = in_force.max(live.applier().root().version);
        let (needed, supported) = (KvExtension::data_version(keyspace), live.supported());
        // A restore writes the newest format before the cluster has any version. An older release
        // that joins meanwhile exits at its first Raft snapshot, and the operator upgrades it.
        if self.plan.on(Fault::Inherited) {
            if needed > supported {
                self.after(0, Event::Upgrade { refused: Some(m) });
            }
            return Ok(());
        }
        ensure!(
            needed <= allowed,
            "rollback-lost",
            "member {m} group {group} stores data of cluster version {needed} at version {allowed}"
        );
        Ok(())
    }

    /// Checks every value in a replica's history.
    fn check_compression(&mut self, m: usize, group: GroupId) -> Checked {
        if self.may_stay_damaged(m) {
            return Ok(());
        }
        let Some(keyspace) = self.live(m).machine(group) else { return Ok(()) };
        let mut wrong = is_corrupted("compression").then(String::new);
        let scanned = keyspace.visit_values(|revision, len, plain, saved, is_converted| {
            let may = keyspace.is_compressed() && len >= VALUE_BYTES_MIN;
            let is_right = match plain {
                // The workload pads half of its values with dots.
                Some(value) => {
                    !(may && is_converted && value[len / 2..].iter().all(|it| *it == b'.'))
                }
                None => may && saved + LENGTH_BYTES >= len / 8,
            };
            if !is_right {
                wrong = Some(format!(
                    "compression saves {saved} of the {len} bytes at revision {revision}"
                ));
            }
        });
        ensure!(
            wrong.is_none() && scanned.is_ok(),
            "compression",
            "member {m} group {group} with data of version {}: {}; the scan returns {scanned:?}",
            KvExtension::data_version(keyspace),
            wrong.unwrap_or_default()
        );
        Ok(())
    }

    /// Returns a replica that has not converted its data to the cluster version, if there is one.
    fn unconverted_replica(&self) -> Option<(usize, GroupId)> {
        let members =
            (0..self.slots.len()).filter(|m| !self.is_removed(*m) && !self.may_stay_damaged(*m));
        members.flat_map(|m| self.groups_on(m).into_iter().map(move |it| (m, it))).find(
            |&(m, group)| {
                let keyspace = self.slots[m].live.as_ref().and_then(|it| it.machine(group));
                keyspace.is_some_and(|it| {
                    it.is_converting()
                        || KvExtension::data_version(it)
                            < self.chaos.roster.root.version.min(NEWEST_DATA_VERSION)
                })
            },
        )
    }

    /// Checks that every replica finishes its conversion without further writes.
    fn check_converted(&mut self) -> Checked {
        while let Some((m, group)) = self.unconverted_replica() {
            let waited = self.wait(None, &mut |world, progress| {
                let keyspace = world.slots[m].live.as_ref().and_then(|it| it.machine(group));
                if let Some(keyspace) = keyspace.filter(|_| progress.is_new_round()) {
                    let mut left = 0;
                    _ = keyspace
                        .visit_values(|_, _, _, _, is_converted| left += u64::from(!is_converted));
                    progress.remaining(Work("versions to convert", Some(m), Some(group)), left);
                }
                Ok(world.unconverted_replica() != Some((m, group)))
            })?;
            waited
                .or_fail(rule!("compression"), &format!("member {m} to convert group {group}"))?;
        }
        for m in self.up() {
            for group in self.groups_on(m) {
                self.check_saved_bytes(m, group)?;
                self.check_compression(m, group)?;
            }
        }
        Ok(())
    }
}
