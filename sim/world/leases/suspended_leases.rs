//! Checks that a leader expires no lease once it has applied its keyspace's suspension.
//!
//! The check looks at the leader's decision and not at its log. A revocation that was decided
//! before the suspension may wait, for example for a leader transfer, and enter the log afterwards.

use crate::checkers::invariants::control::control;
use quorate::kv::types::{GroupId, LeaseId, NodeId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::cluster::catalogue::CatalogueEntry;
use std::collections::BTreeMap;
use std::sync::Arc;

/// For each leader of a keyspace that does not serve: its catalogue entry for the keyspace, and the
/// leases that it was not revoking when it was first seen with that entry.
#[derive(Default)]
pub struct SuspendedLeases(BTreeMap<(NodeId, GroupId), (Arc<CatalogueEntry>, Vec<LeaseId>)>);

impl SuspendedLeases {
    /// Checks a leader whose catalogue entry, `listed`, says that the keyspace does not serve.
    /// `is_ending` says whether the leader is revoking a lease because it has expired.
    pub fn check(
        &mut self,
        (node, group): (NodeId, GroupId),
        listed: &Arc<CatalogueEntry>,
        leases: impl Iterator<Item = LeaseId>,
        is_ending: impl Fn(LeaseId) -> bool,
    ) -> Checked {
        // Compare by identity, because a keyspace that was resumed and suspended again has an equal
        // entry.
        match self.0.get(&(node, group)).filter(|(seen, _)| Arc::ptr_eq(seen, listed)) {
            Some((_, kept)) => {
                let expired = kept.iter().find(|id| is_ending(**id));
                ensure!(
                    expired.is_none(),
                    "lease-suspended",
                    "group {group}: member {node} has applied the phase {:?}, but expires the \
                     lease {expired:?}",
                    listed.keyspace.phase
                );
            }
            None => {
                let kept = leases.filter(|id| !is_ending(*id)).collect();
                self.0.insert((node, group), (listed.clone(), kept));
            }
        }
        Ok(())
    }
}

pub(super) fn self_check() {
    let (replica, id) = ((NodeId(1), GroupId(2)), LeaseId(5));
    control("lease-suspended", |corrupt| {
        let (mut checker, listed) = (SuspendedLeases::default(), Arc::default());
        checker.check(replica, &listed, [id].into_iter(), |_| !corrupt)?;
        checker.check(replica, &listed, [id].into_iter(), |_| true)
    });
    control("lease-suspended", |corrupt| {
        let (mut checker, first) = (SuspendedLeases::default(), Arc::<CatalogueEntry>::default());
        checker.check(replica, &first, [id].into_iter(), |_| false)?;
        let second = if corrupt { first } else { Arc::default() };
        checker.check(replica, &second, [id].into_iter(), |_| true)
    });
}
