//! Puts a relay in front of each member's peer port, so that each pair of members has a link of its own.

use crate::cluster::Cluster;
use crate::delay::{self, Condition, Link};
use crate::harness::{self, Member};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

#[derive(Default)]
pub struct Network {
    /// Indexed by the member that has dialed, and by the one that it has dialed.
    links: [[Link; 3]; 3],
    processes: Arc<OnceLock<Vec<u32>>>,
    relays: JoinSet<()>,
}

impl Network {
    /// Call this before the members start.
    pub async fn insert_relays(&mut self, cluster: &mut Cluster) {
        for (at, member) in cluster.members_mut().iter_mut().enumerate() {
            let advertised = TcpListener::bind(("127.0.0.1", member.peer_port)).await;
            let port = harness::free_port();
            member.set_flag("--listen-peer-urls", &format!("http://127.0.0.1:{port}"));

            let (links, processes) = (self.links.clone(), self.processes.clone());
            let link_from = move |source| {
                let processes = processes.get().expect("no relay runs while the members start");
                dialer(source, processes).map_or_else(Link::default, |from| links[from][at].clone())
            };
            self.relays.spawn(delay::relay(advertised.expect("a free port"), port, link_from));
        }
    }

    pub fn learn_processes(&self, cluster: &Cluster) {
        self.processes.get_or_init(|| cluster.members().iter().map(Member::pid).collect());
    }

    pub fn set(&self, one: usize, other: usize, condition: Condition) {
        for link in [&self.links[one][other], &self.links[other][one]] {
            *link.lock().expect("no holder panics") = condition;
        }
    }
}

/// Returns which of `processes` has a socket at `source`. None has if it has closed that already.
fn dialer(source: SocketAddr, processes: &[u32]) -> Option<usize> {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");
    let local_address = format!("0100007F:{:04X}", source.port());
    let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let rows = rows.filter(|fields| fields[1] == local_address);
    let sockets = Vec::from_iter(rows.map(|fields| format!("socket:[{}]", fields[9])));

    processes.iter().position(|pid| {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
        let mut files = descriptors.flatten().flat_map(|it| std::fs::read_link(it.path()));
        files.any(|file| sockets.iter().any(|socket| file == Path::new(socket)))
    })
}
