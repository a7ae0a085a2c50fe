//! The tools, the log and the findings serve a named keyspace as well as the default one.

use super::script;
use crate::harness::Cluster;
use crate::keyspaces::{ctl, ctl_until_ok, ok};
use quorate_requires::requires;

#[requires(quorate, etcdctl)]
#[test]
fn a_full_keyspace_gets_advice_that_works() {
    let commands = r#"
        up one --listen-keyspace-urls shop=http://$net.1:2479; secure --quota 2MiB
        head -c 200000 /dev/urandom >value; app put cfg/large/a <value; app put cfg/large/b <value
        while app put cfg/churn/a <value; do :; done

        # The old versions take the space.
        has '"prefixes":\[{[^}]*"prefix":"cfg/churn/"' tenant du -w json

        eventually eval 'admin diagnose >found; grep "has an active alarm" found'
        grep 'keyspace shop uses' found
        command=$(grep -o 'quorate ctl [^`]* alarm list' found)
        has NOSPACE eval "$command --user root:pw"

        refused 'keyspace quota NAME SIZE' ctl --endpoints $net.1:2479 --user root:tenant diagnose
        if grep quota-backend-bytes refusal; then exit 1; fi
        refused 'keyspace quota shop SIZE' shop diagnose
    "#;
    script("full-keyspace", "127.3.208", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_log_names_the_keyspace_and_the_client() {
    let commands = r#"
        up one --warning-apply-duration 1ns --warning-unary-request-duration 1ns; secure
        admin keyspace limit shop --keys 9
        logged() { grep "$1" log | grep "$2" | grep '"remote":"127\.' | grep -q "\"user\":\"$3\""; }

        # These lines are sampled.
        web() { curl -sf -H 'Quorate-Keyspace: shop' "${@:2}" http://$net.1:2379/v3/$1; }
        token=$(web auth/authenticate -d '{"name":"app","password":"secret"}' | grep -o '"token":"[^"]*' | cut -d'"' -f4)
        until logged 'request stats' '"keyspace":"shop"' app; do
          web kv/put -H "Authorization: $token" -d '{"key":"Y2ZnL2E=","value":"aGlkZGVu"}'
        done

        admin auth disable
        eventually logged 'added a user' '"keyspace":"shop"' root
        eventually logged 'keyspace create' shop root
        eventually logged 'keyspace change' shop root
        eventually logged 'disabled authentication' . root
        if grep 'hidden\|secret' log; then exit 1; fi
    "#;
    script("logged", "127.3.209", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_mirror_and_a_backup_do_not_mistake_a_keyspace() {
    let commands = r#"
        up one; ctl keyspace create a; ctl keyspace create b; ctl --keyspace a put k v; follow
        refused 'dest-keyspace' timeout 10 quorate ctl --keyspace a make-mirror $net.1:2379
        quorate ctl --keyspace a make-mirror $net.1:2379 --dest-keyspace b &
        eventually eval '[ "$(value k --keyspace b)" = v ]'; test -z "$(keys)"

        ctl keyspace delete a --now; covered
        if grep 'has moved' backup.log; then exit 1; fi
    "#;
    script("mirror-keyspace", "127.3.210", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn fields_and_flags_mean_what_they_do_in_etcd() {
    let commands = r#"
        ETCD_DATA_DIR=one ETCD_BCRYPT_COST=4 up one
        ctl snapshot save empty.db; ctl put a 1; ctl put a 2; ctl put b 1; ctl del b; ctl snapshot save one.db
        has '^{.*"totalKey":0' quorate utl snapshot status empty.db -w json; test $(wc -l <output) = 1
        has '"totalKey":1' quorate utl snapshot status one.db -w json

        secure; has 'Status: true' ctl auth status
        refused 'conflicting environment variable' env ETCD_DATA_DIR=other quorate --data-dir one
    "#;
    script("etcd-meanings", "127.3.211", commands);
}

#[test]
fn the_health_check_does_not_time_the_login() {
    let cluster = Cluster::start("health-login", 1, &["--bcrypt-cost=13"]);
    let member = &cluster.members[0];
    for command in ["user add root:pw", "user grant-role root root", "auth enable"] {
        ok(member, &Vec::from_iter(command.split(' ').chain(["--command-timeout=60s"])));
    }

    let began = std::time::Instant::now();
    let health = ok(member, &["endpoint", "health", "--user=root:pw", "--command-timeout=60s"]);
    let took = health.trim().rsplit(' ').next().unwrap();
    let number: f64 = took.trim_end_matches(char::is_alphabetic).parse().unwrap();
    let unit =
        [("µs", 1e-6), ("ms", 1e-3), ("s", 1.0)].into_iter().find(|(it, _)| took.ends_with(it));
    assert!(number * unit.unwrap().1 < began.elapsed().as_secs_f64() / 2.0, "{health}");
}

#[test]
fn members_go_by_their_names_and_transfers_are_no_elections() {
    let cluster = Cluster::start("by-name", 3, &[]);
    let (first, all) = (&cluster.members[0], format!("--endpoints={}", cluster.endpoints()));
    for member in cluster.members.iter().cycle().take(8) {
        ctl_until_ok(first, &["move-leader", &member.name, &all]);
    }
    assert!(!ctl(first, &["diagnose"]).stdout.contains("elected a leader"));

    ctl(first, &["member", "remove", "nobody"]).fails("bad member ID arg");
    ctl_until_ok(first, &["member", "remove", &cluster.members[2].name]);
    assert_eq!(ok(first, &["member", "list"]).lines().count(), 2);
}
