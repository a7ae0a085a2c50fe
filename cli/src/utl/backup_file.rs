//! Code shared by the commands that read a backup file: the flags for a store file's WAL, and the
//! lines on standard error that report the file's revision, age and missing keyspaces.

use super::decompress::UnpackedFile;
use crate::client::output::Format;
use crate::common::terminal::one_line;
use clap::Args;
use quorate::backup::{
    self, KeyspaceSummary, MissingKeyspace, RestoreReport, Source, Timestamp, WalSource,
};
use quorate::member::{RestoreError, RestoreSource as _};
use quorate_engine::io::{Disk, OsDisk};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of named keyspaces that are listed in the description of a file.
const LISTED_MAX: usize = 20;

#[derive(Args, Default)]
pub struct WalFlags {
    /// WAL directory to replay when the input is a store file (member/snap/db). The default is
    /// member/wal in that file's data directory
    #[arg(long, value_name = "DIR", conflicts_with = "ignore_wal")]
    source_wal_dir: Option<PathBuf>,
    /// When reading a store file (member/snap/db), do not replay the WAL. The result then lacks recent writes that are only in the WAL
    #[arg(long)]
    ignore_wal: bool,
}

impl WalFlags {
    pub fn source(&self) -> WalSource {
        match &self.source_wal_dir {
            Some(dir) => WalSource::At(dir.clone()),
            None if self.ignore_wal => WalSource::Ignore,
            None => WalSource::Beside,
        }
    }

    /// Opens a snapshot or store file, and prints its revision, age and any warnings to standard
    /// error.
    pub fn open(&self, file: &Path) -> Result<Source, RestoreError> {
        self.open_for(file, Format::Simple)
    }

    /// Like `open`, but prints only warnings beside JSON, which scripts capture together with standard error.
    pub fn open_for(&self, file: &Path, format: Format) -> Result<Source, RestoreError> {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);

        // Decompress the file if necessary. The temporary copy is deleted when this function
        // returns, but stays readable through the open file handle.
        let readable = UnpackedFile::of(file, None).map_err(RestoreError::NoSource)?;
        let source = backup::open_with(&disk, &readable.path, &readable.wal(self.source()))
            .map_err(|error| RestoreError::NoSource(readable.explain(error)))?;

        let replayed = match &source {
            Source::Store(store) => store.replayed(),
            Source::Snapshot(_) => None,
        };
        if format != Format::Json {
            eprint!("{}", state(file, &source.keyspaces()?, source.timestamp(), replayed));
        }
        eprint!("{}", warnings(&source.warnings()?, &source.missing()?));
        Ok(source)
    }
}

/// Returns a description of the backup file that has just been restored.
pub fn describe_restored(file: &Path, report: &RestoreReport) -> String {
    let replayed = report.replayed.as_ref().map(|(dir, entries)| (dir.as_path(), *entries));
    state(file, &report.keyspaces, report.timestamp, replayed)
        + &warnings(&report.warnings, &report.missing)
}

fn state(
    file: &Path,
    keyspaces: &[KeyspaceSummary],
    timestamp: Option<Timestamp>,
    replayed: Option<(&Path, u64)>,
) -> String {
    let mut text = format!("{}: revision {}", file.display(), keyspaces[0].revision);
    if let Some(timestamp) = timestamp {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        text += &format!(", {}", age(timestamp, now.as_secs()));
    }
    if let Some((dir, entries)) = replayed {
        text += &format!(", {entries} entries replayed from the WAL in {}", dir.display());
    }
    text.push('\n');

    let named = &keyspaces[1..];
    for keyspace in named.iter().take(LISTED_MAX) {
        text += &format!("  keyspace {:?}: revision {}\n", keyspace.info.name, keyspace.revision);
    }
    if named.len() > LISTED_MAX {
        let more = named.len() - LISTED_MAX;
        text += &format!(
            "  and {more} more; run `snapshot status --keyspaces` to list all keyspaces\n"
        );
    }
    text
}

pub fn warnings(warnings: &[String], missing: &[MissingKeyspace]) -> String {
    let missing = missing.iter().map(|keyspace| {
        format!("incomplete: keyspace {:?} is missing: {}", keyspace.name, keyspace.reason)
    });
    warnings
        .iter()
        .cloned()
        .chain(missing)
        .map(|line| format!("Warning: {}\n", one_line(&line)))
        .collect()
}

fn age(timestamp: Timestamp, now_seconds: u64) -> String {
    let then = timestamp.unix_ms / 1000;
    let time = i64::try_from(then).ok().and_then(|then| chrono::DateTime::from_timestamp(then, 0));
    let time = time.map_or_else(
        || "an invalid time".into(),
        |time| time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true),
    );

    let age = match now_seconds.saturating_sub(then) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds @ ..86_400 => format!("{}h{}m", seconds / 3600, seconds % 3600 / 60),
        seconds => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3600),
    };

    if timestamp.is_recorded {
        format!("age {age} (as of {time})")
    } else {
        format!("age {age} or more (file modified at {time})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modification_time_is_only_a_lower_bound_of_the_age() {
        let at = |is_recorded, now| age(Timestamp { unix_ms: 60_000, is_recorded }, now);
        assert_eq!(at(true, 65), "age 5s (as of 1970-01-01T00:01:00Z)");
        assert_eq!(at(true, 0), "age 0s (as of 1970-01-01T00:01:00Z)");
        assert_eq!(at(false, 90_060), "age 1d1h or more (file modified at 1970-01-01T00:01:00Z)");
    }
}
