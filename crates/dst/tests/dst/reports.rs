//! Tests of the parts of a failure report.

use quorate_dst::kit::counterexample::Counterexample;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::linearizability::{Operation, SearchResult};
use quorate_dst::kit::trace::names::MemberNames;
use quorate_dst::kit::trace::related::related;
use quorate_dst::kit::trace::{Describer, FinalState, Trace};
use quorate_engine::types::{GroupId, LogIndex, NodeId, Term};

#[test]
fn only_the_differing_parts_are_shown() {
    for (a, b, expected) in [
        ("S { x: 1, m: {1: 2, 3: 4} }", "S { x: 1, m: {3: 5, 1: 2} }", "a: m[3]: 4|b: m[3]: 5"),
        ("({1, 2}, 3)", "({2, 1}, 4)", "a: 1: 3|b: 1: 4"),
        ("[1, 2, 3, 4]", "[1, 3, 4]", "a: [1]: 2|b: [1]: (absent)"),
        ("[(A, 1), (B, 2)]", "[(B, 2)]", "a: [A]: (A, 1)|b: [A]: (absent)"),
        ("[(A, 1), (B, 2)]", "[(B, 2), (A, 1)]", "a: [0]: (A, 1)|b: [0]: (B, 2)"),
        ("[(A, 1), (A, 2)]", "[(A, 3), (A, 2)]", "a: [0].1: 1|b: [0].1: 3"),
        ("Ok(S { t: Term(1) })", "Ok(S { t: Term(2) })", "a: t: Term(1)|b: t: Term(2)"),
        (r#"("\", {é", '(', 1)"#, r#"("\", {é", '(', 2)"#, "a: 2: 1|b: 2: 2"),
        (
            "[E(P { key: K, v: 1 })]",
            "[E(P { key: K, v: 2 })]",
            "a: [0, key K].v: 1|b: [0, key K].v: 2",
        ),
        ("Ok(1)", "Err(1)", "a: Ok(1)|b: Err(1)"),
        (")(\"", "kkkkkkkkkkkk7", "a: )(\"|b: k{12}7"),
        ("NaN", "NaN", "a and b both print as NaN"),
    ] {
        let shown = contrast(("a", &format_args!("{a}")), ("b", &format_args!("{b}")));
        assert_eq!(shown.trim_start().replace("\n    ", "|"), expected);
    }
    assert!(contrast(("a", &[0; 9]), ("b", &[1; 9])).ends_with("and 4 more"));
}

#[test]
fn a_member_has_one_name() {
    let (peer, long) = (NodeId(0x100), NodeId(0xabcd_0000_0000));
    let mut names = MemberNames::of(&[peer, long]);
    assert_eq!(
        names.apply(&format!("member {peer} at index 100: {peer:?} {long} {} {long:?}", long.0)),
        "member 0 at index 100: member 0 member 1 member 1 member 1"
    );

    for (note, expected) in [
        ("replicating to 100 from 100", "replicating to member 0 from 100"),
        ("newer term 100 from 100", "newer term 100 from member 0"),
        ("100 needs a snapshot: entry 100", "member 0 needs a snapshot: entry 100"),
    ] {
        assert_eq!(names.apply(note), expected);
    }
    assert_eq!(names.apply("term 0 and vote 0"), "term 0 and vote none");
    names.add(NodeId(7), 1);
    assert_eq!(
        names.apply(&format!("{long} NodeId(7) NodeId(0)")),
        "member 1 (former) member 1 none"
    );
}

#[test]
fn related_events_come_from_the_whole_run() {
    let mut trace = Trace::new(true);
    trace.note(0, || "1 crashes".to_owned());
    trace.note(0, || "2 crashes".to_owned());
    trace.work_ends(1, 2, "log", "g1 1@1 put k1 = a; … to 3".to_owned());
    trace.work_ends(1, 0, "log", "g1 1@1 put k1 = a; g2 2@1 put k1 = c".to_owned());
    for (group, index, text) in [
        (1, 1, "put k1 = a"),
        (1, 2, "put k10 = b"),
        (2, 2, "put k1 = c"),
        (1, 3, "del [k..l)"),
        (1, 4, "del [a..k1)"),
    ] {
        trace.commit(2, 0, GroupId(group), (LogIndex(index), Term(1)), || (text.to_owned(), 0));
    }
    for at_us in 3..60_000 {
        trace.work_ends(at_us, 0, "store", "checkpoint step".to_owned());
    }
    trace.work_ends(60_000, 0, "upkeep", String::new());
    let describer = Describer { proposal: |_| String::new(), extension: |_| String::new() };
    let (lines, _) = trace.take_event_log(60_000, FinalState::default(), describer);
    assert!(lines.last().unwrap().ends_with("checkpoint step"), "an empty line is left out");
    let mut shown = Vec::new();
    for (heading, lines) in related(&lines, "group 1 index 2: member 1 lacks key b\"k1\"") {
        shown.push(heading);
        shown.extend(lines.iter().map(|it| it.rsplit("  ").next().unwrap().to_owned()));
    }
    let expected = [
        "key k1 (2 of 2 events)",
        "first to apply 1@1: put k1 = a",
        "first to apply 3@1: del [k..l)",
        "entry 2 (2 of 2 events)",
        "log: g1 1@1 put k1 = a; … to 3",
        "first to apply 2@1: put k10 = b",
        "member 1 (1 of 1 events)",
        "crashes",
    ];
    assert_eq!(shown, expected);
}

/// A call on a register that overlaps no other. A capital letter is written, and a small one read.
struct Access(u64, char);

impl Operation for Access {
    type State = char;

    fn interval(&self) -> (u64, Option<u64>) {
        (self.0 * 2, Some(self.0 * 2 + 1))
    }
    fn ways(&self) -> usize {
        1
    }
    fn run(&self, _: usize, state: &char) -> Option<char> {
        (self.1.is_uppercase() || self.1 == *state).then_some(self.1.to_ascii_lowercase())
    }
    fn describe(&self, _: &char) -> String {
        self.1.to_string()
    }
}

#[test]
fn a_counterexample_blames_no_read_whose_write_was_left_out() {
    for (history, calls) in [("AaBbCbDd", vec![4, 5]), ("AaBbxCc", vec![4])] {
        let ops: Vec<_> = (0..).zip(history.chars()).map(|(at, it)| Access(at, it)).collect();
        assert_eq!(Counterexample::of(&ops, &'-'), Counterexample { calls, is_minimal: true });
    }
}

#[test]
fn an_undecided_search_removes_no_call() {
    let reduced = Counterexample::reduce(vec![0, 1, 2], &|_| SearchResult::Undecided);
    assert_eq!(reduced, Counterexample { calls: vec![0, 1, 2], is_minimal: false });
}
