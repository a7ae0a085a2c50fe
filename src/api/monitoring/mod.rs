//! Metrics, health checks and traces.

mod cluster_metrics;
pub mod health_checks;
pub mod metrics;
pub(crate) mod rpc_latency;
pub mod traces;
