//! Tests `quorate_engine::Node` as an application uses it, and the examples as real processes. They
//! share one binary, because each binary compiles the whole engine for its state machines.

mod errors;
mod groups;
mod guide;
mod harness;
mod machine;
mod membership;
mod processes;
mod simulation;
mod tls;

#[expect(dead_code, reason = "the tests use only the example's state machine")]
#[path = "../../src/bin/sharded_kv.rs"]
mod sharded_kv;

#[expect(dead_code, reason = "the tests use only the example's state machine")]
#[path = "../../src/bin/bank.rs"]
mod bank;
