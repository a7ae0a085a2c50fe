//! Spreads the news of the groups that a forced cluster has left out (`boot::left_out`).
//!
//! Such a group has no leader that could fill a new replica, so no promotion may wait for it. Only the
//! survivor knows them, and it reminds the other members for as long as it runs.

use super::message::PeerMessage;
use super::send;
use crate::core::Core;
use crate::managed::Managed;
use crate::types::GroupId;
use crate::types::version::ClusterVersion;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct LeftOut {
    /// The groups that this member has left out.
    pub own: Vec<GroupId>,
    /// Those of the survivor, each with the time at which it is forgotten. If a reminder comes later
    /// than that, a promotion only waits for it.
    reported: BTreeMap<GroupId, u64>,
    remind_at_ms: u64,
}

impl LeftOut {
    pub fn contains(&self, group: GroupId) -> bool {
        self.own.contains(&group) || self.reported.contains_key(&group)
    }
}

pub(super) fn on_report(core: &mut Core<Managed>, group: GroupId) {
    if core.root().catalogue.groups.contains_key(&group) {
        let until_ms = core.now_ms() + core.config().request_ms();
        core.extension.left_out.reported.insert(group, until_ms);
    }
}

pub(super) fn tick(core: &mut Core<Managed>) {
    let now_ms = core.now_ms();
    if now_ms < core.extension.left_out.remind_at_ms || core.root().version < ClusterVersion::V6 {
        return;
    }
    core.extension.left_out.remind_at_ms = now_ms + core.config().election_ms();
    core.extension.left_out.reported.retain(|_, until_ms| now_ms < *until_ms);

    for group in core.extension.left_out.own.clone() {
        for member in Vec::from_iter(core.root().members.keys().copied()) {
            send(core, member, PeerMessage::LeftOut(group));
        }
    }
}
