//! The state of the simulated connections: which processes have completed a handshake, which
//! connections are half-open, and which members have stopped reading from their sockets.

use super::{Net, SLOTS_MAX};
use crate::kit::SECOND;
use crate::kit::faults::LinkFault;
use std::collections::BTreeMap;

/// The transport closes a connection after this long without hearing from the peer.
pub const SILENCE_US: u64 = 5 * SECOND;

#[derive(Default)]
pub struct Connections {
    /// For each link (sender, receiver), the IDs of the two processes that completed a handshake on
    /// it. A member gets a new process ID at each start. Cutting the link does not close the
    /// connection, because neither side notices the cut.
    handshakes: BTreeMap<(usize, usize), (u64, u64)>,
    dialled_us: BTreeMap<(usize, usize), u64>,
    /// The members whose machine has died without closing its connections. Each maps to the time at
    /// which the other members notice that the connections are dead.
    vanished: BTreeMap<usize, u64>,
    /// Members that have stopped reading from their sockets, each with the ID of the affected
    /// process and the time when it resumes reading.
    deaf: BTreeMap<usize, (u64, u64)>,
}

impl<F: LinkFault> Net<F> {
    /// Returns whether members `from` and `to` have an open connection. `processes` has the IDs of
    /// their current processes, so a connection from before a restart does not count.
    pub fn connected(&self, from: usize, to: usize, processes: (u64, u64)) -> bool {
        self.connections.handshakes.get(&(from, to)) == Some(&processes)
    }
    /// Closes the connection between `a` and `b` in both directions.
    pub fn disconnect(&mut self, a: usize, b: usize) {
        self.connections.handshakes.remove(&(a, b));
        self.connections.handshakes.remove(&(b, a));
    }
    /// Records a completed handshake between members `from` and `to`. `processes` has the IDs of
    /// their current processes.
    pub fn connect(&mut self, from: usize, to: usize, processes: (u64, u64)) {
        for (a, b, pair) in [(from, to, processes), (to, from, (processes.1, processes.0))] {
            if self.connections.handshakes.insert((a, b), pair) != Some(pair) {
                // A new connection does not inherit the old connection's clog. Otherwise new
                // messages could wait for many seconds behind the messages that the clog held back.
                let link = self.link(a, b);
                if link.clogged.take().is_some() {
                    link.busy_until_us = 0;
                }
            }
        }
    }
    /// Prevents members `a` and `b` from redialing each other until after `at_us`. Pass the time at
    /// which they notice their broken connection, so that each member sees the disconnect before
    /// the reconnect.
    pub fn delay_redial(&mut self, a: usize, b: usize, at_us: u64) {
        for pair in [(a, b), (b, a)] {
            let last = self.connections.dialled_us.entry(pair).or_insert(0);
            *last = at_us.max(*last);
        }
    }
    /// Returns whether `from` may dial `to` now. Attempts are at least `pause_us` apart, so that a
    /// dead or refusing address is not dialed constantly.
    pub fn may_dial(&mut self, now_us: u64, from: usize, to: usize, pause_us: u64) -> bool {
        let last = self.connections.dialled_us.entry((from, to)).or_insert(0);
        let may = *last == 0 || now_us >= *last + pause_us;
        if may {
            *last = now_us.max(1);
        }
        may
    }

    /// Resets the connection from `from` to `to`, which loses its messages in flight. Returns
    /// whether the connection was open.
    pub fn reset(&mut self, from: usize, to: usize, why: F) -> bool {
        self.link(from, to).reset(why);
        self.connections.handshakes.remove(&(from, to)).is_some()
    }

    /// Records that a member's machine has died, and that its peers will not notice until
    /// `until_us`.
    pub fn vanish(&mut self, member: usize, until_us: u64) {
        self.connections.vanished.insert(member, until_us);
    }
    /// Returns whether the member has died and its peers have not noticed yet.
    pub fn vanished(&self, now_us: u64, member: usize) -> bool {
        self.connections.vanished.get(&member).is_some_and(|until| now_us < *until)
    }
    /// Returns whether member `to`'s machine has died unnoticed, and member `from` still considers
    /// its connection to `to` open. `sender` is the ID of `from`'s current process.
    pub fn half_open(&self, now_us: u64, from: usize, to: usize, sender: u64) -> bool {
        let handshakes = self.connections.handshakes.get(&(from, to));
        self.vanished(now_us, to) && handshakes.is_some_and(|(process, _)| *process == sender)
    }

    /// Stops the process from reading incoming messages until `until_us`.
    pub fn deafen(&mut self, now_us: u64, member: usize, process: u64, until_us: u64, why: F) {
        self.connections.deaf.insert(member, (process, until_us));
        for other in (0..SLOTS_MAX).filter(|o| *o != member) {
            self.link(other, member).clog(now_us, until_us, why);
        }
    }
    /// Returns whether the member's process is not reading incoming messages.
    pub fn is_deaf(&self, now_us: u64, member: usize, process: u64) -> bool {
        let deaf = self.connections.deaf.get(&member);
        deaf.is_some_and(|(whose, until)| *whose == process && now_us < *until)
    }

    /// Forgets that the member died silently or stopped reading. Called when it restarts or the
    /// network heals.
    pub fn clear_connection_faults(&mut self, member: usize) {
        self.connections.vanished.remove(&member);
        self.connections.deaf.remove(&member);
    }
}
