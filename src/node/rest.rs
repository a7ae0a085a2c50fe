//! Groups that nobody uses rest: they get no ticks, send no heartbeats, and no turn looks at them. Group 1
//! never does.
//!
//! With each tick a member that has further groups sends every other one `Pulse`, which says that it lives.
//!
//! | a replica | rests | wakes |
//! |---|---|---|
//! | that leads | after `Rests::after_ticks` without work, once all members that are present, and they are a quorum, have applied everything to the same hash; the pulse tells them | when it has no quorum present, when a member is back, when a member misses it |
//! | that follows | when it is told to, in its own term and at the end of its own log | when its leader is absent, or misses a leader itself; its timer has then run for as long as the leader was silent |
//! | of either kind | | with a request, a message of raft, or a change in group 1 that concerns it |
//!
//! Nothing here needs to arrive, or to arrive in order. A replica that is awake and hears no leader says in
//! every pulse that it misses one: so a leader never rests for long beside a follower that does not, whether
//! that has lost a pulse or was started again. Who has ceased to lead says the same for an election timeout: a
//! follower that hears none of that finds it absent.
//!
//! Safety owes nothing to any of it: to raft, rest is a clock that stands still.
//!
//! A group that rests is folded (`multiraft::folding`), and its log is cut as short as the store allows.
//!
//! What is timed in a keyspace (leases, the end of an alarm, automatic compaction) is still looked at twice a
//! second while it rests, and wakes it by what it proposes.

use super::core::Core;
use super::group::Group;
use crate::multiraft::wire::{NodeMessage, Pulse};
use crate::raft::{Input, quorum};
use crate::types::prng::Prng;
use crate::types::{GroupId, NodeId};

/// When groups rest, and how they wake.
#[derive(Clone, Copy, Debug)]
pub struct Rests {
    pub after_ticks: u32,
    /// Of those that a peer's coming or going concerns, so many wake with each tick: elections of thousands at
    /// once would keep the busy groups from their heartbeats.
    pub woken_per_tick: usize,
}

impl Default for Rests {
    fn default() -> Rests {
        Rests { after_ticks: 5, woken_per_tick: 512 }
    }
}

impl Core {
    /// Before each tick of the groups.
    pub(super) fn wake_roused(&mut self) {
        if self.host.silence.tick() {
            self.rouse(|core, group| !core.is_upheld(group));
            self.inherited =
                self.roused.iter().copied().filter(|group| self.inherits(*group)).collect();
        }
        for _ in 0..self.config.rests.woken_per_tick {
            let Some(group) = self.inherited.pop_first().or_else(|| self.roused.pop_first()) else {
                break;
            };
            self.roused.remove(&group);
            let inherits = !self.host.is_awake(group) && self.inherits(group);
            self.host.wake(group);
            if inherits && self.config.pre_vote {
                self.host.step(group, Input::Campaign);
            }
        }
    }

    pub(super) fn has_pulse(&self) -> bool {
        !self.root.catalogue.groups.is_empty() && self.removal.is_none() && self.forgot.is_none()
    }

    /// Before the tick of a further group: lets it rest, or says that it misses its leader.
    pub(super) fn review_rest(&mut self, group: GroupId, pulse: &mut Pulse) {
        let entry = self.group_mut(group);
        entry.deposed_ticks = entry.deposed_ticks.saturating_sub(1);
        let entry = &self.groups[&group];
        if !entry.leads() {
            // A heartbeat is overdue, and the answer can still come within the shortest election timeout.
            let missed_ticks = self.config.further_heartbeat_ticks() + 1;
            let replica = self.host.replica(group).expect("every group has a replica");
            let is_silent = replica.leader_silent_ticks().is_none_or(|ticks| ticks >= missed_ticks);
            if is_silent || entry.deposed_ticks > 0 {
                pulse.missed.push(group);
            }
        } else if self.may_call_rest(group) {
            pulse.resting.push((group, entry.soft.term, entry.applied));
            self.rest(group);
        }
    }

    pub(super) fn send_pulse(&mut self, pulse: &Pulse) {
        for to in self.other_members() {
            self.send(to, NodeMessage::Pulse(pulse.clone()));
        }
    }

    /// Any frame says that its sender lives.
    pub(super) fn heard_from(&mut self, peer: NodeId) {
        if self.host.silence.heard(peer) {
            self.leaders.back_ms.insert(peer, self.now_ms);
            // They may have gone on without it.
            self.rouse(|core, group| core.groups.peek(group, Group::leads) == Some(true));
        }
    }

