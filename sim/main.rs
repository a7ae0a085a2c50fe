//! The simulator. Its `members` tier runs whole members in one thread, with a virtual clock, disks
//! that can lose power, and a network that drops, delays, duplicates and reorders messages. The
//! seed determines the entire run.
//!
//! SIMULATION.md explains how to run it, replay a seed and extend it. Start with `world` (the event
//! loop), then read `plan` (what a seed draws), `checkers::raft` and `checkers::history`, and
//! `checkers::model` (the reference for responses).

#[cfg(not(madsim))]
compile_error!("the simulator needs `--cfg madsim`: unset RUSTFLAGS, run from the repository root");

mod checkers;
mod coverage;
mod describe;
mod faults;
mod isolation;
mod job;
mod plan;
mod runner;
mod servers;
mod workload;
mod world;

use std::process::ExitCode;

fn repository() -> &'static std::path::Path {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("sim/ is inside the repository")
}

#[global_allocator]
static ALLOCATOR: quorate_cli::allocator::Mimalloc = quorate_cli::allocator::Mimalloc;

fn main() -> ExitCode {
    // Cargo starts in sim/, but users give tape and trace paths relative to the repository root.
    std::env::set_current_dir(repository()).expect("the repository directory exists");
    runner::main()
}
