//! Prints one keyspace's lines for `audit`: each change once and in order, and a line for whatever is missing.

use super::cursor::{Cursor, Position};
use crate::ctl::changes::{Change, origin_json};
use crate::ctl::moment::Moment;
use crate::ctl::watch::kind;
use crate::ctl::{CommandResult, Failure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate::api::proto::etcdserverpb::ResponseHeader;
use quorate::api::proto::quorate::AuditEvent;
use serde_json::{Map, Value, json};
use std::collections::VecDeque;
use std::io::Write as _;

pub struct Lines<'a> {
    keyspace: Option<&'a str>,
    pub cluster_id: u64,
    cursor: &'a Cursor,
    position: Position,
    /// Where to begin, unless the cursor had a position.
    since: Option<Moment>,
}

impl<'a> Lines<'a> {
    pub fn new(
        keyspace: Option<&'a str>,
        cursor: &'a Cursor,
        ResponseHeader { cluster_id, revision, .. }: ResponseHeader,
        since: Option<Moment>,
    ) -> Result<Lines<'a>, Failure> {
        let saved = cursor.get(cluster_id);
        if saved.is_some_and(|(last, _)| last > revision) {
            let why = "the cursor is ahead of the keyspace, which was probably restored. Use a new cursor";
            return Err(Failure::usage(why));
        }

        // Nobody has written the first revision.
        let (position, since) = (saved.unwrap_or((1, 0)), since.filter(|_| saved.is_none()));
        Ok(Lines { keyspace, cluster_id, cursor, position, since })
    }

    pub fn is_new(&self) -> bool {
        self.cursor.get(self.cluster_id).is_none()
    }

    pub fn begin_at(&mut self, revision: i64) {
        self.position.0 = self.position.0.max(revision - 1);
    }

    pub fn last_revision(&self) -> i64 {
        self.position.0
    }

    pub fn last_event(&self) -> u64 {
        self.position.1
    }

    /// Reports the revisions before `revision` that have not been printed.
    pub fn skip_to(&mut self, revision: i64) -> CommandResult {
        let (first, last) = (self.last_revision() + 1, revision - 1);
        if first > last {
            return Ok(());
        }

        // A filter on the lines would hide the gap.
        let keyspace = self.keyspace.map(|name| format!(" of keyspace {name}")).unwrap_or_default();
        eprintln!(
            "Warning: the revisions {first} to {last}{keyspace} are compacted, and missing here. See --from-backup"
        );

        let gap = json!({ "action": "gap", "first_revision": first, "last_revision": last });
        self.print([gap], &Map::new(), (last, self.last_event()))
    }

    pub fn change(&mut self, change: &Change) -> CommandResult {
        let revision = change.revision;
        if revision <= self.last_revision() {
            return Ok(());
        }
        if self.since.is_some_and(|since| since.is_after(revision, change.time_and_author())) {
            self.position.0 = revision;
            return Ok(());
        }
        self.skip_to(revision)?;

        let lines = change.events.iter().filter_map(|event| {
            let mut line = json!({ "revision": revision, "action": kind(event).to_lowercase() });
            let key = &event.kv.as_ref()?.key;
            match str::from_utf8(key) {
                Ok(text) => line["key"] = text.into(),
                Err(_) => line["key_base64"] = BASE64_STANDARD.encode(key).into(),
            }
            Some(line)
        });
        self.print(lines, &change.origin_json(), (revision, self.last_event()))
    }

    /// Prints those of `events` that happened before `revision` was written.
    pub fn events_before(
        &mut self,
        revision: i64,
        events: &mut VecDeque<AuditEvent>,
    ) -> CommandResult {
        let count = events.iter().take_while(|event| event.revision < revision).count();
        events.drain(..count).try_for_each(|event| self.event(&event))
    }

    pub fn event(&mut self, event: &AuditEvent) -> CommandResult {
        let AuditEvent { number, revision, origin, action, subject, detail, outcome } = event;
        let (first, last) = (self.last_event() + 1, number.saturating_sub(1));
        if *number < first {
            return Ok(());
        }
        if self.since.is_some_and(|since| since.is_after(*revision, origin.as_ref())) {
            self.position.1 = *number;
            return Ok(());
        }

        if first <= last {
            let gap = json!({ "action": "gap", "first_event": first, "last_event": last });
            self.print([gap], &Map::new(), (self.last_revision(), last))?;
        }
        let line = json!({
            "revision": revision,
            "event": number,
            "action": action,
            "subject": subject,
            "detail": detail,
            "outcome": outcome,
        });
        let origin = origin.as_ref().map(origin_json).unwrap_or_default();
        self.print([line], &origin, (self.last_revision(), *number))
    }

    /// Writes lines that all have the fields of `origin`, and only then moves the cursor.
    fn print(
        &mut self,
        lines: impl IntoIterator<Item = Value>,
        origin: &Map<String, Value>,
        position: Position,
    ) -> CommandResult {
        let mut text = String::new();
        for mut line in lines {
            if let Some(keyspace) = self.keyspace {
                line["keyspace"] = keyspace.into();
            }
            for (name, value) in origin {
                line[name] = value.clone();
            }
            text += &format!("{line}\n");
        }
        std::io::stdout().write_all(crate::common::terminal::for_output(text).as_bytes())?;

        self.position = position;
        self.cursor.set(self.cluster_id, position);
        Ok(())
    }
}
