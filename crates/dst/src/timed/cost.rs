//! Counts the messages and syncs on the causal path of a lone request.
//!
//! For this check each message between members takes exactly `HOP_US`, each sync of a WAL `SYNC_US`, and all
//! else together far less. A request's time then spells out how many of each it has waited for, in whichever
//! layer of the product. What runs in parallel costs nothing.

use super::{Demand, LastingFault, LastingFaults, millis};
use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::faults::Fault;
use crate::kit::net::Delay;
use crate::kit::raft::Checked;
use crate::plan::{MS, Plan};
use std::fmt;

/// Two syncs take less than a hop.
const HOP_US: u64 = 100 * MS;
pub(crate) const SYNC_US: u64 = 40 * MS;
/// After this time, the last messages and syncs of the previous request have ended.
pub const PAUSE_US: u64 = 3 * HOP_US + 2 * SYNC_US;
/// A request is repeated if other work has shared the WAL with it, up to this many times.
pub const ATTEMPTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    pub hops: u64,
    pub syncs: u64,
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |count| if count == 1 { "" } else { "s" };
        let Cost { hops, syncs } = *self;
        write!(f, "{hops} message{} and {syncs} sync{}", plural(hops), plural(syncs))
    }
}

impl Cost {
    /// Returns what the protocol needs for `demand` at one of the group's `voters`.
    pub fn needed(demand: Demand, voters: usize, is_leader: bool) -> Cost {
        let to_quorum = if voters > 1 { 2 } else { 0 };
        let to_leader = if is_leader { 0 } else { 2 };
        match demand {
            Demand::Local => Cost { hops: 0, syncs: 0 },
            Demand::Write => Cost { hops: to_leader + to_quorum, syncs: 1 },
            // A follower's request confirms the leader's term, and the two can be a quorum.
            Demand::Read if !is_leader && voters <= 3 => Cost { hops: to_leader, syncs: 0 },
            Demand::Read | Demand::Renewal => Cost { hops: to_leader + to_quorum, syncs: 0 },
            Demand::Event | Demand::Expiry => unreachable!("no client asks for {demand:?}"),
        }
    }

    fn of(took_us: u64) -> Cost {
        Cost { hops: took_us / HOP_US, syncs: took_us % HOP_US / SYNC_US }
    }

    /// Checks a request that has taken `took_us`. Less than it needs would mean that a step was skipped.
    pub fn check(self, what: &str, took_us: u64) -> Checked {
        let found = Cost::of(took_us);
        ensure!(
            found == self,
            "request-cost",
            "{what} has waited for {found} ({}), but the protocol needs {self}",
            millis(took_us)
        );
        Ok(())
    }
}

/// Returns whether a request that began at `began_us` may have waited for a batch that began at `batch_us`.
pub fn may_have_queued(batch_us: u64, began_us: u64) -> bool {
    began_us <= batch_us + SYNC_US + MS
}

/// Makes all other work of `plan` nearly free, and returns the delays of hops and syncs.
pub fn set_prices(plan: &mut Plan) -> LastingFaults {
    plan.delay = Delay { min_us: 10, mean_us: 10, tail_one_in: 0, tail_us: 0 };
    (plan.write_us, plan.sync_us, plan.apply_us) = (10, 10, 10);

    let prices = [(Fault::DistantLink, HOP_US), (Fault::SlowWal, SYNC_US)];
    LastingFaults(
        prices.map(|(fault, us)| LastingFault::everywhere(fault, plan.members, us)).into(),
    )
}

pub(super) fn self_check() {
    let put = Cost::needed(Demand::Write, 3, false);
    for extra_us in [SYNC_US, 2 * HOP_US] {
        control("request-cost", |corrupt| {
            put.check("a put", 4 * HOP_US + SYNC_US + 9 * MS + if corrupt { extra_us } else { 0 })
        });
    }
}
