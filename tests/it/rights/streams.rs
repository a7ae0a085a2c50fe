//! A stream ends with its right, and with nothing else.

use super::Store;
use crate::auth::with_token;
use crate::harness::{WAIT_TIMEOUT, channel};
use futures_util::StreamExt as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{KeyspaceExportRequest, KeyspaceFollowRequest};
use quorate::api::proto::v3electionpb::LeaderRequest;
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate::api::proto::v3lockpb::LockRequest;
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use quorate_test_support::process::Process;
use quorate_test_support::wait;
use std::fmt::Debug;
use std::time::Duration;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

/// An open stream, whose messages are shown as text.
struct Stream {
    name: String,
    messages: BoxStream<String>,
}

impl Stream {
    /// Waits for the first message, so that the stream has been admitted.
    async fn of<T: Debug + Send + 'static>(
        name: String,
        response: Result<Response<Streaming<T>>, Status>,
    ) -> Stream {
        let messages = response.expect(&name).into_inner();
        let messages = Box::pin(messages.map(|message| Ok(format!("{:?}", message?))));

        let mut stream = Stream { name, messages };
        let first = stream.next().await.expect(&stream.name);
        assert!(!first.contains("canceled: true"), "{}: {first}", stream.name);
        stream
    }

    async fn next(&mut self) -> Result<String, Status> {
        let next = timeout(WAIT_TIMEOUT, self.messages.next()).await;
        next.expect(&self.name).unwrap_or_else(|| panic!("{} has ended without error", self.name))
    }

    async fn delivers(&mut self, value: &str) {
        while !self.next().await.expect(&self.name).contains(value) {}
    }

    async fn ends_without(mut self, value: &str) {
        let status = loop {
            match self.next().await {
                Ok(message) => assert!(!message.contains(value), "{}: {message}", self.name),
                Err(status) => break status,
            }
        };
        assert_eq!(status.code(), Code::Unavailable, "{}: {status:?}", self.name);
        assert!(status.message().contains("log in and open it again"), "{}: {status:?}", self.name);
    }
}

/// Returns a request without a deadline. `keyspace` may be empty.
fn request<T>(message: T, keyspace: &str, token: Option<&str>) -> Request<T> {
    let mut request = with_token(message, token);
    request.metadata_mut().remove("grpc-timeout");
    if !keyspace.is_empty() {
        request.metadata_mut().insert("quorate-keyspace", keyspace.parse().expect("ASCII"));
    }
    request
}

