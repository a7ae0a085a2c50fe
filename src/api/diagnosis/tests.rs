//! The findings for every row of docs/concepts/failures.md, from the reports that members give in that state.

use super::Diagnosis;
use super::facts::DISK_FULL;
use super::report::{EndpointReport, merge};
use quorate_etcd_api::proto::etcdserverpb as pb;
use std::collections::BTreeSet;

/// The state of one member of three.
#[derive(Clone, Default)]
struct State {
    id: u64,
    leader: u64,
    members: Vec<u64>,
    connected: Vec<u64>,
    is_down: bool,
    is_stuck: bool,
    errors: Vec<String>,
    metrics: String,
}

/// The faulty member, the leader and another follower.
type States = [State; 3];
type Fault = fn(&mut States);

impl State {
    fn export(&mut self, line: &str) {
        self.metrics += &format!("{line}\n");
    }

    fn report(&self, is_denied: bool) -> EndpointReport {
        let State { id, leader, .. } = *self;
        let url = |id| format!("http://m{id}:1");
        if self.is_down {
            return EndpointReport::failed(&url(id), "connection refused");
        }
        let mut report = EndpointReport::failed(&url(id), "etcdserver: user name is empty");
        report.read = (leader != 0 && !self.is_stuck).then(Default::default);
        report.metrics = format!(
            "{}etcd_server_id{{server_id=\"{id}\"}} 1\netcd_server_has_leader {}\netcd_server_is_leader {}\n",
            self.metrics,
            u8::from(leader != 0),
            u8::from(leader == id)
        );
        for peer in &self.members {
            report.metrics += &format!("quorate_member_is_learner{{Remote=\"{peer}\"}} 0\n");
            if *peer != id {
                let is_up = u8::from(self.connected.contains(peer));
                report.metrics += &format!(
                    "etcd_network_active_peers{{Local=\"{id}\",Remote=\"{peer}\"}} {is_up}\n"
                );
            }
        }
        if self.metrics.contains("is_current 0") {
            report.status = Err("context deadline exceeded".into());
        } else if !is_denied {
            let header =
                Some(pb::ResponseHeader { cluster_id: 7, member_id: id, ..Default::default() });
            let errors = self.errors.clone();
            report.status = Ok(pb::StatusResponse { header, leader, errors, ..Default::default() });
            let member = |&id: &u64| pb::Member {
                id,
                name: format!("m{id}"),
                client_ur_ls: vec![url(id)],
                ..Default::default()
            };
            report.member_list = self.members.iter().map(member).collect();
        }
        report
    }
}

