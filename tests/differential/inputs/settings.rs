//! Compares how the servers read flags, environment variables and configuration files. Each input
//! starts a member, whose effective configuration is observed through client requests and the file
//! system.

use super::setting_forms::{Input, forms};
use super::{Etcd, Outcome, Trial, compare};
use crate::harness::{TempDir, free_port, http, http_get, server_binary};
use quorate_requires::requires;
use quorate_test_support::process::Process;
use quorate_test_support::wait::Wait;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A member that neither serves nor exits within this time is treated as having rejected its
/// configuration.
const START_MAX: Duration = Duration::from_secs(20);

/// The base settings of every input. An input can override a setting by name.
const BASE: [(&str, &str); 9] = [
    ("data-dir", "data"),
    ("name", "m"),
    ("listen-client-urls", "http://{client}"),
    ("advertise-client-urls", "http://{client}"),
    ("listen-peer-urls", "http://{peer}"),
    ("initial-advertise-peer-urls", "http://{peer}"),
    ("heartbeat-interval", "10"),
    ("election-timeout", "100"),
    ("unsafe-no-fsync", "true"),
];

#[requires(etcd_35)]
#[test]
fn the_server_reads_its_configuration_as_etcd_does() {
    let releases = Etcd::releases();
    compare("configuration", forms(), 30, |input| {
        // Member and cluster IDs are derived from URLs, so all servers must use the same ports.
        let ports = ["client", "peer", "spare"].map(|name| (name, free_port()));
        // Do not compare `experimental-*` settings with etcd 3.7 or later. etcd 3.7 has removed
        // these settings, and ignores them in an environment variable or a file.
        let is_experimental = input.replaces.is_some_and(|key| key.starts_with("experimental-"));
        let minors = input.since..if is_experimental { 7 } else { u32::MAX };
        let releases = releases.iter().filter(|etcd| minors.contains(&etcd.minor));
        Trial {
            etcd: releases.map(|etcd| run(&etcd.server, input, &ports)).collect(),
            quorate: run(&server_binary(), input, &ports),
        }
    });
}

fn run(server: &Path, input: &Input, ports: &[(&str, u16); 3]) -> Outcome {
    let dir = TempDir::new("settings");
    let client = format!("127.0.0.1:{}", ports[0].1);
    if input.has_data {
        let first = start(server, &Input::default(), ports, dir.path());
        drop(first.expect("the base configuration starts"));
    }
    match start(server, input, ports, dir.path()) {
        Ok(_process) => Outcome::Accepted(effect(&client, dir.path()).to_string()),
        Err(why) => Outcome::Refused(why),
    }
}

fn start(
    server: &Path,
    input: &Input,
    ports: &[(&str, u16); 3],
    dir: &Path,
) -> Result<Process, String> {
    let fill = |text: &str| {
        let text = text.replace("{dir}", &dir.to_string_lossy());
        let address = |text: String, (name, port): &(&str, u16)| {
            text.replace(&format!("{{{name}}}"), &format!("127.0.0.1:{port}"))
        };
        ports.iter().fold(text, address)
    };
    // Replace the placeholder `{ff}` with the byte 0xff. The test inputs need the placeholder
    // because a string literal cannot hold invalid UTF-8.
    let raw = |text: &str| {
        let parts: Vec<_> = fill(text).split("{ff}").map(|it| it.as_bytes().to_vec()).collect();
        OsString::from_vec(parts.join(&0xff))
    };
    let base = BASE.iter().filter(|(name, _)| Some(*name) != input.replaces);
    let mut command = Command::new(server);
    match &input.file {
        Some((template, encode)) => {
            let base: Vec<_> = base.collect();
            let yaml: String = base.iter().map(|(key, it)| format!("{key}: {it}\n")).collect();
            let pairs = base.iter().map(|(key, it)| {
                let it = serde_json::from_str(it).unwrap_or_else(|_| Value::from(*it));
                format!("\"{key}\":{it}")
            });
            let pairs = pairs.collect::<Vec<_>>().join(",");
            let text = fill(&template.replace("{base}", &yaml).replace("{json}", &pairs));
            std::fs::write(dir.join("config"), encode(&text)).expect("written");
        }
        None => drop(command.args(base.map(|(name, value)| fill(&format!("--{name}={value}"))))),
    }
    command.args(input.args.iter().map(|arg| raw(arg))).env_clear();
    command.envs(input.env.iter().map(|(name, value)| (name, raw(value))));

    // Discard the log of an earlier start in this directory.
    let log = dir.join("log");
    std::fs::write(&log, "").expect("written");
    let mut process = Process::spawn_logged(command.current_dir(dir), &log);

    let client = fill("{client}");
    let serves = Wait::within(START_MAX).every_ms(10).try_until(|| {
        let serves = matches!(http_get(&client, "/health"), Ok((200, _)));
        (serves || process.exit_status().is_some()).then_some(serves)
    });
    if serves == Ok(true) {
        return Ok(process);
    }

    let log = std::fs::read(log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    assert!(!log.contains("panicked at"), "{log}");
    let line = log.lines().find(|line| !line.contains("\"info\"")).unwrap_or_default();
    Err(format!("{:?}: {line:.200}", process.exit_status()))
}

fn effect(client: &str, dir: &Path) -> Value {
    let post = |path: &str, body: Value| http(client, "POST", path, &body.to_string()).ok();
    let is_served = |path, body| post(path, body).is_some_and(|(status, _)| status == 200);
    let list = post("/v3/cluster/member/list", json!({"linearizable": true}));
    let list: Value = list.and_then(|(_, it)| serde_json::from_str(&it).ok()).unwrap_or_default();
    let txn_ops = [1, 8, 9, 10, 16, 17, 128, 129, 1000].into_iter().take_while(|count| {
        let range = json!({"requestRange": {"key": "YQ=="}});
        is_served("/v3/kv/txn", json!({"success": vec![range; *count]}))
    });
    let metrics = http_get(client, "/metrics").unwrap_or_default().1;
    let quota = metrics.lines().find_map(|it| it.strip_prefix("etcd_server_quota_backend_bytes "));
    let names = std::fs::read_dir(dir).expect("it exists").map(|it| it.expect("read").file_name());
    let mut files: Vec<_> =
        names.map(|it| format!("{it:?}").replace(".quorate", ".etcd")).collect();
    files.sort();
    json!({
        "cluster": list["header"]["cluster_id"],
        "members": list["members"],
        "txn ops": txn_ops.last(),
        "takes 3 kB": is_served("/v3/kv/put", json!({"key": "YQ==", "value": "AAAA".repeat(1000)})),
        // The two servers report "no quota" with different non-positive values.
        "quota": quota.and_then(|it| it.parse::<f64>().ok()).filter(|it| *it > 0.0),
        "histograms": metrics.contains("grpc_server_handling_seconds"),
        "files": files,
        "logs info as JSON": logs_readiness(dir),
    })
}

/// Returns whether the server logs its readiness as JSON at info level. Polls, because the line may
/// be written shortly after the first request is served.
fn logs_readiness(dir: &Path) -> bool {
    let is_logged = || {
        let log = std::fs::read(dir.join("log")).expect("read");
        let is_it = |line: &str| line.contains("\"info\"") && line.contains("ready to serve");
        String::from_utf8_lossy(&log).lines().any(is_it)
    };
    Wait::seconds(2).try_until(is_logged).is_ok()
}
