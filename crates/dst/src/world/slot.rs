//! The world's record of each member, which outlives the member's processes.

use super::clock::Clock;
use super::event::{Event, Process};
use super::live_member::{CLUSTER, Live, MemberSetup, Origin};
use crate::faults::Fault;
use crate::faults::crash_points::{EffectPairCounts, Pair};
use crate::plan::releases::first_binary;
use crate::plan::{MS, Plan};
use crate::world::Application;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{Incarnation, NodeId};
use std::fmt::Debug;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Up,
    Down,
    /// The member is permanently down.
    Gone(Gone),
}

/// Why a member is permanently down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// The member found its files damaged and waits for an operator.
    Damaged,
    /// The member's disk was wiped, and its peers refused it.
    Wiped,
    /// The member has learned that the cluster removed it.
    Removed,
}

/// The simulator's record of one member, which outlives restarts: its disk, its current process,
/// and the faults that affect it.
pub struct Slot<A: Application> {
    pub setup: MemberSetup,
    pub node: NodeId,
    pub disk: MemDisk,
    pub incarnation: Incarnation,
    pub condition: Condition,
    pub process: Process,
    pub live: Option<Live<A::Machine>>,
    pub started_us: u64,
    /// The member's own clock, which differs from the world's.
    pub clock: Clock,
    pub paused_until_us: u64,
    /// When the clock stopped, if it is stopped during the current pause.
    pub clock_stopped_at_us: Option<u64>,
    /// Total time for which the clock has been stopped in this process.
    pub clock_stopped_total_us: u64,
    pub paused_by: Fault,
    /// End of a stalled WAL sync that blocks the core.
    pub stalled_until_us: u64,
    /// End of a stalled WAL sync during which the core keeps running.
    pub log_stalled_until_us: u64,
    /// The member applies nothing until this time, while everything else continues.
    pub apply_stalled_until_us: u64,
    /// The store worker loads no snapshot until this time.
    pub install_stalled_until_us: u64,
    /// The store worker writes no checkpoint until this time.
    pub checkpoint_stalled_until_us: u64,
    /// Duration of a stall to inject into the next WAL sync.
    pub stall_us: Option<u64>,
    /// The core gets no ticks until this time, but still gets all other actions.
    pub starved_until_us: u64,
    /// Events that were deferred while the member was paused or stalled.
    pub parked: Vec<Event<A>>,
    pub slow_until_us: u64,
    /// The disk is full until this time.
    pub full_until_us: u64,
    /// Whether a copy has taken space that the member counted on, so that a full disk may stop it.
    pub has_raced_with_copy: bool,
    /// The fault that corrupted data already on the member's disk, if any.
    pub damaged: Option<Fault>,
    /// Whether the injected damage is of a kind that must not keep the member from starting.
    pub must_restart: bool,
    /// An earlier copy of the member's disk. Faults that corrupt the disk take stale data from it.
    pub earlier: Option<MemDisk>,
    /// Whether the disk was wiped. No peer may then accept the member's messages.
    pub wiped: bool,
    /// Whether the member has the state of all its groups. A joining member must fetch them first.
    pub settled: bool,
    /// Whether the member was asked to stop gracefully, as part of a rolling restart.
    pub rolling: bool,
    /// The disk error or power failure that is armed on the member's disk.
    pub armed_disk_fault: Option<Fault>,
    /// If this is n > 0, the member crashes just before its n-th effect from now, such as a send or
    /// a response.
    pub crash_in_effects: u64,
    /// An armed crash, as `(pair, n)`. `pair` is two consecutive effects, such as a disk write and
    /// a send. When that pair occurs for the n-th time from now, the member crashes between the
    /// two.
    pub crash_at_pair: Option<(Pair, u64)>,
    /// If set, the `crash-rare` fault is injected again after the next restart. This random number
    /// selects where it crashes.
    pub rare_again: Option<u64>,
    pub restart_at_us: u64,
    /// The time of the member's next `Event::Restart`, if one is scheduled.
    pub restart_event_us: Option<u64>,
}

