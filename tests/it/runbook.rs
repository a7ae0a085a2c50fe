//! Follows an operator's runbook step by step: create a cluster, inspect it, use it, lose members,
//! back up, restore with a new cluster ID, then restore with a wrong `--initial-cluster` and fix
//! that. The steps use both etcd's tools and Quorate's, on three members with separate IP
//! addresses, once without TLS and once with it.

use crate::harness::{Cluster, CommandOutput, Member, TempDir, free_port, tools};
use quorate_requires::requires;
use quorate_test_support::ca::{CertificateAuthority, Pair, Subject};
use quorate_test_support::wait::{self, Wait};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The CA and the certificate that all members and clients use.
struct Pki {
    authority: PathBuf,
    pair: Pair,
}

impl Pki {
    fn new(dir: &Path) -> Pki {
        let authority = CertificateAuthority::new(dir, "runbook");
        // Outgoing loopback connections come from 127.0.0.1, so the certificate must include it.
        let hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"];
        let pair = authority.issue(&Subject { hosts: &hosts, ..Subject::new("everybody", 1) });
        Pki { authority: authority.file.clone(), pair }
    }
    /// Returns the `--cacert`, `--cert` and `--key` flags.
    fn client_flags(&self) -> Vec<String> {
        vec![
            format!("--cacert={}", self.authority.display()),
            format!("--cert={}", self.pair.certificate.display()),
            format!("--key={}", self.pair.key.display()),
        ]
    }
    fn server_flags(&self) -> Vec<String> {
        let of = |side: &str| {
            vec![
                format!("--{side}trusted-ca-file={}", self.authority.display()),
                format!("--{side}cert-file={}", self.pair.certificate.display()),
                format!("--{side}key-file={}", self.pair.key.display()),
                format!("--{side}client-cert-auth"),
            ]
        };
        [of(""), of("peer-")].concat()
    }
}

struct Host {
    member: Member,
    client: String,
    peer: String,
}

struct Hosts {
    hosts: Vec<Host>,
    pki: Option<Pki>,
    dir: TempDir,
    has_etcdutl: bool,
}

impl Hosts {
    fn new(name: &str, with_certificates: bool) -> Hosts {
        let dir = TempDir::new(name);
        let pki = with_certificates.then(|| Pki::new(dir.path()));
        let scheme = if with_certificates { "https" } else { "http" };
        let urls: Vec<(String, String)> = (2..5)
            .map(|host| {
                let url = || format!("{scheme}://127.0.0.{host}:{}", free_port());
                (url(), url())
            })
            .collect();
        let flags = pki.as_ref().map_or(Vec::new(), Pki::server_flags);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let hosts = urls.into_iter().enumerate().map(|(at, (client, peer))| {
            let name = format!("etcd{}", at + 1);
            let mut member = Member::new(dir.path(), &name, (0, 0), "", "new", &flags);
            member.set_flag("--listen-client-urls", &client);
            member.set_flag("--advertise-client-urls", &client);
            member.set_peer_url(&peer);
            member.binary = linked("etcd");
            Host { member, client, peer }
        });
        let hosts = hosts.collect();
        let has_etcdutl = Command::new("etcdutl").arg("version").output().is_ok();
        let mut hosts = Hosts { hosts, pki, dir, has_etcdutl };
        let all = hosts.initial_cluster(&[0, 1, 2]);
        hosts.set("--initial-cluster", &all);
        hosts
    }

