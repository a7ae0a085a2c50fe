//! How far something is that takes long: a bar with rate and time left in a terminal, else a line now and
//! then. On standard error, so that output can be piped.

use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

/// What is over sooner says nothing.
const QUIET: Duration = Duration::from_secs(2);
/// Between two lines where there is no terminal.
const TELL_EVERY: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Shown until it is dropped, by a thread of its own: also while the work stands still.
pub struct Progress {
    bar: ProgressBar,
    teller: Option<(Sender<()>, JoinHandle<()>)>,
}

#[derive(Clone, Copy)]
enum Counts {
    Steps,
    Bytes,
    /// What this process reads, beyond so much.
    Reading(u64),
}

impl Progress {
    /// Of so many bytes; 0 if nobody knows how many there are.
    pub fn of_bytes(what: &'static str, total: u64) -> Progress {
        Progress::new(what, total, Counts::Bytes)
    }

    /// Of so many steps.
    pub fn of_steps(what: &'static str, total: u64) -> Progress {
        Progress::new(what, total, Counts::Steps)
    }

    /// For work that counts nothing, and reads a file so many `times`.
    pub fn of_reading(what: &'static str, file: &Path, times: u64) -> Progress {
        // Of a directory nobody knows what will be read.
        let known = std::fs::metadata(file).ok().filter(|file| file.is_file());
        Progress::new(
            what,
            known.map_or(0, |file| file.len()) * times,
            Counts::Reading(read_bytes()),
        )
    }

    fn new(what: &'static str, total: u64, counts: Counts) -> Progress {
        let bar = ProgressBar::with_draw_target(
            (total > 0).then_some(total),
            ProgressDrawTarget::hidden(),
        );
        bar.set_style(
            ProgressStyle::with_template("{bar:24} {wide_msg}").expect("a template of ours"),
        );
        let ((end, ended), shown) = (mpsc::channel(), bar.clone());
        let tell = move || {
            let mut due = QUIET;
            while ended.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                if let Counts::Reading(before) = counts {
                    shown.set_position(read_bytes().saturating_sub(before));
                }
                let took = shown.elapsed();
                let line =
                    format!("{what}: {}", line(counts, shown.position(), shown.length(), took));
                if took >= due && shown.is_hidden() {
                    due = took + TELL_EVERY;
                    shown.set_draw_target(ProgressDrawTarget::stderr());
                    match (shown.is_hidden(), tracing::dispatcher::has_been_set()) {
                        // A server's lines all have one form.
                        (true, true) => tracing::info!("{line}"),
                        (true, false) => eprintln!("{line}"),
                        (false, _) => {}
                    }
                }
                shown.set_message(line);
            }
        };
        let teller = std::thread::Builder::new().spawn(tell).ok().map(|thread| (end, thread));
        Progress { bar, teller }
    }

    pub fn add(&mut self, done: u64) {
        self.bar.inc(done);
    }

    /// So much is still to come.
    pub fn set_left(&mut self, left: u64) {
        self.bar.set_length(self.bar.position().saturating_add(left));
    }
}

fn line(counts: Counts, done: u64, total: Option<u64>, took: Duration) -> String {
    let amount = |amount: u64| match counts {
        Counts::Steps => amount.to_string(),
        Counts::Bytes | Counts::Reading(_) => HumanBytes(amount).to_string(),
    };
    let rate = done as f64 / took.as_secs_f64();
    let (so_far, each) = (amount(done), amount(rate.round() as u64));
    match total.filter(|total| *total >= done) {
        _ if done == 0 => format!("waiting for {} s", took.as_secs()),
        Some(total) => {
            let (left, total) = ((total - done) as f64 / rate, amount(total));
            format!("{so_far} of {total}, {each}/s, {left:.0} s left")
        }
        None => format!("{so_far}, {each}/s"),
    }
}

/// By this process, from files and pipes; 0 where the system does not say.
fn read_bytes() -> u64 {
    let all = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let read = all.lines().find_map(|line| line.strip_prefix("rchar: "));
    read.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.teller.take() {
            drop(end);
            // Its line is gone before anything else is said.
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
        let line = |counts, done, total| line(counts, done, total, Duration::from_secs(4));
        assert_eq!(line(Counts::Steps, 100, Some(400)), "100 of 400, 25/s, 12 s left");
        assert_eq!(line(Counts::Bytes, 8 << 20, None), "8.00 MiB, 2.00 MiB/s");
        assert_eq!(line(Counts::Bytes, 0, Some(9)), "waiting for 4 s");
    }
}
