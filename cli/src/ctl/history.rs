//! The `history` command, which shows when and by whom keys were changed.

use super::calls::Calls;
use super::changes::{Backup, BackupFlags, Change, Changes, Step, with_origins};
use super::moment::Moment;
use super::output::{Format, Printable as _, json_text, list, object};
use super::watch::kind;
use super::{ByteArg, CommandResult, Ctl, Failure, kv};
use crate::common::go_quote;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::continuous::{Recorded, format_time};
use quorate::kv::types::KeyRange;
use serde_json::Value;

/// Number of bytes of a value that are shown without `--full`.
const SHOWN_BYTES: usize = 60;
/// Number of keys of one revision that are shown without `--full`.
const SHOWN_KEYS: usize = 10;

#[derive(Args)]
pub struct History {
    /// Key whose changes are shown
    #[arg(value_name = "KEY")]
    key: ByteArg,
    /// Show the changes of all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Begin at this revision, RFC 3339 time, or duration before now, such as 15m
    #[arg(long, value_name = "WHEN")]
    since: Option<Moment>,
    /// Print whole values instead of their first 60 bytes, and all keys of a revision instead of its
    /// first 10. JSON output always has everything
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    pub backup: BackupFlags,
}

/// Prints the changes, or collects them for one JSON object.
struct Report<'a> {
    flags: &'a History,
    json_events: Option<Vec<String>>,
    compact_revision: i64,
    is_empty: bool,
}

impl History {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        if self.key.0.is_empty() && !self.prefix {
            return Err(Failure::usage("history needs a key"));
        }

        let (key, range_end) = kv::range(std::slice::from_ref(&self.key), self.prefix, false)?;
        let json_events = (ctl.format == Format::Json).then(Vec::new);
        let mut report = Report { flags: self, json_events, compact_revision: 0, is_empty: true };

        match self.backup.open(ctl)? {
            Some(backup) => {
                if ctl.keyspace_name().is_none() {
                    backup.check_has_one_keyspace().await?;
                }
                self.read_backup(&backup, KeyRange::new(key, range_end), &mut report).await?
            }
            None => {
                let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
                self.read_cluster(ctl, create, &mut report).await?;
            }
        }
        report.finish()
    }

    async fn read_backup(
        &self,
        backup: &Backup,
        range: KeyRange,
        report: &mut Report<'_>,
    ) -> CommandResult {
        let mut previous = None;
        let visit = |record| {
            let Recorded::Change(mut change) = record else { return Ok(()) };
            let revision = change.revision;
            if let Some(previous) = previous.replace(revision).filter(|it| it + 1 < revision) {
                eprintln!(
                    "Warning: the backup lacks the revisions between {previous} and {revision}"
                );
            }

            change
                .events
                .retain(|event| event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key)));
            report.add(&change.into())
        };
        backup.read(self.since, visit).await
    }

    async fn read_cluster(
        &self,
        ctl: &Ctl,
        mut create: pb::WatchCreateRequest,
        report: &mut Report<'_>,
    ) -> CommandResult {
        let mut calls = Calls::new(ctl);
        create.start_revision =
            self.since.unwrap_or(Moment::Revision(1)).first_revision(&mut calls).await?;

        // A watch of a future revision reports no progress.
        if self.since.is_some() && create.start_revision > calls.header(&create.key).await?.revision
        {
            return Ok(());
        }

        let mut changes = Changes::open(ctl, create).await?;
        loop {
            let events = match changes.next().await? {
                Step::Events(events) => events,
                Step::Compacted(revision) => {
                    report.compacted(revision)?;
                    self.surviving_write(&mut calls, revision).await?
                }
                Step::Current(_) => return Ok(()),
            };
            with_origins(&mut calls, events).await?.iter().try_for_each(|it| report.add(it))?;
        }
    }

    /// Returns the write before a compaction to which a single key owes its value.
    async fn surviving_write(
        &self,
        calls: &mut Calls<'_>,
        revision: i64,
    ) -> Result<Vec<Event>, Failure> {
        if self.prefix || self.since.is_some() {
            return Ok(Vec::new());
        }

        let request =
            pb::RangeRequest { key: self.key.0.clone().into(), revision, ..Default::default() };
        let oldest = calls.ask(async |it| KvClient::new(it).range(request.clone()).await).await??;
        let earlier = oldest.kvs.into_iter().filter(|kv| kv.mod_revision < revision);
        Ok(earlier.map(|kv| Event { kv: Some(kv), ..Default::default() }).collect())
    }

    fn describe(&self, event: &Event) -> String {
        let KeyValue { key, version, value, .. } = event.kv.clone().unwrap_or_default();
        let key = if self.prefix { go_quote::quote(&key) + " " } else { String::new() };
        if kind(event) == "DELETE" {
            return format!("{key}deleted");
        }

        let length = value.len();
        let shown = if self.full { length } else { length.min(SHOWN_BYTES) };
        let more = if shown < length { "..." } else { "" };
        format!("{key}version {version}, {length} B: {}{more}", go_quote::quote(&value[..shown]))
    }
}

