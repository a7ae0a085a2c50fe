//! Continuous backup through the command line, against real members. `store` has the tests that need a failing
//! object store.

mod store;

use crate::harness::{etcd_server, repository};
use crate::pages::run_script;
use quorate_requires::requires;

/// Shell functions for the test scripts. `up DIR` starts a single member, `follow` starts a backup
/// process, and `unfollow` stops that process gracefully.
const SHELL: &str = r#"
    export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$net.1:2379
    trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
    identity="--initial-cluster default=http://$net.1:2380 --initial-advertise-peer-urls http://$net.1:2380"
    eventually() { until "$@"; do sleep 0.1; done; }
    up() {
      env -u ETCDCTL_USER ${server:-quorate} $identity --listen-peer-urls http://$net.1:2380 \
        --listen-client-urls http://$net.1:2379 --advertise-client-urls http://$net.1:2379 \
        --bcrypt-cost 4 --data-dir "$@" 2>>log & pid=$!
      eventually ctl get up
    }
    down() { kill $pid; wait $pid || true; }
    ctl() { quorate ctl "$@"; }
    value() { ctl get --print-value-only "$@"; }
    keys() { ctl get "" --prefix --keys-only "$@" | xargs; }
    once() { quorate utl backup run kept --once "$@"; }
    follow() {
      rm -f metrics
      quorate utl backup run kept --lag ${lag:-200ms} --metrics-file metrics "$@" 2>>backup.log & follower=$!
      covered
    }
    unfollow() { kill $follower; wait $follower; }
    # Waits until the present is covered, and sets $mark to a covered time.
    covered() {
      local asked=$(date +%s.%N) time=0
      until awk "BEGIN { exit !($time > $asked + 2) }"; do
        sleep 0.1; time=$(awk '/^quorate_backup_covered/ { print $2 }' metrics 2>/dev/null || echo 0)
      done
      mark=$(date -u -d @$time +%FT%T.%3NZ)
    }
    restore() { quorate utl snapshot restore $identity kept --data-dir "$@"; }
    refused() { local text=$1; shift; if "$@" >refusal 2>&1; then exit 1; fi; cat refusal; grep -q -- "$text" refusal; }
    has() { local text=$1; shift; "$@" >output 2>&1; cat output; grep -q -- "$text" output; }
    count() { find kept -name "$1" | wc -l; }
"#;

pub fn script(name: &str, net: &str, commands: &str) {
    run_script(name, &format!("{SHELL}{commands}"), net, &[]);
}

