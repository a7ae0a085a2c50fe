//! Measures what a light, steady load costs: the bytes written to the device, and the CPU time.

use crate::cluster::Cluster;
use crate::figures::{self, Figures};
use crate::grpc::Connection;
use crate::loads::{Load, random_value, request, wait_ready};
use crate::{Options, kinds, written_mb};
use quorate_raft::types::prng::Prng;
use std::time::{Duration, Instant};

const PUTS_PER_SECOND: u32 = 200;
const VALUE_BYTES: usize = 2_000;
const KEYS: u64 = 1_000;
/// Time for a new member to preallocate its files, which would count as the load's bytes.
const SETTLING: Duration = Duration::from_secs(5);

pub async fn run(options: &Options) {
    let mut all = Vec::new();
    // The device's counter includes all processes, so the servers run one after the other.
    for (kind, binary) in kinds(options) {
        let cluster = Cluster::start(kind, &binary, 1, false);
        wait_ready(&cluster).await;
        all.push((kind.name(), measure(&cluster, options.seconds).await));
    }
    figures::print(&format!("{PUTS_PER_SECOND} puts of {VALUE_BYTES} B a second"), &all);
}

async fn measure(cluster: &Cluster, seconds: f64) -> Figures {
    let connection = Connection::open(&cluster.addresses()[0]).await.expect("a connection");
    let mut prng = Prng::new(1);
    let mut puts = async |duration: Duration| {
        let (begun, count) = (Instant::now(), (duration * PUTS_PER_SECOND).as_secs().max(1) as u32);
        for n in 0..count {
            let due = begun + Duration::from_secs(n.into()) / PUTS_PER_SECOND;
            tokio::time::sleep_until(due.into()).await;
            let key = format!("key-{:012}", prng.below(KEYS)).into();
            let value = random_value(&mut prng, VALUE_BYTES);
            request(&connection, Load::Put, key, value).await.expect("a put");
        }
        f64::from(count)
    };
    puts(SETTLING).await;
    let (mb, cpu_seconds) = (written_mb(cluster.dir()), cluster.cpu_seconds());
    let count = puts(Duration::from_secs_f64(seconds)).await;
    let mut figures = Figures::default();
    figures.add("written to the device, B/put", (written_mb(cluster.dir()) - mb) * 1e6 / count);
    figures.add("CPU us/put", (cluster.cpu_seconds() - cpu_seconds) * 1e6 / count);
    figures
}
