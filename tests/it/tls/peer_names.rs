//! Tests that a peer's certificate is checked against all reverse DNS names of its address. The
//! test runs in its own network and mount namespaces, with its own hosts file and name server.

use super::pki::chains::Chain;
use super::pki::probe::Server;
use super::pki::{ALT_NAMES, der};
use crate::harness::quorate;
use crate::harness::{CommandOutput, TempDir};
use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType, rdata::PTR};
use quorate_requires::requires;
use std::net::UdpSocket;
use std::process::Command;

/// Environment variable that holds the path of the test's hosts file. It is set only after the test
/// has restarted itself in its own network and mount namespaces.
const HOSTS_FILE_VARIABLE: &str = "QUORATE_TEST_HOSTS_FILE";
/// The reverse DNS names of the peer's address. There are two, as for a Kubernetes pod that two
/// headless Services select.
const NAMES: [&str; 2] = ["m1.clients.test", "m1.peers.test"];

#[requires(openssl, namespaces)]
#[test]
fn a_peer_certificate_may_match_any_reverse_name() {
    let Some(hosts) = std::env::var_os(HOSTS_FILE_VARIABLE) else { return run_in_namespaces() };
    serve_dns();
    let accepts = |name: &str| {
        let mut chain = Chain::default();
        chain.leaf.set(ALT_NAMES, false, der::sequence(&[der::tagged(0x82, name.as_bytes())]));
        Server::with_tls(quorate(), "peer-").try_chain(&chain, &chain.issue()).is_ok()
    };
    let [first, second] = NAMES;
    for hosts_text in [
        String::new(),
        format!("127.0.0.1 {first} {second}\n"),
        format!(
            "127.0.0.1 {first}\n127.0.0.1\t{second} # m1.other.test\n127.0.0.2 m1.other.test\n"
        ),
    ] {
        std::fs::write(&hosts, &hosts_text).expect("written");
        assert!(accepts("*.clients.test"), "{hosts_text}");
        assert!(accepts("*.peers.test"), "{hosts_text}");
        assert!(!accepts("*.other.test"), "{hosts_text}");
    }
}

fn run_in_namespaces() {
    let dir = TempDir::new("peer-names");
    std::fs::write(dir.path().join("hosts"), "").expect("written");
    std::fs::write(dir.path().join("resolv.conf"), "nameserver 127.0.0.1\n").expect("written");
    let script = "ip link set lo up && mount --bind hosts /etc/hosts \
        && mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount", "sh", "-c", script, "sh"]);
    command.arg(std::env::current_exe().expect("the test binary"));
    command.args(["--exact", std::thread::current().name().expect("the test's name")]);
    command.current_dir(dir.path()).env(HOSTS_FILE_VARIABLE, dir.path().join("hosts"));
    let ran = CommandOutput::from(command.output().expect("unshare runs"));
    assert!(ran.code == 0 && ran.stdout.contains(" 1 passed"), "{}{}", ran.stdout, ran.stderr);
}

/// Starts a name server that answers every PTR query with `NAMES`, and all other queries with
/// NXDOMAIN.
fn serve_dns() {
    let socket = UdpSocket::bind("127.0.0.1:53").expect("the port is free in a new namespace");
    std::thread::spawn(move || {
        let mut bytes = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut bytes) {
            let request = Message::from_vec(&bytes[..length]).expect("a query");
            let query = request.queries[0].clone();
            let mut response = Message::response(request.metadata.id, OpCode::Query);
            if query.query_type() == RecordType::PTR {
                for name in NAMES {
                    let data =
                        RData::PTR(PTR(Name::from_ascii(format!("{name}.")).expect("a name")));
                    response.add_answer(Record::from_rdata(query.name().clone(), 1, data));
                }
            } else {
                response.metadata.response_code = ResponseCode::NXDomain;
            }
            response.add_query(query);
            socket.send_to(&response.to_vec().expect("encoded"), from).expect("sent");
        }
    });
}
