//! The simulator, tier 1: whole members in one thread, on a virtual clock, a crashable disk and a
//! network that loses, delays, repeats and reorders. One seed, one history.
//!
//! SIMULATION.md says how to run it, how to replay a seed and how to add to it. Read first: `world` (the
//! loop), then `plan` (what a seed draws), `safety` and `history` (the checkers), `model` (what replies
//! are compared with).

#[cfg(not(madsim))]
compile_error!("the simulator needs `--cfg madsim`: unset RUSTFLAGS, run from the repository root");

mod ages;
mod callers;
mod changes;
mod chaos;
mod committed;
mod conf;
mod core_mode;
mod coverage;
mod effects;
mod faults;
mod finale;
mod history;
mod lab;
mod lanes;
mod member;
mod model;
mod net;
mod plan;
mod room;
mod rules;
mod run;
mod safety;
mod seed;
mod stores;
mod strangers;
mod swarm;
mod tape;
mod text;
mod theme;
mod tier2;
mod trace;
mod votes;
mod watch;
mod wgl;
mod workload;
mod world;

use std::process::ExitCode;

fn repository() -> &'static std::path::Path {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("sim/ lies in the repository")
}

fn main() -> ExitCode {
    // Cargo begins in sim/; whoever names a tape or a trace stands above it.
    std::env::set_current_dir(repository()).expect("the repository is there");
    run::main()
}
