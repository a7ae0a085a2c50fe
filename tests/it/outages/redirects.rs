//! Tests that a member without a quorum sends etcd's Go client elsewhere, at no cost to one that has no other
//! endpoint.

use super::{GO, Watch, in_time, with, write};
use crate::diagnostics::verdict::enable_auth;
use crate::harness::{Cluster, channel, http_get, quorate, runtime};
use quorate::api::proto::etcdserverpb as pb;
use quorate_test_support::process::Signal;
use quorate_test_support::wait;
use std::time::Duration;
use tonic::{Code, Request, Status};

const NOT_PROCESSED: &str = "there is no connection available";

fn from_go<T>(message: T) -> Request<T> {
    with(&[GO], message)
}

fn put(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() }
}

fn range(serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), serializable, ..Default::default() }
}

/// Repeats a put at one endpoint as that client does, and returns the number of attempts too.
async fn put_patiently(address: &str, value: &'static str) -> (Result<(), Status>, u32) {
    let mut kv = pb::kv_client::KvClient::new(channel(address));
    for attempts in 1..=100 {
        match kv.put(from_go(put(value))).await {
            Err(status) if status.message() == NOT_PROCESSED => {}
            outcome => return (outcome.map(drop), attempts),
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("the client has run out of attempts");
}

/// Checks that a member without a quorum refuses the administrative calls that need one, and only those.
async fn check_administrative_calls(address: &str) {
    let mut auth = pb::auth_client::AuthClient::new(channel(address));
    let mut members = pb::cluster_client::ClusterClient::new(channel(address));
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel(address));
    let list = |linearizable| from_go(pb::MemberListRequest { linearizable });

    let outcomes = [
        auth.role_add(from_go(pb::AuthRoleAddRequest { name: "reader".into() })).await.map(drop),
        auth.user_list(from_go(pb::AuthUserListRequest {})).await.map(drop),
        maintenance.alarm(from_go(pb::AlarmRequest::default())).await.map(drop),
        members.member_remove(from_go(pb::MemberRemoveRequest { id: 1 })).await.map(drop),
        members.member_list(list(true)).await.map(drop),
    ];
    for outcome in outcomes {
        assert_eq!(outcome.expect_err("no quorum").message(), NOT_PROCESSED);
    }

    members.member_list(list(false)).await.expect("a serializable list needs no quorum");
    maintenance.status(from_go(pb::StatusRequest {})).await.expect("a status needs no quorum");
}

/// Checks that a keep-alive stream is refused only after its client has had the time to send a request.
async fn check_keep_alive(address: &str) {
    let mut leases = pb::lease_client::LeaseClient::new(channel(address));
    let began = tokio::time::Instant::now();

    let refused = leases.lease_keep_alive(from_go(tokio_stream::pending())).await;
    assert_eq!(refused.expect_err("no quorum").code(), Code::Unavailable);
    assert!(began.elapsed() >= Duration::from_millis(200));
}

#[test]
fn a_go_client_leaves_a_member_that_is_cut_off() {
    let cluster = Cluster::start("sem-redirects", 3, &[]);
    let address = cluster.members[0].client();
    let signal_peers = |signal| cluster.members[1..].iter().for_each(|it| it.signal(signal));

    runtime().block_on(async {
        let mut kv = pb::kv_client::KvClient::new(channel(&address));
        kv.put(from_go(put("before"))).await.expect("a put");

        let mut watch = Watch::open(&cluster.members[0], &[GO]).await;
        let id = watch.create("quiet").await;
        let revision = write(&cluster.members[0], &[], "other").await;

        // To this member, frozen peers look like a cut in the network.
        signal_peers(Signal::STOP);
        let progress = watch.next().await.expect("the client learns where to resume");
        assert_eq!(
            (progress.watch_id, progress.header.map(|it| it.revision)),
            (id, Some(revision))
        );
        let ended = watch.next().await.expect_err("the watch is sent away");
        assert_eq!(ended.code(), Code::Unavailable);
        assert!(ended.message().contains("out of service"), "{ended}");

        let refused = kv.put(from_go(put("refused"))).await.expect_err("no quorum");
        assert_eq!((refused.code(), refused.message()), (Code::Unavailable, NOT_PROCESSED));
        let refused = kv.range(from_go(range(false))).await.expect_err("no quorum");
        assert_eq!(refused.code(), Code::Unavailable);
        let mut auth = pb::auth_client::AuthClient::new(channel(&address));
        let refused = auth.authenticate(from_go(pb::AuthenticateRequest::default())).await;
        assert_eq!(refused.expect_err("no quorum").message(), NOT_PROCESSED);
        kv.range(from_go(range(true))).await.expect("a serializable read needs no quorum");
        check_administrative_calls(&address).await;
        check_keep_alive(&address).await;

        let (outcome, attempts) = put_patiently(&address, "timed out").await;
        let status = outcome.expect_err("no quorum");
        assert_eq!(status.code(), Code::DeadlineExceeded, "the client repeats an unsent write");
        assert!((9..40).contains(&attempts), "{attempts} attempts");

        signal_peers(Signal::CONT);
        let is_back = async || put_patiently(&address, "after").await.0.is_ok();
        wait::until_async("the member serves again", is_back).await;

        let history = pb::RangeRequest { revision: revision + 1, ..range(false) };
        let second = kv.range(history).await.expect("a read").into_inner();
        assert_eq!(second.kvs[0].value, "after", "a refused write was applied");
    });
}

#[test]
fn equal_calls_and_streamed_reads_wait_for_the_quorum() {
    let cluster = Cluster::start("redirect-waits", 3, &["--election-timeout=2000"]);
    let address = cluster.members[0].client();
    let signal_peers = |signal| cluster.members[1..].iter().for_each(|it| it.signal(signal));

    runtime().block_on(async {
        let kv = pb::kv_client::KvClient::new(channel(&address));
        signal_peers(Signal::STOP);
        let is_refused = async || {
            let mut kv = pb::kv_client::KvClient::new(channel(&address));
            let read =
                tokio::time::timeout(Duration::from_millis(200), kv.range(from_go(range(false))));
            matches!(read.await, Ok(Err(_)))
        };
        wait::until_async("the outage", is_refused).await;

        // The client repeats the former at most 100 times, and the latter never.
        let read_patiently = |mut kv: pb::kv_client::KvClient<_>| async move {
            for _ in 0..100 {
                if kv.range(from_go(range(false))).await.is_ok() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
            panic!("the client has run out of attempts");
        };
        let mut calls = Vec::from_iter((0..8).map(|_| tokio::spawn(read_patiently(kv.clone()))));
        let mut streaming = pb::kv_client::KvClient::new(channel(&address));
        calls.push(tokio::spawn(async move {
            streaming.range_stream(from_go(range(false))).await.expect("a streamed read");
        }));

        tokio::time::sleep(Duration::from_secs(4)).await;
        signal_peers(Signal::CONT);
        for call in calls {
            in_time("an answer", call).await.expect("the call succeeds");
        }
    });
}

#[test]
fn a_login_without_a_quorum_fails_with_no_error_that_would_close_a_watch() {
    let cluster = Cluster::start("redirect-login", 3, &[]);
    enable_auth(&cluster.members[0]);
    cluster.members[1..].iter().for_each(|it| it.signal(Signal::STOP));

    runtime().block_on(async {
        let auth = pb::auth_client::AuthClient::new(channel(&cluster.members[0].client()));
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let last_error = async || {
            let failed = auth.clone().authenticate(from_go(login.clone())).await;
            failed.err().filter(|status| status.message() != NOT_PROCESSED)
        };

        let status = wait::Wait::seconds(60).every_ms(25).until_async("an error", last_error).await;
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "quorate: the login has failed: request timed out");
    });
}

#[test]
fn a_client_with_a_password_can_reopen_the_watch_that_was_sent_away() {
    let cluster = Cluster::start("redirect-reopen", 3, &[]);
    let member = &cluster.members[0];
    enable_auth(member);

    runtime().block_on(async {
        let connection = channel(&member.client());
        let log_in = async |password: &str| {
            let login = pb::AuthenticateRequest { name: "root".into(), password: password.into() };
            let mut auth = pb::auth_client::AuthClient::new(connection.clone());
            loop {
                match auth.authenticate(from_go(login.clone())).await {
                    Err(status) if status.message() == NOT_PROCESSED => {}
                    outcome => return outcome.map(|it| it.into_inner().token),
                }
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        };

        let token = log_in("secret").await.expect("a login");
        let mut watch = Watch::open_on(connection.clone(), &[GO, ("token", &token)]).await;
        watch.create("quiet").await;
        cluster.members[1..].iter().for_each(|it| it.signal(Signal::STOP));
        while watch.next().await.is_ok() {}

        assert_eq!(log_in("secret").await.expect("it needs no quorum"), token);
        Watch::open_on(connection.clone(), &[GO, ("token", &token)]).await.create("quiet").await;
        log_in("wrong").await.expect_err("another password");
    });
}

#[test]
fn a_serializable_read_is_sent_elsewhere_only_if_its_token_is_too_new() {
    let cluster = Cluster::start("sem-redirect-token", 3, &[]);
    let address = cluster.members[0].client();
    enable_auth(&cluster.members[0]);

    runtime().block_on(async {
        let mut auth = pb::auth_client::AuthClient::new(channel(&address));
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let known = auth.authenticate(login).await.expect("a login").into_inner().token;

        cluster.members[1..].iter().for_each(|it| it.signal(Signal::STOP));
        let read = async |request, token: &str| {
            let mut request = from_go(request);
            request.metadata_mut().insert("token", token.parse().expect("ASCII"));
            pb::kv_client::KvClient::new(channel(&address)).range(request).await
        };
        let is_refused = async |request, token: &str| {
            let outcome = read(request, token).await;
            outcome.is_err_and(|it| {
                it.code() == Code::Unavailable && !it.message().contains("timed out")
            })
        };
        wait::until_async("the outage", async || is_refused(range(false), &known).await).await;

        read(range(true), &known).await.expect("the member knows this token");
        assert!(is_refused(range(true), "fromAnotherMember.1000000").await);
        cluster.members[1..].iter().for_each(|it| it.signal(Signal::CONT));
    });
}

#[test]
fn quoratectl_passes_over_a_member_that_is_frozen_or_has_no_quorum() {
    let cluster = Cluster::start("sem-ctl-choice", 1, &[]);
    let mut broken = Cluster::start("sem-ctl-broken", 3, &[]);
    broken.members[1].signal(Signal::STOP);
    broken.members[2].kill();

    let endpoints = [&broken.members[0], &broken.members[1], &cluster.members[0]];
    let endpoints = endpoints.map(|member| member.client()).join(",");
    let has_no_leader = || http_get(&broken.members[0].client(), "/readyz").unwrap().0 == 503;
    wait::until("the loss of the quorum", has_no_leader);

    for _ in 0..5 {
        let mut put = std::process::Command::new(quorate());
        let ran = put.args(["ctl", "--endpoints", &endpoints, "put", "k", "v"]).output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
    }
    broken.members[1].signal(Signal::CONT);
}
