//! A token that is older than its user's password is refused by every RPC.

use super::{JWT_SECRET, Store};
use crate::auth::{call_empty, with_token};
use crate::client::refused;
use quorate::api::admission::tokens::{Claims, Jwt};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::rpc_table::{Access, Kind, RPCS};
use quorate::kv::types::auth::Caller;
use quorate_requires::requires;
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::Code;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

const OUTDATED: &str = "etcdserver: revision of auth store is old";

async fn assert_refused_everywhere(store: &Store, token: &str, error: &str) {
    let channel = store.channel();
    for rpc in RPCS.iter().filter(|it| it.access != Access::Open && it.kind != Kind::BidiStream) {
        let status =
            call_empty(&channel, rpc.path, rpc.kind, Some(token)).await.expect_err(rpc.path);
        assert_eq!(status.message(), error, "{}", rpc.path);
    }

    let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let mut as_tenant = with_token(range, Some(token));
    as_tenant.metadata_mut().insert("quorate-keyspace", "root@team".parse().expect("ASCII"));
    let status = KvClient::new(channel).range(as_tenant).await.expect_err("an old token");
    assert_eq!(status.message(), error);
}

#[requires(quorate)]
#[tokio::test]
async fn a_token_ends_with_its_users_password() {
    let simple = (Store::start("tokens-simple", 1, &[]), "etcdserver: invalid auth token");
    for (store, error) in [(Store::with_jwt("tokens-jwt", "10m"), OUTDATED), simple] {
        let add_admin = "user add admin:secret; user grant-role admin root";
        store.root(&format!("keyspace create team; {add_admin}; auth enable"));
        let (root, admin) = (store.token("root").await, store.token("admin").await);

        store.root(&format!("user delete admin; {add_admin}"));
        assert_refused_everywhere(&store, &admin, error).await;
        let list = with_token(pb::AuthUserListRequest {}, Some(&root));
        AuthClient::new(store.channel())
            .user_list(list)
            .await
            .expect("root's password is the same");

        store.renew_password("root").await;
        assert_refused_everywhere(&store, &root, error).await;
    }
}

#[requires(quorate)]
#[tokio::test]
async fn a_jwt_that_names_no_password_ends_with_any_change() {
    let store = Store::with_jwt("tokens-external", "10m");
    store.root("keyspace create team; auth enable");
    let mut auth = AuthClient::new(store.channel());
    let status = with_token(pb::AuthStatusRequest {}, Some(&store.token("root").await));
    let auth_revision =
        auth.auth_status(status).await.expect("root may").into_inner().auth_revision;

    let signer = Jwt::new("HS256", Some(JWT_SECRET.as_bytes()), None, 600_000).expect("a secret");
    let claims = Claims { caller: Caller { user: "root".into(), auth_revision }, password: None };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    let token = signer.sign(&claims, None, now.as_millis() as u64).expect("it has the key");
    auth.user_list(with_token(pb::AuthUserListRequest {}, Some(&token))).await.expect("current");

    store.renew_password("root").await;
    assert_refused_everywhere(&store, &token, OUTDATED).await;
}

#[requires(quorate)]
#[tokio::test]
async fn a_request_whose_message_is_delayed_is_checked_when_that_arrives() {
    let store = Store::start("tokens-delayed", 1, &[]);
    store.root("auth enable");
    let token = store.token("root").await;

    let (send, message) = tokio::sync::mpsc::unbounded_channel();
    let request =
        with_token(tokio_stream::wrappers::UnboundedReceiverStream::new(message), Some(&token));
    let channel = store.channel();
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    let call = tokio::spawn(async move {
        grpc.ready().await.expect("the member is up");
        let path = PathAndQuery::from_static("/etcdserverpb.Maintenance/HashKV");
        grpc.client_streaming(request, path, ProstCodec::<(), ()>::default()).await
    });

    // A later call on the same connection shows that the member has the first one's headers.
    tokio::task::yield_now().await;
    crate::auth::token(&channel, "root").await.expect("the password is right");
    store.renew_password("root").await;
    send.send(()).expect("the call is open");
    drop(send);

    refused(call.await.expect("no panic"), Code::Unauthenticated, "etcdserver: invalid auth token");
}
