//! Counts what a lone request costs three members: system calls, wake-ups and peer messages.
//!
//! Timers cost the same with and without requests, so an idle period of equal length is subtracted. A
//! message is counted as a TCP segment with data, which is exact while frames are small and rare.

use crate::cluster::Cluster;
use crate::counters::waits;
use crate::grpc::Connection;
use crate::loads::{Load, VALUE_BYTES, leader_among, request};
use crate::{Options, servers};
use bytes::Bytes;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const REQUESTS: u32 = 2_000;
/// Time for perf to attach to all threads.
const ATTACHING: Duration = Duration::from_millis(500);
const EVENT: &str = "raw_syscalls:sys_enter";

pub async fn run(options: &Options) {
    println!("\n== cost of a lone request, summed over three members");
    println!(
        "{:<8} {:<20} {:<9} {:>12} {:>9} {:>13}",
        "server", "request", "at", "system calls", "wake-ups", "peer messages"
    );

    for cluster in servers(options, 3, false, false).await {
        let addresses = cluster.addresses();
        let leader = leader_among(&addresses).await;

        for load in [Load::Put, Load::Get { serializable: false }] {
            for (role, at) in [("leader", leader), ("follower", (leader + 1) % 3)] {
                let connection = Connection::open(&addresses[at]).await.expect("a connection");
                let case = Case { cluster: &cluster, connection, load };
                let [wake_ups, messages] = case.per_request(|| Kernel::begin(&cluster)).await;
                let [calls] = case.per_request(|| Tracer::begin(&cluster)).await;

                let (server, request) = (cluster.kind.name(), load.name());
                println!(
                    "{server:<8} {request:<20} {role:<9} {calls:>12.1} {wake_ups:>9.1} {messages:>13.1}"
                );
            }
        }
    }
}

/// Counts `N` things from its creation until `end`.
trait Counter<const N: usize> {
    fn end(self, cluster: &Cluster) -> [f64; N];
}

struct Case<'a> {
    cluster: &'a Cluster,
    connection: Connection,
    load: Load,
}

impl Case<'_> {
    async fn per_request<const N: usize, C: Counter<N>>(&self, begin: impl Fn() -> C) -> [f64; N] {
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);

        let counter = begin();
        let began = Instant::now();
        for _ in 0..REQUESTS {
            let sent = request(&self.connection, self.load, "lone".into(), value.clone());
            sent.await.expect("a request");
        }
        let took = began.elapsed();
        let busy = counter.end(self.cluster);

        let counter = begin();
        tokio::time::sleep(took).await;
        let idle = counter.end(self.cluster);

        std::array::from_fn(|at| (busy[at] - idle[at]) / f64::from(REQUESTS))
    }
}

/// The kernel's counts of wake-ups and of peer messages.
struct Kernel([f64; 2]);

impl Kernel {
    fn begin(cluster: &Cluster) -> Kernel {
        Kernel([wake_ups(cluster), peer_segments(cluster)])
    }
}

impl Counter<2> for Kernel {
    fn end(self, cluster: &Cluster) -> [f64; 2] {
        let now = Kernel::begin(cluster);
        std::array::from_fn(|at| now.0[at] - self.0[at])
    }
}

fn wake_ups(cluster: &Cluster) -> f64 {
    cluster.members().iter().map(|member| waits(member.pid())).sum()
}

fn peer_segments(cluster: &Cluster) -> f64 {
    let mut segments = 0.0;
    for member in cluster.members() {
        let port = member.peer_port;
        let filter = format!("sport = :{port} or dport = :{port}");
        let output = Command::new("ss").args(["-tinH", &filter]).output().expect("ss runs");

        let text = String::from_utf8_lossy(&output.stdout);
        let counts = text.split_whitespace().filter_map(|it| it.strip_prefix("data_segs_out:"));
        segments += counts.map(|count| count.parse::<f64>().expect("a count")).sum::<f64>();
    }
    segments
}

/// A `perf stat` that counts the system calls of all members. Unlike strace, it does not slow them down,
/// which would change how their threads meet.
struct Tracer(Child);

impl Tracer {
    fn begin(cluster: &Cluster) -> Tracer {
        let pids: Vec<String> = cluster.members().iter().map(|it| it.pid().to_string()).collect();
        let mut perf = Command::new("perf");
        perf.args(["stat", "--field-separator=,", "--event", EVENT, "--pid", &pids.join(",")]);

        let child = perf.stderr(Stdio::piped()).spawn().expect("perf runs");
        std::thread::sleep(ATTACHING);
        Tracer(child)
    }
}

impl Counter<1> for Tracer {
    fn end(self, _: &Cluster) -> [f64; 1] {
        let interrupted = Command::new("kill").args(["-INT", &self.0.id().to_string()]).status();
        assert!(interrupted.is_ok_and(|status| status.success()), "perf was still running");

        let output = self.0.wait_with_output().expect("perf ends");
        let summary = String::from_utf8_lossy(&output.stderr);
        let line = summary.lines().find(|line| line.contains(EVENT));
        let total = line.and_then(|line| line.split(',').next()?.parse().ok());
        [total.unwrap_or_else(|| panic!("perf has counted nothing: {summary}"))]
    }
}
