//! A member's log output and Prometheus metrics.

pub mod logger;
pub mod metrics;
pub mod series;
