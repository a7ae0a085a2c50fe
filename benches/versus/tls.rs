//! Measures TLS throughput and handshakes per second, for etcd and for several builds of Quorate in
//! one run.

use crate::cluster::{Cluster, Kind, cpu_time};
use crate::grpc::Connection;
use crate::loads::{self, Load};
use crate::pki::chains::Chain;
use crate::pki::probe::{self, Server};
use crate::pki::{Spec, pem};
use crate::{Options, kinds, median, order};
use quorate::api::proto::etcdserverpb as pb;
use rustls::HandshakeKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CLIENTS: usize = 100;
const LARGE_VALUE_BYTES: usize = 1 << 20;
const HANDSHAKE_THREADS: usize = 4;

/// Operations per second, and server CPU time per operation in microseconds.
type Round = (f64, f64);

pub async fn run(options: &Options) {
    let mut binaries = kinds(options);
    binaries.extend(options.builds.iter().map(|build| (Kind::Quorate, build.clone())));
    throughput(options, &binaries).await;
    for kind in ["P-256", "RSA-2048", "P-521"] {
        // Use another thread, because starting a server calls `block_on`, which is not allowed
        // inside this runtime.
        std::thread::scope(|scope| _ = scope.spawn(|| handshakes(options, &binaries, kind)));
    }
}

fn report(title: &str, binaries: &[(Kind, PathBuf)], all: &[Vec<Round>]) {
    println!("== {title}: per second, cpu us");
    for ((_, binary), rounds) in binaries.iter().zip(all) {
        let (rates, costs): (Vec<f64>, Vec<f64>) = rounds.iter().copied().unzip();
        match rounds.is_empty() {
            true => println!("{:>18}  {}", "not supported", binary.display()),
            false => {
                println!("{:>9.0} {:>8.1}  {}", median(rates), median(costs), binary.display())
            }
        }
    }
}

async fn throughput(options: &Options, binaries: &[(Kind, PathBuf)]) {
    let start = |(kind, binary): &(Kind, PathBuf)| Cluster::start(*kind, binary, 1, true);
    let clusters: Vec<Cluster> = binaries.iter().map(start).collect();
    for cluster in &clusters {
        loads::wait_ready(cluster).await;
    }
    for load in [Some(Load::Put), Some(Load::Get { serializable: true }), None] {
        let mut all = vec![Vec::new(); clusters.len()];
        for at in (0..options.rounds).flat_map(|round| order(clusters.len(), round)) {
            all[at].push(match load {
                Some(load) => {
                    let figures = loads::run(&clusters[at], load, CLIENTS, options.seconds).await;
                    (figures.per_second, figures.cpu_us)
                }
                None => large_gets(&clusters[at], options.seconds).await,
            });
        }
        let title = load.map_or("get of 1 MiB, 1 client".to_string(), |load| {
            format!("{}, {CLIENTS} clients", load.name())
        });
        report(&title, binaries, &all);
    }
}

async fn large_gets(cluster: &Cluster, seconds: f64) -> Round {
    let connection = Connection::open(&cluster.addresses()[0]).await.expect("a connection");
    let value = vec![b'v'; LARGE_VALUE_BYTES].into();
    loads::request(&connection, Load::Put, "large".into(), value).await.expect("a put");
    let get = pb::RangeRequest { key: "large".into(), serializable: true, ..Default::default() };
    let (begun, cpu, mut count) = (Instant::now(), cluster.cpu_time(), 0);
    while begun.elapsed().as_secs_f64() < seconds {
        let bytes = connection.measure("/etcdserverpb.KV/Range", &get).await.expect("a get");
        assert!(bytes > LARGE_VALUE_BYTES, "the value is missing");
        count += 1;
    }
    round(count, begun.elapsed(), cluster.cpu_time().saturating_sub(cpu))
}

fn round(count: usize, elapsed: Duration, cpu: Duration) -> Round {
    (count as f64 / elapsed.as_secs_f64(), cpu.as_secs_f64() * 1e6 / count as f64)
}

/// Measures full and resumed handshakes per second. Each connection uses TLS 1.3, presents the same
/// P-256 client certificate, and makes one request.
fn handshakes(options: &Options, binaries: &[(Kind, PathBuf)], key_type: &'static str) {
    let issued = Chain::default().issue();
    let mut server_spec = Spec::leaf("leaf");
    server_spec.key.kind = key_type;
    let start = |(_, binary): &(Kind, PathBuf)| {
        let mut server = Server::with_tls(binary, "");
        server.set_file("cert-file", pem("CERTIFICATE", &server_spec.signed_by(&Spec::ca("root"))));
        server.set_file("key-file", server_spec.key.pem());
        server.set_file("trusted-ca-file", &issued.trusted);
        server.start().ok().map(|()| server)
    };
    let servers: Vec<Option<Server>> = binaries.iter().map(start).collect();
    for (name, kind) in [("full", HandshakeKind::Full), ("resumed", HandshakeKind::Resumed)] {
        // A resumed handshake does not use the server's key, so measure it for one key type only.
        if kind == HandshakeKind::Resumed && key_type != "P-256" {
            continue;
        }
        let connect_until = |server: &Server, end: Instant| {
            let mut client = Arc::unwrap_or_clone(probe::client(&issued, &rustls::version::TLS13));
            if kind == HandshakeKind::Full {
                client.resumption = rustls::client::Resumption::disabled();
            }
            let (client, mut count) = (Arc::new(client), 0);
            while Instant::now() < end {
                count += usize::from(probe::get(&server.secure, &client).expect("served") == kind);
            }
            count
        };
        let mut all = vec![Vec::new(); servers.len()];
        for at in (0..options.rounds).flat_map(|round| order(servers.len(), round)) {
            let Some(server) = &servers[at] else { continue };
            let (begun, cpu) = (Instant::now(), cpu_time(&server.member));
            let end = begun + Duration::from_secs_f64(options.seconds);
            let count = std::thread::scope(|scope| {
                let threads =
                    [(); HANDSHAKE_THREADS].map(|()| scope.spawn(|| connect_until(server, end)));
                threads.map(|thread| thread.join().expect("no panic")).iter().sum()
            });
            all[at].push(round(
                count,
                begun.elapsed(),
                cpu_time(&server.member).saturating_sub(cpu),
            ));
        }
        report(&format!("{name} handshakes, server key {key_type}"), binaries, &all);
    }
}
