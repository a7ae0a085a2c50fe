//! The output of `quorate --version`.

use quorate::continuous;
use quorate::kv::types::etcd_version::ETCD_VERSION;
use quorate_engine::types::version::{ClusterVersion, QUORATE_VERSION};
use quorate_storage::{btree, wal};

/// Returns the output of `--version`. The first four lines have etcd's format, because scripts
/// parse them. The rest give Quorate's release, and the newest supported file formats and cluster
/// version.
pub fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };

    let lines = [
        format!("etcd Version: {ETCD_VERSION}"),
        format!("Git SHA: {}", env!("QUORATE_COMMIT")),
        format!("Go Version: none ({})", env!("QUORATE_RUSTC")),
        format!("Go OS/Arch: {}/{arch}", std::env::consts::OS),
        format!("Quorate Version: {QUORATE_VERSION}"),
        format!("Store Format: {}", btree::FORMAT),
        format!("WAL Format: {}", wal::FORMAT),
        format!("Continuous Backup Format: {}", continuous::FORMAT),
        format!("Cluster Version: {}", ClusterVersion::LATEST),
    ];
    lines.join("\n") + "\n"
}
