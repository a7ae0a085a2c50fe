//! Tests the installed artifacts: the three binaries work wherever they are copied, and all
//! packaging names the same version. `tests/install/run.sh` checks `cargo install` and the Debian
//! package.

use crate::harness::{Cluster, CommandOutput, TempDir, free_port, repository};
use quorate::kv::types::etcd_version::ETCD_VERSION;
use quorate_engine::types::version::{ClusterVersion, QUORATE_VERSION};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Runs `binary` from a directory that holds nothing else, with an empty environment.
fn run_alone(binary: &str, args: &[&str]) -> String {
    // Hard-link the binary instead of copying it. While a copy is being written, a process forked
    // by another test could inherit its file descriptor. Running the copy would then fail with
    // "text file busy".
    let name = format!("alone-{}-{:?}", std::process::id(), std::thread::current().id());
    let dir = TempDir(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
    std::fs::create_dir_all(dir.path()).expect("the directory is created");
    let program = dir.path().join("renamed");
    std::fs::hard_link(binary, &program).expect("the binary is linked");
    let ran = CommandOutput::from(
        Command::new(program).args(args).env_clear().output().expect("it starts"),
    );
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran.stdout
}

fn read(file: &str) -> String {
    std::fs::read_to_string(repository().join(file)).unwrap_or_else(|e| panic!("{file}: {e}"))
}

#[test]
fn the_tools_are_binaries_of_their_own() {
    let ctl = |args: &[&str]| run_alone(env!("CARGO_BIN_EXE_quoratectl"), args);
    let mut cluster = Cluster::start("install", 1, &[]);
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let snapshot = cluster.dir.path().join("snapshot.db").display().to_string();
    assert_eq!(ctl(&[&endpoints, "put", "key", "saved"]), "OK\n");
    ctl(&[&endpoints, "snapshot", "save", &snapshot]);
    ctl(&[&endpoints, "put", "key", "later"]);

    let member = &mut cluster.members[0];
    member.terminate();
    std::fs::remove_dir_all(&member.data_dir).expect("the data directory is removed");
    let peer_url = format!("http://127.0.0.1:{}", member.peer_port);
    let restore = [
        "snapshot",
        "restore",
        &snapshot,
        &format!("--name={}", member.name),
        &format!("--data-dir={}", member.data_dir.display()),
        &format!("--initial-cluster={}={peer_url}", member.name),
        &format!("--initial-advertise-peer-urls={peer_url}"),
    ];
    run_alone(env!("CARGO_BIN_EXE_quorateutl"), &restore);
    member.start();
    cluster.wait_ready();
    assert_eq!(ctl(&[&endpoints, "get", "key"]), "key\nsaved\n");
}

#[test]
fn a_boolean_flag_with_its_value_after_a_space_takes_effect() {
    let mut cluster = Cluster::start("spaced", 3, &["--strict-reconfig-check", "false"]);
    cluster.members[2].terminate();
    // With `--strict-reconfig-check` on, adding a voter is refused while a member is down. Success
    // therefore shows that the value `false` took effect.
    let endpoints = format!("--endpoints={}", cluster.members[0].client());
    let peer_urls = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    let add = [&endpoints, "member", "add", "fourth", &peer_urls];
    assert!(run_alone(env!("CARGO_BIN_EXE_quoratectl"), &add).contains("added to cluster"));
}

#[test]
fn version_names_the_formats() {
    let text = run_alone(env!("CARGO_BIN_EXE_quorate"), &["--version"]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[4], format!("Quorate Version: {QUORATE_VERSION}"));
    let expected = [
        format!("Store Format: {}", quorate_storage::btree::FORMAT),
        format!("WAL Format: {}", quorate_storage::wal::FORMAT),
        format!("Continuous Backup Format: {}", quorate::continuous::FORMAT),
        format!("Cluster Version: {}", ClusterVersion::LATEST),
    ];
    assert_eq!(lines[5..], expected);
}

#[test]
fn packaging_and_docs_name_this_release() {
    let version = QUORATE_VERSION;
    let kubeadm_tag = format!("{ETCD_VERSION}-quorate.{version}");
    for (file, text) in [
        ("CHANGELOG.md", format!("\n## {version}\n")),
        ("README.md", format!("| Status | {version} ")),
        ("docs/install.md", format!("quorate_{version}_amd64.deb")),
        ("docs/deploy/kubernetes.md", format!("imageTag: {kubeadm_tag}\n")),
        ("packaging/Dockerfile", format!("quorate:{version} ")),
        ("packaging/Dockerfile", format!("/etcd:{kubeadm_tag} ")),
        ("packaging/debian/changelog", format!("quorate ({version}) ")),
        ("packaging/kubernetes/chart/Chart.yaml", format!("\nappVersion: {version}\n")),
        ("packaging/kubernetes/static-pod.yaml", format!("/etcd:{kubeadm_tag}\n")),
    ] {
        assert!(read(file).contains(&text), "{file} lacks {text:?}");
    }
}

/// Checks that each published crate contains the files that its build needs. Uses `cargo package
/// --list`, which compiles nothing but still fails on a dangling symlink or a build script outside
/// the package.
#[test]
fn the_published_packages_hold_what_their_builds_read() {
    for (package, files) in [
        ("quorate", ["src/lib.rs", "docs/operate/monitoring.md", "src/api/console/index.html"]),
        ("quorate-etcd-api", ["src/lib.rs", "generated/descriptors.bin", "generated/quorate.rs"]),
        ("quorate-kv", ["src/lib.rs", "src/machine.rs", "src/mvcc/mod.rs"]),
        ("quorate-backup", ["src/lib.rs", "src/restore.rs", "src/snapshot/mod.rs"]),
        ("quorate-raft", ["src/lib.rs", "src/replica.rs", "src/types/mod.rs"]),
        ("quorate-storage", ["src/lib.rs", "src/btree/mod.rs", "src/wal/mod.rs"]),
        ("quorate-tls", ["src/lib.rs", "src/verify.rs", "src/x509/mod.rs"]),
        ("quorate-engine", ["src/lib.rs", "src/machine.rs", "src/core/mod.rs"]),
        ("quorate-cli", ["build.rs", "src/main.rs", "src/bin/quoratectl.rs"]),
    ] {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["package", "--list", "--allow-dirty", "--offline", "--package", package]);
        let ran =
            CommandOutput::from(cargo.current_dir(repository()).output().expect("cargo starts"));
        assert_eq!(ran.code, 0, "{ran:?}");
        for file in files.into_iter().chain(["LICENSE", "README.md"]) {
            assert!(ran.stdout.lines().any(|line| line == file), "{package} lacks {file}");
        }
    }
}

