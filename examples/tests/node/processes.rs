//! Runs each example as three processes, and kills them with SIGKILL.

use crate::harness::{PATIENCE, POLL_INTERVAL, TempDir, free_address, free_url};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};
use std::time::Instant;

struct Service {
    program: &'static str,
    addresses: [SocketAddr; 3],
    urls: [String; 3],
    children: [Option<Child>; 3],
    dir: TempDir,
}

impl Service {
    fn start(name: &str, program: &'static str) -> Service {
        let (addresses, urls) = ([(); 3].map(|()| free_address()), [(); 3].map(|()| free_url()));
        let (children, dir) = (Default::default(), TempDir::new(name));
        let mut service = Service { program, addresses, urls, children, dir };
        (0..3).for_each(|member| service.spawn(member));
        service
    }

    fn spawn(&mut self, member: usize) {
        let mut command = Command::new(self.program);
        command.arg(self.dir.0.join(member.to_string())).arg(self.addresses[member].to_string());
        self.children[member] =
            Some(command.arg(&self.urls[member]).args(&self.urls).spawn().unwrap());
    }

    fn kill(&mut self, member: usize) {
        if let Some(mut child) = self.children[member].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    fn send(&self, member: usize, line: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(self.addresses[member])?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        let reply = BufReader::new(stream).lines().next();
        reply.unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into()))
    }

    /// Sends a command line to a member and returns the reply. Retries while the member is starting
    /// or has no leader.
    fn ask(&self, member: usize, line: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        let is_transient = |reply: &str| {
            ["timed out", "leader", "caught up"].iter().any(|cause| reply.contains(cause))
        };
        loop {
            match self.send(member, line) {
                Ok(reply) if !is_transient(&reply) => return reply,
                failed => assert!(Instant::now() < deadline, "{line}: {failed:?}"),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        (0..3).for_each(|member| self.kill(member));
    }
}

#[test]
fn the_bank_survives_kills_and_applies_a_retry_once() {
    let mut bank = Service::start("bank", env!("CARGO_BIN_EXE_bank"));
    assert_eq!(bank.ask(0, "add 1 1 alice 100"), "100");
    assert_eq!(bank.ask(1, "add 1 2 alice -30"), "70");
    assert_eq!(bank.ask(2, "add 2 1 alice 5"), "75");
    assert_eq!(bank.ask(2, "add 2 2 alice -76"), "error: balance out of range");
    assert!(bank.ask(0, "steal alice").starts_with("error: expected"));

    bank.kill(0);
    assert_eq!(bank.ask(1, "add 3 1 alice 25"), "100");
    bank.spawn(0);
    assert_eq!(bank.ask(0, "get alice"), "100");

    (0..3).for_each(|member| bank.kill(member));
    (0..3).for_each(|member| bank.spawn(member));
    assert_eq!(bank.ask(0, "add 1 2 alice -30"), "70", "a retry gets the original reply");
    assert_eq!(bank.ask(0, "add 1 1 alice 100"), "error: outdated request");
    (0..3).for_each(|member| assert_eq!(bank.ask(member, "get alice"), "100"));
}

#[test]
fn the_sharded_store_survives_kills() {
    let mut store = Service::start("sharded-kv", env!("CARGO_BIN_EXE_sharded-kv"));
    let put = |store: &Service, member, key| {
        let previous = store.ask(member, &format!("put key-{key} number {key}"));
        // The key is new, so it normally has no previous value. But `ask` may retry a put that was
        // already applied, and then the previous value is the one that this put wrote.
        assert!(previous == "none" || previous == format!("value number {key}"), "{previous}");
    };
    (0..60).for_each(|key| put(&store, key % 3, key));
    store.kill(2);
    (60..90).for_each(|key| put(&store, key % 2, key));
    assert!(!store.ask(0, "delete key-0").starts_with("error"));
    store.spawn(2);
    for member in 0..3 {
        assert_eq!(store.ask(member, "get key-0"), "none");
        for key in 1..90 {
            assert_eq!(store.ask(member, &format!("get key-{key}")), format!("value number {key}"));
        }
    }
}
