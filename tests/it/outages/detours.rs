//! A client that has only one member, and repeats and reopens nothing, is served by the others.

use super::{Metadata, Watch, get, hang, in_time, kv, put, roles, with, write};
use crate::diagnostics::verdict::enable_auth;
use crate::harness::{Cluster, Member, channel, http, http_get, runtime};
use crate::keyspaces::{ctl_until_ok, ok};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use quorate_requires::requires;
use quorate_test_support::process::{Process, Signal};
use quorate_test_support::wait;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

const ROOT: &str = "--user=root:secret";

/// Stops the applying of `victim`, because a change of the membership waits for its own WAL.
fn stop_applying(victim: &Member, leader: &Member, flags: &[&str]) -> Process {
    let tracer = hang(victim, "fsync,fdatasync");
    let add = ["member", "add", "x", "--learner", "--peer-urls=http://127.0.0.1:1"];
    ctl_until_ok(leader, &[flags, &add].concat());
    tracer
}

fn wait_for_readiness(member: &Member, status: u16) {
    wait::until("the member's readiness", || {
        http_get(&member.client(), "/readyz").is_ok_and(|page| page.0 == status)
    });
}

async fn log_in(member: &Member, name: &str, password: &str) -> String {
    let mut auth = pb::auth_client::AuthClient::new(channel(&member.client()));
    let login = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    auth.authenticate(login).await.expect("a login").into_inner().token
}

async fn grant(member: &Member, ttl: i64) -> i64 {
    let mut leases = pb::lease_client::LeaseClient::new(channel(&member.client()));
    leases.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await.expect("a lease").get_ref().id
}

async fn compact(member: &Member, metadata: Metadata<'_>) {
    write(member, metadata, "other").await;
    let revision = write(member, metadata, "other").await;
    let request = pb::CompactionRequest { revision, physical: false };
    kv(member).compact(with(metadata, request)).await.expect("a compaction");
}

#[requires(strace)]
#[test]
fn watches_move_to_other_members_and_back_without_a_gap_or_a_repetition() {
    let mut cluster = Cluster::start("detour-watches", 3, &[]);

    runtime().block_on(async {
        let [leader_at, victim_at, _] = roles(&cluster).await;
        let (leader, victim) = (&cluster.members[leader_at], &cluster.members[victim_at]);
        let mut watch = Watch::open(victim, &[]).await;
        let (busy, quiet) = (watch.create("busy").await, watch.create("quiet").await);
        let revision = write(leader, &[], "busy").await;
        watch.expect(busy, &[revision]).await;

        let tracer = stop_applying(victim, leader, &[]);
        let revisions = [write(leader, &[], "busy").await, write(leader, &[], "busy").await];
        watch.expect(busy, &revisions).await;

        // The stream still takes every kind of request.
        let late = watch.create("late").await;
        assert_eq!([busy, quiet, late], [0, 1, 2]);
        let progress = watch.ask(RequestUnion::ProgressRequest(Default::default())).await;
        assert_eq!(progress.header.expect("a header").revision, revisions[1]);
        let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: late });
        assert!(watch.ask(cancel).await.canceled);

        let mut second = Watch::open(victim, &[]).await;
        let new = second.create("quiet").await;
        compact(leader, &[]).await;
        drop(tracer);
        wait_for_readiness(victim, 200);

        // Both streams must have come back by now, or do so when their source goes away.
        cluster.members[leader_at].kill();
        let victim = &cluster.members[victim_at];
        ctl_until_ok(victim, &["put", "other", "v"]);
        let revision = write(victim, &[], "quiet").await;
        watch.expect(quiet, &[revision]).await;
        second.expect(new, &[revision]).await;
    });
}

