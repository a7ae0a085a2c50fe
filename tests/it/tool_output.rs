//! The tools' output on a terminal, in a pipe and as JSON, and the old names of renamed options.

use crate::harness::{Cluster, CommandOutput, Member, TempDir, quorate, tools};
use crate::keyspaces::{ctl, ok, tool};
use quorate_test_support::wait;
use serde_json::{Value, json};
use std::process::Command;

/// The cells of the table that a command prints on a terminal, headers first.
fn on_terminal(member: &Member, args: &str) -> Vec<Vec<String>> {
    cells(&terminal_text(member, args))
}

/// Everything that a command prints on a terminal.
fn terminal_text(member: &Member, args: &str) -> String {
    let tool = tools().join("quoratectl");
    let line = format!("{} --endpoints={} {args}", tool.display(), member.client());
    let output = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
    String::from_utf8_lossy(&output.expect("util-linux has script").stdout).into_owned()
}

fn cells(table: &str) -> Vec<Vec<String>> {
    let rows = table.lines().filter_map(|line| line.trim().strip_prefix('|')?.strip_suffix('|'));
    rows.map(|row| row.split('|').map(|cell| cell.trim().to_string()).collect()).collect()
}

fn run(member: &Member, line: &str) -> String {
    ok(member, &line.split(' ').chain(["--command-timeout=60s"]).collect::<Vec<_>>())
}

