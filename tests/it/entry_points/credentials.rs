//! Tries each entry point with each kind of credential, before and after that credential is taken away.

use super::Site;
use super::client::{Connection, Reply};
use crate::harness::TempDir;
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::ok;
use crate::placement::health::create_on;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::KeyspaceFollowRequest;
use quorate_test_support::ca::Pair;
use quorate_test_support::wait;
use serde_json::json;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Grpc,
    Json,
    Watch,
    JsonWatch,
    /// The cluster's root watches the keyspace `team`.
    JsonAsRoot,
    Snapshot,
    BackupFeed,
    Metrics,
    /// The console's way to another member.
    Console,
    /// The keyspace `team`, which another member hosts, so that these three go through a tunnel.
    Forwarded,
    ForwardedWatch,
    KeyspaceListener,
    PeerListener,
    MetricsListener,
}

use Entry::*;

const ENTRIES: [Entry; 14] = [
    Grpc,
    Json,
    Watch,
    JsonWatch,
    JsonAsRoot,
    Snapshot,
    BackupFeed,
    Metrics,
    Console,
    Forwarded,
    ForwardedWatch,
    KeyspaceListener,
    PeerListener,
    MetricsListener,
];
const STREAMS: [Entry; 5] = [Watch, JsonWatch, JsonAsRoot, BackupFeed, ForwardedWatch];

const OF_ROOT: &[Entry] =
    &[Grpc, Json, Watch, JsonWatch, JsonAsRoot, Snapshot, BackupFeed, Metrics, Console];
const OF_TENANT: &[Entry] = &[Forwarded, ForwardedWatch, KeyspaceListener];

#[derive(Clone, Copy, Debug)]
enum Loss {
    Nothing,
    NewPassword,
    DeletedUser,
    RevokedCertificate,
}

struct Case {
    keyspace: &'static str,
    /// The user, who has the root role in `keyspace`.
    user: &'static str,
    /// A certificate names the user. Without it, the client has a certificate that names nobody.
    has_certificate: bool,
    loss: Loss,
    opens: &'static [Entry],
}

const ROOT: &str = "--user=root:secret";

/// A client with its connections to each listener.
struct Visitor {
    secure: Connection,
    team: Connection,
    peer: Connection,
    metrics: Connection,
    other_member: String,
}

impl Visitor {
    async fn connect(site: &Site, own: &Pair, token: Option<&str>) -> Visitor {
        // The headers with which members describe a forwarded client must gain a client nothing.
        let identify = |connection: Connection| {
            let connection = connection
                .with("quorate-via-certificate", &b64("root"))
                .with("quorate-via-keyspace", &b64("default"))
                .with("quorate-via-port", &b64("0"));
            token.map_or(connection.clone(), |token| connection.with("authorization", token))
        };

        Visitor {
            secure: identify(site.connect(&site.secure, own).await),
            team: identify(site.connect(&site.team, own).await),
            peer: identify(Connection::plain(&site.peer()).await),
            metrics: identify(Connection::plain(&site.metrics).await),
            other_member: format!("http://{}", site.cluster.members[1].client()),
        }
    }

