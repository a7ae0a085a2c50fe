//! Tests URLs whose IPv6 address has a zone. Each test runs in its own network namespace, in which
//! the loopback interface has link-local addresses.

use crate::harness::{Cluster, CommandOutput, Member};
use crate::keyspaces::{ok, tool};
use quorate_requires::requires;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use std::process::Command;
use std::time::Duration;

/// Set once a test has restarted itself in its own namespace.
const INSIDE_VARIABLE: &str = "QUORATE_TEST_HAS_ZONES";
/// Zones by name and by number, and one on an address that needs none.
const HOSTS: [&str; 3] = ["[fe80::1%25lo]", "[fe80::2%251]", "[fd00::3%25lo]"];
const ADDRESSES: [&str; 3] = ["fe80::1", "fe80::2", "fd00::3"];

/// Runs `test`, which must be all that the current test does, in a new network namespace.
fn in_namespace(test: impl FnOnce()) {
    if std::env::var_os(INSIDE_VARIABLE).is_some() {
        return test();
    }

    let add = ADDRESSES.map(|address| format!("ip address add {address}/64 dev lo nodad && "));
    let script = format!("ip link set lo up && {}exec \"$@\"", add.concat());
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", &script, "sh"]);
    command.arg(std::env::current_exe().expect("the test binary"));
    command.args(["--exact", std::thread::current().name().expect("the test's name")]);
    command.env(INSIDE_VARIABLE, "1").env_remove("HTTPS_PROXY").env_remove("https_proxy");

    let ran = CommandOutput::from(command.output().expect("unshare runs"));
    assert!(ran.code == 0 && ran.stdout.contains(" 1 passed"), "{}{}", ran.stdout, ran.stderr);
}

/// Makes the member serve clients at `host` too, and returns that URL.
fn serve_at(member: &mut Member, scheme: &str, host: &str) -> String {
    let url = format!("{scheme}://{host}:2379");
    member.set_flag("--listen-client-urls", &format!("http://{},{url}", member.client()));
    member.set_flag("--advertise-client-urls", &url);
    url
}

#[track_caller]
fn ctl(args: &[&str]) -> String {
    let ran = tool("quoratectl", &[&["--command-timeout=30s"], args].concat());
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran.stdout
}

fn members_tools_and_a_migration_connect(scheme: &str) {
    let mut cluster = Cluster::prepare("zones", 3, &[]);
    let authority = CertificateAuthority::new(cluster.dir.path(), "house");
    let pair = authority.issue(&Subject { hosts: &ADDRESSES, ..Subject::new("member", 1) });
    let ca_file = authority.file.display();

    let peer_urls = HOSTS.map(|host| format!("{scheme}://{host}:2380"));
    let [first, second, third] = &peer_urls;
    let mut client_urls = Vec::new();
    for (at, member) in cluster.members.iter_mut().enumerate() {
        member.set_flag("--initial-cluster", &format!("m1={first},m2={second},m3={third}"));
        member.set_peer_url(&peer_urls[at]);
        client_urls.push(serve_at(member, scheme, HOSTS[at]));
        for side in ["", "peer-"] {
            member.add_flag(&format!("--{side}cert-file={}", pair.certificate.display()));
            member.add_flag(&format!("--{side}key-file={}", pair.key.display()));
        }
        member.add_flag(&format!("--peer-trusted-ca-file={ca_file}"));
        member.add_flag("--peer-client-cert-auth");
        member.start();
    }
    cluster.members.iter().for_each(Member::wait_until_serving);

    // The URLs are listed as they were given, and the tools can dial them.
    let list = ok(&cluster.members[0], &["member", "list"]);
    assert!(peer_urls.iter().all(|url| list.contains(url)), "{list}");
    let trust = format!("--cacert={ca_file}");
    for url in &client_urls {
        ctl(&[&trust, "--endpoints", url, "put", "key", "value"]);
    }
    ctl(&[&trust, "--endpoints", &client_urls[0], "endpoint", "health", "--cluster"]);

    // Outside a URL, the percent sign is not escaped.
    let has_tls = scheme == "https";
    let mut get = vec!["--endpoints=[fe80::1%lo]:2379", "get", "key"];
    get.extend(has_tls.then_some(trust.as_str()));
    assert_eq!(ctl(&get), "key\nvalue\n");

    let standby = Cluster::start("zones-standby", 1, &[]);
    let standby = &standby.members[0];
    let source = format!("--source-endpoints={}", client_urls[0]);
    let trust_source = format!("--source-cacert={ca_file}");
    let mut start = vec!["migrate", "start", &source];
    start.extend(has_tls.then_some(trust_source.as_str()));
    ok(standby, &start);
    ok(standby, &["migrate", "status", "--wait"]);
    assert_eq!(ok(standby, &["get", "key"]), "key\nvalue\n");
}

#[requires(namespaces)]
#[test]
fn zones_work_without_tls() {
    in_namespace(|| members_tools_and_a_migration_connect("http"));
}

#[requires(namespaces)]
#[test]
fn zones_work_with_tls() {
    in_namespace(|| members_tools_and_a_migration_connect("https"));
}

#[requires(namespaces)]
#[test]
fn a_self_signed_certificate_names_the_address_without_its_zone() {
    in_namespace(|| {
        let mut cluster = Cluster::prepare("zones-self-signed", 1, &["--auto-tls"]);
        let member = &mut cluster.members[0];
        let url = serve_at(member, "https", HOSTS[0]);
        member.start();
        member.wait_until_serving();

        let certificate = member.data_dir.join("fixtures/client/cert.pem");
        let trust = format!("--cacert={}", certificate.display());
        assert_eq!(ctl(&[&trust, "--endpoints", &url, "put", "key", "value"]), "OK\n");
    });
}

#[requires(namespaces)]
#[test]
fn an_unknown_zone_is_named() {
    in_namespace(|| {
        let why = "this machine has no network interface";
        let mut cluster = Cluster::prepare("zones-unknown", 1, &[]);
        let member = &mut cluster.members[0];
        let url = serve_at(member, "http", "[fe80::1%25absent0]");
        member.start();
        assert!(!member.wait_for_exit(Duration::from_secs(60)).success());
        member.wait_for_log(&[why, "absent0"]);

        tool("quoratectl", &["--endpoints", &url, "--command-timeout=1s", "get", "k"]).fails(why);
    });
}
