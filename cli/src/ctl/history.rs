//! `history`: everything that has happened to a key and is not forgotten yet.

use super::page::{Answer as _, Format, json_text, list, object};
use super::watch::{Watches, kind};
use super::{Ctl, Done, Failure, Typing};
use crate::go_text;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb::KeyValue;
use quorate::io::biased_select;
use std::time::Duration;

/// Between two questions whether that was all.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Values are cut after so many bytes.
const SHOWN_BYTES: usize = 60;

#[derive(Args)]
pub struct History {
    /// Key whose changes are shown
    #[arg(value_name = "KEY")]
    key: Typing,
    /// Print whole values instead of their first 60 bytes. JSON output always has whole values
    #[arg(long)]
    full: bool,
}

impl History {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        if self.key.0.is_empty() {
            return Err(Failure::usage("history needs a key"));
        }
        let (mut watches, mut is_known) = (Watches::new(ctl), false);
        let is_json = ctl.format == Format::Json;
        // JSON is printed as one object at the end.
        let (mut events, mut compact_revision) = (Vec::new(), 0);
        let mut report = |kind: &str, kv: &KeyValue| match kind {
            _ if is_json => {
                events.push(object(&[("type", json_text(kind)), ("kv", kv.json())]));
                Ok(())
            }
            "DELETE" => super::say_line(format_args!("{:>12}  deleted", kv.mod_revision)),
            _ => self.say(kv),
        };
        let from = |start_revision| pb::WatchCreateRequest {
            key: self.key.0.clone().into(),
            start_revision,
            ..Default::default()
        };
        watches.add(from(1));
        // Until there is somebody to ask, nothing may interrupt.
        watches.open().await?;
        // Answered once there is nothing more to tell.
        let mut ask = tokio::time::interval(ASK_EVERY);
        loop {
            let told = biased_select! {
                told = watches.next() => told?,
                _ = ask.tick() => {
                    watches.ask_progress();
                    continue;
                },
            };
            is_known |= told.compact_revision > 0 || !told.events.is_empty();
            if told.compact_revision > 0 {
                compact_revision = told.compact_revision;
                if !is_json {
                    say!("revisions before {compact_revision} are compacted");
                }
                let (key, revision) = (self.key.0.clone().into(), told.compact_revision);
                let then = pb::RangeRequest { key, revision, ..Default::default() };
                let then =
                    ctl.ask(then, async |kv, asked| kv.range(asked).await).await?.into_inner();
                // No event tells of the value that has outlived the compaction.
                then.kvs
                    .iter()
                    .filter(|kv| kv.mod_revision < revision)
                    .try_for_each(|kv| report("PUT", kv))?;
                watches.add(from(told.compact_revision));
            } else if told.canceled {
                return Err(Failure::new(1, told.cancel_reason));
            } else if told.events.is_empty() {
                break;
            }
            for event in &told.events {
                report(kind(event), &event.kv.clone().unwrap_or_default())?;
            }
        }
        if !is_known {
            return Err(format!("key {} has never existed", go_text::quote(&self.key.0)).into());
        }
        if is_json {
            let key = json_text(&BASE64_STANDARD.encode(&self.key.0));
            let fields = [
                ("key", key),
                ("compact_revision", compact_revision.to_string()),
                ("events", list(events)),
            ];
            say!("{}", object(&fields));
        }
        Ok(())
    }

    fn say(&self, kv: &KeyValue) -> Done {
        let (revision, version, length) = (kv.mod_revision, kv.version, kv.value.len());
        let shown = if self.full { length } else { length.min(SHOWN_BYTES) };
        let (value, more) =
            (go_text::quote(&kv.value[..shown]), if shown < length { "..." } else { "" });
        say!("{revision:>12}  version {version}, {length} B: {value}{more}");
        Ok(())
    }
}
