//! Connects members, and carries their messages over the simulated network.

use super::{CLUSTER, Event, Phase, World};
use crate::kit::handshake::shake_hands;
use crate::kit::invariants::{Checked, Violation, ensure};
use crate::kit::trace::Delivery;
use crate::{Fault, Machine};
use bytes::BytesMut;
use quorate_engine::core::action::{Action, StopReason};
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::transport::Refusal;
use quorate_engine::types::Incarnation;
use quorate_engine::{GroupId, NodeId};
use std::rc::Rc;

/// Maximum number of duplicate messages that the `turn-replay` fault holds back for one member
/// until that member becomes leader.
const HELD_MAX: usize = 64;

/// A message in flight: the original, or a duplicate that a fault created.
pub struct Frame {
    from: usize,
    pub to: usize,
    incarnation: Incarnation,
    /// The ID of the receiver's process when the frame was sent. A restart changes the ID.
    process: u64,
    stream: u64,
    /// Whether this is a duplicate from the `late-replay` or `turn-replay` fault. Such a duplicate
    /// arrives even after its connection has closed.
    is_late: bool,
    trace_id: u64,
    message: Rc<NodeMessage>,
}

impl<M: Machine> World<'_, M> {
    pub(super) fn send(&mut self, from: usize, peer: NodeId, message: NodeMessage) -> Checked {
        let to = self.index_of(peer).expect("members send only to other members");
        if let NodeMessage::Raft(messages) = &message
            && !self.members[from].is_wiped
        {
            messages.iter().try_for_each(|it| self.safety.on_send(self.members[from].node, it))?;
        }
        let (kept, is_full) =
            self.net.filter_frame(self.now_us, from, to, message, &mut self.summary.faults);
        let is_connected = self.connect(from, to)?;
        if is_full || !is_connected {
            self.action_after(200, from, Action::Unreachable { peer });
        }
        let Some(message) = kept else { return Ok(()) };
        // Encode and decode the message, so that the receiver gets only what the wire format
        // preserves.
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        self.trace.bytes(&bytes);
        let message = Rc::new(NodeMessage::decode(&bytes.freeze()).expect("a message decodes"));
        if !is_connected {
            self.trace_lost(from, to, &message, Delivery::Unconnected);
            return Ok(());
        }
        let flights = self.net.send(self.now_us, from, to, &message, &mut self.summary.faults);
        if flights.iter().all(|flight| flight.copy.is_some()) {
            let fault = self.net.active_fault(from, to).unwrap_or(Fault::Drop);
            self.trace_lost(from, to, &message, Delivery::Lost(fault.name()));
        }
        for flight in flights {
            let (copy, at_us) = (flight.copy.map(Fault::name), flight.arrives_us);
            let frame = Frame {
                from,
                to,
                incarnation: self.members[from].incarnation,
                process: self.members[to].process,
                stream: flight.stream,
                is_late: matches!(flight.copy, Some(Fault::LateReplay | Fault::TurnReplay)),
                trace_id: self.trace.sent(self.now_us, (from, to), &message, copy, at_us),
                message: message.clone(),
            };
            let held = &mut self.members[to].held;
            if flight.copy != Some(Fault::TurnReplay) {
                self.after(at_us - self.now_us, Event::Arrive(frame));
            } else if held.len() < HELD_MAX {
                held.push((at_us - self.now_us, frame));
            }
        }
        Ok(())
    }

    fn trace_lost(&mut self, from: usize, to: usize, message: &Rc<NodeMessage>, fate: Delivery) {
        let trace_id = self.trace.sent(self.now_us, (from, to), message, None, self.now_us);
        self.trace.record_delivery(trace_id, self.now_us, fate);
    }

    /// Schedules the arrival of the duplicate messages of `group` that the `turn-replay` fault held
    /// back for member `m`. Called when `m` has become the group's leader.
    pub(super) fn release_held(&mut self, m: usize, group: GroupId) {
        let is_about = |(_, frame): &mut (u64, Frame)| match &*frame.message {
            NodeMessage::Raft(messages) => messages.iter().any(|message| message.group == group),
            _ => false,
        };
        let released: Vec<_> = self.members[m].held.extract_if(.., is_about).collect();
        for (delay_us, frame) in released {
            self.after(delay_us, Event::Arrive(frame));
        }
    }

    pub(super) fn arrive(&mut self, frame: Frame) -> Checked {
        let Frame { from, to, incarnation, is_late, .. } = frame;
        let member = &self.members[to];
        let fate = match self.net.arrives(from, to, frame.stream) {
            _ if member.live.is_none() => Delivery::Down,
            Err(fault) if !is_late || !self.net.open(from, to) => Delivery::Lost(fault.name()),
            // Once the faults have ended, drop the duplicate messages that the `late-replay` or
            // `turn-replay` fault has delayed. Such an old message could make a former leader look
            // alive.
            _ if is_late && self.phase != Phase::Faults => Delivery::Reset,
            _ if (!is_late || member.is_wiped) && frame.process != member.process => {
                Delivery::Reset
            }
            _ => Delivery::Arrived,
        };
        self.trace.record_delivery(frame.trace_id, self.now_us, fate);
        let Some(live) = member.live.as_ref().filter(|_| fate == Delivery::Arrived) else {
            return Ok(());
        };
        if let NodeMessage::Raft(messages) = &*frame.message {
            let log_end = |group| live.engine.core.status(group).map(|it| (it.last_term, it.last));
            self.safety.votes.on_frame(member.node, messages, log_end);
        }
        let message = Rc::unwrap_or_clone(frame.message);
        self.act(to, Action::Frame { from: self.members[from].node, incarnation, message })
    }

    pub(super) fn disconnect(&mut self, m: usize, peer: NodeId) {
        if let Some(other) = self.index_of(peer) {
            self.net.disconnect(m, other);
        }
    }

    /// Returns whether `from` is connected to `to`, after attempting a handshake if necessary.
    pub(super) fn connect(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        let processes = (self.members[from].process, self.members[to].process);
        if self.members[to].live.is_some() && self.net.connected(from, to, processes) {
            return Ok(true);
        }
        let is_open = from != to && self.net.open(from, to) && self.net.open(to, from);
        if !is_open || !self.net.may_dial(self.now_us, from, to, self.plan.tick_us) {
            return Ok(false);
        }
        self.meet_foreign(from, to)?;
        let [a, b] = self.members.get_disjoint_mut([from, to]).expect("two different members");
        let is_wiped = a.is_wiped || b.is_wiped;
        let (Some(a), Some(b)) = (&mut a.live, b.live.as_mut().filter(|it| it.parked.is_none()))
        else {
            return Ok(false);
        };
        let roots = [a.engine.core.root().clone(), b.engine.core.root().clone()];
        for (live, own, other) in [(&mut *a, &roots[0], &roots[1]), (b, &roots[1], &roots[0])] {
            // A member that is still joining does not have the current membership yet, so it learns
            // the members from its peer's cluster state.
            let row = own.members.get(&live.endpoint.identity.node);
            if row.is_none_or(|row| row.incarnation.is_none()) {
                live.endpoint.learn_members(other);
            }
        }
        let refusals = shake_hands(&mut a.endpoint, &mut b.endpoint);
        if refusals != (None, None) {
            self.refused(to, from, refusals.0)?;
            self.refused(from, to, refusals.1)?;
            return Ok(false);
        }
        ensure!(!is_wiped, "wiped-accepted", "members {from} and {to} connect, but one was wiped");
        self.net.connect(from, to, processes);
        for (m, other) in [(from, to), (to, from)] {
            let (peer, version) = (self.members[other].node, self.live(other).endpoint.supported);
            self.action_after(1, m, Action::PeerSupports { peer, version });
            self.action_after(1, m, Action::PeerUp { peer });
        }
        Ok(true)
    }

    /// Handles the result of a handshake, in which member `by` may have refused member `m`. Checks
    /// that a refusal was justified. If the reason is that `m` was removed or wiped, reports that
    /// to `m`.
    fn refused(&mut self, m: usize, by: usize, refusal: Option<Refusal>) -> Checked {
        let (node, peer) = (self.members[m].node, self.members[by].node);
        let is_wiped = self.members[m].is_wiped;
        match refusal {
            // `UnknownMember` is legitimate: member `by` may not have applied the entry that adds
            // member `m` yet.
            None | Some(Refusal::UnknownMember { .. }) => {}
            Some(Refusal::RemovedMember { .. }) if self.operator.root.removed.contains(&node) => {
                let agreed = self.live(m).endpoint.book.refused_by(node, peer);
                self.action_after(1, m, Action::RemovalReported { by: peer, agreed });
            }
            Some(Refusal::IncarnationMismatch { .. }) if is_wiped => {
                if self.live(m).endpoint.book.refused_by(node, peer) {
                    self.stops_itself(m, StopReason::IncarnationRefused)?;
                }
            }
            Some(refusal) => ensure!(
                is_wiped || self.members[by].is_wiped,
                "handshake-refused",
                "member {by} refuses member {m}: {refusal}"
            ),
        }
        Ok(())
    }

    /// Checks that member `m` and a member of another cluster refuse each other's handshake. Does
    /// nothing unless such a foreign member is listening at the address of member `at`.
    pub(super) fn meet_foreign(&mut self, m: usize, at: usize) -> Checked {
        let [member, other] =
            self.members.get_disjoint_mut([m, at]).expect("two different members");
        let (Some(live), Some(foreign)) = (&mut member.live, &mut other.foreign) else {
            return Ok(());
        };
        let (ours, theirs) = (CLUSTER, foreign.identity.cluster);
        let mismatch = |local, remote| Some(Refusal::ClusterIdMismatch { local, remote });
        let refusals = shake_hands(&mut live.endpoint, foreign);
        ensure!(
            refusals == (mismatch(ours, theirs), mismatch(theirs, ours)),
            "foreign-heard",
            "member {m} meets a member of cluster {theirs}, with the refusals {refusals:?}"
        );
        Ok(())
    }
}
