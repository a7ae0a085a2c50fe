//! Measures watch fan-out: the events per second delivered to many watchers of one key.

use crate::cluster::Cluster;
use crate::grpc::{Connection, Outcome, ResponseStream};
use crate::loads::{Load, VALUE_BYTES, request};
use crate::{median, order, ratio, servers};
use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use quorate::api::proto::etcdserverpb as pb;
use std::time::Instant;

const WATCHERS: usize = 1_000;
const KEY: &[u8] = b"watched";
/// Each case is (watch streams, writers, total puts).
const CASES: [(usize, usize, usize); 4] =
    [(WATCHERS, 1, 300), (WATCHERS, 8, 1_000), (10, 1, 1_000), (10, 8, 5_000)];

pub async fn run(options: &crate::Options) {
    println!("\n== {WATCHERS} watchers of one key, one member, {VALUE_BYTES} B values");
    println!(
        "{:>7} {:>7} | {:>9} {:>9} | {:>9} {:>9} | {:>6} {:>6}",
        "streams", "writers", "etcd ev/s", "cpu us", "quor ev/s", "cpu us", "x/s", "x cpu"
    );
    let clusters = servers(options, 1, false, false).await;
    for (streams, writers, puts) in CASES {
        let mut all = vec![Vec::new(); clusters.len()];
        for round in 0..options.rounds {
            for at in order(clusters.len(), round) {
                let (mut events, mut seconds, mut cpu_seconds) = (0.0, 0.0, 0.0);
                while seconds < options.seconds {
                    let took = fan_out(&clusters[at], streams, writers, puts).await;
                    events += (puts * WATCHERS) as f64;
                    (seconds, cpu_seconds) = (seconds + took.0, cpu_seconds + took.1);
                }
                all[at].push((events / seconds, cpu_seconds * 1e6 / events));
            }
        }
        print!("{streams:>7} {writers:>7} |");
        for rounds in &all {
            let of = |pick: fn(&(f64, f64)) -> f64| median(rounds.iter().map(pick).collect());
            print!(" {:>9.0} {:>9.2} |", of(|one| one.0), of(|one| one.1));
        }
        match &all[..] {
            [etcd, quorate] => println!(
                " {:>6.2} {:>6.2}",
                ratio(quorate, etcd, |one| one.0),
                ratio(quorate, etcd, |one| one.1)
            ),
            _ => println!(),
        }
    }
}

/// Returns the duration and the server's CPU time, in seconds.
async fn fan_out(cluster: &Cluster, streams: usize, writers: usize, puts: usize) -> (f64, f64) {
    let address = &cluster.addresses()[0];
    let mut connections = Vec::new();
    for _ in 0..10 {
        connections.push(Connection::open(address).await.expect("the server accepts connections"));
    }
    let create = pb::WatchCreateRequest { key: Bytes::from_static(KEY), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let create = pb::WatchRequest { request_union: Some(create) };
    let mut watching = Vec::new();
    for at in 0..streams {
        let creates = vec![create.clone(); WATCHERS / streams];
        let connection = &connections[at % connections.len()];
        let mut responses =
            connection.stream("/etcdserverpb.Watch/Watch", &creates).await.expect("a stream");
        for _ in 0..creates.len() {
            responses.next().await.expect("a stream").expect("that a watcher is there");
        }
        watching.push(responses);
    }
    let (begun, cpu) = (Instant::now(), cluster.cpu_seconds());
    let expected = puts * WATCHERS / streams;
    let readers: Vec<_> = watching
        .into_iter()
        .map(|responses| tokio::task::spawn_local(read(responses, expected)))
        .collect();
    let writers = (0..writers).map(|at| {
        let (connection, count) = (connections[at % connections.len()].clone(), puts / writers);
        tokio::task::spawn_local(async move {
            let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
            for _ in 0..count {
                let put = request(&connection, Load::Put, Bytes::from_static(KEY), value.clone());
                put.await.expect("a put");
            }
        })
    });
    for task in writers.collect::<Vec<_>>() {
        task.await.expect("a writer ends by itself");
    }
    for task in readers {
        task.await.expect("no panic").expect("every event arrives");
    }
    (begun.elapsed().as_secs_f64(), cluster.cpu_seconds() - cpu)
}

async fn read(mut responses: ResponseStream, expected: usize) -> Outcome<()> {
    let mut seen = 0;
    while seen < expected {
        let message = responses.next().await?.ok_or("the stream has ended")?;
        seen += events(message).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Counts the events in an encoded `WatchResponse`. It does not decode them, because the client
/// shares the CPU with the server.
fn events(mut response: Bytes) -> Result<usize, prost::DecodeError> {
    let mut count = 0;
    while response.has_remaining() {
        let (tag, wire_type) = decode_key(&mut response)?;
        if tag == 11 {
            let length = decode_varint(&mut response)? as usize;
            response.advance(length);
            count += 1;
        } else {
            skip_field(wire_type, tag, &mut response, DecodeContext::default())?;
        }
    }
    Ok(count)
}
