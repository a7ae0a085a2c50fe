//! Enforces the architecture rules that the compiler cannot: which module may import which, and
//! which files may touch the operating system. A failure names the file, the line, the rule and its
//! reason.

use quorate_requires::requires;
use std::fmt::Write as _;
use std::path::PathBuf;

/// One source file, with its comments and string literals blanked out.
struct Source {
    /// The path relative to `src/`, with forward slashes.
    path: String,
    code: String,
}

impl Source {
    fn module(&self) -> &str {
        self.path.split('/').next().unwrap_or_default().trim_end_matches(".rs")
    }
    /// Returns whether the file contains a module's tests.
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }
    /// Returns the numbered lines of non-test code, that is, those before a trailing test module.
    fn program(&self) -> impl Iterator<Item = (usize, &str)> {
        let end = self.code.find("#[cfg(test)]\nmod tests {").unwrap_or(self.code.len());
        self.code[..end].lines().enumerate().map(|(at, line)| (at + 1, line))
    }
    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.code.lines().enumerate().map(|(at, line)| (at + 1, line))
    }
}

fn sources() -> Vec<Source> {
    sources_in("src")
}

fn sources_in(folder_name: &str) -> Vec<Source> {
    let root = crate::harness::repository().join(folder_name);
    let mut found = Vec::new();
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("src is readable").flatten() {
            let path: PathBuf = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = std::fs::read_to_string(&path).expect("a source file is text");
                let below = path.strip_prefix(&root).expect("below src");
                let path = below.to_string_lossy().replace('\\', "/");
                if path != "lib.rs" || folder_name != "src" {
                    found.push(Source { path, code: blank_out(&text) });
                }
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(found.len() > 20, "the sources were not found");
    found
}

/// Replaces comments and string and character literals with spaces, preserving line numbers.
fn blank_out(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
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
            // A character literal, not a lifetime.
            (i + 2..chars.len()).find(|&j| chars[j] == '\'').map_or(chars.len(), |j| j + 1)
        } else {
            out.push(c);
            i += 1;
            continue;
        };
        let end = end.min(chars.len());
        out.extend(chars[i..end].iter().map(|&c| if c == '\n' { '\n' } else { ' ' }));
        i = end;
    }
    out
}

/// Returns each top-level module with its layer, parsed from the comments (`// L2: ...`) and `mod`
/// lines of lib.rs.
fn layers() -> Vec<(String, u32)> {
    let path = crate::harness::repository().join("src/lib.rs");
    let text = std::fs::read_to_string(path).expect("lib.rs is readable");
    let mut modules = Vec::new();
    let mut layer = None;
    for line in text.lines().map(str::trim) {
        if let Some(number) = line.strip_prefix("// L").and_then(|rest| rest.split(':').next()) {
            let number = number.parse().expect("a layer's number");
            assert!(layer < Some(number), "lib.rs: layer {number} is out of order");
            layer = Some(number);
        } else if let Some(module) = line.strip_prefix("pub mod ").and_then(|l| l.strip_suffix(';'))
        {
            modules
                .push((module.to_string(), layer.expect("a layer comment before the first mod")));
        }
    }
    modules
}

/// Returns the modules that `code` refers to as `crate::a` or `crate::{a::..., b::...}`, with line
/// numbers.
fn referenced_modules(code: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let word = |text: &str| {
        text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
    };
    for (at, _) in code.match_indices("crate::") {
        // `$crate::` in a macro also refers to the library, but `other_crate::` does not.
        if code[..at].chars().next_back().is_some_and(|c| c.is_alphanumeric() || c == '_') {
            continue;
        }
        let line = code[..at].matches('\n').count() + 1;
        let rest = &code[at + "crate::".len()..];
        let Some(list) = rest.strip_prefix('{') else {
            found.push((line, word(rest)));
            continue;
        };
        let mut depth = 0;
        let mut item = String::new();
        for c in list.chars() {
            match c {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => found.push((line, word(std::mem::take(&mut item).trim()))),
                _ => {}
            }
            if depth == 0 && c != ',' {
                item.push(c);
            }
        }
        found.push((line, word(item.trim())));
    }
    found.retain(|(_, name)| !name.is_empty());
    found
}

fn report(broken: &[String], rule: &str) {
    let mut text = String::new();
    for line in broken {
        writeln!(text, "  {line}").expect("a String takes all");
    }
    assert!(broken.is_empty(), "{rule}\n{text}");
}