#[requires(strace)]
#[test]
fn calls_renewals_locks_and_observers_are_served_by_another_member() {
    let cluster = Cluster::start("detour-calls", 3, &[]);

    runtime().block_on(async {
        let [leader, victim, _] = roles(&cluster).await.map(|at| &cluster.members[at]);
        let locks =
            |member: &Member| v3lockpb::lock_client::LockClient::new(channel(&member.client()));
        let elections = |member: &Member| {
            v3electionpb::election_client::ElectionClient::new(channel(&member.client()))
        };
        let (owner, waiter) = (grant(leader, 600).await, grant(victim, 600).await);

        let lock = |lease| v3lockpb::LockRequest { name: "lock".into(), lease };
        let key = locks(leader).lock(lock(owner)).await.expect("a lock").into_inner().key;
        let mut waiting = locks(victim);
        let waiting = tokio::spawn(async move { waiting.lock(lock(waiter)).await });

        let campaign =
            v3electionpb::CampaignRequest { name: "e".into(), lease: owner, value: "1".into() };
        let elected =
            elections(leader).campaign(campaign).await.expect("a leader").into_inner().leader;
        let observing =
            elections(victim).observe(v3electionpb::LeaderRequest { name: "e".into() }).await;
        let mut observed = observing.expect("a stream").into_inner();
        let mut next_value = async || {
            let response = in_time("a proclamation", observed.message()).await;
            response.expect("the stream goes on").and_then(|it| it.kv).expect("a leader").value
        };
        assert_eq!(next_value().await, "1");

        // The observer has missed nothing, although the revision of its value is gone.
        compact(leader, &[]).await;

        let (renewals, receiver) = mpsc::unbounded_channel();
        let mut leases = pb::lease_client::LeaseClient::new(channel(&victim.client()));
        let renewed = leases.lease_keep_alive(UnboundedReceiverStream::new(receiver)).await;
        let mut renewed = renewed.expect("a stream").into_inner();

        // The read and the renewal begin before the member has noticed anything.
        let _tracer = stop_applying(victim, leader, &[]);
        let proclaim = |value: &'static str| v3electionpb::ProclaimRequest {
            leader: elected.clone(),
            value: value.into(),
        };
        for value in ["2", "3"] {
            elections(leader).proclaim(proclaim(value)).await.expect("a proclamation");
        }
        let revision = write(leader, &[], "k").await;
        renewals.send(pb::LeaseKeepAliveRequest { id: waiter }).expect("it is open");
        let read = kv(victim).range(get("k")).await.expect("a read").into_inner();
        assert_eq!(read.kvs[0].mod_revision, revision);
        assert_eq!(renewed.message().await.expect("a renewal").expect("a response").ttl, 600);

        locks(leader).unlock(v3lockpb::UnlockRequest { key }).await.expect("an unlock");
        in_time("the lock", waiting).await.expect("no panic").expect("the waiter gets the lock");
        elections(victim).proclaim(proclaim("4")).await.expect("a proclamation");
        for value in ["2", "3", "4"] {
            assert_eq!(next_value().await, value);
        }

        let large = pb::PutRequest { value: vec![7; 1 << 20].into(), ..put("large") };
        kv(victim).put(large).await.expect("a large put");
        let (status, text) =
            http(&victim.client(), "POST", "/v3/kv/put", r#"{"key":"aw=="}"#).unwrap();
        assert_eq!(status, 200, "{text}");

        // The member has not heard of this keyspace.
        ok(victim, &["keyspace", "create", "new"]);
        write(victim, &[("quorate-keyspace", "new")], "k").await;
    });
}

#[requires(strace)]
#[test]
fn a_member_serves_nothing_older_than_it_has_passed_on() {
    let cluster = Cluster::start("detour-monotonic", 3, &[]);

    runtime().block_on(async {
        let [leader, victim, other] = roles(&cluster).await.map(|at| &cluster.members[at]);
        let _tracer = stop_applying(victim, leader, &[]);
        wait_for_readiness(victim, 503);
        write(victim, &[], "k").await;

        [leader, other].iter().for_each(|it| it.signal(Signal::STOP));
        tokio::time::sleep(Duration::from_secs(3)).await;
        let stale = kv(victim).range(pb::RangeRequest { serializable: true, ..get("k") }).await;
        assert_eq!(stale.expect_err("its replica lacks the key").code(), Code::Unavailable);
    });
}

