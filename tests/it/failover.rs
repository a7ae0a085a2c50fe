//! What clients see of a change of leader and of a planned stop. `benches/versus` has the durations.

use crate::harness::{Cluster, Member, channel, quorate, runtime};
use crate::membership::leader;
use futures_util::future::join_all;
use quorate::api::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use quorate_requires::requires;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::Request;

fn ctl(member: &Member, line: &str) -> String {
    let mut command = std::process::Command::new(quorate());
    command.args(["ctl", "--endpoints", &member.client()]).args(line.split(' '));
    let ran = command.output().unwrap();
    assert!(ran.status.success(), "{line}: {ran:?}");
    String::from_utf8(ran.stdout).unwrap()
}

fn request<T>(keyspace: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request.metadata_mut().insert("quorate-keyspace", keyspace.parse().unwrap());
    request
}

/// Runs `event` while clients write and read at `address`. Each write must be applied exactly once.
fn under_load(address: &str, keyspace: &str, event: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    let client = async |n: u32| {
        let (mut kv, key) = (KvClient::new(channel(address)), bytes::Bytes::from(n.to_string()));
        let mut version = None;
        while !is_over.load(Ordering::Relaxed) {
            let put = pb::PutRequest { key: key.clone(), ..Default::default() };
            kv.put(request(keyspace, put)).await.unwrap();
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            let found = kv.range(request(keyspace, get)).await.unwrap().get_ref().kvs[0].version;
            assert!(version.replace(found).is_none_or(|before| found == before + 1));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| runtime().block_on(join_all((0..8).map(client))));
        std::thread::sleep(Duration::from_millis(200));
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(event));
        std::thread::sleep(Duration::from_millis(200));
        is_over.store(true, Ordering::Relaxed);
        ended.unwrap();
    });
}

#[requires(quorate)]
#[test]
fn no_request_fails_when_the_leader_is_killed_or_stopped() {
    // With this timeout, only an early election is in time.
    let mut cluster = Cluster::start("failover", 3, &["--election-timeout=20000"]);
    ctl(&cluster.members[0], "upgrade finalize");
    for is_killed in [true, false, true, false] {
        let at = leader(&Vec::from_iter(&cluster.members));
        let survivor = cluster.members[(at + 1) % 3].client();
        under_load(&survivor, "default", || match is_killed {
            true => cluster.members[at].kill(),
            false => assert!(cluster.members[at].terminate().0.success()),
        });
        cluster.members[at].start();
        cluster.wait_ready();
    }
}

#[requires(quorate)]
#[test]
fn no_relayed_request_fails_while_the_hosts_of_its_keyspace_restart() {
    let mut cluster = Cluster::start("relayed", 4, &["--election-timeout=5000"]);
    let relay = &cluster.members[3];
    ctl(relay, "upgrade finalize");
    ctl(relay, &format!("keyspace drain {}", relay.name));
    ctl(relay, "keyspace create far --replicas 3");
    under_load(&relay.client(), "far", || {
        for member in &mut cluster.members[..3] {
            member.terminate();
            member.start();
            ctl(member, "--keyspace=far --dial-timeout=20s --command-timeout=20s put ready yes");
        }
    });
}

#[requires(quorate, etcdctl)]
#[test]
fn the_tools_keep_waiting_for_a_lock_or_an_election_during_restarts() {
    let script = r#"
        shows() { until grep -q "$1" "$2"; do sleep 0.1; done; }
        quorate ctl lock --ttl 60 l >holder & holder=$!; shows l/ holder
        quorate ctl elect e first >first & first=$!; shows first first
        quorate ctl lock --ttl 60 l >waiter &
        quorate ctl elect e second >second &
        quorate ctl elect -l e >seen & shows first seen
        until [ $(quorate ctl get e m --keys-only | grep -c /) = 4 ]; do sleep 0.1; done
        for at in 1 2 3; do stop $at; member $at; ready; done
        kill $holder $first
        shows l/ waiter; shows second second; shows second seen
        test $(grep -c first seen) = 1
    "#;
    let script = crate::pages::commands("recovery/README.md") + script;
    crate::pages::run_script("waiting-tools", &script, "127.3.82", &[]);
}
