//! Every request that meets a damaged page fails with UNAVAILABLE.

use super::{FLAGS, flip_in, store};
use crate::client::Client;
use crate::harness::{Cluster, runtime};
use crate::http_client::{HttpClient, b64};
use crate::keyspaces::ctl;
use quorate::kv::mvcc::incompressible_text;

#[test]
fn a_request_that_meets_damage_is_unavailable_however_large_its_response_is() {
    let mut cluster = Cluster::start("damage-responses", 1, &FLAGS);
    let file = cluster.dir.path().join("snapshot.db").display().to_string();
    let member = &mut cluster.members[0];
    runtime().block_on(async {
        let client = Client::new(&member.client());
        let (large, marked) = (incompressible_text(300_000), format!("<marked>{}", "v".repeat(99)));
        for key in ["k/1", "k/2", "k/3/owner", "k/4", "k/5", "k/6"] {
            let value = if key == "k/3/owner" { &marked } else { &large };
            client.put(key, value).await.expect("a put");
        }
    });
    member.terminate();
    assert!(flip_in(&store(member), "<marked>") > 0);
    member.start();
    member.wait_until_serving();

    let range = format!(r#"{{"key":"{}","range_end":"{}"}}"#, b64("k/"), b64("k0"));
    let txn = format!(r#"{{"success":[{{"request_range":{range}}}]}}"#);
    let name = format!(r#"{{"name":"{}"}}"#, b64("k/3"));
    for (path, body) in [
        ("/v3/kv/range", &range[..]),
        ("/v3/kv/txn", &txn),
        ("/v3/election/leader", &name),
        ("/v3/lock/lock", &name),
        ("/v3/maintenance/hash", "{}"),
    ] {
        let (status, text) = HttpClient::new(&member.client()).post(path, body);
        assert!(status == 503 && text.contains("is damaged"), "{path}: {status} {text:.200}");
    }
    for args in [
        &["get", "k/", "--prefix"][..],
        &["get", "k/", "--prefix", "--order=DESCEND"],
        &["get", "k/", "--prefix", "--sort-by=VALUE"],
        &["endpoint", "hashkv"],
        &["snapshot", "save", &file],
        &["del", "k/", "--prefix", "--prev-kv"],
    ] {
        let ran = ctl(member, &[args, &["--command-timeout=3s"]].concat());
        let is_unavailable = ran.stderr.contains("the data is damaged on this member");
        assert!(ran.code != 0 && is_unavailable, "{args:?}: {}", ran.stderr);
    }
}
