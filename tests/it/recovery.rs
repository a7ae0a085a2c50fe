//! Runs the commands of docs/recovery and docs/from-etcd/with-a-backup.md as written. Each recovery page runs
//! after the commands that start the example cluster.

mod snapshots;

use crate::harness::etcd_server;
use crate::pages::{commands, run_page, run_script};
use quorate_requires::requires;

#[requires(quorate, etcdctl)]
#[test]
fn damage() {
    run_page("recovery/damage.md", "127.3.42");
}

#[requires(quorate, etcdctl)]
#[test]
fn one_member() {
    run_page("recovery/one-member.md", "127.3.1");
}

#[requires(quorate, etcdctl)]
#[test]
fn majority() {
    run_page("recovery/majority.md", "127.3.2");
}

#[requires(quorate, etcdctl)]
#[test]
fn from_a_backup() {
    run_page("recovery/from-a-backup.md", "127.3.3");
}

#[requires(quorate, etcdctl)]
#[test]
fn store_file() {
    run_page("recovery/store-file.md", "127.3.41");
}

#[requires(quorate, etcdctl)]
#[test]
fn machine_images() {
    run_page("recovery/machine-images.md", "127.3.4");
}

#[requires(quorate, etcdctl)]
#[test]
fn copies() {
    run_page("recovery/copies.md", "127.3.77");
}

#[requires(quorate, etcdctl)]
#[test]
fn bad_deploy() {
    run_page("recovery/bad-deploy.md", "127.3.5");
}

/// A continuous backup includes leases and users, although watch events do not carry them. A
/// restore refuses a backup that is ambiguous, incomplete or damaged.
#[requires(quorate, etcdctl)]
#[test]
fn continuous_backups_are_whole_or_refused() {
    let commands = r#"
        follow() { quorateutl backup run kept --once --endpoints $net.1:2379; }
        server() {
          quorate --data-dir $1 --listen-client-urls http://$net.1:2379 --advertise-client-urls http://$net.1:2379 \
            --listen-peer-urls http://$net.1:2380 --initial-advertise-peer-urls http://$net.1:2380 \
            --initial-cluster default=http://$net.1:2380 2>>log & pid=$!
          until etcdctl endpoint health 2>/dev/null; do sleep 0.1; done
        }
        restored() {
          quorateutl snapshot restore "$@" --initial-cluster default=http://$net.1:2380 \
            --initial-advertise-peer-urls http://$net.1:2380
        }
        refused() { if "$@" >refusal 2>&1; then exit 1; fi; cat refusal; }
        export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$net.1:2379
        server one
        etcdctl put a 1; follow; quoratectl --endpoints $net.1:2379 snapshot save early.db
        gone=$(etcdctl lease grant 500 | cut -d' ' -f2); etcdctl put leased x --lease=$gone; follow
        kept=$(etcdctl lease grant 600 | cut -d' ' -f2); etcdctl lease revoke $gone
        etcdctl put a 2; follow; etcdctl put a 3; follow
        # Leases are those that there are, with keys or without.
        kill $pid; wait $pid || true; restored kept --data-dir two; server two
        etcdctl lease list | grep $kept; refused sh -c "etcdctl lease list | grep $gone"
        # A cluster that was put back is another history, though its id is the same.
        kill $pid; wait $pid || true; restored early.db --data-dir three; server three
        for n in 1 2 3 4 5 6 7 8 9; do etcdctl put new$n x; done; follow; etcdctl put new10 x; follow
        quorateutl backup list kept; test $(ls kept | wc -l) = 2
        refused restored kept --data-dir four; grep "2 histories" refusal; rm -r $(ls -d kept/* | head -1)
        # Users come along, whenever they were made, and are asked for.
        etcdctl user add root:pw; etcdctl user grant-role root root; etcdctl auth enable
        export ETCDCTL_USER=root:pw
        etcdctl put secret x; follow; kill $pid; wait $pid || true
        restored kept --data-dir four; server four
        etcdctl get new1 | grep x; etcdctl get new10 | grep x
        refused env -u ETCDCTL_USER etcdctl get secret; grep "user name is empty" refusal
        # What is missing is said to be.
        follow; rm -r $(ls -d kept/* | head -1)
        etcdctl put later 1; follow; etcdctl put later 2; follow; etcdctl put later 3; follow
        refused restored kept --data-dir five --to-revision 999999; grep "is not in the backup" refusal
        refused restored early.db --data-dir five --to-revision 2; grep "need a continuous" refusal
        rm $(ls -d kept/*/*.changes.gz | sort | tail -2 | head -1)
        refused quorateutl backup verify kept; grep "is missing" refusal
        refused restored kept --data-dir five; test ! -e five
        # An attempt that fails leaves nothing behind, and what was there as it was.
        refused restored early.db --data-dir five --wal-dir two/member/wal; grep exists refusal
        test ! -e five; test -n "$(ls two/member/wal)"
        printf damage | dd of=early.db bs=1 seek=9000 conv=notrunc
        refused restored early.db --data-dir five --wal-dir six; grep "expected sha256" refusal
        test ! -e five; test ! -e six
    "#;
    run_script("whole", commands, "127.3.7", &[]);
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn moving_in_and_out() {
    let etcd = etcd_server();
    let beside = etcd.parent().expect("a directory");
    // A restore onto etcd's data directory is refused, and leaves etcd's files in place.
    let onto = "if quorateutl snapshot restore out.db --data-dir old >refusal 2>&1; then exit 1; fi
        grep 'not empty' refusal; test -e old/member/snap/db; test ! -e old/member-etcd";
    // etcd restores a named keyspace's snapshot as a cluster of its own.
    let named = "
        quorate ctl --endpoints $new:2379 --keyspace team put here 'in a keyspace'
        quorate ctl --endpoints $new:2379 --keyspace team snapshot save named.db
        peer=http://$old:12380 client=http://$old:12379
        identity=(--name named --data-dir named --initial-cluster named=$peer)
        etcdctl snapshot restore named.db ${identity[@]} --initial-advertise-peer-urls $peer
        etcd ${identity[@]} --initial-advertise-peer-urls $peer --listen-peer-urls $peer \
            --listen-client-urls $client --advertise-client-urls $client 2>>named.log &
        until etcdctl --endpoints $client endpoint health; do sleep 0.2; done
        etcdctl --endpoints $client get here | grep 'in a keyspace'";
    run_script(
        "migration",
        &(commands("from-etcd/with-a-backup.md") + onto + named),
        "127.3.6",
        &[beside],
    );
}
