//! Encodes the event log as one compact JSON object for the timeline viewer. Strings are stored
//! once and referenced by index. Each event is an array whose first item is its kind.
//! `viewer/data.js` reads this format, and depends on the order of the fields.
//!
//! The size is bounded. Only the newest events include their full `Debug` text. If the data is
//! still too large, the oldest events are omitted. Notes and changes of role, term, leader or
//! configuration are the last to go.

use super::event_log::{
    CallRecord, Event, EventKind, EventLog, FinalState, FrameCopy, LogTerms, RaftStatus,
};
use super::names::MemberNames;
use super::{Describer, describe, text};
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{ConfState, NodeId};
use std::collections::BTreeMap;
use std::fmt::Write as _;

const EVENT_BYTES_MAX: usize = 4_500_000;
const DEBUG_BYTES_MAX: usize = 1_200_000;
const DEBUG_ONE_MAX: usize = 1_500;
const TEXT_ONE_MAX: usize = 600;

/// A table of interned strings.
#[derive(Default)]
struct StringTable {
    numbers: BTreeMap<String, usize>,
    all: Vec<String>,
    bytes: usize,
}

impl StringTable {
    fn number(&mut self, text: &str) -> usize {
        if let Some(number) = self.numbers.get(text) {
            return *number;
        }
        let number = self.all.len();
        self.bytes += text.len() + 4;
        self.numbers.insert(text.to_owned(), number);
        self.all.push(text.to_owned());
        number
    }
}

struct Encoder {
    describer: Describer,
    names: MemberNames,
    texts: StringTable,
    debug_left: usize,
}

impl Encoder {
    fn text(&mut self, text: &str) -> usize {
        let text = &self.names.apply(text);
        match text.char_indices().nth(TEXT_ONE_MAX) {
            None => self.texts.number(text),
            Some((cut, _)) => self.texts.number(&format!("{}…", &text[..cut])),
        }
    }

    /// Adds a value's `Debug` text to the string table, and returns its index. Returns -1 once the
    /// total size of such texts has reached its limit.
    fn debug(&mut self, make: impl FnOnce() -> String) -> i64 {
        if self.debug_left == 0 {
            return -1;
        }
        let whole = make();
        let text: String = whole.chars().take(DEBUG_ONE_MAX).collect();
        self.debug_left = self.debug_left.saturating_sub(text.len());
        self.texts.number(&self.names.apply(&text)) as i64
    }

    fn event(&mut self, event: &Event) -> String {
        let at = event.at_us;
        match &event.what {
            EventKind::Note(text) => format!("[0,{at},{}]", self.text(text)),
            EventKind::Message { copy, until_us, fate } => {
                let fate = self.text(fate.reason());
                self.message(at, *until_us, copy, fate)
            }
            EventKind::Work { m, work, began_us, text } => {
                let (work, text) = (self.text(work), self.text(text));
                format!("[2,{began_us},{at},{m},{work},{text}]")
            }
            EventKind::Call(call) => self.call(at, call),
            EventKind::Commit { m, group, at: (index, term), text, revision } => {
                let text = self.text(text);
                format!("[4,{at},{m},{group},{index},{term},{text},{revision}]")
            }
            EventKind::State { m, group, row, is_key_event } => {
                let row = self.row(row);
                format!("[5,{at},{m},{group},{},{row}]", u8::from(*is_key_event))
            }
            EventKind::Client { c, text } => format!("[6,{at},{c},{}]", self.text(text)),
        }
    }

    fn message(&mut self, at: u64, until: u64, copy: &FrameCopy, fate: usize) -> String {
        let mut parts = String::new();
        if let NodeMessage::Raft(messages) = &*copy.what {
            for (i, m) in messages.iter().enumerate() {
                let (from, to) = describe::index_range(&m.body);
                let kind = self.text(m.body.name());
                let comma = if i > 0 { "," } else { "" };
                let (group, term) = (m.group, m.term);
                let text = self.text(&self.describer.body(&m.body));
                let _ = write!(parts, "{comma}[{group},{term},{kind},{from},{to},{text}]");
            }
        } else {
            let debug = format!("{:?}", copy.what);
            let name = debug.split(['(', ' ', '{']).next().unwrap_or_default();
            let kind = self.text(name);
            let text = self.text(&self.describer.frame(&copy.what));
            let _ = write!(parts, "[0,0,{kind},0,0,{text}]");
        }
        let fault = self.text(copy.fault.unwrap_or_default());
        let debug = self.debug(|| format!("{:#?}", copy.what));
        let (from, to) = (copy.from, copy.to);
        format!("[1,{at},{until},{from},{to},{fate},{fault},[{parts}],{debug}]")
    }

