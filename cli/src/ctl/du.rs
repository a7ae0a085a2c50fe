//! `du`: what takes the space, by the beginning of keys.

use super::keys::Pages;
use super::page::Format;
use super::{Ctl, Done};
use crate::print::{human_bytes, table};
use crate::progress::Progress;
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Args)]
pub struct Du {
    /// Only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// What divides keys into parts
    #[arg(long, default_value = "/")]
    delimiter: char,
    /// So many parts after PREFIX are told apart
    #[arg(long, default_value_t = 2)]
    depth: usize,
    /// So many lines
    #[arg(long, default_value_t = 30)]
    top: usize,
}

#[derive(Clone, Copy, Default)]
struct Used {
    keys: u64,
    bytes: u64,
}

impl Du {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let is_json = matches!(ctl.format, Format::Json);
        if !is_json {
            ctl.format.check_text()?;
        }
        let mut by_name: BTreeMap<String, Used> = BTreeMap::new();
        let (mut pages, mut progress) = (Pages::new(ctl, &self.prefix).await?, None);
        while let Some(page) = pages.next().await? {
            let all = page.count.unsigned_abs();
            let progress = progress.get_or_insert_with(|| Progress::of_steps("du", all));
            progress.add(page.kvs.len() as u64);
            for kv in &page.kvs {
                let used = by_name.entry(self.name(&kv.key)).or_default();
                used.keys += 1;
                used.bytes += (kv.key.len() + kv.value.len()) as u64;
            }
        }
        drop(progress);
        let mut all: Vec<(String, Used)> = by_name.into_iter().collect();
        all.sort_by_key(|(_, used)| std::cmp::Reverse(used.bytes));
        let total = all.iter().fold(Used::default(), |sum, (_, used)| Used {
            keys: sum.keys + used.keys,
            bytes: sum.bytes + used.bytes,
        });
        let others = all.len().saturating_sub(self.top);
        all.truncate(self.top);
        if is_json {
            let prefixes = all
                .iter()
                .map(|(name, it)| json!({"prefix": name, "keys": it.keys, "bytes": it.bytes}));
            let (prefixes, Used { keys, bytes }) = (prefixes.collect::<Vec<_>>(), total);
            say!(
                "{}",
                json!({"revision": pages.revision, "keys": keys, "bytes": bytes, "prefixes": prefixes})
            );
            return Ok(());
        }
        all.push((format!("all at revision {}", pages.revision), total));
        let row = |(name, used): &(String, Used)| {
            let share = used.bytes * 100 / total.bytes.max(1);
            let keys = used.keys.to_string();
            vec![name.clone(), keys, human_bytes(used.bytes), format!("{share}%")]
        };
        let rows: Vec<Vec<String>> = all.iter().map(row).collect();
        say!("{}", table(&["PREFIX", "KEYS", "SIZE", "SHARE"], &rows).trim_end());
        if others > 0 {
            say!("{others} more prefixes: --top says how many are shown");
        }
        Ok(())
    }

    /// What a key is counted under: its first parts, or itself if it has no more.
    fn name(&self, key: &[u8]) -> String {
        let key = String::from_utf8_lossy(key);
        let rest = key.strip_prefix(&self.prefix).unwrap_or(&key);
        // A delimiter in front begins the first part.
        let skipped = usize::from(rest.starts_with(self.delimiter));
        let end = rest.match_indices(self.delimiter).nth(self.depth.max(1) - 1 + skipped);
        match end {
            Some((at, _)) => {
                key[..key.len() - rest.len() + at + self.delimiter.len_utf8()].to_string()
            }
            None => key.into_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_counted_by_their_first_parts() {
        let du = |prefix: &str, depth| Du { prefix: prefix.into(), delimiter: '/', depth, top: 1 };
        assert_eq!(du("", 2).name(b"/registry/pods/default/a"), "/registry/pods/");
        assert_eq!(du("/registry/", 1).name(b"/registry/pods/default/a"), "/registry/pods/");
        assert_eq!(du("", 2).name(b"a/b/c"), "a/b/");
        assert_eq!(du("", 2).name(b"a/b"), "a/b");
        assert_eq!(du("a", 1).name(b"abc"), "abc");
    }
}
