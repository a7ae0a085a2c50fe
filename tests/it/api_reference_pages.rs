//! Generates the tables of docs/reference/metrics.md and docs/reference/keyspace-api.md, and checks
//! that the pages are current. `UPDATE_DOCS=1` rewrites them.

use crate::harness::{Cluster, http_get, repository};
use crate::keyspaces::ok;
use quorate::api::gateway::internals::PATHS;
use quorate::api::rpc_table;
use quorate::api::rpc_table::{Access, RPCS};
use quorate_requires::requires;
use quorate_test_support::wait;
use std::collections::BTreeMap;
use std::process::Command;

/// The text before this line is written by hand, and the text after it is generated.
const MARKER: &str = "<!-- The rest is generated: UPDATE_DOCS=1 cargo test --features sim --test it reference_pages -->\n";

fn read(path: &str) -> String {
    std::fs::read_to_string(repository().join(path)).expect(path)
}

fn assert_current(path: &str, generated: &str) {
    let page = read(path);
    let (introduction, stored) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        let page = format!("{introduction}{MARKER}{generated}");
        return std::fs::write(repository().join(path), page).expect(path);
    }
    let difference = stored.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(
        stored == generated,
        "{path} is outdated. Rerun this test with UPDATE_DOCS=1. First difference: {difference:#?}"
    );
}

/// Label names of the metrics that have no series in a healthy cluster without a source, so that the test cannot
/// read their labels from `/metrics`.
const LABELS_WHEN_UNHEALTHY: &[(&str, &[&str])] = &[
    ("etcd_debugging_server_alarms", &["alarm_type", "server_id"]),
    ("quorate_keyspace_unhealthy", &["keyspace", "state"]),
    ("quorate_long_command_seconds", &["command", "keyspace"]),
    ("quorate_migration_failing", &["keyspace"]),
    ("quorate_migration_lag_revisions", &["keyspace"]),
    ("quorate_migration_lag_seconds", &["keyspace"]),
    ("quorate_migration_phase", &["keyspace", "phase"]),
    ("quorate_migration_source", &["keyspace", "state"]),
    ("quorate_recurring_delay", &["cause", "peer"]),
    ("quorate_operation_pending", &["operation", "subject"]),
    ("quorate_out_of_service", &["cause"]),
    ("quorate_peer_duplicate", &["Remote"]),
    ("quorate_peer_refused", &["Remote", "by", "reason"]),
    ("quorate_peer_initial_state_mismatch", &["Remote"]),
];

/// The sections of the metrics page, as (heading, prefixes of metric names). A metric is listed in
/// the first section that has a matching prefix.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Keyspaces", &["quorate_keyspace"]),
    ("Migration and standbys", &["quorate_migration_"]),
    ("Disk", &["quorate_disk_", "quorate_checkpoint_", "quorate_store_"]),
    (
        "Client requests",
        &[
            "quorate_answer",
            "quorate_connections_",
            "quorate_long_read",
            "quorate_request",
            "quorate_watch_",
        ],
    ),
    ("Continuous backup", &["quorate_backup_"]),
    ("Members and versions", &["quorate_"]),
    ("etcd-compatible metrics", &["etcd_"]),
    ("gRPC and process", &[""]),
];

struct Metric {
    kind: String,
    help: String,
    /// `None` if the metric has no series, so that its labels are unknown.
    labels: Option<Vec<String>>,
}

/// Parses Prometheus' text format.
fn parse_metrics(text: &str) -> BTreeMap<String, Metric> {
    let mut metrics = BTreeMap::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|it| it.split_once(' ')).expect("a help text");
        let kind = lines.next().and_then(|it| it.rsplit(' ').next()).expect("a type");
        let from_series = lines.next().map(|series| {
            let pairs = series.split(['{', ',']).filter_map(|pair| pair.split_once("=\""));
            pairs.map(|(label, _)| label.to_string()).filter(|label| label != "le").collect()
        });
        let listed = LABELS_WHEN_UNHEALTHY.iter().find(|(other, _)| *other == name);
        let labels = from_series.or(listed.map(|it| it.1.iter().map(|&it| it.into()).collect()));
        metrics.insert(name.into(), Metric { kind: kind.into(), help: help.into(), labels });
    }
    metrics
}

/// Every metric that a member or a continuous backup exports.
fn exported_metrics() -> BTreeMap<String, Metric> {
    let cluster = Cluster::start("reference-metrics", 2, &["--metrics=extensive"]);
    let member = &cluster.members[0];
    ok(member, &["keyspace", "create", "team"]);
    ok(member, &["put", "key", "value"]);
    http_get(&member.client(), "/readyz").expect("a response");
    let backup = Command::new(&member.binary)
        .args(["utl", "backup", "run", "backup", "--once", "--metrics-file=backup.prom"])
        .args(["--endpoints", &member.client(), "--command-timeout=60s"])
        .current_dir(cluster.dir.path())
        .output()
        .expect("the backup starts");
    assert!(backup.status.success(), "{backup:?}");
    let of_backup = std::fs::read_to_string(cluster.dir.path().join("backup.prom")).expect("read");

    // Per-peer series appear with the first round trip between the members.
    wait::until("every metric has a series", || {
        let of_member = http_get(&member.client(), "/metrics").expect("a response").1;
        let metrics = parse_metrics(&(of_member + &of_backup));
        match metrics.iter().find(|(_, it)| it.labels.is_none()) {
            Some((name, _)) => Err(format!("{name} has none: add it to LABELS_WHEN_UNHEALTHY")),
            None => Ok(metrics),
        }
    })
}

