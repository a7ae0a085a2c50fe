//! Selects the earlier events that touched what a violation is about.
//!
//! The subjects are read from the violation's text, so a checker only has to name them: `group 1`,
//! `member 2`, `index 7`, `revision 9`, `lease 1f`, `key b"a"`, or a request in backticks.

use super::text::{Columns, group_named};

/// Maximum number of subjects of one kind.
const SUBJECTS_MAX: usize = 2;
/// Maximum number of lines for each `Aspect` of a subject.
const LINES_MAX: usize = 4;
/// How much an excerpt shows before its subject.
const CONTEXT_BYTES: usize = 16;

#[derive(Clone, Copy, PartialEq)]
enum Subject<'a> {
    Key(&'a str),
    Lease(u64),
    Entry(u64),
    Revision(u64),
    Member(u64),
}

/// How an event concerns a subject. Each has its own share of the lines, so that frequent events do
/// not displace a rare and much older one.
#[derive(Clone, Copy, PartialEq)]
enum Aspect {
    /// A commit, or a change of role.
    Change,
    /// A fault, a restart, or the loss of an entry.
    Disruption,
    /// Any other mention.
    Mention,
}

/// Words that mark a member's event as an `Aspect::Disruption`.
const DISRUPTIONS: &[&str] = &[
    "boots",
    "crash",
    "stops",
    "loses",
    "killed",
    "exits",
    "starts process",
    "wipe",
    "damage",
    "Damage",
    "truncated",
    "installed",
    "applied snapshot",
    "ERROR",
];
const ROLES: &[&str] = &["follower, leader", "elected in", "stepped down", "became leader"];

/// Returns a heading and some of `lines` for each subject of `detail` that they mention.
pub fn related(lines: &[String], detail: &str) -> Vec<(String, Vec<String>)> {
    let group = group_named(detail);
    let events: Vec<(&str, Columns<'_>)> = lines
        .iter()
        .filter_map(|line| Some((line.as_str(), Columns::of(line)?)))
        .filter(|(_, it)| it.is_about(group) && !it.what.starts_with("violated ["))
        .collect();
    let mut sections = Vec::new();
    for subject in subjects(detail) {
        let (mut chosen, mut counts) = (Vec::new(), [0; 3]);
        // A revision is explained by how it came about, and all else by what last happened to it.
        let is_oldest_first = matches!(subject, Subject::Revision(_));
        for step in 0..events.len() {
            let at = if is_oldest_first { step } else { events.len() - 1 - step };
            let Some(aspect) = subject.aspect(&events[at].1, group) else { continue };
            counts[aspect as usize] += 1;
            if counts[aspect as usize] <= if is_oldest_first { 1 } else { LINES_MAX } {
                chosen.push(at);
            }
        }
        chosen.sort_unstable();
        if !chosen.is_empty() {
            let total: usize = counts.iter().sum();
            let heading = format!("{} ({} of {total} events)", subject.name(), chosen.len());
            let shown = chosen.iter().map(|at| {
                let (line, Columns { what, .. }) = events[*at];
                line[..line.len() - what.len()].to_owned() + &subject.excerpt(what, group)
            });
            sections.push((heading, shown.collect()));
        }
    }
    sections
}

fn subjects(detail: &str) -> Vec<Subject<'_>> {
    // The first line states the violation. The others hold differences, whose keys matter more than
    // those of the request, and whose numbers are mostly incidental.
    let (statement, evidence) = detail.split_once('\n').unwrap_or((detail, ""));
    let mut all = Vec::new();
    for text in [evidence, statement] {
        let keys = following(text, &["[b\"", "key b\"", "key: b\""]).into_iter();
        let keys = keys.filter_map(|it| it.split('"').next()).filter(|it| !it.contains('\\'));
        all.extend(keys.filter(|it| !it.is_empty()).map(Subject::Key));
    }
    let targets =
        following(statement.split('`').nth(1).unwrap_or_default(), &["put ", "get ", "del "])
            .into_iter();
    all.extend(targets.map(first_key).filter(|it| !it.is_empty()).map(Subject::Key));
    all.extend(numbers(statement, &["lease "], 16).into_iter().map(Subject::Lease));
    all.extend(numbers(evidence, &["[LeaseId("], 10).into_iter().map(Subject::Lease));
    let entries = numbers(statement, &["index ", "entry ", "LogIndex("], 10);
    all.extend(entries.into_iter().map(Subject::Entry));
    all.extend(
        numbers(statement, &["revision ", "revisions "], 10).into_iter().map(Subject::Revision),
    );
    let members = numbers(statement, &["member ", "Member ", "members ", "machine "], 10);
    all.extend(members.into_iter().map(Subject::Member));
    let mut kept: Vec<Subject<'_>> = Vec::new();
    for subject in all {
        let kind = std::mem::discriminant(&subject);
        let alike = kept.iter().filter(|it| std::mem::discriminant(*it) == kind).count();
        if alike < SUBJECTS_MAX && !kept.contains(&subject) {
            kept.push(subject);
        }
    }
    kept
}

