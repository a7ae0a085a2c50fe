//! Tests the web console in a real browser: what it shows of a cluster, and the actions it offers.

mod browser;
mod commands;
mod faults;
mod foreign_pages;
mod incidents;

use crate::diagnostics::verdict::{Verdict, two_leaders};
use crate::harness::{Cluster, http_get};
use crate::http_client::HttpClient;
use crate::keyspaces::ok;
use crate::placement::health::create_on;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use browser::Browser;
use quorate_engine::types::version::ClusterVersion;
use quorate_requires::requires;
use quorate_test_support::wait;
use serde_json::json;
use std::time::Instant;

#[requires(quorate, chromedriver, etcdctl)]
#[test]
fn a_cluster_in_a_browser() {
    let browser = Browser::open();
    let mut cluster = Cluster::start("console", 3, &[]);
    let member = cluster.members[0].client();
    let console = format!("http://{member}/console");
    browser.go(&console);
    browser.shows(&["Healthy", "leader", "follower", "Requests per second"]);
    browser.shows(&[
        env!("CARGO_PKG_VERSION"),
        &format!("cluster version {}", ClusterVersion::LATEST.0),
    ]);
    let down = cluster.members[2].name.clone();
    cluster.members[2].kill();
    let row = format!("\tunreachable\t{}", env!("CARGO_PKG_VERSION"));
    browser.shows(&["1 problem", &format!("{down} is unreachable"), &row]);
    cluster.members[2].start();

    // The keys tab shows key prefixes as folders, and shows each key's history. When the user saves
    // a key, the tab detects a concurrent change.
    let ctl = cluster.members[0].ctl();
    let run = |args: &[&str]| assert_eq!(ctl.run(args).code, 0, "{args:?}");
    for (key, value) in
        [("app/one/a", "1"), ("app/one/b", "<b>2</b>"), ("app/two", "3"), ("app/one/b", "new")]
    {
        run(&["put", key, value]);
    }
    browser.click("keys");
    browser.click("app/");
    browser.shows(&["one/ 2", "two"]);
    browser.click("one/");
    browser.click("b");
    browser.shows(&["version\n2", "History", "<b>2</b>"]);
    browser.click("Edit");
    browser.fill(".key textarea", "mine");
    run(&["put", "app/one/b", "theirs"]);
    browser.click("Save");
    browser.shows(&["The key has changed meanwhile", "theirs"]);
    browser.click("Overwrite");
    browser.click("Overwrite it");
    browser.shows(&["version\n4"]);
    assert_eq!(ctl.run(&["get", "app/one/b", "--print-value-only"]).stdout, "mine\n");
    browser.click("Delete");
    browser.click("Delete this key");
    browser.shows(&["This key does not exist"]);

    // With auth enabled, a user sees only the keys that their roles permit.
    for args in [
        &["user", "add", "root:pw"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "eve:pw"],
        &["role", "add", "reader"],
        &["role", "grant-permission", "reader", "read", "app/", "--prefix"],
        &["user", "grant-role", "eve", "reader"],
        &["auth", "enable"],
    ] {
        run(args);
    }
    browser.go(&format!("{console}#keys"));
    browser.fill("input[name=name]", "eve");
    browser.fill("input[name=password]", "wrong");
    browser.run("document.querySelector('form.sign-in button').click()", &[]);
    browser.shows(&["The user name or the password is wrong"]);
    browser.fill("input[name=password]", "pw");
    browser.run("document.querySelector('form.sign-in button').click()", &[]);
    browser.shows(&["as eve", "You may read: prefix app/"]);
    browser.click("users");
    browser.shows(&["reader", "read prefix app/"]);
    browser.go(&format!("{console}#keys/app%2F"));
    browser.shows(&["two"]);
    browser.click("New key");
    browser.fill(".new textarea", "x");
    browser.click("Create");
    browser.shows(&["Your roles do not permit this"]);
    browser.run("window.confirm = () => true", &[]);
    browser.click("Cancel");
}

