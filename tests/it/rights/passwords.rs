//! A password that is given as a hash is that password, and never the empty one.

use super::Store;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate::api::admission::password::hash_on_this_thread;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate_requires::requires;

fn encoded_hash(password: &str) -> String {
    BASE64_STANDARD.encode(hash_on_this_thread(password, 4, [7; 16]).expect("a hash"))
}

#[requires(quorate)]
#[tokio::test]
async fn a_given_hash_sets_its_password() {
    let store = Store::start("given-hash", 1, &[]);
    let mut auth = AuthClient::new(store.channel());
    let add = |name: &str, password| pb::AuthUserAddRequest {
        name: name.into(),
        hashed_password: encoded_hash(password),
        ..Default::default()
    };
    let change = |hashed_password| pb::AuthUserChangePasswordRequest {
        name: "changed".into(),
        hashed_password,
        ..Default::default()
    };

    auth.user_add(add("added", "new")).await.expect("a user");
    auth.user_add(add("changed", "old")).await.expect("a user");
    auth.user_change_password(change(encoded_hash("new"))).await.expect("a change");

    let costly = BASE64_STANDARD.encode(format!("$2a$31${}", ".".repeat(53)));
    for unusable in ["not base64".into(), BASE64_STANDARD.encode("no hash"), costly] {
        let status = auth.user_change_password(change(unusable)).await.expect_err("a bad hash");
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
    }

    store.root("auth enable");
    for name in ["added", "changed"] {
        for password in ["new", "old", ""] {
            let login = pb::AuthenticateRequest { name: name.into(), password: password.into() };
            let is_accepted = auth.authenticate(login).await.is_ok();
            assert_eq!(is_accepted, password == "new", "{name} with {password:?}");
        }
    }
}
