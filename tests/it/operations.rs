//! Tests deployment scenarios: manifests, systemd units and configuration files written for etcd,
//! renamed and moved machines, and notifications to systemd.

mod hosts;

use crate::harness::{Cluster, Etcdctl, Member, TempDir, free_port, http_get, is_quorate, runtime};
use quorate_requires::requires;
use quorate_test_support::ca::{CertificateAuthority, Pair, Subject};
use quorate_test_support::wait::{self, Wait};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const WAIT: Wait = Wait::within(WAIT_TIMEOUT);

/// Starts a member as Debian's systemd unit would: with the unit's environment variables, and with
/// the URL variables that its defaults file shows as comments. The test acts as systemd, and
/// receives the member's notifications.
#[requires(quorate)]
#[test]
fn the_debian_unit_starts_and_notifies_systemd() {
    let mut cluster = Cluster::prepare("debian", 1, &[]);
    let (dir, member) = (cluster.dir.path(), &mut cluster.members[0]);
    let socket = dir.join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("bound");
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout");
    let expect_notification = |word: &str| {
        let mut text = [0; 200];
        loop {
            let length = systemd.recv(&mut text).unwrap_or_else(|_| panic!("{word} is not heard"));
            let message = String::from_utf8_lossy(&text[..length]);
            if message.lines().any(|line| line == word) {
                return;
            }
            // Only watchdog pings may arrive between the expected notifications.
            assert!(message.starts_with("WATCHDOG"), "{message} instead of {word}");
        }
    };
    let client_url = format!("http://{}", member.client());
    member.args.clear();
    member.env = Some(vec![
        ("ETCD_NAME", "host".to_string()),
        ("ETCD_DATA_DIR", dir.join("default").display().to_string()),
        ("ETCD_LISTEN_CLIENT_URLS", client_url.clone()),
        ("ETCD_ADVERTISE_CLIENT_URLS", client_url),
        ("ETCD_LISTEN_PEER_URLS", member.peer_url()),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", member.peer_url()),
        ("DAEMON_ARGS", String::new()),
        ("NOTIFY_SOCKET", socket.display().to_string()),
        ("WATCHDOG_USEC", "400000".to_string()),
    ]);
    member.start();
    expect_notification("READY=1");
    let health = http_get(&member.client(), "/health").expect("it serves when it says so");
    assert_eq!(health.0, 200);
    expect_notification("WATCHDOG=1");
    expect_notification("WATCHDOG=1");
    member.terminate();
    expect_notification("STOPPING=1");
}

#[requires(etcdctl)]
#[test]
fn a_configuration_file_overrides_everything_else() {
    let mut cluster = Cluster::prepare("file", 1, &[]);
    let (dir, member) = (cluster.dir.path(), &mut cluster.members[0]);
    let (client, peer) = (member.client_port, member.peer_port);
    let log = dir.join("server.log");
    let text = format!(
        "name: filed\ndata-dir: {data}\nlisten-client-urls: http://127.0.0.1:{client}\n\
         advertise-client-urls: http://127.0.0.1:{client}\nlisten-peer-urls: \
         http://127.0.0.1:{peer}\ninitial-advertise-peer-urls: http://127.0.0.1:{peer}\n\
         initial-cluster: filed=http://127.0.0.1:{peer}\ngrpc-keepalive-interval: 7200000000000\n\
         log-outputs: [{log}]\nclient-transport-security:\n  auto-tls: false\n",
        data = dir.join("filed").display(),
        log = log.display(),
    );
    let path = dir.join("conf.yml");
    std::fs::write(&path, text).expect("written");
    member.args = vec![format!("--config-file={}", path.display()), "--name=typed".to_string()];
    member.env = Some(vec![("ETCD_NAME", "set".to_string())]);
    member.start();
    member.wait_until_serving();
    let log = std::fs::read_to_string(log).expect("the log is where the file says");
    assert!(!log.is_empty());
    let members = member.ctl().ok(&["member", "list"]);
    assert!(members.contains(", filed, "), "{members}");
}

