//! Runs three members as child processes, kills and restarts them, and samples their memory use.

use super::messages::*;
use quorate_test_support::harness::{Member, free_port};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub struct Cluster {
    addresses: Vec<String>,
    members: Mutex<Vec<Member>>,
    rss_max: Mutex<Vec<u64>>,
}

const COUNT: usize = 3;

impl Cluster {
    pub fn start(server: PathBuf, folder: PathBuf) -> Cluster {
        let ports = [(); COUNT].map(|()| (free_port(), free_port()));
        let initial: Vec<String> =
            (0..COUNT).map(|n| format!("m{n}=http://127.0.0.1:{}", ports[n].1)).collect();
        let initial = initial.join(",");

        let start = |n: usize| {
            let name = format!("m{n}");
            let flags = ["--log-level", "warn"];
            let mut member = Member::new(&folder, &name, ports[n], &initial, "new", &flags);
            member.binary = server.clone();
            member.start();
            member
        };
        let members: Vec<Member> = (0..COUNT).map(start).collect();

        Cluster {
            addresses: members.iter().map(Member::client).collect(),
            members: Mutex::new(members),
            rss_max: Mutex::new(vec![0; COUNT]),
        }
    }

    pub fn address(&self, n: usize) -> String {
        self.addresses[n % COUNT].clone()
    }

    /// Waits until a member reports itself as the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        let limit = Instant::now() + Duration::from_secs(30);
        loop {
            for n in 0..COUNT {
                let response = call(&channel(&self.address(n)), STATUS, StatusRequest {}, 2).await;
                if let Ok(StatusResponse { header: Some(header), leader }) = response
                    && leader != 0
                    && header.member_id == leader
                {
                    return n;
                }
            }
            assert!(Instant::now() < limit, "no member leads after 30 s");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Kills member `n` with SIGKILL, and restarts it on its data directory one second later.
    pub async fn kill_and_restart(&self, n: usize) {
        self.members.lock().unwrap()[n].kill();
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.members.lock().unwrap()[n].start();
    }

    /// Returns each member's current RSS in bytes, and updates the recorded peaks.
    pub fn sample(&self) -> Vec<u64> {
        let now: Vec<u64> = self.members.lock().unwrap().iter().map(rss).collect();
        for (max, now) in self.rss_max.lock().unwrap().iter_mut().zip(&now) {
            *max = (*max).max(*now);
        }
        now
    }

    pub fn rss_max(&self) -> Vec<u64> {
        self.rss_max.lock().unwrap().clone()
    }
}

fn rss(member: &Member) -> u64 {
    if !member.is_running() {
        return 0;
    }

    let pid = member.pid();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or("0");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0) * 1024
}

pub fn mib(bytes: &[u64]) -> String {
    let each: Vec<String> = bytes.iter().map(|b| format!("{}", b >> 20)).collect();
    format!("{} MiB", each.join(" / "))
}
