//! A member's state, for operators.

use super::{Group, Node};
use crate::effects::action::{Action, AnswerOf};
use crate::io::file_sizes;
use crate::io::threads::run_blocking;
use crate::managed::{Answer, GroupStatus, Request, RequestError};
use crate::runtime::lock;
use crate::types::version::ClusterVersion;
use crate::{Error, GroupId, NodeId, StateMachine};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::path::Path;

/// The state of one member, from [`Node::status`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The member's ID.
    pub id: NodeId,
    /// The cluster version, which concerns the engine's own formats.
    pub cluster_version: ClusterVersion,
    /// The other members, each with whether it is connected.
    pub peers: BTreeMap<NodeId, bool>,
    /// How many milliseconds each member's wall clock is ahead of the replicated time. It is empty for a
    /// state machine that never needs the time.
    pub clock_offsets_ms: BTreeMap<NodeId, i64>,
    /// This member's replicas. The first is that of the default group.
    pub groups: Vec<GroupStatus>,
    /// The size of the store file.
    pub file_bytes: u64,
    /// The size of the data in the store file. The quota applies to this.
    pub used_bytes: u64,
    /// The disk space that is available to the store.
    pub free_bytes: u64,
    /// Whether the member refuses commands because its disk is nearly full.
    pub is_disk_full: bool,
    /// The damage in the store file and the WAL.
    pub damage: Damage,
}

/// The damage that a member has found in its store file and its WAL since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// The number of log entries that are damaged now.
    pub entries: u64,
    /// The number of pages that are damaged now.
    pub pages: u64,
    /// The groups that those entries and pages belong to.
    pub groups: Vec<GroupId>,
    /// The number of repairs that have been completed.
    pub repaired: u64,
}

impl<M: StateMachine> Group<M> {
    /// Returns the state of this member's replicas, and the offsets of the members' clocks.
    pub(super) async fn group_statuses(
        &self,
    ) -> Result<(Vec<GroupStatus>, BTreeMap<NodeId, i64>), RequestError> {
        let ask = |token| Action::Extension(Request::Status { token });
        let AnswerOf::Extension(Answer::Status(groups, offsets_ms)) = self.request(ask).await?
        else {
            unreachable!("a request for the status has one answer")
        };
        Ok((groups, offsets_ms))
    }
}

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Returns this member's state. It needs no other member, and takes time linear in the number of
    /// groups.
    pub async fn status(&self) -> Result<Status, RequestError> {
        let shared = self.root.shared();
        let (mut groups, clock_offsets_ms) = self.root.group_statuses().await?;

        if let Some(stores) = self.root.member.stores.clone() {
            let sizes = run_blocking("sizes", move || store_sizes(&stores)).await;
            let sizes = sizes.map_err(|_| Error::TooManyRequests)?;
            for group in &mut groups {
                group.store_bytes = *sizes.get(&group.id).unwrap_or(&0);
            }
        }

        let root = self.root.member.cluster_state();
        let pressure = *lock(&shared.pressure);
        let streams = shared.streams.get().map(|streams| streams.now()).unwrap_or_default();
        let peers = root.members.keys().filter(|id| **id != shared.node);
        Ok(Status {
            id: shared.node,
            cluster_version: root.version,
            peers: peers.map(|id| (*id, streams.get(id).is_some_and(|peer| peer.is_up))).collect(),
            clock_offsets_ms,
            groups,
            file_bytes: pressure.file_bytes,
            used_bytes: pressure.in_use_bytes,
            free_bytes: pressure.free_bytes,
            is_disk_full: shared.frontend.counters.is_disk_full(),
            damage: self.damage(),
        })
    }

    /// Reads this member's whole store file and WAL at 4 MiB per second, and returns what is damaged
    /// afterwards. The member repairs what it finds from its peers. It also does this once a day.
    pub async fn scrub(&self) -> Result<Damage, RequestError> {
        let shared = self.root.shared();
        let request = shared.start_scrub();
        while shared.repair_status().scrub.request_done < request {
            self.root.member.sleep(self.root.member.heartbeat).await?;
        }
        Ok(self.damage())
    }

    fn damage(&self) -> Damage {
        let it = self.root.shared().repair_status();
        let repaired = it.entries_repaired + it.pages_repaired + it.structures_rebuilt;
        Damage {
            entries: it.damaged_entries,
            pages: it.damaged_pages,
            groups: it.damaged_groups,
            repaired: repaired + it.snapshots_installed,
        }
    }
}

/// Returns the size of each group's directories in `stores`.
fn store_sizes(stores: &Path) -> BTreeMap<GroupId, u64> {
    let mut sizes = BTreeMap::new();
    for (name, bytes) in file_sizes::below(stores) {
        if let Some(group) = name.split_once('-').and_then(|(group, _)| group.parse().ok()) {
            *sizes.entry(GroupId(group)).or_default() += bytes;
        }
    }
    sizes
}
