//! Tests the SQLite example, in the simulator and as real processes.

mod many_groups;
#[expect(dead_code, reason = "the other tests use the rest")]
#[path = "../node/service.rs"]
mod service;
#[expect(dead_code, reason = "the simulation uses only the example's state machine")]
#[path = "../../src/bin/sqlite.rs"]
mod sqlite;
#[path = "../node/temporary.rs"]
mod temporary;

use quorate_dst::{Simulation, Workload};
use quorate_engine::{
    Context, InStore, LogIndex, Node, OpenContext, Records, Restorer, StoreDir, StoreError,
    StoreMachine,
};
use service::Service;
use sqlite::{Command, Database};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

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
    let (is_done, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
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

#[test]
fn a_member_that_dies_during_its_snapshot_does_not_make_the_senders_wal_grow() {
    let mut service = Service::start("sqlite-stalled", env!("CARGO_BIN_EXE_sqlite"));
    let put = |service: &Service, number: u64| {
        let text = format!("{number:08}").repeat(1 << 17);
        assert_eq!(service.ask(0, &format!("put {} {text}", number % 32)), "true");
    };
    (0..32).for_each(|number| put(&service, number));
    let (joined, dir) = (service.add_member(), service.dir.0.clone());
    let largest = |member: usize, name: &str| {
        let stores = std::fs::read_dir(dir.join(format!("{member}/member/state")));
        let files =
            stores.into_iter().flatten().flatten().flat_map(|it| it.path().join(name).metadata());
        files.map(|file| file.len()).max().unwrap_or(0)
    };
    let has_begun = || largest(joined, "documents.db") >= 1 << 20;
    temporary::WAIT.every_ms(1).until("a snapshot arrives", has_begun);
    service.kill(joined);
    for number in 32..32 + 2 * (sqlite::WAL_BYTES_MAX >> 20) {
        put(&service, number);
        let sizes = [0, 1, 2].map(|member| largest(member, "documents.db-wal"));
        assert!(sizes.iter().all(|bytes| *bytes < sqlite::WAL_BYTES_MAX * 3 / 2), "{sizes:?}");
    }
    service.spawn(joined);
    assert_eq!(service.ask(joined, "digest"), service.ask(0, "digest"));
}

#[test]
fn a_database_without_wal_mode_is_refused() {
    let (dir, url) = (temporary::TempDir::new("sqlite-mode"), temporary::free_url());
    std::fs::create_dir_all(&dir.0).unwrap();
    // SQLite reads this path as a URI, and has no WAL mode without locks. The client address is invalid, so
    // that the process also ends if it accepts the database.
    let arguments = ["file:db?nolock=1&rest=", "nowhere", &url, &url];
    let mut member = std::process::Command::new(env!("CARGO_BIN_EXE_sqlite"));
    let log = member.current_dir(&dir.0).args(arguments).output().unwrap().stderr;
    let log = String::from_utf8_lossy(&log);
    assert!(log.contains("does not support SQLite's WAL mode"), "{log}");
}

/// Sets a flag when it is dropped, so that a failed assertion stops the writers too.
struct Raise<'a>(&'a AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// The example's database, with a snapshot that no follower reads, or with two transactions per commit.
struct Misused {
    database: Database,
    misuse: Misuse,
    postponed: Vec<Command>,
}

#[derive(Clone)]
enum Misuse {
    KeepsSnapshot(Arc<Mutex<Option<Records>>>),
    CommitsIndexFirst,
}

impl StoreMachine for Misused {
    type Command = Command;
    type Reply = ();
    type View = sqlite::Reader;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Misused, LogIndex), StoreError> {
        let ((database, index), misuse) =
            (Database::open(context, dir)?, context.values.get().cloned()?);
        Ok((Misused { database, misuse, postponed: Vec::new() }, index))
    }
    fn apply(&mut self, command: Command) -> Result<(), StoreError> {
        self.postponed.push(command);
        Ok(())
    }
    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        if matches!(self.misuse, Misuse::CommitsIndexFirst) {
            self.database.commit(index)?;
        }
        self.postponed.drain(..).try_for_each(|command| self.database.apply(command).map(drop))?;
        self.database.commit(index)?;
        if let Misuse::KeepsSnapshot(kept) = &self.misuse {
            kept.lock().unwrap().get_or_insert_with(|| self.database.snapshot().unwrap());
        }
        Ok(())
    }
    fn sync(&mut self) -> Result<(), StoreError> {
        self.database.sync()
    }
    fn view(&self) -> sqlite::Reader {
        self.database.view()
    }
    /// The hash would lack the postponed commands.
    fn state_hash(&self) -> u64 {
        0
    }
    fn snapshot(&mut self) -> Result<Records, StoreError> {
        self.database.snapshot()
    }
    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Database::restore(values, dir)
    }
}

#[test]
fn the_simulator_finds_an_index_that_is_committed_before_its_data() {
    let workload = Workload::<InStore<Misused>>::new(|client| Command::Put {
        key: format!("{}/{}", client.id(), client.sequence()),
        text: String::new(),
    });
    let simulation = Simulation::new(workload, |view| view.digest().unwrap());
    let failure = simulation
        .context(Misuse::CommitsIndexFirst)
        .shrink_for(Duration::ZERO)
        .check()
        .unwrap_err();
    assert_eq!(failure.invariant, "store-not-durable", "{failure}");
}

#[tokio::test]
async fn a_snapshot_that_is_not_read_keeps_its_content_but_not_the_wal() {
    let (dir, urls) = (temporary::TempDir::new("sqlite-wal"), [temporary::free_url()]);
    let (mut config, kept) = (dir.configs(&urls).remove(0), Arc::default());
    config.context.insert(Misuse::KeepsSnapshot(Arc::clone(&kept)));
    let store = config.data_dir.join("member/state/1-1");
    let node = Node::<InStore<Misused>>::start(config).await.unwrap();
    let text = |number: u64| format!("{number:08}").repeat(1 << 17);
    for number in 0..2 * (sqlite::WAL_BYTES_MAX >> 20) {
        while node.propose(Command::Put { key: "k".into(), text: text(number) }).await.is_err() {}
        let bytes = node.status().await.unwrap().groups[0].store_bytes;
        assert!((1 << 20..sqlite::WAL_BYTES_MAX * 5 / 4).contains(&bytes), "{bytes}");
    }
    let records: Vec<_> = kept.lock().unwrap().take().unwrap().map(Result::unwrap).collect();
    assert!(records == [quorate_engine::encode(&("k", text(0)))]);
    node.shutdown().await.unwrap();
    // SQLite deletes the file with its last connection, which the handle must not keep.
    assert!(store.join("documents.db").exists() && !store.join("documents.db-wal").exists());
}
