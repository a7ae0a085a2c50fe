//! Tests that a member allows its discovery service and its own disk the time that was configured.

use crate::harness::{Cluster, Member, WAIT_TIMEOUT, free_port};
use crate::keyspaces::ok;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// Relays connections to `target`, each after `delay`. Returns the relay's address.
fn slow_relay(target: String, delay: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();

    let relay = move |client: TcpStream, target: String| {
        std::thread::sleep(delay);
        let server = TcpStream::connect(target)?;
        std::thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &client, &mut &server));
            std::io::copy(&mut &server, &mut &client)
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let target = target.clone();
            std::thread::spawn(move || relay(client, target));
        }
    });
    address
}

#[test]
fn discovery_waits_for_a_slow_handshake() {
    let mut registry = Cluster::prepare("slow-registry", 1, &[]);
    let authority = CertificateAuthority::new(registry.dir.path(), "house");
    let pair = authority.issue(&Subject::new("registry", 1));
    let secure = format!("127.0.0.1:{}", free_port());

    let registry = &mut registry.members[0];
    let urls = format!("http://{},https://{secure}", registry.client());
    registry.set_flag("--listen-client-urls", &urls);
    registry.add_flag(&format!("--cert-file={}", pair.certificate.display()));
    registry.add_flag(&format!("--key-file={}", pair.key.display()));
    registry.start();
    registry.wait_until_serving();
    let relay = slow_relay(secure, Duration::from_millis(2_500));

    // Either timeout is enough. The other one is shorter than the handshake.
    let mut cluster = Cluster::prepare("slow-discovery", 2, &[]);
    for (member, (dial, request)) in cluster.members.iter_mut().zip([(2, 30), (30, 2)]) {
        let token = member.name.clone();
        ok(registry, &["put", &format!("/_etcd/registry/{token}/_config/size"), "1"]);

        let at = member.args.iter().position(|arg| arg == "--initial-cluster").expect("a flag");
        member.args.drain(at..at + 2);
        member.add_flag(&format!("--discovery-endpoints=https://{relay}"));
        member.add_flag(&format!("--discovery-cacert={}", authority.file.display()));
        member.add_flag(&format!("--discovery-token={token}"));
        member.add_flag(&format!("--discovery-dial-timeout={dial}s"));
        member.add_flag(&format!("--discovery-request-timeout={request}s"));
        member.start();
    }
    cluster.members.iter().for_each(Member::wait_until_serving);
}

/// A member that pinged only twice per period would be killed for a sync of half a period.
#[test]
fn the_watchdog_is_pinged_early_in_its_period() {
    let period = Duration::from_secs(60);
    let mut cluster = Cluster::prepare("watchdog", 1, &[]);
    let socket = cluster.dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("bound");

    let member = &mut cluster.members[0];
    member.env = Some(vec![
        ("NOTIFY_SOCKET", socket.display().to_string()),
        ("WATCHDOG_USEC", period.as_micros().to_string()),
    ]);
    member.start();

    let next_within = |limit| {
        let mut text = [0; 200];
        systemd.set_read_timeout(Some(limit)).expect("a timeout");
        let length = systemd.recv(&mut text).expect("a notification");
        String::from_utf8_lossy(&text[..length]).trim().to_string()
    };
    while next_within(WAIT_TIMEOUT) != "WATCHDOG=1" {}
    assert_eq!(next_within(period / 3), "WATCHDOG=1");
}
