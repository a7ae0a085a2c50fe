//! What the page shows belongs to one user, keyspace and request; a destructive action needs a second step; and no
//! failure looks like a success. Each case runs in both browsers.

use super::browser::Browser;
use crate::harness::{Cluster, Member, TempDir, free_port};
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::{ctl, ok};
use quorate_requires::requires;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use quorate_test_support::wait;
use serde_json::json;
use std::process::Command;

#[requires(quorate, chromedriver)]
#[test]
fn in_chromium() {
    all_cases(&Browser::open());
}

#[requires(quorate, firefox, openssl)]
#[test]
fn in_firefox_and_with_a_certificate() {
    let dir = TempDir::new("firefox");
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let root = ca.issue(&Subject::new("root", 2));
    let import = "openssl pkcs12 -export -in $0 -inkey $1 -out root.p12 -passout pass:pw && \
                  pk12util -i root.p12 -d sql:. -W pw -K ''";
    let mut shell = Command::new("sh");
    shell.args(["-c", import]).args([&root.certificate, &root.key]).current_dir(dir.path());
    assert!(shell.status().expect("a shell").success());

    let browser = Browser::firefox(dir.path());
    all_cases(&browser);
    a_certificate_logs_in(&browser, &ca);
}

fn all_cases(browser: &Browser) {
    let mut cluster = Cluster::start("console-faults", 1, &["--bcrypt-cost=4"]);
    let member = &mut cluster.members[0];
    a_double_click_changes_nothing(browser, member);
    the_selector_names_the_keyspace_in_use(browser, member);
    any_bytes_can_be_written_and_compared(browser, member);
    what_is_shown_is_current(browser, member);
    no_edit_and_no_outcome_is_lost(browser, member);
    a_full_keyspace_comes_first(browser, member);
    a_watch_resumes_or_names_its_gap(browser, member);
    a_session_ends_with_its_user_and_survives_its_token(browser, member);
    drop(cluster);

    restarts_and_other_addresses(browser);
}

pub fn run(member: &Member, line: &str) -> String {
    ok(member, &Vec::from_iter(line.split(' ')))
}

fn value(member: &Member, key: &str) -> String {
    ok(member, &["get", key, "--print-value-only"]).trim_end().to_string()
}

fn a_double_click_changes_nothing(browser: &Browser, member: &Member) {
    run(member, "put click old");
    browser.visit(&member.client(), "#keys/?click");
    browser.click("Edit");
    browser.fill(".key textarea", "mine");
    run(member, "put click theirs");

    for pause_ms in [0, 100, 600] {
        browser.double_click("Save", pause_ms);
        assert_eq!(value(member, "click"), "theirs");
    }
    browser.run("window.confirm = () => true", &[]);
    browser.click("Cancel");

    browser.double_click("Delete", 100);
    browser.shows(&["Delete click?", "In the keyspace default"]);
    assert_eq!(value(member, "click"), "theirs");

    // The dialog was about the key as it was shown.
    run(member, "put click newer");
    browser.shows(&["newer"]);
    browser.click("Delete this key");
    browser.shows(&["The key has changed meanwhile"]);
}

fn the_selector_names_the_keyspace_in_use(browser: &Browser, member: &Member) {
    run(member, "keyspace create blog");
    browser.visit(&member.client(), "?keyspace=blog#keys");
    browser.shows(&["In blog without authentication"]);
    browser.fill("select[name=keyspace]", "default");
    browser.shows(&["In default without authentication", "click"]);
}

fn any_bytes_can_be_written_and_compared(browser: &Browser, member: &Member) {
    browser.visit(&member.client(), "#keys/odd%ff%0a/");
    browser.click("New key");
    browser.run("document.querySelector('.new input').value += 'k\\\\x00'; document.querySelector('.new input').dispatchEvent(new Event('input'))", &[]);
    browser.run("document.querySelector('.new [type=checkbox]').click()", &[]);
    browser.fill(".new textarea", r"a\x0d\xfe");
    browser.click("Create");
    browser.click(r"k\x00");
    browser.click("Edit");
    browser.fill(".key textarea", r"b\x0d\xfe");
    browser.click("Save");
    browser.shows(&["version\n2"]);
    let stored = run(member, "get odd --prefix --hex");
    assert_eq!(stored, "\\x6f\\x64\\x64\\xff\\x0a\\x2f\\x6b\\x00\n\\x62\\x0d\\xfe\n");

    let long = "é".repeat(300);
    for end in ["first", "second"] {
        ok(member, &["put", "long", &format!("{long}\n{end}")]);
    }
    run(member, "del long");
    browser.visit(&member.client(), "#keys/?long");
    browser.shows(&["This key does not exist", "deleted", "éé …"]);
    browser.run("document.querySelectorAll('summary')[1].click()", &[]);
    browser.shows(&[&long, "- first", "+ second"]);
}