impl Report<'_> {
    fn compacted(&mut self, revision: i64) -> CommandResult {
        self.compact_revision = revision;
        if self.json_events.is_none() {
            say!("revisions before {revision} are compacted");
            eprintln!("A continuous backup still has them: see --from-backup");
        }
        Ok(())
    }

    fn add(&mut self, change: &Change) -> CommandResult {
        let Change { revision, events, .. } = change;
        let is_early = |since: Moment| since.is_after(*revision, change.time_and_author());
        if events.is_empty() || self.flags.since.is_some_and(is_early) {
            return Ok(());
        }
        let is_first = std::mem::take(&mut self.is_empty);

        if let Some(json_events) = &mut self.json_events {
            let origin = Value::from(change.origin_json()).to_string();
            json_events.extend(events.iter().map(|event| {
                let kv = event.kv.clone().unwrap_or_default().json();
                object(&[("type", json_text(kind(event))), ("kv", kv), ("origin", origin.clone())])
            }));
            return Ok(());
        }

        if is_first && crate::common::terminal::stdout_is_terminal() {
            say!("    REVISION  CHANGE");
        }
        let origin = time_and_author(change).unwrap_or_default();
        let shown = if self.flags.full { events.len() } else { events.len().min(SHOWN_KEYS) };
        for event in &events[..shown] {
            say!("{revision:>12}  {}{origin}", self.flags.describe(event));
        }
        if shown < events.len() {
            say!("{revision:>12}  and {} more keys{origin}", events.len() - shown);
        }
        Ok(())
    }

    fn finish(self) -> CommandResult {
        let History { key, prefix, since, backup, .. } = self.flags;
        let is_complete =
            since.is_none() && backup.from_backup.is_none() && self.compact_revision == 0;
        if self.is_empty && is_complete && !prefix {
            return Err(format!("key {} has never existed", go_quote::quote(&key.0)).into());
        }

        match self.json_events {
            Some(events) => {
                let fields = [
                    ("key", json_text(&BASE64_STANDARD.encode(&key.0))),
                    ("compact_revision", self.compact_revision.to_string()),
                    ("events", list(events)),
                ];
                say!("{}", object(&fields));
            }
            None if self.is_empty && self.compact_revision == 0 => {
                eprintln!("No changes were found")
            }
            None => {}
        }
        Ok(())
    }
}

/// Returns the end of a change's line. Names are quoted, because users choose them.
fn time_and_author(change: &Change) -> Option<String> {
    let origin = change.time_and_author()?;
    let user = if origin.administrator { "by the administrator" } else { "by" };

    let mut text = format!("  at {}", format_time(origin.time_ms));
    for (words, name) in [(user, &origin.user), ("with the certificate", &origin.certificate)] {
        if !name.is_empty() {
            text += &format!(" {words} {}", go_quote::quote(name.as_bytes()));
        }
    }
    if !origin.address.is_empty() {
        text += &format!(" from {}", origin.address);
    }
    if let Some(lease) = change.ended_lease() {
        text += &format!(", as lease {lease} ended");
    }
    Some(text)
}