#[requires(quorate, chromedriver)]
#[test]
fn unhealthy_keyspaces_are_named() {
    let browser = Browser::open();
    let mut cluster = Cluster::start("console-health", 3, &[]);
    let [first, second, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    ok(first, &["keyspace", "create", "billing"]);
    for (name, hosts) in [("blog", "m2"), ("shop", "m2,m3"), ("staging", "m3")] {
        create_on(first, name, hosts);
    }
    let console = format!("http://{}/console", first.client());
    browser.go(&format!("{console}#keyspaces"));
    // This member has no replica of `shop`, so it must get the key count from the members that do.
    browser.shows(&[
        "billing\tserving\t3 of 3 on every member",
        "shop\tserving\t2 of 2 on m2, m3\t1\t",
        "5.0 MB",
    ]);

    third.kill();
    browser.shows(&[
        "staging\tno-replicas\t0 of 1 on m3 unreachable: m3\tunknown",
        "shop\tno-quorum\t1 of 2",
        "billing\tunder-replicated\t2 of 3",
        "blog\tserving",
    ]);
    browser.screenshot("keyspaces");
    browser.click("cluster");
    browser.shows(&[
        "keyspace staging has no reachable replica",
        "keyspace shop has no quorum",
        "m3 is unreachable",
        "this browser gets no answer",
    ]);
    browser.agrees_with(|| Verdict::of(&first.client(), &[]));
    browser.screenshot("cluster");
    let link = browser.run("return document.querySelector('.wrong a').pathname", &[]);
    let page = http_get(&first.client(), link.as_str().expect("a path")).expect("a page");
    assert!(page.1.starts_with("# "), "{page:?}");
    browser.click("backups");
    browser.click("Save a snapshot");
    browser.shows(&["he snapshot would be incomplete", "staging"]);
    assert!(browser.download_with("Save what is available").contains("-incomplete.db "));
    browser.shows(&["The snapshot is incomplete", "staging", "--allow-incomplete"]);
    browser.screenshot("backups");
    browser.click("cluster");

    // Make the first member refuse all RPCs, by restarting it after a crash without a quorum.
    second.kill();
    first.kill();
    first.start();
    wait::until("the page", || http_get(&first.client(), "/console").is_ok());
    browser.run("location.reload()", &[]);
    browser.shows(&[
        "is catching up with the cluster",
        "connected to 0 of 2",
        "keyspace billing has no quorum",
    ]);
    browser.agrees_with(|| Verdict::of(&first.client(), &[]));
    browser.screenshot("catching-up");
    browser.click("keyspaces");
    browser.shows(&["Cannot list the keyspaces", "staging\tno-replicas"]);
    drop(cluster);
    // Reuse the browser, which is expensive to start.
    two_leaders_are_not_shown_as_healthy(&browser);
    axes_names_values_and_a_lost_source_are_readable(&browser);
}

fn axes_names_values_and_a_lost_source_are_readable(browser: &Browser) {
    let [source, cluster] =
        ["console-source", "console-text"].map(|name| Cluster::start(name, 1, &[]));
    let member = &cluster.members[0];
    let from = format!("--source-endpoints={}", source.endpoints());
    ok(member, &["keyspace", "create", "copy"]);
    ok(member, &["--keyspace=copy", "migrate", "start", &from]);
    drop(source);
    let old = Cluster::start("console-old", 1, &[]);
    ok(member, &["--keyspace=moved", "migrate", "start", "--source-endpoints", &old.endpoints()]);
    ok(member, &["--keyspace=moved", "migrate", "switch", "--ignore-other-clients"]);
    ok(member, &["user", "add", "a\n\u{202e}b", "--no-password"]);
    ok(member, &["put", "binary", &"\u{1}bytes".repeat(200)]);

    browser.go(&format!("http://{}/console#users", member.client()));
    browser.shows(&[r"a\x0a\xe2\x80\xaeb"]);
    browser.screenshot("names");
    browser.run("const Plot = uPlot; uPlot = function (...args) { return (window.plot = new Plot(...args)); }", &[]);
    browser.click("cluster");
    let is_minutes =
        "const x = window.plot?.scales.x; return x?.max - x?.min >= 60 && x.max - x.min < 600";
    wait::until("the time axis", || browser.run(is_minutes, &[]) == true);
    browser.screenshot("axes");

    browser.click("keys");
    browser.click("binary");
    browser.shows(&["000010"]);
    browser.screenshot("hex");
    let fits = "const view = document.querySelector('.value'); return view.scrollWidth <= view.clientWidth";
    assert_eq!(browser.run(fits, &[]), true);

    browser.click("keyspaces");
    browser.shows(&["copy\tcannot follow its source", "moved\told source is fenced"]);
    browser.screenshot("lost-source");
    wait::until("a write to the old source", || {
        ok(&old.members[0], &["alarm", "disarm"]);
        crate::harness::http(&old.endpoints(), "POST", "/v3/kv/put", r#"{"key":"aw=="}"#).unwrap().0
            == 200
    });
    browser.shows(&["moved\told source has taken writes"]);
}

fn two_leaders_are_not_shown_as_healthy(browser: &Browser) {
    let mut cluster = two_leaders();
    let second = cluster.members[1].client();
    browser.go(&format!("http://{second}/console"));
    browser.shows(&["1 problem", "does not know this page as a member of its cluster"]);

    // To the member that has started a cluster of its own, the page is a foreign one.
    let first = &mut cluster.members[0];
    first.kill();
    first.add_flag(&format!("--cors=http://{second}"));
    first.start();
    browser.shows(&["there are 2 leaders", "the member lists differ"]);
    browser.agrees_with(|| Verdict::of(&second, &[]));
    assert!(!browser.text().contains("Healthy"));
}

#[requires(quorate, chromedriver)]
#[test]
fn the_selected_keyspace_applies_to_keys_watch_users_and_backups() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-selector", 2, &["--bcrypt-cost=4"]);
    let member = &cluster.members[0];
    create_on(member, "shop", "m2");
    ok(member, &["put", "key-of-default", "1"]);
    ok(member, &["--keyspace=shop", "put", "key-of-shop", "2"]);
    let console = format!("http://{}/console", member.client());
    browser.go(&format!("{console}#keys"));
    browser.shows(&["key-of-default", "shop"]);
    browser.fill("select[name=keyspace]", "shop");
    browser.shows(&["key-of-shop"]);
    assert!(!browser.text().contains("key-of-default"));
    browser.click("New key");
    browser.fill(".new input", "added");
    browser.fill(".new textarea", "in the console");
    browser.click("Create");
    browser.click("added");
    browser.shows(&["History", "in the console"]);
    assert_eq!(ok(member, &["--keyspace=shop", "get", "added"]), "added\nin the console\n");
    assert_eq!(ok(member, &["get", "added"]), "");

    browser.click("watch");
    browser.shows(&["Watching"]);
    ok(member, &["put", "event-of-default", "1"]);
    ok(member, &["--keyspace=shop", "put", "event-of-shop", "2"]);
    browser.shows(&["event-of-shop"]);
    assert!(!browser.text().contains("event-of-default"));

    // A burst of events is rendered in batches, at most one every 200 ms.
    let begun = Instant::now();
    browser.run(
        "window.renders = 0;
         new MutationObserver(() => window.renders++).observe(document.querySelector('.history'), { childList: true });",
        &[],
    );
    let web = HttpClient::new(&member.client()).with("Quorate-Keyspace", "shop");
    for n in 1..=30 {
        let put = json!({ "key": BASE64_STANDARD.encode(format!("burst-{n}")) });
        web.ok("/v3/kv/put", &put.to_string());
    }
    browser.shows(&["burst-30", "burst-15", "event-of-shop"]);
    let renders = browser.run("return window.renders", &[]).as_u64().expect("a number");
    assert!(u128::from(renders) <= begun.elapsed().as_millis() / 200 + 1, "{renders} renders");

    // Each keyspace has its own users, and the page keeps a session for each.
    ok(member, &["--keyspace=shop", "user", "add", "clerk:pw"]);
    for (keyspace, root) in
        [("--keyspace=shop", "root:of-shop"), ("--keyspace=default", "root:of-default")]
    {
        ok(member, &[keyspace, "user", "add", root]);
        ok(member, &[keyspace, "auth", "enable"]);
    }
    // A user of a named keyspace may not list the keyspaces, so the console lets that user type the
    // keyspace's name.
    browser.go(&format!("{console}#keys"));
    browser.shows(&["Log in to the keyspace default"]);
    browser.fill("input[name=keyspace]", "typo");
    browser.shows(&["There is no keyspace of this name"]);
    browser.fill("input[name=keyspace]", "shop");
    browser.shows(&["Log in to the keyspace shop"]);
    browser.log_in("root", "of-shop");
    browser.shows(&["key-of-shop"]);
    browser.click("users");
    browser.shows(&["clerk"]);
    browser.screenshot("tenant");
    let is_shop_alone = |file: &str| {
        file.starts_with("quorate-shop-")
            && file.contains("key-of-shop")
            && !file.contains("key-of-default")
    };
    browser.click("backups");
    assert!(is_shop_alone(&browser.download_snapshot()));

    // The cluster's root can act as the root of a keyspace.
    browser.click("Log out");
    browser.click("keyspaces");
    browser.shows(&["Log in to the keyspace default"]);
    browser.log_in("root", "of-default");
    browser.click("shop");
    browser.click("Continue as the cluster's administrator");
    browser.shows(&["key-of-shop", "In shop as root (administrator)"]);
    browser.click("backups");
    assert!(is_shop_alone(&browser.download_snapshot()));
    browser.fill("select[name=keyspace]", "default");
    browser.shows(&["In default as root"]);
    assert!(browser.download_snapshot().contains("key-of-default"));
}

#[requires(quorate)]
#[test]
fn flags_turn_it_off() {
    for flag in ["--enable-console=false", "--enable-grpc-gateway=false"] {
        let cluster = Cluster::start("console-off", 1, &[flag]);
        let web = HttpClient::new(&cluster.members[0].client());
        assert_eq!(web.get("/console").0, 404, "{flag}");
    }
}

#[requires(quorate, chromedriver)]
#[test]
fn a_slow_cluster_is_not_taken_for_an_unreachable_one() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-slow", 3, &["--election-timeout=3000"]);
    browser.go(&format!("http://{}/console", cluster.members[0].client()));
    browser.shows(&["Requests per second"]);

    // Delay every request, and keep what the next surveys have heard from the members.
    let delay = "const fetchNow = window.fetch;
        window.surveys = [];
        window.fetch = async (url, options) => {
          if (url === '/console/findings') window.surveys.push(JSON.parse(options.body));
          await new Promise((done) => setTimeout(done, url.includes('kv/put') ? 11000 : 2500));
          return fetchNow(url, options);
        };
        import('/console/session.js')
          .then(({ Session }) => new Session('', { keyspace: 'default' }).write('kv/put', { key: 'aw==' }))
          .then(() => (window.put = 'done'), (error) => (window.put = error.message));";
    browser.run(delay, &[]);

    // The first survey may have begun before the delay.
    wait::until("two surveys", || browser.run("return window.surveys.length >= 2", &[]) == true);
    let have_read = browser.run("return window.surveys[1].map((it) => it.readMs !== null)", &[]);
    assert_eq!(have_read, json!([true, true, true]));

    wait::until("the put", || !browser.run("return window.put", &[]).is_null());
    assert_eq!(browser.run("return window.put", &[]), "done");
}
