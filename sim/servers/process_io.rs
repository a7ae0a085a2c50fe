//! Assembles the `Io` of a simulated process from its disk, clock, network, tasks and randomness.

use super::clock::SimClock;
use super::disk::SimDisk;
use super::inspection::witnesses;
use super::net::SimNet;
use super::process::{SimProcess, SimTasks};
use super::world::{Role, World};
use crate::isolation::lock;
use quorate_engine::io::{Entropy, Io, MemDisk};
use quorate_raft::types::prng::Prng;
use std::sync::{Arc, Mutex};

/// Builds the simulated `Io` for one process.
pub fn io(world: &Arc<World>, sim_process: &Arc<SimProcess>, disk: &MemDisk, role: Role) -> Io {
    let World { plan, fabric, .. } = &**world;
    let witnesses = witnesses(world, sim_process.host, sim_process.number, role);

    let purpose = format!("entropy-{}", sim_process.number);
    let apply_threads = [1, 2, 4][plan.stream(&format!("threads-{purpose}")).below(3) as usize];
    Io {
        disk: Arc::new(SimDisk::new(disk.clone(), sim_process.clone())),
        clock: Arc::new(SimClock::new(
            sim_process.recorder.wheel.clone(),
            &sim_process.recorder,
            plan,
            sim_process.number,
        )),
        net: Arc::new(SimNet::new(fabric.clone(), sim_process.clone())),
        tasks: Arc::new(SimTasks { sim_process: sim_process.clone(), apply_threads, witnesses }),
        entropy: Arc::new(SimEntropy(Mutex::new(plan.stream(&purpose)))),
    }
}

struct SimEntropy(Mutex<Prng>);

impl Entropy for SimEntropy {
    fn u64(&self) -> u64 {
        lock(&self.0).next_u64()
    }
}
