//! Derives how long a request may take, by adding up the hops and syncs on its path.
//!
//! Each part counts with the longest time that the plan and the lasting faults can give it.

use super::plan::LARGE_VALUE_BYTES;
use super::{Device, LastingFault, NEVER_US};
use crate::faults::Fault;
use crate::plan::{MS, Plan};
use quorate_engine::types::GroupId;

/// The ticks between the heartbeats of a named group.
const NAMED_HEARTBEAT_TICKS: u64 = 3;

/// The syncs of the checkpoint that is running, and of the one that a write may have to wait for.
const CHECKPOINT_SYNCS: u64 = 16;
/// The history file's own sync, and that of its directory.
const HISTORY_SYNCS: u64 = 2;

/// The load fills the memory for unsaved writes in about this many election timeouts. A store that needs
/// longer is overloaded, and its backlog has no bound.
const FILLING_ELECTIONS: u64 = 3;

/// The time after which a member asks for a read index again.
const READ_RETRY_US: u64 = 500 * MS;
/// The interval at which a leader looks for expired leases.
const EXPIRY_SCAN_US: u64 = 500 * MS;

/// What a request needs from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Only the member's own state.
    Local,
    Write,
    Read,
    /// The leader's answer, once a quorum has confirmed it.
    Renewal,
    /// The news of an entry that the leader has committed.
    Event,
    /// The leader's notice of a timer that has run out, and the write that results.
    Expiry,
}

/// The longest times of a tier's steps without any fault.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub members: usize,
    pub tick_us: u64,
    pub election_us: u64,
    pub request_timeout_us: u64,
    /// One message between two members.
    pub link_us: u64,
    /// The way from a client to its member and back.
    pub client_us: u64,
    /// One iteration of the core, with the hand-overs around it.
    pub step_us: u64,
    /// Applying the entries that are due, and publishing them.
    pub apply_us: u64,
    /// One write and its sync.
    pub sync_us: u64,
    /// The syncs in a row that can keep the WAL busy, as when it changes to another segment.
    pub syncs_in_a_row: u64,
    /// The time in which the load can fill a segment of the WAL.
    pub segment_us: u64,
    /// The time until the peers have noticed a member that has just started.
    pub redial_us: u64,
    /// How long a member that has returned must stay before it can get the leadership back.
    pub healthy_us: u64,
    pub has_large_writes: bool,
    /// Whether a member that cannot serve passes its clients' calls on to another, as the server does.
    pub relays_calls: bool,
}

impl Timing {
    /// Returns the times of the `members` tier.
    pub fn of(plan: &Plan) -> Timing {
        Timing {
            members: plan.members,
            tick_us: plan.tick_us,
            election_us: plan.election_us(),
            request_timeout_us: plan.request_timeout_us(),
            link_us: plan.delay.min_us + 3 * plan.delay.mean_us,
            client_us: 2 * MS,
            step_us: 100,
            apply_us: 4 * (plan.apply_us + 400),
            sync_us: plan.write_us + plan.sync_us,
            syncs_in_a_row: 1,
            segment_us: NEVER_US,
            redial_us: plan.tick_us,
            healthy_us: 5 * plan.tick_us,
            has_large_writes: plan.value_bytes_max >= LARGE_VALUE_BYTES,
            relays_calls: false,
        }
    }
}

/// Which faults a bound allows for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standard {
    /// Those of the members that the request uses.
    MembersUsed,
    /// Only those that no choice of a leader and a quorum can avoid.
    BestQuorum,
}

/// The cluster as a request finds it.
pub struct Paths<'a> {
    pub timing: &'a Timing,
    pub standard: Standard,
    pub faults: Vec<&'a LastingFault>,
    /// The members that run and have caught up.
    pub present: Vec<usize>,
    /// The members that are known to have had memory for all their unsaved writes.
    pub with_memory: Vec<usize>,
}

