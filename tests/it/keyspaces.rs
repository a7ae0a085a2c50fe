//! Tests keyspaces from the side of operators who manage them, and of clients that are unaware of
//! them.

use crate::certificates::{connect_as, request};
use crate::harness::{
    Cluster, CommandOutput, Member, WAIT_TIMEOUT, free_port, http_get, tools, wait_serving,
};
use quorate::api::proto::etcdserverpb as pb;
use quorate::kv::mvcc::incompressible_text;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use quorate_test_support::wait::{self, Wait};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub fn tool(name: &str, args: &[&str]) -> CommandOutput {
    Command::new(tools().join(name)).args(args).output().expect("it runs").into()
}

/// Runs `quoratectl` against a member.
pub fn ctl(member: &Member, args: &[&str]) -> CommandOutput {
    let endpoints = format!("--endpoints={}", member.client());
    tool("quoratectl", &[&[endpoints.as_str()], args].concat())
}

#[track_caller]
pub fn ok(member: &Member, args: &[&str]) -> String {
    let ran = ctl(member, args);
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran.stdout
}

/// Repeats a command until its result is the expected one, and returns that result.
#[track_caller]
pub fn ctl_until(
    member: &Member,
    args: &[&str],
    is_expected: impl Fn(&CommandOutput) -> bool,
) -> CommandOutput {
    wait::until(&args.join(" "), || {
        let ran = ctl(member, args);
        if is_expected(&ran) { Ok(ran) } else { Err(format!("{ran:?}")) }
    })
}

#[track_caller]
pub fn ctl_until_ok(member: &Member, args: &[&str]) {
    ctl_until(member, args, |ran| ran.code == 0);
}

/// Repeats a command until its output or its errors contain `text`.
#[track_caller]
pub fn wait_for_output(member: &Member, args: &[&str], text: &str) {
    ctl_until(member, args, |ran| ran.stdout.contains(text) || ran.stderr.contains(text));
}

/// Returns the columns of the `keyspace list` row for the keyspace `name`.
fn row(member: &Member, name: &str) -> Vec<String> {
    let line = ok(member, &["keyspace", "list", name]);
    line.trim().split(", ").map(str::to_string).collect()
}

