//! The one thing that is large in some runs of the `members` tier.
//!
//! BUGGIFY points and small worlds lower the product's step limits, so that small objects cross
//! them. These runs cross the real limits, where they are about a thousand items.

use super::{MS, OpKind, Plan, SECOND, pick};
use quorate_dst::faults::Fault;
use quorate_dst::plan::{MANY_GROUPS, variation};
use quorate_dst::{field_of, listed};

listed! {
/// What is large in a run. The suffix `/large:N` selects the kind at position `N`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Large {
    Nothing,
    /// Transactions write many keys, which are then read, deleted and compacted together.
    Keys,
    /// Likewise, but the keys belong to one lease, which is revoked or expires.
    LeasedKeys,
    /// Many leases are renewed together, and therefore expire together.
    Leases,
    /// A user has many roles, and a role has many permissions.
    Roles,
    /// Watchers begin many revisions behind.
    Backlog,
    /// A stream has many watchers, and gets many requests.
    Watchers,
    /// The cluster has `MANY_GROUPS` groups.
    Groups,
    /// A lease has more keys than a lowered step takes. This costs little, so it is common.
    SomeLeasedKeys,
}
}

field_of!(Large, Large::ALL);

/// One seed in this many has a large object.
const OBJECTS_ONE_IN: u64 = 8;
/// One seed in this many has many groups. Such a run costs as much as a hundred others.
const GROUPS_ONE_IN: u64 = 1_000;

impl Plan {
    fn draw_large(&self) -> Large {
        use Large::*;
        if self.is_timed {
            return Nothing;
        }

        let chosen = variation::value(&self.name, variation::LARGE);
        if let Some(large) = chosen.and_then(|position| Large::ALL.get(position as usize)) {
            return *large;
        }

        let mut rng = self.name.stream("plan-large");
        if rng.chance(1, GROUPS_ONE_IN) {
            Groups
        } else if rng.chance(1, OBJECTS_ONE_IN) {
            pick(&mut rng, &[Keys, LeasedKeys, Leases, Roles, Backlog, Watchers])
        } else if rng.chance(1, OBJECTS_ONE_IN) {
            SomeLeasedKeys
        } else {
            Nothing
        }
    }

    /// Draws what is large, and adapts the plan to it.
    pub(super) fn with_large(mut self) -> Plan {
        self.large = self.draw_large();
        if matches!(self.large, Large::Nothing | Large::SomeLeasedKeys) {
            return self;
        }

        // The other calls cost more in these runs, and a quota would refuse the object.
        self.think_us = self.think_us.max(40 * MS);
        self.quota_bytes = 0;

        match self.large {
            Large::Nothing | Large::Keys | Large::LeasedKeys | Large::SomeLeasedKeys => {}
            Large::Leases => self.has_long_renewals = true,
            Large::Roles => {
                self.auth.on = true;
                self.ops.insert(OpKind::Users, self.auth.changes);
            }
            Large::Backlog => {
                self.watch.watchers = 2;
                self.watch.past = true;
                self.ops.insert(OpKind::Compact, 0);
            }
            Large::Watchers => {
                self.watch.watchers = 1;
                self.watch.think_us = 30 * MS;
                self.watch.breaks = false;
                // The hub checks all of its watchers for each message, so send few and large ones.
                self.watch.buffer_bytes = self.watch.buffer_bytes.max(64 << 10);
                self.watch.take_bytes = 1 << 20;
                self.watch.progress_ms = 5_000;
            }
            Large::Groups => self.make_room_for_groups(),
        }
        self
    }

    fn make_room_for_groups(&mut self) {
        // The scenario of moves relies on having one initial group.
        if self.on(Fault::MoveGroup) {
            self.large = Large::Nothing;
            return;
        }

        self.groups = MANY_GROUPS;
        self.members = self.members.min(3);
        self.tick_us = 100 * MS;
        self.chaos_us = self.chaos_us.min(8 * SECOND);
        self.fault_gap_us = self.fault_gap_us.max(2 * SECOND);
        self.apply_us = self.apply_us.min(300);
        self.in_step = false;
        // The core checks every group after each iteration, so let each collect many actions.
        self.turn_us = 10 * MS;

        // These would start further clusters of the same size, or elect all leaders several more times.
        use Fault::{CoreOnly, Inherited, NoSpace, Restored, SharedBlocks, StandAlone, Upgrade};
        let costly = [CoreOnly, Inherited, NoSpace, Restored, SharedBlocks, StandAlone, Upgrade];
        for fault in Fault::EPILOGUES.into_iter().chain(costly) {
            self.faults.insert(fault, false);
        }
    }
}