/// A package that is never published may have sources outside its directory, and cannot be packaged.
#[test]
fn the_release_step_packages_exactly_the_published_crates() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let output = cargo.current_dir(repository()).output().expect("cargo starts");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let packages = metadata["packages"].as_array().expect("a list");
    let published = packages.iter().filter(|package| package["publish"].is_null());
    let mut names: Vec<_> = published.filter_map(|package| package["name"].as_str()).collect();
    names.sort_unstable();
    let command = format!("`cargo package -p {}`", names.join(" -p "));
    assert!(read("HACKING.md").contains(&command), "HACKING.md lacks {command}");
}

#[test]
fn a_plain_build_has_no_test_features() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--edges=no-dev", "--prefix=none", "--format={lib} {f}"]);
    let ran = CommandOutput::from(cargo.current_dir(repository()).output().expect("cargo starts"));
    assert!(ran.stdout.contains("quorate_engine"), "{ran:?}");
    for line in ran.stdout.lines().filter(|line| line.starts_with("quorate")) {
        assert!(
            !["inside", "buggify", "programs", "dst"].iter().any(|it| line.contains(it)),
            "{line}"
        );
    }
}

#[test]
fn the_simulator_builds_the_engine_without_tls() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--edges=no-dev", "--package=quorate-dst", "--format={lib}"]);
    let ran = CommandOutput::from(cargo.current_dir(repository()).output().expect("cargo starts"));
    assert!(ran.stdout.contains("quorate_engine") && !ran.stdout.contains("tls"), "{ran:?}");
}

/// `cargo install` ignores `.cargo/config.toml`, so a release build must not depend on it.
#[test]
fn cargo_config_holds_only_settings_for_tests() {
    let config = read(".cargo/config.toml");
    let settings = config.lines().filter(|line| !line.starts_with('#') && line.contains('='));
    let expected = [
        r#"rustflags = ["--cfg", "madsim"]"#,
        r#"rustdocflags = ["--cfg", "madsim"]"#,
        r#"RUST_TEST_THREADS = "6""#,
    ];
    assert_eq!(settings.collect::<Vec<_>>(), expected);
}

/// Returns the image's files. This machine's shell stands in for BusyBox, which would need a
/// download. `tests/kubernetes/nodes/run.sh` runs the real image.
fn image_root(name: &str) -> TempDir {
    let busybox = TempDir::new(&format!("{name}-busybox"));
    for file in BUSYBOX_LICENCES.into_iter().chain(["bin/busybox"]) {
        let path = busybox.path().join(file);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("it is created");
        std::os::unix::fs::symlink("/bin/sh", path).expect("the file is linked");
    }

    let root = TempDir::new(name);
    let mut script = Command::new(repository().join("packaging/image-root.sh"));
    script.arg(env!("CARGO_BIN_EXE_quorate")).arg(root.path()).arg(busybox.path());
    assert!(script.status().expect("the script starts").success());
    root
}

const BUSYBOX_LICENCES: [&str; 4] = [
    "usr/share/doc/busybox-static/copyright",
    "usr/share/doc/libc6/copyright",
    "usr/share/common-licenses/GPL-2",
    "usr/share/common-licenses/LGPL-2.1",
];

#[test]
fn the_image_has_a_shell_with_its_licences_and_a_tmp_for_every_user() {
    let root = image_root("image-shell");

    // `kubectl cp` calls `tar` and `test`, and the chart `sleep` and `awk`.
    let programs = ["bin/sh", "bin/tar", "bin/test", "bin/sleep", "bin/awk", "bin/entrypoint"];
    for file in programs.into_iter().chain(BUSYBOX_LICENCES) {
        assert!(root.path().join(file).is_file(), "the image lacks {file}");
    }

    let tmp = root.path().join("tmp").metadata().expect("the image has /tmp");
    assert_eq!(tmp.permissions().mode() & 0o1777, 0o1777);
}

#[test]
fn the_image_has_the_programs_where_etcds_image_has_them() {
    let root = image_root("image");
    for directory in ["usr/bin", "usr/local/bin"] {
        for (name, word) in
            [("etcd", "--listen-peer-urls"), ("etcdctl", "lease"), ("etcdutl", "hashkv")]
        {
            let program = root.path().join(directory).join(name);
            let ran =
                CommandOutput::from(Command::new(program).arg("--help").output().expect(name));
            assert!(ran.stdout.contains(word), "{directory}/{name}: {ran:?}");
        }
    }
}