#[requires(quorate, etcdctl)]
#[test]
fn all_keyspaces_are_restored_as_of_one_time() {
    let commands = r#"
        up one
        ctl user add root:pw; ctl user grant-role root root; ctl auth enable
        root="--user root:pw"
        for name in shop idle gone again; do ctl $root keyspace create $name --quota 50MB --open; done
        ctl $root keyspace limit shop --keys 77 --watchers 1
        shop="--keyspace shop --user root:other"
        ctl --keyspace shop user add root:other; ctl --keyspace shop user grant-role root root
        ctl --keyspace shop auth enable
        ctl --keyspace again put first 1; ctl --keyspace gone put was here
        follow $root
        lease=$(ctl $shop lease grant 900 | cut -d' ' -f2); ctl $shop put k early --lease $lease
        # The backup does not use up the keyspace's limit on watchers.
        quorate ctl $shop watch k --rev 1 >watched & watcher=$!
        eventually grep early watched; kill $watcher
        covered; early=$mark
        ctl $shop put k late; ctl $shop user add ann:pw
        ctl --keyspace idle put last word; ctl $root keyspace suspend idle
        ctl $root keyspace delete gone --now; ctl $root keyspace delete again --now
        ctl $root keyspace create again --open; ctl --keyspace again put second 2
        ids() { ctl $root keyspace list -w json | grep -io '"cluster_id":[0-9]*'; }
        unfollow; once $root; quorate utl backup verify kept; before=$(ids); down

        restore two; ETCDCTL_USER=root:pw up two
        # Signed tokens are bound to these.
        test "$(ids)" = "$before"
        refused "user name is empty" ctl get k
        test "$(value $shop k)" = late; has ann ctl $shop user list
        has 50000000 ctl $root keyspace list shop -w json; has '"keys":77' ctl $root keyspace list shop -w json
        has suspended ctl $root keyspace list idle; ctl $root keyspace resume idle
        test "$(value --keyspace idle last)" = word
        test "$(keys --keyspace again)" = second; refused "" ctl $root keyspace list gone
        down

        has "keyspace gone: revision 2 as of $early" restore three --to-time $early; ETCDCTL_USER=root:pw up three
        test "$(value $shop k)" = early; has "TTL(900s)" ctl $shop lease timetolive $lease
        test "$(ctl $shop user list)" = root
        test "$(keys --keyspace again)" = first; test "$(value --keyspace gone was)" = here
    "#;
    script("continuous-keyspaces", "127.3.60", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_placed_keyspace_is_followed_and_named_when_it_is_lost() {
    let commands = r#"
        ctl keyspace create far --replicas 1; ctl keyspace place far --members m3
        eventually has m3 sh -c 'quorate ctl keyspace placement -w json | grep -v moving_to >/dev/null && quorate ctl keyspace placement'
        ctl keyspace create near; ctl --keyspace far put k 1
        follow; ctl --keyspace far put k 2; covered; before=$mark
        stop 3; eventually ctl --keyspace near put k 3
        eventually grep 'followed{keyspace="far"} 0' metrics
        eventually grep 'revision{keyspace="near"} [2-9]' metrics
        if unfollow; then exit 1; fi; grep "keyspace far cannot be backed up" backup.log
        refused "keyspace far" once
        has "keyspace far: revision 3 .*not followed" quorate utl backup list kept
        refused "keyspace far" quorate utl backup verify kept
        refused "allow-incomplete" restore lone; test ! -e lone
        restore whole --to-time $before
        has "keyspace far is not covered by the backup after" restore lone --allow-incomplete
        member 3; eventually ctl --keyspace far get k; once; quorate utl backup verify kept
        stop 1 2 3; up lone
        test "$(value --keyspace far k) $(value --keyspace near k)" = "2 3"
        has '"copies":1' ctl keyspace list far -w json
    "#;
    let cluster = crate::pages::commands("recovery/README.md");
    run_script("continuous-placed", &format!("{cluster}{SHELL}{commands}"), "127.3.61", &[]);
}

#[requires(quorate, etcdctl)]
#[test]
fn new_bases_and_compactions_under_writes_leave_no_hole() {
    let commands = r#"
        up one; follow --snapshot-every 1s
        while test ! -e enough; do
          revision=$(ctl put k v -w fields | awk '/"Revision"/ { print $3 }'); ctl compaction $revision
        done >/dev/null 2>&1 & writer=$!
        several() { test "$(count '*.base.gz')" -ge 5; }
        eventually several; touch enough; wait $writer; unfollow; down
        test -z "$(grep "cannot compare" backup.log)"
        quorate utl backup verify kept; quorate utl backup list kept >listed
        test $(grep -c ^history listed) = 1; test $(grep -c '^  base' listed) -ge 4
        awk '/^  base/ { if (NR > 2 && $4 > last + 0) exit 1; last = $6 }' listed
        for base in $(awk '/^  base/ && $4 > 2 { print $4 - 1 }' listed | sort -u); do
          has "revision $base\$" restore at-$base --to-revision $base
        done
        # After pruning, the oldest revision that is listed can still be restored.
        up one; ctl put k v; once; ctl put k v; once --keep 0
        oldest=$(quorate utl backup list kept | awk 'NR == 1 { print $4 }')
        has "revision $oldest\$" restore oldest --to-revision $oldest
    "#;
    script("continuous-bases", "127.3.62", commands);
}

#[requires(quorate)]
#[test]
fn a_location_may_hold_foreign_entries_but_no_unreadable_history() {
    let commands = r#"
        # Without its capabilities, root obeys file permissions too.
        confined=; test $(id -u) != 0 || confined="setpriv --bounding-set -all --inh-caps -all"
        backup() { $confined quorate utl backup "$@"; }
        mkdir -p kept/.snapshot/hourly; mkdir -m 0 kept/lost+found kept/private
        ln -s . kept/parent; ln -s loop kept/loop; touch kept/$'\xff\n'; mkfifo kept/pipe
        up one; ctl put k v; backup run kept --once --scratch-dir kept; down
        cp -r kept/*-* kept/.snapshot/hourly
        has "keyspace default: revision 2" backup verify kept
        mkdir -m 0 kept/1-1
        refused "kept/1-1: Permission denied" backup verify kept
        rmdir kept/1-1 kept/lost+found kept/private
    "#;
    script("continuous-volume", "127.3.187", commands);
}

/// A script that backs up three clusters into one directory: an original, a rolled-back copy of it,
/// and a newly created cluster. The backup must keep three separate histories. The script makes the
/// clusters hard to tell apart: the copy and the new cluster are written until they reach the
/// original's revision, and the copy repeats the original's last write.
const HISTORIES: &str = r#"
    histories() { test "$(ls kept | wc -l)" = $1; }
    up one; ctl put a 0; down; cp -a one image
    up one; once; ctl put b old; ctl put last same; once; down
    up one; ctl put c 1; once; histories 1; test "$(count '*.base.gz')" = 1; down
    up image; ctl put b new; ctl put last same; ctl put c 1; ctl put d 1; once; histories 2; down
    up fresh; for key in v w x y z; do ctl put $key 1; done; once; histories 3; down

    set -- $(ls kept)
    refused "$1" restore mixed; grep $3 refusal; test ! -e mixed
    refused "choose one with --history" quorate utl backup verify kept
    refused "$2" restore mixed --history unknown
    restore first --history $1; restore second --history $2; restore third --cluster-id ${1%-*}
    server=quorate
    up first; test "$(value b) $(keys)" = "old a b c last"; down
    up second; test "$(value b) $(keys)" = "new a b c d last"; down
    up third; test "$(keys)" = "v w x y z"; down
"#;

#[requires(quorate, etcdctl)]
#[test]
fn a_recreated_or_rolled_back_cluster_begins_a_new_history() {
    let commands = r#"
        up compacted; for key in p q r s t u v; do ctl put $key 1; done; ctl compaction 8; once; histories 4
        # A compaction while the backup was down is no new history, but nothing is chained across it.
        ctl put w 1; ctl del p; ctl put x 1; ctl compaction 11; has "taking a new base" once; histories 4
        quorate utl backup verify kept --cluster-id ${1%-*}
        once --keep 0; histories 4; down; restore last --cluster-id ${1%-*}; up last; test "$(keys)" = "q r s t u v w x"
    "#;
    script("continuous-histories", "127.3.63", &format!("{HISTORIES}{commands}"));
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn histories_of_etcd_are_told_apart() {
    let etcd = etcd_server();
    let commands = format!("server={}\n{HISTORIES}", etcd.display());
    script("continuous-etcd-histories", "127.3.64", &commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_running_backup_notices_that_the_cluster_was_replaced() {
    let commands = r#"
        up one; ctl keyspace create team; ctl put old 1; follow; down
        up two; ctl put new1 1; ctl put new2 1; covered; unfollow; down
        set -- $(ls kept); test $# = 2
        restore first --history $1; up first; test "$(keys)" = old; ctl keyspace list team; down
        restore second --history $2; up second; test "$(keys)" = "new1 new2"
        # A stop while the cluster is unreachable has not saved its newest state.
        follow; down; if unfollow; then exit 1; fi; grep "is not backed up to its latest revision" backup.log
    "#;
    script("continuous-replaced", "127.3.65", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_newest_state_of_an_expired_history_stays() {
    let fixture = repository().join("tests/it/continuous/format1");
    let commands = r#"
        histories() { test "$(ls kept | wc -l)" = $1; }
        up one; ctl keyspace create shop; ctl put k old
        has "keeping the newest state" once --keep 0; histories 2
        ctl put k new
        once --snapshot-every 0; down
        lost=$(ls -t kept | head -1)

        up two; once --keep 0; once --keep 0; histories 3; down
        restore lost --history $lost; up lost
        test "$(value k)" = new; ctl keyspace list shop
    "#;
    let commands = format!("cp -r {} kept\n{commands}", fixture.display());
    script("continuous-kept-history", "127.3.163", &commands);
}

#[requires(quorate)]
#[test]
fn a_deleted_keyspace_is_kept_from_when_the_backup_learns_of_it() {
    let commands = r#"
        up one; ctl put k v; ctl keyspace clone default shop; once
        sleep 3.5; ctl keyspace delete shop --now
        once --keep 3s; ctl keyspace restore shop kept
        test "$(value --keyspace shop k)" = v
    "#;
    script("continuous-deleted", "127.3.164", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn only_covered_times_are_restored() {
    let commands = r#"
        start=$(date -u +%FT%T.%3NZ)
        up one; ctl put k 1; follow; covered; idle=$mark
        kill -9 $follower; wait $follower || true
        ctl put k 2; outage=$(date -u +%FT%T.%3NZ); ctl put k 3
        lag=1s follow; ctl put k 4; kill -INT $follower; wait $follower
        ctl put k 5; end=$(date -u +%FT%T.%3NZ); down
        has "revision 2 as of $idle" restore idle --to-time $idle
        refused "not covered.*(revision 2) and .*(revision 4)" restore no --to-time $outage
        refused "not covered.*(revision 2)$" restore no --to-time $start
        refused "not covered.*(revision 5)$" restore no --to-time $end
        test ! -e no
        has "revision 5$" restore nearest --to-time $(grep -o 'are: [^ ]*' refusal | cut -d' ' -f2)
        has "revision 3$" restore between --to-revision 3; up between; test "$(value k)" = 2
    "#;
    script("continuous-times", "127.3.66", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn expired_tokens_and_restarts_resume_the_stream() {
    let commands = r#"
        echo 0123456789abcdef0123456789abcdef >secret
        jwt=--auth-token=jwt,sign-method=HS256,ttl=2s,priv-key=secret
        up one $jwt; ctl user add root:pw; ctl user grant-role root root; follow --user root:pw
        ctl auth enable; export ETCDCTL_USER=root:pw
        for n in 1 2; do ctl put k $n; covered; done
        down; up one $jwt; ctl put k 3; covered
        # A second process may run beside the first.
        ctl put k 4; once; ctl put k 5; unfollow; down
        test "$(count '*.base.gz')" = 1; quorate utl backup verify kept
        restore two; up two; test "$(value k)" = 5
    "#;
    script("continuous-resume", "127.3.67", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn verify_finds_any_damaged_or_missing_object() {
    let commands = r#"
        for command in verify list; do refused "no backup" quorate utl backup $command typo; done
        refused "" quorate utl snapshot restore typo --data-dir no; test ! -e typo
        mkdir empty; for command in verify list; do refused "no backup" quorate utl backup $command empty; done
        up one; ctl keyspace create team; once
        ctl put k 1; ctl --keyspace team put k 1; once --snapshot-every 0; ctl put k 2; once; ctl put k 3; once; down
        TMPDIR=/nonexistent quorate utl backup verify kept; test -z "$(find . -name '.quorate-scratch-*')"
        mv kept sound
        for file in $(cd sound; ls */*); do
          cp -r sound kept; printf 'XXXX' | dd of=kept/$file bs=1 seek=40 conv=notrunc
          refused "damaged" quorate utl backup verify kept; rm -r kept
        done
        for file in $(cd sound; ls */*.base.gz; ls */*.changes.gz | tail -2 | head -1); do
          cp -r sound kept; rm kept/$file
          refused "is missing" quorate utl backup verify kept; rm -r kept
        done
    "#;
    script("continuous-verify", "127.3.68", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn one_keyspace_is_restored_into_a_running_cluster() {
    let commands = r#"
        up one; ctl keyspace create team --quota 50MB; ctl keyspace limit team --keys 77
        TMPDIR=/nonexistent follow
        lease=$(ctl --keyspace team lease grant 900 | cut -d' ' -f2)
        ctl --keyspace team put k good --lease $lease; covered; good=$mark
        ctl --keyspace team put k bad; ctl --keyspace team put k worse; covered
        ctl keyspace delete team --now; covered
        has "revision 2 as of $good" ctl keyspace restore by-time kept --from team --to-time $good
        test "$(value --keyspace by-time k)" = good; has "TTL(900s)" ctl --keyspace by-time lease timetolive $lease
        has 50000000 ctl keyspace list by-time -w json; has '"keys":77' ctl keyspace list by-time -w json
        ctl keyspace restore by-revision kept --from team --to-revision 3
        test "$(value --keyspace by-revision k)" = bad
        refused "no keyspace other" ctl keyspace restore other kept
        refused "" ctl keyspace list other
        ctl keyspace restore team kept; test "$(value --keyspace team k)" = worse
        unfollow; down; restore two; up two; test "$(value --keyspace by-time k)" = good
    "#;
    script("continuous-tenant", "127.3.69", commands);
}

/// Restores and extends a checked-in continuous backup in format 1, which earlier releases wrote.
/// The backup contains:
///
/// - a snapshot with `a`=1 in the default keyspace and `who`=first in the keyspace `team`;
/// - at 10:10:05, the puts `a`=2, `leased`=x and `who`=second;
/// - at 10:10:07, the put `b`=1 and the deletion of `a`.
#[requires(quorate, etcdctl)]
#[test]
fn format_1_is_restored_and_added_to() {
    let fixture = repository().join("tests/it/continuous/format1");
    let commands = r#"
        has "revisions 2 to 6, 2026-12-26T10:10:02Z to 2026-12-26T10:10:07Z" quorate utl backup list kept
        has "revision 2 and 4 changes" quorate utl backup verify kept
        restore early --to-time 2026-12-26T10:10:06Z; up early; test "$(value a) $(keys)" = "2 a leased"; down
        refused "not covered" restore no --to-time 2026-12-26T10:10:09Z
        # With the default flags the cluster has the fixture's ID.
        identity="--initial-cluster default=http://localhost:2380 --initial-advertise-peer-urls http://localhost:2380"
        has "keyspace team is restored from the snapshot" restore one; up one
        test "$(keys) $(value --keyspace team who)" = "b leased first"
        has "TTL(900s)" ctl lease timetolive 0220034920bb4e5b
        ctl put c 1; once; test "$(ls kept | wc -l)" = 1; down
        quorate utl backup verify kept; has "revision 3$" restore old --to-revision 3
        restore two; up two; test "$(keys)" = "b c leased"
    "#;
    script(
        "continuous-format1",
        "127.3.70",
        &format!("cp -r {} kept\n{commands}", fixture.display()),
    );
}

#[requires(quorate, etcd, etcdctl)]
#[test]
fn etcd_is_followed_without_writing_to_its_log() {
    let etcd = etcd_server();
    let commands = r#"
        index() { ctl endpoint status -w fields | grep '"RaftIndex"'; }
        up one; follow; covered; before=$(index); covered; test "$(index)" = "$before"
        lease=$(ctl lease grant 900 | cut -d' ' -f2); ctl put k 1 --lease $lease; ctl put gone 1; ctl del gone
        ctl compaction 4; covered; unfollow; once; test "$(count '*.base.gz')" = 1
        follow; ctl user add ann:pw; several() { test "$(count '*.base.gz')" = 2; }; eventually several
        covered; unfollow; down; server=quorate
        restore two; up two; test "$(keys) $(ctl user list)" = "k ann"; has "TTL(900s)" ctl lease timetolive $lease
    "#;
    script("continuous-etcd", "127.3.71", &format!("server={}\n{commands}", etcd.display()));
}

/// A continuous backup must catch up on a large backlog of changes. The backlog exceeds both the
/// backup's buffer and, on each watch stream, HTTP/2's default flow-control window.
#[requires(quorate, etcdctl)]
#[test]
fn a_large_backlog_in_several_keyspaces_is_caught_up() {
    let commands = r#"
        up one --unsafe-no-fsync; for name in a b c d; do ctl keyspace create $name; done; once
        head -c 1000000 /dev/zero | tr '\0' x >large
        for name in a b c d; do for n in $(seq 9); do ctl --keyspace $name put k$n <large; done; done
        once; test "$(count '*.base.gz')" = 5
        ctl keyspace restore copy kept --from c; test "$(ctl --keyspace copy get k --prefix | wc -c)" -gt 9000000
    "#;
    script("continuous-backlog", "127.3.74", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn many_idle_keyspaces_are_followed() {
    let commands = r#"
        up one --unsafe-no-fsync; follow
        for n in $(seq 70); do curl -sf -d "{\"name\":\"k$n\"}" http://$net.1:2379/v3/keyspace/create >/dev/null; done
        covered; ctl --keyspace k7 put k 1; lease=$(ctl --keyspace k8 lease grant 900 | cut -d' ' -f2); covered
        kill -9 $follower; down; restore two --to-time $mark; up two
        test "$(value --keyspace k7 k) $(ctl keyspace list | wc -l)" = "1 70"
        has $lease ctl --keyspace k8 lease list
    "#;
    script("continuous-many", "127.3.73", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn endpoints_come_from_discovery_srv() {
    // Use an invalid domain name, so that the command fails without sending a DNS query.
    let commands = r#"
        up one; refused "" once --discovery-srv 'not..a domain'; test "$(count '*.gz')" = 0
    "#;
    script("continuous-srv", "127.3.72", commands);
}
