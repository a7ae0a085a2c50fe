//! Metrics, health checks and traces.

pub(crate) mod certificates;
mod cluster_metrics;
pub mod keyspace_series;
pub mod metrics;
pub mod traces;
