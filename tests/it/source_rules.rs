//! Enforces the rules about the source code that neither Cargo nor `clippy.toml` can express: which
//! modules may use async code or name the operating system, and that the server has no unused public
//! functions.

mod cycles;

use crate::harness::repository;
use quorate_requires::requires;
use std::collections::BTreeMap;

/// The source directories of the libraries, relative to the repository root.
const LIBRARIES: [&str; 7] = [
    "crates/raft/src",
    "crates/storage/src",
    "crates/engine/src",
    "crates/kv/src",
    "crates/etcd-api/src",
    "crates/backup/src",
    "src",
];

/// One source file, with its comments and string literals blanked out.
struct Source {
    /// The path relative to the repository root, with forward slashes.
    path: String,
    code: String,
    /// The same lines, with only their string literals.
    strings: String,
}

impl Source {
    /// Returns whether the file contains a module's tests.
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }
    /// Returns the numbered lines of non-test code, that is, those before a trailing test module.
    fn non_test_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let end = self.code.find("#[cfg(test)]\nmod tests {").unwrap_or(self.code.len());
        self.code[..end].lines().enumerate().map(|(at, line)| (at + 1, line))
    }
}

/// Returns the Rust files below `directories`, sorted by path.
fn sources(directories: &[&str]) -> Vec<Source> {
    let mut found = Vec::new();
    let mut pending: Vec<_> = directories.iter().map(|it| repository().join(it)).collect();
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(directory).expect("a readable directory").flatten() {
            let path = entry.path();
            if path.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = std::fs::read_to_string(&path).expect("a source file is text");
                let relative = path.strip_prefix(repository()).expect("in the repository");
                let path = relative.to_string_lossy().replace('\\', "/");
                let (code, strings) = blank_out(&text);
                found.push(Source { path, code, strings });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(found.len() > 20, "the sources were not found");
    found
}

/// Replaces comments and string and character literals with spaces, preserving line numbers. Also
/// returns the string literals, each on its original lines.
fn blank_out(text: &str) -> (String, String) {
    let chars: Vec<char> = text.chars().collect();
    let (mut out, mut strings) = (String::with_capacity(text.len()), String::new());
    let at = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let mut i = 0;
    while i < chars.len() {
        let c = chars[i];
        let end = if c == '/' && at(i + 1) == '/' {
            (i..chars.len()).find(|&j| chars[j] == '\n').unwrap_or(chars.len())
        } else if c == '/' && at(i + 1) == '*' {
            let close = |j: &usize| chars[*j] == '*' && at(j + 1) == '/';
            (i + 2..chars.len()).find(close).map_or(chars.len(), |j| j + 2)
        } else if c == 'r' && (at(i + 1) == '"' || at(i + 1) == '#' && at(i + 2) == '"') {
            // A raw string, r"..." or r#"..."#. More than one hash is not supported.
            let hash = at(i + 1) == '#';
            let start = if hash { i + 3 } else { i + 2 };
            let close = |j: &usize| chars[*j] == '"' && (!hash || at(j + 1) == '#');
            (start..chars.len()).find(close).map_or(chars.len(), |j| j + 1)
        } else if c == '"' {
            let mut j = i + 1;
            while j < chars.len() && chars[j] != '"' {
                j += if chars[j] == '\\' { 2 } else { 1 };
            }
            j + 1
        } else if c == '\'' && (at(i + 2) == '\'' || at(i + 1) == '\\') {
            // This quote starts a character literal rather than a lifetime, so skip to the closing
            // quote.
            (i + 2..chars.len()).find(|&j| chars[j] == '\'').map_or(chars.len(), |j| j + 1)
        } else {
            out.push(c);
            strings.extend((c == '\n').then_some(c));
            i += 1;
            continue;
        };
        let end = end.min(chars.len());
        out.extend(chars[i..end].iter().map(|&c| if c == '\n' { '\n' } else { ' ' }));
        strings.extend(chars[i..end].iter().filter(|it| matches!(c, 'r' | '"') || **it == '\n'));
        i = end;
    }
    (out, strings)
}

/// Returns whether `line` contains `word` as a whole word: `std::timetable` does not contain
/// `std::time`.
fn has_word(line: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let open = word.starts_with(|c: char| !part(c)) || !before.is_some_and(part);
        let close = word.ends_with(|c: char| !part(c)) || !after.is_some_and(part);
        // `::` counts as a word boundary, so the word `Instant` also matches in
        // `std::time::Instant`.
        open && close
    })
}

