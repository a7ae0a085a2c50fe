//! Captures the members' log output for the trace, and counts the messages that checkers rely on.

use super::run_state::Recorder;
use crate::isolation::lock;
use madsim::task::NodeId;
use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Counts of notable log messages.
#[derive(Default)]
pub struct LogCounts {
    /// Maps each process's madsim node to its machine.
    machines: Mutex<BTreeMap<NodeId, usize>>,
    /// Number of "cluster ID mismatch" messages, by the machine that logged them.
    refusals: Mutex<BTreeMap<usize, u64>>,
    installs: AtomicU64,
    /// For each machine, its latest report of a damaged log entry that it cannot repair yet.
    missing_entries: Mutex<BTreeMap<usize, String>>,
    transfers: Mutex<Vec<Transfer>>,
    snapshots: Mutex<Vec<SnapshotStep>>,
    /// The elections that were won in the default keyspace, and in the named ones.
    victories: [AtomicU64; 2],
}

/// A transfer of leadership that a member has begun.
pub struct Transfer {
    pub at_us: u64,
    /// Whether it concerns a named keyspace.
    pub is_named: bool,
    /// The ID of the next leader.
    pub to: String,
}

/// The offer or the installation of a Raft snapshot.
pub struct SnapshotStep {
    pub at_us: u64,
    pub is_named: bool,
    pub kind: SnapshotStepKind,
}

pub enum SnapshotStepKind {
    /// With the recipient's ID.
    Offered(String),
    /// With the recipient's machine.
    Installed(usize),
}

impl LogCounts {
    pub fn know(&self, process: NodeId, host: usize) {
        lock(&self.machines).insert(process, host);
    }
    /// Returns the machine of the currently running process.
    fn machine(&self) -> Option<usize> {
        lock(&self.machines).get(&madsim::plugin::node()).copied()
    }
    /// Returns the number of Raft snapshots that members have installed.
    pub fn installs(&self) -> u64 {
        self.installs.load(Ordering::Relaxed)
    }
    /// Returns and forgets each machine's latest report of a damaged log entry that it cannot
    /// repair until certain members answer.
    pub fn take_missing_entries(&self) -> BTreeMap<usize, String> {
        std::mem::take(&mut lock(&self.missing_entries))
    }
    pub fn take_transfers(&self) -> Vec<Transfer> {
        std::mem::take(&mut lock(&self.transfers))
    }
    /// Returns the number of leaders that the default keyspace has had, or the named ones if they have
    /// had more. That includes a winner that has crashed before it showed its status.
    pub fn most_victories(&self) -> u64 {
        let [default, named] = &self.victories;
        default.load(Ordering::Relaxed).max(named.load(Ordering::Relaxed))
    }
    /// Returns and forgets the steps of snapshots since the last call.
    pub fn take_snapshots(&self) -> Vec<SnapshotStep> {
        std::mem::take(&mut lock(&self.snapshots))
    }
    /// Returns the number of cluster ID mismatches that `host` has logged.
    pub fn refused_by(&self, host: usize) -> u64 {
        lock(&self.refusals).get(&host).copied().unwrap_or(0)
    }
    /// Returns the number of cluster ID mismatches that machines other than `host` have logged.
    pub fn refused_by_others(&self, host: usize) -> u64 {
        lock(&self.refusals).iter().filter(|(by, _)| **by != host).map(|(_, count)| count).sum()
    }
}

/// The `tracing` subscriber that replaces the server's logger on a seed's thread.
pub struct Log {
    pub recorder: Arc<Recorder>,
    pub log_counts: Arc<LogCounts>,
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO && metadata.target().starts_with("quorate")
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let host = self.log_counts.machine();
        if line.message.contains("cluster ID mismatch")
            && let Some(host) = host
        {
            *lock(&self.log_counts.refusals).entry(host).or_default() += 1;
        }
        if line.message.contains("is waiting for these members to answer")
            && let Some(host) = host
        {
            lock(&self.log_counts.missing_entries).insert(host, line.message.clone());
        }

        let (at_us, is_named) = (self.recorder.now_us(), line.fields.contains(" keyspace="));
        if line.message.contains(" became leader at term ") {
            self.log_counts.victories[usize::from(is_named)].fetch_add(1, Ordering::Relaxed);
        }
        if let Some((_, to)) = line.message.split_once(" starts to transfer leadership to ") {
            lock(&self.log_counts.transfers).push(Transfer { at_us, is_named, to: to.to_owned() });
        }

        let snapshot = match line.message.as_str() {
            "sending merged snapshot" => line.field("to").map(SnapshotStepKind::Offered),
            "applied snapshot" => {
                self.log_counts.installs.fetch_add(1, Ordering::Relaxed);
                host.map(SnapshotStepKind::Installed)
            }
            _ => None,
        };
        let step = snapshot.map(|kind| SnapshotStep { at_us, is_named, kind });
        lock(&self.log_counts.snapshots).extend(step);

        self.recorder.note(|| {
            let who = host.map_or_else(|| "-".to_owned(), |host| host.to_string());
            format!("{who} logs {}: {}{}", event.metadata().level(), line.message, line.fields)
        });
    }
}

/// A log event formatted as one line.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Line {
    /// Returns the value of a field, up to its first space.
    fn field(&self, name: &str) -> Option<String> {
        let (_, rest) = self.fields.split_once(&format!(" {name}="))?;
        rest.split(' ').next().map(str::to_owned)
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = if field.name() == "message" {
            write!(self.message, "{value:?}")
        } else {
            write!(self.fields, " {}={value:?}", field.name())
        };
    }
}
