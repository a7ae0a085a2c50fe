//! Checks that a new leader gives every lease its full TTL, unless a transfer has chosen it. `lease-timer`
//! demands only the time that was promised to a client, which is less for a lease that was not renewed
//! recently.

use crate::checkers::invariants::control::control;
use quorate::kv::types::{GroupId, LeaseId, NodeId, Term};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct LeaseRestarts {
    /// Each group's newest term that had a leader, and that leader's clock reading when it was elected.
    elected: BTreeMap<GroupId, (Term, u64)>,
    /// That term at the beginning of the latest transfer to each replica.
    transfers: BTreeMap<(NodeId, GroupId), Term>,
}

impl LeaseRestarts {
    /// Records a leader whose clock reads `now_ms`. The first call for a term must precede the
    /// start of the lease timers, which wait until an entry of that term is applied.
    pub fn on_leader(&mut self, group: GroupId, term: Term, now_ms: u64) {
        if self.elected.get(&group).is_none_or(|(newest, _)| *newest < term) {
            self.elected.insert(group, (term, now_ms));
        }
    }

    /// Records that a leader has begun a transfer. It may not know yet that `to` has been elected.
    pub fn on_transfer(&mut self, group: GroupId, to: NodeId) {
        if let Some((newest, _)) = self.elected.get(&group) {
            self.transfers.insert((to, group), *newest);
        }
    }

    /// Checks the deadline that the leader of `term` has for a lease without a checkpointed TTL.
    pub fn check(
        &self,
        (node, group): (NodeId, GroupId),
        term: Term,
        (id, ttl_seconds): (LeaseId, i64),
        deadline_ms: u64,
    ) -> Checked {
        let Some((_, elected_ms)) = self.elected.get(&group).filter(|(newest, _)| *newest == term)
        else {
            return Ok(());
        };
        if self.transfers.get(&(node, group)).is_some_and(|began| began.0 + 1 >= term.0) {
            return Ok(());
        }

        let ttl_ms = u64::try_from(ttl_seconds).unwrap_or(0).saturating_mul(1_000);
        ensure!(
            deadline_ms >= elected_ms.saturating_add(ttl_ms),
            "lease-restart",
            "group {group}: the leader of term {term} was elected at {elected_ms} ms, but lease \
             {id} with a TTL of {ttl_seconds} s is due at {deadline_ms} ms"
        );
        Ok(())
    }
}

pub(super) fn self_check() {
    let replica = (NodeId(1), GroupId::ROOT);
    control("lease-restart", |corrupt| {
        let mut checker = LeaseRestarts::default();
        for (term, now_ms) in [(2, 0), (3, 1_000), (3, 2_000), (2, 3_000)] {
            checker.on_leader(GroupId::ROOT, Term(term), now_ms);
        }
        checker.check(replica, Term(3), (LeaseId(7), 5), if corrupt { 5_999 } else { 6_000 })
    });
    control("lease-restart", |corrupt| {
        let mut checker = LeaseRestarts::default();
        let term = Term(if corrupt { 4 } else { 3 });
        checker.on_leader(GroupId::ROOT, Term(2), 0);
        checker.on_transfer(GroupId::ROOT, NodeId(1));
        checker.on_leader(GroupId::ROOT, term, 1_000);
        checker.check(replica, term, (LeaseId(7), 5), 2_000)
    });
}
