//! Sends messages between members and delivers them to the receiver's core.

use super::event::{Envelope, Event, Process};
use super::{SLOTS_MAX, World};
use crate::broken;
use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::Checked;
use crate::kit::trace::Delivery;
use crate::world::Application;
use bytes::BytesMut;
use quorate_engine::core::action::Action;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{GroupId, MessageBody, NodeId};
use std::rc::Rc;

/// Maximum number of duplicated messages held back for one member until it becomes leader. Beyond
/// that, a new one replaces an old one.
const HELD_DUPLICATES_MAX: usize = 64;

/// A duplicate of a message, which the network holds back until its receiver becomes leader.
pub struct HeldDuplicate {
    envelope: Envelope,
    what: Rc<NodeMessage>,
    /// How long after the receiver becomes leader the duplicate arrives.
    after_us: u64,
}

impl<A: Application> World<A> {
    pub(super) fn send(&mut self, from: usize, to: NodeId, message: NodeMessage) -> Checked {
        let node = self.slots[from].node;
        let cluster = self.slots[from].setup.cluster;
        let Some(to) = self.index_of(cluster, to) else {
            return broken!(
                "strange-address",
                format!("{node} sent a message to unknown member {to}")
            );
        };
        let p = self.slots[from].process;
        let whole = self.report.trace.is_on().then(|| message.clone());
        let (kept, full) =
            self.net.filter_frame(self.now_us, from, to, message, &mut self.report.faults);
        if full {
            self.deliver_after(200, from, Action::Unreachable { peer: self.slots[to].node });
        }
        if let Some(lost) = whole.and_then(|whole| without(whole, kept.as_ref())) {
            self.trace_lost(from, to, &Rc::new(lost), Delivery::Filtered);
        }
        let Some(message) = kept else { return Ok(()) };
        let what = Rc::new(message);
        if !self.connect(from, to)? {
            self.trace_lost(from, to, &what, Delivery::Unconnected);
            self.deliver_after(200, from, Action::Unreachable { peer: self.slots[to].node });
            return Ok(());
        }
        let receiver = self.slots[to].process;
        let sender = (self.slots[from].incarnation, self.slots[from].wiped);
        let extra_us = self.lasting_message_us(from, to);
        let flights =
            self.net.send_delayed(self.now_us, from, to, &what, extra_us, &mut self.report.faults);
        // Check that the message survives encoding and decoding.
        let mut bytes = BytesMut::with_capacity(256);
        what.encode(&mut bytes);
        if is_corrupted("codec")
            && let Some(last) = bytes.last_mut()
        {
            *last ^= 1;
        }
        let bytes = bytes.freeze();
        self.report.trace.bytes(&bytes);
        match NodeMessage::decode(&bytes) {
            Ok(decoded) if decoded == *what => {}
            other => {
                return broken!("codec", format!("{what:?} was encoded, but decoded as {other:?}"));
            }
        }
        if flights.iter().all(|flight| flight.copy.is_some()) {
            let fault = self.net.active_fault(from, to).unwrap_or(Fault::Drop);
            self.trace_lost(from, to, &what, Delivery::Lost(fault.name()));
        }
        for flight in flights {
            let what = what.clone();
            let (copy, stream, at) = (flight.copy, flight.stream, flight.arrives_us);
            let trace_id =
                self.report.trace.sent(self.now_us, (from, to), &what, copy.map(Fault::name), at);
            let envelope =
                Envelope { from, to, receiver, copy, trace_id, stream, sender, sent_by: p };
            if copy == Some(Fault::TurnReplay) {
                self.keep(HeldDuplicate { envelope, what, after_us: at - self.now_us });
            } else {
                self.at(at, Event::Arrive { envelope, what });
            }
        }
        Ok(())
    }

    fn keep(&mut self, copy: HeldDuplicate) {
        let kept = self.chaos.kept.entry(copy.envelope.to).or_default();
        if kept.len() < HELD_DUPLICATES_MAX {
            return kept.push(copy);
        }
        // The list is full. Replace a random duplicate instead of the oldest, so that some very old
        // ones remain.
        let at = (copy.after_us % HELD_DUPLICATES_MAX as u64) as usize;
        let gone = std::mem::replace(&mut kept[at], copy);
        self.report.trace.record_delivery(
            gone.envelope.trace_id,
            self.now_us,
            Delivery::Lost(Fault::TurnReplay.name()),
        );
    }

