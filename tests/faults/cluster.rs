//! Three members, each with its own network namespace and ext4 file system, and their faults.
//!
//! The test's own namespace routes between the members. A partition drops forwarded packets only,
//! so clients still reach a member that has lost its peers.

use crate::grpc::{Connection, Outcome, write_certificate};
use crate::harness::{Member, quorate};
use crate::{Bug, violation};
use quorate::api::proto::etcdserverpb as pb;
use quorate_dst::kit::raft::Violation;
use quorate_test_support::process::Signal;
use quorate_test_support::wait::Wait;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub const MEMBERS: usize = 3;
pub const CALL_TIMEOUT: Duration = Duration::from_secs(1);
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The member exchanges no packets with its peers.
    Isolate,
    /// The member exchanges no packets with one peer. Both still reach the third.
    CutLink,
    /// A fifth of all packets between the members are lost.
    LosePackets,
    Pause,
    Kill,
    /// The member is killed, and its disk loses what was not synced.
    PowerFailure,
    PowerFailureOfAll,
}

impl Fault {
    pub const ALL: [Fault; 7] = [
        Fault::Isolate,
        Fault::CutLink,
        Fault::LosePackets,
        Fault::Pause,
        Fault::Kill,
        Fault::PowerFailure,
        Fault::PowerFailureOfAll,
    ];
}

pub fn shell(script: &str) {
    let status = Command::new("sh").args(["-ec", script]).status().expect("there is a shell");
    assert!(status.success(), "this script failed:\n{script}");
}

fn host(member: usize) -> String {
    format!("10.77.{member}.2")
}

pub fn create_network() {
    shell(
        "mount -t tmpfs tmpfs /run
         ip link set lo up
         echo 1 > /proc/sys/net/ipv4/ip_forward
         nft add table ip faults
         nft add chain ip faults peers '{ type filter hook forward priority 0; }'",
    );
    for m in 0..MEMBERS {
        shell(&format!(
            "ip netns add m{m}
             ip link add to{m} type veth peer name eth0 netns m{m}
             ip address add 10.77.{m}.1/24 dev to{m}
             ip link set to{m} up
             ip -n m{m} address add {}/24 dev eth0
             ip -n m{m} link set eth0 up
             ip -n m{m} link set lo up
             ip -n m{m} route add default via 10.77.{m}.1",
            host(m)
        ));
    }
}

pub async fn within_timeout<T>(call: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| "timed out".to_string())?
}

pub fn urls() -> Vec<String> {
    (0..MEMBERS).map(|member| format!("https://{}:2379", host(member))).collect()
}

pub async fn open(url: &str) -> Outcome<Connection> {
    within_timeout(Connection::open(url)).await
}

/// Configures a member that runs in its own network namespace, on the disk at `DIR/mN`.
fn configure(dir: &Path, number: usize, flags: &[&str]) -> Member {
    let peer_url = |number| format!("https://{}:2380", host(number));
    let initial: Vec<_> = (0..MEMBERS).map(|m| format!("m{m}={}", peer_url(m))).collect();
    let name = format!("m{number}");
    let mut member = Member::new(dir, &name, (2379, 2380), &initial.join(","), "new", flags);

    member.binary = std::env::var_os("QUORATE").map_or_else(|| quorate().into(), PathBuf::from);
    member.wrapper = vec!["nsenter".into(), format!("--net=/run/netns/{name}")];

    member.data_dir = dir.join(&name).join("data");
    member.set_flag("--data-dir", &member.data_dir.display().to_string());
    member.set_flag("--listen-client-urls", &urls()[number]);
    member.set_flag("--advertise-client-urls", &urls()[number]);
    member.set_peer_url(&peer_url(number));
    member
}

pub struct Cluster {
    dir: PathBuf,
    members: Vec<Member>,
}