#[test]
fn a_long_command_is_named_with_its_keyspace() {
    let mut states = healthy([1, 2, 3]);
    states[0].export(r#"quorate_long_command_seconds{keyspace="shop",command="Txn"} 12.3"#);
    let found = Diagnosis::of(&merge(states.map(|state| state.report(false)).into()), None);
    let [finding] = &found.problems[..] else { panic!("{found:?}") };
    assert_eq!(finding.kind, "long-command");
    assert!(
        finding.problem.starts_with("keyspace shop has been applying one Txn command for 12 s")
    );
}

fn healthy(ids: [u64; 3]) -> States {
    ids.map(|id| State {
        id,
        leader: ids[1],
        members: ids.into(),
        connected: ids.into(),
        ..State::default()
    })
}

fn cut_off(all: &mut States) {
    let id = all[0].id;
    all.iter_mut().for_each(|it| it.connected.retain(|peer| *peer != id));
    (all[0].leader, all[0].connected) = (0, Vec::new());
}

fn down(all: &mut States) {
    cut_off(all);
    all[0].is_down = true;
}

fn alone(all: &mut States) {
    cut_off(all);
    (all[1].is_down, all[2].is_down) = (true, true);
}

fn refuse(all: &mut States, by: usize, peer: usize, reason: &str) {
    let id = all[peer].id;
    all[by].export(&format!(
        "quorate_peer_refused{{Remote=\"{id}\",by=\"local\",reason=\"{reason}\"}} 1"
    ));
}

fn refuse_each_other(all: &mut States, reason: &str) {
    cut_off(all);
    all[0].export("quorate_server_is_current 0");
    refuse(all, 0, 1, reason);
    refuse(all, 1, 0, reason);
}

fn second_cluster(all: &mut States) {
    cut_off(all);
    (all[0].leader, all[0].members) = (all[0].id, vec![all[0].id]);
}

const DAMAGED: &str = "quorate_storage_damaged{kind=\"page\"} 1";

/// The start of a row of docs/concepts/failures.md, a state that it leads to, the expected kinds of
/// findings, and a part of the expected text.
const ROWS: &[(&str, Fault, &str, &str)] = &[
    ("A follower crashes", down, "unreachable", "If its process has exited"),
    ("The leader's process crashes", down, "unreachable", "If its process has exited"),
    ("A member stops gracefully", |all| all[0].leader = all[0].id, "", "\"notes\":[]"),
    (
        "The leader's machine",
        |all| {
            down(all);
            all.iter_mut().for_each(|it| it.leader = 0);
        },
        "no-leader unreachable",
        "a majority of the voting members are running",
    ),
    ("A minority of the members is lost", down, "unreachable", "is unreachable"),
    ("The quorum is lost", alone, "no-leader no-quorum unreachable", "Only if their data is"),
    ("The network is partitioned", cut_off, "disconnected", "connected to 0 of 2"),
    (
        "The network is partitioned",
        |all| all.iter_mut().for_each(|it| (it.leader, it.connected) = (0, Vec::new())),
        "no-leader peer-disconnected",
        "peer URLs",
    ),
    (
        "The network is partitioned",
        |all| all[0].connected.truncate(2),
        "peer-disconnected",
        "peer URLs",
    ),
    (
        "The network is partitioned",
        |all| all[0].is_down = true,
        "unreachable",
        "between this client",
    ),
    // Slow links are no problem until elections fail.
    (
        "The links between the members are slow",
        |all| all.iter_mut().for_each(|it| it.leader = 0),
        "no-leader",
        "a majority of the voting members are running",
    ),
    (
        "Power fails",
        |all| {
            alone(all);
            all[0].export("quorate_server_is_current 0");
        },
        "catching-up no-leader no-quorum unreachable",
        "resumes by itself",
    ),
    (
        "The wall clock jumps",
        |all| {
            let line = |id| format!("quorate_peer_clock_offset_seconds{{Remote=\"{id}\"}} 3600");
            for (at, peer) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
                let line = line(all[peer].id);
                all[at].export(&line);
            }
        },
        "clock-offset",
        "differ by 3600 s",
    ),
    (
        "A client overloads",
        |all| all[0].export("quorate_long_reads_refused_total 4"),
        "",
        "refusals: 4",
    ),
    (
        "A member keeps crashing",
        |all| all[1].export("quorate_server_recent_elections{keyspace=\"team\"} 5"),
        "frequent-elections",
        "keyspace team has elected a leader 5 times",
    ),
    (
        "A disk becomes slow",
        |all| all[1].export("quorate_disk_recent_fsyncs 90\nquorate_disk_recent_slow_fsyncs 9"),
        "slow-fsync",
        "dedicated SSD",
    ),
    (
        "A disk becomes slow",
        |all| all[1].export("quorate_disk_stalled_seconds{file=\"store\"} 12.2"),
        "stalled-disk",
        "its store has not returned for 12 s",
    ),
    (
        "A disk becomes slow",
        |all| {
            all[1].export(
                "quorate_disk_stalled_seconds{file=\"wal\"} 1.5\nquorate_recurring_delay{cause=\"cpu\"} 1",
            )
        },
        "stalled-disk",
        "also waits for the CPU",
    ),
    (
        "A disk becomes slow",
        |all| {
            let id = all[0].id;
            all[0].export(&format!("quorate_member_counts_towards_quorum{{Remote=\"{id}\"}} 0"))
        },
        "not-in-quorum",
        "stop no other member",
    ),
    (
        "A disk becomes slow",
        |all| all[0].export("quorate_out_of_service{cause=\"behind\"} 1"),
        "out-of-service",
        "leaves its clients to other members",
    ),
    (
        "One member is slower than the others",
        |all| all[1].export("quorate_impaired{cause=\"cpu\"} 1\nquorate_impaired{cause=\"wal\"} 0"),
        "impaired",
        "it waits for the CPU",
    ),
    (
        "A disk becomes slow",
        |all| (all[0].leader, all[0].is_stuck) = (all[0].id, true),
        "not-serving several-leaders",
        "cannot commit writes",
    ),
    (
        "A disk is full",
        |all| {
            let id = all[0].id;
            all[0].is_stuck = true;
            all[0].errors =
                vec![format!("{DISK_FULL}free space"), format!("memberID:{id} alarm:NOSPACE ")];
            all[0].export("quorate_disk_full{file=\"wal\"} 1");
            all[0].export(&format!(
                "etcd_debugging_server_alarms{{alarm_type=\"NOSPACE\",server_id=\"{id}\"}} 1"
            ));
        },
        "alarm-nospace disk-full",
        "and its disk is full",
    ),
    (
        "A running member's store file",
        |all| all[0].export("quorate_storage_repairs_total{kind=\"structure\"} 1"),
        "",
        "has repaired",
    ),
    ("A write or `fsync` fails", down, "unreachable", "its log output says why"),
    (
        "A file is damaged",
        |all| all[0].export(DAMAGED),
        "storage-damaged",
        "connected to all its peers",
    ),
    (
        "A file is damaged",
        |all| all[0].export(&format!("{DAMAGED}\nquorate_server_is_current 0")),
        "catching-up storage-damaged",
        "has damaged data, so",
    ),
    (
        "A file is damaged",
        |all| {
            down(all);
            all[1].export(DAMAGED);
        },
        "storage-damaged unreachable",
        "may have an intact copy",
    ),
    (
        "A member is started with an empty",
        |all| {
            down(all);
            refuse(all, 1, 0, "data_directory");
        },
        "member-refused unreachable",
        "member replace",
    ),
    (
        "A member is started with an empty",
        second_cluster,
        "member-lists-differ several-leaders",
        "keep their data",
    ),
    (
        "A clone of a running member",
        |all| {
            let id = all[0].id;
            all[1].export(&format!("quorate_peer_duplicate{{Remote=\"{id}\"}} 1"));
        },
        "duplicate-member",
        "probably cloned",
    ),
    ("A member is started on an old copy", down, "unreachable", "its log output says why"),
    (
        "Members are restored with different",
        |all| refuse_each_other(all, "cluster_id"),
        "member-refused",
        "cluster ID mismatch",
    ),
    (
        "Members are restored from different",
        |all| refuse_each_other(all, "initial_state"),
        "initial-state-mismatch",
        "same snapshot",
    ),
    ("A restore misses some members", down, "unreachable", "its log output says why"),
    ("`--force-new-cluster` is left", |_| {}, "", ""),
    ("`--wal-dir` is wrong", down, "unreachable", "its log output says why"),
];