    async fn ask(&self, entry: Entry) -> Reply {
        const RANGE: &str = "/etcdserverpb.KV/Range";
        const WATCH: &str = "/etcdserverpb.Watch/Watch";

        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let create =
            pb::WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
        let watch = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let follow =
            KeyspaceFollowRequest { name: "default".into(), cluster_id: 0, start_revision: 1 };
        let json_range = json!({ "key": b64("k") });
        let json_watch = json!({ "create_request": { "key": b64("k"), "start_revision": 1 } });

        let secure = &self.secure;
        let in_team = secure.with("quorate-keyspace", "team");
        match entry {
            Grpc => secure.grpc(RANGE, &range).await,
            Json => secure.json("/v3/kv/range", &json_range).await,
            Watch => secure.with("quorate-keyspace", "default").grpc(WATCH, &watch).await,
            JsonWatch => {
                secure.with("quorate-keyspace", "default").json("/v3/watch", &json_watch).await
            }
            JsonAsRoot => {
                secure.with("quorate-keyspace", "root@team").json("/v3/watch", &json_watch).await
            }
            Snapshot => {
                let in_default = secure.with("quorate-keyspace", "default");
                in_default.grpc("/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {}).await
            }
            BackupFeed => secure.grpc("/quorate.Keyspaces/Follow", &follow).await,
            Metrics => secure.get("/metrics").await,
            Console => {
                let passed_on = secure.with("quorate-member", &self.other_member);
                passed_on.json("/v3/kv/range", &json_range).await
            }
            Forwarded => in_team.grpc(RANGE, &range).await,
            ForwardedWatch => in_team.grpc(WATCH, &watch).await,
            KeyspaceListener => self.team.grpc(RANGE, &range).await,
            PeerListener => self.peer.grpc(RANGE, &range).await,
            MetricsListener => self.metrics.json("/v3/kv/range", &json_range).await,
        }
    }

    /// Returns the entry points that reveal the current secret, with their responses.
    async fn try_all(&self, round: &str) -> Vec<(Entry, Reply)> {
        let mut opened = Vec::new();
        for entry in ENTRIES {
            let mut reply = self.ask(entry).await;
            if reveals(entry, &mut reply, round).await {
                opened.push((entry, reply));
            }
        }
        opened
    }
}

fn secret(keyspace: &str, round: &str) -> String {
    format!("secret of {keyspace} {round}")
}

async fn reveals(entry: Entry, reply: &mut Reply, round: &str) -> bool {
    let secret = match entry {
        Metrics => "keyspace=\"other\"".to_string(),
        _ if entry == JsonAsRoot || OF_TENANT.contains(&entry) => secret("team", round),
        _ => secret("default", round),
    };
    reply.has_any(&[&secret, &b64(&secret)]).await
}

fn as_root(site: &Site, keyspace: &str, args: &[&str]) -> String {
    ok(site.first(), &[&[ROOT, "--keyspace", keyspace], args].concat())
}

fn write_secrets(site: &Site, round: &str) {
    for keyspace in ["default", "team"] {
        as_root(site, keyspace, &["put", "k", &secret(keyspace, round)]);
    }
}

fn start(name: &str, flags: &[&str]) -> Site {
    let site = Site::prepare(name, 2, &[flags, &["--client-cert-auth"]].concat()).start();
    ok(site.first(), &["keyspace", "create", "other"]);
    create_on(site.first(), "team", "m2");

    for keyspace in ["team", "default"] {
        as_root(&site, keyspace, &["user", "add", "root:secret"]);
        as_root(&site, keyspace, &["auth", "enable"]);
    }
    site
}

fn log_in(site: &Site, case: &Case) -> String {
    let web = HttpClient::new(&site.first().client()).with("quorate-keyspace", case.keyspace);
    let login = json!({ "name": case.user, "password": "first" }).to_string();
    web.ok("/v3/auth/authenticate", &login)["token"].as_str().expect("a token").to_string()
}

async fn check(site: &Site, serial: u64, case: &Case) {
    let Case { keyspace, user, has_certificate, loss, opens } = *case;
    let has_user = !matches!(loss, Loss::Nothing);
    if has_user {
        as_root(site, keyspace, &["user", "add", &format!("{user}:first")]);
        as_root(site, keyspace, &["user", "grant-role", user, "root"]);
    }

    let common_name = match (has_certificate, keyspace) {
        (false, _) => "guest".to_string(),
        (true, "default") => user.to_string(),
        (true, _) => format!("{user}@{keyspace}"),
    };
    let own = site.issue(&common_name, serial);
    let token = (has_user && !has_certificate).then(|| log_in(site, case));

    let before = format!("before {user}");
    write_secrets(site, &before);
    let visitor = Visitor::connect(site, &own, token.as_deref()).await;
    let opened = visitor.try_all(&before).await;
    assert_eq!(Vec::from_iter(opened.iter().map(|(entry, _)| *entry)), opens, "{user}");

    match loss {
        Loss::Nothing => return,
        Loss::NewPassword => {
            let web = HttpClient::new(&site.first().client()).with("quorate-keyspace", keyspace);
            let change = json!({ "name": user, "password": "second" }).to_string();
            web.with("Authorization", token.as_deref().expect("a token"))
                .ok("/v3/auth/user/changepw", &change);
        }
        Loss::DeletedUser => drop(as_root(site, keyspace, &["user", "delete", user])),
        Loss::RevokedCertificate => {
            std::fs::write(&site.crl_file, site.authority.revoke(&[serial])).expect("written");
            for connection in [&visitor.secure, &visitor.team] {
                wait::until_async("the connection's end", async || !connection.is_open().await)
                    .await;
            }
        }
    }

    // The other member applies the loss a moment later. A read there waits for that.
    let after = format!("after {user}");
    write_secrets(site, &after);
    ok(&site.cluster.members[1], &[ROOT, "get", "k"]);

    for (entry, mut stream) in opened.into_iter().filter(|(entry, _)| STREAMS.contains(entry)) {
        assert!(
            !reveals(entry, &mut stream, &after).await,
            "{user}'s open {entry:?} after {loss:?}"
        );
    }
    for visitor in [visitor, Visitor::connect(site, &own, token.as_deref()).await] {
        let opened = Vec::from_iter(visitor.try_all(&after).await.into_iter().map(|it| it.0));
        assert_eq!(opened, [], "{user} after {loss:?}");
    }
}

async fn check_all(site: &Site, cases: &[Case]) {
    for (serial, case) in (10..).zip(cases) {
        check(site, serial, case).await;
    }
}

fn token_cases() -> Vec<Case> {
    let case =
        |keyspace, user, loss, opens| Case { keyspace, user, has_certificate: false, loss, opens };
    vec![
        case("default", "nobody", Loss::Nothing, &[][..]),
        case("default", "ann", Loss::NewPassword, OF_ROOT),
        case("default", "bob", Loss::DeletedUser, OF_ROOT),
        case("team", "cid", Loss::NewPassword, OF_TENANT),
    ]
}

#[tokio::test]
async fn a_simple_token_opens_its_entry_points_until_it_is_taken_away() {
    check_all(&start("entry-simple", &[]), &token_cases()).await;
}

#[tokio::test]
async fn a_jwt_opens_its_entry_points_until_it_is_taken_away() {
    let dir = TempDir::new("entry-key");
    let key = dir.path().join("key");
    std::fs::write(&key, "a key that is long enough for HS256").expect("written");

    let flag = format!("--auth-token=jwt,sign-method=HS256,ttl=10m,priv-key={}", key.display());
    check_all(&start("entry-jwt", &[&flag]), &token_cases()).await;
}

#[tokio::test]
async fn a_certificate_opens_its_entry_points_until_it_is_taken_away() {
    let case =
        |keyspace, user, loss, opens| Case { keyspace, user, has_certificate: true, loss, opens };
    let cases = [
        case("default", "ann@corp.example", Loss::RevokedCertificate, OF_ROOT),
        case("default", "bob", Loss::DeletedUser, OF_ROOT),
        case("team", "cid", Loss::RevokedCertificate, OF_TENANT),
        case("team", "dee", Loss::DeletedUser, OF_TENANT),
    ];
    check_all(&start("entry-certificates", &[]), &cases).await;
}

/// Returns how many files are at or below `path`, and fails if other users may open one.
fn count_private_files(path: &Path) -> usize {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).expect("a directory");
        return entries.map(|entry| count_private_files(&entry.expect("an entry").path())).sum();
    }

    let mode = path.metadata().expect("a file").permissions().mode();
    assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", path.display());
    1
}

#[test]
fn the_files_that_hold_data_are_private() {
    let mut site = Site::prepare("entry-files", 1, &[]).start();
    ok(site.first(), &["put", "k", "secret"]);

    // The directory exists, so that its mode does not hide that of the files.
    let [snapshot, backup, restored] =
        ["saved.db", "backup", "restored"].map(|name| site.cluster.dir.path().join(name));
    std::fs::create_dir(&backup).expect("made");

    let text = |path: &Path| path.display().to_string();
    let endpoints = format!("--endpoints={}", site.first().client());
    ok(site.first(), &["snapshot", "save", &text(&snapshot)]);
    for args in [
        &["backup", "run", &text(&backup), "--once", &endpoints][..],
        &["snapshot", "restore", &text(&snapshot), "--data-dir", &text(&restored)],
    ] {
        let ran = crate::keyspaces::tool("quorateutl", args);
        assert_eq!(ran.code, 0, "{ran:?}");
    }

    site.cluster.members[0].kill();
    for path in [&site.first().data_dir, &snapshot, &backup, &restored] {
        assert!(count_private_files(path) > 0, "{}", path.display());
    }
}
