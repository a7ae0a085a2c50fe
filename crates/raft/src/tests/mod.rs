//! Tests of whole replicas: scripted scenarios (`scripts`), random histories (`random`), all
//! histories within a bound (`explore`) and arbitrary messages (`fuzz`). The first three drive
//! `cluster`, whose disks and network act only on the test's command. `storage` tests a
//! single replica that is damaged or evicted.

mod cluster;
mod explore;
mod fuzz;
mod random;
mod safety;
mod scripts;
mod storage;
