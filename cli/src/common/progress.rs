//! Reports the progress of long operations, with the rate and the time left: as a bar on a
//! terminal, and otherwise as a periodic line. It writes to standard error, so that standard output
//! can be piped.

use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

// These times only pace the display.

/// An operation that finishes within this time shows no progress.
const INITIAL_DELAY: Duration = Duration::from_secs(2);
/// Interval between progress lines when standard error is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// A progress indicator that is shown until it is dropped. A separate thread updates it, so it
/// stays current while the work is blocked.
pub struct Progress {
    bar: ProgressBar,
    reporter: Option<(Sender<()>, JoinHandle<()>)>,
}

#[derive(Clone, Copy)]
enum Unit {
    Steps,
    Bytes,
    /// Progress is measured in bytes that this process has read since the operation started. The
    /// field holds the value of `read_bytes()` at the start.
    Reading(u64),
}

impl Progress {
    /// Tracks progress in bytes. `total` is 0 if it is unknown.
    pub fn of_bytes(what: &'static str, total: u64) -> Progress {
        Progress::new(what, total, Unit::Bytes)
    }

    /// Tracks progress in steps. `total` is 0 if it is unknown.
    pub fn of_steps(what: &'static str, total: u64) -> Progress {
        Progress::new(what, total, Unit::Steps)
    }

    /// Tracks work that reports no progress itself, by counting the bytes that the process reads.
    /// The work is expected to read `file` in full `passes` times.
    pub fn of_reading(what: &'static str, file: &Path, passes: u64) -> Progress {
        // If `file` is a directory, the number of bytes to read is unknown, so pass a total of 0.
        let known = std::fs::metadata(file).ok().filter(|file| file.is_file());
        Progress::new(
            what,
            known.map_or(0, |file| file.len()) * passes,
            Unit::Reading(read_bytes()),
        )
    }

    fn new(what: &'static str, total: u64, unit: Unit) -> Progress {
        let bar = ProgressBar::with_draw_target(
            (total > 0).then_some(total),
            ProgressDrawTarget::hidden(),
        );
        bar.set_style(
            ProgressStyle::with_template("{bar:24} {wide_msg}").expect("the template is valid"),
        );

        // Nothing is ever sent. Dropping `end` wakes the thread and stops it.
        let (end, ended) = mpsc::channel();
        let shown = bar.clone();
        let report = move || {
            let mut due = INITIAL_DELAY;
            while ended.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Unit::Reading(before) = unit {
                    shown.set_position(read_bytes().saturating_sub(before));
                }

                let took = shown.elapsed();
                let line =
                    format!("{what}: {}", line(unit, shown.position(), shown.length(), took));

                if took >= due && shown.is_hidden() {
                    due = took + REPORT_INTERVAL;

                    // The bar stays hidden if standard error is not a terminal.
                    shown.set_draw_target(ProgressDrawTarget::stderr());
                    match (shown.is_hidden(), tracing::dispatcher::has_been_set()) {
                        // If a logger is installed, as in the server, log the progress line so that
                        // it has the same format as all other output.
                        (true, true) => tracing::info!("{line}"),
                        (true, false) => eprintln!("{line}"),
                        (false, _) => {}
                    }
                }

                shown.set_message(line);
            }
        };

        let reporter = std::thread::Builder::new().spawn(report).ok().map(|thread| (end, thread));
        Progress { bar, reporter }
    }

    pub fn add(&mut self, done: u64) {
        self.bar.inc(done);
    }

    /// Sets the amount of work that remains.
    pub fn set_remaining(&mut self, left: u64) {
        self.bar.set_length(self.bar.position().saturating_add(left));
    }
}

fn line(unit: Unit, done: u64, total: Option<u64>, took: Duration) -> String {
    let amount = |amount: u64| match unit {
        Unit::Steps => amount.to_string(),
        Unit::Bytes | Unit::Reading(_) => HumanBytes(amount).to_string(),
    };

    if done == 0 {
        return format!("waiting for {} s", took.as_secs());
    }

    let rate = done as f64 / took.as_secs_f64();
    let so_far = amount(done);
    let each = amount(rate.round() as u64);

    match total {
        Some(total) if total >= done => {
            let left = (total - done) as f64 / rate;
            format!("{so_far} of {}, {each}/s, {left:.0} s left", amount(total))
        }
        _ => format!("{so_far}, {each}/s"),
    }
}

/// Returns the number of bytes that this process has read from files and pipes, or 0 if the OS does
/// not report it.
fn read_bytes() -> u64 {
    let all = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let read = all.lines().find_map(|line| line.strip_prefix("rchar: "));
    read.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.reporter.take() {
            drop(end);
            // Wait for the thread, so that it cannot draw over later output.
            let _ = thread.join();
        }
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_is_counted() {
        let before = read_bytes();
        let file = std::env::current_exe().expect("it runs");
        let bytes = std::fs::read(&file).expect("it can be read").len() as u64;
        assert!(read_bytes() - before >= bytes);
    }

    #[test]
    fn a_line_has_the_rate_and_the_time_left() {
        let line = |unit, done, total| line(unit, done, total, Duration::from_secs(4));
        assert_eq!(line(Unit::Steps, 100, Some(400)), "100 of 400, 25/s, 12 s left");
        assert_eq!(line(Unit::Bytes, 8 << 20, None), "8.00 MiB, 2.00 MiB/s");
        assert_eq!(line(Unit::Bytes, 0, Some(9)), "waiting for 4 s");
    }
}
