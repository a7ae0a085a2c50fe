//! Renders the event log as text, with one line per event:
//!
//! ```text
//!        time  who  role  group term  last/commit/applied  what
//!    3.104233  1    L     g1    t5          57/56/55       elected in term 5, log ends at 57
//!    3.104260  1>2        g1    t5                         append after 57@5, commit 56
//!    3.104800  c3         g1                               call 9 to 1: Deposit(5)
//! ```

use super::Describer;
use super::event_log::{CallRecord, Delivery, EventKind, EventLog, RaftStatus};
use crate::kit::difference::abbreviate;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::GroupId;
use quorate_raft::Role;
use std::collections::BTreeMap;

const WIDTH_MAX: usize = 2_000;

#[derive(Default)]
struct Line {
    at_us: u64,
    who: String,
    group: Option<GroupId>,
    term: String,
    what: String,
    /// Whether the line also appears in the short list of key events.
    is_key_event: bool,
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Follower => "F",
        Role::PreCandidate => "P",
        Role::Candidate => "C",
        Role::Leader => "L",
    }
}

/// Describes a role in words.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    }
}

/// Parses a line of text that was added with `Trace::note`. By convention it begins with a member's
/// number, which may be followed by a group: `2 group 1: ...`.
fn note(at_us: u64, text: &str) -> Line {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (who, rest) = text.split_at(digits);
    let rest = rest.trim_start_matches([' ', ':']);
    let named = rest.strip_prefix("group ").and_then(|it| it.split_once(": "));
    let named = named.and_then(|(number, rest)| Some((Some(GroupId(number.parse().ok()?)), rest)));
    let (group, rest) = named.unwrap_or((None, rest));
    let (who, what) = (who.to_owned(), rest.to_owned());
    Line { at_us, who, group, what, is_key_event: true, ..Line::default() }
}

/// Formats a note as a line of the event log, for a tier that records only text.
pub fn note_line(at_us: u64, text: &str) -> String {
    columns(&note(at_us, text), None, false)
}

fn frame(
    at_us: u64,
    until_us: u64,
    copy: &super::event_log::FrameCopy,
    fate: Delivery,
    describer: Describer,
    out: &mut Vec<Line>,
) {
    let lost = fate != Delivery::Arrived;
    // Show a delivered frame at the time when it arrived, and a lost frame at the time when it was
    // sent.
    let when_us = if lost { at_us } else { until_us };
    let end = match (lost, copy.fault) {
        (true, _) => format!("  x {}", fate.reason()),
        (false, Some(fault)) => {
            format!("  ({fault}, {:.1} ms old)", (until_us - at_us) as f64 / 1e3)
        }
        (false, None) => String::new(),
    };
    let who = format!("{}>{}", copy.from, copy.to);
    let mut push = |group, term: String, what: String| {
        let what = format!("{what}{end}");
        out.push(Line { at_us: when_us, who: who.clone(), group, term, what, is_key_event: false });
    };
    match &*copy.what {
        NodeMessage::Raft(messages) => {
            for m in messages {
                push(Some(m.group), format!("t{}", m.term), describer.body(&m.body));
            }
        }
        other => push(None, String::new(), describer.frame(other)),
    }
}

fn call(at_us: u64, call: &CallRecord, out: &mut Vec<Line>) {
    let (who, group) = (format!("c{}", call.c), Some(call.group));
    let mut push = |at_us, what| {
        out.push(Line { at_us, who: who.clone(), group, what, ..Line::default() });
    };
    let request = &call.request.text;
    push(at_us, format!("call {} to {}: {request}", call.id, call.m));
    if let Some((end_us, result)) = &call.end {
        push(*end_us, format!("call {}: {}", call.id, result.text));
    }
}