fn what_is_shown_is_current(browser: &Browser, member: &Member) {
    let lease = run(member, "lease grant 500").split(' ').nth(1).unwrap().to_string();
    run(member, &format!("put long again --lease {lease}"));
    browser.shows(&["again", "expires in"]);

    let left = || browser.text().split("expires in ").nth(1).unwrap()[..3].to_string();
    let first = left();
    wait::until("the lease to count down", || left() < first);

    // While a folder loads, the previous one's keys are gone.
    browser.run("window.fetch = () => new Promise(() => {}); location.hash = 'keys/other/'", &[]);
    browser.shows(&["other/", "Loading"]);
    assert!(!browser.text().contains("click"));
}

fn no_edit_and_no_outcome_is_lost(browser: &Browser, member: &Member) {
    browser.visit(&member.client(), "#keys/?click");
    browser.click("Edit");
    browser.fill(".key textarea", "unsaved");
    browser.run("window.confirm = () => (window.asked = true) && false", &[]);
    browser.click("users");
    wait::until("the question", || browser.run("return window.asked", &[]) == true);
    assert_eq!(browser.run("return document.querySelector('textarea').value", &[]), "unsaved");

    let lose_answer = "const real = window.fetch;
        window.fetch = async (url, options) => {
          const response = await real(url, options);
          if (!options.body?.includes('request_put')) return response;
          window.fetch = real;
          throw new TypeError('lost');
        }";
    browser.run(lose_answer, &[]);
    browser.click("Save");
    browser.shows(&[
        "It is unknown whether the change was made",
        "now has the value that you have entered",
    ]);
    browser.click("Save");
    browser.click("Download");
    assert_eq!(value(member, "click"), "unsaved");
}

