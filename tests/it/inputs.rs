//! Configuration files, command lines and client habits that work with etcd. These are the cases
//! that always run; `tests/differential/inputs` compares many more with etcd itself.

use crate::harness::{
    Cluster, CommandOutput, TempDir, WAIT_TIMEOUT, etcd_server, http, server_binary, tools,
    wait_serving,
};
use quorate_requires::requires;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Stdio};

fn run(dir: &Path, tool: &str, line: &str) -> CommandOutput {
    let mut command = Command::new(tools().join(tool));
    command.args(line.split(' ')).current_dir(dir).env("TMPDIR", dir).output().expect("runs").into()
}

fn ctl(cluster: &Cluster, line: &str) -> CommandOutput {
    run(cluster.dir.path(), "quoratectl", &format!("--endpoints={} {line}", cluster.endpoints()))
}

#[track_caller]
fn output(ran: CommandOutput) -> String {
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.stdout
}

#[test]
fn a_file_saved_by_an_editor_or_by_helm_starts_the_member() {
    let mut cluster = Cluster::prepare("config-file", 1, &[]);
    let member = &mut cluster.members[0];
    let (client, peer) = (member.client(), member.peer_url());
    let text = format!(
        "\u{feff}data-dir: chosen\r\nName: a\r\nname: b\r\nlisten-client-urls:\thttp://{client}\r\n\
         listen-peer-urls: {peer}\r\nlog-level: warn\r\nlog-level: INFO\r\nsnapshot-count: 0\r\n\
         quota-backend-bytes: 8.589934592e+09\r\nwatch-progress-notify-interval: 10000000\r\n"
    );
    std::fs::write(cluster.dir.path().join("config"), text).expect("written");
    member.args = vec!["--config-file=config".into()];
    member.start();
    member.wait_until_serving();
    member.wait_for_log(&["\"name\":\"b\"", "\"snapshot-count\":10000", ":8589934592"]);
    member.wait_for_log(&["\"warn\"", "watch-progress-notify-interval", "100ms is used"]);
    assert!(cluster.dir.path().join("chosen/member").is_dir());
}

#[test]
fn files_past_the_limits_are_refused_and_bad_values_are_escaped() {
    let dir = TempDir::new("config-limits");
    let mut aliases = "a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_string();
    for level in 1..9 {
        aliases += &format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9));
    }
    for (text, message) in [
        (format!("x:\n{}a", "- ".repeat(10_000)), "limit of 100 levels"),
        (aliases, "limit of 50000 keys and values"),
        ("#".repeat(2 << 20), "limit of 1048576 bytes"),
        ("log-level: \"\\e[2J\\nx\"".to_string(), "--log-level=\\x1b[2J\\nx is invalid"),
    ] {
        // Also put an invalid election timeout in the file, so that the server still exits if it
        // wrongly accepts `text`.
        std::fs::write(dir.path().join("config"), format!("election-timeout: 0\n{text}"))
            .expect("written");
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -v 2000000 && exec \"$0\" --config-file=config"]);
        let ran = command.arg(server_binary()).current_dir(dir.path()).output();
        CommandOutput::from(ran.expect("it runs")).fails(message);
    }
}

#[test]
fn flags_in_any_order_endpoints_in_any_spelling_and_streamed_ranges() {
    let mut cluster = Cluster::prepare("ctl-lines", 1, &[]);
    let socket = cluster.dir.path().join("socket").display().to_string();
    let member = &mut cluster.members[0];
    let mut endpoints = vec![format!("http://{}", member.client()), format!("unix://{socket}")];
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        endpoints.push(format!("http://[::1]:{}", member.client_port));
    }
    member.set_flag("--listen-client-urls", &endpoints.join(","));
    member.start();
    member.wait_until_serving();
    member.wait_for_log(&["ready to serve client requests", &socket]);
    output(ctl(&cluster, "put a 1"));
    for line in ["-w json -w simple get a", "--consistency s get a", "get a --prefix --stream"] {
        assert_eq!(output(ctl(&cluster, line)), "a\n1\n", "{line}");
    }
    endpoints.extend(["unix:socket".into(), format!("{}/", endpoints[0])]);
    for endpoint in endpoints {
        let ran = run(cluster.dir.path(), "quoratectl", &format!("--endpoints={endpoint} get a"));
        assert_eq!(output(ran), "a\n1\n", "{endpoint}");
    }
    // Write enough that the streamed range has several chunks.
    for key in 0..5 {
        let put = format!(r#"{{"key":"Yi{key}h","value":"{}"}}"#, "YWFh".repeat(300_000));
        assert_eq!(http(&cluster.endpoints(), "POST", "/v3/kv/put", &put).expect("sent").0, 200);
    }
    let [whole, streamed] = ["", " --stream"]
        .map(|flag| output(ctl(&cluster, &format!("get b --prefix --limit=4 -w json{flag}"))));
    assert!(whole.len() > 4_000_000 && whole == streamed);
}