fn diagnose(states: &[State], is_denied: bool) -> (String, String) {
    let found = Diagnosis::of(&merge(states.iter().map(|it| it.report(is_denied)).collect()), None);
    let kinds: BTreeSet<&str> = found.problems.iter().map(|it| it.kind).collect();
    let kinds: Vec<&str> =
        kinds.into_iter().filter(|it| !is_denied || *it != "access-denied").collect();
    (kinds.join(" "), found.json().to_string())
}

#[test]
fn each_failure_is_named_on_any_member_with_and_without_credentials() {
    for (row, fault, expected, part) in ROWS {
        for ids in [[1, 2, 3], [2, 3, 1], [3, 1, 2]] {
            let mut states = healthy(ids);
            fault(&mut states);
            for is_denied in [false, true] {
                let (kinds, text) = diagnose(&states, is_denied);
                assert!(kinds == *expected && text.contains(part), "{row}: {text}");
                let guesses = ["crash", "stopped", "quota", "salvage", "backup", "majority.md"];
                assert!(!guesses.iter().any(|it| text.contains(it)), "{row}: {text}");
                assert_eq!(text.contains("recovery/README"), kinds.contains("no-quorum"), "{text}");
            }
        }
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "it compares with a page of the repository")]
fn every_documented_failure_has_a_case() {
    let page = std::fs::read_to_string(crate::repository().join("docs/concepts/failures.md"));
    let page = page.expect("the page");
    let tables = page.split_once("## A change of leader").expect("a heading").0;
    for row in tables
        .lines()
        .filter_map(|it| it.strip_prefix("| "))
        .filter(|it| !it.contains("| effect |"))
    {
        assert!(ROWS.iter().any(|it| row.starts_with(it.0)), "add a case to ROWS for: {row}");
    }
}