/// A Kubernetes control plane node: the name, host and ports from which kubeadm builds etcd's
/// command line.
struct ControlPlane<'a> {
    name: &'a str,
    host: &'a str,
    client: u16,
    peer: u16,
    metrics: u16,
}

impl ControlPlane<'_> {
    fn peer_url(&self) -> String {
        format!("https://{}:{}", self.host, self.peer)
    }

    /// Starts a member with kubeadm's command line. The returned `Member` has its `client_port` set
    /// to the metrics port, so that the harness can probe it without TLS.
    fn start(&self, dir: &Path, pki: &Pki, version: [&str; 2], cluster: &[String]) -> Member {
        let ControlPlane { name, host, client, metrics, .. } = *self;
        let (peer_url, authority) = (self.peer_url(), pki.authority.display());
        let mut args = vec![
            format!("--advertise-client-urls=https://{host}:{client}"),
            format!("--cert-file={}", pki.server.certificate.display()),
            "--client-cert-auth=true".to_string(),
            format!("--data-dir={}", dir.join(name).display()),
        ];
        args.extend(version.map(String::from));
        args.extend([
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster={}", cluster.join(",")),
        ]);
        if cluster.len() > 1 {
            args.push("--initial-cluster-state=existing".to_string());
        }
        args.extend([
            format!("--key-file={}", pki.server.key.display()),
            format!("--listen-client-urls=https://127.0.0.1:{client},https://{host}:{client}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--name={name}"),
            format!("--peer-cert-file={}", pki.peer.certificate.display()),
            "--peer-client-cert-auth=true".to_string(),
            format!("--peer-key-file={}", pki.peer.key.display()),
            format!("--peer-trusted-ca-file={authority}"),
            "--snapshot-count=10000".to_string(),
            format!("--trusted-ca-file={authority}"),
        ]);
        let mut member = Member::new(dir, name, (metrics, self.peer), "", "new", &[]);
        member.args = args;
        member.env = Some(Vec::new());
        member.start();
        member
    }
}

struct Pki {
    authority: std::path::PathBuf,
    server: Pair,
    peer: Pair,
}

#[requires(quorate, etcdctl)]
#[test]
fn kubeadms_manifests_start_a_first_and_a_joining_control_plane() {
    let older = [
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
    ];
    let newer = ["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"];
    let dir = TempDir::new("kubeadm");
    let authority = CertificateAuthority::new(dir.path(), "etcd-ca");
    let hosts = ["localhost", "127.0.0.1", "127.0.0.2", "127.0.0.3"];
    let issue =
        |name, serial| authority.issue(&Subject { hosts: &hosts, ..Subject::new(name, serial) });
    let pki = Pki {
        authority: authority.file.clone(),
        server: issue("server", 1),
        peer: issue("peer", 2),
    };
    let plane = |name, host| ControlPlane {
        name,
        host,
        client: free_port(),
        peer: free_port(),
        metrics: free_port(),
    };
    // The kubelet sends its probes to the metrics port, without TLS.
    let probes = |member: &Member| {
        member.wait_until_serving();
        for path in ["/health?exclude=NOSPACE&serializable=true", "/livez", "/readyz"] {
            let answer = http_get(&member.client(), path).expect("it answers");
            assert_eq!(answer.0, 200, "{path}: {answer:?}\n{}", member.log_text());
        }
    };
    let first = plane("node1", "127.0.0.2");
    let mut cluster = vec![format!("node1={}", first.peer_url())];
    let running = first.start(dir.path(), &pki, older, &cluster);
    probes(&running);

    let ctl = Etcdctl { endpoints: format!("https://127.0.0.1:{}", first.client) };
    let (ca, cert, key) = (
        format!("--cacert={}", pki.authority.display()),
        format!("--cert={}", pki.server.certificate.display()),
        format!("--key={}", pki.server.key.display()),
    );
    let ctl_with_tls = |args: &[&str]| ctl.ok(&[&[&*ca, &*cert, &*key], args].concat());
    let second = plane("node2", "127.0.0.3");
    ctl_with_tls(&[
        "member",
        "add",
        "node2",
        "--learner",
        &format!("--peer-urls={}", second.peer_url()),
    ]);
    cluster.push(format!("node2={}", second.peer_url()));
    let joined = second.start(dir.path(), &pki, newer, &cluster);
    joined.wait_for_log(&["ready to serve client requests"]);
    let members = ctl_with_tls(&["member", "list"]);
    let id = members.lines().find(|line| line.contains("node2")).and_then(|l| l.split(',').next());
    // Retry, because the learner may not have caught up yet.
    let promote = [&*ca, &cert, &key, "member", "promote", id.expect("it is a member")];
    WAIT.until("the learner is promoted", || {
        wait::require(ctl.run(&promote).code == 0, || joined.log_text())
    });
    probes(&joined);
}

