//! The two servers: one Quorate and one etcd, alone in their clusters, as fresh as the caller asks.

use crate::call::{Answer, Call, Reply, send};
use crate::harness::{Cluster, channel};
use quorate::api::proto::etcdserverpb as pb;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

const START_MAX: Duration = Duration::from_secs(30);

/// Comparing a password takes its time by default, on purpose.
const CHEAP_PASSWORDS: &[&str] = &["--bcrypt-cost", "4"];

/// etcd's binary: `QUORATE_ETCD`, or where `benches/get-etcd.sh` puts it by default, or on the
/// path. Only 3.5 is the server whose differences are listed.
pub fn etcd_binary() -> PathBuf {
    let named = std::env::var_os("QUORATE_ETCD").map(PathBuf::from);
    named
        .into_iter()
        .chain(["/tmp/etcd35/usr/bin/etcd".into(), "etcd".into()])
        .find(|path: &PathBuf| is_35(path))
        .expect("there is no etcd 3.5 (benches/get-etcd.sh /tmp/etcd35 fetches one)")
}

fn is_35(path: &Path) -> bool {
    let Ok(output) = Command::new(path).arg("--version").output() else { return false };
    String::from_utf8_lossy(&output.stdout).starts_with("etcd Version: 3.5.")
}

/// A server, and what has to be known of it to compare its answers with the other's.
pub struct Server {
    pub channel: Channel,
    /// Of clients, `host:port`.
    pub address: String,
    pub cluster_id: u64,
    pub member_id: u64,
    /// Its own addresses, as its member list gives them.
    pub urls: Vec<String>,
}

impl Server {
    async fn new(name: &'static str, address: &str) -> Server {
        let channel = channel(address);
        let begun = Instant::now();
        // A member that serves may still be about to publish its addresses.
        let (header, member) = loop {
            let list = Call::MemberList(pb::MemberListRequest::default());
            let list = send(&channel, &list, MetadataMap::new()).await;
            let Answer::Reply(Reply::MemberList(list)) = list else { panic!("{name}: {list:?}") };
            let member = list.members.into_iter().next().expect("a member");
            if !member.client_ur_ls.is_empty() {
                break (list.header.expect("a header"), member);
            }
            assert!(begun.elapsed() < START_MAX, "{name} does not publish itself");
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        let mut urls = member.peer_ur_ls;
        urls.extend(member.client_ur_ls);
        let (cluster_id, member_id) = (header.cluster_id, header.member_id);
        assert!(cluster_id != 0 && member_id != 0, "{name} does not know itself: {header:?}");
        Server { channel, address: address.to_string(), cluster_id, member_id, urls }
    }
}

/// Both, and their processes.
pub struct Pair {
    pub ours: Server,
    pub etcd: Server,
    /// Whether ours is in a keyspace that is not the default one.
    pub is_inner: bool,
    /// etcd's process.
    other: Cluster,
    _cluster: Cluster,
}

impl Pair {
    /// Whether etcd has ended over a range after a txn in which a key changed twice, as 3.5 does
    /// once that revision is compacted.
    pub fn has_etcd_died(&mut self) -> bool {
        let etcd = &mut self.other.members[0];
        // What it was asked fails a moment before it is gone.
        etcd.ends_within(Duration::from_secs(1)).is_some()
            && etcd.log_text().contains("range failed to find revision pair")
    }

    /// Every other pair compares a keyspace that is not the default one.
    pub async fn start(etcd: &Path, number: u64) -> Pair {
        let flags = [CHEAP_PASSWORDS, &["--unsafe-no-fsync", "--log-level", "error"]].concat();
        let mut other = Cluster::prepare("differential-etcd", 1, &flags);
        other.members[0].binary = etcd.to_path_buf();
        other.members[0].start();
        let (cluster, address) = match number % 2 {
            0 => {
                let cluster = Cluster::start("differential", 1, CHEAP_PASSWORDS);
                let address = cluster.endpoints();
                (cluster, address)
            }
            _ => Cluster::with_keyspace("differential-inner", CHEAP_PASSWORDS),
        };
        other.wait_ready();
        Pair {
            ours: Server::new("quorate", &address).await,
            etcd: Server::new("etcd", &other.members[0].client()).await,
            is_inner: number % 2 == 1,
            other,
            _cluster: cluster,
        }
    }
}