    fn initial_cluster(&self, of: &[usize]) -> String {
        let entry = |at: &usize| format!("etcd{}={}", at + 1, self.hosts[*at].peer);
        of.iter().map(entry).collect::<Vec<_>>().join(",")
    }
    fn set(&mut self, flag: &str, value: &str) {
        self.hosts.iter_mut().for_each(|host| host.member.set_flag(flag, value));
    }
    fn start(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.member.start());
        self.wait();
    }
    fn stop(&mut self) {
        self.hosts.iter_mut().for_each(|host| {
            host.member.terminate();
        });
    }
    /// Waits until every member serves reads.
    fn wait(&self) {
        Wait::within(WAIT_TIMEOUT).until("every member is healthy", || {
            let health = self.ours(&["endpoint", "health"]);
            let seen = || format!("{health:?}\n{}", self.hosts[0].member.log_text());
            wait::require(health.code == 0, seen)
        });
    }

    fn run(&self, mut command: Command, args: &[&str]) -> CommandOutput {
        let endpoints: Vec<&str> = self.hosts.iter().map(|host| host.client.as_str()).collect();
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", endpoints.join(",")));
        command.args(self.pki.as_ref().map_or(Vec::new(), Pki::client_flags)).args(args);
        ran(command.stdin(Stdio::null()).output())
    }
    fn stock(&self, args: &[&str]) -> CommandOutput {
        self.run(Command::new("etcdctl"), args)
    }
    fn ours(&self, args: &[&str]) -> CommandOutput {
        self.run(Command::new(linked("etcdctl")), args)
    }
    /// Runs the command with stock etcdctl and with Quorate's, asserts that their output matches,
    /// and returns it.
    fn both(&self, args: &[&str]) -> String {
        let [stock, ours] = [self.stock(args), self.ours(args)];
        assert_eq!((stock.code, ours.code), (0, 0), "{args:?}: {stock:?} {ours:?}");
        assert_eq!(without_borders(&stock.stdout), without_borders(&ours.stdout), "{args:?}");
        ours.stdout
    }

    /// Restores every member from `file`, and points its flags at the new data directory.
    fn restore(&mut self, file: &Path, tool: Tool, token: &str) {
        let all = self.initial_cluster(&[0, 1, 2]);
        (0..3).for_each(|at| drop(self.restore_one(at, file, tool, token, &all)));
    }

    fn restore_one(
        &mut self,
        at: usize,
        file: &Path,
        tool: Tool,
        token: &str,
        initial_cluster: &str,
    ) -> String {
        let data_dir = self.dir.path().join(format!("{token}-{at}"));
        let mut command = tool.command();
        command.env("ETCDCTL_API", "3").args(["snapshot", "restore"]).arg(file);
        if matches!(tool, Tool::Linked("etcdctl")) {
            // Runbooks pass the connection flags to every command, but a restore must not connect.
            // Give `--user` no password, so that any attempt to connect would show up as a password
            // prompt.
            command.args([&format!("--endpoints={}", self.hosts[at].client), "--user=root"]);
            command.args(self.pki.as_ref().map_or(Vec::new(), Pki::client_flags));
        }
        command.arg(format!("--name=etcd{}", at + 1));
        command.arg(format!("--data-dir={}", data_dir.display()));
        command.arg(format!("--initial-cluster={initial_cluster}"));
        command.arg(format!("--initial-advertise-peer-urls={}", self.hosts[at].peer));
        command.arg(format!("--initial-cluster-token={token}"));
        if !file.ends_with("snapshot.db") {
            command.arg("--skip-hash-check");
        }
        let done = ran(command.output());
        assert_eq!(done.code, 0, "{tool:?}: {done:?}");
        let member = &mut self.hosts[at].member;
        member.set_flag("--data-dir", &data_dir.display().to_string());
        member.set_flag("--initial-cluster", initial_cluster);
        member.set_flag("--initial-cluster-token", token);
        done.stdout + &done.stderr
    }
}

fn ran(output: std::io::Result<Output>) -> CommandOutput {
    output.expect("the tool starts").into()
}

/// Splits `text` into words without table borders, which differ between etcdctl releases.
fn without_borders(text: &str) -> Vec<String> {
    let words = text.split(|c: char| c.is_whitespace() || "+-|┌┐└┘├┤┬┴┼─│".contains(c));
    words.filter(|word| !word.is_empty()).map(str::to_string).collect()
}