/// Peer URLs match if one has a host name and the other has that host's IP address.
#[requires(etcdctl, host_address)]
#[test]
fn peer_urls_are_compared_by_resolved_address() {
    let name = Command::new("hostname").output().expect("a host name");
    let name = String::from_utf8(name.stdout).expect("UTF-8").trim().to_string();
    let address = std::net::ToSocketAddrs::to_socket_addrs(&(name.as_str(), 1))
        .ok()
        .and_then(|mut found| found.find(|a| a.is_ipv4()))
        .expect("the host name has an IPv4 address")
        .ip();
    let mut cluster = Cluster::prepare("names", 1, &[]);
    let member = &mut cluster.members[0];
    let port = member.peer_port;
    member.set_flag("--listen-peer-urls", &format!("http://0.0.0.0:{port}"));
    member.set_flag("--initial-advertise-peer-urls", &format!("http://{address}:{port}"));
    member.set_flag("--initial-cluster", &format!("m1=http://{name}:{port}"));
    member.start();
    cluster.wait_ready();
    // The membership has IP addresses, and the new member's flags use the host name.
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    let (client, peer) = (free_port(), free_port());
    ctl.ok(&["member", "add", "m2", &format!("--peer-urls=http://{address}:{peer}")]);
    let all = format!("m1=http://{address}:{port},m2=http://{name}:{peer}");
    let mut joined = Member::new(cluster.dir.path(), "m2", (client, peer), &all, "existing", &[]);
    joined.set_flag("--listen-peer-urls", &format!("http://0.0.0.0:{peer}"));
    joined.set_flag("--initial-advertise-peer-urls", &format!("http://{name}:{peer}"));
    joined.start();
    joined.wait_until_serving();
}

/// Models a container that is recreated with different flags on its existing volume.
#[test]
fn the_data_directory_decides_who_a_member_is() {
    let mut cluster = Cluster::start("recreated", 1, &[]);
    let member = &mut cluster.members[0];
    // Wait until the member has published its name to the cluster.
    member.wait_for_log(&["ready to serve client requests"]);
    member.terminate();
    let url = format!("http://127.0.0.1:{}", free_port());
    member.set_flag("--name", "another");
    member.set_flag("--initial-cluster-token", "another");
    member.set_peer_url(&url);
    member.set_flag("--initial-cluster", &format!("another={url}"));
    member.start();
    cluster.wait_ready();
    if is_quorate() {
        let log = cluster.members[0].log_text();
        let warnings: Vec<&str> =
            log.lines().filter(|line| line.contains("these flags differ from it")).collect();
        assert_eq!(warnings.len(), 1, "{log}");
        for part in ["--name=another", "--initial-cluster-token", &url, "etcdctl member update"] {
            assert!(warnings[0].contains(part), "{} lacks {part}", warnings[0]);
        }
    }
}

#[test]
fn the_wal_may_have_its_own_directory() {
    let mut cluster = Cluster::prepare("wal-dir", 1, &[]);
    let wal = cluster.dir.path().join("fast/log");
    let member = &mut cluster.members[0];
    member.args.push(format!("--wal-dir={}", wal.display()));
    member.start();
    cluster.wait_ready();
    let member = &mut cluster.members[0];
    member.terminate();
    assert!(std::fs::read_dir(&wal).expect("it was made").next().is_some(), "the log is there");
    assert!(!member.data_dir.join("member/wal").exists(), "and not in the data directory");
    member.start();
    cluster.wait_ready();
}

