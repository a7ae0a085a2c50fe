//! Forbids import cycles among the files and folders of each directory.
//!
//! A name counts for the file that defines it, whatever re-exports it, and a folder imports all that its
//! files do. A module and its own children may name each other, as when several files implement one type.
//! Modules and items are written like file paths without an extension.

use super::{assert_none, sources};
use std::collections::{BTreeMap, BTreeSet};

/// The imports that close the cycles which ARCHITECTURE.md names, as (directory, from, to).
const KNOWN: &[(&str, &str, &str)] = &[
    ("crates/engine/src", "machine", "extension"),
    ("crates/engine/src", "extension", "apply"),
    ("crates/engine/src", "extension", "core"),
    ("crates/engine/src", "extension", "effects"),
    ("crates/engine/src/managed", "machine", "services"),
    ("crates/engine/src/runtime", "frontend", "shared"),
    ("crates/dst/src/world", "application", "slot"),
];

type Graph = BTreeMap<String, BTreeSet<String>>;

fn parent(path: &str) -> &str {
    path.rsplit_once('/').unwrap_or_default().0
}

struct Crate {
    root: String,
    /// Each module's code, without its tests.
    modules: BTreeMap<String, String>,
}

impl Crate {
    /// Returns the items of this crate that `code` in `module` names.
    fn named(&self, module: &str, code: &str) -> Vec<String> {
        let mut spaced = String::new();
        for c in code.replace("pub(in crate", "pub(in").chars() {
            if c.is_alphanumeric() || c == '_' {
                spaced.push(c)
            } else {
                spaced.extend([' ', c, ' '])
            }
        }
        let spaced = spaced.replace(":  :", "::");
        let mut tokens = spaced.split_whitespace().peekable();
        let (mut found, mut braces) = (Vec::new(), Vec::<String>::new());
        let (mut path, mut continues) = (String::new(), false);
        while let Some(token) = tokens.next() {
            let is_last = tokens.peek() != Some(&"::");
            match (token, std::mem::take(&mut continues)) {
                ("::", _) => continues = true,
                ("{", true) => {
                    braces.push(path.clone());
                    continues = true;
                }
                (",", _) if !braces.is_empty() => {
                    path = braces[braces.len() - 1].clone();
                    continues = true;
                }
                ("}", _) => drop(braces.pop()),
                ("crate", _) => path = self.root.clone(),
                ("super", is_chained) => {
                    path = parent(if is_chained { &path } else { module }).into()
                }
                (name, true) if !path.is_empty() => {
                    path = format!("{path}/{name}");
                    found.extend(is_last.then(|| path.clone()));
                }
                (name, false)
                    if !is_last && self.modules.contains_key(&format!("{module}/{name}")) =>
                {
                    path = format!("{module}/{name}")
                }
                _ => path.clear(),
            }
        }
        found
    }

    /// Returns the item that each name from a `use` stands for.
    fn aliases(&self) -> BTreeMap<String, String> {
        let mut aliases = BTreeMap::new();
        for (module, code) in &self.modules {
            for (_, tree) in code.split(';').filter_map(|statement| statement.split_once("use ")) {
                for item in self.named(module, tree) {
                    aliases.insert(format!("{module}{}", &item[parent(&item).len()..]), item);
                }
            }
        }
        aliases.retain(|name, item| {
            name != item && !name.ends_with(['*']) && !name.ends_with("/self")
        });
        aliases
    }

    /// Returns the imports between the entries of each directory.
    fn imports(&self) -> Graph {
        let (aliases, mut graph) = (self.aliases(), Graph::new());
        for (module, code) in &self.modules {
            for item in self.named(module, code) {
                let mut owner = item.as_str();
                while !owner.is_empty() && !self.modules.contains_key(owner) {
                    owner = aliases.get(owner).map_or(parent(owner), String::as_str);
                }
                let [from, to] =
                    [module.as_str(), owner].map(|path| Vec::from_iter(path.split('/')));
                if let Some(depth) = from.iter().zip(&to).position(|(a, b)| a != b) {
                    graph
                        .entry(from[..=depth].join("/"))
                        .or_default()
                        .insert(to[..=depth].join("/"));
                }
            }
        }
        graph
    }
}

fn in_cycles(graph: &Graph) -> Vec<String> {
    let mut cyclic = Vec::new();
    for (module, imported) in graph {
        let (mut reached, mut pending) = (BTreeSet::new(), Vec::from_iter(imported));
        while let Some(next) = pending.pop() {
            if reached.insert(next) {
                pending.extend(graph.get(next).into_iter().flatten());
            }
        }
        cyclic.extend(reached.take(module).cloned());
    }
    cyclic
}

#[test]
fn imports_form_no_cycle() {
    let mut crates = BTreeMap::<String, BTreeMap<_, _>>::new();
    for source in sources(&["crates", "src", "cli/src", "sim"]) {
        let roots = ["src/", "sim/model/", "sim/mutants/", "sim/"];
        let end = roots.iter().find_map(|root| Some(source.path.find(root)? + root.len() - 1));
        if let Some(end) = end
            && !source.is_test()
        {
            let module = [".rs", "/mod", "/lib", "/main"]
                .iter()
                .fold(&*source.path, |path, end| path.trim_end_matches(end));
            let code: &mut String = crates
                .entry(source.path[..end].into())
                .or_default()
                .entry(module.to_string())
                .or_default();
            code.extend(source.non_test_lines().flat_map(|(_, line)| [line, " "]));
        }
    }
    let mut graph: Graph =
        crates.into_iter().flat_map(|(root, modules)| Crate { root, modules }.imports()).collect();
    for (directory, from, to) in KNOWN {
        let imported = graph.entry(format!("{directory}/{from}")).or_default();
        assert!(imported.remove(&format!("{directory}/{to}")), "{from} no longer imports {to}");
    }
    assert_none(
        &in_cycles(&graph),
        "These modules import each other. Move what they share below them:",
    );
}

#[test]
fn cycles_are_found_through_re_exports_and_folders() {
    let cyclic = |files: &[(&str, &str)]| {
        let modules = files.iter().map(|(path, code)| (format!("src{path}"), code.to_string()));
        in_cycles(&Crate { root: "src".into(), modules: modules.collect() }.imports())
    };
    let re_exported = [("", "pub use b::B;"), ("/a", "use super::{B};"), ("/b", "crate::a::f()")];
    assert_eq!(cyclic(&re_exported), ["src/a", "src/b"]);
    let folders =
        [("/a/x", "use crate::b::y;"), ("/a/y", ""), ("/b/y", ""), ("/b/x", "use crate::a::y;")];
    assert_eq!(cyclic(&folders), ["src/a", "src/b"]);
    assert!(cyclic(&folders[..3]).is_empty());
}
