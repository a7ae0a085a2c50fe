//! Tests that the tools leak no data through their files, print no name as shell code, and do not
//! restore a copy that is known to lack writes.

use crate::continuous::script;
use crate::harness::etcd_server;
use quorate_requires::requires;

#[requires(quorate)]
#[test]
fn files_with_data_are_private_whatever_the_umask() {
    let commands = r#"
        umask 0; mkdir kept stale
        is_private() { test -z "$(find "$@" -perm /077)"; }
        up one --auto-tls --peer-auto-tls; ctl put k v
        once --metrics-file metrics; is_private kept/*
        test "$(stat -c %a kept metrics | xargs)" = "777 644"
        chmod 755 kept/*; once; is_private kept/*

        ctl snapshot save saved.db; ctl snapshot save - >piped.db; ctl keyspace export default exported.db
        ctl keyspace create team --enable-auth >team.env
        down; quorate utl snapshot save - --data-dir one >offline.db
        quorate utl salvage salvaged.db --data-dir one
        restore stale --wal-dir new/wal
        is_private one stale/* new *.db team.env
    "#;
    script("private-files", "127.3.165", commands);
}

#[requires(quorate)]
#[test]
fn printed_settings_keep_names_as_text() {
    let commands = r#"
        name='a$(touch ran)`touch ran`"'"'"
        identity="--initial-advertise-peer-urls http://$net.1:2380"
        up one --name "$name" --initial-cluster "$name=http://$net.1:2380"
        ctl member add $'b\nETCD_X=$(touch ran)\n' --learner --peer-urls http://$net.2:2380 | grep ^ETCD_ >settings
        . ./settings; test ! -e ran; test $(wc -l <settings) = 4
        [[ $ETCD_INITIAL_CLUSTER = *"$name=http://$net.1:2380"* ]]
        grep -x "ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://$net.2:2380\"" settings
    "#;
    script("printed-settings", "127.3.166", commands);
}

#[requires(quorate, etcd)]
#[test]
fn a_database_that_is_behind_etcds_wal_is_restored_only_on_request() {
    let commands = r#"
        from_etcd() { quorate utl snapshot restore etcd/member/snap/db --skip-hash-check --data-dir "$@"; }
        up etcd; ctl put k old; down
        from_etcd stopped

        # This is the directory of an etcd that has crashed before it committed its database.
        cp etcd/member/snap/db old.db
        up etcd; ctl put k new; down
        cp old.db etcd/member/snap/db
        refused "lacks the last writes" from_etcd crashed; test ! -e crashed
        from_etcd crashed --allow-incomplete
    "#;
    let commands = format!("server={}\n{commands}", etcd_server().display());
    script("etcd-wal", "127.3.167", &commands);
}