fn parse(text: &str) -> Value {
    text.parse().unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Repeats a command until its table is accepted, and returns that table.
#[track_caller]
fn wait_for_table(
    member: &Member,
    args: &str,
    is_accepted: impl Fn(&Vec<Vec<String>>) -> bool,
) -> Vec<Vec<String>> {
    wait::until(args, || {
        let table = on_terminal(member, args);
        if is_accepted(&table) { Ok(table) } else { Err(format!("{table:?}")) }
    })
}

#[test]
fn keyspace_commands_print_tables_on_a_terminal_and_released_rows_in_a_pipe() {
    let mut cluster = Cluster::start("tables", 3, &[]);
    let first = &cluster.members[0];
    run(first, "keyspace create all");
    run(first, "keyspace create shop --replicas=1 --quota=2GiB");
    run(first, "keyspace place shop --members=m3");
    run(first, "keyspace limit shop --bytes-per-second=20MB");
    run(first, "--keyspace=shop put k v");

    // Poll, because the keyspace `shop` is on member m3. The queried member knows its key count
    // only after m3 has reported it.
    let list = wait_for_table(first, "keyspace list", |list| list[2][2] == "1");
    assert_eq!(list[0].join(","), "NAME,STATE,KEYS,REVISION,SIZE,QUOTA,REPLICAS,CLUSTER ID,LIMITS");
    assert_eq!([&list[1][5], &list[1][6], &list[1][8]], ["none", "all", "none"]);
    assert_eq!([&list[2][5], &list[2][6], &list[2][8]], ["2.0 GiB", "1", "bytes-per-second=20MB"]);
    assert!(list[2][4].ends_with("iB") || list[2][4].ends_with(" B"), "{list:?}");
    assert!(terminal_text(first, "get k -w yaml").contains("expected simple, json"));
    let history = terminal_text(first, "--keyspace=shop history k");
    assert!(history.contains("REVISION  CHANGE"), "{history}");
    assert!(!run(first, "--keyspace=shop history k").contains("REVISION"));
    let placement = on_terminal(first, "keyspace placement");
    assert_eq!(placement[0].join(","), "NAME,REPLICAS,MEMBERS,LEADER,MOVING TO,REASON");
    assert_eq!([&placement[1][..3], &placement[2][..3]], [["all"; 3], ["shop", "1", "m3"]]);

    let piped = run(first, "keyspace list shop");
    let piped: Vec<&str> = piped.trim().split(", ").collect();
    assert_eq!((piped.len(), piped[5], piped[7]), (8, "2147483648", "bytes-per-second=20000000"));
    assert!(run(first, "keyspace placement all").starts_with("all, all, -, "));
    let headers = |line: &str| cells(&run(first, line))[0].join(",");
    assert_eq!(headers("keyspace members -w table"), "ID,NAME,ZONE,COPIES,STATE");
    assert_eq!(headers("keyspace placement -w table"), "NAME,COPIES,ON,LEADER,MOVING TO,WHY");

    cluster.members[2].kill();
    let first = &cluster.members[0];
    let is_lost = |list: &Vec<Vec<String>>| list.get(2).is_some_and(|row| row[1] == "no-replicas");
    let list = wait_for_table(first, "keyspace list", is_lost);
    assert_eq!(list[2][2..5], ["unknown"; 3]);
    let is_down = |rows: &Vec<Vec<String>>| rows.get(3).is_some_and(|row| row[4] == "unreachable");
    let members = wait_for_table(first, "keyspace members", is_down);
    assert_eq!(members[0].join(","), "ID,NAME,ZONE,REPLICAS,STATE");
    assert!(run(first, "keyspace list shop").starts_with("shop, no-replicas, -, -, -, "));
    let top = terminal_text(first, "top --once --interval=10ms");
    assert!(cells(&top).iter().any(|row| row[2] == "unreachable"), "{top}");
    assert!(top.contains(" is unreachable: "), "{top}");
}

#[test]
fn top_diagnose_and_history_print_json() {
    let cluster = Cluster::start("json-reports", 1, &[]);
    let member = &cluster.members[0];
    for line in ["put a old", "put a kept", "put b other", "del a", "compaction 4"] {
        run(member, line);
    }
    let kept = json!({"key": "YQ==", "create_revision": 2, "mod_revision": 3, "version": 2, "value": "a2VwdA=="});
    let deleted = json!({"key": "YQ==", "mod_revision": 5});
    let events = json!([{"type": "PUT", "kv": kept}, {"type": "DELETE", "kv": deleted}]);
    let mut history = parse(&run(member, "history a -w json"));
    for event in history["events"].as_array_mut().unwrap() {
        assert!(event.as_object_mut().unwrap().remove("origin").is_some());
    }
    assert_eq!(history, json!({"key": "YQ==", "compact_revision": 4, "events": events}));

    let top = &parse(&run(member, "top --once --interval=10ms -w json"))["members"][0];
    assert_eq!([&top["name"], &top["role"]], ["m1", "leader"]);
    assert_eq!((&top["quota_bytes"], &top["puts_per_second"]), (&json!(2u64 << 30), &json!(0.0)));

    run(member, "member add new --learner --peer-urls=http://127.0.0.1:1");
    let report = cluster.dir.path().join("report.gz");
    let ran = ctl(member, &["diagnose", "-w", "json", "--report", &report.display().to_string()]);
    let diagnosis = parse(&ran.stdout);
    assert_eq!((ran.code, &diagnosis["healthy"], report.exists()), (1, &json!(false), true));
    let problems = diagnosis["problems"].as_array().expect("a list");
    assert!(problems.iter().any(|it| it["kind"] == "member-not-started"), "{diagnosis}");

    for command in [&["top"][..], &["diagnose"], &["history", "a"], &["du"]] {
        ctl(member, &[command, &["-w", "fields"]].concat()).fails("fields not supported");
    }
}

#[test]
fn the_table_of_upgrade_status_has_the_cluster_version() {
    let cluster = Cluster::start("upgrade-table", 1, &[]);
    let member = &cluster.members[0];
    run(member, "upgrade finalize");
    let version = &parse(&run(member, "upgrade status -w json"))["cluster_version"];
    let table = cells(&run(member, "upgrade status -w table"));
    assert_eq!(
        [&table[0][6], &table[1][6]],
        ["CLUSTER VERSION", &format!("{version} (finalized)")]
    );
}

#[test]
fn a_line_feed_in_a_name_or_an_error_adds_no_line_on_a_terminal() {
    let cluster = Cluster::start("forged-lines", 1, &[]);
    let member = &cluster.members[0];
    let lease = run(member, "lease grant 600");
    let lease = lease.split(' ').nth(1).expect("an ID");
    for line in [
        "user add NAME --no-password",
        "role add NAME",
        "user grant-role NAME NAME",
        "role grant-permission NAME read NAME",
        "user list",
        "user get NAME",
        "user get NAME --detail",
        "role list",
        "role get NAME",
        "--keyspace=new migrate check --source-endpoints NAME",
        "snapshot status NAME",
    ] {
        let text = terminal_text(member, &line.replace("NAME", "'a\nforged'"));
        assert!(text.contains("a\\nforged") && !text.contains("\nforged"), "{line}: {text}");
    }
    run(member, &format!("put a\nforged v --lease={lease}"));
    assert!(
        terminal_text(member, &format!("lease timetolive --keys {lease}")).contains("a\\nforged")
    );
    assert_eq!(run(member, "user list"), "a\nforged\n", "a pipe gets etcdctl's bytes");
    tool("quorateutl", &["snapshot", "status", "a\nforged"]).fails("a\\nforged");

    for line in
        ["version", "options", "du", "diagnose", "upgrade status", "migrate status --all-keyspaces"]
    {
        let text = terminal_text(member, line).replace("a\\nforged", "");
        assert!(!text.contains("\\n"), "{line} has lost its own lines: {text}");
    }
}

#[test]
fn txn_says_which_empty_line_is_missing() {
    let ran = tool("quoratectl", &["txn"]);
    ran.fails("EOF: expected an empty line after the compares");
    assert_eq!(ran.code, 3);
}

/// Returns a command that runs in `dir`. `line` is split at spaces.
fn quorate_in(dir: &TempDir, line: &str) -> Command {
    let mut command = Command::new(quorate());
    command.current_dir(dir.path()).args(line.split(' '));
    command
}

#[test]
fn a_dash_sends_a_snapshot_to_standard_output() {
    let mut cluster = Cluster::start("save-to-output", 1, &[]);
    let dir = &cluster.dir;
    let member = &mut cluster.members[0];
    run(member, "keyspace create shop");
    let online = format!("ctl --endpoints={}", member.client());

    let check = |line: &str| {
        let saved = quorate_in(dir, line).output().unwrap();
        assert!(saved.status.success() && !dir.path().join("-").exists(), "{line}");

        // A restore verifies the checksum, so the output has no other bytes.
        let scratch = TempDir::new("restored-output");
        std::fs::write(scratch.path().join("db"), saved.stdout).unwrap();
        let restored = quorate_in(&scratch, "utl snapshot restore db").output().unwrap();
        assert!(restored.status.success(), "{line}: {restored:?}");

        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let ran = CommandOutput::from(quorate_in(dir, line).stdout(full).output().unwrap());
        ran.fails("cannot write the snapshot to standard output");
    };
    check(&format!("{online} snapshot save -"));
    check(&format!("{online} keyspace export shop -"));
    assert!(terminal_text(member, "snapshot save -").contains("is a terminal"));

    member.terminate();
    check(&format!("utl snapshot save - --data-dir={}", member.data_dir.display()));
}

#[test]
fn a_dash_is_no_file_name() {
    let dir = TempDir::new("dash");
    let endpoints = format!("--endpoints=127.0.0.1:{}", crate::harness::free_port());
    for line in [
        "utl snapshot restore -",
        "utl snapshot restore db --data-dir=-",
        "utl salvage - --data-dir=data",
        &format!("ctl diagnose --report=- {endpoints}"),
        &format!("utl backup run - --once {endpoints}"),
        &format!("utl backup run backup --once --metrics-file=- {endpoints}"),
    ] {
        CommandOutput::from(quorate_in(&dir, line).output().unwrap()).fails("write ./-");
    }
}

#[test]
fn an_error_quotes_only_the_ends_of_a_long_value() {
    let dir = TempDir::new("long-value");
    let setting = format!("heartbeat-interval: {}", "x".repeat(1_000_000));
    std::fs::write(dir.path().join("long.yaml"), setting).unwrap();

    for value in ["é".repeat(50_000), "x\n".repeat(50_000)] {
        for line in [
            "--config-file=long.yaml",
            "--heartbeat-interval=VALUE",
            "--listen-client-urls=VALUE",
            "ctl --command-timeout=VALUE version",
            "ctl --endpoints=VALUE get a",
            "ctl VALUE",
            "utl snapshot status VALUE",
        ] {
            let ran = quorate_in(&dir, &line.replace("VALUE", &value)).output().unwrap();
            assert!(ran.stderr.len() < 4_000, "{line}: {} bytes", ran.stderr.len());
            assert!(!ran.status.success(), "{line}");
        }
    }
}