#[test]
fn a_room_names_only_rooms_below_it() {
    let layers = layers();
    let layer =
        |module: &str| layers.iter().find(|(name, _)| name == module).map(|(_, layer)| *layer);
    let mut broken = Vec::new();
    for source in sources() {
        let Some(own) = layer(source.module()) else {
            broken.push(format!("src/{}: lib.rs has no such module", source.path));
            continue;
        };
        for (line, name) in referenced_modules(&source.code) {
            let Some(other) = layer(&name) else { continue };
            if name != source.module() && other >= own {
                broken.push(format!(
                    "src/{}:{line}: {} (L{own}) names {name} (L{other})",
                    source.path,
                    source.module()
                ));
            }
        }
        // Also catch `super::` chains that leave the top-level module.
        let depth =
            source.path.matches('/').count() + usize::from(!source.path.ends_with("mod.rs"));
        for (line, code) in source.lines() {
            let Some(start) = code.find("super::super::") else { continue };
            let chain = code[start..].split("::").take_while(|part| *part == "super").count();
            let next = code[start..].split("::").nth(chain).unwrap_or_default();
            if chain >= depth && layer(next.trim_end_matches(';')).is_some() {
                broken.push(format!("src/{}:{line}: write crate::{next}", source.path));
            }
        }
    }
    report(
        &broken,
        "A module may import only modules of a lower layer (see src/lib.rs; wal, btree and \
         raft share a layer, as do codec and io). Move the type down, or pass the value in:",
    );
}

/// A word that some files must not contain, and why.
struct Ban {
    word: &'static str,
    why: &'static str,
}

const CLOCKS: &[Ban] = &[
    Ban { word: "Instant", why: "time is an input; ask the Clock of io" },
    Ban { word: "SystemTime", why: "time is an input; ask the Clock of io" },
];
const RANDOMNESS: &[Ban] = &[
    Ban { word: "rand::", why: "chance comes from a seed: types::prng" },
    Ban { word: "RandomState", why: "its order differs from run to run: types::map" },
    Ban { word: "HashMap", why: "its order differs from run to run: types::map or BTreeMap" },
    Ban { word: "HashSet", why: "its order differs from run to run: types::map or BTreeSet" },
    Ban { word: "hashbrown", why: "its default hasher is seeded from addresses: types::map" },
];
const OS_ACCESS: &[Ban] = &[
    Ban { word: "std::fs", why: "files are reached through the Disk of io" },
    Ban { word: "std::net", why: "sockets are reached through the Net of io" },
    Ban { word: "std::thread", why: "threads are started through the Tasks of io" },
    Ban { word: "std::process", why: "a process belongs to cli" },
    Ban { word: "std::env", why: "the environment belongs to cli" },
];
const ASYNC: &[Ban] = &[
    Ban { word: "tokio", why: "below the async shell everything is plain synchronous code" },
    Ban { word: "madsim::", why: "the library never names the simulator" },
    Ban { word: "async", why: "below the async shell everything is plain synchronous code" },
    Ban { word: ".await", why: "below the async shell everything is plain synchronous code" },
];
const TOKIO_EDGE: &[Ban] = &[
    Ban { word: "tokio::time", why: "time goes through io, so that the simulator owns it" },
    Ban { word: "tokio::net", why: "sockets go through io, so that the simulator owns them" },
    Ban { word: "tokio::fs", why: "files go through io, so that the simulator owns them" },
    Ban { word: "tokio::spawn", why: "tasks go through io, so that the simulator owns them" },
    Ban { word: "tokio::task", why: "tasks go through io, so that the simulator owns them" },
    Ban { word: "tokio::runtime", why: "tasks go through io, so that the simulator owns them" },
    Ban { word: "sync::watch", why: "it draws random numbers inside" },
    Ban { word: "select!", why: "its order is random: use io's biased_select!" },
];
const WIRE: &[Ban] = &[
    Ban { word: "tonic", why: "the client wire belongs to api" },
    Ban { word: "prost", why: "the client wire belongs to api" },
];

/// The files that wrap the operating system or a library, each with the banned words that it may
/// use.
const EDGES: &[(&str, &[&str])] = &[
    ("io/memory.rs", &["Instant"]),
    ("io/os_disk.rs", &["std::fs"]),
    ("io/parked.rs", &["Instant", "std::thread"]),
    (
        "io/tokio_backend.rs",
        &[
            "tokio",
            "async",
            ".await",
            "tokio::time",
            "tokio::net",
            "tokio::spawn",
            "tokio::task",
            "tokio::runtime",
            "Instant",
            "SystemTime",
            "std::thread",
            "std::net",
            "rand::",
            // Aborts the process if a thread that others depend on panics.
            "std::process",
            "select!",
        ],
    ),
    ("io/sockets.rs", &["tokio", "async", ".await", "tokio::net", "std::net", "std::fs"]),
    ("io/descriptors.rs", &[]),
    ("io/lines.rs", &["Instant"]),
    // `Clock`, `Net` and `Tasks` return futures, and `biased_select` awaits them.
    ("io/select.rs", &["async", ".await"]),
    ("io/net.rs", &["async", ".await"]),
    ("io/tasks.rs", &["tokio", "async", ".await"]),
    ("io/clock.rs", &["async", ".await"]),
    ("types/map.rs", &["hashbrown", "HashMap", "HashSet"]),
    (
        "api/server.rs",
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
    // Reads the process's counters from /proc, which a simulated disk cannot provide.
    ("api/metrics.rs", &["std::fs"]),
];

fn banned_in(module: &str) -> Vec<&'static [Ban]> {
    match module {
        "types" | "codec" | "io" | "wal" | "btree" | "bbolt" | "raft" | "auth" | "mvcc"
        | "multiraft" => {
            vec![CLOCKS, RANDOMNESS, OS_ACCESS, ASYNC, TOKIO_EDGE, WIRE]
        }
        // `backup` may use protobuf, because the rows of snapshot files are protobuf messages.
        "backup" => vec![CLOCKS, RANDOMNESS, OS_ACCESS, ASYNC, TOKIO_EDGE],
        "transport" | "node" | "startup" => vec![CLOCKS, RANDOMNESS, OS_ACCESS, TOKIO_EDGE, WIRE],
        "api" | "continuous" => vec![CLOCKS, RANDOMNESS, OS_ACCESS, TOKIO_EDGE],
        // All of `tls` is exempt.
        _ => vec![],
    }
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
        // `::` is a word boundary, so a path that ends in the word matches too.
        open && close
    })
}