impl Paths<'_> {
    pub fn without(&self, member: usize) -> Paths<'_> {
        let present = self.present.iter().copied().filter(|it| *it != member).collect();
        Paths {
            faults: self.faults.clone(),
            present,
            with_memory: self.with_memory.clone(),
            ..*self
        }
    }

    pub fn delay_us(&self, is_hit: impl Fn(&LastingFault) -> bool) -> u64 {
        let total_us: u64 = self.faults.iter().filter(|it| is_hit(it)).map(|it| it.delay_us).sum();
        total_us.min(NEVER_US)
    }

    fn disk_delay_us(&self, member: usize, device: Device) -> u64 {
        self.delay_us(|it| it.device() == Some(device) && it.affects(member))
    }

    /// A record may have to wait for the batch before its own, and each of the two for the WAL's other work.
    fn syncs_until_durable(&self, member: usize) -> u64 {
        let Timing { syncs_in_a_row, segment_us, .. } = *self.timing;
        let syncs = syncs_in_a_row + 3;

        // If the writes that arrive meanwhile can fill a segment, both batches may need a new one.
        let fills_segment = syncs * self.disk_delay_us(member, Device::Wal) > segment_us;
        if fills_segment { 2 * (syncs_in_a_row + 1) } else { syncs }
    }

    /// Returns the time until a record is durable.
    fn sync_us(&self, member: usize) -> u64 {
        let each_us = self.timing.sync_us + self.disk_delay_us(member, Device::Wal);
        self.syncs_until_durable(member) * each_us
    }

    /// Returns how long the member's own WAL can hold up an entry that is committed. It does so before an
    /// application's own store gets the entry.
    fn own_sync_us(&self, member: usize) -> u64 {
        match self.standard {
            Standard::MembersUsed => self.sync_us(member),
            Standard::BestQuorum => self.timing.sync_us,
        }
    }

    /// Returns how long a write can wait for memory, which only a checkpoint frees.
    fn checkpoint_us(&self, member: usize) -> u64 {
        if self.with_memory.contains(&member) {
            return 0;
        }

        // A starved process also waits for the CPU after each sync, but only large writes outrun that.
        let stall_us = if self.timing.has_large_writes { self.cpu_us(member) / 2 } else { 0 };
        let wait_us = CHECKPOINT_SYNCS * (self.disk_delay_us(member, Device::Store) + stall_us);

        // A checkpoint is written only once the WAL has its entries.
        let wal_us = self.disk_delay_us(member, Device::Wal);
        let longest_us = wait_us + self.syncs_until_durable(member) * wal_us;
        let filling_us = FILLING_ELECTIONS * self.timing.election_us;
        if wait_us > filling_us || self.timing.has_large_writes && longest_us > filling_us {
            return NEVER_US;
        }

        match self.standard {
            Standard::MembersUsed => wait_us + 2 * wal_us,
            Standard::BestQuorum => wait_us,
        }
    }

    /// Returns whether the member's store is so slow that its backlog has no bound.
    pub fn is_store_overloaded(&self, member: usize) -> bool {
        self.checkpoint_us(member) >= NEVER_US
    }

    /// A starved process may be waiting when the work arrives, and may have to wait again before its end.
    fn cpu_us(&self, member: usize) -> u64 {
        2 * self.delay_us(|it| it.fault == Fault::Starved && it.affects(member))
    }

    /// Returns the time until the member's core has handled an input.
    pub fn step_us(&self, member: usize) -> u64 {
        self.timing.step_us + self.cpu_us(member)
    }

    /// Returns the time until `to` has handled a message. A connection needs both directions.
    pub fn hop_us(&self, from: usize, to: usize) -> u64 {
        if from == to {
            return 0;
        }

        self.timing.link_us + self.delay_us(|it| it.joins(from, to)) + self.step_us(to)
    }

    /// Returns the time until a quorum has answered the leader, after a sync if `is_durable`.
    pub fn round_us(&self, leader: usize, is_durable: bool) -> u64 {
        let answer_us = |&voter: &usize| {
            let sync_us = if is_durable { self.sync_us(voter) + self.cpu_us(voter) } else { 0 };
            self.hop_us(leader, voter) + sync_us + self.hop_us(voter, leader)
        };
        let mut answers_us = Vec::from_iter(self.present.iter().map(answer_us));
        answers_us.sort_unstable();

        answers_us.get(self.timing.members / 2).copied().unwrap_or(NEVER_US)
    }

    /// Returns the time from a commit at `leader` until `member` has applied the entry.
    fn event_us(&self, member: usize, leader: usize) -> u64 {
        let apply_us = self.timing.apply_us + self.cpu_us(member) + self.checkpoint_us(member);
        self.hop_us(leader, member) + self.own_sync_us(member) + apply_us + self.step_us(member)
    }

    /// Returns how long `demand` may take at `member`, while `leader` leads.
    pub fn demand_us(&self, demand: Demand, member: usize, leader: usize) -> u64 {
        let to_leader_us = self.step_us(member) + self.hop_us(member, leader);

        // The leader asks for one confirmation at a time, so a read may have to wait for the previous one.
        let confirmation_us = 2 * self.round_us(leader, false);

        let took_us = match demand {
            Demand::Local => self.step_us(member) + self.timing.apply_us,
            Demand::Event => self.event_us(member, leader),
            Demand::Write => {
                let space_us = self.checkpoint_us(member) + self.checkpoint_us(leader);
                space_us
                    + to_leader_us
                    + self.round_us(leader, true)
                    + self.event_us(member, leader)
            }
            Demand::Read => {
                // Far from the leader, so many rounds can be under way that only a retry begins another.
                let round_trip_us = self.hop_us(member, leader) + self.hop_us(leader, member);
                let turn_us = if round_trip_us > READ_RETRY_US { READ_RETRY_US } else { 0 };
                turn_us + to_leader_us + confirmation_us + self.event_us(member, leader)
            }
            Demand::Renewal => {
                let applied_us = self.event_us(leader, leader);
                to_leader_us + confirmation_us + applied_us + self.hop_us(leader, member)
            }
            Demand::Expiry => {
                let scan_us = EXPIRY_SCAN_US + self.timing.tick_us;
                let renewal_us = self.demand_us(Demand::Renewal, leader, leader);
                scan_us + renewal_us + self.demand_us(Demand::Write, leader, leader)
            }
        };
        took_us.min(NEVER_US)
    }

    /// Returns whether `member` always hears from the `leader` of `group` within an election timeout.
    pub fn stays_in_touch(&self, group: GroupId, member: usize, leader: usize) -> bool {
        let ticks = if group == GroupId::ROOT { 1 } else { NAMED_HEARTBEAT_TICKS };
        let silence_us =
            ticks * self.timing.tick_us + self.step_us(leader) + self.hop_us(leader, member);

        // The timeout is counted in ticks, and the first can follow a message at once.
        member == leader || silence_us + self.timing.tick_us < self.timing.election_us
    }

    /// Returns whether no timeout can depose `leader`.
    pub fn is_steady(&self, leader: usize) -> bool {
        let silence_us = self.timing.tick_us + self.round_us(leader, false);
        self.present.contains(&leader) && silence_us < self.timing.election_us
    }

    /// Returns whether a quorum's votes for `candidate` are durable before it campaigns again.
    pub fn can_elect(&self, candidate: usize) -> bool {
        self.is_steady(candidate) && self.round_us(candidate, true) < self.timing.election_us
    }

    /// Returns the longest time from the beginning of a campaign to its victory. If two members
    /// campaign at once, one defers to the other, which takes a second pre-vote.
    pub fn election_us(&self) -> u64 {
        let of_candidate = |&candidate: &usize| {
            let pre_vote_us = self.step_us(candidate) + self.round_us(candidate, false);
            let vote_us = self.sync_us(candidate) + self.round_us(candidate, true);

            // The winner saves what it has heard of its peers' WALs.
            let history_us = self.timing.sync_us + self.disk_delay_us(candidate, Device::Wal);
            2 * pre_vote_us + vote_us + HISTORY_SYNCS * history_us
        };
        self.present.iter().map(of_candidate).max().unwrap_or(NEVER_US).min(NEVER_US)
    }
}
