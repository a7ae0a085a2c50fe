//! Faults on both sides and between them. Each is healed before its task begins the next.

use super::{FOLLOWER, SOURCE, Scenario};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use crate::servers::world::Role;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Scenario {
    /// Injects faults until they are healed. With `aims`, only while a switch is holding.
    pub(super) async fn run_nemesis(self: Arc<Scenario>, aims: bool) -> Checked {
        let is_holding = || self.states().iter().any(|it| it.stage.is_switching());
        while !self.is_healed.load(Relaxed) {
            self.sleep_us(if aims { MS } else { self.draw(3 * SECOND) }).await;
            if aims && !(self.is_switching.load(Relaxed) && is_holding()) {
                self.sleep_us(if self.is_switching.load(Relaxed) { 0 } else { 100 * MS }).await;
                continue;
            }
            self.sleep_us(self.draw(8 * MS)).await;
            if !self.is_healed.load(Relaxed) {
                self.faults_running.fetch_add(1, Relaxed);
                self.inject().await;
                self.faults_running.fetch_sub(1, Relaxed);
            }
        }
        Ok(())
    }

    async fn inject(&self) {
        let side = self.draw(2) as usize;
        let (world, lasts_us) = (&self.clients[side].world, self.draw(SECOND) * (1 + self.draw(6)));
        let leads = |host: &usize| {
            self.replica(side, *host).is_some_and(|it| it.status().leader == it.member_id())
        };
        let leader = world.hosts().find(leads).filter(|_| self.draw(3) > 0);
        let host = leader.unwrap_or_else(|| self.clients[side].any_host());
        let kind = self.draw(8);
        self.recorder()
            .note(|| format!("fault {kind} at side {side}, machine {host}, for {lasts_us} µs"));
        match kind {
            0 | 1 => {
                let hosts = if self.draw(5) == 0 { world.hosts() } else { host..host + 1 };
                hosts.clone().for_each(|host| world.kill(host, kind == 0));
                self.sleep_us(lasts_us).await;
                self.start_machines(side);
            }
            2 => {
                let others = || world.hosts().filter(|it| *it != host);
                for (from, to) in others().flat_map(|it| [(it, host), (host, it)]) {
                    world.fabric.cut(from, to, Fault::Partition);
                }
                self.sleep_us(lasts_us).await;
                world.fabric.heal_all();
            }
            3 => {
                let Some((_, process)) = world.front(host) else { return };
                process.pause();
                self.sleep_us(lasts_us).await;
                process.resume();
            }
            4 | 5 => {
                // One machine's links to the other side, or all links.
                let hosts = |of: usize| {
                    if of == side && kind == 4 {
                        host..host + 1
                    } else {
                        self.clients[of].world.hosts()
                    }
                };
                let cuts = hosts(FOLLOWER).flat_map(|from| hosts(SOURCE).map(move |to| (from, to)));
                lock(&self.bridge.state).cuts.extend(cuts);
                self.sleep_us(lasts_us).await;
                lock(&self.bridge.state).cuts.clear();
            }
            6 => lock(&self.bridge.state).resets += 1,
            _ => {
                lock(&self.bridge.state).alarm_delay_us = 8 * SECOND;
                self.sleep_us(lasts_us).await;
                lock(&self.bridge.state).alarm_delay_us = 0;
            }
        }
    }

    /// Starts the side's machines that have no process.
    pub(super) fn start_machines(&self, side: usize) {
        let world = &self.clients[side].world;
        if side == SOURCE && self.is_source_lost.load(Relaxed) {
            return;
        }
        for host in world.hosts().filter(|host| world.with(*host, |it| it.process.is_none())) {
            world.start(host, Role::Operated);
        }
    }

    /// Ends all faults.
    pub(super) async fn heal(&self) {
        self.is_healed.store(true, Relaxed);
        while self.faults_running.load(Relaxed) > 0 {
            self.sleep_us(100 * MS).await;
        }
        [SOURCE, FOLLOWER].into_iter().for_each(|side| self.start_machines(side));
        self.clients[FOLLOWER].world.liveness.is_required.store(true, Relaxed);
    }
}