#[track_caller]
fn assert_none(violations: &[String], rule: &str) {
    assert!(violations.is_empty(), "{rule}\n  {}", violations.join("\n  "));
}

/// Words that some files must not contain, with the reason.
struct Ban {
    words: &'static [&'static str],
    reason: &'static str,
}

const ASYNC: Ban = Ban {
    words: &["tokio", "async", ".await"],
    reason: "the simulator calls this module directly, so it must be synchronous",
};
const PROTOBUF: Ban =
    Ban { words: &["tonic", "prost"], reason: "gRPC and protobuf types belong in `api`" };
/// Bans on sources of nondeterminism. They supplement `clippy.toml`, which can ban only individual
/// functions and types. These bans cover whole modules, such as `std::fs`, and `#[allow]` cannot
/// turn them off.
const NONDETERMINISM: [Ban; 8] = [
    Ban { words: &["Instant", "SystemTime", "tokio::time"], reason: "use io::Clock" },
    Ban { words: &["std::fs", "tokio::fs"], reason: "use io::Disk" },
    Ban { words: &["std::net", "tokio::net"], reason: "use io::Net" },
    Ban {
        words: &["std::thread", "tokio::spawn", "tokio::task", "tokio::runtime"],
        reason: "use io::Tasks",
    },
    Ban { words: &["std::process", "std::env"], reason: "only the program may use this" },
    Ban { words: &["rand::", "madsim::"], reason: "use io::Entropy and types::prng" },
    Ban {
        words: &["RandomState", "HashMap", "HashSet", "hashbrown"],
        reason: "iteration order is nondeterministic; use types::map or a BTreeMap",
    },
    Ban {
        words: &["sync::watch", "select!"],
        reason: "wakes or polls in a random order; use Notify or biased_select!",
    },
];

/// The modules that implement I/O and TLS. No ban applies to them.
const IO_MODULES: [&str; 2] = ["crates/engine/src/io/", "crates/engine/src/tls/"];
/// The modules that may use async code. All others are synchronous.
const ASYNC_MODULES: [&str; 10] = [
    "crates/engine/src/node/",
    "crates/engine/src/runtime/",
    "crates/engine/src/transport/",
    "src/api/",
    "crates/backup/src/continuous/",
    "crates/etcd-api/",
    "src/member/",
    "src/migration/",
    "src/startup/",
    "src/telemetry/",
];
/// The modules that may use protobuf. The rows in snapshot files are protobuf messages.
const PROTOBUF_MODULES: [&str; 5] =
    ["src/api/", "src/migration/", "crates/backup/", "crates/etcd-api/", "crates/kv/src/status.rs"];
