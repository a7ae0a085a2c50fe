//! Detects the external tools, the privileges and the server that tests require. Cargo reruns this
//! script when a tool is installed or removed, or a variable that it reads changes.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build script inspects the real machine"
)]

use std::ffi::OsString;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let etcd = variable("QUORATE_ETCD");
    let etcdctl = variable("QUORATE_ETCDCTL").unwrap_or_else(|| "etcdctl".into());
    // Keep these default paths in sync with tests/differential/servers.rs.
    let defaults = ["/tmp/etcd35/usr/bin/etcd".into(), "etcd".into()];
    let has_etcd_35 = etcd.iter().cloned().chain(defaults).any(is_etcd_35);
    let tools = [
        ("etcd", etcd.is_some(), "needs an etcd in QUORATE_ETCD (benches/get-etcd.sh)"),
        ("etcd_35", has_etcd_35, "needs etcd 3.5 in QUORATE_ETCD (benches/get-etcd.sh)"),
        ("etcdctl", find(etcdctl).is_some(), "needs etcdctl (Debian package etcd-client)"),
        (
            "chromedriver",
            find("chromedriver").is_some(),
            "needs chromedriver (Debian package chromium-driver)",
        ),
        ("strace", find("strace").is_some(), "needs strace (Debian package strace)"),
        ("faketime", find("faketime").is_some(), "needs faketime (Debian package faketime)"),
        ("nm", find("nm").is_some(), "needs nm (Debian package binutils)"),
        ("openssl", find("openssl").is_some(), "needs openssl (Debian package openssl)"),
    ];
    // If this variable is set, a test whose tool is missing runs and fails instead of being
    // ignored.
    let are_required = variable("QUORATE_REQUIRE_EXTERNAL").is_some();
    let tools = tools.map(|(name, is_found, reason)| (name, is_found || are_required, reason));
    // QUORATE_REQUIRE_EXTERNAL does not apply to the requirements below. They are properties of the
    // machine, so installing a package cannot satisfy them.
    let machine = [
        ("firefox", find("geckodriver").is_some(), "needs Firefox, geckodriver and pk12util"),
        ("mount", can_mount(&out), "needs the privilege to mount a tmpfs"),
        ("namespaces", has_namespaces(), "needs unshare, ip and user namespaces"),
        ("host_address", host_name_resolves(), "needs a host name with an IPv4 address"),
    ];
    // A test of what etcd lacks, or does differently, makes no sense against another server.
    let is_quorate = variable("QUORATE_TEST_SERVER").is_none();
    let server = [("quorate", is_quorate, "needs Quorate, and QUORATE_TEST_SERVER is set")];
    let rows = tools.into_iter().chain(machine).chain(server);
    let rows: Vec<_> = rows.map(|(name, is_met, why)| (name, (!is_met).then_some(why))).collect();
    Ok(std::fs::write(out.join("found.rs"), format!("&{rows:?}"))?)
}

fn variable(name: &str) -> Option<OsString> {
    println!("cargo:rerun-if-env-changed={name}");
    std::env::var_os(name)
}

/// Makes Cargo rerun this script when `path` changes. Skips a missing path, for which Cargo would
/// rerun the script on every build.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo:rerun-if-changed={}", path.display());
    }
}

/// Returns the path of `program`. Searches `PATH`, unless `program` is an absolute path.
fn find(program: impl AsRef<Path>) -> Option<PathBuf> {
    let path = variable("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).filter(|dir| dir.is_absolute());
    let candidates: Vec<PathBuf> = dirs.map(|dir| dir.join(&program)).collect();
    let found = candidates.iter().find(|candidate| candidate.is_file());
    match found {
        Some(file) => watch(file),
        None => candidates.iter().filter_map(|candidate| candidate.parent()).for_each(watch),
    }
    found.cloned()
}

fn is_etcd_35(program: OsString) -> bool {
    let output = find(program).and_then(|path| Command::new(path).arg("--version").output().ok());
    output.is_some_and(|output| output.stdout.starts_with(b"etcd Version: 3.5."))
}

/// Returns whether this user can mount a tmpfs. The trial mount uses a private mount namespace,
/// which ends with the command.
fn can_mount(dir: &Path) -> bool {
    // Reading `USER` through `variable` makes Cargo rerun this script when the user changes.
    // Another user may have different privileges.
    variable("USER");
    let mut mount = Command::new("unshare");
    mount.args(["--mount", "mount", "-t", "tmpfs", "quorate-test"]).arg(dir);
    mount.output().is_ok_and(|output| output.status.success())
}

fn has_namespaces() -> bool {
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--net", "--mount", "ip", "link", "set", "lo", "up"]);
    find("ip").is_some() && unshare.output().is_ok_and(|output| output.status.success())
}

fn host_name_resolves() -> bool {
    watch(Path::new("/etc/hosts"));
    let Ok(output) = Command::new("hostname").output() else { return false };
    let addresses = (String::from_utf8_lossy(&output.stdout).trim(), 1).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.any(|address| address.is_ipv4()))
}