#[test]
fn a_keyspace_keeps_its_configured_history() {
    let mut cluster = Cluster::start("keyspace-history", 1, &["--auto-compaction-retention=1s"]);
    let names = ["all", "long", "suspended", "plain", "back"];
    let member = &cluster.members[0];
    for name in names {
        ok(member, &["keyspace", "create", name]);
    }
    let limit = |name, history| ok(member, &["keyspace", "limit", name, "--history", history]);
    assert!(limit("all", "all").contains("history=all"));
    assert!(limit("long", "1000revisions").contains("history=1000revisions"));
    assert!(limit("long", "1h30m").contains("history=90m"));
    limit("suspended", "all");
    limit("back", "all");
    assert!(!limit("back", "0").contains("history"));
    for unclear in ["72", "0s", "0revisions"] {
        ctl(member, &["keyspace", "limit", "long", "--history", unclear]).fails("such as 1h");
    }
    let change = |limits| {
        let body = format!(r#"{{"name":"long","limits":{limits}}}"#);
        post_with_host(&member.client(), "x", "/v3/keyspace/change", &body).1
    };
    assert!(
        !change(r#"{"history_revisions":0}"#).contains("history"),
        "zero clears both history limits"
    );
    limit("long", "1h");
    assert!(change(r#"{"history_ms":1,"history_revisions":1}"#).contains("only one"));
    assert!(
        !change(r#"{"history_revisions":5}"#).contains("history_ms"),
        "one takes the other's place"
    );
    for name in names.into_iter().chain(names) {
        ok(member, &["--keyspace", name, "put", "k", "v"]);
    }
    ok(member, &["keyspace", "suspend", "suspended"]);
    limit("suspended", "0");

    cluster.members[0].kill();
    cluster.members[0].start();
    let member = &cluster.members[0];
    wait_serving(&member.client(), Duration::from_secs(30)).expect("it starts again");
    let has_first = |name| ctl(member, &["--keyspace", name, "get", "k", "--rev=2"]).code == 0;
    let loses_first = |name| {
        Wait::seconds(30).until(&format!("{name} is compacted"), || !has_first(name));
        ctl(member, &["--keyspace", name, "get", "k", "--rev=2"]).fails("has been compacted");
    };
    loses_first("plain");
    loses_first("back");
    assert!(has_first("all") && has_first("long"));
    ok(member, &["keyspace", "limit", "long", "--history=1s"]);
    loses_first("long");
    ok(member, &["keyspace", "limit", "suspended", "--history=all"]);
    ok(member, &["keyspace", "resume", "suspended"]);
    assert!(has_first("all") && has_first("suspended"));
}

#[test]
fn a_keyspace_is_a_cluster_of_its_own_from_its_creation_to_its_end() {
    let cluster = Cluster::start("keyspaces", 1, &[]);
    let member = &cluster.members[0];
    let list = |keyspace: &str| {
        ok(member, &["--keyspace", keyspace, "get", "", "--prefix", "--print-value-only"])
    };
    ok(member, &["put", "k", "of the default one"]);
    let made = ok(member, &["keyspace", "create", "team-7", "--quota=64MiB"]);
    assert!(made.starts_with("team-7, serving, 0, 1, "), "{made}");
    // Drop the size column, which can change between the two calls: an empty keyspace gets its
    // first page at the next checkpoint.
    let without_size = |row: &str| {
        let columns = row.split(", ").enumerate().filter(|(at, _)| *at != 4);
        columns.map(|(_, column)| column.to_string()).collect::<Vec<_>>()
    };
    let again = ok(member, &["keyspace", "create", "team-7", "--quota=64MiB"]);
    assert_eq!(without_size(&again), without_size(&made), "once more");
    ctl(member, &["keyspace", "create", "team-7"])
        .fails("a keyspace with this name already exists");
    for name in ["default", "Team", "a.b"] {
        ctl(member, &["keyspace", "create", name]).fails("invalid keyspace name");
    }
    ctl(member, &["--keyspace=team-8", "get", "k"]).fails("quorate: keyspace not found");

    // Each keyspace has its own value for the same key, its own revisions and its own cluster ID.
    ok(member, &["--keyspace=team-7", "put", "k", "of team 7"]);
    ok(member, &["keyspace", "create", "team-8"]);
    ok(member, &["--keyspace=team-8", "put", "k", "of team 8"]);
    assert_eq!(list("team-7"), "of team 7\n");
    assert_eq!(list("team-8"), "of team 8\n");
    assert_eq!(list("default"), "of the default one\n");
    assert_eq!(ok(member, &["get", "k", "--print-value-only"]), "of the default one\n");
    let (seven, eight) = (row(member, "team-7"), row(member, "team-8"));
    assert_eq!(
        (&seven[2..4], &eight[2..4]),
        (&["1".into(), "2".into()][..], &["1".into(), "2".into()][..])
    );
    assert_ne!(seven[6], eight[6], "cluster ids");
    let header = ok(member, &["--keyspace=team-7", "get", "k", "-w", "fields", "--hex"]);
    assert!(
        header.contains(&format!("\"ClusterID\" : {}", seven[6].trim_start_matches('0'))),
        "{header}"
    );

    // Cluster-wide operations are refused in a named keyspace.
    for args in [&["member", "remove", "1"][..], &["keyspace", "list"]] {
        let inside = [&["--keyspace=team-7"], args].concat();
        ctl(member, &inside).fails("ask in the default keyspace");
    }
    let (status, metrics) = http_get(&member.client(), "/metrics").expect("a page");
    assert_eq!(status, 200);
    assert!(metrics.contains("quorate_keyspace_keys{keyspace=\"team-7\"} 1\n"), "{metrics}");

    // A suspended keyspace serves no requests, and its leases do not expire.
    let lease = ok(member, &["--keyspace=team-7", "lease", "grant", "2"]);
    let lease = lease.split(' ').nth(1).expect("an id");
    ok(member, &["--keyspace=team-7", "put", "leased", "x", "--lease", lease]);
    ok(member, &["keyspace", "suspend", "team-7"]);
    for args in [&["get", "k"][..], &["get", "k", "--consistency=s"], &["put", "k", "v"]] {
        let inside = [&["--keyspace=team-7"], args].concat();
        ctl(member, &inside).fails("quorate: keyspace is suspended");
    }
    std::thread::sleep(Duration::from_millis(4_500));
    ok(member, &["keyspace", "resume", "team-7"]);
    assert_eq!(list("team-7"), "of team 7\nx\n");
    Wait::seconds(30).until("the lease ends", || list("team-7") == "of team 7\n");

    // A deleted keyspace can be resumed until it is permanently removed.
    ok(member, &["keyspace", "delete", "team-7"]);
    ctl(member, &["keyspace", "create", "team-7"]).fails("team-7 is scheduled for deletion");
    ctl(member, &["--keyspace=team-7", "get", "k"]).fails("quorate: keyspace not found");
    ok(member, &["keyspace", "resume", "team-7"]);
    assert_eq!(list("team-7"), "of team 7\n");
    ok(member, &["keyspace", "delete", "team-7", "--now"]);
    ctl(member, &["--keyspace=team-7", "get", "k"]).fails("quorate: keyspace not found");
    ok(member, &["keyspace", "create", "team-7"]);
    assert_eq!(list("team-7"), "");
    assert_ne!(row(member, "team-7")[6], seven[6], "it is another one");
    assert_eq!(list("team-8"), "of team 8\n");
}

/// Sends a JSON POST with `host` as the Host header. Returns the status and the raw response.
pub fn post_with_host(address: &str, host: &str, path: &str, json: &str) -> (u16, String) {
    let mut socket = TcpStream::connect(address).expect("it listens");
    let length = json.len();
    let head =
        format!("Host: {host}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{json}");
    write!(socket, "POST {path} HTTP/1.1\r\n{head}").expect("sent");
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("an answer");
    let status = text.split(' ').nth(1).and_then(|code| code.parse().ok());
    (status.expect("a status"), text)
}

#[test]
fn clients_that_know_nothing_of_keyspaces_find_theirs_by_its_host_name_or_port() {
    let Cluster { mut members, dir } = Cluster::prepare("keyspace-names", 1, &[]);
    let mut member = members.remove(0);
    let authority = CertificateAuthority::new(dir.path(), "house");
    let hosts = ["127.0.0.1", "*.kv.test", "kv.test"];
    let pair = authority.issue(&Subject { hosts: &hosts, ..Subject::new("server", 1) });
    let (secure, own) =
        (format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()));
    member
        .set_flag("--listen-client-urls", &format!("http://{},https://{secure}", member.client()));
    for (flag, value) in [
        ("--cert-file", pair.certificate.display().to_string()),
        ("--key-file", pair.key.display().to_string()),
        ("--keyspace-domain", "kv.test".to_string()),
        ("--listen-keyspace-urls", format!("b=http://{own}")),
    ] {
        member.add_flag(flag);
        member.add_flag(&value);
    }
    member.start();
    member.wait_until_serving();
    for name in ["a", "b"] {
        ok(&member, &["keyspace", "create", name]);
        ok(&member, &["--keyspace", name, "put", "name", name]);
    }
    let client = member.client();
    // In base64, the key is "name" and the expected values are "a" and "b".
    let get = r#"{"key":"bmFtZQ=="}"#;
    let holds = |(status, text): (u16, String), value: &str| {
        assert_eq!(status, 200, "{text}");
        assert!(text.contains(&format!("\"value\":\"{value}\"")), "{value}: {text}");
    };
    holds(post_with_host(&client, "a.kv.test:2379", "/v3/kv/range", get), "YQ==");
    holds(post_with_host(&client, "b.node1.kv.test", "/v3/kv/range", get), "Yg==");
    holds(post_with_host(&own, "127.0.0.1", "/v3/kv/range", get), "Yg==");
    let (status, text) = post_with_host(&client, "c.kv.test", "/v3/kv/range", get);
    assert!(status == 404 && text.contains("quorate: keyspace not found"), "{text}");
    let (status, text) = post_with_host(&own, "a.kv.test", "/v3/kv/range", get);
    assert!(status == 403 && text.contains("names two keyspaces"), "{text}");
    let (_, text) = post_with_host(&client, "kv.test", "/v3/kv/range", get);
    assert!(!text.contains("\"value\""), "the default one has no such key: {text}");
    // The member list's client URLs contain the keyspace's host name, so a client that switches to
    // those URLs stays in its keyspace.
    let (_, text) = post_with_host(&client, "a.kv.test", "/v3/cluster/member/list", "{}");
    let port = member.client_port;
    assert!(text.contains(&format!("\"clientURLs\":[\"http://a.kv.test:{port}\"]")), "{text}");
    assert!(!text.contains("peerURLs"), "{text}");
    let created = ok(&member, &["keyspace", "create", "d", "--enable-auth"]);
    assert!(created.contains(&format!("ETCDCTL_ENDPOINTS=http://d.kv.test:{port}\n")), "{created}");

    // With TLS, the server name (SNI) selects the keyspace, regardless of the Host header.
    let by_tls = |name: &str| {
        let mut stream = connect_as(name, &secure, &authority.file, None).expect("a connection");
        request(&mut stream, "/metrics", true).expect("an answer")
    };
    let (status, text) = by_tls("a.kv.test");
    assert_eq!(status, 200, "{text}");
    assert!(text.contains("quorate_keyspace_keys{keyspace=\"a\"} 1"), "{text}");
    assert!(!text.contains("keyspace=\"b\"") && !text.contains("etcd_server"), "{text}");
    assert_eq!(by_tls("c.kv.test").0, 404);
}

#[test]
fn a_full_keyspace_stops_nobody_else_and_its_users_are_its_own() {
    let cluster = Cluster::start("keyspace-walls", 1, &[]);
    let member = &cluster.members[0];
    ok(member, &["keyspace", "create", "small", "--quota=1MiB"]);
    ok(member, &["keyspace", "create", "other"]);
    let value = incompressible_text(100_000);
    let mut puts = 0;
    let refused = loop {
        let ran = ctl(member, &["--keyspace=small", "put", &format!("k{puts}"), &value]);
        if ran.code != 0 {
            break ran;
        }
        puts += 1;
        assert!(puts < 50, "a quota of 1 MiB takes {puts} times 100 kB");
    };
    refused.fails("etcdserver: mvcc: database space exceeded");
    assert!(puts >= 5, "only {puts}");
    ok(member, &["--keyspace=other", "put", "k", &value]);
    ok(member, &["put", "k", &value]);
    assert_eq!(ok(member, &["alarm", "list"]), "");
    assert!(ok(member, &["--keyspace=small", "alarm", "list"]).contains("NOSPACE"));
    Wait::seconds(30).until("the list warns about the alarm", || {
        ctl(member, &["keyspace", "list"]).stderr.contains("small has an active alarm")
    });
    ctl(member, &["keyspace", "quota", "default", "1GiB"]).fails("--quota-backend-bytes");
    ctl(member, &["keyspace", "limit", "small", "--keys=-1"]).fails("or 0 for no limit");
    ok(member, &["keyspace", "quota", "small", "64MiB"]);
    Wait::seconds(30).until("the raised quota allows writes", || {
        ctl(member, &["--keyspace=small", "put", "more", &value]).code == 0
    });

    // Users and roles have their own size limit, because the storage quota does not count them (as
    // in etcd).
    let role = |n| ctl(member, &["--keyspace=other", "role", "add", &format!("{n}{value}")]);
    (0..12).map(role).find(|ran| ran.code != 0).expect("an end").fails("1 MiB for users and roles");
    ok(member, &["--keyspace=other", "role", "delete", &format!("0{value}")]);

    // Give two keyspaces the same user and password. A token is still valid only in the keyspace
    // that issued it.
    for keyspace in ["small", "other"] {
        let at = format!("--keyspace={keyspace}");
        ok(member, &[&at, "user", "add", "root:pw"]);
        ok(member, &[&at, "auth", "enable"]);
    }
    // A keyspace created with `--enable-auth` has auth enabled from the start.
    let created = ok(member, &["keyspace", "create", "owned", "--enable-auth"]);
    let entry = |line: &str| {
        line.split_once('=').map(|(name, value)| (name.to_string(), value.to_string()))
    };
    let env: Vec<(String, String)> = created.lines().filter_map(entry).collect();
    let put = |env: &[(String, String)]| -> CommandOutput {
        let mut put = Command::new(tools().join("quoratectl"));
        put.arg(format!("--endpoints={}", member.client()));
        put.args(["put", "k", "v"]).envs(env.iter().cloned()).output().expect("it runs").into()
    };
    assert_eq!((put(&env).stdout.as_str(), env.len()), ("OK\n", 3), "{created}");
    ctl(member, &["keyspace", "create", "owned", "--enable-auth"])
        .fails("keyspace owned already exists");
    put(&env[..1]).fails("user name is empty");
    ctl(member, &["--keyspace=small", "get", "k0"]).fails("user name is empty");
    ok(member, &["--keyspace=small", "--user=root:pw", "get", "k0"]);
    ok(member, &["get", "k"]);
    let credentials = r#"{"name":"root","password":"pw"}"#;
    let post = |keyspace: &str, token: &str, path: &str, json: &str| {
        let host = format!(
            "x\r\nGrpc-Metadata-quorate-keyspace: {keyspace}\r\nquorate-keyspace: {keyspace}"
        );
        let host =
            if token.is_empty() { host } else { format!("{host}\r\nAuthorization: {token}") };
        post_with_host(&member.client(), &host, path, json)
    };
    let (_, text) = post("small", "", "/v3/auth/authenticate", credentials);
    let token = text.split("\"token\":\"").nth(1).and_then(|rest| rest.split('"').next());
    let token = token.unwrap_or_else(|| panic!("no token: {text}"));
    let get = r#"{"key":"aw=="}"#;
    assert_eq!(post("small", token, "/v3/kv/range", get).0, 200);
    let (status, text) = post("other", token, "/v3/kv/range", get);
    assert!(status == 401 && text.contains("invalid auth token"), "{text}");
}

#[test]
fn a_certificate_is_a_user_of_the_keyspace_that_it_names() {
    let Cluster { mut members, dir } = Cluster::prepare("keyspace-certificates", 1, &[]);
    let mut member = members.remove(0);
    let authority = CertificateAuthority::new(dir.path(), "house");
    let server = authority.issue(&Subject::new("server", 1));
    let secure = format!("https://127.0.0.1:{}", free_port());
    member.set_flag("--listen-client-urls", &format!("http://{},{secure}", member.client()));
    for (flag, path) in [
        ("--cert-file", &server.certificate),
        ("--key-file", &server.key),
        ("--trusted-ca-file", &authority.file),
    ] {
        member.add_flag(flag);
        member.add_flag(&path.display().to_string());
    }
    member.add_flag("--client-cert-auth");
    member.start();
    member.wait_until_serving();
    for keyspace in ["a", "b"] {
        ok(&member, &["keyspace", "create", keyspace]);
        let at = format!("--keyspace={keyspace}");
        ok(&member, &[&at, "user", "add", "root:pw"]);
        ok(&member, &[&at, "auth", "enable"]);
    }
    let get_as = |serial, name: &str, keyspace: &str| {
        let own = authority.issue(&Subject::new(name, serial));
        let file = |path: &Path| path.display().to_string();
        tool(
            "quoratectl",
            &[
                &format!("--endpoints={secure}"),
                &format!("--keyspace={keyspace}"),
                &format!("--cacert={}", file(&authority.file)),
                &format!("--cert={}", file(&own.certificate)),
                &format!("--key={}", file(&own.key)),
                "get",
                "k",
            ],
        )
    };
    assert_eq!(get_as(2, "root@a", "a").code, 0);
    get_as(3, "root@a", "b").fails("names two keyspaces");
    // A certificate with the plain common name `root`, rather than `root@a`, authenticates only in
    // the default keyspace.
    get_as(4, "root", "a").fails("user name is empty");
}

#[test]
fn every_member_serves_every_keyspace_and_a_backup_has_them_all() {
    let mut cluster = Cluster::start("keyspace-members", 3, &[]);
    let began = Instant::now();
    for at in 0..6 {
        let name = format!("t{at}");
        ok(&cluster.members[at % 3], &["keyspace", "create", &name]);
        // A new keyspace is usable through another member immediately.
        ok(&cluster.members[(at + 1) % 3], &["--keyspace", &name, "put", "name", &name]);
    }
    println!("6 keyspaces made and used in {:?}", began.elapsed());
    cluster.members[0].kill();
    for at in 0..6 {
        let name = format!("t{at}");
        ok(&cluster.members[1 + at % 2], &["--keyspace", &name, "put", "more", &name]);
    }
    cluster.members[0].start();
    cluster.members[0].wait_until_serving();
    let read = |member: &Member, name: &str| {
        ok(member, &["--keyspace", name, "get", "", "--prefix", "--print-value-only"])
    };
    assert_eq!(read(&cluster.members[0], "t3"), "t3\nt3\n");

    // Back up the whole cluster and one keyspace, and restore each as a new cluster.
    let dir = cluster.dir.path().to_path_buf();
    let file = |name: &str| dir.join(name).display().to_string();
    ok(&cluster.members[1], &["keyspace", "quota", "t1", "64MiB"]);
    ok(&cluster.members[1], &["snapshot", "save", &file("all.db")]);
    ok(&cluster.members[2], &["--keyspace=t2", "snapshot", "save", &file("t2.db")]);
    let all = restored(&dir, "all");
    assert_eq!(read(&all, "t1"), "t1\nt1\n");
    let columns = row(&all, "t1");
    assert_eq!((columns[1].as_str(), columns[5].as_str()), ("serving", "67108864"));
    let one = restored(&dir, "t2");
    assert_eq!(ok(&one, &["get", "", "--prefix", "--print-value-only"]), "t2\nt2\n");
    assert_eq!(ok(&one, &["keyspace", "list"]), "");

    // A keyspace with three replicas gets only one in the single-member cluster.
    ok(&cluster.members[1], &["keyspace", "create", "wide", "--replicas=3"]);
    ok(&cluster.members[1], &["--keyspace=wide", "put", "k", "v"]);
    ok(&cluster.members[1], &["keyspace", "export", "wide", &file("wide.db")]);
    // A member gets replicas only after it has published its directory ID, which a write waits for.
    ok(&one, &["put", "k", "v"]);
    let ran = ctl(&one, &["keyspace", "restore", "wide", &file("wide.db")]);
    let warning = "has 3 replicas, but this cluster has only 1 voting members";
    assert!(ran.code == 0 && ran.stderr.contains(warning), "{ran:?}");
    assert!(ok(&one, &["keyspace", "placement", "wide"]).starts_with("wide, 1, "));
}

/// Restores the snapshot `NAME.db` into a new single-member cluster, and starts that member.
fn restored(dir: &Path, name: &str) -> Member {
    let ports = (free_port(), free_port());
    let initial = format!("{name}=http://127.0.0.1:{}", ports.1);
    let mut member = Member::new(dir, name, ports, &initial, "new", &[]);
    let restore = tool(
        "quorateutl",
        &[
            "snapshot",
            "restore",
            &dir.join(format!("{name}.db")).display().to_string(),
            "--data-dir",
            &member.data_dir.display().to_string(),
            "--name",
            name,
            "--initial-cluster",
            &initial,
            "--initial-cluster-token",
            "it",
            "--initial-advertise-peer-urls",
            &member.peer_url(),
        ],
    );
    assert_eq!(restore.code, 0, "{restore:?}");
    member.start();
    wait_serving(&member.client(), Duration::from_secs(60)).expect("it serves");
    member
}

#[tokio::test]
async fn limits_hold_for_one_keyspace_and_over_a_restart() {
    let mut cluster = Cluster::start("keyspace-limits", 1, &[]);
    let member = &mut cluster.members[0];
    ok(member, &["keyspace", "create", "a"]);
    ok(member, &["keyspace", "create", "b"]);
    ok(member, &["keyspace", "limit", "a", "--keys=1", "--leases=1"]);
    ok(member, &["keyspace", "limit", "a", "--watchers=1"]);
    member.kill();
    member.start();
    // Wait until the restarted member has elected itself. Use a put for this, because a read during
    // the election could fail with "leader changed".
    ok(member, &["put", "started", ""]);
    assert_eq!(row(member, "a")[7], "keys=1 leases=1 watchers=1");
    for keyspace in ["--keyspace=a", "--keyspace=b", "--keyspace=b"] {
        ok(member, &[keyspace, "put", "k", "v"]);
        ok(member, &[keyspace, "lease", "grant", "600"]);
    }
    ok(member, &["--keyspace=a", "put", "k", &incompressible_text(100_000)]);
    ctl(member, &["--keyspace=a", "put", "l", "v"])
        .fails("key limit of 1; to raise it, run `quorate ctl keyspace limit a --keys=N`");
    ok(member, &["keyspace", "limit", "b", "--keys=2"]);
    let put = |key| format!(r#"{{"request_put":{{"key":"{key}"}}}}"#);
    let txn = |keys: [&'static str; 2]| {
        let txn = format!(r#"{{"success":[{}]}}"#, keys.map(put).join(","));
        post_with_host(&member.client(), "x\r\nquorate-keyspace: b", "/v3/kv/txn", &txn)
    };
    assert!(txn(["bA==", "bQ=="]).1.contains("key limit of 2"), "l and m, beside k");
    assert_eq!(txn(["aw==", "bA=="]).0, 200);
    ctl(member, &["--keyspace=a", "lease", "grant", "9"]).fails("lease limit of 1");

    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let mut two =
        tonic::Request::new(tokio_stream::iter(vec![pb::WatchRequest { request_union }; 2]));
    two.metadata_mut().insert("quorate-keyspace", "a".parse().unwrap());
    let mut client = pb::watch_client::WatchClient::new(crate::harness::channel(&member.client()));
    let mut responses = client.watch(two).await.unwrap().into_inner();
    assert!(!responses.message().await.unwrap().unwrap().canceled);
    let second = responses.message().await.unwrap().unwrap();
    assert!(second.cancel_reason.contains("watcher limit of 1"), "{second:?}");

    // At this rate limit, one 100 kB response uses up the allowance for 100 seconds.
    ok(member, &["keyspace", "limit", "a", "--bytes-per-second=1kB"]);
    ok(member, &["--keyspace=a", "get", "k"]);
    ctl(member, &["--keyspace=a", "get", "k"]).fails("too many requests");
    ok(member, &["--keyspace=b", "get", "k"]);
    ok(member, &["keyspace", "limit", "a", "--bytes-per-second=0", "--requests-per-second=2"]);
    let began = Instant::now();
    (0..4).for_each(|_| drop(ok(member, &["--keyspace=a", "get", "l"])));
    assert!(began.elapsed() > Duration::from_millis(1_300), "they wait, and none is refused");
    let (_, metrics) = http_get(&member.client(), "/metrics").expect("a page");
    assert!(metrics.contains("quorate_keyspace_refused_total{keyspace=\"a\"} 4\n"), "{metrics}");
}

/// Opens a JSON stream that watches the key `k` from revision 1, and returns its connection.
fn watch_history(member: &Member, keyspace: &str) -> TcpStream {
    let mut socket = TcpStream::connect(member.client()).expect("it listens");
    let json = r#"{"create_request":{"key":"aw==","start_revision":1}}"#;
    let head = format!("Host: x\r\nquorate-keyspace: {keyspace}\r\nContent-Length: {}", json.len());
    write!(socket, "POST /v3/watch HTTP/1.1\r\n{head}\r\n\r\n{json}").expect("sent");
    socket
}

/// Returns whether a watch stream delivers events before it has been silent for `timeout`.
fn has_events(socket: &mut TcpStream, timeout: Duration) -> bool {
    socket.set_read_timeout(Some(timeout)).expect("the timeout is not zero");
    let (mut text, mut bytes) = (String::new(), [0; 4096]);
    while let Ok(length @ 1..) = socket.read(&mut bytes) {
        text.push_str(&String::from_utf8_lossy(&bytes[..length]));
        if text.contains(r#""events":"#) {
            return true;
        }
    }
    false
}

#[test]
fn lock_waiters_count_as_watchers_and_watch_events_are_paced() {
    let cluster = Cluster::start("keyspace-watch-limits", 1, &[]);
    let member = &cluster.members[0];
    ok(member, &["keyspace", "create", "a"]);
    ok(member, &["--keyspace=a", "put", "k", &incompressible_text(100_000)]);
    ok(member, &["keyspace", "limit", "a", "--watchers=1"]);
    let mut only_watcher = watch_history(member, "a");
    assert!(has_events(&mut only_watcher, WAIT_TIMEOUT));
    let lock = || {
        let host = "x\r\nquorate-keyspace: a";
        post_with_host(&member.client(), host, "/v3/lock/lock", r#"{"name":"bA=="}"#)
    };
    assert_eq!(lock().0, 200, "a free lock needs no watcher");
    let (_, refusal) = lock();
    assert!(refusal.contains("watcher limit"), "{refusal}");

    // At this rate limit, the first stream's event uses up the allowance for 100 seconds.
    ok(member, &["keyspace", "limit", "a", "--watchers=0", "--bytes-per-second=1kB"]);
    assert!(has_events(&mut watch_history(member, "a"), WAIT_TIMEOUT));
    assert!(!has_events(&mut watch_history(member, "a"), Duration::from_secs(1)));
}

#[test]
fn a_keyspace_is_restored_and_cloned_while_the_cluster_runs() {
    let mut cluster = Cluster::start("keyspace-copies", 3, &["--bcrypt-cost=4"]);
    let file = cluster.dir.path().join("saved.db").display().to_string();
    let [member, _, late] = &mut cluster.members[..] else { unreachable!() };
    let within = |member: &Member, name: &str, args: &[&str]| {
        ok(member, &[&["--user=root:secret", "--keyspace", name], args].concat())
    };
    ok(member, &["keyspace", "create", "a"]);
    let lease = within(member, "a", &["lease", "grant", "600"]);
    let lease = lease.split(' ').nth(1).expect("an id");
    for n in 0..9 {
        within(member, "a", &["put", &format!("k{}", n % 4), &incompressible_text(50_000)]);
    }
    within(member, "a", &["put", "leased", "x", "--lease", lease]);
    within(member, "a", &["del", "k0"]);
    within(member, "a", &["compaction", "4"]);
    within(member, "a", &["user", "add", "root:secret"]);
    within(member, "a", &["auth", "enable"]);
    let hash = |member: &Member, name| {
        within(member, name, &["get", "k"]);
        within(member, name, &["endpoint", "hashkv"]).split(", ").nth(1).unwrap().to_string()
    };
    let (expected, at_six) =
        (hash(member, "a"), within(member, "a", &["get", "", "--prefix", "--rev=6"]));
    ok(member, &["snapshot", "save", &file]);
    ok(member, &["keyspace", "suspend", "a"]);

    late.send_sigterm();
    late.exits_within(Duration::from_secs(30)).expect("it ends");
    ok(member, &["keyspace", "restore", "b", &file, "--from=a", "--bump-revision=0"]);
    ok(member, &["keyspace", "clone", "a", "c", "--rev=6", "--bump-revision=1000"]);
    late.start();
    Wait::seconds(30).every_ms(0).until("the member catches up", || {
        let anonymous = ctl(late, &["--keyspace=b", "get", "k", "--consistency=s"]);
        assert_ne!(anonymous.code, 0, "it is never an empty keyspace without users");
        anonymous.stderr.contains("user name is empty")
    });
    assert_eq!([hash(member, "b"), hash(late, "b")], [expected.clone(), expected]);
    assert!(within(late, "b", &["lease", "timetolive", lease, "--keys"]).contains("[leased]"));
    assert_eq!(within(member, "c", &["get", "", "--prefix"]), at_six);
    within(member, "c", &["put", "k", "v"]);
    assert_eq!(row(member, "c")[3], "1007");

    // Unauthenticated requests do not count against the keyspace's rate limit.
    ok(member, &["keyspace", "limit", "b", "--bytes-per-second=1kB"]);
    ctl(member, &["--keyspace=b", "put", "k", &"v".repeat(100_000)]).fails("user name is empty");
    within(member, "b", &["put", "k", "v"]);

    // A failed clone leaves no new keyspace behind, and does not remove an existing one.
    ctl(member, &["keyspace", "clone", "a", "b"]).fails("a keyspace with this name already exists");
    assert_eq!(row(member, "b")[1], "serving");
    for (flag, why) in [
        ("--rev=3", "compacted"),
        ("--rev=99", "future"),
        ("--quota=200kB", "space exceeded; the restored data exceeds"),
    ] {
        ctl(member, &["keyspace", "clone", "a", "d", flag]).fails(why);
        ctl(member, &["keyspace", "list", "d"]).fails("keyspace not found");
    }

    // A keyspace whose restore was abandoned serves no requests.
    let json = |path, body: &str| post_with_host(&member.client(), "localhost", path, body).1;
    json("/v3/keyspace/create", r#"{"name": "half", "to_load": true}"#);
    let id = u64::from_str_radix(&row(member, "half")[6], 16).unwrap();
    let second = format!(r#"{{"name": "half", "cluster_ID": "{id}", "piece": "AQAAAA=="}}"#);
    assert!(json("/v3/keyspace/load", &second).contains("invalid or out of order"));
    ctl(member, &["--keyspace=half", "get", "k"]).fails("is being restored");
    ctl(member, &["keyspace", "resume", "half"]).fails("is being restored");
    ctl(member, &["snapshot", "save", &file])
        .fails("\"half\" (the keyspace's restore has not finished)");
    ok(member, &["snapshot", "save", &file, "--allow-incomplete"]);
    ctl(member, &["keyspace", "restore", "e", &file, "--from=half"]).fails("has no keyspace half");
    let delete = |id: u64| {
        let response =
            json("/v3/keyspace/delete", &format!(r#"{{"name": "half", "cluster_ID": "{id}"}}"#));
        response.lines().last().expect("a body").to_string()
    };
    assert_eq!(delete(id ^ 1), "{}", "that is another one of the name");
    assert_eq!(delete(id), r#"{"was_there":true}"#);
    assert_eq!(delete(id), "{}", "asked again");
    ctl(member, &["keyspace", "delete", "half"]).fails("keyspace not found");
    assert!(json("/v3/keyspace/delete", r#"{"name": "default"}"#).contains("message"));
}

#[test]
fn a_killed_restore_resumes_only_with_the_same_file() {
    let cluster = Cluster::start("resumed", 1, &[]);
    let member = &cluster.members[0];
    let [file, other] =
        ["a.db", "b.db"].map(|it| cluster.dir.path().join(it).display().to_string());
    for n in 0..60 {
        ok(member, &["put", &format!("k{n}"), &incompressible_text(100_000)]);
    }
    ok(member, &["snapshot", "save", &file]);
    let whole = ok(member, &["get", "k", "--prefix"]);
    ok(member, &["put", "k0", "later"]);
    ok(member, &["snapshot", "save", &other]);

    // Interrupt a restore: stall it with a rate limit, then kill the tool. If the restore finishes
    // before the limit is set, try again under another name.
    let mut names = (0..20).map(|n| format!("copy-{n}"));
    let stalled_restore = |name: &str| {
        let mut tool = Command::new(tools().join("quoratectl"));
        tool.args(["--endpoints", &member.client(), "keyspace", "restore", name, &file]);
        let mut tool = tool.stdout(Stdio::null()).spawn().expect("the tool starts");
        let limit = ["keyspace", "limit", name, "--bytes-per-second=1kB"];
        while ctl(member, &limit).code != 0 && tool.try_wait().expect("it is ours").is_none() {}
        tool
    };
    let name = names.find(|name| {
        let mut tool = stalled_restore(name);
        tool.kill().and_then(|()| tool.wait()).expect("it is ours");
        row(member, name)[1] == "loading"
    });
    let name = &name.expect("one is killed before its end");
    ok(member, &["keyspace", "limit", name, "--bytes-per-second=0"]);
    let restore = |more: &[&str]| ctl(member, &[&["keyspace", "restore", name], more].concat());
    restore(&[&other]).fails("a keyspace with this name already exists");
    restore(&[&file, "--rev=5"]).fails("a keyspace with this name already exists");
    assert_eq!(restore(&[&file]).code, 0);
    assert!(ok(member, &["--keyspace", name, "get", "k", "--prefix"]) == whole);
    restore(&[&file]).fails("was already restored from this source");
    assert_eq!(row(member, name)[1], "serving");

    // After SIGTERM, the tool deletes the partly loaded keyspace.
    let is_one_deleted = (0..20).map(|n| format!("interrupted-{n}")).any(|name| {
        let mut tool = stalled_restore(&name);
        if tool.try_wait().expect("it is ours").is_none() {
            Command::new("kill").args(["-TERM", &tool.id().to_string()]).status().expect("it runs");
        }
        let code = tool.wait().expect("it is ours").code();
        let listed = ctl(member, &["keyspace", "list", &name]);
        assert!(!listed.stdout.contains("loading"), "{listed:?}");
        code == Some(5) && listed.stderr.contains("keyspace not found")
    });
    assert!(is_one_deleted, "no restore was interrupted before its end");

    // Of two commands with the same source, either can be interrupted without failing the other.
    let signal = |tool: &std::process::Child, name: &str| {
        Command::new("kill").args([name, &tool.id().to_string()]).status().expect("it runs");
    };
    for interrupted in [0, 1] {
        let mut attempts =
            (0..20).map(|n| format!("shared-{interrupted}-{n}")).filter_map(|name| {
                let mut first = stalled_restore(&name);
                if row(member, &name)[1] == "loading" {
                    return Some((first, name));
                }
                first.wait().expect("it is ours");
                None
            });
        let (first, name) = attempts.next().expect("one is stalled before its end");
        let mut tools = [first, stalled_restore(&name)];

        // Nothing shows when the second has joined. If it has not, the test is only weaker.
        std::thread::sleep(Duration::from_secs(1));
        signal(&tools[interrupted], "-TERM");
        tools[interrupted].wait().expect("it is ours");
        ctl(member, &["keyspace", "limit", &name, "--bytes-per-second=0"]);
        assert!(tools[1 - interrupted].wait().expect("it is ours").success());
        assert!(ok(member, &["--keyspace", &name, "get", "k", "--prefix"]) == whole);
    }
}

#[test]
fn an_evicted_keyspace_is_loaded_unchanged() {
    let cluster = Cluster::start("folded", 1, &[]);
    let member = &cluster.members[0];
    let within = |name: &str, args: &[&str]| ctl(member, &[&["--keyspace", name], args].concat());
    for name in ["plain", "guarded", "suspended", "limited", "deleted", "saved", "watched", "used"]
    {
        ok(member, &["keyspace", "create", name]);
        ok(member, &["--keyspace", name, "put", "k", name]);
    }
    for args in [&["user", "add", "root:secret"][..], &["auth", "enable"]] {
        assert_eq!([within("guarded", args).code, within("used", args).code], [0; 2]);
    }
    // A watcher and an unexpired token each keep a keyspace in memory, beside the default keyspace.
    let mut watcher = watch_history(member, "watched");
    assert!(has_events(&mut watcher, WAIT_TIMEOUT));
    assert_eq!(within("used", &["--user=root:secret", "get", "k"]).code, 0);
    let listed = row(member, "plain")[..4].to_vec();
    let is_evicted = || {
        http_get(&member.client(), "/metrics")
            .expect("a page")
            .1
            .contains("\nquorate_keyspaces_in_memory 3\n")
    };
    Wait::seconds(90).until("the unused keyspaces are evicted", is_evicted);
    ok(member, &["keyspace", "suspend", "suspended"]);
    ok(member, &["keyspace", "limit", "limited", "--keys=1"]);
    ok(member, &["keyspace", "delete", "deleted", "--now"]);
    assert_eq!(row(member, "plain")[..4], listed);
    let log = std::fs::read_to_string(&member.log).expect("a log");
    assert!(log.contains(r#""keyspace":"plain""#), "its election is logged with its name");
    // Wait for another eviction round, in which the two keyspaces that are in use must stay.
    std::thread::sleep(Duration::from_secs(6));
    assert!(is_evicted(), "none of that needs their data");

    let get = ["get", "k", "--consistency=s", "--print-value-only"];
    assert_eq!(within("plain", &get).stdout, "plain\n");
    within("guarded", &get).fails("user name is empty");
    within("suspended", &get).fails("keyspace is suspended");
    within("deleted", &get).fails("keyspace not found");
    within("limited", &["put", "another", "v"]).fails("key limit");
    ok(member, &["snapshot", "save", &cluster.dir.path().join("all.db").display().to_string()]);
    let all = restored(cluster.dir.path(), "all");
    assert_eq!(ok(&all, &[&["--keyspace=saved"][..], &get].concat()), "saved\n");
}
