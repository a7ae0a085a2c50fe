//! Damage to a write that only its leader has stored. Nothing acknowledged is at risk, so these cases
//! run with all invariants.

use super::{Case, ELECTIONS_MAX, FIRST, LAST, ROOT, Trial, damage, set_zone};
use crate::faults::Fault;
use crate::kit::raft::Checked;
use quorate_engine::StateMachine;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::core::effect::Effect;
use quorate_engine::multiraft::NodeMessage;
use std::cell::RefCell;
use std::rc::Rc;

impl<M: StateMachine> Trial<M> {
    pub(super) fn damage_unreplicated_write(&mut self) -> Checked {
        let leader = self.write(None)?;
        let (follower, index) = (1 - leader, self.cluster.live(leader).applied(ROOT).next());
        let sent = self.record_messages();
        let world = &mut self.cluster.world;
        world.run_until(world.now_us + world.plan.tick_us)?;
        world.net.cut(leader, follower, Fault::OneWay);
        let command = set_zone(Some(LAST));
        world.deliver(leader, Action::ProposeCluster { token: Token(0), command });
        world.run_until(world.now_us + world.plan.tick_us)?;
        let Some((path, data)) = world.live(leader).member.log.wal.location_of(ROOT, index) else {
            return self.expect(false, "the leader must store the last write");
        };
        let (case, disk, delayed) = (self.case, world.slots[leader].disk.clone(), sent.take());
        world.slots[leader].damaged = Some(Fault::BitRot);
        world.power_off(leader);
        world.net.heal();
        if case == Case::UnreplicatedOnLeader {
            self.start(leader..leader + 1)?;
            damage(case, &disk, &path, data);
            return self.discard_during_writes(leader);
        }
        damage(case, &disk, &path, data);
        self.start(leader..leader + 1)?;
        let is_answer =
            |(m, it): &(usize, NodeMessage)| *m == follower && matches!(it, NodeMessage::Repair(_));
        let has_answered = self.cluster.within(1, |_| sent.borrow().iter().any(is_answer))?;
        self.expect(has_answered, "the follower must answer that it lacks the entry")?;
        let world = &mut self.cluster.world;
        let (from, incarnation) = (world.slots[leader].node, world.slots[leader].incarnation);
        for (m, message) in delayed {
            if m == leader && matches!(message, NodeMessage::Raft(_)) {
                world.deliver(follower, Action::Frame { from, incarnation, message });
            }
        }
        self.expect_value(0..2, LAST)?;
        self.expect(!self.has_discarded(), "the second round must find the copy")
    }

    /// The member is elected again, and finds the damage when it reads the entry for its follower.
    fn discard_during_writes(&mut self, m: usize) -> Checked {
        let events = self.events.clone();
        let is_found =
            self.cluster.within(ELECTIONS_MAX as u64, |_| !events.borrow().is_empty())?;
        self.expect(is_found, "the leader must find the damage")?;
        let world = &mut self.cluster.world;
        world.slow_disk(m, world.plan.tick_us);
        // The second write waits for the sync of the first. Both may be resent, so they keep the value.
        for token in [1 << 32, 1 << 33].map(Token) {
            world.deliver(m, Action::ProposeCluster { token, command: set_zone(None) });
        }
        self.expect_value(0..2, FIRST)?;
        self.expect(self.has_discarded(), "the discard must be logged")
    }

    /// Returns a list that receives each later message, with its sender.
    fn record_messages(&mut self) -> Rc<RefCell<Vec<(usize, NodeMessage)>>> {
        let sent = Rc::new(RefCell::new(Vec::new()));
        let (list, filter) = (sent.clone(), &mut self.cluster.world.app.filter);
        let mut next = std::mem::replace(filter, Box::new(|_, it| Some(it)));
        *filter = Box::new(move |m, effect| {
            if let Effect::Send { message, .. } = &effect {
                list.borrow_mut().push((m, message.clone()));
            }
            next(m, effect)
        });
        sent
    }
}
