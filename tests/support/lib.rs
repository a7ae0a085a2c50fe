//! Helpers that several test programs and benchmarks share.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these helpers run real processes on real files and sockets"
)]

#[cfg(feature = "ca")]
pub mod ca;
#[cfg(feature = "server")]
pub mod grpc;
pub mod harness;
#[cfg(feature = "server")]
pub mod pki;
pub mod ports;
pub mod process;
pub mod wait;