impl Subject<'_> {
    fn name(self) -> String {
        match self {
            Subject::Key(key) => format!("key {key}"),
            Subject::Lease(id) => format!("lease {id:x}"),
            Subject::Entry(index) => format!("entry {index}"),
            Subject::Revision(revision) => format!("revision {revision}"),
            Subject::Member(m) => format!("member {m}"),
        }
    }

    /// Leaves out the start of a long description, so that the subject is not cut off at its end.
    fn excerpt(self, what: &str, group: Option<u64>) -> String {
        let at = match self {
            Subject::Key(key) => what.find(key),
            Subject::Lease(id) => what.find(&format!("lease {id:x}")),
            Subject::Entry(index) => find_entry(what, group, index),
            Subject::Revision(_) | Subject::Member(_) => None,
        };
        let from = what.floor_char_boundary(at.unwrap_or(0).saturating_sub(CONTEXT_BYTES));
        match what.split_once(": ") {
            Some((head, _)) if head.len() + 3 * CONTEXT_BYTES < from => {
                format!("{head}: …{}", &what[from..])
            }
            _ => what.to_owned(),
        }
    }

    fn aspect(self, event: &Columns<'_>, group: Option<u64>) -> Option<Aspect> {
        let what = event.what;
        let has = |words: &[&str]| words.iter().any(|it| what.contains(it));
        let (is_commit, is_call) = (what.starts_with("first to apply"), what.starts_with("call "));
        // Messages and workers repeat each command many times.
        let is_request = is_commit || is_call;
        let usual = if is_commit { Aspect::Change } else { Aspect::Mention };
        match self {
            Subject::Key(key) if is_request => {
                if is_commit {
                    let targets = following(what, &["put ", "del "]);
                    return targets.iter().any(|it| covers(it, key)).then_some(usual);
                }
                what.split(KEY_ENDS).any(|it| first_key(it) == key).then_some(usual)
            }
            Subject::Lease(id) if is_request => {
                let lists = following(what, &["lease "]);
                let mut ids =
                    lists.iter().flat_map(|it| it.split(' ').map_while(|it| number(it, 16)));
                let is_attachment = has(&["put "]);
                ids.any(|it| it == id).then_some(if is_attachment {
                    Aspect::Mention
                } else {
                    usual
                })
            }
            Subject::Revision(revision) if is_request => {
                numbers(what, &["(rev "], 10).contains(&revision).then_some(usual)
            }
            Subject::Entry(index) if is_commit || what.starts_with("log: g") => {
                find_entry(what, group, index).and(Some(usual))
            }
            Subject::Entry(index) if what.starts_with("truncated ") => {
                let ends = numbers(what, &["truncated ", "..="], 10);
                (*ends.first()?..=*ends.last()?).contains(&index).then_some(Aspect::Disruption)
            }
            Subject::Entry(index) if has(DISRUPTIONS) || has(&["Discard", "Replace"]) => {
                let named =
                    numbers(what, &["entry ", "index ", "index=", "LogIndex(", "snapshot "], 10);
                named.contains(&index).then_some(Aspect::Disruption)
            }
            Subject::Member(m) if what.starts_with("nemesis") || what.starts_with("fault ") => {
                numbers(what, &["member: ", " on "], 10).contains(&m).then_some(Aspect::Mention)
            }
            Subject::Member(m) if !is_commit && event.who.parse() == Ok(m) => {
                let disruption = has(DISRUPTIONS).then_some(Aspect::Disruption);
                disruption.or_else(|| has(ROLES).then_some(Aspect::Change))
            }
            _ => None,
        }
    }
}

/// The characters that surround a key in the description of a request or a response.
const KEY_ENDS: [char; 7] = ['`', ' ', ',', '=', '[', '(', ')'];

fn first_key(text: &str) -> &str {
    text.split(KEY_ENDS).next().unwrap_or_default().trim_end_matches('}')
}

/// Returns whether `text` begins with `key`, or with a range that contains it, such as `[a..b)`.
fn covers(text: &str, key: &str) -> bool {
    let Some(range) = text.strip_prefix('[') else {
        return first_key(text) == key;
    };
    let range = range.split([')', ']']).next().unwrap_or_default();
    range.split_once("..").is_none_or(|(from, to)| from <= key && (to.is_empty() || key < to))
}

/// Returns where a list of entries, such as `g1 5@2 put a; 6@2 put b; … to 9`, includes `index`.
fn find_entry(text: &str, group: Option<u64>, index: u64) -> Option<usize> {
    let (mut at, mut last, mut is_in_group) = (0, u64::MAX, true);
    for item in text.split("; ") {
        let named = item.trim_start_matches("log: ").strip_prefix('g');
        if let Some(named) = named.and_then(|it| number(it, 10)) {
            is_in_group = group.is_none_or(|it| it == named);
        }
        let includes = match item.strip_prefix("… to ") {
            Some(end) => number(end, 10).is_some_and(|end| (last..=end).contains(&index)),
            None => {
                let listed = item.split(' ').find_map(|it| it.split_once('@')?.0.parse().ok());
                last = listed.unwrap_or(u64::MAX);
                last == index
            }
        };
        if includes && is_in_group {
            return Some(at);
        }
        at += item.len() + 2;
    }
    None
}

/// Returns the rest of `text` after each occurrence of one of `marks`, from left to right.
fn following<'a>(text: &'a str, marks: &[&str]) -> Vec<&'a str> {
    let found = marks.iter().flat_map(|mark| text.match_indices(mark));
    let mut starts: Vec<usize> = found.map(|(at, mark)| at + mark.len()).collect();
    starts.sort_unstable();
    starts.into_iter().map(|at| &text[at..]).collect()
}

fn numbers(text: &str, marks: &[&str], radix: u32) -> Vec<u64> {
    following(text, marks).into_iter().filter_map(|it| number(it, radix)).collect()
}

/// Parses the first word of `text`.
fn number(text: &str, radix: u32) -> Option<u64> {
    u64::from_str_radix(text.split(|it: char| !it.is_alphanumeric()).next()?, radix).ok()
}
