//! Metrics, health checks and traces.

mod cluster_metrics;
pub mod keyspace_series;
pub mod metrics;
pub mod traces;