/// Individual files that wrap the operating system or a library, each with the otherwise banned
/// words that it may use.
const EXCEPTIONS: &[(&str, &[&str])] = &[
    // Its test needs collections whose order is random.
    ("crates/engine/src/codec/digest.rs", &["HashMap", "HashSet"]),
    // This file starts the Tokio runtime and the thread for a node that an application embeds.
    ("crates/engine/src/node/lifecycle.rs", &["std::thread", "tokio::runtime"]),
    ("crates/storage/src/io/os_disk/mod.rs", &["std::fs"]),
    ("crates/storage/src/io/os_disk/platform/direct.rs", &["std::fs"]),
    ("crates/storage/src/io/os_disk/platform/linux.rs", &["std::fs"]),
    // Test builds read the variable that selects the portable calls.
    ("crates/storage/src/io/os_disk/platform/mod.rs", &["std::fs", "std::env"]),
    ("crates/storage/src/io/os_disk/platform/portable.rs", &["std::fs"]),
    ("crates/storage/src/io/os_disk/platform/reflink.rs", &["std::fs"]),
    ("crates/storage/src/types/map.rs", &["hashbrown", "HashMap", "HashSet"]),
    (
        "src/api/connection/server.rs",
        &[
            "tokio::net",
            "tokio::task",
            "tokio::time",
            "tokio::spawn",
            "tokio::runtime",
            "std::net",
            "std::thread",
        ],
    ),
    ("src/api/connection/scheduler.rs", &["tokio::task", "Instant"]),
    // hyper's timers are expressed in this type.
    ("src/api/hyper_runtime.rs", &["Instant"]),
    // This file reads process statistics from /proc, which a simulated disk cannot provide.
    ("src/api/monitoring/metrics.rs", &["std::fs"]),
];

/// Returns each use of a banned word in the libraries' non-test code outside `exempt_modules`.
fn violations(bans: &[Ban], exempt_modules: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources(&LIBRARIES) {
        let path = source.path.as_str();
        let is_exempt = IO_MODULES.iter().chain(exempt_modules).any(|it| path.starts_with(*it));
        if is_exempt || source.is_test() {
            continue;
        }
        let exception = EXCEPTIONS.iter().find(|it| it.0 == path);
        let allowed = exception.map(|it| it.1).unwrap_or_default();
        for (line, code) in source.non_test_lines() {
            for Ban { words, reason } in bans {
                for &word in *words {
                    if has_word(code, word) && !allowed.contains(&word) {
                        found.push(format!("{path}:{line}: `{word}`: {reason}"));
                    }
                }
            }
        }
    }
    found
}

#[test]
fn synchronous_modules_use_no_async_code() {
    assert_none(&violations(&[ASYNC], &ASYNC_MODULES), "Only ASYNC_MODULES may use async code:");
}

#[test]
fn the_operating_system_is_reached_only_through_io() {
    assert_none(
        &violations(&NONDETERMINISM, &[]),
        "A seed must determine the whole run, so only IO_MODULES and EXCEPTIONS may use clocks, \
         randomness, files, sockets and threads directly:",
    );
}

#[test]
fn protobuf_stays_out_of_the_state_machine_and_the_member() {
    assert_none(&violations(&[PROTOBUF], &PROTOBUF_MODULES), "Only PROTOBUF_MODULES may use it:");
}

/// Returns whether `text` names a command-line flag, one of the server's tools, or a keyspace.
fn names_the_server(text: &str) -> bool {
    let words = "keyspace keyspaces ctl utl quoratectl quorateutl etcdctl etcdutl";
    text.split("--").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()))
        || words.split(' ').any(|word| has_word(&text.to_lowercase(), word))
}

#[test]
fn the_libraries_name_no_flag_tool_or_keyspace_of_the_server() {
    assert!(["set --wal-dir", "run `quorate ctl`", "Keyspace 7"].into_iter().all(names_the_server));
    let crates = ["crates/raft/src", "crates/storage/src", "crates/tls/src", "crates/engine/src"];
    let mut found = Vec::new();
    for source in sources(&crates).iter().filter(|it| !it.is_test()) {
        for ((line, _), text) in source.non_test_lines().zip(source.strings.lines()) {
            if names_the_server(text) {
                found.push(format!("{}:{line}: {}", source.path, text.trim()));
            }
        }
    }
    assert_none(&found, "Other applications show these messages too; add such advice in src/:");
}

