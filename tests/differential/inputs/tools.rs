//! Compares how etcdctl and etcdutl, and Quorate's equivalents, parse command lines. All tools
//! connect to the same etcd server. The test compares their output, the keys they write and the
//! files they create.

use super::tool_forms::{Line, forms};
use super::{Etcd, Outcome, Trial, compare};
use crate::harness::{Cluster, CommandOutput, TempDir, tools};
use quorate_requires::requires;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// The etcd servers that the command lines run against.
struct Servers {
    open: Cluster,
    /// A server with auth enabled and the user `root:secret`.
    locked: Cluster,
    etcdctl: PathBuf,
    has_ipv6: bool,
}

impl Servers {
    fn start(etcd: &Etcd) -> Servers {
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        let [open, locked] = ["open", "locked"].map(|name| {
            let mut cluster = Cluster::prepare(name, 1, &["--unsafe-no-fsync", "--bcrypt-cost=4"]);
            let member = &mut cluster.members[0];
            let mut urls = format!("http://{},unix://socket:0", member.client());
            if has_ipv6 {
                urls += &format!(",http://[::1]:{}", member.client_port);
            }
            member.set_flag("--listen-client-urls", &urls);
            member.binary = etcd.server.clone();
            member.start();
            cluster
        });
        let servers = Servers { open, locked, etcdctl: etcd.tool("etcdctl"), has_ipv6 };
        servers.open.wait_ready();
        servers.locked.wait_ready();
        for number in 1..=12 {
            servers.run_etcdctl(
                &servers.open,
                &["put", &format!("a/{number:02}"), &format!("{}", 20 - number)],
            );
        }
        servers.run_etcdctl(&servers.open, &["snapshot", "save", "snapshot"]);
        servers.run_etcdctl(&servers.locked, &["put", "a/01", "behind a password"]);
        servers.run_etcdctl(&servers.locked, &["user", "add", "root:secret"]);
        servers.run_etcdctl(&servers.locked, &["auth", "enable"]);
        servers
    }

    fn run_etcdctl(&self, cluster: &Cluster, args: &[&str]) -> String {
        let mut command = Command::new(&self.etcdctl);
        command.args(["--endpoints", &cluster.endpoints()]).args(args);
        let ran =
            CommandOutput::from(command.current_dir(cluster.dir.path()).output().expect("it runs"));
        assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
        ran.stdout
    }

