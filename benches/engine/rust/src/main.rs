//! The members of the engine's benchmark on raft-rs and on openraft. `../../main.rs` is their driver.
//!
//! Both get what their libraries leave to the application from the same files: batches of commands, one
//! raft-engine with one sync for all groups, and checksummed frames on TCP. Only the key-value store on
//! raft-rs trims its logs and can restart.

mod batches;
#[path = "../../clients.rs"]
mod clients;
mod links;
mod log;
mod open_raft;
mod raft_log;
mod raft_rs;
mod rocks;

use clients::Arguments;
use std::error::Error;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The engine's default timers.
const TICK_MS: u64 = 100;
const HEARTBEAT_TICKS: u64 = 3;
const ELECTION_TICKS: u64 = 10;

/// Returns the Raft ID of the member with this index.
fn node_id(index: usize) -> u64 {
    index as u64 + 1
}

fn index_of(node_id: u64) -> usize {
    node_id as usize - 1
}

fn main() -> Result<()> {
    // A member without one of its threads would only hang.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(1);
    }));

    let args: Vec<String> = std::env::args().skip(1).collect();
    let (system, rest) = args.split_first().ok_or("too few arguments")?;
    let arguments = Arguments::parse(rest)?;
    std::fs::create_dir_all(&arguments.dir)?;

    match system.as_str() {
        "raft-rs" => raft_rs::run(&arguments),
        "openraft" => open_raft::run(&arguments),
        _ => Err(format!("{system:?} is neither raft-rs nor openraft").into()),
    }
}
