//! The `du` command, which shows the space used by each key prefix.

use super::changes::{Changes, Step, revision_of};
use super::kv::{self, Pages};
use super::output::Format;
use super::{ByteArg, CommandResult, Ctl};
use crate::common::format::{human_size, table};
use crate::common::go_quote;
use crate::common::progress::Progress;
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb::KeyValue;
use serde_json::json;
use std::collections::BTreeMap;

/// Maximum number of bytes of a key prefix that the output shows. Longer prefixes are truncated.
const SHOWN_BYTES: usize = 80;

#[derive(Args)]
pub struct Du {
    /// Count only keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    prefix: ByteArg,
    /// Character that separates the path levels in a key
    #[arg(long, default_value = "/")]
    delimiter: char,
    /// Group keys by this many path levels below PREFIX. For example, at depth 2 with no PREFIX,
    /// the key /a/b/c/d is counted under /a/b/
    #[arg(long, default_value_t = 2)]
    depth: usize,
    /// Maximum number of prefixes to show, largest first
    #[arg(long, default_value_t = 30)]
    top: usize,
}

#[derive(Clone, Copy, Default)]
struct Used {
    keys: u64,
    bytes: u64,
    /// The size of the old versions, which a compaction removes.
    history_bytes: u64,
}

impl Used {
    fn all_bytes(&self) -> u64 {
        self.bytes + self.history_bytes
    }
}

fn size(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

impl Du {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut by_name: BTreeMap<Vec<u8>, Used> = BTreeMap::new();
        let mut pages = Pages::new(ctl, "du", self.prefix.clone()).await?;
        while let Some(page) = pages.next().await? {
            for kv in &page.kvs {
                let used = by_name.entry(self.name(&kv.key).to_vec()).or_default();
                used.keys += 1;
                used.bytes += size(kv);
            }
        }
        self.add_history(ctl, pages.revision, &mut by_name).await?;

        let is_json = ctl.format == Format::Json;
        let text = |name: &[u8]| {
            if is_json {
                String::from_utf8_lossy(name).into_owned()
            } else if name.len() > SHOWN_BYTES {
                shown(&name[..SHOWN_BYTES], ctl.hex) + "..."
            } else {
                shown(name, ctl.hex)
            }
        };
        let mut all: Vec<(String, Used)> =
            by_name.into_iter().map(|(name, used)| (text(&name), used)).collect();
        all.sort_by_key(|(_, used)| std::cmp::Reverse(used.all_bytes()));

        // The total includes the prefixes that are not shown.
        let total = all.iter().fold(Used::default(), |sum, (_, used)| Used {
            keys: sum.keys + used.keys,
            bytes: sum.bytes + used.bytes,
            history_bytes: sum.history_bytes + used.history_bytes,
        });
        let others = all.len().saturating_sub(self.top);
        all.truncate(self.top);

        if is_json {
            let prefixes: Vec<_> = all
                .iter()
                .map(|(name, it)| json!({"prefix": name, "keys": it.keys, "bytes": it.bytes, "history_bytes": it.history_bytes}))
                .collect();
            let report = json!({
                "revision": pages.revision,
                "keys": total.keys,
                "bytes": total.bytes,
                "history_bytes": total.history_bytes,
                "prefixes": prefixes,
            });
            say!("{report}");
            return Ok(());
        }

        all.push((format!("total at revision {}", pages.revision), total));
        let row = |(name, used): &(String, Used)| {
            let share = used.all_bytes() * 100 / total.all_bytes().max(1);
            let keys = used.keys.to_string();
            let [size, history] =
                [used.bytes, used.history_bytes].map(|bytes| human_size(bytes, 0));
            vec![name.clone(), keys, size, history, format!("{share}%")]
        };
        let rows: Vec<Vec<String>> = all.iter().map(row).collect();
        super::say_lines(table(&["PREFIX", "KEYS", "SIZE", "HISTORY", "SHARE"], &rows).trim_end())?;

        if others > 0 {
            say!("{others} more prefixes are not shown; raise --top to see them");
        }
        Ok(())
    }

    /// Counts the versions that were replaced or deleted up to the revision `last`.
    async fn add_history(
        &self,
        ctl: &Ctl,
        last: i64,
        by_name: &mut BTreeMap<Vec<u8>, Used>,
    ) -> CommandResult {
        let (key, range_end) = kv::range(std::slice::from_ref(&self.prefix), true, false)?;
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: 1,
            prev_kv: true,
            ..Default::default()
        };
        let mut changes = Changes::open(ctl, create).await?;

        let mut progress = Progress::of_bytes("du", 0);
        loop {
            let events = match changes.next().await? {
                Step::Events(events) => events,
                Step::Compacted(revision) if revision < last => continue,
                Step::Compacted(_) | Step::Current(_) => return Ok(()),
            };

            for event in &events {
                if revision_of(event) > last {
                    return Ok(());
                }
                let Some(old) = &event.prev_kv else { continue };
                by_name.entry(self.name(&old.key).to_vec()).or_default().history_bytes += size(old);
                progress.add(size(old));
            }
            if events.last().map(revision_of) == Some(last) {
                return Ok(());
            }
        }
    }

    /// Returns the key prefix under which `key` is counted. It consists of the PREFIX argument and
    /// the next `depth` path levels. If the key has no further levels, returns the whole key.
    fn name<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let delimiter = self.delimiter.to_string().into_bytes();

        // Start the search for delimiters one byte past the end of the prefix. A delimiter right
        // after the prefix, such as the first `/` of `/a/b`, would produce an empty path level.
        let ends =
            (self.prefix.0.len() + 1..key.len()).filter(|at| key[*at..].starts_with(&delimiter));
        let end = ends.map(|at| at + delimiter.len()).nth(self.depth.max(1) - 1);
        &key[..end.unwrap_or(key.len())]
    }
}

/// Formats a key prefix for display. Control characters are escaped, because the user's terminal
/// would interpret them.
fn shown(name: &[u8], is_hex: bool) -> String {
    if is_hex {
        return go_quote::escape_all(name);
    }

    let quoted = go_quote::quote(name);
    let has_escapes = quoted.len() != name.len() + 2;
    if has_escapes { quoted } else { quoted[1..=name.len()].to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_counted_by_their_first_parts() {
        let name = |prefix: &str, depth, key: &str| {
            let du = Du { prefix: prefix.to_string().into(), delimiter: '/', depth, top: 1 };
            shown(du.name(key.as_bytes()), false)
        };
        assert_eq!(name("", 2, "/registry/pods/default/a"), "/registry/pods/");
        assert_eq!(name("/registry/", 1, "/registry/pods/default/a"), "/registry/pods/");
        assert_eq!(name("", 2, "a/b/c"), "a/b/");
        assert_eq!(name("", 2, "a/ä"), "a/ä");
        assert_eq!(name("a", 1, "abc"), "abc");
        assert_eq!(name("", 1, "\x1b[2J\n"), r#""\x1b[2J\n""#);
    }
}