#[requires(etcdctl)]
#[test]
fn old_revisions_are_compacted_by_time() {
    let cluster = Cluster::start("compactor", 1, &["--auto-compaction-retention=2s"]);
    let (member, ctl) = (&cluster.members[0], cluster.members[0].ctl());
    for value in ["1", "2", "3"] {
        ctl.ok(&["put", "a", value]);
    }
    member.wait_for_log(&["starting auto periodic compaction"]);
    member.wait_for_log(&["completed auto periodic compaction"]);
    WAIT.until("the old revision is compacted", || {
        let old = ctl.run(&["get", "a", "--rev=2"]);
        let is_compacted = old.stderr.contains("required revision has been compacted");
        wait::require(is_compacted, || format!("{old:?}"))
    });
    assert_eq!(ctl.ok(&["get", "a"]), "a\n3\n");
}

/// Starts a mock trace collector. Returns its port, and a channel that yields the path and body of
/// the first request.
fn collector() -> (u16, std::sync::mpsc::Receiver<(String, Vec<u8>)>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("it is bound").port();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        runtime().block_on(async {
            let (socket, _) = listener.accept().expect("the server dials it");
            socket.set_nonblocking(true).expect("a socket");
            let socket = tokio::net::TcpStream::from_std(socket).expect("a socket");
            let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
            let (request, mut answer) =
                connection.accept().await.expect("a request").expect("HTTP/2");
            // In h2, polling `accept` drives the I/O of all streams on the connection.
            tokio::spawn(async move { while connection.accept().await.is_some() {} });
            let path = request.uri().path().to_string();
            let mut stream = request.into_body();
            let mut body = Vec::new();
            while let Some(part) = stream.data().await {
                let part = part.expect("the body goes on");
                let _ = stream.flow_control().release_capacity(part.len());
                body.extend_from_slice(&part);
            }
            let ok = http::Response::builder().header("grpc-status", "0").body(());
            let _ = answer.send_response(ok.expect("an answer"), true);
            let _ = sender.send((path, body));
            std::future::pending::<()>().await;
        });
    });
    (port, receiver)
}

#[requires(quorate, etcdctl)]
#[test]
fn traces_of_requests_reach_a_collector() {
    let (port, receiver) = collector();
    let address = format!("--distributed-tracing-address=127.0.0.1:{port}");
    let flags = [
        "--experimental-enable-distributed-tracing",
        &address,
        "--distributed-tracing-sampling-rate=1000000",
        "--distributed-tracing-service-name=a-service",
    ];
    let cluster = Cluster::start("traces", 1, &flags);
    Etcdctl { endpoints: cluster.endpoints() }.ok(&["put", "a", "b"]);
    let (path, body) = receiver.recv_timeout(WAIT_TIMEOUT).expect("traces arrive");
    assert_eq!(path, "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
    let body = String::from_utf8_lossy(&body);
    for part in ["a-service", "etcdserverpb.KV/Put", "rpc.grpc.status_code"] {
        assert!(body.contains(part), "{part} is missing");
    }
}

/// SIGTERM must stop a member during the initial corruption check. kubeadm enables that check, and
/// the kubelet kills a member that ignores SIGTERM.
#[test]
fn sigterm_during_the_initial_corruption_check_stops_the_member() {
    // Make the corruption check slow: it waits for the other two members, which never start, and
    // then for the 30 s election timeout.
    let flags = ["--feature-gates=InitialCorruptCheck=true", "--election-timeout=30000"];
    let mut cluster = Cluster::prepare("early-stop", 3, &flags);
    let member = &mut cluster.members[0];
    member.start();
    member.wait_for_log(&["starting initial corruption check"]);
    let (status, _) = member.terminate();
    assert_eq!(status.code(), Some(0), "{}", member.log_text());
    assert!(!member.log_text().contains("corruption checking passed"), "{}", member.log_text());
}
