//! Generates the lists of docs/reference/metrics.md and docs/reference/keyspace-api.md, and checks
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
    ("quorate_certificate_expiring", &["certificate", "keyspace"]),
    ("quorate_certificate_expiry_timestamp_seconds", &["certificate", "keyspace"]),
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

/// The sections for Quorate's own metrics, as (heading, prefixes of metric names). A metric is listed in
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
];

struct Metric {
    kind: String,
    help: String,
    /// `None` if the metric has no series, so that its labels are unknown.
    labels: Option<Vec<String>>,
}

impl Metric {
    /// Formats the metric's `name` with the names of its labels, as in `name{first,second}`.
    fn selector(&self, name: &str) -> String {
        match &self.labels {
            Some(labels) if !labels.is_empty() => format!("`{name}{{{}}}`", labels.join(",")),
            _ => format!("`{name}`"),
        }
    }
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
        let items =
            metrics.extract_if(.., |name, _| prefixes.iter().any(|it| name.starts_with(it)));
        let items: Vec<_> = items.collect();
        assert!(!items.is_empty(), "no metric is exported for {heading}");

        page += &format!("\n## {heading}\n\n");
        for (name, metric) in items {
            page += &format!("- {} ({}): {}\n", metric.selector(&name), metric.kind, metric.help);
        }
    }

    // The remaining metrics are etcd's, and their help texts stay on the `/metrics` page.
    let mut by_kind = BTreeMap::<&str, Vec<String>>::new();
    for (name, metric) in &metrics {
        by_kind.entry(&metric.kind).or_default().push(metric.selector(name));
    }
    page += "\n## etcd-compatible metrics\n";
    for (kind, selectors) in by_kind {
        page += &format!("\nOf the type {kind}:\n{}.\n", selectors.join(",\n"));
    }

    assert_current("docs/reference/metrics.md", &page);
}

/// The code lines of a `.proto` file, each with the comment directly above it.
fn commented_lines(source: &str) -> Vec<(&str, String)> {
    let (mut lines, mut comment) = (Vec::new(), Vec::new());
    for line in source.lines().map(str::trim) {
        match line.strip_prefix("//") {
            Some(text) => comment.push(text.trim()),
            None => lines.push((line, std::mem::take(&mut comment).join(" "))),
        }
    }
    lines
}

/// The list item of one RPC, with the first sentence of its `comment`.
fn rpc_item(service: &str, name: &str, comment: &str) -> String {
    let rpc = &RPCS[rpc_table::find(&format!("/quorate.{service}/{name}")).expect("a row of RPCS")];
    let (route, _) = PATHS.iter().find(|(_, path)| *path == rpc.path).expect("a JSON route");
    let summary = comment.split_inclusive(". ").next().expect("a comment").trim_end();

    // The head of the page states the usual case: only root may call, and not on a learner.
    let permission = match rpc.access {
        Access::Admin | Access::AdminNow => "",
        Access::Known => " Any user may call it.",
        Access::Open => " It needs no user.",
        Access::ByRequest => " The permission depends on the request.",
    };
    let learner = if rpc.on_learner { " Learners serve it." } else { "" };

    format!("- `{name}` (`/v3/{route}`): {summary}{permission}{learner}\n")
}

#[test]
fn the_keyspace_api_reference_is_current() {
    let (mut page, mut rpc_count) = (String::new(), 0);

    for file in ["keyspaces", "members", "upgrade", "migration", "storage", "audit", "clients"] {
        let source = read(&format!("proto/{file}.proto"));
        let mut service = "";
        for (line, comment) in commented_lines(&source) {
            match line.split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => {
                    service = name;
                    let link = format!("[{file}.proto](../../proto/{file}.proto)");
                    page += &format!("\n## The {name} service\n\n{comment} See {link}.\n\n");
                }
                ["rpc", name, ..] => {
                    assert!(!comment.is_empty(), "{service}.{name} has no comment");
                    page += &rpc_item(service, name, &comment);
                    rpc_count += 1;
                }
                ["syntax", ..] => {}
                // The page leaves fields and enum values to these comments.
                _ if line.contains(" = ") => {
                    assert!(!comment.is_empty(), "{line:?} has no comment")
                }
                _ => {}
            }
        }
    }

    let own = RPCS.iter().filter(|rpc| rpc.service().starts_with("quorate.")).count();
    assert_eq!(rpc_count, own, "a .proto file with Quorate's own RPCs is not on the page");
    assert_current("docs/reference/keyspace-api.md", &page);
}

#[requires(quorate, etcdctl)]
#[test]
fn the_keyspace_api_example_works() {
    crate::pages::run_page("reference/keyspace-api.md", "127.3.140");
}
