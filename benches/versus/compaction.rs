//! Measures how much a compaction slows clients that saturate a member with large values.

use crate::cluster::Cluster;
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{Load, compact, random_value, request, revision, wait_ready};
use crate::{Options, kinds};
use quorate_raft::types::prng::Prng;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const VALUE_BYTES: usize = 15_000;
const CLIENTS: u64 = 100;

pub async fn run(options: &Options, gigabytes: f64) {
    let keys = ((gigabytes * 1e9) as u64 / VALUE_BYTES as u64).max(1);
    let mut all = Vec::new();
    for (kind, binary) in kinds(options) {
        let cluster = Cluster::start(kind, &binary, 1, false);
        wait_ready(&cluster).await;
        all.push((kind.name(), measure(&cluster, keys, options.seconds).await));
    }
    figures::print(&format!("{keys} values of {VALUE_BYTES} B, {CLIENTS} clients"), &all);
}

/// Writes each key and overwrites half as many at random. Then measures further overwrites for
/// `seconds` before a compaction of all history, and for as long after it has begun.
async fn measure(cluster: &Cluster, keys: u64, seconds: f64) -> Figures {
    let connection = Connection::open(&cluster.addresses()[0]).await.expect("a connection");
    let (begun, mut clients) = (Rc::new(Cell::new(0)), JoinSet::new());
    for client in 0..CLIENTS {
        let (connection, begun, mut prng) = (connection.clone(), begun.clone(), Prng::new(client));
        let value = random_value(&mut prng, VALUE_BYTES);
        clients.spawn_local(async move {
            loop {
                let n = begun.replace(begun.get() + 1);
                let key = format!("key-{:012}", if n < keys { n } else { prng.below(keys) });
                request(&connection, Load::Put, key.into(), value.clone()).await.expect("a put");
            }
        });
    }
    let mut wait = async |duration| {
        tokio::time::sleep(duration).await;
        assert!(clients.try_join_next().is_none(), "a client has failed");
    };
    while begun.get() < keys + keys / 2 {
        wait(Duration::from_millis(100)).await;
    }
    let mut rate = async || {
        let (since, before) = (Instant::now(), begun.get());
        wait(Duration::from_secs_f64(seconds)).await;
        (begun.get() - before) as f64 / since.elapsed().as_secs_f64()
    };
    let before = rate().await;
    // A compaction for which a client waits takes the larger share of the time.
    let revision = revision(&connection).await;
    let compaction =
        tokio::task::spawn_local(async move { compact(&connection, revision, true).await });
    let during = rate().await;
    if compaction.is_finished() {
        eprintln!("  the compaction ended within the measured time; give it more data");
    }
    compaction.abort();
    let mut figures = Figures::default();
    figures.add("puts/s before the compaction", before);
    figures.add("puts/s during it", during);
    figures.add("during / before", during / before);
    figures
}