/// Returns the ID of initial member `m`.
pub fn initial_member_id(m: usize) -> NodeId {
    NodeId(0x100 + m as u64 * 0x11)
}

/// Returns the peer URL with which member `m` first starts.
pub fn first_url(m: usize) -> String {
    format!("http://sim-{m}:2380")
}

impl<A: Application> Slot<A> {
    /// Returns whether the application keeps files of its own in the data directory.
    pub fn has_own_store(&self) -> bool {
        self.disk.used_below("/data/member/state").0 > 0
    }

    /// Creates the slot of an initial member of the cluster.
    pub fn of_initial_member(plan: &Plan, m: usize) -> Slot<A> {
        let members =
            (0..plan.members).map(|o| (initial_member_id(o), vec![first_url(o)])).collect();
        let setup = MemberSetup {
            cluster: CLUSTER,
            node: initial_member_id(m),
            peer_urls: vec![first_url(m)],
            origin: Origin::New { members },
            binary: first_binary(plan, m),
        };
        Slot::new(plan, m, setup)
    }

    pub fn new(plan: &Plan, m: usize, setup: MemberSetup) -> Slot<A> {
        let mut ids = plan.stream("identities");
        for _ in 0..m {
            ids.next_u64();
        }
        Slot {
            node: setup.node,
            disk: {
                let disk = MemDisk::new(plan.seed.wrapping_mul(31).wrapping_add(m as u64));
                EffectPairCounts::watch(&disk);
                disk
            },
            incarnation: Incarnation(ids.next_u64() | 1),
            condition: Condition::Down,
            process: 0,
            live: None,
            started_us: 0,
            clock: Clock::new(plan, m),
            paused_until_us: 0,
            clock_stopped_at_us: None,
            clock_stopped_total_us: 0,
            paused_by: Fault::Pause,
            stalled_until_us: 0,
            log_stalled_until_us: 0,
            apply_stalled_until_us: 0,
            install_stalled_until_us: 0,
            checkpoint_stalled_until_us: 0,
            stall_us: None,
            starved_until_us: 0,
            parked: Vec::new(),
            slow_until_us: 0,
            full_until_us: 0,
            has_raced_with_copy: false,
            damaged: None,
            must_restart: false,
            earlier: None,
            wiped: false,
            settled: matches!(setup.origin, Origin::New { .. }),
            rolling: false,
            armed_disk_fault: None,
            crash_in_effects: 0,
            crash_at_pair: None,
            rare_again: None,
            restart_at_us: 0,
            restart_event_us: None,
            setup,
        }
    }

    pub fn is_gone(&self) -> bool {
        matches!(self.condition, Condition::Gone(_))
    }

    /// Returns the reading of the member's clock.
    pub fn now_ms(&self, now_us: u64) -> u64 {
        let stood_us = self.clock_stopped_total_us + self.clock_stopped_for_us(now_us);
        self.clock.reading_us(now_us - self.started_us - stood_us) / MS
    }

    /// Returns how long the member's clock has stood still during the current pause of its process,
    /// or 0 if the pause does not stop the clock.
    pub(super) fn clock_stopped_for_us(&self, now_us: u64) -> u64 {
        let until_us = self.paused_until_us.min(now_us);
        self.clock_stopped_at_us.map_or(0, |since_us| until_us.saturating_sub(since_us))
    }

    /// Stops the clock, as on a suspended machine. It later resumes from the same reading.
    pub fn stop_clock(&mut self, now_us: u64) {
        self.clock_stopped_total_us += self.clock_stopped_for_us(now_us);
        self.clock_stopped_at_us = Some(now_us);
    }

    /// Returns the fault that forces an event for this member to wait, if any. A pause holds up
    /// every event, and a stalled WAL sync only events that need the core (`needs_core`).
    pub fn held_by(&self, now_us: u64, needs_core: bool) -> Option<Fault> {
        if self.paused_until_us > now_us {
            Some(self.paused_by)
        } else if needs_core && self.stalled_until_us > now_us {
            Some(Fault::LeaderStall)
        } else {
            None
        }
    }
}
