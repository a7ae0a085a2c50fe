//! Writes the metrics of a member's long-read worker.

use super::long_reads::LongReadQueue;
use crate::telemetry::metrics::{Page, Type};
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) fn write_long_reads(page: &mut Page, queue: &LongReadQueue) {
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
