//! Whole members over disks in memory, driven by a small loop: no faults but those a test makes.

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
