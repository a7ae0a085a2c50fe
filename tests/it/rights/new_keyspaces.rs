//! Where the default keyspace has auth, a keyspace is open only if its creator says so.

use super::Store;
use crate::auth::with_token;
use crate::harness::channel;
use crate::pages::{commands, run_script};
use quorate::api::proto::etcdserverpb::PutRequest;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::{KeyspaceCreateRequest, KeyspacePhase};
use quorate::kv::mvcc::incompressible_text;
use quorate_requires::requires;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

async fn put(channel: Channel, keyspace: &str, key: String, value: &str) -> Result<(), Status> {
    let value = value.to_owned().into();
    let mut request = Request::new(PutRequest { key: key.into(), value, ..Default::default() });
    request.metadata_mut().insert("quorate-keyspace", keyspace.parse().expect("ASCII"));
    KvClient::new(channel).put(request).await.map(drop)
}

#[requires(quorate)]
#[tokio::test]
async fn a_new_keyspace_is_closed_unless_its_creator_opens_it() {
    let store = Store::start("closed", 3, &[]);
    store.root("keyspace create earlier; auth enable");
    let token = store.token("root").await;
    let create = async |request: &KeyspaceCreateRequest| {
        let request = with_token(request.clone(), Some(&token));
        KeyspacesClient::new(store.channel()).create(request).await.map(|it| it.get_ref().phase())
    };
    let members = Vec::from_iter(store.cluster.members.iter().map(|it| channel(&it.client())));

    for (name, copies, root_password) in
        [("a", 0, ""), ("b", 1, "secret"), ("c", 1, ""), ("d", 1, "")]
    {
        let root_password = root_password.into();
        let request = KeyspaceCreateRequest {
            name: name.into(),
            copies,
            root_password,
            ..Default::default()
        };
        let anonymous = async {
            for member in members.iter().cycle() {
                put(member.clone(), name, "k".into(), "v")
                    .await
                    .expect_err("closed from the start");
            }
        };
        let (first, second) = quorate_engine::biased_select! {
            both = futures_util::future::join(create(&request), create(&request)) => both,
            () = anonymous => unreachable!("it tries without end"),
        };
        assert_eq!([first, second].map(|it| it.expect(name)), [KeyspacePhase::Serving; 2]);

        let refusal = put(store.channel(), name, "k".into(), "v").await.expect_err(name);
        assert_eq!(refusal.message(), "etcdserver: user name is empty");
        let other = KeyspaceCreateRequest { root_password: "other".into(), ..request };
        assert_eq!(create(&other).await.expect_err(name).code(), Code::AlreadyExists);
    }
    store.root("--keyspace=b put k v; --keyspace=root@c put k v");

    let open = KeyspaceCreateRequest { name: "open".into(), open: true, ..Default::default() };
    let both = KeyspaceCreateRequest { root_password: "secret".into(), ..open.clone() };
    assert_eq!(create(&both).await.expect_err("a contradiction").code(), Code::InvalidArgument);
    for request in [open, KeyspaceCreateRequest { name: "earlier".into(), ..Default::default() }] {
        create(&request).await.expect("it is new, or has the same settings");
        put(store.channel(), &request.name, "k".into(), "v").await.expect("it is open");
    }
}

#[requires(quorate, etcdctl)]
#[test]
fn a_copy_of_a_source_without_auth_is_closed_too() {
    let script = r#"
        ctl() { quorate ctl --user=root:pw "$@"; }
        as() { (set -a; . ./$1.env; shift; quorate ctl "$@"); }
        refused() { local text=$1; shift; if "$@" >refusal 2>&1; then exit 1; fi; grep -- "$text" refusal; }
        closed() { refused "user name is empty" quorate ctl --keyspace=$1 get k; }

        ctl keyspace create plain; ctl --keyspace=plain put k value; ctl keyspace export plain plain.db
        ctl user add root:pw; ctl auth enable 2>warning; grep "keyspace plain stays open" warning

        ctl keyspace create made >made.env; closed made; as made put k value
        ctl keyspace create made; as made get k | grep value
        ctl keyspace clone plain cloned --replicas=1 >cloned.env; closed cloned; as cloned get k | grep value
        ctl keyspace restore restored plain.db >restored.env; closed restored; as restored get k | grep value
        ctl keyspace clone plain shared --open; quorate ctl --keyspace=shared get k | grep value

        # A source with auth keeps its passwords.
        ctl keyspace clone made twin --open >printed; if grep PASSWORD printed; then exit 1; fi
        closed twin; as made --keyspace=twin get k | grep value

        token=$(curl -fs -d '{"name":"root","password":"pw"}' http://$net.1:2379/v3/auth/authenticate | grep -o '"token":"[^"]*' | cut -d'"' -f4)
        curl -fs -H "Authorization: $token" -d '{"name":"json"}' http://$net.1:2379/v3/keyspace/create; closed json
        echo new | ctl --keyspace=root@json user passwd root --interactive=false
        quorate ctl --keyspace=json --user=root:new put k value

        quorate --data-dir source --listen-client-urls http://$net.4:2379 --advertise-client-urls http://$net.4:2379 \
          --listen-peer-urls http://$net.4:2380 --initial-cluster-token source 2>source.log &
        until quorate ctl --endpoints $net.4:2379 put k copied; do sleep 0.1; done
        refused "pass --open" ctl --keyspace=moved migrate start --source-endpoints $net.4:2379
        refused "not found" ctl keyspace list moved
        ctl --keyspace=moved migrate start --source-endpoints $net.4:2379 --open
        ctl --keyspace=moved migrate status --wait; quorate ctl --keyspace=moved get k | grep copied
    "#;
    let script = format!("export ETCD_BCRYPT_COST=4\n{}{script}", commands("recovery/README.md"));
    run_script("closed-copies", &script, "127.3.141", &[]);
}

#[requires(quorate)]
#[tokio::test]
async fn a_keyspace_without_a_quota_does_not_stop_the_others() {
    let store = Store::start("unlimited", 1, &["--quota-backend-bytes=4000000"]);
    store.root("keyspace create greedy; keyspace create modest");

    let value = incompressible_text(20_000);
    let mut written = 0;
    while put(store.channel(), "greedy", written.to_string(), &value).await.is_ok() {
        written += 1;
    }
    assert!((50..200).contains(&written), "{written}");

    for keyspace in ["default", "modest"] {
        put(store.channel(), keyspace, "k".into(), &value.repeat(5)).await.expect(keyspace);
    }
}
