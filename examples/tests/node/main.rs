//! Tests `quorate_engine::Node` as an application uses it, and the examples as real processes. All
//! these tests are in one binary, because each additional binary would compile the engine's generic
//! code again.

mod batches;
mod compat;
mod copies;
mod errors;
mod failures;
mod forwarder;
mod groups;
mod guide;
mod harness;
mod hashes;
mod interface;
mod kept_views;
mod ledger;
mod line_server;
mod machine;
mod many_stores;
mod membership;
mod operations;
mod own_connections;
mod own_stores;
mod post;
mod processes;
mod queue;
mod real_files;
mod recoveries;
mod retries;
mod service;
mod sharding;
mod simulated_accounts;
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

#[expect(dead_code, reason = "the tests use the example without its server")]
#[path = "../../src/bin/accounts/main.rs"]
mod accounts_service;
use accounts_service::machine as accounts;
