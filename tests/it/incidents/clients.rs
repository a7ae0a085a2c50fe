//! Listing, limiting and disconnecting clients, and their certificates.

use super::script;
use crate::harness::{Cluster, channel};
use crate::keyspaces::{ctl, ok};
use crate::semantics::put;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate_requires::requires;
use serde_json::Value;

#[tokio::test(flavor = "current_thread")]
async fn the_list_covers_all_members_and_says_which_are_missing() {
    let mut cluster = Cluster::start("client-list", 3, &[]);
    cluster.members.iter().for_each(|member| member.wait_for_log(&["cluster version"]));
    let mut clients = Vec::new();
    for (member, puts) in cluster.members.iter().zip([5, 60, 20]) {
        let mut client = KvClient::new(channel(&member.client()));
        for _ in 0..puts {
            client.put(put("k", "v")).await.unwrap();
        }
        clients.push(client);
    }

    let list: Value = ok(&cluster.members[0], &["client", "list", "-w", "json"]).parse().unwrap();
    let rows = list["clients"].as_array().unwrap().iter();
    let rows = rows.map(|row| (row["member"].as_str().unwrap(), row["requests"].as_u64().unwrap()));
    let rows = Vec::from_iter(rows.filter(|(_, requests)| *requests >= 20));
    assert_eq!(rows, [(&*cluster.members[1].name, 60), (&*cluster.members[2].name, 20)], "{list}");

    cluster.members[2].kill();
    let missing = format!("no answer from {}", cluster.members[2].name);
    ctl(&cluster.members[0], &["client", "list"]).fails(&missing);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_tenant_sees_limits_and_disconnects_only_its_own_clients() {
    let commands = r#"
        up one; secure
        quorate ctl --user root:pw watch k >/dev/null &
        quorate ctl --keyspace shop --user app:secret watch cfg/a >watched &
        for n in 1 2 3; do app lease grant 600; done
        eventually eval 'tenant client list --sum | grep -E "app .*\| +1 \| +3 \|$"'
        lacks '"keyspace":"default"' tenant client list -w json
        has '"keyspace":"default"' admin client list -w json
        refused 'permission denied' app client list

        has 'Connections closed: 0' admin client disconnect user app
        has 'Connections closed: 1' tenant client disconnect user app

        # The limit outlasts a restart, and slows only its user.
        tenant client limit user app --bytes-per-second 1kB
        down; ETCDCTL_USER=root:pw up one
        has 'User app is limited to 1.0 kB' tenant client list
        head -c 100000 /dev/zero >large
        app put cfg/large <large; refused 'too many requests' app put cfg/large <large
        tenant put cfg/large <large; tenant put cfg/large <large
        tenant client limit user app --remove; app put cfg/large <large
        has '"action":"client limit"' tenant audit
    "#;
    script("clients", "127.3.205", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_client_that_leaks_watchers_or_leases_does_not_lock_out_the_others() {
    let commands = r#"
        up one; secure; admin keyspace limit shop --leases 8 --watchers 8
        for n in $(seq 8); do app lease grant 600; done
        refused 'leases' app lease grant 600
        tenant lease grant 600

        { for n in $(seq 9); do echo watch cfg/$n; done; sleep 100; } |
          quorate ctl --keyspace shop --user app:secret watch -i 2>leaker &
        eventually grep -q 'watch was canceled' leaker
        tenant put cfg/a seen; has seen tenant history cfg/a
    "#;
    script("leaks", "127.3.206", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_certificate_logs_in_over_json_and_its_expiry_is_announced() {
    use quorate_test_support::ca::{CertificateAuthority, Subject};
    let dir = crate::harness::TempDir::new("expiring");
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let soon = std::time::SystemTime::now() + std::time::Duration::from_secs(3_600);
    let member = ca.issue_until(&Subject::new("member", 1), soon);
    let root = ca.issue_until(&Subject::new("root", 2), soon);

    let files = [
        ("ca", ca.file),
        ("member", member.certificate),
        ("member_key", member.key),
        ("root", root.certificate),
        ("root_key", root.key),
    ];
    let files = files.map(|(name, path)| format!("{name}={}", path.display())).join(" ");
    let commands = r#"
        export ETCDCTL_ENDPOINTS=https://127.0.0.1:$port ETCDCTL_CACERT=$ca ETCDCTL_CERT=$root ETCDCTL_KEY=$root_key
        quorate $identity --listen-peer-urls http://$net.1:2380 --data-dir one --client-cert-auth \
          --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS \
          --cert-file $member --key-file $member_key --trusted-ca-file $ca 2>log &
        eventually grep -q 'raised the cluster version' log
        ctl user add root --no-password; ctl user grant-role root root; ctl auth enable

        web() { curl -sf --cacert $ca --cert $root --key $root_key $ETCDCTL_ENDPOINTS"$@"; }
        web /v3/kv/put -d '{"key":"YQ==","value":"YQ=="}'
        has 'by "root" with the certificate "root"' ctl history a

        has '^quorate_certificate_expiring{certificate="client-port",keyspace="default"} 1' web /metrics
        quorate ctl watch a & eventually eval 'ctl diagnose >found; grep "a client of keyspace default" found'
        refused 'the client-port certificate of' ctl diagnose
        has 'root .*CN=ca' ctl client list --sort expiry
    "#;
    let port = crate::harness::free_port();
    script("expiring", "127.3.207", &format!("{files} port={port}{commands}"));
}
