//! A tenant's host name leads to its keyspace or nowhere, whichever members have `--keyspace-domain`.

use crate::harness::{Cluster, Member, WAIT_TIMEOUT, free_port};
use crate::http_client::b64;
use crate::keyspaces::{ctl_until_ok, ok, post_with_host};
use quorate_test_support::wait::{self, Wait};
use std::net::TcpStream;

/// Waits until a read through the host name `host` returns `expected`, which is a keyspace's value or an
/// error. A tenant's name must not lead to the default keyspace meanwhile.
#[track_caller]
fn leads_to(member: &Member, host: &str, expected: &str) {
    wait::until(&format!("{host} leads to {expected}"), || {
        let (_, text) = post_with_host(&member.client(), host, "/v3/kv/range", r#"{"key":"aw=="}"#);
        assert!(expected == "default" || !text.contains(&b64("default")), "{host}: {text}");
        wait::require(text.contains(&b64(expected)) || text.contains(expected), || text)
    });
}

fn restart(member: &mut Member, domain: &str) {
    member.kill();
    member.add_flag(&format!("--keyspace-domain={domain}"));
    member.start();
    member.wait_until_serving();
}

fn start(name: &str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(name, 3, flags);
    cluster.members[0].add_flag("--keyspace-domain=kv.test");
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();

    let first = &cluster.members[0];
    ok(first, &["keyspace", "create", "shop"]);
    ok(first, &["--keyspace=shop", "put", "k", "of the tenant"]);
    ok(first, &["put", "k", "default"]);
    cluster
}

#[test]
fn every_member_honours_the_domain_until_none_has_it() {
    let mut cluster = start("domain-shared", &[]);
    let [first, second, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    leads_to(third, "shop.kv.test", "of the tenant");
    leads_to(third, "shop.new.test", "default");

    // While the domain changes, both are in force.
    restart(second, "new.test");
    wait::until("the new domain", || {
        ok(third, &["--keyspace=shop", "member", "list"]).contains("shop.new.test")
    });
    restart(third, "");
    for host in ["shop.kv.test", "shop.new.test"] {
        leads_to(third, host, "of the tenant");
    }

    restart(first, "");
    leads_to(third, "shop.kv.test", "no longer selects a keyspace");
    leads_to(third, "etcd.kv.test", "default");
    leads_to(first, "shop.new.test", "of the tenant");
}

#[test]
fn a_member_refuses_a_tenants_name_until_an_upgrade_lets_it_learn_the_domain() {
    let cluster = start("domain-upgrade", &["--hold-cluster-version"]);
    let third = &cluster.members[2];
    leads_to(third, "shop.kv.test", "has not learnt the cluster's domain");
    leads_to(third, "etcd.example", "default");

    ctl_until_ok(third, &["upgrade", "finalize"]);
    leads_to(third, "shop.kv.test", "of the tenant");
}

#[test]
fn a_request_that_waits_for_a_joining_member_does_not_reach_the_default_keyspace() {
    let cluster = Cluster::start("domain-joining", 1, &["--keyspace-domain=kv.test"]);
    let first = &cluster.members[0];
    ok(first, &["keyspace", "create", "shop"]);
    ok(first, &["--keyspace=shop", "put", "k", "of the tenant"]);
    ok(first, &["put", "k", "default"]);

    let ports = (free_port(), free_port());
    let url = format!("http://127.0.0.1:{}", ports.1);
    let initial = format!("{},m2={url}", first.initial());
    ctl_until_ok(first, &["member", "add", "m2", "--peer-urls", &url]);

    // The request waits in the listener's queue, so it arrives before the member has any state.
    let mut second = Member::new(cluster.dir.path(), "m2", ports, &initial, "existing", &[]);
    second.start();
    Wait::within(WAIT_TIMEOUT)
        .every_ms(1)
        .until("the listener", || TcpStream::connect(second.client()).is_ok());
    leads_to(&second, "shop.kv.test", "of the tenant");
}
