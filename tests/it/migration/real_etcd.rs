//! What only a real etcd shows: its costs, metrics, tokens and errors.

use super::*;
use crate::harness::{channel, free_port, runtime};
use futures_util::future::join_all;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;

/// Returns the sum of the series `name` for one gRPC method.
fn counted(member: &Member, name: &str, method: &str) -> f64 {
    let (page, method) =
        (http_get(&member.client(), "/metrics").unwrap().1, format!("\"{method}\""));
    let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(&method));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

fn calls(member: &Member, method: &str) -> f64 {
    counted(member, "grpc_server_started_total", method)
}

/// Puts keys of `key_bytes` below k/.
fn fill(member: &Member, count: usize, key_bytes: usize, value_bytes: usize) {
    runtime().block_on(async {
        let client = KvClient::new(channel(&member.client()));
        let put = async |number: usize| {
            let (key, value) =
                (format!("k/{number:0key_bytes$}").into(), vec![1; value_bytes].into());
            client.clone().put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        };
        join_all((0..count).map(put)).await;
    });
}

fn log_in(member: &Member, user: &str) -> String {
    let login = pb::AuthenticateRequest { name: user.into(), password: "p".into() };
    let token = async { AuthClient::new(channel(&member.client())).authenticate(login).await };
    runtime().block_on(token).unwrap().into_inner().token
}

/// Reads a key with a token, and returns the error or "ok".
fn get(member: &Member, token: &str, key: &'static str) -> String {
    let mut request =
        tonic::Request::new(pb::RangeRequest { key: key.into(), ..Default::default() });
    request.metadata_mut().insert("token", token.parse().unwrap());
    let got =
        runtime().block_on(async { KvClient::new(channel(&member.client())).range(request).await });
    got.map_or_else(|status| status.message().replace("etcdserver: ", ""), |_| "ok".into())
}

