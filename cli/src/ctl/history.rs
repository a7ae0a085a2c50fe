//! `history`: everything that has happened to a key and is not forgotten yet.

use super::watch::{Watches, kind};
use super::{Ctl, Done, Failure, Typing};
use crate::go_text;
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
    #[arg(value_name = "KEY")]
    key: Typing,
    /// Values in full
    #[arg(long)]
    full: bool,
}

impl History {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        if self.key.0.is_empty() {
            return Err(Failure::usage("history needs a key"));
        }
        let (mut watches, mut is_known) = (Watches::new(ctl), false);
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
                say!("revisions before {} are compacted", told.compact_revision);
                let (key, revision) = (self.key.0.clone().into(), told.compact_revision);
                let then = pb::RangeRequest { key, revision, ..Default::default() };
                let then =
                    ctl.ask(then, async |kv, asked| kv.range(asked).await).await?.into_inner();
                // No event tells of the value that has outlived the compaction.
                then.kvs
                    .iter()
                    .filter(|kv| kv.mod_revision < revision)
                    .try_for_each(|kv| self.say(kv))?;
                watches.add(from(told.compact_revision));
            } else if told.canceled {
                return Err(Failure::new(1, told.cancel_reason));
            } else if told.events.is_empty() {
                return is_known
                    .then_some(())
                    .ok_or(Failure::new(1, "there has never been such a key"));
            }
            for event in &told.events {
                let kv = event.kv.clone().unwrap_or_default();
                match kind(event) {
                    "DELETE" => say!("{:>12}  deleted", kv.mod_revision),
                    _ => self.say(&kv)?,
                }
            }
        }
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
