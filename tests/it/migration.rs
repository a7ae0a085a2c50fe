//! Live migration and standbys, with real processes. tests/faults/migration.rs adds kills under load.

mod real_etcd;
mod slow_source;
mod two_writers;

use crate::harness::{
    Cluster, CommandOutput, Member, WAIT_TIMEOUT, etcd_server, http, http_get, quorate,
};
use crate::http_client::{HttpClient, b64};
use crate::pages::{commands, run_page, run_script};
use quorate_requires::requires;
use quorate_test_support::ca::{CertificateAuthority, Subject};
use quorate_test_support::wait;
use std::process::Command;
use std::time::{Duration, Instant};

/// Runs `quorate ctl` at a member. `line` is split at spaces.
fn ctl(member: &Member, line: &str) -> CommandOutput {
    let scheme = if member.args.iter().any(|it| it.contains("https:")) { "https" } else { "http" };
    let mut command = Command::new(quorate());
    command.args(["ctl", &format!("--endpoints={scheme}://{}", member.client())]);
    command.args(line.split(' ')).output().expect("quorate starts").into()
}

#[track_caller]
fn ok(member: &Member, line: &str) -> String {
    let ran = ctl(member, line);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran.stdout
}

/// Repeats a command until its output contains `text`.
#[track_caller]
fn wait_for_output(member: &Member, line: &str, text: &str) {
    wait::until(&format!("{line} prints {text:?}"), || {
        let ran = ctl(member, line);
        wait::require(ran.stdout.contains(text), || format!("{ran:?}"))
    });
}

fn etcd(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare("source", 1, flags);
    cluster.members[0].binary = etcd_server();
    cluster
}

fn started(mut cluster: Cluster) -> Cluster {
    cluster.members[0].start();
    cluster.wait_ready();
    cluster
}

/// Starts a cluster that follows `source`.
fn follower(source: &Member, flags: &str) -> Cluster {
    let target = Cluster::start("target", 1, &["--bcrypt-cost=4"]);
    let start = format!("migrate start --source-endpoints={} {flags}", source.client());
    ok(&target.members[0], start.trim());
    ok(&target.members[0], "--user=root:p migrate status --wait");
    target
}

/// Starts an etcd with auth, the administrators root and admin, and the users ann and bob, who may each
/// use the key of their name. All have the password p.
fn etcd_with_users(flags: &[&str]) -> Cluster {
    let source = started(etcd(&[flags, &["--bcrypt-cost=4"]].concat()));
    let old = &source.members[0];
    for (user, role) in [("root", "root"), ("admin", "root"), ("ann", "ann"), ("bob", "bob")] {
        if role != "root" {
            ok(old, &format!("role add {role}"));
            ok(old, &format!("role grant-permission {role} readwrite {user}"));
        }
        ok(old, &format!("user add {user}:p"));
        ok(old, &format!("user grant-role {user} {role}"));
    }
    ok(old, "auth enable");
    source
}

fn post(member: &Member, path: &str, json: &str) -> String {
    http(&member.client(), "POST", &format!("/v3/{path}"), json).unwrap().1
}