    /// Delivers the held-back duplicates of `group`'s messages to member `m`, which has just become
    /// that group's leader.
    pub(super) fn replay_held_copies(&mut self, m: usize, group: GroupId) {
        let Some(kept) = self.chaos.kept.get_mut(&m) else { return };
        let is_about = |copy: &HeldDuplicate| match &*copy.what {
            NodeMessage::Raft(messages) => messages.iter().any(|message| message.group == group),
            _ => false,
        };
        let (now, later) = std::mem::take(kept).into_iter().partition(is_about);
        *kept = later;
        for HeldDuplicate { envelope, what, after_us } in now {
            self.after(after_us, Event::Arrive { envelope, what });
        }
    }

    /// Records in the trace a frame that was never sent.
    fn trace_lost(&mut self, from: usize, to: usize, what: &Rc<NodeMessage>, fate: Delivery) {
        let trace_id = self.report.trace.sent(self.now_us, (from, to), what, None, self.now_us);
        self.report.trace.record_delivery(trace_id, self.now_us, fate);
    }

    /// Returns whether a delayed duplicate of a message would look like a sign of life from a
    /// leader that is down, deposed or stalled on its disk. Followers that keep getting such
    /// duplicates believe that the leader is alive, and elect no other.
    fn is_from_stale_leader(&self, from: usize, sent_by: Process, what: &NodeMessage) -> bool {
        let slot = &self.slots[from];
        let Some(live) = slot.live.as_ref().filter(|_| slot.process == sent_by) else {
            return true;
        };
        // If the sender has several groups, any message from it can look like a sign of life from a
        // leader. The receiver counts every message as a heartbeat for the quiescent groups that
        // the sender leads.
        if live.group_ids().len() > 1 {
            return true;
        }
        let NodeMessage::Raft(messages) = what else { return false };
        messages.iter().any(|message| {
            matches!(message.body, MessageBody::Append { .. } | MessageBody::Heartbeat { .. })
                || live.raft_state(message.group).is_some_and(|now| message.term < now.term)
        })
    }

    pub(super) fn arrive(&mut self, envelope: Envelope, what: &Rc<NodeMessage>) -> Checked {
        let Envelope { from, to, receiver, copy, trace_id, stream, sender, sent_by } = envelope;
        self.report.trace.word((from * SLOTS_MAX + to) as u64);
        let slot = &self.slots[to];
        if slot.live.is_none() {
            self.report.trace.record_delivery(trace_id, self.now_us, Delivery::Down);
            if self.net.vanished(self.now_us, to) {
                self.report.faults.mattered(Fault::HalfOpen);
            }
            return self.deliver_to_foreign(to, what);
        }
        let is_late = copy.is_some_and(Fault::is_late_copy);
        // A delayed duplicate arrives even if its connection was reset.
        if let Err(why) = self.net.arrives(from, to, stream)
            && (!is_late || !self.net.open(from, to))
        {
            self.report.faults.mattered(why);
            self.report.trace.record_delivery(trace_id, self.now_us, Delivery::Lost(why.name()));
            return Ok(());
        }
        // Drop the message if the receiver has restarted since it was sent. A delayed duplicate
        // survives a restart, but not a wipe of the receiver's disk, because no peer would connect
        // to a wiped member.
        if (!is_late || slot.wiped) && receiver != slot.process {
            self.report.trace.record_delivery(trace_id, self.now_us, Delivery::Reset);
            return Ok(());
        }
        // While liveness is being checked, drop delayed duplicates that would make a dead leader
        // look alive. The cluster cannot guarantee progress as long as they arrive.
        if is_late
            && (self.service.phase.is_some() || !self.chaos.is_on)
            && self.is_from_stale_leader(from, sent_by, what)
        {
            self.report.trace.record_delivery(trace_id, self.now_us, Delivery::Reset);
            return Ok(());
        }
        if let Some(fault) = copy {
            self.report.faults.mattered(fault);
        }
        if sender.1 {
            return broken!(
                "wiped-heard",
                format!("member {from} was wiped, but member {to} accepted its message"),
            );
        }
        self.report.trace.record_delivery(trace_id, self.now_us, Delivery::Arrived);
        if !self.is_understood(to, what)? {
            return Ok(());
        }
        let action = Action::Frame {
            from: self.slots[from].node,
            incarnation: sender.0,
            message: (**what).clone(),
        };
        self.act(to, action)
    }
}

/// Returns the part of the frame `whole` that is not in `kept`, or `None` if nothing was dropped.
fn without(whole: NodeMessage, kept: Option<&NodeMessage>) -> Option<NodeMessage> {
    match (whole, kept) {
        (NodeMessage::Raft(all), Some(NodeMessage::Raft(kept))) => {
            let lost: Vec<_> = all.into_iter().filter(|m| !kept.contains(m)).collect();
            (!lost.is_empty()).then_some(NodeMessage::Raft(lost))
        }
        (whole, None) => Some(whole),
        _ => None,
    }
}