#[requires(quorate, etcd)]
#[test]
fn a_large_deletion_comes_in_one_response() {
    let source = started(etcd(&[]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&source.members[0], &target.members[0]);
    fill(old, 1_000, 5_000, 0);
    ok(new, "get caught-up");
    let sent = || counted(old, "grpc_server_msg_sent_total", "Watch");
    let before = sent();
    ok(old, "del --prefix k/");
    wait_for_output(new, "get --prefix k/ --count-only -w fields", "\"Count\" : 0");
    assert_eq!(sent() - before, 1.0);
}

#[requires(quorate, etcd)]
#[test]
fn forwarded_responses_share_one_budget() {
    let source = started(etcd(&[]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&source.members[0], &target.members[0]);
    fill(old, 1, 1, 1_400_000);
    ok(new, "migrate forward");
    let txn = async |reads: usize| {
        use pb::request_op::Request::{RequestPut, RequestRange};
        let mut ops =
            vec![RequestRange(pb::RangeRequest { key: "k/0".into(), ..Default::default() }); reads];
        ops.push(RequestPut(pb::PutRequest { key: "z".into(), ..Default::default() }));
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        let request = pb::TxnRequest { success, ..Default::default() };
        KvClient::new(channel(&new.client())).txn(request).await.map(drop)
    };
    runtime().block_on(async {
        assert!(txn(100).await.unwrap_err().message().contains("has applied the request"));
        assert!(join_all([25; 4].map(txn)).await.iter().any(Result::is_ok));
    });
    assert!(ok(old, "get z -w json").contains("\"version\":5"));
}

#[requires(quorate, etcd)]
#[test]
fn leases_are_renewed_through_a_grpc_proxy() {
    let (source, mut proxies) = (started(etcd(&[])), etcd(&[]));
    let (old, proxy) = (&source.members[0], &mut proxies.members[0]);
    let (to, own, dir) = (old.client(), proxy.client(), proxy.data_dir.display());
    let line = format!(
        "grpc-proxy start --endpoints={to} --listen-addr={own} --advertise-client-url={own} --data-dir={dir}"
    );
    proxy.args = line.split(' ').map(String::from).collect();
    proxy.start();
    wait_for_output(proxy, "put through proxy", "OK");
    let target = follower(proxy, "");
    ok(&target.members[0], "migrate forward");

    // One lease each. The proxy answers a second stream for a lease only with its next renewal, after a third
    // of the TTL, unless it has already seen the first stream end.
    for (lease, member) in [(7, &*proxy), (8, &target.members[0])] {
        post(old, "lease/grant", &format!(r#"{{"ID":{lease},"TTL":60}}"#));
        assert!(ok(member, &format!("lease keep-alive --once {lease}")).contains("TTL(60)"));
    }
}

#[requires(quorate, etcd, etcd_35)]
#[test]
fn clients_are_seen_through_a_separate_http_port() {
    let url = format!("http://127.0.0.1:{}", free_port());
    let mut source = etcd(&[&format!("--listen-client-http-urls={url}")]);
    let old = &mut source.members[0];
    old.start();
    wait_for_output(old, "put a 1", "OK");
    let target = follower(old, "");
    let new = &target.members[0];
    ctl(new, "migrate switch").fails("add a URL at which it serves /metrics");
    ok(new, &format!("migrate start --source-endpoints={},{url}", old.client()));
    ok(new, "migrate switch");
}

#[requires(quorate, etcd)]
#[test]
fn many_leases_are_not_read_again_and_long_ones_keep_their_time() {
    let source = started(etcd(&[]));
    let old = &source.members[0];
    runtime().block_on(async {
        let client = LeaseClient::new(channel(&old.client()));
        let grant =
            async |id| client.clone().lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await;
        assert!(join_all((1..=500).map(grant)).await.iter().all(Result::is_ok));
    });
    let target = follower(old, "");
    let new = &target.members[0];
    wait_for_output(new, "migrate status", "equal at");
    assert_eq!(calls(old, "LeaseTimeToLive"), 0.0);
    let left = |member| {
        let shown = ok(member, "lease timetolive 1 -w json");
        serde_json::from_str::<serde_json::Value>(&shown).unwrap()["ttl"].as_i64().unwrap()
    };
    while left(old) > 3594 {
        std::thread::sleep(Duration::from_millis(300));
    }
    ok(new, "migrate switch --ignore-other-clients");
    assert!(left(new) < 3598);
    assert!(ok(new, "lease list").contains("found 500 leases"));
    assert!(ok(new, "lease keep-alive --once 1").contains("TTL(3600)"));
}

#[requires(quorate, etcd)]
#[test]
fn enabling_auth_neither_locks_the_keyspace_out_nor_leaves_it_open() {
    let source = started(etcd(&["--bcrypt-cost=4"]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&source.members[0], &target.members[0]);
    for line in ["migrate forward", "put k secret", "user add root:p", "user grant-role root root"]
    {
        ok(new, line);
    }
    ctl(new, "auth enable").fails("could then not log in");
    let start = format!("migrate start --source-endpoints={} --source-user=root", old.client());
    ctl(new, &format!("{start}:wrong")).fails("cannot test");
    let bystander = follower(old, "");
    ok(new, &format!("{start}:p"));
    ok(new, "auth enable");
    ok(new, "--user=root:p put k other");

    wait::until("anonymous reads are refused", || {
        ctl(&bystander.members[0], "get k --consistency=s").code != 0
    });
}

#[requires(quorate, etcd)]
#[test]
fn one_token_works_on_both_sides() {
    let source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&source.members[0], &target.members[0]);
    let local = (0..60).map(|_| log_in(new, "ann")).max_by_key(String::len).unwrap();
    assert_eq!([get(new, &local, "ann"), get(old, &local, "ann")], ["ok", "invalid auth token"]);
    // etcd 3.4 accepts a sign, and waits for any index that it can parse.
    assert!(local.split_once('.').unwrap().1.parse::<i64>().is_err(), "{local}");
    assert_eq!(
        get(new, &local.replace('~', "+"), "ann"),
        "ok",
        "as 0.5 marks it at cluster version 4"
    );
    ok(new, "--user=root:p migrate forward");
    let tokens = [log_in(old, "bob"), log_in(new, "bob")];
    let check = |member| {
        for token in &tokens {
            assert_eq!(
                [get(member, token, "bob"), get(member, token, "ann")],
                ["ok", "permission denied"]
            );
        }
        assert_eq!(get(member, "forged.1", "bob"), "invalid auth token");
    };
    [old, new].into_iter().for_each(check);
    assert_eq!(get(new, "forged.99999999", "bob"), "invalid auth token");
    let admin = log_in(old, "admin");
    assert_eq!(get(new, &admin, "other"), "ok");

    ok(new, "--user=root:p migrate switch --ignore-other-clients");
    ok(new, "--user=root:p user revoke-role admin root");
    check(new);
    assert_eq!(get(new, &admin, "other"), "invalid auth token");
}

#[requires(quorate, etcd)]
#[test]
fn a_jwt_of_the_source_works_without_its_key() {
    let dir = crate::harness::TempDir::new("jwt");
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret of some length").unwrap();
    let source = etcd_with_users(&[&format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        key.display()
    )]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&source.members[0], &target.members[0]);
    ok(new, "--user=root:p migrate forward");
    let token = log_in(old, "bob");
    assert_eq!([get(new, &token, "bob"), get(new, &token, "ann")], ["ok", "permission denied"]);
    assert_eq!(
        get(new, &format!("{}.AAAA", token.rsplit_once('.').unwrap().0), "bob"),
        "invalid auth token"
    );
    assert_eq!(get(old, &log_in(new, "ann"), "ann"), "ok");
}

#[requires(quorate, etcd, etcd_35)]
#[test]
fn a_revoked_permission_needs_no_snapshot() {
    let source = etcd_with_users(&[]);
    let target = follower(&source.members[0], "--source-user=admin:p");
    let (old, new) = (&source.members[0], &target.members[0]);
    let token = log_in(new, "ann");
    ok(old, "--user=root:p role revoke-permission ann ann");
    wait::until("the permission is revoked", || get(new, &token, "ann") == "permission denied");
    ok(new, "--user=root:p migrate switch --ignore-other-clients");
    assert_eq!(calls(old, "Snapshot"), 1.0);
}

#[requires(quorate, etcd, etcd_35)]
#[test]
fn the_sources_trouble_and_refusals_reach_the_client() {
    let mut source = started(etcd(&[]));
    let target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &target.members[0]);
    ok(new, "migrate forward");
    // The keyspace's own NOSPACE alarm lets a deletion pass, as etcd's does.
    ok(new, "put erased 1");
    raise(new, "NOSPACE");
    ok(new, "del erased");
    ok(new, "alarm disarm");
    let long = format!(r#"{{"name":"u","password":"{}"}}"#, "x".repeat(80));
    for request in [r#"{"name":"","password":"p"}"#, &long] {
        let [theirs, own] = [&*old, new].map(|member| {
            serde_json::from_str::<serde_json::Value>(&post(member, "auth/user/add", request))
                .unwrap()
        });
        assert_eq!((&own["code"], &own["message"]), (&theirs["code"], &theirs["message"]));
    }
    let code = |path| http_get(&new.client(), path).unwrap().0;
    for (alarm, error) in [("NOSPACE", "space exceeded"), ("CORRUPT", "corrupt cluster")] {
        raise(old, alarm);
        wait_for_output(new, "migrate status", alarm);
        wait_for_output(new, "diagnose -w json", "migration-source-alarm");
        ctl(new, "put a 1").fails(error);
        assert_eq!(code("/health"), 503);
    }
    ok(old, "alarm disarm");
    old.kill();
    assert_eq!([code("/readyz/linearizable_read"), code("/livez")], [503, 200]);
}

#[requires(quorate)]
#[test]
fn a_standby_forwards_tenants_that_have_users_or_are_suspended() {
    let flags = ["--auto-compaction-mode=periodic", "--auto-compaction-retention=1s"];
    let target = Cluster::start("target", 1, &flags);
    let (source, tenant_port) = Cluster::with_keyspace("source", &["--bcrypt-cost=4"]);
    let (old, new) = (&source.members[0], &target.members[0]);
    ok(old, "keyspace create idle");
    ok(old, "keyspace suspend idle");
    for (keyspace, password) in [("inner", "t"), ("default", "p")] {
        for line in
            [&format!("user add root:{password}"), "user grant-role root root", "auth enable"]
        {
            ok(old, &format!("--keyspace={keyspace} {line}"));
        }
    }
    // Only an administrator of the default keyspace may act as a tenant's root.
    for (address, error) in [(old.client(), "user name is empty"), (tenant_port, "two keyspaces")] {
        let mut request =
            tonic::Request::new(pb::RangeRequest { key: "k".into(), ..Default::default() });
        request.metadata_mut().insert("quorate-keyspace", "root@inner".parse().unwrap());
        let got =
            runtime().block_on(async { KvClient::new(channel(&address)).range(request).await });
        assert!(got.unwrap_err().message().contains(error));
    }
    // The periodic compaction must leave the empty cluster able to follow.
    std::thread::sleep(Duration::from_secs(3));
    ok(
        new,
        &format!(
            "migrate start --all-keyspaces --source-user=root:p --source-endpoints={}",
            old.client()
        ),
    );
    for step in ["status --wait", "forward", "promote --ignore-other-clients", "finish --force"] {
        ok(new, &format!("--user=root:p migrate {step} --all-keyspaces"));
        if step != "status --wait" {
            ok(new, "--keyspace=inner --user=root:t put k v");
        }
    }
}

/// Only an etcd before 3.4.34 or 3.5.16 drops that deletion from a watch.
#[requires(quorate, etcd)]
#[test]
fn a_deletion_at_the_compact_revision_arrives() {
    let mut source = started(etcd(&[]));
    let mut target = follower(&source.members[0], "");
    let (old, new) = (&mut source.members[0], &mut target.members[0]);
    ok(old, "put old 1");
    ok(old, "compaction 2 --physical");
    wait_for_output(new, "endpoint hashkv -w json", "\"compact_revision\":2");
    new.kill();
    post(
        old,
        "kv/txn",
        r#"{"success":[{"request_delete_range":{"key":"b2xk"}},{"request_put":{"key":"bmV3"}}]}"#,
    );
    ok(old, "compaction 3 --physical");
    new.start();
    wait_for_output(new, "get new", "new");
    assert_eq!(ok(new, "get old"), "");
}

#[requires(quorate, etcd, mount)]
#[test]
fn the_check_of_the_disk_counts_etcds_free_pages() {
    let (source, mut target) = (started(etcd(&[])), Cluster::prepare("target", 1, &[]));
    let old = &source.members[0];
    fill(old, 60, 3, 1_000_000);
    for line in ["del --prefix k/", "compaction 62 --physical", "put a 1"] {
        ok(old, line);
    }
    let disk = crate::space::SmallDisk::new(target.dir.path(), 1_000);
    target.members[0].set_flag("--data-dir", &disk.0.join("data").display().to_string());
    let target = started(target);
    let space = rustix::fs::statvfs(&disk.0).unwrap();
    let used = (space.f_blocks - space.f_bfree) * space.f_frsize;
    let size = used + quorate::kv::types::limits::DISK_RESERVE_BYTES + 50_000_000;
    let option = format!("-oremount,size={size}");
    assert!(Command::new("mount").arg(option).arg(&disk.0).status().unwrap().success());
    ctl(&target.members[0], &format!("migrate check --source-endpoints={}", old.client()))
        .fails("Defragmenting etcd shrinks its snapshot");
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn a_killed_lease_holder_is_no_client() {
    let source = started(etcd(&[]));
    let old = &source.members[0];
    post(old, "lease/grant", r#"{"ID":7,"TTL":600}"#);
    let mut command = old.ctl().command(&["lease", "keep-alive", "7"]);
    let mut holder = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    holder.kill().and_then(|()| holder.wait()).unwrap();
    ok(&follower(old, "").members[0], "migrate switch");
}

#[requires(quorate, etcd)]
#[test]
fn a_large_source_is_compared_without_a_hash() {
    let mut source = started(etcd(&[]));
    let old = &mut source.members[0];
    ok(old, "put early original-value");
    fill(old, 20, 3, 1_000_000);
    let mut target = follower(old, "");
    let new = &mut target.members[0];
    wait_for_output(new, "migrate status", "equal at");
    assert_eq!(calls(old, "HashKV"), 0.0);
    new.kill();
    old.kill();
    let file = old.data_dir.join("member/snap/db");
    let mut bytes = std::fs::read(&file).unwrap();
    while let Some(at) = bytes.windows(14).position(|it| it == b"original-value") {
        bytes[at] = b'O';
    }
    std::fs::write(file, bytes).unwrap();
    old.start();
    wait_for_output(old, "get early", "Original-value");
    new.start();
    wait_for_output(new, "migrate status", "diverged");
}

#[requires(quorate, etcd)]
#[test]
fn a_backup_hashes_no_large_etcd_and_notices_that_its_log_went_back() {
    let mut source = started(etcd(&[]));
    let (dir, old) = (source.dir.path().join("backup"), &mut source.members[0]);
    let line = format!("utl backup run {} --once --endpoints={}", dir.display(), old.client());
    let back_up = || {
        let ran: CommandOutput =
            Command::new(quorate()).args(line.split(' ')).output().unwrap().into();
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stdout + &ran.stderr
    };
    fill(old, 20, 3, 1_000_000);
    for _ in 0..100 {
        post(old, "maintenance/alarm", "{}");
    }
    for _ in 0..2 {
        back_up();
        back_up();
        ok(old, "put a 1");
    }
    assert_eq!([calls(old, "HashKV"), calls(old, "Snapshot")], [0.0, 1.0]);
    old.kill();
    std::fs::remove_dir_all(&old.data_dir).unwrap();
    old.start();
    wait_for_output(old, "put other 1", "OK");
    fill(old, 30, 5, 0);
    ok(old, "compaction 32 --physical");
    assert!(back_up().contains("its Raft index is"));
}

#[requires(quorate, etcd)]
#[test]
fn maintenance_calls_show_the_alarms_of_the_source() {
    let mut source = started(etcd(&[]));
    let target = follower(&source.members[0], "");
    let old = &mut source.members[0];
    let new = &target.members[0];
    ok(new, "migrate forward");

    raise(old, "NOSPACE");
    assert_eq!(ok(new, "alarm list"), ok(old, "alarm list"));
    assert!(!post(new, "maintenance/alarm", r#"{"alarm":"CORRUPT"}"#).contains("NOSPACE"));
    wait_for_output(new, "endpoint status", "alarm:NOSPACE");
    ctl(new, "defrag").fails("only this member was defragmented");

    // The keyspace's own alarm is cleared, although the command fails.
    raise(new, "NOSPACE");
    ctl(new, "alarm disarm").fails(&format!("its source at {}", old.client()));
    ok(old, "alarm disarm");
    assert_eq!(ok(new, "alarm list"), "");
    ok(new, "put a 1");

    old.kill();
    ctl(new, "alarm list --command-timeout=60s").fails("does not respond");
    wait_for_output(new, "endpoint status", "does not respond");
}
