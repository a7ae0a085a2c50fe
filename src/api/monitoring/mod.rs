//! Metrics, health checks and traces.

mod cluster_metrics;
pub mod keyspace_series;
pub mod metrics;
pub mod traces;

#[doc(hidden)]
pub use crate::compat::monitoring_items::*;
