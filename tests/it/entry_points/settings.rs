//! A setting that would silently admit more callers than it seems to is refused.

use crate::harness::{Cluster, CommandOutput, Member, WAIT_TIMEOUT, quorate};
use quorate_test_support::ca::{CertificateAuthority, Subject};
use std::process::Command;

#[track_caller]
fn refuses_to_start(member: &mut Member, why: &str) {
    member.start();
    assert!(!member.wait_for_exit(WAIT_TIMEOUT).success());
    member.wait_for_log(&[why]);
}

#[test]
fn client_certificates_need_a_named_ca() {
    let mut cluster = Cluster::prepare("unnamed-ca", 1, &["--client-cert-auth"]);
    let pair = CertificateAuthority::new(cluster.dir.path(), "house").issue(&Subject::new("m1", 1));

    let member = &mut cluster.members[0];
    member.set_flag("--listen-client-urls", &format!("https://{}", member.client()));
    member.add_flag(&format!("--cert-file={}", pair.certificate.display()));
    member.add_flag(&format!("--key-file={}", pair.key.display()));
    refuses_to_start(member, "--client-cert-auth needs --trusted-ca-file");
}

#[test]
fn a_configuration_file_does_not_cancel_a_restriction() {
    let mut cluster = Cluster::prepare("cancelled-flag", 1, &[]);
    let member = &mut cluster.members[0];
    let (client, peer) = (member.client(), member.peer_url());
    let settings = format!(
        "listen-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
         listen-peer-urls: {peer}\n"
    );
    std::fs::write(cluster.dir.path().join("config"), settings).expect("written");

    member.args = vec!["--config-file=config".into(), "--client-cert-auth".into()];
    refuses_to_start(member, "--client-cert-auth or ETCD_CLIENT_CERT_AUTH is set");

    member.args.pop();
    member.env = Some(vec![("ETCD_PEER_TRUSTED_CA_FILE", "ca.pem".into())]);
    refuses_to_start(member, "--peer-trusted-ca-file or ETCD_PEER_TRUSTED_CA_FILE is set");
}

#[test]
fn the_password_of_an_https_proxy_is_not_sent_in_plain_text() {
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("https://ann:secret@{}", proxy.local_addr().expect("an address"));

    let mut get = Command::new(quorate());
    get.env_clear().env("HTTPS_PROXY", url).args([
        "ctl",
        "--endpoints=store.test:2379",
        "get",
        "k",
    ]);
    CommandOutput::from(get.output().expect("it runs")).fails("reached without TLS");
}
