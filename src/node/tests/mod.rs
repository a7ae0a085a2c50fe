//! Tests of whole members on in-memory disks, driven by a simple loop. The only faults are those
//! that a test injects.

mod backpressure;
mod boots;
pub(crate) mod cluster;
mod file_age;
mod full_disk;
mod neighbours;
mod rest;
pub mod restores;
mod shell;
mod space;
mod stories;
mod trust;
mod upgrade;
