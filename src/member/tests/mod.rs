//! Tests of whole members on in-memory disks, driven by a simple loop. The only faults are those
//! that a test injects.

mod applier;
mod backpressure;
mod boots;
pub(crate) mod cluster;
mod damage;
mod divergence;
mod eviction;
mod file_age;
mod full_disk;
mod large_commands;
mod leader_changes;
mod neighbours;
mod placement;
mod quarantine;
mod quiescence;
mod range_repair;
mod reconfiguration;
pub mod restores;
mod retention;
mod runtime;
mod salvage;
mod scenarios;
mod scrub;
mod slow_snapshots;
mod space;
mod store_damage;
mod torn_writes;
mod unknown_trees;
mod upgrade;
