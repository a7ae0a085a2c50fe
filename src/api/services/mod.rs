//! The gRPC services, one file or folder each.

pub(crate) mod access;
pub(crate) mod audit;
pub mod auth;
pub(crate) mod clients;
pub mod cluster;
pub mod common;
mod contender;
pub mod election;
pub mod grpc_health;
pub mod keyspaces;
pub mod kv;
pub mod lease;
pub mod lock;
pub(crate) mod lock_recipe;
pub mod maintenance;
pub(crate) mod snapshot;
pub(crate) mod storage;
pub(crate) mod upgrade;
pub mod watch;
