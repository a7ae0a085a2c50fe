//! How far something is that takes long: a bar with rate and time left in a terminal, else a line now and
//! then. On standard error, so that output can be piped.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// What is over sooner says nothing.
const QUIET: Duration = Duration::from_secs(1);
/// Between two lines where there is no terminal.
const TELL_EVERY: Duration = Duration::from_secs(10);

pub struct Progress {
    what: &'static str,
    bar: ProgressBar,
    is_shown: bool,
    told: Instant,
}

impl Progress {
    /// Of so many bytes; 0 if nobody knows how many there are.
    pub fn of_bytes(what: &'static str, total: u64) -> Progress {
        let all = "{msg} {wide_bar} {binary_bytes}/{binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
        Progress::new(what, total, all, "{msg} {spinner} {binary_bytes}, {binary_bytes_per_sec}")
    }

    /// Of so many steps.
    pub fn of_steps(what: &'static str, total: u64) -> Progress {
        let all = "{msg} {wide_bar} {human_pos}/{human_len}, {eta} left";
        Progress::new(what, total, all, all)
    }

    fn new(what: &'static str, total: u64, known: &str, unknown: &str) -> Progress {
        let (bar, style) = match total {
            0 => (ProgressBar::new_spinner(), unknown),
            _ => (ProgressBar::new(total), known),
        };
        bar.set_draw_target(ProgressDrawTarget::hidden());
        bar.set_style(ProgressStyle::with_template(style).expect("a template of ours"));
        bar.set_message(what);
        Progress { what, bar, is_shown: false, told: Instant::now() }
    }

    pub fn add(&mut self, done: u64) {
        self.bar.inc(done);
        if !self.is_shown && self.bar.elapsed() >= QUIET {
            self.is_shown = true;
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        if self.bar.is_hidden() && self.told.elapsed() >= TELL_EVERY {
            self.told = Instant::now();
            match self.bar.length() {
                Some(total) => {
                    let left = self.bar.eta().as_secs();
                    let percent = self.bar.position() * 100 / total.max(1);
                    eprintln!("{}: {percent} %, {left} s left", self.what);
                }
                None => eprintln!("{}: {}", self.what, self.bar.position()),
            }
        }
    }
}

/// Shows how much this process has read of a file, until it is dropped: for work that does not count its steps.
pub struct Reading(Option<(Sender<()>, JoinHandle<()>)>);

const LOOK_EVERY: Duration = Duration::from_millis(500);

impl Reading {
    /// `times`: how often the whole file is read.
    pub fn of(what: &'static str, file: &Path, times: u64) -> Reading {
        // Of a directory nobody knows what will be read.
        let known = std::fs::metadata(file).ok().filter(|file| file.is_file());
        let total = known.map_or(0, |file| file.len()) * times;
        let (end, ended) = mpsc::channel();
        let show = move || {
            let mut known = read_bytes();
            let mut progress = None;
            while ended.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                let now = read_bytes();
                let progress = progress.get_or_insert_with(|| Progress::of_bytes(what, total));
                progress.add(now - known);
                known = now;
            }
        };
        Reading(std::thread::Builder::new().spawn(show).ok().map(|thread| (end, thread)))
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.0.take() {
            drop(end);
            // Its line is gone before anything else is said.
            let _ = thread.join();
        }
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
        let reading = Reading::of("test", &file, 1);
        let bytes = std::fs::read(&file).expect("it can be read").len() as u64;
        assert!(read_bytes() - before >= bytes);
        let begun = Instant::now();
        drop(reading);
        assert!(begun.elapsed() < LOOK_EVERY / 2, "nobody waits for the next look");
    }
}