#[test]
fn one_side_of_a_partition_does_not_prove_a_lost_majority() {
    let mut states = healthy([1, 2, 3]);
    cut_off(&mut states);
    let (_, text) = diagnose(&states[..1], true);
    assert!(text.contains("diagnose their endpoints too") && !text.contains("recovery"), "{text}");
}

#[test]
fn an_open_connection_does_not_prove_that_a_member_runs() {
    let mut states = healthy([1, 2, 3]);
    states[0].leader = 0;
    (states[1].is_down, states[2].is_down) = (true, true);

    let (kinds, text) = diagnose(&states, false);
    assert_eq!(kinds, "no-leader unreachable");
    assert!(text.contains("may be frozen") && !text.contains("are running"), "{text}");
}

#[test]
fn more_endpoints_are_requested_only_if_some_are_missing() {
    let mut states = healthy([1, 2, 3]);
    alone(&mut states);

    for (given, is_requested) in [(1, true), (2, true), (3, false)] {
        let (_, text) = diagnose(&states[..given], true);
        assert!(text.contains("client URLs are unknown"), "{text}");
        assert_eq!(text.contains("Pass every member"), is_requested, "{text}");
    }
}

#[test]
fn salvage_is_advised_only_without_any_peer() {
    let mut states = healthy([1, 2, 3]);
    second_cluster(&mut states);
    states[0].export(DAMAGED);
    assert!(diagnose(&states[..1], false).1.contains("salvage"));
}

#[test]
fn an_alarm_without_evidence_gets_no_cause() {
    let mut states = healthy([1, 2, 3]);
    states[0].errors.push("memberID:1 alarm:NOSPACE ".into());
    assert!(diagnose(&states, false).1.contains("the cause is unknown"));
}

#[test]
fn two_addresses_of_one_process_are_merged_and_two_processes_are_not() {
    for (started, expected) in [(5, vec![]), (6, vec!["duplicate-member"])] {
        let mut states = healthy([1, 2, 3]);
        let mut twin = states[0].clone();
        states[0].export("process_start_time_seconds 5");
        twin.export(&format!("process_start_time_seconds {started}"));
        let twin = EndpointReport { endpoint: "tunnel:1".into(), ..twin.report(false) };
        let reports = merge(states.iter().map(|it| it.report(false)).chain([twin]).collect());
        let kinds: Vec<_> =
            Diagnosis::of(&reports, None).problems.iter().map(|it| it.kind).collect();
        assert_eq!((reports.len(), kinds), (3 + expected.len(), expected));
    }
}

#[test]
fn a_deleted_file_and_the_uncompressed_limit_are_reported() {
    let mut all = healthy([1, 2, 3]);
    all[0].export("quorate_storage_file_deleted 1");
    for (name, bytes) in [("full", 90), ("small", 10)] {
        let label = format!("{{keyspace=\"{name}\"}}");
        all[0].export(&format!("quorate_keyspace_uncompressed_bytes{label} {bytes}"));
        all[0].export(&format!("quorate_keyspace_uncompressed_limit_bytes{label} 100"));
    }
    let text = Diagnosis::of(&all.map(|it| it.report(false)), None).json().to_string();
    assert!(text.contains("deleted-file") && text.contains("keyspace full on"), "{text}");
    assert!(!text.contains("keyspace small"), "{text}");
}

#[test]
fn a_migration_is_a_problem_only_if_it_is_stuck_or_has_diverged() {
    for (phase, lag, failing, expected) in [
        ("forwarding", 0.2, 0, ""),
        ("forwarding", 6.0, 0, "migration-behind"),
        ("copying", 600.0, 0, ""),
        ("copying", 600.0, 1, "migration-behind"),
        ("diverged", 0.0, 0, "migration-diverged"),
    ] {
        let mut states = healthy([1, 2, 3]);
        let series =
            |name, labels| format!("quorate_migration_{name}{{keyspace=\"shop\"{labels}}}");
        states[1].export(&format!("{} 1", series("phase", format!(",phase=\"{phase}\""))));
        states[1].export(&format!("{} {lag}", series("lag_seconds", String::new())));
        states[1].export(&format!("{} {failing}", series("failing", String::new())));
        let (kinds, text) = diagnose(&states, false);
        assert!(kinds == expected && text.contains("shop"), "{phase}: {text}");
    }
}