async fn watch(channel: Channel, keyspace: &str, token: Option<&str>) -> Stream {
    let create = pb::WatchCreateRequest { key: "e/1".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = tokio_stream::iter([pb::WatchRequest { request_union }]);

    let response = WatchClient::new(channel).watch(request(requests, keyspace, token)).await;
    Stream::of(format!("a watch in {keyspace:?} with {token:?}"), response).await
}

async fn observe(channel: Channel, token: Option<&str>) -> Stream {
    let request = request(LeaderRequest { name: "e".into() }, "", token);
    Stream::of(
        format!("Observe with {token:?}"),
        ElectionClient::new(channel).observe(request).await,
    )
    .await
}

async fn follow(channel: Channel, name: &str, token: Option<&str>) -> Stream {
    let message =
        KeyspaceFollowRequest { name: name.into(), start_revision: 1, ..Default::default() };
    let response = KeyspacesClient::new(channel).follow(request(message, "", token)).await;
    Stream::of(format!("the feed of {name} with {token:?}"), response).await
}

/// For each user, the commands that end its right to read `e/`.
const REVOCATIONS: [(&str, &str); 5] = [
    ("a", "role revoke-permission a e/ --prefix"),
    ("b", "user revoke-role b b"),
    ("c", "role delete c"),
    ("d", "user delete d"),
    ("e", "user delete e; user add e:secret; user grant-role e e"),
];

#[requires(quorate)]
#[tokio::test]
async fn a_stream_delivers_nothing_that_is_written_after_its_right_has_ended() {
    for store in [Store::start("rights-simple", 1, &[]), Store::with_jwt("rights-jwt", "10m")] {
        store.root("put e/1 public");
        let anonymous = [
            watch(store.channel(), "", None).await,
            observe(store.channel(), None).await,
            follow(store.channel(), "default", None).await,
        ];
        store.root("auth enable; put e/1 hidden");
        for stream in anonymous {
            stream.ends_without("hidden").await;
        }

        let mut unaffected = watch(store.channel(), "", Some(&store.token("root").await)).await;
        for (user, revocation) in REVOCATIONS.into_iter().chain([("f", "")]) {
            store.add_user(user);
            let token = store.token(user).await;
            let streams = [
                watch(store.channel(), "", Some(&token)).await,
                observe(store.channel(), Some(&token)).await,
            ];

            match revocation {
                "" => store.renew_password(user).await,
                commands => store.root(commands),
            }
            let value = format!("hidden-from-{user}");
            store.root(&format!("put e/1 {value}"));

            for stream in streams {
                stream.ends_without(&value).await;
            }
            unaffected.delivers(&value).await;
        }
    }
}

#[requires(quorate)]
#[tokio::test]
async fn the_streams_of_a_placed_keyspace_end_at_every_member() {
    let store = Store::start("rights-placed", 3, &[]);
    store.root(
        "keyspace create team --replicas=1; user add admin:secret; user grant-role admin root",
    );
    store.root("auth enable");
    let admin = store.token("admin").await;

    let mut administrators = Vec::new();
    let mut anonymous = Vec::new();
    for member in &store.cluster.members {
        let channel = channel(&member.client());
        administrators.push(follow(channel.clone(), "team", Some(&admin)).await);
        administrators.push(watch(channel.clone(), "root@team", Some(&admin)).await);
        anonymous.push(watch(channel, "team", None).await);
    }

    store.root("--keyspace=team put e/1 public");
    for stream in administrators.iter_mut().chain(&mut anonymous) {
        stream.delivers("public").await;
    }

    store.root("user revoke-role admin root; --keyspace=team put e/1 hidden");
    for stream in administrators {
        stream.ends_without("hidden").await;
    }

    store.root("--keyspace=team user add root:secret; --keyspace=team auth enable");
    store.root("--keyspace=team put e/1 private");
    for stream in anonymous {
        stream.ends_without("private").await;
    }
}

#[requires(quorate)]
#[tokio::test]
async fn a_download_ends_with_its_right() {
    let store = Store::start("rights-downloads", 1, &[]);
    // This is far more than a client and its member buffer.
    for number in 0..24 {
        let value = incompressible_text(1 << 20).into();
        let put = pb::PutRequest { key: format!("e/{number}").into(), value, ..Default::default() };
        KvClient::new(store.channel()).put(put).await.expect("auth is disabled");
    }
    store.root("user add admin:secret; user grant-role admin root; auth enable");
    let token = store.token("admin").await;
    let token = Some(token.as_str());

    let range = pb::RangeRequest { key: "e/".into(), range_end: "e0".into(), ..Default::default() };
    let range = KvClient::new(store.channel()).range_stream(request(range, "", token)).await;
    let snapshot = request(pb::SnapshotRequest {}, "", token);
    let snapshot = MaintenanceClient::new(store.channel()).snapshot(snapshot).await;
    let export = request(KeyspaceExportRequest { name: "default".into() }, "", token);
    let export = KeyspacesClient::new(store.channel()).export(export).await;

    store.root("user revoke-role admin root");
    for status in [last_status(range).await, last_status(snapshot).await, last_status(export).await]
    {
        assert!(status.message().contains("has ended this stream"), "{status:?}");
    }
}

async fn last_status<T>(response: Result<Response<Streaming<T>>, Status>) -> Status {
    let mut messages = response.expect("the download begins").into_inner();
    loop {
        match messages.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return Status::ok("the download is complete"),
            Err(status) => return status,
        }
    }
}