fn start_etcd(name: &str) -> Cluster {
    let mut cluster = Cluster::prepare(name, 1, &[]);
    cluster.members[0].binary = etcd_server();
    cluster.members[0].start();
    cluster.wait_ready();
    cluster
}

#[requires(etcd)]
#[test]
fn a_keyspace_is_not_looked_for_in_etcds_only_one() {
    let etcd = start_etcd("keyspace-at-etcd");
    ctl(&etcd, "--keyspace=shop put a 1").fails("the server has no keyspaces");
    assert_eq!(output(ctl(&etcd, "--keyspace=default get a")), "");
}

#[requires(etcd)]
#[test]
fn etcd_does_not_close_a_waiting_connection_for_its_pings() {
    let etcd = start_etcd("pings-at-etcd");
    let mut holder = Command::new(tools().join("quoratectl"))
        .args(["--endpoints", &etcd.endpoints(), "lock", "l", "--", "sh", "-c", "echo; sleep 1"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    let mut held = BufReader::new(holder.stdout.take().expect("piped"));
    held.read_line(&mut String::new()).expect("it has the lock");
    // The tool must raise `--keepalive-time=50ms` to its minimum ping interval. Otherwise etcd
    // would close the connection after three pings that come too early.
    let waiter = ctl(&etcd, "--keepalive-time=50ms lock l -- echo mine");
    assert!(holder.wait().expect("it ends").success());
    assert_eq!(output(waiter), "mine\n");
}

#[test]
fn names_cannot_control_the_terminal() {
    let mut cluster = Cluster::prepare("terminal", 1, &[]);
    let member = &mut cluster.members[0];
    member.set_flag("--name", "m\x1b[2J");
    member.set_flag("--initial-cluster", &format!("m\x1b[2J={}", member.peer_url()));
    member.start();
    member.wait_until_serving();
    output(ctl(&cluster, "keyspace zone m\x1b[2J z\x1b]0;title\x07"));
    output(ctl(&cluster, "keyspace create shop --replicas=1"));
    for line in
        ["keyspace members", "keyspace members -w table", "keyspace placement", "member list"]
    {
        let tool = tools().join("quoratectl");
        let line = format!("{} --endpoints={} {line}", tool.display(), cluster.endpoints());
        // `script` gives the command a terminal.
        let shown = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
        let shown = output(shown.expect("util-linux has script").into());
        assert!(shown.contains("m\\x1b[2J") && !shown.contains(['\x1b', '\x07']), "{shown:?}");
    }
    assert!(output(ctl(&cluster, "member list")).contains("m\x1b[2J"), "scripts get the name");
    ctl(&cluster, "keyspace drain \x1b[H").fails("[H");
    assert!(!ctl(&cluster, "keyspace drain \x1b[H").stderr.contains('\x1b'));
}

fn zip(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut archive = rawzip::ZipArchiveWriter::new(&mut bytes);
    for (name, content) in files {
        let file = archive.new_file(*name).compression_method(rawzip::CompressionMethod::DEFLATE);
        let (mut entry, config) = file.start().expect("in memory");
        let mut writer =
            config.wrap(flate2::write::DeflateEncoder::new(&mut entry, Default::default()));
        writer.write_all(content).expect("in memory");
        let (encoder, descriptor) = writer.finish().expect("in memory");
        encoder.finish().expect("in memory");
        entry.finish(descriptor).expect("in memory");
    }
    archive.finish().expect("in memory");
    bytes
}

#[test]
fn packed_snapshots_are_read() {
    let cluster = Cluster::start("packed", 1, &[]);
    let dir = cluster.dir.path();
    let utl = |line: String| run(dir, "quorateutl", &line);
    output(ctl(&cluster, "put a 1"));
    output(ctl(&cluster, "snapshot save plain"));
    let plain = std::fs::read(dir.join("plain")).expect("saved");
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(&plain).expect("in memory");
    let gzip = gzip.finish().expect("in memory");
    for (name, bytes) in [("gzip", gzip.clone()), ("zip", zip(&[("db", &plain)]))] {
        std::fs::write(dir.join(name), bytes).expect("written");
        for command in ["snapshot status", "hashkv"] {
            let expected = output(utl(format!("{command} plain")));
            assert_eq!(output(utl(format!("{command} {name}"))), expected);
        }
        output(utl(format!("snapshot restore {name} --data-dir={name}.data")));
        assert!(output(utl(format!("verify {name}.data"))).contains("no damage"));
        output(ctl(&cluster, &format!("keyspace restore {name} {name}")));
        assert_eq!(output(ctl(&cluster, &format!("--keyspace={name} get a"))), "a\n1\n");
    }
    for (bytes, message) in [
        (gzip[..gzip.len() - 4].to_vec(), "cannot unpack bad"),
        (zip(&[("a", &plain), ("b", &plain)]), "more than one file"),
        (zip(&[("a", &[7; 9000])]), "the content of bad"),
    ] {
        std::fs::write(dir.join("bad"), bytes).expect("written");
        utl("snapshot status bad".into()).fails(message);
        utl("snapshot restore bad --data-dir=bad.data".into()).fails(message);
    }
    let names = std::fs::read_dir(dir).expect("read").map(|it| it.expect("read").file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("unpacked")).count(), 0);
}

#[test]
fn base64_may_have_line_breaks() {
    let cluster = Cluster::start("base64", 1, &[]);
    let post = |path, body| http(&cluster.endpoints(), "POST", path, body).expect("sent").0;
    let txn = r#"{"success":[{"request_put":{"key":"Zm9v\n","value":"Ym\r\nFy"}}]}"#;
    assert_eq!(post("/v3/kv/txn", txn), 200);
    assert_eq!(output(ctl(&cluster, "get foo")), "foo\nbar\n");
    assert_eq!(post("/v3/kv/put", r#"{"key":"Zm 9v\n"}"#), 400);
}

#[test]
fn systemd_is_notified_at_an_abstract_socket() {
    let name = format!("quorate-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("short enough");
    let socket = UnixDatagram::bind_addr(&address).expect("bound");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    let mut cluster = Cluster::prepare("abstract", 1, &[]);
    cluster.members[0].env = Some(vec![("NOTIFY_SOCKET", format!("@{name}"))]);
    cluster.members[0].start();
    let mut message = [0; 64];
    let length = socket.recv(&mut message).expect("a notification");
    assert_eq!(&message[..length], b"READY=1\n");
}

#[test]
fn locking_memory_does_not_fill_it() {
    let mut cluster = Cluster::prepare("mlock", 1, &["--memory-mlock"]);
    let member = &mut cluster.members[0];
    member.start();
    // If this user may not lock memory, the member exits instead of serving. In that case, check
    // only its error message.
    while wait_serving(&member.client(), std::time::Duration::ZERO).is_err() {
        if member.exits_within(std::time::Duration::from_millis(20)).is_some() {
            return assert!(member.log_text().contains("ulimit -l"), "{}", member.log_text());
        }
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).expect("Linux");
    let kilobytes = |name: &str| -> u64 {
        let value = status.lines().find_map(|line| line.strip_prefix(name)).expect(name);
        value.trim().trim_end_matches(" kB").parse().expect("a number")
    };
    assert!(kilobytes("VmLck:") > 0 && kilobytes("VmRSS:") < 300_000, "{status}");
}
