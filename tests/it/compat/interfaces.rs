//! Released flags, variables, commands, routes, RPCs and metrics still exist
//! (tests/compat/interfaces/).

use super::describe::{self, Environment};
use super::{assert_none, lines};
use crate::harness::{Cluster, WAIT_TIMEOUT, channel, http, http_get, runtime, server_binary};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tonic::Code;

/// Returns the lines of tests/compat/interfaces/ that start with one of `kinds`, except those in
/// superseded.txt.
fn released(kinds: &[&str]) -> BTreeSet<String> {
    let superseded = lines("interfaces/superseded.txt");
    let commits = ["8451ed1", "9d62c21", "07511a45", "0ecce281", "21e25368", "1b4d005d"];
    let all = commits.iter().flat_map(|commit| lines(&format!("interfaces/{commit}.txt")));
    let kept = all.filter(|line| !superseded.contains(line));
    let found: BTreeSet<_> =
        kept.filter(|line| kinds.iter().any(|it| line.starts_with(it))).collect();
    assert!(!found.is_empty(), "nothing is recorded for {kinds:?}");
    found
}

#[track_caller]
fn assert_kept(kinds: &[&str], current: impl IntoIterator<Item = String>) {
    let lost: Vec<String> =
        released(kinds).difference(&current.into_iter().collect()).cloned().collect();
    assert_none(&lost, "These were released, and must keep working:");
}

fn second_word(line: &str) -> &str {
    line.split(' ').nth(1).expect("a second word")
}

#[test]
fn server_flags_and_variables_are_still_accepted() {
    let accepts = |args: Vec<OsString>, env: Environment| {
        quorate_cli::server::config::flags::parse(args, env).is_ok_and(|raw_flags| {
            raw_flags.problems.is_empty()
                && !raw_flags.warnings.iter().any(|it| it.contains("ETCD_"))
        })
    };
    assert!(describe::flag("no-such-flag", accepts).is_empty());
    assert!(!accepts(Vec::new(), vec![("ETCD_NO_SUCH_FLAG".into(), "1".into())]));
    let flags = released(&["flag "]);
    let names = flags.iter().map(|it| second_word(it)[2..].trim_end_matches("=VALUE"));
    let names: BTreeSet<&str> = names.collect();
    assert_kept(
        &["flag ", "variable quorate "],
        names.iter().flat_map(|it| describe::flag(it, accepts)),
    );
}

#[test]
fn commands_keep_their_options_and_variables() {
    let tools =
        [("quoratectl", quorate_cli::ctl::command()), ("quorateutl", quorate_cli::utl::command())];
    let current = tools.into_iter().flat_map(|(name, mut command)| {
        // `build` copies the global options into every subcommand. Without it, an option that has
        // moved from a subcommand to the global options would seem to be missing.
        command.build();
        describe::command(name, &command)
    });
    let kinds =
        ["command ", "argument ", "option ", "variable quoratectl ", "variable quorateutl "];
    assert_kept(&kinds, current);
}

#[test]
fn watch_still_reads_its_variables() {
    let named = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    assert_kept(&["named-variable "], named.map(|name| format!("named-variable {name}")));
    let cluster = Cluster::start("compat-variables", 1, &[]);
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    super::fixture::tool(&["ctl", &endpoints, "put", "inside", "value"]);
    let mut watch = Command::new(server_binary());
    // Make the command exit after the first event: it runs the program `false` for each event, and
    // stops when that program fails.
    watch
        .args(["ctl", &endpoints, "watch", "--rev=1", "--", "false"])
        .envs(named.into_iter().zip(["a", "z"]));
    let mut child = watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts");
    let begun = Instant::now();
    while child.try_wait().expect("a child").is_none() && begun.elapsed() < WAIT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
    }
    let _ = child.kill();
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "PUT\ninside\nvalue\n");
}

#[test]
fn protobuf_definitions_are_kept() {
    assert_kept(&["rpc ", "field ", "enum "], describe::protobuf(quorate::api::proto::DESCRIPTORS));
}

/// Returns whether the server implements an RPC. Sends no request message, so that the call changes
/// nothing.
async fn is_served(address: &str, path: &str) -> bool {
    let mut client = tonic::client::Grpc::new(channel(address));
    client.ready().await.expect("a connection");
    let (nothing, codec) =
        (tokio_stream::empty::<()>(), tonic_prost::ProstCodec::<(), ()>::default());
    let response =
        client.streaming(tonic::Request::new(nothing), path.parse().expect("a path"), codec).await;
    !response.is_err_and(|status| matches!(status.code(), Code::Unimplemented | Code::Unavailable))
}

#[test]
fn rpcs_and_routes_are_still_served() {
    let cluster = Cluster::start("compat-routes", 1, &[]);
    let address = cluster.endpoints();
    let runtime = runtime();
    let is_rpc = |path: &str| runtime.block_on(is_served(&address, path));
    assert!(!is_rpc("/etcdserverpb.KV/NoSuchRpc"));
    assert_kept(
        &["rpc "],
        released(&["rpc "]).into_iter().filter(|line| is_rpc(second_word(line))),
    );

    let is_route = |line: &str| {
        let (method, path) = line["route ".len()..].split_once(' ').expect("a method and a path");
        // A malformed body is refused before the RPC is called.
        let (status, _) =
            http(&address, method, path, if method == "POST" { "]" } else { "" }).expect(line);
        ![404, 405, 501].contains(&status)
    };
    assert!(!is_route("route POST /v3/kv/no-such-route") && !is_route("route GET /no-such-page"));
    assert_kept(&["route "], released(&["route "]).into_iter().filter(|line| is_route(line)));
}

/// The names, types and label names on a page of metrics.
fn metrics(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in page.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            found.push(format!("metric {family}"));
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.split(',').filter_map(|label| Some(label.split_once("=\"")?.0));
            found.extend(labels.map(|label| format!("label {name} {label}")));
        }
    }
    found
}

/// Checks that every metric of the earlier releases is still exported. The cluster gets the same
/// requests as in tests/compat/record/endpoints.py, which recorded those metrics.
#[test]
fn metrics_are_still_exported() {
    let cluster = Cluster::start("compat-metrics", 2, &["--metrics=extensive"]);
    let endpoints = format!("--endpoints={}", cluster.members[0].client());
    let ctl = |args: &[&str]| {
        super::fixture::tool(&[&["ctl", &endpoints, "--command-timeout=60s"], args].concat())
    };
    ctl(&["put", "k", ""]);
    ctl(&["keyspace", "create", "team", "--replicas=2"]);
    ctl(&["--keyspace=team", "put", "k", ""]);
    http_get(&cluster.members[0].client(), "/readyz").expect("a page");
    // Poll, because some series appear only after the members have measured their first round trip.
    let (kinds, begun, mut current) = (["metric ", "label "], Instant::now(), BTreeSet::new());
    while !released(&kinds).is_subset(&current) && begun.elapsed() < WAIT_TIMEOUT {
        for member in &cluster.members {
            current.extend(metrics(&http_get(&member.client(), "/metrics").expect("a page").1));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_kept(&kinds, current);
}
