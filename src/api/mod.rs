//! What clients see: etcd's v3 API over gRPC, and its HTTP paths, on one port.
//!
//! Adapters only. A service here decodes a request, checks what can be checked without state,
//! asks the node, and encodes the answer; whatever the simulator should be able to break lives in
//! `node` and below. Nothing here reads a clock, draws a random number or starts a task, save
//! `server`, which owns the listeners and the threads that serve connections.
//!
//! Read first: `convert` (proto and our own values, both ways), `errors` (the one table of codes
//! and texts), then a service, say `kv`.
//!
//! HACKING.md says what a new RPC touches.

mod authority;
pub mod caller;
pub mod checks;
mod console;
pub mod convert;
mod deadline;
mod downgrade;
pub mod election;
pub mod errors;
pub mod front;
pub mod gateway;
pub mod grpc;
pub mod header;
pub mod health;
pub mod http;
mod intake;
pub mod keyspaces;
pub mod kv;
pub mod lease;
pub mod lock;
mod long;
pub mod maintenance;
pub mod members;
pub mod metrics;
pub mod naming;
pub mod password;
mod pieces;
mod ports;
pub mod proto;
mod range_stream;
mod reading;
mod recipe;
pub mod relay;
pub mod rpcs;
pub mod server;
mod snapshot;
mod timing;
pub mod tokens;
pub mod traces;
pub mod unfold;
mod upgrade;
pub mod users;
pub mod watch;
pub mod wire;
