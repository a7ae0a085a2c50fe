//! A tenant's certificate reaches only its keyspace, and only root learns which tenants exist.

use super::Site;
use crate::harness::http_get;
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::{ctl, ok};

#[test]
fn a_tenants_certificate_reaches_only_its_keyspace() {
    // A trusted CA file alone also makes certificates mandatory.
    for flags in [&["--client-cert-auth"][..], &[]] {
        let site = Site::prepare("tenant-certificate", 1, flags).start();
        for keyspace in ["team", "other"] {
            ok(site.first(), &["keyspace", "create", keyspace]);
        }
        for keyspace in ["default", "team", "other"] {
            ok(site.first(), &["--keyspace", keyspace, "put", "k", keyspace]);
        }

        let tenant = site.issue("root@team", 2);
        for address in [&site.secure, &site.team] {
            assert_eq!(site.ctl(address, &tenant, &["get", "k"]).stdout, "k\nteam\n");
        }
        for keyspace in ["default", "other", "root@other"] {
            let get = ["--keyspace", keyspace, "get", "k"];
            site.ctl(&site.secure, &tenant, &get).fails("names two keyspaces");
        }

        ok(site.first(), &["keyspace", "delete", "team", "--now"]);
        site.ctl(&site.secure, &tenant, &["get", "k"]).fails("reaches only keyspace \"team\"");

        ok(site.first(), &["user", "add", "app@node1", "--no-password"]);
        for (serial, name) in [(3, "ann@other.example"), (4, "app@node1")] {
            let ran = site.ctl(&site.secure, &site.issue(name, serial), &["get", "k"]);
            assert_eq!(ran.stdout, "k\ndefault\n", "{name}: {ran:?}");
        }
    }
}

#[test]
fn only_root_sees_the_series_of_tenants_on_a_client_listener() {
    let site = Site::prepare("tenant-metrics", 1, &[]).start();
    let member = site.first();
    ok(member, &["keyspace", "create", "acme"]);
    for (keyspace, root) in [("acme", "root:own"), ("default", "root:secret")] {
        ok(member, &["--keyspace", keyspace, "user", "add", root]);
        ok(member, &["--keyspace", keyspace, "user", "add", "eve:pw"]);
        ok(member, &["--keyspace", keyspace, "auth", "enable"]);
    }

    for (keyspace, user, is_named) in [
        ("default", None, false),
        ("default", Some("eve:pw"), false),
        ("default", Some("root:own"), false),
        ("default", Some("root:secret"), true),
        ("acme", None, false),
        ("acme", Some("eve:pw"), false),
        ("acme", Some("root:own"), true),
    ] {
        let mut web = HttpClient::new(&member.client()).with("quorate-keyspace", keyspace);
        if let Some(user) = user {
            web = web.with("Authorization", &format!("Basic {}", b64(user)));
        }

        let (status, page) = web.get("/metrics");
        assert_eq!((status, page.contains("acme")), (200, is_named), "{user:?} in {keyspace}");
    }
    assert!(http_get(&site.metrics, "/metrics").expect("a page").1.contains("acme"));

    let says_unchecked = |user| ctl(member, &[user, "diagnose"]).stdout.contains("only root may");
    assert!(says_unchecked("--user=eve:pw") && !says_unchecked("--user=root:secret"));
}
