//! Writes a member's metrics, with those of its long-read worker.

use super::long_reads::LongReadQueue;
use crate::telemetry::metrics::{Metrics, Page, Type};
use quorate_engine::runtime::peers::PeerStatus;
use quorate_kv::types::NodeId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

impl Metrics {
    /// Writes all metrics of the member `local`, including the transport's counters, to `page`.
    pub fn write_to(
        &self,
        page: &mut Page,
        local: NodeId,
        now: &BTreeMap<NodeId, PeerStatus>,
        queue: &LongReadQueue,
    ) {
        self.write_own(page, local, now);
        long_reads(page, queue);
    }
}

fn long_reads(page: &mut Page, queue: &LongReadQueue) {
    let (running, waiting) = queue.now();
    let counters = &queue.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    for (name, kind, help, value) in [
        (
            "quorate_long_reads",
            Type::Gauge,
            "Number of long reads in progress. Long reads are large Range requests, hash requests \
             and streamed responses.",
            running as u64,
        ),
        (
            "quorate_long_reads_waiting",
            Type::Gauge,
            "Number of long reads (such as large Range requests) that are queued because too many \
             are already running.",
            waiting as u64,
        ),
        (
            "quorate_long_reads_refused_total",
            Type::Counter,
            "Number of long reads (such as large Range requests) that were refused. A long read is \
             refused if too many others are queued, if it waits too long to start, or if sorting \
             its result needs too much memory.",
            count(&counters.refused),
        ),
        (
            "quorate_answers_abandoned_total",
            Type::Counter,
            "Number of large responses aborted because the client did not read them in time.",
            count(&counters.abandoned),
        ),
    ] {
        page.one(name, kind, help, value);
    }

    page.one(
        "quorate_long_read_time_slices_total",
        Type::Counter,
        "Number of time slices (about 0.5 ms each) spent on long reads, such as large Range \
         requests.",
        count(&counters.turns),
    );
}