    pub(super) fn pulse(&mut self, from: NodeId, Pulse { resting, missed }: Pulse) {
        for (group, term, index) in resting {
            let is_there = self.groups.get(&group).is_some_and(|entry| {
                (entry.soft.leader, entry.soft.term, entry.applied) == (from, term, index)
            });
            if is_there && group != GroupId::ROOT && self.is_idle(group) {
                self.rest(group);
            }
        }
        for group in missed {
            // One that is awake sends heartbeats. They may only be rarer than the other expects.
            let Some(entry) = self.groups.get(&group).filter(|_| !self.host.is_awake(group)) else {
                continue;
            };
            if entry.soft.leader == from || entry.leads() && entry.conf.members().contains(&from) {
                self.host.wake(group);
            }
        }
    }

    /// Lets resting groups wake with the next ticks.
    pub(super) fn rouse(&mut self, is_concerned: impl Fn(&Core, GroupId) -> bool) {
        let is_due = |group: &GroupId| !self.host.is_awake(*group) && is_concerned(self, *group);
        let due: Vec<GroupId> = self.group_ids().filter(is_due).collect();
        self.roused.extend(due);
    }

    /// Whether those are present whom the replica's role depends on: its quorum, or its leader.
    fn is_upheld(&self, group: GroupId) -> bool {
        let is_present = |id| self.is_present(id);
        let is_upheld = |entry: &Group| match entry.leads() {
            true => quorum::holds(&entry.conf, is_present),
            false => is_present(entry.soft.leader),
        };
        self.groups.peek(group, is_upheld) == Some(true)
    }

    /// Whether the group's leader is absent and it is this member's turn to stand first. If all stood at random,
    /// some of thousands of groups would split their votes again and again.
    fn inherits(&self, group: GroupId) -> bool {
        let Some(entry) = self.groups.get(&group) else { return false };
        let voters = || entry.conf.voters.iter().copied().filter(|id| self.is_present(*id));
        // Not by the id alone: that has chosen the leader before.
        let turn = Prng::new(group.0).below(voters().count().max(1) as u64);
        !self.is_present(entry.soft.leader) && voters().nth(turn as usize) == Some(self.config.node)
    }

    pub(super) fn is_present(&self, member: NodeId) -> bool {
        member == self.config.node || self.host.silence.is_present(member)
    }

    fn is_idle(&self, group: GroupId) -> bool {
        self.host.is_quiet(group)
            && !self.groups[&group].is_waited_for()
            && self.groups[&group].deposed_ticks == 0
            && self.is_upheld(group)
            && !self.is_leaving()
    }

    fn may_call_rest(&self, group: GroupId) -> bool {
        let entry = &self.groups[&group];
        let agrees = |id: &NodeId| {
            !self.host.silence.is_present(*id) || entry.agreement.is_level(*id, &entry.trail)
        };
        self.host.idle_ticks(group) >= self.config.rests.after_ticks
            && self.is_idle(group)
            && entry.conf.members().iter().all(agrees)
            && !self.is_changing(group)
    }

    fn rest(&mut self, group: GroupId) {
        self.host.rest(group);
        self.roused.remove(&group);
        // Until it has been looked at once.
        self.timed.insert(group);
        let entry = self.group_mut(group);
        // Whoever wakes may be another process, with other data.
        entry.forget_comparisons();
        entry.parked.shrink_to_fit();
        if let Some(held) = self.untrimmed.remove(&group) {
            self.trim(vec![(group, held)]);
        }
    }

    /// Twice a second.
    pub(super) fn fold(&mut self) {
        let is_needed = |group| self.host.is_awake(group) || self.timed.contains(&group);
        let voters = &mut Default::default();
        self.groups.fold(|group, entry| if is_needed(group) { None } else { entry.fold(voters) });
        self.host.fold(self.config.of_group(GroupId(GroupId::ROOT.0 + 1)));
    }

    /// Whether all members have the group's whole log, as far as this one can tell.
    pub(super) fn rests_everywhere(&self, group: GroupId) -> bool {
        let is_there = |id: &NodeId| self.is_present(*id) && !self.leaders.back_ms.contains_key(id);
        !self.host.is_awake(group)
            && !self.roused.contains(&group)
            && self.groups[&group].conf.members().iter().all(is_there)
    }

    /// How many groups do not rest, group 1 among them.
    pub fn awake_groups(&self) -> usize {
        self.host.awake_count()
    }

    #[cfg(any(test, feature = "inside"))]
    pub fn is_resting(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group) && !self.host.is_awake(group)
    }

    /// What holds for groups that rest, at the end of every turn.
    pub(super) fn check_rest(&self) {
        for (&group, entry) in
            self.groups.unfolded().filter(|(group, _)| !self.host.is_awake(**group))
        {
            assert!(!entry.is_waited_for(), "group {group} rests while somebody waits");
            assert!(!entry.is_timed() || self.timed.contains(&group), "group {group} oversleeps");
        }
        for group in self.group_ids().filter(|group| !self.host.is_awake(*group)) {
            let is_upheld = self.is_upheld(group) || self.roused.contains(&group);
            assert!(is_upheld, "group {group} rests without its leader or its quorum");
        }
    }
}
