//! Tests TLS: which certificates the client and peer ports accept, how rejections are logged, and
//! that a cluster keeps running while its certificates change.

mod forms;
mod peer_names;

use crate::certificates::{TlsStream, connect, get, put, request};
use crate::harness::{Cluster, Member, TempDir, free_port, http_get};
use crate::http_client::HttpClient;
use crate::keyspaces::ok;
use quorate_test_support::ca::{CertificateAuthority, Pair, Subject};
use quorate_test_support::pki;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

fn flag(name: &str, path: &std::path::Path) -> [String; 2] {
    [format!("--{name}"), path.display().to_string()]
}

/// Returns the certificate that the files of `pair` hold now.
fn certificate_of(pair: &Pair) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(&pair.certificate).expect("PEM")
}

/// Returns the certificate that the server presented in the stream's handshake.
fn served_certificate(stream: &TlsStream) -> CertificateDer<'static> {
    let chain = stream.conn.peer_certificates().expect("a certificate");
    chain[0].clone().into_owned()
}

/// A member with three ports: a TLS client port, a TLS peer port, and a plaintext client port on
/// which the test checks that the member is up.
struct TlsMember {
    member: Member,
    /// `host:port` of the TLS client port. `peers` is that of the peer port.
    clients: String,
    peers: String,
    authority: CertificateAuthority,
    server: Pair,
    dir: TempDir,
}

fn secured(name: &str) -> TlsMember {
    let Cluster { mut members, dir } = Cluster::prepare(name, 1, &[]);
    let mut member = members.remove(0);
    let authority = CertificateAuthority::new(dir.path(), "house");
    let server = authority.issue(&Subject::new("server", 1));
    let crl = dir.path().join("revoked.crl");
    std::fs::write(&crl, authority.revoke(&[6])).expect("written");
    for side in ["", "peer-"] {
        member.args.extend(flag(&format!("{side}cert-file"), &server.certificate));
        member.args.extend(flag(&format!("{side}key-file"), &server.key));
        member.args.extend(flag(&format!("{side}trusted-ca-file"), &authority.file));
        member.add_flag(&format!("--{side}client-cert-auth"));
    }
    member.args.extend(flag("client-crl-file", &crl));
    member.args.extend(flag("peer-crl-file", &crl));
    let clients = format!("127.0.0.1:{}", free_port());
    let peers = format!("127.0.0.1:{}", member.peer_port);
    let both = format!("http://{},https://{clients}", member.client());
    member.set_flag("--listen-client-urls", &both);
    member.set_flag("--initial-cluster", &format!("m1=https://{peers}"));
    member.set_peer_url(&format!("https://{peers}"));
    member.start();
    member.wait_until_serving();
    TlsMember { member, clients, peers, authority, server, dir }
}

#[test]
fn certificates_are_accepted_or_rejected_with_a_logged_reason() {
    let it = secured("tls-matrix");
    let other_ca = CertificateAuthority::new(it.dir.path(), "elsewhere");
    let issue =
        |serial, years, hosts| it.authority.issue(&Subject { name: "guest", hosts, serial, years });
    let own: &[&str] = &["127.0.0.1"];
    let good = issue(2, (2020, 2120), own);
    let cases: [(&str, Option<Pair>, &[&str]); 5] = [
        (
            "another authority",
            Some(other_ca.issue(&Subject::new("guest", 3))),
            &["unknown authority", "CN=guest", "\"serial\":\"03\"", "CN=elsewhere"],
        ),
        (
            "expired",
            Some(issue(4, (2020, 2021), own)),
            &["has expired", "2021-01-01T00:00:00Z", "\"serial\":\"04\""],
        ),
        (
            "not yet valid",
            Some(issue(5, (2110, 2120), own)),
            &["not yet valid", "2110-01-01T00:00:00Z", "\"serial\":\"05\""],
        ),
        ("revoked", Some(issue(6, (2020, 2120), own)), &["revoked", "\"serial\":\"06\""]),
        ("none", None, &["client didn't provide a certificate"]),
    ];
    for (port, endpoint) in [(&it.clients, "client endpoint"), (&it.peers, "peer endpoint")] {
        let answer = get(port, &it.authority.file, Some(&good), "/version");
        assert_eq!(answer.map(|(status, _)| status), Ok(200), "{}", it.member.log_text());
        for (case, pair, parts) in &cases {
            let answer = get(port, &it.authority.file, pair.as_ref(), "/version");
            assert!(answer.is_err(), "{case} at the {endpoint}: {answer:?}");
            let parts: Vec<&str> =
                [&["rejected connection on", endpoint, "127.0.0.1:"], *parts].concat();
            it.member.wait_for_log(&parts);
        }
    }
    // The IP addresses in a caller's certificate are checked only on the peer port.
    let elsewhere = issue(7, (2020, 2120), &["10.1.2.3"]);
    let at = |port: &str| get(port, &it.authority.file, Some(&elsewhere), "/version");
    assert_eq!(at(&it.clients).map(|(status, _)| status), Ok(200));
    assert!(at(&it.peers).is_err());
    let parts = ["peer endpoint", "valid for 10.1.2.3, not 127.0.0.1", "\"serial\":\"07\""];
    it.member.wait_for_log(&parts);
}

