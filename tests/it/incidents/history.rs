//! Times and authors, the stream for a log collector, and reverts.

use super::script;
use crate::harness::Cluster;
use crate::keyspaces::ok;
use quorate_requires::requires;
use std::time::Duration;

#[requires(quorate, etcdctl)]
#[test]
fn a_change_names_its_author_after_a_crash_and_in_a_copy() {
    let commands = r#"
        up one; secure
        app put cfg/a old; tenant put cfg/b old; before=$(now)
        app del cfg/ --prefix; shop put cfg/c new
        lease=$(app lease grant 1 | cut -d' ' -f2); app put cfg/leased x --lease $lease
        eventually eval '[ -z "$(app get cfg/leased)" ]'
        kill -9 $pid; wait $pid || true; ETCDCTL_USER=root:pw up one

        has '"cfg/b" deleted  at 20.*Z by "app" from 127\.' tenant history cfg/ --prefix --since $before
        lacks old tenant history cfg/ --prefix --since $before
        has 'by the administrator "root"' tenant history cfg/c
        has "as lease $lease ended" tenant history cfg/leased
        has 'No changes' tenant history cfg/ --prefix --since $(now)
        test "$(app get cfg/a --at $before --print-value-only)" = old

        # Only root may know the other users.
        lacks '"root"' app history cfg/ --prefix
        refused 'permission denied' app audit

        admin keyspace clone shop copy
        has '"user":"app"' admin --keyspace root@copy history cfg/a -w json
        admin snapshot save all.db; down
        quorate utl snapshot restore $identity all.db --data-dir two; ETCDCTL_USER=root:pw up two
        has 'deleted .* by "app"' tenant history cfg/a
    "#;
    script("authors", "127.3.201", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_audit_has_each_change_once_and_no_secret() {
    let commands = r#"
        up one; secure; follow --user root:pw
        collect() { admin audit --all-keyspaces --cursor cursor "$@" >>lines; }
        count() { grep -c -- "$1" lines || true; }

        app put cfg/1 hidden; collect; collect
        for action in 'auth enable' 'keyspace create' 'user passwd' 'role grant-permission' 'keyspace access'; do
          grep "\"action\":\"$action\"" lines
        done
        test $(count 'cfg/1') = 1; test $(count 'keyspace access') = 1

        # The backup has what is compacted before the collector sees it.
        app put cfg/2 hidden; app put cfg/3 hidden; app put cfg/4 hidden; covered; tenant compaction 5
        cp cursor other; has '"action":"gap"' shop audit --cursor other
        collect --from-backup kept
        test $(count '"key":"cfg/') = 4; test $(count '"gap"') = 0
        test $(grep '"key":"cfg/' lines | grep -c '"user":"app"') = 4
        has '"cfg/2" version 1.* by "app"' ctl --keyspace shop history cfg/ --prefix --from-backup kept

        # A collector follows through a restart, and finds a new keyspace.
        quorate ctl --user root:pw audit --all-keyspaces --cursor cursor --follow >>lines & collector=$!
        app put cfg/5 hidden; eventually grep -q cfg/5 lines
        refused 'another command' collect
        kill -9 $pid; wait $pid || true; ETCDCTL_USER=root:pw up one
        app put cfg/6 hidden; admin keyspace create late; admin --keyspace root@late put $'new\nline' hidden
        eventually grep -q cfg/6 lines; eventually grep -qF 'new\nline' lines
        kill $collector; wait $collector; collect
        test $(count '"key":') = 7; test $(count 'hidden\|secret\|tenant') = 0
    "#;
    script("audit", "127.3.202", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_revert_shows_its_plan_and_spares_later_changes() {
    let commands = r#"
        up one; secure
        state() { app get cfg/ --prefix | xargs; }
        for key in a b c; do app put cfg/$key good; done; tenant put other good; before=$(now)
        app del cfg/ --prefix; app put cfg/new bad; tenant put other later

        has 'restore (3)' app revert cfg/ --to $before; test "$(state)" = 'cfg/new bad'
        command=$(tail -1 output)
        app put cfg/b later
        refused 'keys not reverted: 1' eval "$command --user app:secret"
        test "$(state)" = 'cfg/a good cfg/b later cfg/c good'
        has 'Keys reverted: 1' eval "$command --user app:secret --overwrite"
        has 'Keys reverted: 0' eval "$command --user app:secret"
        test "$(tenant get other --print-value-only)" = later

        app put cfg/a seen; has 'reset (1)' app revert cfg/ --to $before --overwrite
        command=$(tail -1 output); app put cfg/a unseen
        refused 'keys not reverted: 1' eval "$command --user app:secret"
        test "$(state)" = 'cfg/a unseen cfg/b good cfg/c good'

        refused 'permission denied' app revert --undo 8 --yes
        tenant revert --undo 8 --yes; test "$(tenant get other --print-value-only)" = good
        refused 'future revision' tenant revert --undo 99
    "#;
    script("revert", "127.3.203", commands);
}

#[requires(quorate, etcdctl)]
#[test]
fn a_compacted_prefix_returns_from_the_backup_in_pages() {
    let commands = r#"
        up one; secure; follow --user root:pw
        for n in 1 2 3 4 5; do head -c 150000 /dev/urandom | app put cfg/$n; done
        app put cfg/gone x; app del cfg/gone; app get cfg/ --prefix >wanted; before=$(now)
        app del cfg/ --prefix; app put cfg/5 again; app del cfg/5; app put cfg/new bad; covered; tenant compaction 12

        refused 'pass --from-backup' app revert cfg/ --to $before
        refused 'several keyspaces' ctl history cfg/1 --from-backup kept

        # Only the backup knows that one key was deleted once more.
        refused 'keys not reverted: 1' app revert cfg/ --undo 9 --from-backup kept --yes
        has 'Keys reverted: 2' app revert cfg/ --to $before --from-backup kept --yes
        app get cfg/ --prefix | cmp - wanted
    "#;
    script("revert-backup", "127.3.204", commands);
}

#[test]
fn the_first_write_of_a_new_cluster_has_an_author() {
    let mut cluster = Cluster::prepare("first-author", 3, &["--election-timeout=3000"]);
    let [first, second, late] = &mut cluster.members[..] else { unreachable!("there are three") };
    first.start();
    second.start();
    first.wait_until_serving();

    std::thread::scope(|scope| {
        scope.spawn(|| ok(first, &["put", "k", "v"]));
        std::thread::sleep(Duration::from_millis(300));
        late.start();
    });
    assert!(ok(first, &["history", "k"]).contains(" from 127.0.0.1:"));
}