    fn call(&mut self, at: u64, call: &CallRecord) -> String {
        let request = self.text(&call.request.text);
        let number = |time: Option<u64>| time.map_or(-1, |us| us as i64);
        let (end, result, fate, index, revision) = match &call.end {
            Some((end, h)) => {
                let fate = if h.ok { 1 } else { 2 };
                (*end as i64, self.text(&h.text), fate, h.index.0, h.revision)
            }
            None => (-1, self.text(""), 0, 0, 0),
        };
        let write = u8::from(call.request.is_write);
        let serial = u8::from(call.request.is_serializable);
        let debug = self.debug(|| {
            let answer = call.end.as_ref().map_or("", |e| e.1.debug.as_str());
            format!("{}\n\n{answer}", call.request.debug)
        });
        let (arrived, answered) = (number(call.arrived_us), number(call.answered_us));
        format!(
            "[3,{at},{arrived},{answered},{end},{},{},{},{},{request},{result},{fate},{index},\
             {revision},{write},{serial},{debug}]",
            call.c, call.m, call.group, call.id
        )
    }

    /// Encodes a Raft status as an array: role, term, vote, leader, start, last, persisted, commit,
    /// applied, configuration.
    fn row(&mut self, row: &RaftStatus) -> String {
        let role = self.text(text::role_name(row.role));
        let vote = self.text(&id(&self.names, row.vote));
        let leader = self.text(&id(&self.names, row.leader));
        let conf = self.text(&conf(&self.names, &row.conf));
        format!(
            "[{role},{},{vote},{leader},{},{},{},{},{},{conf}]",
            row.term, row.start, row.last, row.persisted, row.commit, row.applied
        )
    }
}

fn id(names: &MemberNames, node: NodeId) -> String {
    if node.is_none() {
        String::new()
    } else {
        names.number(node).unwrap_or_else(|| node.to_string())
    }
}

fn conf(names: &MemberNames, conf: &ConfState) -> String {
    let list = |ids: &[NodeId]| ids.iter().map(|it| id(names, *it)).collect::<Vec<_>>().join(" ");
    let mut text = list(&conf.voters);
    if conf.is_joint() {
        text = format!("{text} & {}", list(&conf.voters_outgoing));
    }
    if !conf.learners.is_empty() {
        text = format!("{text}, learners {}", list(&conf.learners));
    }
    text
}

fn log(log: &LogTerms) -> String {
    let runs: Vec<String> = log.runs.iter().map(|(i, t)| format!("[{i},{t}]")).collect();
    format!("[{},[{}],{}]", log.start, runs.join(","), log.last)
}

/// Returns `text` as a JSON string. Every `<` is escaped, so that the text cannot close the
/// enclosing script element.
pub fn quoted(text: &str) -> String {
    let json = serde_json::to_string(text).unwrap_or_else(|_| "\"\"".to_owned());
    json.replace('<', "\\u003c")
}

pub fn data(event_log: &EventLog, now_us: u64, last: &FinalState, describer: Describer) -> String {
    let mut encoder = Encoder {
        describer,
        names: MemberNames::of(&last.nodes),
        texts: StringTable::default(),
        debug_left: DEBUG_BYTES_MAX,
    };
    let mut events = Vec::new();
    let mut bytes = 0;
    let mut left_out = event_log.dropped();
    for event in event_log.events().rev() {
        let landmark =
            matches!(event.what, EventKind::Note(_) | EventKind::State { is_key_event: true, .. });
        let budget = if landmark { EVENT_BYTES_MAX + 500_000 } else { EVENT_BYTES_MAX };
        if bytes + encoder.texts.bytes > budget + DEBUG_BYTES_MAX {
            left_out += 1;
            continue;
        }
        let line = encoder.event(event);
        bytes += line.len() + 2;
        events.push(line);
    }
    events.reverse();
    let bars: Vec<String> = event_log
        .bars()
        .map(|(bar, from, to)| {
            let end = to.map_or(-1, |us| us as i64);
            format!("[{},{},{},{from},{end}]", encoder.text(bar.name), bar.from, bar.to)
        })
        .collect();
    let replicas: Vec<String> = last
        .replicas
        .iter()
        .map(|r| {
            let condition = encoder.text(r.condition);
            let row = r.row.as_ref().map_or("null".to_owned(), |row| encoder.row(row));
            let state = r
                .state
                .map_or("null".to_owned(), |(index, hash)| format!("[{index},\"{hash:016x}\"]"));
            format!("[{},{},{condition},{row},{state},{}]", r.m, r.group, log(&r.log))
        })
        .collect();
    let committed: Vec<String> =
        last.committed.iter().map(|(group, l)| format!("[{group},{}]", log(l))).collect();
    let nodes: Vec<String> = last.nodes.iter().map(|n| quoted(&n.to_string())).collect();
    let texts: Vec<String> = encoder.texts.all.iter().map(|t| quoted(t)).collect();
    format!(
        "{{\"end\":{now_us},\"nodes\":[{}],\"clients\":{},\"watchers\":{},\"groups\":{},\"election\":{},\
         \"leftOut\":{left_out},\n\"replicas\":[{}],\n\"committed\":[{}],\n\"bars\":[{}],\n\
         \"events\":[\n{}\n],\n\"texts\":[\n{}\n]}}",
        nodes.join(","),
        last.clients,
        last.watchers,
        last.groups,
        last.election_us,
        replicas.join(","),
        committed.join(","),
        bars.join(","),
        events.join(",\n"),
        texts.join(",\n")
    )
}