/// Raises NOSPACE or CORRUPT for the member 1.
fn raise(member: &Member, alarm: &str) {
    let request = format!(r#"{{"action":"ACTIVATE","alarm":"{alarm}","memberID":1}}"#);
    assert!(post(member, "maintenance/alarm", &request).contains(alarm));
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn the_page_on_migration() {
    let etcd = etcd_server();
    let beside = etcd.parent().expect("a directory");
    run_script("live-migration", &commands("from-etcd/migration.md"), "127.3.66", &[beside]);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_page_on_standbys() {
    run_page("recovery/standby.md", "127.3.67");
}

#[requires(quorate, etcd)]
#[test]
fn etcd_with_tls_and_auth_becomes_a_keyspace_and_its_credentials_stay_hidden() {
    let (mut source, target) = (etcd(&[]), Cluster::start("target", 1, &[]));
    let dir = source.dir.path().to_path_buf();
    let (ca, other) = ["ca", "other"].map(|name| CertificateAuthority::new(&dir, name)).into();
    let (pair, old) = (ca.issue(&Subject::new("member", 1)), &mut source.members[0]);
    let [ca, other, certificate, key] =
        [ca.file, other.file, pair.certificate, pair.key].map(|it| it.display().to_string());
    let url = format!("https://{}", old.client());
    old.set_flag("--listen-client-urls", &url);
    old.set_flag("--advertise-client-urls", &url);
    old.args.extend([format!("--cert-file={certificate}"), format!("--key-file={key}")]);
    old.args.extend([format!("--trusted-ca-file={ca}"), "--client-cert-auth".into()]);
    old.start();
    let (old, new) = (&*old, &target.members[0]);
    let tls = format!("--cacert={ca} --cert={certificate} --key={key}");
    wait_for_output(old, &format!("{tls} put shop/a 1"), "OK");
    for line in [
        "user add root:hunter2-hunter2",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop readwrite shop/ --prefix",
        "user add app:app",
        "user grant-role app shop",
        "auth enable",
    ] {
        ok(old, &format!("{tls} {line}"));
    }
    // A continuous backup reads etcd with the same code.
    let backup =
        format!("utl backup run {} --once --endpoints={url} {tls}", dir.join("b").display());
    let mut command = Command::new(quorate());
    let ran = command.args(backup.split(' ')).arg("--user=root:hunter2-hunter2").output().unwrap();
    assert!(ran.status.success(), "{ran:?}");

    for line in
        ["user add root:own", "user add guest:guest", "user grant-role root root", "auth enable"]
    {
        ok(new, line);
    }

    let migrate = |line: &str| ctl(new, &format!("--user=root:own --keyspace=shop migrate {line}"));
    let access = format!(
        "--source-endpoints={url} {} --source-user=root:hunter2-hunter2",
        tls.replace("--", "--source-")
    );
    for (right, wrong, cause) in [
        (url.clone(), format!("https://127.0.0.1:{}", crate::harness::free_port()), "refused"),
        (ca.clone(), other, "certificate"),
        (format!(" --source-cert={certificate} --source-key={key}"), String::new(), "certificate"),
        ("https:".into(), "http:".into(), "clear text"),
        ("hunter2-hunter2".into(), "wrong".into(), "authentication failed"),
        ("root:hunter2-hunter2".into(), "app:app".into(), "root role"),
    ] {
        for step in ["check", "start"] {
            migrate(&format!("{step} {}", access.replace(&right, &wrong))).fails(cause);
        }
    }
    ctl(new, &format!("--user=guest:guest migrate check {access}")).fails("permission denied");
    assert!(!ok(new, "--user=root:own keyspace list").contains("shop"));

    for line in [&format!("start {access}"), "status --wait", "forward"] {
        assert_eq!(migrate(line).code, 0, "{line}: {:?}", migrate(line));
    }
    let app = |line: &str| ctl(new, &format!("--keyspace=shop --user=app:app {line}"));
    assert_eq!(app("put shop/b 2").code, 0);
    app("put other 3").fails("permission denied");
    ctl(new, "--keyspace=shop --user=root:hunter2-hunter2 user revoke-role root root")
        .fails("--source-user");
    assert!(ok(old, &format!("{tls} --user=app:app get shop/b")).contains('2'));

    // A login by certificate is protected too.
    let root =
        |line: &str| ctl(new, &format!("--keyspace=shop --user=root:hunter2-hunter2 {line}"));
    for line in ["user add member --no-password", "user grant-role member root"] {
        assert_eq!(root(line).code, 0);
    }
    assert_eq!(
        migrate(&format!("start {}", access.split(" --source-user").next().unwrap())).code,
        0
    );
    root("user revoke-role member root").fails("--source-user");

    let snapshot = dir.join("all.db");
    ok(new, &format!("--user=root:own snapshot save {}", snapshot.display()));
    let login = format!("Basic {}", b64("root:own"));
    let shown = [
        String::from_utf8_lossy(&std::fs::read(snapshot).unwrap()).into_owned(),
        migrate("status -w json").stdout,
        HttpClient::new(&new.client()).with("Authorization", &login).get("/metrics").1,
        new.log_text(),
    ];
    assert!(shown[0].contains("shop/b") && shown[2].contains("phase=\"forwarding\""));
    assert!(shown.iter().all(|it| !it.contains("hunter2") && !it.contains("PRIVATE KEY")));

    let switched = migrate("switch");
    assert!(switched.stdout.contains("equal at revision 3"), "{switched:?}");
    ctl(old, &format!("{tls} --user=app:app put shop/c 3")).fails("corrupt");
    assert_eq!(app("put shop/c 3").code, 0);
    migrate("abort").fails("cannot be undone");
}

#[requires(quorate, etcd)]
#[test]
fn limits_that_are_too_small_are_refused() {
    let source = started(etcd(&["--max-txn-ops=200", "--max-request-bytes=2000000"]));
    let line = format!("migrate start --source-endpoints={}", source.endpoints());
    for _ in 0..10 {
        ok(&source.members[0], &format!("put large {}", "v".repeat(100_000)));
    }
    let right =
        ["--max-txn-ops=200", "--max-request-bytes=2000000", "--quota-backend-bytes=9000000"];
    for (at, wrong) in ["199", "1900000", "500000"].into_iter().enumerate() {
        let name = right[at].split('=').next().unwrap();
        let (wrong, mut flags) = (format!("{name}={wrong}"), right);
        flags[at] = &wrong;
        let target = Cluster::start("target", 1, &flags);
        ctl(&target.members[0], &line).fails(name);
        assert!(ok(&target.members[0], "migrate status").contains("no source"));
    }
    let target = Cluster::start("target", 1, &right);
    ok(&target.members[0], "put own data");
    ctl(&target.members[0], &line).fails("never written to");
    ok(&target.members[0], &format!("--keyspace=new {line}"));
}

#[requires(quorate, etcd)]
#[test]
fn a_compaction_is_caught_up_with_and_a_recreated_source_is_reported() {
    let (mut source, mut target) = (started(etcd(&[])), Cluster::start("target", 1, &[]));
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    for line in ["put kept 1", "put gone 2", "put changed 3"] {
        ok(old, line);
    }
    ok(new, &format!("migrate start --source-endpoints={}", old.client()));
    ok(new, "migrate status --wait");
    ctl(new, "put own write").fails("read-only copy");

    new.kill();
    for line in ["del gone", "put changed 4", "put new 5", "put new 6", "compaction 8 --physical"] {
        ok(old, line);
    }
    new.start();
    wait_for_output(new, "migrate status", "equal at revision 8");
    let all = "get a z";
    let expected = ok(old, all);
    assert_eq!(ok(new, all), expected);

    // The same flags give the new cluster the same ID.
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    wait_for_output(new, "migrate status", "diverged");
    wait_for_output(new, "diagnose -w json", "migration-diverged");
    assert_eq!(ok(new, &format!("{all} --consistency=s")), expected);
    ctl(new, "migrate promote --source-lost").fails("not lost");
    old.kill();
    ctl(new, "migrate promote --source-lost").fails("--last-revision=8");
    ok(new, "migrate promote --source-lost --last-revision=8");
    ok(new, "put own write");
    ctl(new, "get own --rev=9").fails("compacted");
    assert_eq!(ok(new, &format!("{all} --rev=8")), expected);
}

#[requires(quorate, etcd)]
#[test]
fn a_large_etcd_is_not_asked_for_a_hash_until_it_is_fenced() {
    let (source, target) = (started(etcd(&[])), Cluster::start("target", 1, &[]));
    let (old, new) = (&source.members[0], &target.members[0]);
    let value = "dnZ2".repeat(300_000);
    for key in 'a'..='t' {
        let put = format!(r#"{{"key":"{key}AAA","value":"{value}"}}"#);
        assert_eq!(http(&old.client(), "POST", "/v3/kv/put", &put).unwrap().0, 200);
    }
    let hashes = || {
        let metrics = http_get(&old.client(), "/metrics").unwrap().1;
        let name = "etcd_mvcc_hash_rev_duration_seconds_count ";
        metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_string()
    };
    ok(new, &format!("migrate start --source-endpoints={}", old.client()));
    wait_for_output(new, "migrate status", "equal at revision 21");
    assert_eq!(hashes(), "0");
    ok(new, "migrate switch --ignore-other-clients");
    assert_eq!(hashes(), "1");
}

#[requires(quorate)]
#[test]
fn a_source_that_has_lost_a_compaction_is_reported() {
    let [mut source, mut target] = ["source", "target"].map(|name| Cluster::start(name, 1, &[]));
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    for line in ["put a 1", "put b 1", "compaction 2"] {
        ok(old, line);
    }
    ok(new, &format!("migrate start --source-endpoints={}", old.client()));
    wait_for_output(new, "migrate status", "equal at revision 3");
    new.kill();
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    wait_for_output(old, "put a 2", "OK");
    ok(old, "put b 1");
    new.start();
    wait_for_output(new, "migrate status", "diverged");
}

#[requires(quorate)]
#[test]
fn a_standby_switches_nothing_after_an_abort_or_while_a_keyspace_is_deleted() {
    let [source, target] = ["source", "target"].map(|name| Cluster::start(name, 1, &[]));
    let (old, new) = (&source.members[0], &target.members[0]);
    for name in ["kept", "gone"] {
        ok(old, &format!("keyspace create {name}"));
    }
    ok(new, &format!("migrate start --all-keyspaces --source-endpoints={}", old.client()));
    ok(new, "migrate status --all-keyspaces --wait");

    // After this put, the switch watches the source's clients for two seconds.
    ok(old, "put recent request");
    std::thread::scope(|scope| {
        let switch = scope.spawn(|| ctl(new, "migrate switch"));
        while !switch.is_finished() {
            ok(new, "migrate abort");
        }
        switch.join().unwrap().fails("was aborted");
    });
    ok(old, "put still writable");

    ok(old, "keyspace delete gone");
    wait_for_output(new, "migrate status", "has deleted keyspace gone");
    ctl(new, "migrate promote --all-keyspaces").fails("nothing was switched");
    ok(old, "--keyspace=kept put still writable");
    ok(new, "keyspace delete gone");
    wait_for_output(new, "migrate promote --all-keyspaces", "stop the source");
    ctl(old, "--keyspace=kept put fenced write").fails("corrupt");
    wait_for_output(old, "diagnose -w json", "the alarm is its fence");
}
