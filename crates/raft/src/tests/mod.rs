//! Tests of whole replicas: scripted scenarios (`scripts`), random histories (`random`) and
//! arbitrary messages (`fuzz`). The first two drive `cluster`, whose disks and network act only on
//! the test's command.

mod cluster;
mod fuzz;
mod random;
mod safety;
mod scripts;