/// Returns all lines in time order, and separately the lines of the key events.
pub fn lines(event_log: &EventLog, describer: Describer) -> (Vec<String>, Vec<String>) {
    let mut all: Vec<Line> = Vec::new();
    let mut rows: Vec<(u64, usize, GroupId, &RaftStatus)> = Vec::new();
    for event in event_log.events() {
        let at_us = event.at_us;
        match &event.what {
            EventKind::Note(text) => all.push(note(at_us, text)),
            EventKind::Client { c, text } => {
                let (who, what) = (format!("c{c}"), text.clone());
                all.push(Line { at_us, who, what, ..Line::default() });
            }
            EventKind::Message { copy, until_us, fate } => {
                frame(at_us, *until_us, copy, *fate, describer, &mut all);
            }
            EventKind::Work { m, work, text, .. } => {
                let (who, what) = (m.to_string(), format!("{work}: {text}"));
                all.push(Line { at_us, who, what, ..Line::default() });
            }
            EventKind::Call(record) => call(at_us, record, &mut all),
            EventKind::Commit { m, group, at, text, .. } => {
                let what = format!("first to apply {}@{}: {text}", at.0, at.1);
                let (who, group) = (m.to_string(), Some(*group));
                all.push(Line { at_us, who, group, what, is_key_event: true, ..Line::default() });
            }
            EventKind::State { m, group, row, is_key_event } => {
                rows.push((at_us, *m, *group, row));
                if *is_key_event {
                    let leader = match row.leader.is_none() {
                        true => "no leader".to_owned(),
                        false => format!("leader {:?}", row.leader),
                    };
                    let what = match row.role {
                        Role::Leader => "leader".to_owned(),
                        role => format!("{}, {leader}", role_name(role)),
                    };
                    let (who, group) = (m.to_string(), Some(*group));
                    all.push(Line {
                        at_us,
                        who,
                        group,
                        what,
                        is_key_event: true,
                        ..Line::default()
                    });
                }
            }
        }
    }
    all.sort_by_key(|line| line.at_us);
    let mut now: BTreeMap<(usize, GroupId), (u64, &RaftStatus)> = BTreeMap::new();
    let mut rows = rows.into_iter().peekable();
    let mut out = Vec::new();
    let mut key_lines = Vec::new();
    for line in &all {
        while let Some((at_us, m, group, row)) = rows.next_if(|r| r.0 <= line.at_us) {
            now.insert((m, group), (at_us, row));
        }
        let member = line.who.parse().ok();
        let row = member.zip(line.group).and_then(|at| now.get(&at).copied());
        // Of old statuses only the transitions are kept, so the indexes between them are unknown.
        let is_current = row.is_some_and(|it| it.0 >= line.at_us.min(event_log.complete_from_us()));
        let text = columns(line, row.map(|it| it.1), is_current);
        if line.is_key_event {
            key_lines.push(text.clone());
        }
        out.push(text);
    }

    (out, key_lines)
}

fn columns(line: &Line, row: Option<&RaftStatus>, shows_indexes: bool) -> String {
    let (role, term, indexes) = match row {
        Some(row) => {
            let indexes = format!("{}/{}/{}", row.last, row.commit, row.applied);
            (
                role(row.role),
                format!("t{}", row.term),
                if shows_indexes { indexes } else { String::new() },
            )
        }
        None => ("", line.term.clone(), String::new()),
    };
    let group = line.group.map_or(String::new(), |g| format!("g{g}"));
    let what: String = abbreviate(&line.what).chars().take(WIDTH_MAX).collect();
    format!(
        "{:>11.6}  {:<4} {role:<2} {group:<3} {term:<5} {indexes:>14}  {}",
        line.at_us as f64 / 1e6,
        line.who,
        what.replace('\n', " ")
    )
    .trim_end()
    .to_owned()
}

/// The parts of a finished line.
pub(super) struct Columns<'a> {
    pub who: &'a str,
    group: Option<u64>,
    pub what: &'a str,
}

impl Columns<'_> {
    /// The inverse of `columns`.
    pub fn of(line: &str) -> Option<Columns<'_>> {
        let mut rest = line.trim_start().split_once("  ")?.1;
        // A value that is too wide for its column shifts the later ones.
        let mut cell = |width: usize| {
            let (cell, after) = rest.split_at(width + rest.get(width..)?.find(' ')?);
            rest = &after[1..];
            Some(cell.trim())
        };
        let (who, _, group, _, _) = (cell(4)?, cell(2)?, cell(3)?, cell(5)?, cell(14)?);
        let group = group.strip_prefix('g').and_then(|it| it.parse().ok());
        Some(Columns { who, group, what: rest.trim_start() })
    }

    /// Returns false if the line is only about other groups than `group`.
    pub fn is_about(&self, group: Option<u64>) -> bool {
        match (group, self.group) {
            (Some(wanted), Some(own)) => wanted == own,
            (Some(wanted), None) if self.what.starts_with("log: g") => {
                self.what.contains(&format!(" g{wanted} "))
            }
            _ => true,
        }
    }
}

/// Returns the first group that the description of a violation names.
pub(super) fn group_named(detail: &str) -> Option<u64> {
    detail.split_once("group ")?.1.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
}

/// The column headings.
pub const HEAD: &str = "       time  who  role  group term  last/commit/applied  what (F follower, P/C candidate, L leader)";

/// Returns the newest `lines_max` of `lines`. If `detail`, the description of a violation, names a
/// group, the lines of other groups are omitted.
pub fn tail<'a>(lines: &'a [String], detail: &str, lines_max: usize) -> Vec<&'a str> {
    let group = group_named(detail);
    let about = |line: &&str| Columns::of(line).is_none_or(|it| it.is_about(group));
    let mut newest: Vec<&str> =
        lines.iter().map(String::as_str).rev().filter(about).take(lines_max).collect();
    newest.reverse();
    newest
}