/// Checks that every public function of the server and the program is used. The compiler's dead-code lint
/// does not check the public functions of a library. The engine's libraries are exempt, because
/// their functions are also meant for other projects.
#[test]
fn every_public_function_of_the_server_is_used() {
    let mut all = sources(&LIBRARIES);
    all.extend(sources(&["cli/src"]));
    let is_for_tests =
        |path: &str| ["mem_disk", "harness", "arbitrary"].iter().any(|it| path.contains(it));
    all.retain(|source| !source.is_test() && !is_for_tests(&source.path));
    let is_gap = |c: char| !c.is_alphanumeric() && c != '_';
    let mut uses = BTreeMap::<&str, usize>::new();
    for word in all.iter().flat_map(Source::non_test_lines).flat_map(|(_, code)| code.split(is_gap))
    {
        *uses.entry(word).or_default() += 1;
    }
    let mut unused = Vec::new();
    let is_checked = |path: &str| !LIBRARIES[..3].iter().any(|engine| path.starts_with(engine));
    for source in all.iter().filter(|source| is_checked(&source.path)) {
        for ((_, before), (line, code)) in
            source.non_test_lines().zip(source.non_test_lines().skip(1))
        {
            let name =
                code.trim().strip_prefix("pub fn ").and_then(|rest| rest.split(is_gap).next());
            if let Some(name) = name.filter(|name| uses[name] == 1 && !before.contains("#[cfg(")) {
                unused.push(format!("{}:{line}: {name}", source.path));
            }
        }
    }
    assert_none(&unused, "Remove these unused functions, or put them behind the `inside` feature:");
}

/// Every service holds a `KeyspaceAccess`. This keeps a helper from taking the `NodeHandle` out of it.
#[test]
fn services_decide_about_a_source_in_one_place() {
    let bypasses = [".view()", ".hosted_view()", "forward::", "has_source", ".keep_alive("];
    let writes = [".propose(", ".propose_as(", ".propose_and_forget(", ".renew("];
    let mut found = Vec::new();
    for source in sources(&["src/api/services"]) {
        if source.path.ends_with("/access.rs") {
            continue;
        }
        let has_handle = source.non_test_lines().any(|(_, code)| code.contains("&NodeHandle"));
        for (line, code) in source.non_test_lines() {
            let is_write = writes.iter().any(|word| code.contains(word));
            if is_write && has_handle || bypasses.iter().any(|word| has_word(code, word)) {
                found.push(format!("{}:{line}", source.path));
            }
        }
    }
    assert_none(&found, "Use KeyspaceAccess, or the result is stale during a migration:");
}

#[test]
fn words_are_matched_whole_and_only_in_code() {
    let (code, strings) = blank_out(
        "// tokio::spawn\nlet a = \"std::fs\"; let b = 'x'; fn f<'a>() {}\nlet c = r\"Instant\";\n",
    );
    for word in ["tokio", "std::fs", "Instant"] {
        assert!(!has_word(&code, word), "{word} in {code}");
    }
    assert_eq!(code.lines().count(), 3);
    assert_eq!(strings, "\n\"std::fs\"\nr\"Instant\"\n");
    assert!(has_word("use std::time::Duration;", "std::time"));
    assert!(has_word("x.await?", ".await"));
    assert!(has_word("let m: HashMap<u8, u8>;", "HashMap"));
    assert!(!has_word("let my_async = brand::new();", "async"));
    assert!(!has_word("brand::new()", "rand::"));
}

/// The simulator's runtime, madsim, overrides system calls such as `clock_gettime`. The server
/// binary must not contain these overrides, even when built with the `sim` feature. As long as the
/// library never refers to madsim, the linker includes madsim only in the `sim` target.
#[requires(nm)]
#[test]
fn the_server_overrides_no_system_call() {
    let nm = std::process::Command::new("nm")
        .args(["-D", "--defined-only", env!("CARGO_BIN_EXE_quorate")])
        .output();
    let output = nm.expect("nm starts (Debian package binutils)");
    let symbols = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    for name in ["clock_gettime", "getrandom", "gettimeofday", "pthread_attr_init"] {
        let defined = symbols.lines().any(|line| line.ends_with(&format!(" T {name}")));
        assert!(!defined, "the server defines {name}: madsim is linked into it");
    }
}
