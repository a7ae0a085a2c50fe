//! The client API: etcd's v3 gRPC services and its HTTP endpoints, served on the same port.
//!
//! This module contains only adapters. A service decodes a request, runs the checks that need no
//! state, calls the member through a `NodeHandle`, and encodes the response. Logic that the
//! simulator should exercise belongs in `kv` or the engine. Clocks, random numbers and tasks come
//! from the node or from `Io`, except in `connection`, which owns the listeners and the client
//! threads.
//!
//! Start with a service such as `services::kv`. HACKING.md lists the steps to add an RPC.

pub mod admission;
pub mod connection;
mod console;
pub mod diagnosis;
pub mod dispatch;
pub mod errors;
pub mod gateway;
pub mod health_checks;
mod hyper_runtime;
pub mod monitoring;
pub(crate) mod relay_channels;
pub mod responses;
pub mod routing;
pub(crate) mod rpc_latency;
pub mod rpc_table;
mod scrapes;
pub mod services;
mod step_stream;

pub use hyper_runtime::Spawner;
pub use quorate_etcd_api::{convert, grpc, proto};