#[requires(quorate)]
#[test]
fn the_metrics_reference_is_current() {
    let mut metrics = exported_metrics();
    let mut page = String::new();
    for (heading, prefixes) in SECTIONS {
        page += &format!("\n## {heading}\n\n");
        page += "| metric | type | labels | description |\n|---|---|---|---|\n";
        let rows = metrics.extract_if(.., |name, _| prefixes.iter().any(|it| name.starts_with(it)));
        let rows: Vec<_> = rows.collect();
        assert!(!rows.is_empty(), "no metric is exported for {heading}");
        for (name, Metric { kind, help, labels }) in rows {
            let labels: Vec<_> = labels.iter().flatten().map(|it| format!("`{it}`")).collect();
            page += &format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
        }
    }
    assert_current("docs/reference/metrics.md", &page);
}

/// The code lines of a `.proto` file, each with the comment directly above it.
fn commented_lines(source: &str) -> Vec<(&str, String)> {
    let (mut lines, mut comment) = (Vec::new(), Vec::new());
    for line in source.lines().map(str::trim) {
        match line.strip_prefix("//") {
            Some(text) => comment.push(text.trim()),
            None => lines.push((line, std::mem::take(&mut comment).join("\n"))),
        }
    }
    lines
}

/// Formats a protobuf type name as Markdown. Only Quorate's own messages and enums become links,
/// because scalars and etcd's messages have no section on the page.
fn type_link(name: &str) -> String {
    if name.starts_with(char::is_uppercase) {
        format!("[{name}](#{})", name.to_lowercase())
    } else {
        format!("`{name}`")
    }
}

/// The section of one RPC. `signature` is what follows `rpc ` in the `.proto` file.
fn rpc_section(service: &str, signature: &str, comment: &str) -> String {
    let [name, request, _, response, _] = signature.split(['(', ')']).collect::<Vec<_>>()[..]
    else {
        panic!("cannot parse the RPC {signature:?}")
    };
    assert!(!comment.is_empty(), "{service}.{name} has no comment");
    let rpc = &RPCS[rpc_table::find(&format!("/quorate.{service}/{name}")).expect("a row of RPCS")];
    let (route, _) = PATHS.iter().find(|(_, path)| *path == rpc.path).expect("a JSON route");
    let permission = match rpc.access {
        Access::Admin | Access::AdminNow => "root role",
        Access::Known => "any user",
        Access::Open => "none",
        Access::ByRequest => "depends on the request",
    };
    let response = match response.strip_prefix("stream ") {
        Some(message) => format!("stream of {}", type_link(message)),
        None => type_link(response),
    };
    format!(
        "\n### {service}.{name}\n\n\
         | JSON route | request | response | permission | on a learner |\n|---|---|---|---|---|\n\
         | `POST /v3/{route}` | {} | {response} | {permission} | {} |\n\n{comment}\n",
        type_link(request),
        if rpc.on_learner { "yes" } else { "no" },
    )
}

/// The table row of a field or an enum value, with the table's header if it is the first one.
fn field_row(declaration: &str, comment: &str, is_first: bool) -> String {
    assert!(!comment.is_empty(), "{declaration:?} has no comment");
    let comment = comment.replace('\n', " ");
    let (header, row) = match declaration.split(' ').collect::<Vec<_>>()[..] {
        [value] => ("| value | description |\n|---|---|", format!("| `{value}` | {comment} |\n")),
        [ref modifiers @ .., kind, name] => {
            let kind = [modifiers, &[type_link(kind).as_str()]].concat().join(" ");
            let row = format!("| `{name}` | {kind} | {comment} |\n");
            ("| field | type | description |\n|---|---|---|", row)
        }
        [] => unreachable!("split returns at least one item"),
    };
    if is_first { format!("\n{header}\n{row}") } else { row }
}

#[test]
fn the_keyspace_api_reference_is_current() {
    let source = ["keyspaces", "members", "upgrade", "migration", "storage"]
        .map(|name| read(&format!("proto/{name}.proto")))
        .concat();
    let (mut services, mut messages) = (String::new(), String::new());
    let (mut current, mut is_first_field, mut rpc_count) = ("", true, 0);
    for (line, comment) in commented_lines(&source) {
        let Some((keyword, rest)) = line.split_once(' ') else { continue };
        let name = rest.split(' ').next().expect("a name");
        let paragraph = if comment.is_empty() { String::new() } else { format!("\n{comment}\n") };
        match keyword {
            "syntax" | "package" | "import" => {}
            "service" => {
                current = name;
                services += &format!("\n## The {name} service\n{paragraph}");
            }
            "rpc" => {
                services += &rpc_section(current, rest, &comment);
                rpc_count += 1;
            }
            "message" | "enum" => {
                messages += &format!("\n### {name}\n{paragraph}");
                if line.ends_with("{}") {
                    messages += "\nThis message has no fields.\n";
                }
                is_first_field = true;
            }
            _ => {
                let (declaration, _) = line.split_once(" = ").expect("a field or an enum value");
                messages += &field_row(declaration, &comment, std::mem::take(&mut is_first_field));
            }
        }
    }
    let own = RPCS.iter().filter(|rpc| rpc.service().starts_with("quorate.")).count();
    assert_eq!(rpc_count, own, "a .proto file with Quorate's own RPCs is not on the page");
    let page = format!("{services}\n## Messages\n{messages}");
    assert_current("docs/reference/keyspace-api.md", &page);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_keyspace_api_example_works() {
    crate::pages::run_page("reference/keyspace-api.md", "127.3.140");
}
