//! Shows where two values differ, for a failure report. It compares their `Debug` texts, so it
//! works for any type. A text without the usual structure is compared as a whole.

use super::debug_parser::{compound, named};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// Maximum number of characters of a value in a failure report.
const SHOWN_CHARS_MAX: usize = 400;
const SHOWN_DIFFERENCES_MAX: usize = 5;
/// Length from which a run of one character is abbreviated.
const RUN_MIN: usize = 12;
const ABSENT: &str = "(absent)";

/// A part of two values that differs.
struct Difference {
    /// The fields, keys and positions that lead to the part, such as `.balances` and `[2]`.
    path: Vec<String>,
    sides: [String; 2],
}

/// Formats a value, and truncates it if it is long.
pub fn brief(value: &dyn Debug) -> String {
    excerpt(&abbreviate(&format!("{value:?}")), 0)
}

/// Lists the parts in which two labeled values differ, on two lines each.
pub fn contrast(first: (&str, &dyn Debug), second: (&str, &dyn Debug)) -> String {
    let all = differences(first.1, second.1);
    if all.is_empty() {
        return format!("\n    {} and {} both print as {}", first.0, second.0, brief(first.1));
    }
    let (mut out, width) = (String::new(), first.0.len().max(second.0.len()) + 1);
    for Difference { path, sides: [a, b] } in all.iter().take(SHOWN_DIFFERENCES_MAX) {
        let common = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
        let from = common.saturating_sub(SHOWN_CHARS_MAX / 2);
        let part = if path.is_empty() { String::new() } else { path_text(path) + ": " };
        for (label, text) in [(first.0, a), (second.0, b)] {
            out += &format!("\n    {:width$} {part}{}", format!("{label}:"), excerpt(text, from));
        }
    }
    if all.len() > SHOWN_DIFFERENCES_MAX {
        out += &format!("\n    and {} more", all.len() - SHOWN_DIFFERENCES_MAX);
    }
    out
}

/// Returns the path to each part in which the values differ.
pub(crate) fn differing_paths(a: &dyn Debug, b: &dyn Debug) -> Vec<Vec<String>> {
    differences(a, b).into_iter().map(|it| it.path).collect()
}

pub(crate) fn path_text(path: &[String]) -> String {
    path.concat().trim_start_matches('.').to_owned()
}

/// Writes a long run of one letter or of dots as `k{60}`. Workloads pad keys and values that way.
pub fn abbreviate(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let (run, after) = rest.split_at(rest.find(|it| it != first).unwrap_or(rest.len()));
        if run.len() >= RUN_MIN && (first.is_ascii_alphabetic() || first == '.') {
            out += &format!("{first}{{{}}}", run.len());
        } else {
            out += run;
        }
        rest = after;
    }
    out
}

fn excerpt(text: &str, from: usize) -> String {
    let mut chars = text.chars().skip(from);
    let shown: String = chars.by_ref().take(SHOWN_CHARS_MAX).collect();
    let dots = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{shown}{}", dots(from > 0), dots(chars.next().is_some()))
}

fn differences(a: &dyn Debug, b: &dyn Debug) -> Vec<Difference> {
    let mut out = Vec::new();
    compare(&[], &format!("{a:?}"), &format!("{b:?}"), &mut out);
    out
}

fn compare(path: &[String], a: &str, b: &str, out: &mut Vec<Difference>) {
    if a == b {
        return;
    }
    let whole = || Difference { path: path.to_vec(), sides: [abbreviate(a), abbreviate(b)] };
    let alike = compound(a)
        .filter(|_| a != ABSENT)
        .zip(compound(b).filter(|_| b != ABSENT))
        .filter(|(a, b)| a.0 == b.0);
    let Some(((opening, left), (_, right))) = alike else { return out.push(whole()) };
    if let (true, [a], [b]) = (opening.ends_with('('), &left[..], &right[..]) {
        // Look through `Some` and `Ok`, but keep `Term(3)` together.
        return match compound(a) {
            Some(_) => compare(path, a, b, out),
            None => out.push(whole()),
        };
    }
    let found_before = out.len();
    for (step, a, b) in
        by_name(opening, &left, &right).unwrap_or_else(|| by_position(opening, &left, &right))
    {
        compare(&[path, &[step]].concat(), a, b, out);
    }
    // The same items in another order. That matters in a list, but not in a hash map.
    if out.len() == found_before && opening == "[" {
        let at = left.iter().zip(&right).position(|(a, b)| a != b);
        out.extend(at.map(|at| Difference {
            path: [path, &[format!("[{at}]")]].concat(),
            sides: [abbreviate(left[at]), abbreviate(right[at])],
        }));
    }
}

/// Corresponding items of two values, each with the step of a path that leads to them.
type Pairs<'a> = Vec<(String, &'a str, &'a str)>;

/// Pairs fields by name, and items by key. Returns `None` if a key is missing or repeated.
fn by_name<'a>(opening: &str, left: &[&'a str], right: &[&'a str]) -> Option<Pairs<'a>> {
    let (mut pairs, mut positions) = (Pairs::new(), BTreeMap::new());
    for (is_left, items) in [(true, left), (false, right)] {
        for &item in items {
            let (key, value) = match opening {
                "[" => (key_of(item)?, item),
                "{" => named(item).unwrap_or((item, "(present)")),
                _ => named(item)?,
            };
            let at = *positions.entry(key).or_insert(pairs.len());
            if at == pairs.len() {
                let step = if opening.len() == 1 { format!("[{key}]") } else { format!(".{key}") };
                pairs.push((step, ABSENT, ABSENT));
            }
            let side = if is_left { &mut pairs[at].1 } else { &mut pairs[at].2 };
            if std::mem::replace(side, value) != ABSENT {
                return None;
            }
        }
    }
    Some(pairs)
}

/// Returns what identifies an item of a list. A bare number would be mistaken for a position.
fn key_of(item: &str) -> Option<&str> {
    let (opening, fields) = compound(item)?;
    let first = *fields.first()?;
    let key = match named(first) {
        Some(("key" | "id" | "name", key)) => key,
        None if opening == "(" => first,
        _ => return None,
    };
    key.parse::<u64>().is_err().then_some(key)
}

/// Pairs items by position. A common end is left out, so that one missing item is one difference.
fn by_position<'a>(opening: &str, left: &[&'a str], right: &[&'a str]) -> Pairs<'a> {
    let common = left.iter().rev().zip(right.iter().rev()).take_while(|(a, b)| a == b).count();
    let (left, right) = (&left[..left.len() - common], &right[..right.len() - common]);
    let pair = |at: usize| {
        let (a, b) = (*left.get(at).unwrap_or(&ABSENT), *right.get(at).unwrap_or(&ABSENT));
        let step = match inner_key(a) {
            _ if opening.ends_with('(') => format!(".{at}"),
            Some(key) if inner_key(b) == Some(key) => format!("[{at}, key {key}]"),
            _ => format!("[{at}]"),
        };
        (step, a, b)
    };
    (0..left.len().max(right.len())).map(pair).collect()
}

/// Returns the first field `key` in an item, unless it is in a nested list.
fn inner_key(item: &str) -> Option<&str> {
    let (_, fields) = compound(item).filter(|it| it.0 != "[")?;
    fields.into_iter().find_map(|field| match named(field) {
        Some(("key", key)) => Some(key),
        other => inner_key(other.map_or(field, |it| it.1)),
    })
}
