//! Tests the SQLite example, in the simulator and as real processes.

#[path = "../node/service.rs"]
mod service;
#[expect(dead_code, reason = "the simulation uses only the example's state machine")]
#[path = "../../src/bin/sqlite.rs"]
mod sqlite;
#[expect(dead_code, reason = "the other tests use the rest")]
#[path = "../node/temporary.rs"]
mod temporary;

use quorate_dst::{Simulation, Workload};
use quorate_engine::InStore;
use service::Service;
use sqlite::{Command, Database};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

const TEXT_BYTES: u64 = 16 << 10;

#[test]
fn the_database_passes_the_simulator() {
    const KEYS: [&str; 2] = ["a", "b"];
    let workload = Workload::<InStore<Database>>::new(|client| {
        let (key, text) = (client.pick(&KEYS).to_owned(), client.sequence().to_string());
        match client.between(0, 5) {
            0 => Command::Delete { key },
            1 | 2 => Command::Put { key, text },
            _ => Command::Append { key, text },
        }
    })
    .reads(|client| client.pick(&KEYS), |view, key| view.get(key).unwrap());
    let simulation = Simulation::new(workload, |view| KEYS.map(|key| view.get(key).unwrap()));
    assert!(simulation.seeds(0..3).run().commands > 0);
}

/// Sends one request per call of `next` to `address`, and calls `acknowledged` with those that
/// succeed. Returns when `next` ends or the connection breaks.
fn write(address: SocketAddr, next: impl Fn() -> Option<String>, acknowledged: impl Fn(String)) {
    let Ok(mut stream) = TcpStream::connect(address) else { return };
    let mut replies = BufReader::new(stream.try_clone().unwrap()).lines();
    while let Some(line) = next() {
        let sent = stream.write_all(format!("{line}\n").as_bytes());
        match sent.ok().and_then(|()| replies.next()?.ok()).as_deref() {
            Some("true") => acknowledged(line),
            Some(_) => {}
            None => return,
        }
    }
}

/// `QUORATE_SQLITE_MB` sets the size of the database. The test prints each member's peak memory.
#[test]
fn a_member_joins_and_the_leader_is_killed_under_writes() {
    let megabytes = std::env::var("QUORATE_SQLITE_MB").map_or(8, |it| it.parse().unwrap());
    let (documents, began) = ((megabytes << 20) / TEXT_BYTES, Instant::now());
    let mut service = Service::start("sqlite", env!("CARGO_BIN_EXE_sqlite"));
    assert_eq!(service.ask(0, "put log >"), "true");
    let (next, stored) = (AtomicU64::new(0), AtomicU64::new(0));
    let document = || {
        let number = next.fetch_add(1, Relaxed);
        let text = format!("{number:016}").repeat(TEXT_BYTES as usize / 16);
        (stored.load(Relaxed) < documents).then(|| format!("put {number:09} {text}"))
    };
    std::thread::scope(|scope| {
        for address in service.addresses.iter().cycle().take(30) {
            scope.spawn(|| write(*address, document, |_| _ = stored.fetch_add(1, Relaxed)));
        }
    });
    println!("stored {megabytes} MB after {:.0?}", began.elapsed());

    // An append that is lost or applied twice shows in the text.
    let (is_done, acknowledged) = (AtomicBool::new(false), std::sync::Mutex::new(Vec::new()));
    let append = || {
        std::thread::sleep(temporary::POLL_INTERVAL / 5);
        (!is_done.load(Relaxed)).then(|| format!("append log {},", next.fetch_add(1, Relaxed)))
    };
    std::thread::scope(|scope| {
        for address in service.addresses.clone() {
            let record = |line: String| acknowledged.lock().unwrap().push(line[11..].to_owned());
            scope.spawn(move || write(address, append, record));
        }
        let _stop = Raise(&is_done);
        let joined = service.add_member();
        service.ask(joined, "get log");
        println!("the new member serves after {:.0?}", began.elapsed());
        let leader = (0..3).cycle().find(|it| service.ask(*it, "leader") == "true").unwrap();
        println!("the leader's peak memory: {:?}", service.peak_memory(leader));
        service.kill(leader);
        assert_eq!(service.ask(joined, "put after-kill yes"), "true");
        service.spawn(leader);
        assert_eq!(service.ask(leader, "get after-kill"), "yes");
    });

    let (log, digest) = (service.ask(0, "get log").replace('>', ","), service.ask(0, "digest"));
    let acknowledged = acknowledged.into_inner().unwrap();
    assert!(!acknowledged.is_empty());
    for text in acknowledged {
        assert_eq!(log.matches(&format!(",{text}")).count(), 1, "{text}");
    }
    for member in 0..4 {
        assert_eq!(service.ask(member, "digest"), digest);
        println!("member {member}: {digest}, peak memory {:?}", service.peak_memory(member));
    }
}

/// Sets a flag when it is dropped, so that a failed assertion stops the writers too.
struct Raise<'a>(&'a AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
