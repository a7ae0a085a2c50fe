//! `history`: everything that has happened to a key and is not forgotten yet.

use super::watch::{Watches, kind};
use super::{Ctl, Done, Failure};
use crate::go_text;
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::io::biased_select;
use std::time::Duration;

/// Between two questions whether that was all.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Values are cut after so many bytes.
const SHOWN_BYTES: usize = 60;

#[derive(Args)]
pub struct History {
    #[arg(value_name = "KEY")]
    key: String,
    /// Values in full
    #[arg(long)]
    full: bool,
}

impl History {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let mut watches = Watches::new(ctl);
        let from = |start_revision| pb::WatchCreateRequest {
            key: self.key.clone().into(),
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
            if told.compact_revision > 0 {
                say!("revisions before {} are compacted", told.compact_revision);
                watches.add(from(told.compact_revision));
            } else if told.canceled {
                return Err(Failure::new(1, told.cancel_reason));
            } else if told.events.is_empty() {
                return Ok(());
            }
            for event in &told.events {
                let kv = event.kv.clone().unwrap_or_default();
                let shown =
                    if self.full { kv.value.len() } else { kv.value.len().min(SHOWN_BYTES) };
                let more = if shown < kv.value.len() { "..." } else { "" };
                let (revision, version, length) = (kv.mod_revision, kv.version, kv.value.len());
                let value = go_text::quote(&kv.value[..shown]);
                match kind(event) {
                    "DELETE" => say!("{revision:>12}  deleted"),
                    _ => say!("{revision:>12}  version {version}, {length} B: {value}{more}"),
                }
            }
        }
    }
}
