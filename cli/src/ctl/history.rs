//! The `history` command, which shows every change to a key since the last compaction.

use super::output::{Format, Printable as _, json_text, list, object};
use super::watch::{Watches, kind};
use super::{ByteArg, CommandResult, Ctl, Failure};
use crate::common::go_quote;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb::KeyValue;
use quorate_engine::io::biased_select;
use std::time::Duration;

/// Interval between watch progress requests. A reply to one shows that the watch has delivered all
/// past events. A late reply to an earlier request counts too.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Number of bytes of a value that are shown without `--full`.
const SHOWN_BYTES: usize = 60;

#[derive(Args)]
pub struct History {
    /// Key whose changes are shown
    #[arg(value_name = "KEY")]
    key: ByteArg,
    /// Print whole values instead of their first 60 bytes. JSON output always has whole values
    #[arg(long)]
    full: bool,
}

impl History {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        if self.key.0.is_empty() {
            return Err(Failure::usage("history needs a key"));
        }

        // For JSON output, collect the events here, and print them as one object at the end.
        let is_json = ctl.format == Format::Json;
        let mut events = Vec::new();
        let mut needs_header = !is_json && crate::common::terminal::stdout_is_terminal();
        let mut report = |kind: &str, kv: &KeyValue| -> CommandResult {
            if std::mem::take(&mut needs_header) {
                super::say_line(format_args!("    REVISION  CHANGE"))?;
            }
            match kind {
                _ if is_json => {
                    events.push(object(&[("type", json_text(kind)), ("kv", kv.json())]));
                    Ok(())
                }
                "DELETE" => super::say_line(format_args!("{:>12}  deleted", kv.mod_revision)),
                _ => self.say(kv),
            }
        };

        let from = |start_revision| pb::WatchCreateRequest {
            key: self.key.0.clone().into(),
            start_revision,
            ..Default::default()
        };
        let mut watches = Watches::new(ctl);
        watches.add(from(1));

        // Open the watch stream before the loop. `watches.next()` could open it too, but the loop
        // drops that future on every timer tick, which would cancel the connection attempt.
        watches.open().await?;

        // Send progress requests to detect the end of the history. The server answers a progress
        // request only after it has sent all past events.
        let mut progress_timer = tokio::time::interval(PROGRESS_INTERVAL);

        let mut has_history = false;
        let mut compact_revision = 0;
        loop {
            let response = biased_select! {
                response = watches.next() => response?,
                _ = progress_timer.tick() => {
                    watches.request_progress();
                    continue;
                },
            };
            has_history |= response.compact_revision > 0 || !response.events.is_empty();

            if response.compact_revision > 0 {
                compact_revision = response.compact_revision;
                if !is_json {
                    say!("revisions before {compact_revision} are compacted");
                }

                let request = pb::RangeRequest {
                    key: self.key.0.clone().into(),
                    revision: compact_revision,
                    ..Default::default()
                };
                let oldest =
                    ctl.call_kv(request, async |kv, request| kv.range(request).await).await?;

                // The watch is about to restart at the compact revision, so it will miss any
                // earlier write. If the key's value at that revision came from an earlier write,
                // report it here.
                for kv in &oldest.get_ref().kvs {
                    if kv.mod_revision < compact_revision {
                        report("PUT", kv)?;
                    }
                }
                watches.add(from(compact_revision));
            } else if response.canceled {
                return Err(Failure::new(1, response.cancel_reason));
            } else if response.events.is_empty() {
                break;
            }

            for event in &response.events {
                report(kind(event), &event.kv.clone().unwrap_or_default())?;
            }
        }

        if !has_history {
            return Err(format!("key {} has never existed", go_quote::quote(&self.key.0)).into());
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

    fn say(&self, kv: &KeyValue) -> CommandResult {
        let KeyValue { mod_revision, version, value, .. } = kv;
        let length = value.len();
        let shown = if self.full { length } else { length.min(SHOWN_BYTES) };

        let value = go_quote::quote(&value[..shown]);
        let more = if shown < length { "..." } else { "" };
        say!("{mod_revision:>12}  version {version}, {length} B: {value}{more}");
        Ok(())
    }
}
