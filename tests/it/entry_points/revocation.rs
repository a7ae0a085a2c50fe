//! A connection lasts only as long as its certificate would be accepted.

use super::Site;
use super::client::Connection;
use crate::harness::{Cluster, Member};
use crate::keyspaces::{ctl, ctl_until_ok, ok};
use crate::placement::health::create_on;
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use quorate_test_support::wait;
use std::time::{Duration, SystemTime};

const CLOSED: &str = "closed a connection whose certificate is no longer accepted";

async fn wait_until_closed(connection: &Connection) {
    wait::until_async("the connection's end", async || !connection.is_open().await).await;
}

#[tokio::test]
async fn every_list_applies_to_the_certificates_of_its_ca() {
    let site = Site::prepare("revoked-lists", 1, &[]);
    let new = CertificateAuthority::new(site.cluster.dir.path(), "new");
    let read = |authority: &CertificateAuthority| std::fs::read(&authority.file).expect("read");
    std::fs::write(&site.trusted_file, [read(&site.authority), read(&new)].concat())
        .expect("written");

    let lists = site.authority.revoke(&[2]) + &new.revoke(&[3]);
    std::fs::write(&site.crl_file, &lists).expect("written");
    let mut site = site.start();

    for (authority, serial, is_accepted) in
        [(&site.authority, 2, false), (&site.authority, 3, true), (&new, 2, true), (&new, 3, false)]
    {
        let own = authority.issue(&Subject::new("guest", serial));
        let connection = site.connect(&site.secure, &own).await;
        assert_eq!(connection.is_open().await, is_accepted, "{serial} of {:?}", authority.file);
    }

    // A list that is cut short is not skipped.
    std::fs::write(&site.crl_file, &lists[..lists.len() - 40]).expect("written");
    let member = &mut site.cluster.members[0];
    member.kill();
    member.start();
    assert!(!member.wait_for_exit(wait::WAIT_TIMEOUT).success());
    member.wait_for_log(&["revoked.crl", "truncated"]);
}

#[tokio::test]
async fn a_client_connection_ends_with_its_certificate() {
    let site = Site::prepare("revoked-clients", 1, &[]);
    let old = CertificateAuthority::new(site.cluster.dir.path(), "old");
    let house = std::fs::read(&site.authority.file).expect("read");
    let both = [house.clone(), std::fs::read(&old.file).expect("read")].concat();
    std::fs::write(&site.trusted_file, both).expect("written");
    let site = site.start();

    let end = SystemTime::now() + Duration::from_secs(4);
    let expiring = site.authority.issue_until(&Subject::new("expiring", 5), end);
    let expiring = site.connect(&site.secure, &expiring).await;
    assert!(expiring.is_open().await);

    let kept = site.connect(&site.secure, &site.issue("kept", 2)).await;
    let revoked = site.connect(&site.secure, &site.issue("revoked", 3)).await;
    let untrusted = site.connect(&site.secure, &old.issue(&Subject::new("untrusted", 4))).await;
    assert!(kept.is_open().await && revoked.is_open().await && untrusted.is_open().await);

    // A renewal that is only half done must not hold up the other files.
    std::fs::write(site.cluster.dir.path().join("server-1.key"), "").expect("written");

    std::fs::write(&site.crl_file, site.authority.revoke(&[3])).expect("written");
    wait_until_closed(&revoked).await;
    site.first().wait_for_log(&[CLOSED, "CN=revoked", "certificate revoked"]);

    std::fs::write(&site.trusted_file, house).expect("written");
    wait_until_closed(&untrusted).await;
    site.first().wait_for_log(&[CLOSED, "CN=untrusted", "unknown authority"]);

    wait_until_closed(&expiring).await;
    site.first().wait_for_log(&[CLOSED, "CN=expiring", "has expired"]);
    assert!(kept.is_open().await);
}

#[tokio::test]
async fn a_revoked_member_loses_its_connections_and_its_tunnels() {
    let mut cluster = Cluster::prepare("revoked-peers", 3, &[]);
    let authority = CertificateAuthority::new(cluster.dir.path(), "house");
    let initial: Vec<String> = cluster.members.iter().map(Member::initial).collect();
    let initial = initial.join(",").replace("http:", "https:");

    let crl_of = |member: &Member| member.log.with_extension("crl");
    let mut pairs = Vec::new();
    for (serial, member) in (1..).zip(&mut cluster.members) {
        let pair = authority.issue(&Subject::new(&member.name, serial));
        std::fs::write(crl_of(member), authority.revoke(&[])).expect("written");
        let flags = [
            format!("--peer-cert-file={}", pair.certificate.display()),
            format!("--peer-key-file={}", pair.key.display()),
            format!("--peer-trusted-ca-file={}", authority.file.display()),
            format!("--peer-crl-file={}", crl_of(member).display()),
        ];
        member.args.extend(flags);
        member.set_flag("--initial-cluster", &initial);
        member.set_peer_url(&member.peer_url().replace("http:", "https:"));
        member.start();
        pairs.push(pair);
    }
    cluster.wait_ready();

    // The third member forwards this watch to the first.
    let [first, second, third] = &cluster.members[..] else { unreachable!("there are three") };
    create_on(first, "team", "m1");
    ok(first, &["--keyspace=team", "put", "k", "earlier"]);
    ctl_until_ok(third, &["--keyspace=team", "get", "k"]);
    let create =
        pb::WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let client = Connection::plain(&third.client()).await.with("quorate-keyspace", "team");
    let mut watch =
        client.grpc("/etcdserverpb.Watch/Watch", &pb::WatchRequest { request_union }).await;
    assert!(watch.has_any(&["earlier"]).await);

    // The revoked member does not cooperate: its own list stays empty.
    for member in [first, second] {
        std::fs::write(crl_of(member), authority.revoke(&[3])).expect("written");
        member.wait_for_log(&[CLOSED, "CN=m3"]);
    }
    ctl_until_ok(first, &["put", "k", "later"]);
    ctl_until_ok(first, &["--keyspace=team", "put", "k", "later"]);

    let event = tokio::time::timeout(Duration::from_secs(3), watch.has_any(&["later"])).await;
    assert!(event.is_err(), "the watch waits for a host");
    assert_ne!(ctl(third, &["--command-timeout=1s", "put", "planted", "x"]).code, 0);
    assert_eq!(ok(third, &["get", "k", "--consistency=s"]), "");

    // With a new certificate, it returns without a restart.
    authority.renew(&pairs[2], &Subject::new("m3", 4));
    wait::until("the member's return", || ctl(third, &["get", "k"]).stdout == "k\nlater\n");
    assert!(watch.has_any(&["later"]).await);
}
