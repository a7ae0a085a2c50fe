//! Discards after the faults have ended, when nothing excuses a long wait or a wrong copy.

use super::calls::{EVERYWHERE, Order, PLACED};
use super::machine::Bug;
use super::{RETRY_US, Shards};
use crate::isolation::lock;
use crate::servers::retry::Client;
use quorate_dst::kit::raft::Checked;
use quorate_dst::rule;

impl Shards {
    /// Discards a replica at any moment between a write and the group's quiescence.
    pub(super) async fn discard_when_idle(&self, client: &Client) -> Checked {
        let (world, host) = (&client.world, client.any_host());
        let discard = async {
            self.write_until(client, EVERYWHERE, || true).await;
            world.sleep_us(client.draw(2 * world.plan.election_us())).await;

            let before = lock(&self.known).discards;
            self.orders.give(host, Order::Discard(EVERYWHERE));
            while lock(&self.known).discards == before {
                world.sleep_us(RETRY_US).await;
            }
        };
        world.require(rule!("copy-dropped"), "a discard in an idle group", discard).await
    }

    /// Discards a right replica before the leader can have compared the wrong one, which may be its own.
    pub(super) async fn discard_beside_a_miscount(&self, client: &Client) -> Checked {
        let (world, wrong) = (&client.world, client.any_host());
        let recovery = async {
            lock(&self.bugs).disturbed.clear();
            lock(&self.bugs).active.insert((wrong, PLACED.into(), Bug::Miscounts));
            self.write_until(client, PLACED, || self.have_all_applied_the_miscount(client)).await;

            let right = (wrong + 1) % world.plan.members;
            self.orders.give(right, Order::Discard(PLACED));
            world.sleep_us(5 * world.plan.election_us()).await;

            // No majority can name the wrong replica, so the operator does.
            self.orders.give(wrong, Order::Discard(PLACED));
            self.read_everywhere(client, PLACED).await;
        };
        world.require(rule!("copy-dropped"), "a right replica on every member", recovery).await
    }

    /// Writes to the group until a write has been acknowledged and `is_done`.
    async fn write_until(&self, client: &Client, name: &'static str, is_done: impl Fn() -> bool) {
        let count = || lock(&self.known).acknowledged.get(name).map_or(0, |it| it.len());
        let before = count();

        while count() == before || !is_done() {
            self.orders.give(client.any_host(), Order::Write(name));
            client.world.sleep_us(client.world.plan.tick_us).await;
        }
    }
}
