//! Checks that `sim/promises.md` names only invariants and tests that exist, so that a rename or a
//! removal cannot leave a promise unchecked without notice. It must also keep up with the sections
//! of the pages, and with the statements that justify its exemptions.

use crate::checkers::invariants::is_listed;
use std::collections::BTreeSet;

/// The heading of the page's last table, which has reasons instead of checks.
const NOT_CHECKED: &str = "\n## Not checked\n";

const EXEMPTIONS: &str = "\n## Exemptions\n";

pub fn self_check() {
    let page = include_str!("../promises.md");
    let checked = page.split_once(NOT_CHECKED).map_or(page, |(checked, _)| checked);
    let (checked, exemptions) = checked.split_once(EXEMPTIONS).expect("a table of exemptions");
    let functions = function_names();
    let is_row = |line: &&str| line.starts_with("| ") && !line.starts_with("| promise |");
    let rows: Vec<&str> = checked.lines().filter(is_row).collect();
    assert!(!rows.is_empty(), "sim/promises.md has no rows");
    let mut problems = Vec::new();
    for row in rows {
        let ["", promise, invariants, tests, ""] = row.split('|').collect::<Vec<_>>()[..] else {
            panic!("a row of sim/promises.md does not have three cells: {row}");
        };
        if quoted(invariants).chain(quoted(tests)).next().is_none() {
            problems.push(format!("nothing checks {:?}", promise.trim()));
        }
        let unlisted = quoted(invariants).filter(|id| !is_listed(id));
        problems.extend(unlisted.map(|id| format!("there is no invariant {id}")));
        let missing = quoted(tests).filter(|name| !functions.contains(*name));
        problems.extend(missing.map(|name| format!("there is no test {name}")));
    }
    for part in checked.split("\n## ").filter(|it| it.contains("\nSections: ")) {
        let (listed, text) = (unwrapped(part), linked_page(part));
        let sections: Vec<&str> = text.lines().filter_map(|it| it.strip_prefix("## ")).collect();
        if !listed.contains(&format!("Sections: {}.", sections.join("; "))) {
            problems.push(format!(
                "review the promises of the page that now has the sections {sections:?}"
            ));
        }
    }
    for row in exemptions.lines().filter(|it| it.contains("](../")) {
        let statement = row.rsplit('|').nth(1).expect("a row has cells").trim();
        if !unwrapped(&linked_page(row)).contains(statement) {
            problems.push(format!("the documentation no longer says {statement:?}"));
        }
    }
    assert!(problems.is_empty(), "sim/promises.md: {}", problems.join("; "));
}

/// Returns the page to which the first link in `text` leads.
fn linked_page(text: &str) -> String {
    let (path, _) = text.split_once("](../").and_then(|it| it.1.split_once(')')).expect("a link");
    std::fs::read_to_string(crate::repository().join(path)).expect("the linked page exists")
}

fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the parts of `cell` that are between backticks.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns the names of the functions without type parameters in the repository's Rust files.
fn function_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut directories = vec![crate::repository().to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).expect("a readable directory").flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                // Cargo tags its target directories, whatever their names. They may hold old
                // copies of the sources.
                let is_target = name == "target" || path.join("CACHEDIR.TAG").exists();
                if !is_target && !name.starts_with('.') {
                    directories.push(path);
                }
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(path).expect("a source file is text");
                let found = text.split("fn ").skip(1).filter_map(|rest| rest.split_once('('));
                names.extend(found.map(|(name, _)| name.to_string()));
            }
        }
    }
    names
}
