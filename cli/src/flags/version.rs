//! The output of `quorate --version`.

use quorate::types::version::{ETCD_VERSION, QUORATE_VERSION};

/// etcd's four lines, which scripts parse, followed by Quorate's release.
pub fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {}\nGo Version: none ({})\nGo OS/Arch: {}/{arch}\n\
         Quorate Version: {QUORATE_VERSION}\n",
        option_env!("QUORATE_GIT_SHA").unwrap_or("none"),
        env!("QUORATE_RUSTC"),
        std::env::consts::OS,
    )
}
