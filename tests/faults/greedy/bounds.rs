//! Caps the members' memory, and checks their threads, memory and log output.

use crate::cluster::shell;
use crate::harness::{Cluster, Member};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use std::time::{Duration, Instant};

const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// The kernel's limit, which protects the machine. It also counts stacks and unused address space.
const DATA_BYTES_MAX: u64 = 4 * MEMORY_BYTES_MAX;
/// Besides one for each core, the threads that a member may add to those that it has when idle.
const EXTRA_THREADS_MAX: u64 = 8;
/// About 30 lines, while the clients send thousands of requests.
const LOG_BYTES_PER_SECOND_MAX: u64 = 8_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the members, which read `MEMORY_BYTES_MAX` as the limit of their cgroup. Those files exist
/// only in the test's mount namespace, and `Usage::check` takes the place of the OOM killer.
pub fn start_capped(cluster: &mut Cluster) {
    shell(&format!(
        "mount -t tmpfs tmpfs /sys/fs/cgroup
         mkdir /sys/fs/cgroup/memory
         echo {MEMORY_BYTES_MAX} > /sys/fs/cgroup/memory.max
         echo {MEMORY_BYTES_MAX} > /sys/fs/cgroup/memory/memory.limit_in_bytes"
    ));
    // The clients need thousands of sockets.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the hard limit");
    for member in &mut cluster.members {
        member.start();
        let limit = Rlimit { current: Some(DATA_BYTES_MAX), maximum: Some(DATA_BYTES_MAX) };
        prlimit(Pid::from_raw(member.pid() as i32), Resource::Data, limit).expect("our own child");
    }
    cluster.wait_ready();
}

/// The highest value so far, and the second in which it was first seen.
#[derive(Default)]
struct Peak {
    value: u64,
    second: u64,
}

impl Peak {
    fn raise(&mut self, value: u64, second: u64) {
        if value > self.value {
            *self = Peak { value, second };
        }
    }
}

/// What one member has used since the greedy clients began.
pub struct Usage {
    pid: u32,
    idle_threads: u64,
    idle_log_bytes: u64,
    threads: Peak,
    memory_bytes: Peak,
}

/// Returns a number from the status of a process, or 0 if that has exited.
fn status(pid: u32, field: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    value.map_or(0, |value| value.parse().expect("a number"))
}

fn log_bytes(member: &Member) -> u64 {
    std::fs::metadata(&member.log).expect("a log file").len()
}

pub async fn sample(usages: &mut [Usage], duration: Duration) {
    let begun = Instant::now();
    while begun.elapsed() < duration {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let second = begun.elapsed().as_secs();
        for usage in &mut *usages {
            usage.threads.raise(status(usage.pid, "Threads:"), second);
            usage.memory_bytes.raise(status(usage.pid, "VmHWM:") << 10, second);
        }
    }
}

impl Usage {
    pub fn of(member: &Member) -> Usage {
        Usage {
            pid: member.pid(),
            idle_threads: status(member.pid(), "Threads:"),
            idle_log_bytes: log_bytes(member),
            threads: Peak::default(),
            memory_bytes: Peak::default(),
        }
    }

    /// Prints the usage, and returns the bounds that it exceeds.
    pub fn check(&self, member: &mut Member, duration: Duration) -> Vec<String> {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let seconds = duration.as_secs();
        let log = Peak { value: log_bytes(member) - self.idle_log_bytes, second: seconds };
        let mut failures = Vec::new();
        for (unit, Peak { value, second }, bound) in [
            ("threads", &self.threads, self.idle_threads + cores + EXTRA_THREADS_MAX),
            ("bytes of memory", &self.memory_bytes, MEMORY_BYTES_MAX),
            ("bytes of log", &log, LOG_BYTES_PER_SECOND_MAX * seconds),
        ] {
            let line =
                format!("{}: {value} {unit} in second {second}, of {bound} allowed", member.name);
            if *value > bound {
                failures.push(line);
            } else {
                println!("{line}");
            }
        }
        if let Some(status) = member.exits_within(SAMPLE_INTERVAL) {
            failures.push(format!("{} has exited: {status}", member.name));
        }
        if member.log_text().contains("panicked") {
            failures.push(format!("{} has logged a panic", member.name));
        }
        failures
    }
}
