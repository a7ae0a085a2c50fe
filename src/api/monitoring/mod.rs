//! Metrics, health checks and traces.

pub mod health_checks;
pub mod metrics;
pub(crate) mod rpc_latency;
pub mod traces;