    fn run(&self, tool: &Path, line: &Line) -> Outcome {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let key = format!("key{:05}", RUNS.fetch_add(1, Ordering::Relaxed));
        let dir = TempDir::new("line");
        let [socket, snapshot] = ["socket:0", "snapshot"].map(|it| self.open.dir.path().join(it));
        std::os::unix::fs::symlink(socket, dir.path().join("socket:0")).expect("linked");
        // Copy the snapshot instead of linking it, because etcdutl's hashkv modifies the file.
        std::fs::copy(snapshot, dir.path().join("snapshot")).expect("copied");
        let fill = |text: &str| {
            text.replace("{key}", &key)
                .replace("{port}", &self.open.members[0].client_port.to_string())
                .replace("{open}", &self.open.endpoints())
                .replace("{locked}", &self.locked.endpoints())
                .replace("{dir}", &dir.path().to_string_lossy())
        };
        // Run the tool without a controlling terminal, as a script would.
        let mut command = Command::new("setsid");
        command.arg("--wait").arg(tool).current_dir(dir.path());
        if line.tool == "etcdctl"
            && !line.words.iter().any(|it| it.to_lowercase().contains("endpoints"))
        {
            command.env("ETCDCTL_ENDPOINTS", self.open.endpoints());
        }
        for word in line.words.iter().map(|word| fill(word)) {
            let parts: Vec<&[u8]> = word.split("{ff}").map(str::as_bytes).collect();
            match word.split_once('=').filter(|_| word.starts_with("ETCDCTL_")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(OsString::from_vec(parts.join(&0xff))),
            };
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the tool runs");
        // Ignore a write error, because a tool that rejects its arguments does not read its input.
        let _ = child.stdin.take().expect("piped").write_all(fill(&line.input).as_bytes());
        let ran = CommandOutput::from(child.wait_with_output().expect("it ends"));
        assert!(!ran.stderr.contains("panicked at"), "{ran:?}");
        if ran.code != 0 {
            return Outcome::Refused(format!("{}: {:.200}", ran.code, ran.stderr));
        }
        let mut effect = if line.compares_output { ran.stdout } else { String::new() };
        if line.input.contains("{key}") || line.words.iter().any(|word| word.contains("{key}")) {
            effect += &self.run_etcdctl(&self.open, &["get", "--prefix", &key]);
        }
        let names =
            std::fs::read_dir(dir.path()).expect("read").map(|it| it.expect("read").file_name());
        let names: BTreeSet<_> =
            names.map(|it| format!("{it:?}").replace(".quorate", ".etcd")).collect();
        effect.extend(
            names.into_iter().filter(|it| !["\"socket:0\"", "\"snapshot\""].contains(&&it[..])),
        );
        Outcome::Accepted(
            effect.replace(&key, "{key}").replace(&*dir.path().to_string_lossy(), "{dir}"),
        )
    }
}

fn ours(tool: &str) -> PathBuf {
    tools().join(tool.replace("etcd", "quorate"))
}

#[requires(etcd_35)]
#[test]
fn the_tools_read_command_lines_as_etcds_do() {
    let releases = Etcd::releases();
    let newest = releases.iter().max_by_key(|etcd| etcd.minor).expect("there is 3.5");
    let servers = Servers::start(newest);
    let mut forms = forms();
    forms.retain(|(name, _)| servers.has_ipv6 || !name.contains("[::1]"));
    compare("command lines", forms, 40, |line| {
        let releases = releases.iter().filter(|etcd| etcd.minor >= line.since);
        Trial {
            etcd: releases.map(|etcd| servers.run(&etcd.tool(line.tool), line)).collect(),
            quorate: servers.run(&ours(line.tool), line),
        }
    });
}

/// Returns the shell completions that `tool` offers after `words`: subcommands if `start` is empty,
/// and otherwise flags.
fn completions(tool: &Path, words: &[String], start: &str) -> Vec<String> {
    let output = Command::new(tool).arg("__complete").args(words).arg(start).output();
    let text = output.map(|output| CommandOutput::from(output).stdout).unwrap_or_default();
    let names = text.lines().filter_map(|line| Some(line.split_once('\t')?.0.to_string()));
    names.filter(|name| name.starts_with('-') != start.is_empty() && name != "help").collect()
}

/// Returns the subcommands and flags that etcd's tool (`theirs`) has and Quorate's tool (`ours`)
/// lacks. `words` names the command to inspect, such as `member add`.
fn missing_commands_and_flags(theirs: &Path, ours: &Path, words: &[String]) -> Vec<String> {
    let output = Command::new(ours).args(words).arg("--help").output().expect("it runs");
    if !output.status.success() {
        return vec![words.join(" ")];
    }
    let help = CommandOutput::from(output).stdout;
    let is_known = |flag: &String| {
        help.contains(&format!("{flag} ")) || help.contains(&format!("{flag}[")) || {
            // The flag may exist but be hidden from the help, so pass it to the tool. Only an
            // unknown flag gives the error "unexpected argument"; an invalid value gives another
            // error.
            let output =
                Command::new(ours).args(words).args([&format!("{flag}=1"), "--help"]).output();
            !CommandOutput::from(output.expect("it runs")).stderr.contains("unexpected argument")
        }
    };
    let flags =
        completions(theirs, words, "--").into_iter().filter(|it| it != "--help" && !is_known(it));
    let mut all: Vec<String> = flags.map(|flag| format!("{} {flag}", words.join(" "))).collect();
    for command in completions(theirs, words, "") {
        all.extend(missing_commands_and_flags(theirs, ours, &[words, &[command]].concat()));
    }
    all
}

#[requires(etcd_35)]
#[test]
fn the_tools_have_every_command_and_flag() {
    let releases = Etcd::releases();
    let mut all: Vec<(&str, PathBuf)> = Vec::new();
    for name in ["etcdctl", "etcdutl"] {
        all.extend(releases.iter().map(|etcd| (name, etcd.tool(name))));
    }
    // Also check the etcdctl on `PATH`, which is 3.4 on Debian 12.
    all.push(("etcdctl", "etcdctl".into()));
    let mut forms = Vec::new();
    for (name, tool) in &all {
        let commands = completions(tool, &[], "");
        assert!(commands.len() > 3 || tool.is_relative(), "{} lists no commands", tool.display());
        forms.extend(commands.into_iter().map(|it| (format!("{name} {it};"), (*name, tool, it))));
    }
    compare("commands", forms, 3, |(name, tool, command)| {
        let missing_commands_and_flags =
            missing_commands_and_flags(tool, &ours(name), std::slice::from_ref(command));
        let complete = Outcome::Accepted(String::new());
        let quorate = if missing_commands_and_flags.is_empty() {
            complete.clone()
        } else {
            Outcome::Refused(missing_commands_and_flags.join(", "))
        };
        Trial { etcd: vec![complete], quorate }
    });
}