#[requires(strace)]
#[test]
fn a_login_holds_at_the_other_member_until_its_password_changes() {
    let cluster = Cluster::start("detour-auth", 3, &["--auth-token-ttl=8", "--bcrypt-cost=4"]);
    ok(&cluster.members[0], &["user", "add", "ann:one"]);
    ok(&cluster.members[0], &["user", "grant-role", "ann", "root"]);

    runtime().block_on(async {
        let [leader, victim, _] = roles(&cluster).await.map(|at| &cluster.members[at]);
        enable_auth(leader);
        let token = log_in(victim, "ann", "one").await;
        let ann = &[("token", token.as_str())];
        let mut watch = Watch::open(victim, ann).await;
        let id = watch.create("k").await;

        // A member forgets a token that only another one sees.
        let leaders_token = log_in(leader, "root", "secret").await;
        let at_leader = &[("token", leaders_token.as_str())];
        for _ in 0..9 {
            kv(victim).range(with(ann, get("k"))).await.expect("a read");
            kv(leader).range(with(at_leader, get("k"))).await.expect("a read");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let tracer = stop_applying(victim, leader, &[ROOT]);
        kv(leader).range(with(at_leader, get("k"))).await.expect("a read");
        kv(victim).range(with(ann, get("k"))).await.expect("a read");
        let revision = write(victim, ann, "k").await;
        watch.expect(id, &[revision]).await;

        let mut begun_elsewhere = Watch::open(victim, at_leader).await;
        begun_elsewhere.create("unwritten").await;
        let substitute = begun_elsewhere.source().await;

        let new = log_in(victim, "root", "secret").await;
        let mut second = Watch::open(victim, &[("token", &new)]).await;
        second.create("k").await;

        // A client cannot vouch for itself.
        let voucher = BASE64_STANDARD.encode("0 root");
        let forged = [("quorate-via-hop", "detour"), ("quorate-via-login", &voucher)];
        for member in [victim, leader] {
            let refused = kv(member).put(with(&forged, put("k"))).await.expect_err("no login");
            assert_eq!(refused.message(), "etcdserver: user name is empty");
        }

        ok(leader, &[ROOT, "user", "add", "unrelated:x"]);
        let change = pb::AuthUserChangePasswordRequest {
            name: "ann".into(),
            password: "two".into(),
            ..Default::default()
        };
        let mut auth = pb::auth_client::AuthClient::new(channel(&victim.client()));
        auth.user_change_password(with(ann, change)).await.expect("a new password");
        assert!(watch.next().await.expect_err("the right has ended").message().contains("log in"));
        let refused = kv(victim).put(with(ann, put("k"))).await.expect_err("the login has ended");
        assert_eq!(refused.code(), Code::Unauthenticated);

        drop(tracer);
        let comes_back = async {
            while begun_elsewhere.source().await == substitute {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        in_time("the return of a stream whose token this member has forgotten", comes_back).await;
    });
}

#[requires(strace)]
#[test]
fn a_read_that_hangs_in_the_disk_is_answered_by_another_member() {
    let mut cluster = Cluster::start("detour-reads", 3, &[]);

    runtime().block_on(async {
        let [leader_at, victim_at, _] = roles(&cluster).await;
        for number in 0..200 {
            let value = vec![number as u8; 100].into();
            let request = pb::PutRequest { value, ..put(&format!("{number}{}", "k".repeat(500))) };
            kv(&cluster.members[leader_at]).put(request).await.expect("a put");
        }

        // After a restart its own cache is cold, and it cannot ask the kernel's without waiting.
        let victim = &mut cluster.members[victim_at];
        victim.terminate();
        victim.start();
        victim.wait_until_serving();
        let _tracer = hang(victim, "pread64");
        let store = format!("if={}", victim.data_dir.join("member/snap/db").display());
        let evicted =
            std::process::Command::new("dd").args([&store, "iflag=nocache", "count=0"]).output();
        assert!(evicted.expect("dd runs").status.success());

        let all = pb::RangeRequest { range_end: "\0".into(), ..get("\0") };
        let read = in_time("the read", kv(victim).range(all)).await.expect("a read");
        assert_eq!(read.get_ref().kvs.len(), 200);
        write(victim, &[], "k").await;
    });
}

#[test]
fn a_watch_of_a_placed_keyspace_outlasts_its_host_and_learns_of_a_lost_quorum() {
    let mut cluster = Cluster::start("detour-placed", 4, &[]);
    let names = Vec::from_iter(cluster.members[1..].iter().map(|it| it.name.clone())).join(",");
    ok(&cluster.members[0], &["keyspace", "create", "team", "--replicas=3"]);
    ok(&cluster.members[0], &["keyspace", "place", "team", "--members", &names]);
    let team = ("quorate-keyspace", "team");

    runtime().block_on(async {
        let host_of = |response: &pb::WatchResponse| response.header.expect("a header").member_id;
        let mut ids = Vec::new();
        for client in crate::client::Client::of(&cluster) {
            ids.push(client.status().await.expect("a status").header.expect("a header").member_id);
        }
        let is_moved = async || {
            let read = kv(&cluster.members[0]).range(with(&[team], get("k"))).await;
            read.is_ok_and(|it| it.get_ref().header.is_some_and(|it| it.member_id != ids[0]))
        };
        wait::until_async("the keyspace has left the first member", is_moved).await;

        let mut watch =
            Watch::open(&cluster.members[0], &[team, super::GO, ("hasleader", "true")]).await;
        let id = watch.create("quiet").await;
        compact(&cluster.members[0], &[team]).await;

        // The relay learns twice a second how far its watchers have got.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let host = host_of(&watch.ask(RequestUnion::ProgressRequest(Default::default())).await);
        let host = ids.iter().position(|id| *id == host).expect("a member");
        cluster.members[host].kill();
        ctl_until_ok(&cluster.members[0], &["--keyspace=team", "put", "other", "v"]);
        let revision = write(&cluster.members[0], &[team], "quiet").await;
        watch.expect(id, &[revision]).await;

        cluster.members[host % 3 + 1].kill();
        let ended = loop {
            // The member may suspect that it is the one that is cut off, and send the client away once.
            match watch.next().await {
                Ok(response) => assert!(response.events.is_empty() && !response.canceled),
                Err(status) => break status,
            }
        };
        assert_eq!(ended.code(), Code::Unavailable);

        let watches = pb::watch_client::WatchClient::new(channel(&cluster.members[0].client()));
        let is_told = async || {
            let requests = tokio_stream::pending::<pb::WatchRequest>();
            let opened = watches
                .clone()
                .watch(with(&[team, super::GO, ("hasleader", "true")], requests))
                .await;
            opened.is_err_and(|status| status.message() == "etcdserver: no leader")
        };
        wait::Wait::seconds(30).every_ms(25).until_async("no leader", is_told).await;
    });
}

#[requires(strace)]
#[test]
fn calls_that_stay_at_the_member_are_checked_against_the_current_rights() {
    let cluster = Cluster::start("detour-clearance", 3, &[]);

    runtime().block_on(async {
        let [leader, victim, _] = roles(&cluster).await.map(|at| &cluster.members[at]);
        enable_auth(leader);
        ok(leader, &[ROOT, "user", "add", "former:secret"]);
        ok(leader, &[ROOT, "user", "grant-role", "former", "root"]);
        let former = log_in(victim, "former", "secret").await;

        let _tracer = stop_applying(victim, leader, &[ROOT]);
        wait::until("the outage", || {
            let page = http_get(&victim.client(), "/metrics").expect("a page").1;
            page.contains("quorate_out_of_service{")
        });
        ok(leader, &[ROOT, "user", "revoke-role", "former", "root"]);

        // The member has applied neither this login nor the revocation.
        let root = log_in(victim, "root", "secret").await;
        let mut member = pb::maintenance_client::MaintenanceClient::new(channel(&victim.client()));
        let status = |token| with(&[("token", token)], pb::StatusRequest {});
        let hash = |token| with(&[("token", token)], pb::HashKvRequest::default());

        member.status(status(&root)).await.expect("a status");
        member.hash_kv(hash(&root)).await.expect("a hash");
        let denied = member.hash_kv(hash(&former)).await.expect_err("no longer root");
        assert_eq!(denied.code(), Code::PermissionDenied);
        member.status(pb::StatusRequest {}).await.expect_err("no user");
    });
}