#[requires(quorate)]
#[tokio::test]
async fn neither_an_expired_token_nor_an_unrelated_change_ends_a_stream() {
    let store = Store::with_jwt("rights-expiry", "4s");
    store.add_user("ann");
    store.root("auth enable");

    let mut leases = LeaseClient::new(store.channel());
    let root = store.token("root").await;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    leases.lease_grant(with_token(grant, Some(&root))).await.expect("root may");
    store.root("put e/1 first --lease=7");

    let token = store.token("ann").await;
    let mut streams = [
        watch(store.channel(), "", Some(&token)).await,
        observe(store.channel(), Some(&token)).await,
        follow(store.channel(), "default", Some(&store.token("root").await)).await,
    ];
    let (renew, renewals) = tokio::sync::mpsc::unbounded_channel();
    let renew = || renew.send(pb::LeaseKeepAliveRequest { id: 7 }).expect("the stream is open");
    renew();
    let renewals = request(UnboundedReceiverStream::new(renewals), "", Some(&token));
    let mut renewed =
        Stream::of("keep-alives".into(), leases.lease_keep_alive(renewals).await).await;

    store.root("user add bob:secret; role grant-permission ann read other; user delete bob");
    wait::until_async("the token has expired", async || {
        let status = with_token(pb::StatusRequest {}, Some(&token));
        MaintenanceClient::new(store.channel()).status(status).await.is_err()
    })
    .await;

    store.root("put e/1 second --lease=7");
    for stream in &mut streams {
        stream.delivers("second").await;
    }
    renew();
    renewed.delivers("ttl: 600").await;

    store.renew_password("ann").await;
    renew();
    assert_eq!(renewed.next().await.expect_err("a new password").code(), Code::Unauthenticated);
}

#[requires(quorate)]
#[tokio::test]
async fn a_waiter_that_has_lost_its_right_is_not_granted_the_lock() {
    let store = Store::start("rights-lock", 1, &[]);
    store.root("put e/holder x; auth enable");
    let root = store.token("root").await;
    let contenders = async || {
        let range =
            pb::RangeRequest { key: "e/".into(), range_end: "e0".into(), ..Default::default() };
        let found = KvClient::new(store.channel()).range(with_token(range, Some(&root))).await;
        found.expect("root may").into_inner().count
    };

    for (user, error) in [("demoted", "permission denied"), ("renewed", "invalid auth token")] {
        store.add_user(user);
        let lock = LockRequest { name: "e".into(), lease: 0 };
        let lock = request(lock, "", Some(&store.token(user).await));
        let mut client = LockClient::new(store.channel());
        let waiter = tokio::spawn(async move { client.lock(lock).await });
        wait::until_async("the waiter has a key", async || contenders().await == 2).await;

        store.root(&format!("role add unrelated-to-{user}"));
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!waiter.is_finished(), "{:?}", waiter.await);

        match user {
            "demoted" => store.root("role grant-permission demoted read e/ --prefix"),
            _ => store.renew_password(user).await,
        }
        store.root("del e/holder");

        let status = waiter.await.expect("no panic").expect_err("the right has ended");
        assert!(status.message().contains(error), "{status:?}");
        assert_eq!(contenders().await, 0);
        store.root("put e/holder x");
    }
}

#[requires(quorate, etcdctl)]
#[tokio::test]
async fn etcds_client_logs_in_and_resumes_without_a_gap() {
    let store = Store::start("rights-resume", 1, &[]);
    store.add_user("ann");
    store.root("auth enable");

    let path = store.cluster.dir.path().join("watched");
    let output = || std::fs::File::options().create(true).append(true).open(&path).expect("opened");
    let watch = ["--user=ann:secret", "watch", "--prefix", "e/", "--rev=1"];
    let mut command = store.cluster.members[0].ctl().command(&watch);
    let mut watcher = Process::spawn(command.stdout(output()).stderr(output()));
    let text = || std::fs::read_to_string(&path).expect("it was created");
    let values =
        || Vec::from_iter(text().lines().filter(|it| it.starts_with('v')).map(String::from));

    store.root("put e/1 v1");
    wait::until("the watch is open", || values() == ["v1"]);
    store.root("put e/1 v2");
    store.renew_password("ann").await;
    store.root("put e/1 v3");
    wait::until("the watch has resumed", || wait::require(values() == ["v1", "v2", "v3"], text));

    store.root("role delete ann; put e/1 v4");
    assert!(
        watcher.exits_within(WAIT_TIMEOUT).is_some_and(|status| !status.success()),
        "{}",
        text()
    );
    assert_eq!(values(), ["v1", "v2", "v3"]);
    assert!(text().contains("permission denied"), "{}", text());
}