fn a_full_keyspace_comes_first(browser: &Browser, member: &Member) {
    run(member, "keyspace create zoo --quota=1MB");
    let large = quorate::kv::mvcc::incompressible_text(100_000);
    while ctl(member, &["--keyspace=zoo", "put", "k", &large]).code == 0 {}

    browser.visit(&member.client(), "#keyspaces");
    browser.shows(&["zoo\talarm"]);
    let first = "return document.querySelector('tbody tr').innerHTML";
    assert!(browser.run(first, &[]).as_str().unwrap().contains(r#"class="bad">alarm"#));

    // This leaves too little free for the alarm to clear by itself.
    run(member, "keyspace quota zoo 1300kB");
    browser.click("Disarm alarm");
    browser.click("Disarm it");
    wait::until("the alarm to go", || run(member, "--keyspace=zoo alarm list").is_empty());
    run(member, "keyspace delete zoo --now");
}

fn a_watch_resumes_or_names_its_gap(browser: &Browser, member: &mut Member) {
    browser.visit(&member.client(), "#watch/w%2F");
    browser.shows(&["Watching: 0 events"]);
    let mut while_cut_off = |lines: &[&str]| {
        browser.run("window.real ??= window.fetch; window.fetch = () => Promise.reject(new TypeError('cut'))", &[]);
        member.kill();
        browser.shows(&["The watch is interrupted", "This member is unreachable"]);
        member.start();
        member.wait_until_serving();

        lines.iter().for_each(|line| drop(run(member, line)));
        let revision = HttpClient::new(&member.client()).ok("/v3/maintenance/status", "{}")["header"]["revision"].clone();
        if lines.len() > 1 {
            run(member, &format!("compaction {}", revision.as_str().unwrap()));
        }
        browser.run("window.fetch = window.real", &[]);
    };

    while_cut_off(&["put w/kept 1"]);
    browser.shows(&["w/kept", "Watching: 1 event"]);
    while_cut_off(&["put w/lost 1", "put w/last 1"]);
    browser.shows(&["w/last", "are missing, because those were compacted"]);

    for batch in 0..3 {
        let puts =
            (0..100).map(|n| json!({ "request_put": { "key": b64(&format!("w/{batch}-{n}")) } }));
        HttpClient::new(&member.client())
            .ok("/v3/kv/txn", &json!({ "success": Vec::from_iter(puts) }).to_string());
    }
    browser.shows(&["302 events", "Only the newest 200"]);
}

fn a_session_ends_with_its_user_and_survives_its_token(browser: &Browser, member: &Member) {
    let setup = [
        "put secret top-secret",
        "put app/a 1",
        "put single 1",
        "user add root:pw",
        "user add eve:pw",
        "role add eve",
        "role grant-permission eve readwrite app/ --prefix",
        "role grant-permission eve read single",
        "user grant-role eve eve",
        "auth enable",
    ];
    for keyspace in ["blog", "default"] {
        setup.iter().for_each(|line| drop(run(member, &format!("--keyspace={keyspace} {line}"))));
    }

    // A tenant's first form shows no error, and only valid names stay in the selector.
    browser.visit(&member.client(), "?keyspace=blog#keys/?secret");
    browser.shows(&["Log in to the keyspace blog"]);
    assert_eq!(browser.run("return document.querySelectorAll('[role=alert]').length", &[]), 0);
    browser.fill("input[name=keyspace]", "Shop");
    browser.shows(&["Shop is no keyspace's name"]);
    assert_eq!(browser.run("return document.querySelector('[name=keyspace]').value", &[]), "blog");

    browser.log_in("root", "pw");
    browser.shows(&["top-secret", "Healthy"]);
    browser.click("Log out");
    browser.log_in("eve", "pw");
    browser.shows(&["You may read: prefix app/, key single", "Your roles do not permit this"]);
    assert_eq!(browser.run("return document.body.innerHTML.includes('top-secret')", &[]), false);

    browser.click("app/");
    browser.click("a");
    browser.click("Edit");
    browser.fill(".key textarea", "continued");
    browser.run("const open = document.createElement('dialog'); document.querySelector('.tab').append(open); open.showModal()", &[]);
    let change = json!({ "name": "eve", "password": "new" }).to_string();
    let web = HttpClient::new(&member.client()).with("Quorate-Keyspace", "blog");
    let login = web.ok("/v3/auth/authenticate", r#"{"name":"root","password":"pw"}"#);
    web.with("Authorization", login["token"].as_str().unwrap())
        .ok("/v3/auth/user/changepw", &change);

    browser.shows(&["Your session has expired"]);
    assert!(!browser.text().contains("app/a"));
    assert_eq!(browser.run("return document.activeElement.name", &[]), "password");
    browser.log_in("eve", "new");
    browser.click("Save");
    browser.shows(&["version\n2", "continued", "by eve"]);
    browser.lacks("expired");
}

fn restarts_and_other_addresses(browser: &Browser) {
    let port = free_port();
    let mut cluster =
        Cluster::prepare("console-restart", 3, &["--bcrypt-cost=4", "--keyspace-domain=kv.test"]);
    cluster.members[0].add_flag(&format!("--listen-keyspace-urls=shop=http://127.0.0.1:{port}"));
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    let [first, _, third] = &mut cluster.members[..] else { unreachable!("there are three") };
    run(first, "keyspace create shop");

    for address in [format!("127.0.0.1:{port}"), format!("shop.kv.test:{}", first.client_port)] {
        browser.visit(&address, "");
        browser.shows(&["Healthy", "In shop", "Keyspace shop"]);
        browser.click("backups");
        browser.shows(&["of keyspace shop only"]);
    }

    first.wait_for_log(&["raised the cluster version"]);
    ["user add root:pw", "auth enable"].iter().for_each(|line| drop(run(first, line)));
    browser.visit(&first.client(), "");
    browser.log_in("root", "pw");
    browser.shows(&["Healthy"]);
    browser.double_click("Make leader", 100);
    browser.shows(&["Transfer the leadership to"]);
    browser.click("Cancel");

    third.terminate();
    browser.shows(&["m3 is unreachable", "docs/concepts/failures.md"]);
    third.start();
    browser.shows(&["Healthy"]);
    browser.lacks("only root may see them");

    first.kill();
    browser.shows(&[
        "This member is unreachable",
        "What you see is as of",
        "Try the console of m2",
    ]);
}

fn a_certificate_logs_in(browser: &Browser, ca: &CertificateAuthority) {
    let own = ca.issue(&Subject::new("member", 1));
    let files = [("cert", &own.certificate), ("key", &own.key), ("trusted-ca", &ca.file)];
    let mut cluster = Cluster::prepare("console-certificate", 3, &["--client-cert-auth"]);
    let urls = [(); 3].map(|()| format!("https://127.0.0.1:{}", free_port()));
    for (member, url) in cluster.members.iter_mut().zip(&urls) {
        files
            .iter()
            .for_each(|(name, path)| member.add_flag(&format!("--{name}-file={}", path.display())));
        member.set_flag("--listen-client-urls", &format!("http://{},{url}", member.client()));
        member.set_flag("--advertise-client-urls", url);
        member.start();
    }
    cluster.wait_ready();
    for line in ["put k v", "user add root --no-password", "auth enable"] {
        run(&cluster.members[0], line);
    }

    browser.go(&format!("{}/console#keys/?k", urls[0]));
    browser.shows(&["In default as root (certificate)", "Healthy", "value size"]);
}
