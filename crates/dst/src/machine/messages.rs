//! Checks the commands that groups send each other, against what their references have sent.

use super::User;
use super::history::{Call, Request};
use crate::command::describe;
use crate::kit::invariants::Checked;
use crate::value::Value;
use crate::world::World;
use crate::{ensure, rule};
use quorate_engine::managed::outbox::{Message, Receipt, Stream};
use quorate_engine::managed::{Command, Operation, Reply};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::{GroupId, LogIndex};
use std::collections::{BTreeMap, VecDeque};

/// The messages of each stream that have been sent, and not yet applied.
#[derive(Default)]
pub struct InFlight(BTreeMap<Stream, Lane>);

struct Lane {
    sender: GroupId,
    receiver: String,
    messages: VecDeque<Message>,
}

impl World<User<'_>> {
    /// Follows a command that the group's reference has just applied.
    pub(super) fn check_messages(
        &mut self,
        group: GroupId,
        command: &Command,
        index: LogIndex,
    ) -> Checked {
        let reference = self.app.references.get_mut(&group).expect("every group has a reference");
        let is_applied = matches!(reference.last_reply().get::<Reply<Value>>(), Reply::Applied(_));

        for (receiver, message) in reference.take_sent()? {
            let stream = Stream::between((self.cluster, group), &receiver);
            let lane = Lane { sender: group, receiver, messages: VecDeque::new() };
            self.app.in_flight.0.entry(stream).or_insert(lane).messages.push_back(message);
        }

        match &command.operation {
            Operation::Deliver { stream, .. } if is_applied => {
                self.check_delivery(group, *stream, command, index)?
            }
            Operation::Acknowledge(receipts) => {
                receipts.iter().try_for_each(|receipt| self.check_receipt(group, receipt))?
            }
            _ => {}
        }
        self.check_whole(group, command, index)
    }

    fn check_delivery(
        &mut self,
        group: GroupId,
        stream: Stream,
        command: &Command,
        index: LogIndex,
    ) -> Checked {
        let Operation::Deliver { position, command: bytes, .. } = &command.operation else {
            unreachable!("the caller has matched it")
        };

        // The group's creation may be known only to the members.
        let name = self.chaos.roster.root.catalogue.groups.get(&group).map(|it| &it.keyspace.name);
        let lane = self.app.in_flight.0.get_mut(&stream);
        let lane = lane.filter(|lane| name.is_none_or(|name| *name == lane.receiver));
        let next = lane.and_then(|lane| lane.messages.pop_front());
        ensure!(
            next.as_ref().is_some_and(|next| (next.position, &next.command) == (*position, bytes)),
            "message-order",
            "group {group} applies {} at index {index}, but its sender's next message for it is {next:?}",
            describe(command)
        );
        self.report.count("messages", 1);

        // A model must know of the command too.
        let (began, committed) = (self.app.next_time(), self.app.next_time());
        self.app.calls.push(Call {
            client: self.app.clients.len(),
            group,
            request: Request::Command((self.app.spec.decode)(bytes)),
            session: None,
            began,
            end: None,
            committed: Some((committed, index)),
            took_effect: Some(index),
            first_reply: None,
            floor: None,
        });
        Ok(())
    }

    fn check_receipt(&self, group: GroupId, receipt: &Receipt) -> Checked {
        let next = self.app.in_flight.0.get(&receipt.stream).and_then(|lane| lane.messages.front());
        ensure!(
            next.is_none_or(|next| next.position > receipt.position),
            "message-lost",
            "group {group} forgets its messages up to {receipt:?}, but {next:?} has not been applied"
        );
        Ok(())
    }

    /// Checks the invariants that span groups. Commands are checked in the order of their commits, so the
    /// references together always have a state that the cluster has had.
    fn check_whole(&self, group: GroupId, command: &Command, index: LogIndex) -> Checked {
        if self.app.spec.cluster_invariants.is_empty() {
            return Ok(());
        }

        let states = Vec::from_iter(self.app.references.values().map(|it| it.state()));
        let messages = self.app.in_flight.0.values().flat_map(|lane| &lane.messages);
        let commands = Vec::from_iter(messages.map(|message| &message.command[..]));

        for (name, holds) in &self.app.spec.cluster_invariants {
            let in_flight = || commands.iter().map(|it| (self.app.spec.decode)(it).description);
            ensure!(
                holds(&states, &commands),
                "invariant",
                "{name:?} does not hold after the command {} at index {index} of group {group}\n  \
                 states: {states:?}\n  in flight: {:?}",
                describe(command),
                Vec::from_iter(in_flight())
            );
        }
        Ok(())
    }

    /// Waits until the healed cluster has applied and forgotten every message whose groups exist.
    pub(super) fn check_messages_end(&mut self) -> Checked {
        if self.app.in_flight.0.is_empty() || self.chaos.roster.root.version < ClusterVersion::V6 {
            return Ok(());
        }

        let goal = "the groups to apply each other's commands, and to send no further ones";
        self.wait_for(rule!("message-undelivered"), goal, |w| {
            let (served, catalogue) = (w.chaos.roster.served(), &w.chaos.roster.root.catalogue);
            let is_stuck = |lane: &Lane| {
                !served.contains(&lane.sender)
                    || catalogue.find(&lane.receiver).is_none_or(|it| !served.contains(&it))
            };
            w.app.in_flight.0.values().all(|lane| lane.messages.is_empty() || is_stuck(lane))
        })?;

        // The last receipts reach the log with the next tick.
        self.run_until(self.now_us + self.plan.election_us())?;
        self.settle()
    }
}
