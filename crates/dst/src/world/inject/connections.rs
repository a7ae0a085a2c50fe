//! Connection faults: resets, half-open connections, clogged streams and flapping links.
//!
//! They exercise three parts of the product's transport: the handshake, the bounded outbox (one per
//! peer, with two priorities), and the pings, which must be answered within five seconds. A
//! *clogged* stream delivers nothing. Messages queue up until its outbox is full
//! (`Net::filter_frame`), and the stream is closed when a ping times out.

use crate::faults::{Act, Fault};
use crate::kit::net::SILENCE_US;
use crate::world::{Application, Event, World};
use quorate_engine::core::action::Action;
use quorate_raft::types::prng::Prng;

impl<A: Application> World<A> {
    fn notify_peer_down(&mut self, m: usize, peer: usize) {
        if self.slots[m].live.is_some() {
            let delay = self.decisions.latency_rng.between(1, 500);
            self.net.delay_redial(m, peer, self.now_us + delay);
            self.deliver_after(delay, m, Action::PeerDown { peer: self.slots[peer].node });
        }
    }

    /// Resets both connections between two members. Both are notified, and messages in flight are
    /// lost.
    pub(in crate::world) fn reset(&mut self, a: usize, b: usize) {
        self.report.faults.fired(Fault::Reset);
        for (from, to) in [(a, b), (b, a)] {
            if self.net.reset(from, to, Fault::Reset) {
                self.notify_peer_down(from, to);
            }
        }
    }

    /// Closes the stream from member `from` to member `to`, and leaves the stream in the opposite
    /// direction open.
    pub(in crate::world) fn close_one_side(&mut self, from: usize, to: usize) {
        self.report.faults.fired(Fault::OneSideClosed);
        if self.net.reset(from, to, Fault::OneSideClosed) {
            self.notify_peer_down(from, to);
        }
    }

    /// Crashes a machine silently. Its peers write into dead streams until their pings time out, or
    /// until it restarts without those connections.
    pub(super) fn half_open(&mut self, member: usize, down_us: u64) {
        let slot = &self.slots[member];
        if slot.live.is_none() || slot.wiped {
            return;
        }
        let until_us = self.now_us + down_us.min(SILENCE_US);
        self.net.vanish(member, until_us);

        // The old connections end before the restart, even if both are due at the same time.
        self.at(until_us, Event::Act { act: Act::Silence { member } });
        self.crash(member, down_us, Fault::HalfOpen);
    }

    /// Makes the process stop reading from its sockets, while it keeps sending.
    pub(super) fn deafen(&mut self, member: usize, for_us: u64) {
        if self.slots[member].live.is_some() {
            self.report.faults.fired(Fault::DeafPeer);
            self.stop_reading(member, for_us, Fault::DeafPeer);
        }
    }

    /// Stops `member` from reading its sockets for `for_us`. If that exceeds the transport's
    /// timeout (`SILENCE_US`), its peers close their streams to it.
    pub(super) fn stop_reading(&mut self, member: usize, for_us: u64, why: Fault) {
        let until_us = self.now_us + for_us;
        let process = self.slots[member].process;
        self.net.deafen(self.now_us, member, process, until_us, why);
        if for_us > SILENCE_US {
            self.after(SILENCE_US, Event::Act { act: Act::Silence { member } });
        }
    }

    pub(super) fn silence(&mut self, member: usize) {
        let slot = &self.slots[member];
        let (gone, process) = (slot.live.is_none(), slot.process);
        let why = if gone { Fault::HalfOpen } else { Fault::DeafPeer };
        if !gone && !self.net.is_deaf(self.now_us, member, process) {
            return;
        }
        for other in (0..self.slots.len()).filter(|o| *o != member) {
            if self.net.reset(other, member, why) {
                self.notify_peer_down(other, member);
            }
        }
    }

    /// Delays all messages to and from `member` for `for_us`. `swizzle` does this to several
    /// members in turn.
    pub(super) fn clog(&mut self, member: usize, for_us: u64) {
        let until_us = self.now_us + for_us;
        for other in (0..self.slots.len()).filter(|o| *o != member) {
            self.net.clog(self.now_us, member, other, until_us, Fault::Clog);
            self.net.clog(self.now_us, other, member, until_us, Fault::Clog);
        }
    }

    /// Starts delaying all messages of some members, one member after another, and then releases
    /// the members in random order.
    pub(super) fn swizzle(&mut self, draw: u64) {
        self.report.faults.fired(Fault::Clog);
        let mut rng = Prng::new(draw);
        let mut chosen: Vec<(u64, usize)> =
            (0..self.slots.len()).map(|m| (rng.next_u64(), m)).collect();
        chosen.sort_unstable();
        chosen.truncate(1 + rng.below(self.slots.len() as u64) as usize);
        let step_us = 1 + self.plan.election_us() / 2;
        let all_stopped_us = chosen.len() as u64 * step_us;
        for (i, (_, member)) in chosen.iter().enumerate() {
            let stop_us = i as u64 * step_us + rng.below(step_us);
            let release_us = all_stopped_us + rng.below(4 * step_us);
            let act = Act::Clog { member: *member, for_us: release_us - stop_us };
            self.after(stop_us, Event::Act { act });
        }
    }

    /// Cuts or restores the link between `member` and `other`, and schedules the next toggle.
    /// `turns` counts down the remaining toggles: an even value cuts the link, and an odd value
    /// restores it.
    ///
    /// If `other` is `None`, all links of one member are toggled. Each cut then isolates the
    /// current leader of some group, or `member` if that group has no leader.
    pub(super) fn flap(&mut self, member: usize, other: Option<usize>, period_us: u64, turns: u64) {
        let group = self.group_by(turns);
        let fresh = turns.is_multiple_of(2);
        let member = self.leader_of(group).filter(|_| fresh && other.is_none()).unwrap_or(member);
        let peers: Vec<usize> = match other {
            Some(other) => vec![other],
            None => (0..self.slots.len()).filter(|o| *o != member).collect(),
        };
        if fresh {
            self.report.faults.fired(Fault::Flapping);
        }
        for peer in peers {
            for (a, b) in [(member, peer), (peer, member)] {
                if fresh {
                    self.net.cut(a, b, Fault::Flapping);
                } else {
                    self.net.restore_link(a, b, Fault::Flapping);
                }
            }
        }
        if turns > 1 || fresh {
            let act = Act::Flap { member, other, period_us, turns: turns.saturating_sub(1) };
            self.after(period_us, Event::Act { act });
        }
    }
}