impl Cluster {
    pub fn start(dir: &Path, bug: Option<Bug>) -> Cluster {
        std::fs::create_dir_all(dir).expect("a new directory");
        let (certificate, key) = write_certificate(dir);
        let certificate = format!("--cert-file={}", certificate.display());
        let key = format!("--key-file={}", key.display());

        let mut flags = vec![
            certificate.as_str(),
            key.as_str(),
            "--peer-auto-tls",
            "--apply-threads=4",
            "--heartbeat-interval=50",
            "--election-timeout=500",
            // With so short a log, a member that falls behind needs a Raft snapshot.
            "--snapshot-count=100",
            "--snapshot-catchup-entries=50",
        ];
        if bug == Some(Bug::SkippedFsync) {
            flags.push("--unsafe-no-fsync");
        }

        let members = (0..MEMBERS).map(|number| configure(dir, number, &flags)).collect();
        let mut cluster = Cluster { dir: dir.into(), members };
        for member in 0..MEMBERS {
            let disk = cluster.disk(member);
            shell(&format!(
                "mkdir '{disk}'; truncate -s 1G '{disk}.img'; mkfs.ext4 -q '{disk}.img'
                 mount -o loop '{disk}.img' '{disk}'"
            ));
        }
        cluster.heal();
        cluster
    }

    fn disk(&self, member: usize) -> String {
        self.dir.join(format!("m{member}")).display().to_string()
    }

    /// Makes the members' first files durable even if they skip their syncs.
    pub fn sync_disks(&self) {
        (0..MEMBERS).for_each(|member| shell(&format!("sync -f '{}'", self.disk(member))));
    }

    pub fn inject(&mut self, fault: Fault, member: usize) {
        let drop_if =
            |condition: String| shell(&format!("nft add rule ip faults peers {condition} drop"));
        let (own, next) = (host(member), host((member + 1) % MEMBERS));
        match fault {
            Fault::Isolate => {
                drop_if(format!("ip saddr {own}"));
                drop_if(format!("ip daddr {own}"));
            }
            Fault::CutLink => {
                drop_if(format!("ip saddr {own} ip daddr {next}"));
                drop_if(format!("ip saddr {next} ip daddr {own}"));
            }
            Fault::LosePackets => drop_if("numgen random mod 5 == 0".to_string()),
            Fault::Pause => self.members[member].signal(Signal::STOP),
            Fault::Kill => self.members[member].kill(),
            Fault::PowerFailure => self.cut_power(member..member + 1),
            Fault::PowerFailureOfAll => self.cut_power(0..MEMBERS),
        }
    }

    fn cut_power(&mut self, members: std::ops::Range<usize>) {
        // Stop the processes first, so that none of them sees its disk fail.
        members.clone().for_each(|member| self.members[member].signal(Signal::STOP));
        for member in members {
            // This shuts the file system down without writing its journal or any cached data.
            let disk = self.disk(member);
            shell(&format!("xfs_io -x -c shutdown '{disk}'"));
            self.members[member].kill();
            shell(&format!("umount '{disk}'; mount -o loop '{disk}.img' '{disk}'"));
        }
    }

    /// Ends every fault, and starts the members that were killed.
    pub fn heal(&mut self) {
        shell("nft flush chain ip faults peers");
        for member in &mut self.members {
            if member.is_running() {
                member.signal(Signal::CONT);
            } else {
                member.start();
            }
        }
    }

    /// Waits until every member serves linearizable reads, and returns the leader.
    pub async fn wait_until_healthy(&mut self) -> Result<usize, Violation> {
        let check = async || {
            // A member that has stopped ends the wait at once.
            for member in self.members.iter_mut().filter(|member| member.is_running()) {
                if let Some(status) = member.exits_within(Duration::ZERO) {
                    let stopped = format!("{} stopped: {status}", member.name);
                    return Ok(Err(violation("recovery", stopped)));
                }
            }
            leader(&urls()).await.map(Ok)
        };

        let outcome = Wait::within(RECOVERY_TIMEOUT).try_until_async(check).await;
        outcome
            .map_err(|error| violation("recovery", format!("the cluster is unhealthy: {error}")))?
    }
}

/// Returns the leader's position in `urls`, if every member serves linearizable reads.
pub async fn leader(urls: &[String]) -> Outcome<usize> {
    let mut leader = None;
    for (member, url) in urls.iter().enumerate() {
        let connection = open(url).await?;
        let get = pb::RangeRequest { key: "health".into(), ..Default::default() };
        within_timeout(connection.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get))
            .await?;
        let status = connection.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
        let status: pb::StatusResponse = within_timeout(status).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(member);
        }
    }
    leader.ok_or_else(|| "no member is the leader".to_string())
}
