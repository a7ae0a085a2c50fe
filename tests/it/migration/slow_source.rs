//! Migrations and tools beside a cluster whose answers take seconds.

use super::*;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;

/// Copies bytes in both directions, and delays those of the server.
pub fn splice(client: &TcpStream, server: &TcpStream, delay_ms: &Arc<AtomicU64>) {
    copy(client.try_clone().unwrap(), server.try_clone().unwrap(), Arc::default());
    copy(server.try_clone().unwrap(), client.try_clone().unwrap(), delay_ms.clone());
}

fn copy(mut from: TcpStream, mut to: TcpStream, delay_ms: Arc<AtomicU64>) {
    let (sender, chunks) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + Duration::from_millis(delay_ms.load(Relaxed));
            let _ = sender.send((due, buffer[..length].to_vec()));
        }
    });

    thread::spawn(move || {
        let _ = to.set_nodelay(true);
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&chunk);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// A way to a member with an adjustable round trip.
struct Relay {
    address: String,
    delay_ms: Arc<AtomicU64>,
}

impl Relay {
    fn to(member: String) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = Relay { address, delay_ms: Arc::default() };

        let delay_ms = relay.delay_ms.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if let Ok(server) = TcpStream::connect(&member) {
                    splice(&client, &server, &delay_ms);
                }
            }
        });
        relay
    }
}

/// Starts a cluster with a request timeout of 25 s that forwards to `endpoints`.
fn forwarding_to(endpoints: &str) -> Cluster {
    let target = Cluster::start("target", 1, &["--election-timeout=10000"]);
    ok(&target.members[0], &format!("migrate start --source-endpoints={endpoints}"));
    ok(&target.members[0], "migrate forward");
    ok(&target.members[0], "put a value");
    target
}

#[requires(quorate)]
#[test]
fn reads_and_renewals_wait_for_a_slow_source() {
    let source = Cluster::start("source", 1, &[]);
    post(&source.members[0], "lease/grant", r#"{"ID":7,"TTL":200}"#);
    let relay = Relay::to(source.endpoints());
    let target = forwarding_to(&relay.address);
    let new = &target.members[0];

    relay.delay_ms.store(4_200, Relaxed);
    assert!(ok(new, "--command-timeout=60s get a").contains("value"));
    assert!(ok(new, "--command-timeout=60s lease keep-alive --once 7").contains("TTL(200)"));
}

#[requires(quorate)]
#[test]
fn a_read_leaves_an_endpoint_that_has_stalled() {
    let source = Cluster::start("source", 1, &[]);
    let relay = Relay::to(source.endpoints());
    let target = forwarding_to(&format!("{},{}", relay.address, source.endpoints()));

    relay.delay_ms.store(600_000, Relaxed);
    assert!(ok(&target.members[0], "--command-timeout=14s get a").contains("value"));
}

#[requires(quorate, etcd)]
#[test]
fn a_switch_from_a_slow_source_finishes() {
    let source = started(etcd(&[]));
    let relay = Relay::to(source.endpoints());
    let target = forwarding_to(&relay.address);

    relay.delay_ms.store(700, Relaxed);
    assert!(ok(&target.members[0], "migrate switch --ignore-other-clients").contains("primary"));
}

#[requires(quorate)]
#[test]
fn a_backup_that_cannot_be_confirmed_ends_and_says_why() {
    let source = Cluster::start("source", 1, &[]);
    let relay = Relay::to(source.endpoints());
    relay.delay_ms.store(1_050, Relaxed);

    let mut command = Command::new("timeout");
    command.arg("120").arg(quorate()).args(["utl", "backup", "run", "--once"]);
    command.args(["--command-timeout=60s", "--endpoints", &relay.address]);
    command.arg(source.dir.path().join("backup"));
    CommandOutput::from(command.output().unwrap()).fails("a poll of the cluster takes");
}

#[test]
fn a_lock_outlasts_renewals_that_take_over_a_third_of_its_ttl() {
    let cluster = Cluster::start("slow-lock", 1, &[]);
    let relay = Relay::to(cluster.endpoints());
    relay.delay_ms.store(4_100, Relaxed);

    let mut command = Command::new(quorate());
    command.args(["ctl", "--command-timeout=60s", "--endpoints", &relay.address]);
    command.args(["lock", "--ttl=12", "job", "sleep", "17"]);
    let ran = CommandOutput::from(command.output().unwrap());
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
}
