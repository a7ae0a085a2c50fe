//! Runs clusters of real etcd or Quorate processes on the loopback interface.

use crate::harness::{self, Member};
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd,
    Quorate,
    Floor,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Etcd => "etcd",
            Kind::Quorate => "quorate",
            Kind::Floor => "floor",
        }
    }
}

/// A running cluster. Dropping it stops its processes gracefully.
pub struct Cluster {
    pub kind: Kind,
    inner: harness::Cluster,
    /// Whether clients connect with TLS.
    secure: bool,
}

impl Cluster {
    /// The flags of every member. The quota is 64 GiB.
    pub const FLAGS: &[&str] = &["--log-level=error", "--quota-backend-bytes=68719476736"];

    pub fn start(kind: Kind, binary: &Path, count: usize, secure: bool) -> Cluster {
        Cluster::start_with(kind, binary, count, secure, &[])
    }

    /// Like `start`, with more flags.
    pub fn start_with(
        kind: Kind,
        binary: &Path,
        count: usize,
        secure: bool,
        flags: &[&str],
    ) -> Cluster {
        let mut cluster = Cluster::prepare(kind, binary, count, secure, flags);
        cluster.restart();
        cluster
    }

    /// Configures the members, which `restart` then starts.
    pub fn prepare(
        kind: Kind,
        binary: &Path,
        count: usize,
        secure: bool,
        flags: &[&str],
    ) -> Cluster {
        let flags = [Cluster::FLAGS, flags].concat();
        let mut inner = harness::Cluster::prepare(kind.name(), count, &flags);
        for member in &mut inner.members {
            member.binary = binary.to_path_buf();
            if secure {
                let (certificate, key) = crate::grpc::write_certificate(inner.dir.path());
                member.add_flag(&format!("--cert-file={}", certificate.display()));
                member.add_flag(&format!("--key-file={}", key.display()));
                let url = format!("https://{}", member.client());
                member.set_flag("--listen-client-urls", &url);
                member.set_flag("--advertise-client-urls", &url);
            }
        }
        Cluster { kind, inner, secure }
    }

    /// Returns the members' client URLs.
    pub fn addresses(&self) -> Vec<String> {
        let scheme = if self.secure { "https" } else { "http" };
        self.inner.members.iter().map(|member| format!("{scheme}://{}", member.client())).collect()
    }

    /// Returns the directory that holds all members' data.
    pub fn dir(&self) -> &Path {
        self.inner.dir.path()
    }

    /// Returns the size of the first member's store file in MB.
    pub fn store_mb(&self) -> f64 {
        let store = self.inner.members[0].data_dir.join("member/snap/db");
        std::fs::metadata(store).map_or(0, |meta| meta.len()) as f64 / 1e6
    }

    pub fn members_mut(&mut self) -> &mut [Member] {
        &mut self.inner.members
    }
    pub fn members(&self) -> &[Member] {
        &self.inner.members
    }

    /// Returns the user and system CPU time of all members so far, in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        self.inner.members.iter().map(|member| cpu_seconds(member.pid())).sum()
    }

    /// Returns the CPU time of all members from the scheduler's statistics. More precise than
    /// `cpu_seconds`, but omits threads that have exited.
    pub fn cpu_time(&self) -> Duration {
        self.members().iter().map(cpu_time).sum()
    }

    /// Returns what the first member has used so far.
    pub fn usage(&self) -> Usage {
        Usage::of(self.inner.members[0].pid())
    }

    /// Returns the first member's current and peak resident memory in bytes.
    pub fn memory(&self) -> (u64, u64) {
        (self.status_bytes("VmRSS:"), self.status_bytes("VmHWM:"))
    }

    /// Returns the first member's anonymous resident memory in bytes, which excludes the pages of
    /// its executable.
    pub fn heap_bytes(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    fn status_bytes(&self, name: &str) -> u64 {
        status_bytes(self.inner.members[0].pid(), name)
    }

    /// Resets the first member's peak resident memory (`VmHWM`).
    pub fn reset_peak_memory(&self) {
        let path = format!("/proc/{}/clear_refs", self.inner.members[0].pid());
        std::fs::write(path, "5").expect("the process is ours");
    }

    /// Stops all members gracefully, and kills any member that takes more than 20 s.
    pub fn stop(&mut self) {
        let running = || self.inner.members.iter().filter(|member| member.is_running());
        running().for_each(Member::send_sigterm);
        for member in self.inner.members.iter_mut().filter(|member| member.is_running()) {
            if member.exits_within(Duration::from_secs(20)).is_none() {
                member.kill();
            }
        }
    }

    /// Restarts all members on their existing data. Returns the time just before the first process
    /// was started.
    pub fn restart(&mut self) -> Instant {
        let begun = Instant::now();
        self.inner.members.iter_mut().for_each(Member::start);
        begun
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a memory figure from a process's status, such as `VmRSS:`, or 0 if it has exited.
pub fn status_bytes(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix(" kB"));
    field.and_then(|field| field.trim().parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Returns the total CPU time of the member's live threads.
pub fn cpu_time(member: &Member) -> Duration {
    let mut nanoseconds = 0;
    let tasks = std::fs::read_dir(format!("/proc/{}/task", member.pid()));
    for task in tasks.expect("a running member").flatten() {
        let stat = std::fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        nanoseconds += stat.split(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0);
    }
    Duration::from_nanos(nanoseconds)
}

/// The CPU time that a process has used, and the bytes that it has read from the disk.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub cpu_seconds: f64,
    pub read_bytes: u64,
}

impl Usage {
    pub fn of(pid: u32) -> Usage {
        let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let read = io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
        Usage { cpu_seconds: cpu_seconds(pid), read_bytes: read.unwrap_or(0) }
    }

    pub fn since(self, earlier: Usage) -> Usage {
        Usage {
            cpu_seconds: self.cpu_seconds - earlier.cpu_seconds,
            read_bytes: self.read_bytes - earlier.read_bytes,
        }
    }
}

fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command name in /proc/PID/stat may contain spaces, so count fields from the `)` that ends
    // it. From there, the user and system CPU times are fields 12 and 13.
    let Some((_, rest)) = stat.rsplit_once(')') else { return 0.0 };
    let ticks: Vec<u64> = rest.split_whitespace().skip(11).take(2).flat_map(str::parse).collect();
    ticks.iter().sum::<u64>() as f64 / 100.0
}
