//! Metrics, health checks and traces.

mod cluster_metrics;
pub mod metrics;
pub mod traces;

#[doc(hidden)]
pub use crate::compat::monitoring_items::*;