#[test]
fn only_the_edges_touch_the_outside() {
    let mut broken = Vec::new();
    for source in sources().iter().filter(|source| !source.is_test()) {
        let allowed: &[&str] =
            EDGES.iter().find(|(path, _)| *path == source.path).map_or(&[], |(_, words)| words);
        for (line, code) in source.program() {
            for ban in banned_in(source.module()).into_iter().flatten() {
                if !allowed.contains(&ban.word) && has_word(code, ban.word) {
                    broken.push(format!("src/{}:{line}: `{}`: {}", source.path, ban.word, ban.why));
                }
            }
        }
    }
    report(
        &broken,
        "One seed must give one history, so only the edge files (EDGES in tests/it/layers.rs) may \
         name clocks, chance, files, sockets, threads and the runtime:",
    );
}

/// The compiler's dead-code lint treats every public function of a library as used, so this test
/// checks them.
#[test]
fn the_program_calls_every_function_that_the_library_shows() {
    let mut all = sources();
    all.extend(sources_in("cli/src"));
    let is_for_tests =
        |path: &str| ["mem_disk", "harness", "arbitrary"].iter().any(|it| path.contains(it));
    all.retain(|source| !source.is_test() && !is_for_tests(&source.path));
    let is_gap = |c: char| !c.is_alphanumeric() && c != '_';
    let mut uses = std::collections::BTreeMap::<&str, usize>::new();
    for word in all.iter().flat_map(Source::program).flat_map(|(_, code)| code.split(is_gap)) {
        *uses.entry(word).or_default() += 1;
    }
    // A released function stays public even if the program no longer calls it.
    let released = [
        include_str!("../compat/interfaces/8451ed1.rs"),
        include_str!("../compat/interfaces/9d62c21.rs"),
    ];
    for word in released.iter().flat_map(|code| code.split(is_gap)) {
        *uses.entry(word).or_default() += 1;
    }
    let mut broken = Vec::new();
    for source in &all {
        for ((_, before), (line, code)) in source.program().zip(source.program().skip(1)) {
            let name =
                code.trim().strip_prefix("pub fn ").and_then(|rest| rest.split(is_gap).next());
            if let Some(name) = name.filter(|name| uses[name] == 1 && !before.contains("#[cfg(")) {
                broken.push(format!("{}:{line}: {name}", source.path));
            }
        }
    }
    report(&broken, "Take it away, or give it to the feature `inside`:");
}

#[test]
fn the_rules_bite() {
    let code = blank_out(
        "// tokio::spawn\nlet a = \"std::fs\"; let b = 'x'; fn f<'a>() {}\nlet c = r\"Instant\";\n",
    );
    for word in ["tokio", "std::fs", "Instant"] {
        assert!(!has_word(&code, word), "{word} in {code}");
    }
    assert_eq!(code.lines().count(), 3);
    assert!(has_word("use std::time::Duration;", "std::time"));
    assert!(has_word("x.await?", ".await"));
    assert!(has_word("let m: HashMap<u8, u8>;", "HashMap"));
    assert!(!has_word("let my_async = brand::new();", "async"));
    assert!(!has_word("brand::new()", "rand::"));
    let named: Vec<String> =
        referenced_modules("use crate::{btree::Store, raft::{a, b}, wal};\ncrate::node::x")
            .into_iter()
            .map(|(_, name)| name)
            .collect();
    assert_eq!(named, ["btree", "raft", "wal", "node"]);
    let modules = layers();
    let layer = |name: &str| modules.iter().find(|(module, _)| module == name).map(|(_, l)| *l);
    assert_eq!((layer("types"), layer("raft"), layer("api")), (Some(0), Some(2), Some(9)));
    assert_eq!(layer("wal"), layer("btree"));
}

/// The simulator works by overriding system calls. The server must not contain these overrides,
/// even when built with the `sim` feature: the library never refers to madsim, so only the `sim`
/// target links it.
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
