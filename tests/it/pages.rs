//! Tests the pages in docs/: their commands run as written, their links resolve, and their tables
//! are complete.

use crate::harness::{TempDir, tools};
use quorate::api::errors;
use quorate_requires::requires;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

fn docs() -> PathBuf {
    crate::harness::repository().join("docs")
}

/// Returns the page's `sh` code blocks, concatenated.
pub fn commands(page: &str) -> String {
    let path = crate::harness::repository().join("docs").join(page);
    let text = std::fs::read_to_string(&path).expect("the page is there");
    let blocks = text.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap_or_default()).collect()
}

/// Runs the commands of the docs page `page`, after starting the example cluster of
/// docs/recovery/README.md. The members listen on the IP addresses `{net}.1` to `{net}.3`.
pub fn run_page(page: &str, net: &str) {
    run_script(page, &(commands("recovery/README.md") + &commands(page)), net, &[]);
}

/// Runs `commands` in bash and asserts that they succeed. `more` lists extra directories to put
/// first on the `PATH`. The calling test needs `#[requires(quorate, etcdctl)]`.
pub fn run_script(page: &str, commands: &str, net: &str, more: &[&Path]) {
    let dir = TempDir::new(&page.replace('/', "-"));
    let first = more.iter().copied().chain([tools()]).map(|dir| dir.to_path_buf());
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(first.chain(std::env::split_paths(&path))).expect("no colons");
    let script =
        format!("set -eu -o pipefail\ntrap 'kill -9 $(jobs -p) 2>/dev/null' EXIT\n{commands}");
    // Send the output to a file, because members that outlive a failed script would hold a pipe
    // open.
    let output_path = dir.path().join("script.log");
    let file =
        || Stdio::from(std::fs::File::options().append(true).open(&output_path).expect("opened"));
    std::fs::write(&output_path, "").expect("written");
    let mut bash = Command::new("timeout");
    bash.args(["100", "bash", "-xc", &script]).current_dir(dir.path());
    bash.env("PATH", path).env("net", net).stdin(Stdio::null()).stdout(file()).stderr(file());
    let ended = bash.status().expect("bash starts");
    let output_text = std::fs::read_to_string(output_path).unwrap_or_default();

    // CI repeats only the first lines of a failure, so they must show where the script stopped.
    let lines = Vec::from_iter(output_text.lines());
    let end = lines[lines.len().saturating_sub(12)..].join("\n");
    assert!(ended.success(), "{page}: {ended}, after:\n{end}\n\nAll output:\n{output_text}");
}

#[requires(quorate, etcdctl)]
#[test]
fn members() {
    run_page("operate/members.md", "127.3.8");
}

#[requires(quorate, etcdctl)]
#[test]
fn sites() {
    run_page("deploy/sites.md", "127.3.81");
}

#[requires(quorate, etcdctl)]
#[test]
fn placement() {
    run_page("keyspaces/placement.md", "127.3.31");
}

#[requires(quorate, etcdctl)]
#[test]
fn keyspaces() {
    run_page("keyspaces/README.md", "127.3.11");
}

#[requires(quorate, etcdctl)]
#[test]
fn locks() {
    run_page("concepts/locks.md", "127.3.114");
}

#[requires(quorate, etcdctl)]
#[test]
fn users() {
    run_page("deploy/users.md", "127.3.9");
}

#[requires(quorate, etcdctl)]
#[test]
fn disk_full() {
    run_page("operate/disk-full.md", "127.3.10");
}

#[requires(quorate, etcdctl)]
#[test]
fn upgrade() {
    run_page("operate/upgrade.md", "127.3.32");
}

#[requires(quorate, etcdctl, openssl)]
#[test]
fn certificates() {
    run_script("deploy/tls.md", &commands("deploy/tls.md"), "127.3.12", &[]);
}

#[test]
fn every_error_is_explained() {
    let page =
        std::fs::read_to_string(docs().join("reference/errors.md")).expect("the page is there");
    for error in errors::ALL {
        let text = errors::row(error).1.trim_start_matches("etcdserver: ");
        assert!(page.contains(&format!("`{text}`")), "{text}");
    }
}

#[test]
fn every_alert_is_explained() {
    let page =
        std::fs::read_to_string(docs().join("operate/monitoring.md")).expect("the page is there");
    let rules = docs().join("../packaging/monitoring/alerts.yaml");
    let rules = std::fs::read_to_string(rules).expect("the rules are there");
    let names: Vec<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(names.len() > 9);
    names.iter().for_each(|name| assert!(page.contains(&format!("`{name}`")), "{name}"));
    assert_eq!(page.matches("`Quorate").count(), names.len(), "the page has others");
}

#[test]
fn links_lead_somewhere() {
    let root = docs().join("..");
    let mut pages: Vec<PathBuf> = ["README.md", "ARCHITECTURE.md", "HACKING.md", "SIMULATION.md"]
        .map(|name| root.join(name))
        .into();
    let mut folders = vec![docs()];
    while let Some(folder) = folders.pop() {
        let entries = std::fs::read_dir(folder).expect("a folder");
        for path in entries.map(|entry| entry.expect("an entry").path()) {
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|ending| ending == "md") {
                pages.push(path);
            }
        }
    }

    let anchor = |line: &str| {
        let words = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || *c == '-').collect::<String>()
    };
    for page in pages {
        let text = std::fs::read_to_string(&page).expect("a page");
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (file, part) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            assert!(target.exists(), "{}: {link}", page.display());
            if !part.is_empty() {
                let there = std::fs::read_to_string(&target).expect("a page");
                let has = there.lines().any(|line| line.starts_with('#') && anchor(line) == part);
                assert!(has, "{}: {link}", page.display());
            }
        }
    }
}