#[test]
fn plaintext_clients_get_an_explanation() {
    let it = secured("tls-plain");
    let mut socket = TcpStream::connect(&it.clients).expect("it listens");
    socket.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("answered, then closed");
    assert_eq!(
        answer,
        "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
    );
    it.member.wait_for_log(&["client sent an HTTP request to an HTTPS server", "127.0.0.1:"]);
    let answer = get(&it.member.client(), &it.authority.file, None, "/version");
    assert!(answer.is_err(), "{answer:?}");
    it.member.wait_for_log(&["a TLS handshake on a port that does not serve TLS"]);
}

#[test]
fn changed_certificates_count_from_the_next_handshake_on() {
    let it = secured("tls-renewed");
    let guest = it.authority.issue(&Subject::new("guest", 2));
    let connect = || connect(&it.clients, &it.authority.file, Some(&guest)).expect("TCP");
    let original = certificate_of(&it.server);
    let mut old = connect();
    assert_eq!(request(&mut old, "/version", false).expect("answered").0, 200);

    // While the new certificate has no matching key, the server keeps using the old pair.
    let (certificate, key) = it.authority.make(&Subject::new("server", 8));
    std::fs::write(&it.server.certificate, certificate).expect("written");
    let mut half = connect();
    assert_eq!(request(&mut half, "/version", false).expect("answered").0, 200);
    assert_eq!(served_certificate(&half), original);
    it.member.wait_for_log(&["cannot load the changed certificate files", "does not match"]);

    std::fs::write(&it.server.key, key).expect("written");
    let mut new = connect();
    assert_eq!(request(&mut new, "/version", false).expect("answered").0, 200);
    assert_ne!(served_certificate(&new), original);
    assert_eq!(served_certificate(&new), certificate_of(&it.server));
    // Existing connections survive the change of certificate.
    assert_eq!(request(&mut old, "/version", false).expect("still there").0, 200);

    // A newly revoked certificate is refused at its next handshake.
    std::fs::write(it.dir.path().join("revoked.crl"), it.authority.revoke(&[2])).expect("written");
    assert!(request(&mut connect(), "/version", true).is_err());
    it.member.wait_for_log(&["revoked", "CN=guest"]);
}

#[tokio::test]
async fn a_certificate_names_its_user_to_grpc_and_json() {
    let it = secured("tls-user");
    let web = HttpClient::new(&it.member.client());
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"x"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        web.ok(&format!("/v3/auth/{path}"), body);
    }
    let root = it.authority.issue(&Subject::new("root", 2));
    let nobody = it.authority.issue(&Subject::new("nobody", 3));
    assert_eq!(put(&it.clients, &it.authority.file, &root).await, "0");
    assert_ne!(put(&it.clients, &it.authority.file, &nobody).await, "0");
    let json =
        "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    let mut stream = connect(&it.clients, &it.authority.file, Some(&root)).expect("TCP");
    stream.write_all(json.as_bytes()).expect("sent");
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).expect("answered");
    assert_eq!(&answer, b"HTTP/1.1 200");
}

