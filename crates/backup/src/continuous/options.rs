//! The settings of a backup process, and the interfaces that its caller supplies.

use super::journal::Status;
use quorate_engine::io::{Clock, Entropy};
use quorate_etcd_api::follower::connection::Connector;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum time that a change is buffered before it is written.
    pub lag: Duration,
    /// Interval between the base snapshots (full copies) of a keyspace.
    pub snapshot_every: Duration,
    /// Retention period: how far back states remain restorable.
    pub keep: Duration,
    /// Timeout for RPCs that do not read a whole keyspace.
    pub request_timeout: Duration,
    /// Whether to exit as soon as all data that existed at the start has been written.
    pub once: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            lag: Duration::from_secs(5),
            snapshot_every: Duration::from_secs(24 * 3600),
            keep: Duration::from_secs(14 * 24 * 3600),
            request_timeout: Duration::from_secs(5),
            once: false,
        }
    }
}

/// Receives the log messages and metrics of a running backup.
pub trait Observer: Send + Sync {
    fn log(&self, message: &str);
    /// Called after every write to the store, and at least once a second.
    fn status(&self, _status: &Status) {}
}

impl Observer for () {
    fn log(&self, _: &str) {}
}

pub struct Backup {
    pub connector: Arc<dyn Connector>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub observer: Arc<dyn Observer>,
    pub options: Options,
}
