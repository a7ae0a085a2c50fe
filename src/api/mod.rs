//! The client API: etcd's v3 gRPC services and its HTTP endpoints, served on the same port.
//!
//! This module contains only adapters. A service decodes a request, runs the checks that need no
//! state, calls the member through a `NodeHandle`, and encodes the response. Logic that the
//! simulator should exercise belongs in `kv` or the engine. Clocks, random numbers and tasks come
//! from the node or from `Io`, except in `connection`, which owns the listeners and the client
//! threads.
//!
//! Start with `convert` (conversions between protobuf and internal types) and `errors` (the table
//! of gRPC codes and messages), then read a service such as `services::kv`. HACKING.md lists the steps to add
//! an RPC.

pub mod admission;
pub mod connection;
mod console;
pub mod convert;
#[doc(hidden)]
pub mod diagnosis;
pub mod errors;
pub mod gateway;
pub mod grpc;
pub mod monitoring;
pub mod proto;
pub mod responses;
pub mod routing;
pub mod services;

#[doc(hidden)]
pub use crate::compat::paths::api_items::*;