/// A cluster whose members authenticate each other with peer certificates keeps serving while those
/// certificates are renewed.
#[test]
fn a_cluster_goes_on_while_its_certificates_are_renewed() {
    let flags = ["--peer-client-cert-auth", "--peer-cert-allowed-cn=m1,m2,m3"];
    let mut cluster = Cluster::prepare("tls-cluster", 3, &flags);
    let authority = CertificateAuthority::new(cluster.dir.path(), "house");
    let pairs: Vec<Pair> =
        (1..=3).map(|n| authority.issue(&Subject::new(&format!("m{n}"), n))).collect();
    let initial: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    let initial = initial.join(",").replace("http:", "https:");
    for (member, pair) in cluster.members.iter_mut().zip(&pairs) {
        member.args.extend(flag("peer-cert-file", &pair.certificate));
        member.args.extend(flag("peer-key-file", &pair.key));
        member.args.extend(flag("peer-trusted-ca-file", &authority.file));
        member.set_flag("--initial-cluster", &initial);
        member.set_peer_url(&member.peer_url().replace("http:", "https:"));
        member.start();
    }
    let write = |member: &Member, value: &str| {
        let body = format!("{{\"key\":\"YQ==\",\"value\":\"{value}\"}}");
        HttpClient::new(&member.client()).ok("/v3/kv/put", &body);
    };
    for member in &cluster.members {
        member.wait_until_serving();
        write(member, "YQ==");
    }
    // Two members have no replica of this keyspace. They forward the put to a peer port that
    // accepts only TLS with a member's certificate.
    ok(&cluster.members[0], &["keyspace", "create", "single", "--replicas=1"]);
    for member in &cluster.members {
        ok(member, &["--keyspace=single", "put", "k", "v"]);
    }

    // Each member serves its new certificate without a restart.
    for (at, (member, pair)) in cluster.members.iter().zip(&pairs).enumerate() {
        let served = || {
            let peers = format!("127.0.0.1:{}", member.peer_port);
            let mut stream = connect(&peers, &authority.file, Some(pair)).expect("TCP");
            assert_eq!(request(&mut stream, "/version", true).expect("answered").0, 200);
            served_certificate(&stream)
        };
        let old = certificate_of(pair);
        assert_eq!(served(), old, "{}", member.name);

        authority.renew(pair, &Subject::new(&member.name, 10 + at as u64));
        let new = certificate_of(pair);
        assert_ne!(new, old);
        assert_eq!(served(), new, "{}", member.name);
        write(member, "Yw==");
    }

    // Restarts make the members connect to each other again, with the new certificates.
    for at in 0..3 {
        cluster.members[at].kill();
        cluster.members[(at + 1) % 3].wait_until_serving();
        cluster.members[at].start();
        cluster.members[at].wait_until_serving();
        write(&cluster.members[at], "Yg==");
    }

    // A certificate with a member's name is refused if another CA issued it.
    let forged =
        CertificateAuthority::new(cluster.dir.path(), "forged").issue(&Subject::new("m1", 9));
    let peers = format!("127.0.0.1:{}", cluster.members[0].peer_port);
    assert!(get(&peers, &authority.file, Some(&forged), "/members").is_err());
    let (status, text) =
        get(&peers, &authority.file, Some(&pairs[1]), "/members").expect("a member");
    assert_eq!((status, text.matches("peerURLs").count()), (200, 3), "{text}");
}

/// The peer port answers HTTP requests as etcd's does, and logs when the caller is an etcd member.
#[test]
fn the_peer_port_answers_http() {
    let cluster = Cluster::start("tls-strangers", 1, &[]);
    let member = &cluster.members[0];
    let peers = format!("127.0.0.1:{}", member.peer_port);
    assert_eq!(http_get(&peers, "/version").expect("answered").0, 200);
    assert_eq!(http_get(&peers, "/health").expect("answered").0, 200);
    let (status, text) = http_get(&peers, "/members").expect("answered");
    assert!(status == 200 && text.contains(&member.peer_url()), "{text}");
    assert_eq!(http_get(&peers, "/v3/kv/range").expect("answered").0, 404);
    let raft = http_get(&peers, "/raft/stream/message/1").expect("answered");
    assert_eq!(raft, (412, "incompatible version\n".to_string()));
    member.wait_for_log(&["an etcd member tried to connect as a peer"]);
    let mut socket = TcpStream::connect(&peers).expect("it listens");
    socket.write_all(b"\xff\xff\xff\xff neither").expect("sent");
    let mut nothing = Vec::new();
    let _ = socket.read_to_end(&mut nothing);
    assert!(nothing.is_empty());
    member.wait_for_log(&["neither the peer protocol nor HTTP"]);
}
