//! Tests `quorate_engine::Node` as an application uses it, and the examples as real processes. All
//! these tests are in one binary, because each additional binary would compile the engine's generic
//! code again.

mod batches;
mod compat;
mod copies;
mod errors;
mod failures;
mod groups;
mod guide;
mod harness;
mod hashes;
mod interface;
mod kept_views;
mod ledger;
mod line_server;
mod machine;
mod membership;
mod operations;
mod own_connections;
mod own_stores;
mod processes;
mod queue;
mod real_files;
mod recoveries;
mod retries;
mod service;
mod simulated_services;
mod simulation;
mod tally;
mod temporary;
mod tls;
mod versions;
mod waiting;

#[expect(dead_code, reason = "the tests use only the example's state machine")]
#[path = "../../src/bin/sharded_kv.rs"]
mod sharded_kv;

#[expect(dead_code, reason = "the tests use only the example's state machine")]
#[path = "../../src/bin/bank.rs"]
mod bank;