#[derive(Clone, Copy, Debug)]
enum Tool {
    Ours,
    /// Quorate's binary, linked under one of etcd's names.
    Linked(&'static str),
    Etcdctl,
    Etcdutl,
}

impl Tool {
    fn command(self) -> Command {
        Command::new(match self {
            Tool::Ours => tools().join("quorateutl"),
            Tool::Linked(name) => linked(name),
            Tool::Etcdctl => "etcdctl".into(),
            Tool::Etcdutl => "etcdutl".into(),
        })
    }
}

/// Returns a symlink to Quorate's binary under one of etcd's program names. The link is not in the
/// `tools()` directory. Some tests put that directory first on the `PATH`, where the link would
/// hide etcd's own tools.
pub fn linked(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("linked");
    std::fs::create_dir_all(&dir).expect("made");
    // Another test may have made the link already.
    let _ = std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_quorate"), dir.join(name));
    dir.join(name)
}

fn follow_runbook(name: &str, with_certificates: bool) {
    // Steps 1 to 3: create the cluster and inspect it.
    let mut hosts = Hosts::new(name, with_certificates);
    hosts.start();
    let members = hosts.both(&["member", "list", "--write-out=table"]);
    assert_eq!(members.matches("started").count(), 3, "{members}");
    assert!(members.contains("| IS LEARNER |"), "{members}");
    for args in [["endpoint", "status"], ["endpoint", "health"]] {
        for result in [hosts.stock(&args), hosts.ours(&args)] {
            // Older versions of etcdctl print the health to stderr.
            let lines = result.stdout.lines().chain(result.stderr.lines()).count();
            assert_eq!((result.code, lines), (0, 3), "{result:?}");
        }
    }

    // Step 4: write and read keys.
    hosts.both(&["put", "foo", "hello world"]);
    assert_eq!(hosts.both(&["get", "foo"]), "foo\nhello world\n");
    hosts.both(&["put", "foo2", "more"]);
    assert_eq!(hosts.both(&["get", "foo", "--prefix"]).lines().count(), 4);
    assert_eq!(hosts.both(&["get", "/", "--prefix"]), "");
    assert_eq!((hosts.stock(&["del", "foo2"]).stdout, hosts.ours(&["del", "foo2"]).stdout), {
        ("1\n".to_string(), "0\n".to_string())
    });

    // Step 5: the cluster tolerates the loss of one member, but not of two.
    hosts.hosts[2].member.kill();
    assert_eq!(hosts.ours(&["put", "foo", "with two"]).code, 0);
    hosts.hosts[1].member.kill();
    assert_ne!(hosts.ours(&["put", "foo", "with one", "--command-timeout=1"]).code, 0);
    for host in &mut hosts.hosts[1..] {
        host.member.start();
    }
    hosts.wait();
    hosts.both(&["put", "foo", "with all"]);

    // Step 6: take backups.
    let dir = hosts.dir.path().to_path_buf();
    let [by_stock, by_ours] = ["stock", "ours"].map(|by| dir.join(by).join("snapshot.db"));
    for (file, is_ours) in [(&by_stock, false), (&by_ours, true)] {
        std::fs::create_dir_all(file.parent().expect("a directory")).expect("made");
        let first = format!("--endpoints={}", hosts.hosts[0].client);
        let mut command = match is_ours {
            true => Command::new(tools().join("quoratectl")),
            false => Command::new("etcdctl"),
        };
        command.env("ETCDCTL_API", "3").arg(first);
        command.args(hosts.pki.as_ref().map_or(Vec::new(), Pki::client_flags));
        let saved = ran(command.args(["snapshot", "save"]).arg(file).output());
        assert_eq!(saved.code, 0, "{saved:?}");
        assert!((saved.stdout + &saved.stderr).contains("Snapshot saved at"));
    }
    let status = |tool: Tool, file: &Path| {
        let mut command = tool.command();
        command.env("ETCDCTL_API", "3").args(["snapshot", "status", "--write-out=table"]);
        let result = ran(command.arg(file).output());
        assert_eq!(result.code, 0, "{result:?}");

        // etcdctl 3.4 and 3.5 count rows instead of keys.
        let mut words = without_borders(&result.stdout);
        words.remove(words.len() - 3);
        words
    };
    assert_eq!(status(Tool::Ours, &by_ours), status(Tool::Etcdctl, &by_stock));
    for name in ["etcdctl", "etcdutl"] {
        assert_eq!(status(Tool::Linked(name), &by_ours), status(Tool::Ours, &by_ours));
    }
    hosts.ours(&["snapshot", "status", "no-such.db"]).fails("no-such.db");
    let copy = dir.join("copy");
    hosts.stop();
    std::fs::copy(hosts.hosts[1].member.data_dir.join("member/snap/db"), &copy).expect("copied");

    // Step 7: restore all three members, once for each backup and tool in `sources`. Every restore
    // must give new member IDs, and must discard the writes made after the backup.
    let mut ids = vec![members];
    let mut sources = vec![
        (&by_ours, Tool::Linked("etcdctl")),
        (&by_ours, Tool::Etcdctl),
        (&copy, Tool::Linked("etcdutl")),
    ];
    if hosts.has_etcdutl {
        sources.push((&by_stock, Tool::Etcdutl));
    }
    for (at, (file, tool)) in sources.into_iter().enumerate() {
        hosts.restore(file, tool, &format!("restored{at}"));
        hosts.start();
        assert_eq!(hosts.both(&["get", "foo"]), "foo\nwith all\n", "{tool:?}");
        hosts.both(&["put", "foo", "after the restore"]);
        let members = hosts.both(&["member", "list"]);
        assert_eq!(members.matches("started").count(), 3, "{members}");
        assert!(!ids.contains(&members), "new ids each time");
        ids.push(members);
        hosts.stop();
    }

    // Step 9: restore two members with different `--initial-cluster` values, then fix that.
    let alone = hosts.initial_cluster(&[0]);
    let pair = hosts.initial_cluster(&[0, 1]);
    let result = [
        hosts.restore_one(0, &by_ours, Tool::Ours, "mistake", &alone),
        hosts.restore_one(1, &by_ours, Tool::Ours, "mistake", &pair),
    ];
    let clusters = result.map(|result| {
        let cluster =
            result.split("to cluster ").nth(1).and_then(|rest| rest.split([',', '\n']).next());
        cluster.expect("restore names the cluster").to_string()
    });
    hosts.hosts[..2].iter_mut().for_each(|host| host.member.start());
    for host in &hosts.hosts[..2] {
        host.member.wait_for_log(&["cluster ID mismatch", &clusters[0], &clusters[1]]);
    }
    hosts.hosts[..2].iter_mut().for_each(|host| {
        host.member.terminate();
    });
    hosts.restore(&by_ours, Tool::Ours, "cure");
    hosts.start();
    assert_eq!(hosts.both(&["get", "foo"]), "foo\nwith all\n");
}

#[requires(quorate, etcdctl)]
#[test]
fn the_runbook_works_without_tls() {
    follow_runbook("runbook", false);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_runbook_works_with_tls() {
    follow_runbook("runbook-tls", true);
}

/// A restore derives the cluster and member IDs from the peer URLs and the cluster token. Checks
/// them against the IDs in the operator's runbook that this file follows.
#[requires(quorate)]
#[test]
fn ids_follow_from_addresses_and_token() {
    let cluster = Cluster::start("vectors", 1, &[]);
    let dir = cluster.dir.path();
    let file = dir.join("snapshot.db");
    let mut save = Command::new(tools().join("quoratectl"));
    save.arg(format!("--endpoints={}", cluster.endpoints())).args(["snapshot", "save"]).arg(&file);
    assert_eq!(ran(save.output()).code, 0);
    let hosts: Vec<String> =
        (2..5).map(|host| format!("k8s-master{}=http://172.17.0.{host}:2380", host - 1)).collect();
    let restored = |at: usize, hosts: &[String], token: &str| {
        let (name, url) = hosts[at].split_once('=').expect("a member");
        let mut command = Tool::Ours.command();
        command.args(["snapshot", "restore"]).arg(&file);
        command.args([
            format!("--name={name}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={}", hosts.join(",")),
            format!("--initial-cluster-token={token}"),
            format!("--data-dir={}/{token}{at}{}", dir.display(), hosts.len()),
        ]);
        let done = ran(command.output());
        assert_eq!(done.code, 0, "{done:?}");
        done.stdout
    };
    let all = restored(0, &hosts, "etcd");
    for id in ["e18d752602ba842f", "119f945c36726355", "92892585e2b66fcc"] {
        assert!(all.contains(id), "{all}");
    }
    let alone = restored(0, &hosts[..1], "etcd-cluster");
    assert!(alone.contains("69015be41c714f32") && alone.contains("10e5e39849dab251"), "{alone}");
    let pair = restored(1, &hosts[..2], "etcd-cluster");
    assert!(pair.contains("660aa483274d103a") && pair.contains("14dda1c29191f104"), "{pair}");
}
