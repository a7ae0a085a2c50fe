//! Tests of whole members on in-memory disks, driven by a simple loop. The only faults are those
//! that a test injects.

mod backpressure;
mod boots;
pub(crate) mod cluster;
mod damage;
mod divergence;
mod file_age;
mod full_disk;
mod large_commands;
mod leader_changes;
mod neighbours;
mod quiescence;
mod reconfiguration;
pub mod restores;
mod runtime;
mod scenarios;
mod space;
mod store_damage;
mod upgrade;
