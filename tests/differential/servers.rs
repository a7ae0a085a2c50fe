//! Starts the two servers under comparison: a single-member Quorate cluster and a single-member
//! etcd cluster.

use crate::call::{Answer, Call, Reply, send};
use crate::harness::{Cluster, channel};
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::wait::Wait;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

const START_MAX: Duration = Duration::from_secs(30);

/// Flags for the minimum bcrypt cost, because the default cost makes password checks slow.
const CHEAP_PASSWORDS: &[&str] = &["--bcrypt-cost", "4"];

/// Returns the first etcd 3.5 binary among `QUORATE_ETCD`, the default location of
/// `benches/get-etcd.sh`, and `PATH`. Other releases are skipped, because the intended differences
/// are listed for 3.5 only.
pub fn etcd_binary() -> PathBuf {
    let named = std::env::var_os("QUORATE_ETCD").map(PathBuf::from);
    named
        .into_iter()
        .chain(["/tmp/etcd35/usr/bin/etcd".into(), "etcd".into()])
        .find(|path: &PathBuf| is_35(path))
        .expect("there is no etcd 3.5 (benches/get-etcd.sh /tmp/etcd35 fetches one)")
}

pub fn is_35(path: &Path) -> bool {
    let Ok(output) = Command::new(path).arg("--version").output() else { return false };
    String::from_utf8_lossy(&output.stdout).starts_with("etcd Version: 3.5.")
}

/// A connection to a server, with the IDs and URLs needed to normalise its responses.
pub struct Server {
    pub channel: Channel,
    /// The client address, as `host:port`.
    pub address: String,
    pub cluster_id: u64,
    pub member_id: u64,
    /// The server's own peer and client URLs, as reported by its member list.
    pub urls: Vec<String>,
}

impl Server {
    async fn new(name: &'static str, address: &str) -> Server {
        let channel = channel(address);
        // A member may serve requests before it has published its client URLs, so poll for them.
        let (header, member) = Wait::within(START_MAX)
            .until_async(&format!("{name} publishes itself"), async || {
                let list = Call::MemberList(pb::MemberListRequest::default());
                let list = send(&channel, &list, MetadataMap::new()).await;
                let Answer::Reply(Reply::MemberList(list)) = list else {
                    panic!("{name}: {list:?}")
                };
                let member = list.members.into_iter().next().expect("a member");
                let is_published = !member.client_ur_ls.is_empty();
                is_published.then(|| (list.header.expect("a header"), member))
            })
            .await;
        let mut urls = member.peer_ur_ls;
        urls.extend(member.client_ur_ls);
        let (cluster_id, member_id) = (header.cluster_id, header.member_id);
        assert!(cluster_id != 0 && member_id != 0, "{name} does not know itself: {header:?}");
        Server { channel, address: address.to_string(), cluster_id, member_id, urls }
    }
}

/// Starts etcd without waiting for it.
pub fn start_etcd(etcd: &Path) -> Cluster {
    let flags = [CHEAP_PASSWORDS, &["--unsafe-no-fsync", "--log-level", "error"]].concat();
    let mut cluster = Cluster::prepare("differential-etcd", 1, &flags);
    cluster.members[0].binary = etcd.to_path_buf();
    cluster.members[0].start();
    cluster
}

/// The two servers and their processes.
pub struct Pair {
    pub ours: Server,
    pub etcd: Server,
    /// Whether the requests to Quorate go to a named keyspace.
    pub is_named_keyspace: bool,
    /// The etcd process.
    etcd_cluster: Cluster,
    pub cluster: Cluster,
}

impl Pair {
    /// Returns whether etcd has crashed from a known bug in 3.5: after a txn changes a key twice
    /// and that revision is compacted, a range request kills the server.
    pub fn has_etcd_crashed(&mut self) -> bool {
        let etcd = &mut self.etcd_cluster.members[0];
        // The request fails shortly before the process exits, so wait for the exit.
        etcd.exits_within(Duration::from_secs(1)).is_some()
            && etcd.log_text().contains("range failed to find revision pair")
    }

    /// Starts etcd and Quorate. `number` is the serial number of this pair of servers. Odd-numbered
    /// pairs send the requests for Quorate to a named keyspace.
    pub async fn start(etcd: &Path, number: u64) -> Pair {
        let etcd_cluster = start_etcd(etcd);
        let (cluster, address) = match number % 2 {
            0 => {
                let cluster = Cluster::start("differential", 1, CHEAP_PASSWORDS);
                let address = cluster.endpoints();
                (cluster, address)
            }
            _ => Cluster::with_keyspace("differential-inner", CHEAP_PASSWORDS),
        };
        etcd_cluster.wait_ready();
        Pair {
            ours: Server::new("quorate", &address).await,
            etcd: Server::new("etcd", &etcd_cluster.members[0].client()).await,
            is_named_keyspace: number % 2 == 1,
            etcd_cluster,
            cluster,
        }
    }
}
