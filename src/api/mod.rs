//! The client API: etcd's v3 gRPC services and its HTTP endpoints, served on the same port.
//!
//! This module contains only adapters. A service decodes a request, runs the checks that need no
//! state, calls the node, and encodes the response. Logic that the simulator should exercise
//! belongs in `node` and below. Clocks, random numbers and tasks come from the node or from `Io`,
//! except in `server`, which owns the listeners and the client threads.
//!
//! Start with `convert` (conversions between protobuf and internal types) and `errors` (the table
//! of gRPC codes and messages), then read a service such as `kv`. HACKING.md lists the steps to add
//! an RPC.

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
