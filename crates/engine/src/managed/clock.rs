//! The clock that stamps commands. It shows the latest time that a majority of the voters has reached,
//! so a minority can move it neither ahead nor back.
//!
//! Each member votes with its wall clock, or runs on from the latest time that it has applied if that is
//! later. A time that is ahead of the wall clocks therefore keeps running, until an operator begins a new
//! *epoch*.

use crate::cluster::state::ClusterState;
use crate::types::NodeId;
use std::collections::BTreeMap;

/// A vote stays this far behind the applied time. Otherwise rounding errors would add up. The delay
/// of a commit only leaves the vote further behind.
const SLACK_MS: i64 = 100;
/// A wall clock that is this far behind a time that its member has applied says nothing about the
/// present. A slow cluster applies older times, so it refutes no clock.
const REFUTED_MS: i64 = 60_000;

/// A member's clocks, as times or relative to the core's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub epoch: u64,
    pub wall_ms: i64,
    pub vote_ms: i64,
}

impl Reading {
    pub fn shifted(self, by_ms: i64) -> Reading {
        let wall_ms = self.wall_ms.saturating_add(by_ms);
        let vote_ms = self.vote_ms.saturating_add(by_ms);
        Reading { wall_ms, vote_ms, ..self }
    }
}

/// All offsets are relative to the core's clock.
#[derive(Debug)]
pub(super) struct Clock {
    pub wall_offset_ms: i64,
    pub epoch: u64,
    latest_applied_ms: u64,
    applied_offset_ms: i64,
    /// A reading stays valid while its member is down.
    pub peers: BTreeMap<NodeId, Reading>,
    /// The latest result of `agree`.
    pub agreed_offset_ms: Option<i64>,
}

impl Clock {
    pub fn new(wall_offset_ms: i64) -> Clock {
        Clock {
            wall_offset_ms,
            epoch: 0,
            latest_applied_ms: 0,
            applied_offset_ms: i64::MIN,
            peers: BTreeMap::new(),
            agreed_offset_ms: None,
        }
    }

    /// Records an applied time, and returns whether it begins an epoch. The time takes effect in `own`,
    /// because at startup the core's clock is not set yet.
    pub fn observe(&mut self, epoch: u64, time_ms: u64) -> bool {
        let is_new = epoch > self.epoch;
        if is_new {
            self.applied_offset_ms = i64::MIN;
            self.agreed_offset_ms = None;
        }
        (self.epoch, self.latest_applied_ms) =
            (self.epoch, self.latest_applied_ms).max((epoch, time_ms));
        is_new
    }

    pub fn own(&mut self, core_ms: u64) -> Reading {
        let latest = i64::try_from(self.latest_applied_ms).unwrap_or(i64::MAX) - SLACK_MS;
        self.applied_offset_ms =
            self.applied_offset_ms.max(latest.saturating_sub_unsigned(core_ms));
        let wall_ms = self.wall_offset_ms;
        Reading { epoch: self.epoch, wall_ms, vote_ms: wall_ms.max(self.applied_offset_ms) }
    }

    /// Records a peer's reading, which is late by up to `round_trip_ms`. If that explains its difference from
    /// this member's wall clock, the two count as equal, so synchronized clocks lose no precision.
    pub fn record(&mut self, peer: NodeId, mut reading: Reading, round_trip_ms: u64) {
        let behind_ms = self.wall_offset_ms.saturating_sub(reading.wall_ms);
        if (-1..=round_trip_ms as i64 + 1).contains(&behind_ms) {
            reading.wall_ms = self.wall_offset_ms;
            reading.vote_ms = reading.vote_ms.max(reading.wall_ms);
        }
        self.peers.insert(peer, reading);
    }

    /// Returns the offset that a majority supports. There is none while this member knows fewer clocks, or
    /// has yet to apply a reset of the time.
    pub fn agree(&self, root: &ClusterState, own: (NodeId, Reading)) -> Option<i64> {
        if self.peers.values().any(|it| it.epoch > self.epoch) {
            return None;
        }

        let vote = |it: &Reading| if it.epoch == self.epoch { it.vote_ms } else { it.wall_ms };
        let readings = self.of_voters(root, own);
        let voters = root.voters().count();
        let mut votes: Vec<i64> = readings.iter().map(vote).collect();
        votes.sort_unstable();
        let agreed = votes.into_iter().nth_back(voters / 2)?;

        // While voters are missing, one slow clock could otherwise hide the time for which all were down.
        let is_plausible = |it: &&Reading| vote(it).saturating_sub(it.wall_ms) < REFUTED_MS;
        let plausible: Vec<i64> = readings.iter().filter(is_plausible).map(vote).collect();
        if readings.len() < voters && plausible.len() + 1 == readings.len() {
            return plausible.into_iter().min().max(Some(agreed));
        }
        Some(agreed)
    }

    /// Returns the lowest wall clock of a majority whose clocks are within `tolerance_ms` of each other.
    pub fn agree_on_wall(
        &self,
        root: &ClusterState,
        own: (NodeId, Reading),
        tolerance_ms: u64,
    ) -> Option<i64> {
        let mut walls: Vec<i64> = self.of_voters(root, own).iter().map(|it| it.wall_ms).collect();
        walls.sort_unstable();
        let others = root.voters().count() / 2;
        let mut majorities = walls.windows(others + 1).rev();
        majorities.find(|all| all[others].abs_diff(all[0]) < tolerance_ms).map(|all| all[0])
    }

    fn of_voters(&self, root: &ClusterState, own: (NodeId, Reading)) -> Vec<Reading> {
        let reading = |id| if id == own.0 { Some(own.1) } else { self.peers.get(&id).copied() };
        root.voters().filter_map(|voter| reading(voter.id)).collect()
    }

    /// Returns the time, which is never 0. Without an agreement, it runs on from the applied time.
    pub fn now_ms(&self, core_ms: u64) -> u64 {
        core_ms
            .saturating_add_signed(self.agreed_offset_ms.unwrap_or(self.applied_offset_ms))
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Member;

    #[test]
    fn the_time_is_what_a_majority_has_reached() {
        let cases: [(u64, &[i64], _); 8] = [
            (1, &[9], Some(9)),
            (3, &[9], None),
            (3, &[9, 5], Some(5)),
            (3, &[9, -100_000], Some(9)),
            (3, &[9, 5, 6], Some(6)),
            (3, &[1, 5, 6], Some(5)),
            (4, &[9, 9, 5, 6], Some(6)),
            (5, &[5, 9], None),
        ];
        for (voters, offsets, expected) in cases {
            let member = |id| Member { id: NodeId(id), ..Member::default() };
            let root = ClusterState::founded((1..=voters).map(member));
            let mut clock = Clock::new(offsets[0]);
            let peer = |(id, offset): (u64, &i64)| (NodeId(id), Clock::new(*offset).own(0));
            clock.peers = (2..).zip(&offsets[1..]).map(peer).collect();
            let own = (NodeId(1), clock.own(0));
            assert_eq!(clock.agree(&root, own), expected, "{offsets:?} of {voters}");
        }
    }

    #[test]
    fn a_vote_runs_on_from_an_applied_time_until_the_next_epoch() {
        let mut clock = Clock::new(1_000);
        clock.observe(0, 5_120);
        assert_eq!([clock.own(20).vote_ms, clock.own(30).vote_ms], [5_000, 5_000]);
        clock.observe(1, 1_030);
        clock.observe(0, 9_000);
        assert_eq!(clock.own(40).vote_ms, 1_000);
    }
}
