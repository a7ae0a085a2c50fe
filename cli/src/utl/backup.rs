//! The `backup` commands. `quorate::continuous` implements continuous backups, and this module adds
//! the flags, credentials, signal handling and output.

use super::backup_location::{LocationFlags, Purpose};
use crate::client::connection::Connection;
use crate::client::password::Input;
use crate::common::format::human_bytes;
use crate::common::terminal::error_line;
use crate::signals::interrupted;
use crate::{Exit, with_suffix};
use clap::{Args, Subcommand};
use quorate::continuous::{
    self, BaseListing, Connector, HistoryListing, Observer, Options, Report, Selection, Status,
    Target, format_time,
};
use quorate::telemetry::metrics::{Page, Type};
use quorate_engine::io::{BoxFutureRef, Clock, tokio_backend};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Unlike the backup, the metrics file holds no data, and its collector runs as another user.
const METRICS_MODE: u32 = 0o644;

#[derive(Subcommand)]
pub enum Backup {
    /// Back up a running cluster continuously: snapshot all keyspaces, then record every change
    Run(Box<BackupRun>),
    /// List the revisions, times and keyspaces that can be restored from a continuous backup. The
    /// output is grouped into histories. Each history is an unbroken sequence of revisions from one
    /// cluster
    List {
        /// Backup location: a directory, or an s3://, gs:// or az:// URL
        #[arg(value_name = "LOCATION")]
        place: String,
        #[command(flatten)]
        flags: LocationFlags,
    },
    /// Check a continuous backup by running a trial restore in a temporary directory. Backup files
    /// that the trial restore does not need are also checked for damage
    Verify {
        /// Backup location: a directory, or an s3://, gs:// or az:// URL
        #[arg(value_name = "LOCATION")]
        place: String,
        #[command(flatten)]
        state: StateFlags,
        /// Succeed even if a keyspace is missing from the backup, or if a keyspace's backup ends
        /// before the selected time or revision
        #[arg(long)]
        allow_incomplete: bool,
    },
}

#[derive(Args)]
pub struct BackupRun {
    /// Backup location: a directory, or an s3://, gs:// or az:// URL
    #[arg(value_name = "LOCATION")]
    place: String,
    #[command(flatten)]
    connection: Connection,
    /// How long changes are buffered before they are written to the backup, such as 500ms; a bare
    /// number means seconds. If the cluster is lost, the changes that were still buffered are
    /// missing from the backup
    #[arg(long, default_value = "5", value_name = "DURATION", value_parser = duration::<1>)]
    lag: Duration,
    /// Interval between full snapshots of each keyspace, such as 90m; a bare number means hours
    #[arg(long, default_value = "24", value_name = "DURATION", value_parser = duration::<3600>)]
    snapshot_every: Duration,
    /// How long to keep backup data, such as 36h; a bare number means days. You can restore to any
    /// point in this period
    #[arg(long, default_value = "14", value_name = "DURATION", value_parser = duration::<86_400>)]
    keep: Duration,
    /// File to write Prometheus metrics to, for node_exporter's textfile collector
    #[arg(long)]
    metrics_file: Option<PathBuf>,
    /// Back up the cluster's current data and exit. The exit code is non-zero if a keyspace could not be backed up completely
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    flags: LocationFlags,
}

/// The flags that select what to read from a continuous backup: which cluster, and which revision
/// or time.
#[derive(Args, Clone)]
pub struct StateFlags {
    /// For a continuous backup: use the state at this revision (default: the latest)
    #[arg(long, conflicts_with = "to_time")]
    to_revision: Option<i64>,
    /// For a continuous backup: use the state at this RFC 3339 time, such as 2026-12-17T21:24:40Z
    #[arg(long, value_parser = time)]
    to_time: Option<Target>,
    /// For a continuous backup: which history to read; `backup list` shows their names. A history
    /// is an unbroken sequence of revisions from one cluster. The backup starts a new history each
    /// time the cluster is restored or re-created
    #[arg(long)]
    history: Option<String>,
    /// For a continuous backup that contains several clusters: ID of the cluster to read. If that
    /// cluster was restored or re-created, the backup can hold several histories (sequences of
    /// revisions) for it. The newest history is read unless you pass --history
    #[arg(long)]
    cluster_id: Option<String>,
    #[command(flatten)]
    pub place: LocationFlags,
}

impl StateFlags {
    pub fn selection(&self, allow_incomplete: bool) -> Selection {
        Selection {
            history: self.history.clone(),
            cluster_id: self.cluster_id.clone(),
            target: self.to_revision.map(Target::Revision).or(self.to_time).unwrap_or_default(),
            keyspace: None,
            allow_incomplete,
        }
    }

    /// Fails if a flag that applies only to continuous backups is set. Called when the user
    /// restores a snapshot file.
    pub fn refuse_for_file(&self) -> Result<(), String> {
        if self.to_revision.is_some() || self.to_time.is_some() || self.history.is_some() {
            let why = "--to-revision, --to-time and --history need a continuous backup: a \
                       snapshot holds only one point in time";
            return Err(why.to_string());
        }
        Ok(())
    }
}

/// Parses a duration. A number without a unit is multiplied by `SECONDS` to give seconds, so
/// `SECONDS` is 3600 for a flag that counts in hours.
fn duration<const SECONDS: u64>(text: &str) -> Result<Duration, String> {
    let bare =
        text.parse::<u64>().ok().map(|count| Duration::from_secs(count.saturating_mul(SECONDS)));
    let duration =
        bare.or_else(|| crate::common::go_duration::nanos(text).map(Duration::from_nanos));
    duration.ok_or_else(|| {
        "expected a duration such as 500ms, 90m or 36h, or a whole number. A bare number means \
         seconds for --lag, hours for --snapshot-every and days for --keep"
            .to_string()
    })
}

/// Parses an RFC 3339 time into a restore target. A time without fractional seconds selects the
/// whole second, from .000 to .999.
fn time(text: &str) -> Result<Target, String> {
    let time = chrono::DateTime::parse_from_rfc3339(text);
    let time = time.map_err(|error| {
        format!("{error}: expected an RFC 3339 time such as 2026-12-17T21:24:40Z")
    })?;
    let from_ms = u64::try_from(time.timestamp_millis()).unwrap_or(0);
    let until_ms = if text.contains('.') { from_ms } else { from_ms + 999 };
    Ok(Target::Time { from_ms, until_ms })
}

fn to_the_second(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.unwrap_or_default().to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
}

impl Backup {
    pub fn run(&self) -> Result<Exit, String> {
        crate::common::tool_runtime()?.block_on(async {
            match self {
                Backup::Run(follow) => follow.run().await,
                Backup::List { place: name, flags } => {
                    let listed = continuous::list(&flags.open(name, Purpose::List)?.location).await;
                    Ok(list(&listed.map_err(|error| format!("{name}: {error}"))?))
                }
                Backup::Verify { place: name, state, allow_incomplete } => {
                    let place = state.place.open(name, Purpose::Read(None))?;
                    let verified =
                        continuous::verify(&place.location, &state.selection(*allow_incomplete))
                            .await;
                    let verified = verified.map_err(|error| format!("{name}: {error}"))?;

                    let report = &verified.report;
                    let default = &report.keyspaces[0];
                    Ok(Exit::print(format!(
                        "history {}: verified the base snapshot at revision {} and {} changes made \
                         after that snapshot\n{}checked {} objects\n",
                        report.history,
                        default.base_revision,
                        default.revision - default.base_revision,
                        describe(report),
                        verified.objects,
                    )))
                }
            }
        })
    }
}

/// Describes the restored state, with one line for each keyspace and each warning.
pub fn describe(report: &Report) -> String {
    let mut out = String::new();
    for keyspace in &report.keyspaces {
        let time = format_time(keyspace.time_ms);
        push_line!(out, "keyspace {}: revision {} as of {time}", keyspace.name, keyspace.revision);
    }
    for warning in &report.warnings {
        push_line!(out, "Warning: {warning}");
    }
    out
}

/// Describes the revisions and times that are restored from `bases`, and their size.
fn extent(bases: &[BaseListing]) -> String {
    let (Some(first), Some(last)) = (bases.first(), bases.last()) else {
        return "no restorable revisions were found".to_string();
    };

    let has_gaps = bases.windows(2).any(|pair| pair[1].first_revision - 1 > pair[0].last_revision);
    format!(
        "revisions {} to {}, {} to {}, {}{}",
        bases.iter().map(|listing| listing.first_revision).fold(first.first_revision, i64::min),
        bases.iter().map(|listing| listing.last_revision).fold(last.last_revision, i64::max),
        to_the_second(bases.iter().map(|listing| listing.from_ms).fold(first.from_ms, u64::min)),
        to_the_second(bases.iter().map(|listing| listing.until_ms).fold(last.until_ms, u64::max)),
        human_bytes(bases.iter().map(|listing| listing.bytes).sum::<u64>()),
        if has_gaps { ", with gaps" } else { "" },
    )
}

fn list(histories: &[HistoryListing]) -> Exit {
    let mut out = String::new();
    for history in histories {
        push_line!(out, "history {}: {}", history.name, extent(&history.bases));
        for base in &history.bases {
            if history.bases.len() > 1 {
                push_line!(out, "  base snapshot: {}", extent(std::slice::from_ref(base)));
            }
            if base.format == 1 {
                out.push_str(
                    "  written by Quorate 0.1 (backup format 1): keyspaces other than the default \
                     one can be restored only to the earliest time shown on the previous line\n",
                );
            }
        }

        for (from_ms, until_ms) in &history.covered {
            push_line!(out, "  covered: {} to {}", format_time(*from_ms), format_time(*until_ms));
        }
        for outage in &history.outages {
            let (from, until) = (format_time(outage.from_ms), format_time(outage.until_ms));
            push_line!(
                out,
                "  not covered: keyspace {} was not backed up between {from} and {until}: {}",
                outage.keyspace,
                outage.reason
            );
        }

        for (keyspace, problem) in &history.keyspaces {
            let state = match keyspace.revision {
                0 => "not in the backup".to_string(),
                revision => format!("revision {revision} as of {}", format_time(keyspace.time_ms)),
            };
            let problem = problem.as_ref().map(|why| format!(", not followed: {why}"));
            push_line!(out, "  keyspace {}: {state}{}", keyspace.name, problem.unwrap_or_default());
        }
    }

    let problems =
        histories.iter().filter_map(|listing| Some(error_line(listing.problem.as_ref()?)));
    let problems: String = problems.collect();
    if problems.is_empty() {
        return Exit::print(out);
    }

    print!("{}", crate::common::terminal::for_output(out));
    Exit::fail(1, problems)
}

impl BackupRun {
    async fn run(&self) -> Result<Exit, String> {
        let mut connection = self.connection.clone();
        connection.ask_password("Password: ", Input::Free)?;
        let stop = interrupted().map_err(|error| format!("cannot handle signals: {error}"))?;

        let place = self.flags.open(&self.place, Purpose::Write)?;
        let io = tokio_backend::io(tokio::runtime::Handle::current());
        let output = Output {
            clock: io.clock.clone(),
            metrics_file: self.metrics_file.clone(),
            has_failed: AtomicBool::new(false),
        };
        let options = Options {
            lag: self.lag,
            snapshot_every: self.snapshot_every,
            keep: self.keep,
            request_timeout: connection.command_timeout,
            once: self.once,
        };
        let backup = continuous::Backup {
            connector: Arc::new(Cluster { connection, waits: self.once }),
            observer: Arc::new(output),
            clock: io.clock,
            entropy: io.entropy,
            options,
        };

        let outcome = continuous::run(&place.location, backup, stop).await;
        place.close().await;

        let unfollowed = outcome.map_err(|error| error.to_string())?.unfollowed;
        let lines = unfollowed.iter().map(|(name, why)| {
            error_line(&format!("keyspace {name} is not backed up to its latest revision: {why}"))
        });
        let lines: String = lines.collect();
        Ok(if unfollowed.is_empty() { Exit::print("") } else { Exit::fail(1, lines) })
    }
}

struct Cluster {
    connection: Connection,
    /// Whether to keep retrying an endpoint, in case its member is still starting. If false, the
    /// next endpoint is tried at once.
    waits: bool,
}

impl Connector for Cluster {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        Box::pin(async { Ok(self.connection.resolve_endpoints().await?) })
    }

    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        keyspace: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<continuous::Connection, String>> {
        Box::pin(async move {
            let mut connection = self.connection.clone();
            connection.keyspace = keyspace.map(str::to_string).or(connection.keyspace);

            // Limit the time of the whole connection attempt. `stream_channel` sets no request
            // timeout, so its Authenticate request could otherwise wait forever.
            let limit = connection.command_timeout * 2 + connection.dial_timeout;

            // Dialing is retried for `command_timeout`, so 0 allows a single attempt.
            if !self.waits && !connection.dial_timeout.is_zero() {
                connection.command_timeout = Duration::ZERO;
            }

            let channel = tokio::time::timeout(limit, connection.stream_channel(endpoint)).await;
            Ok(continuous::Connection::new(
                channel.map_err(|_| format!("no response within {limit:?}"))??,
            ))
        })
    }
}

struct Output {
    clock: Arc<dyn Clock>,
    metrics_file: Option<PathBuf>,
    has_failed: AtomicBool,
}

impl Observer for Output {
    fn log(&self, message: &str) {
        eprintln!("{} {message}", to_the_second(self.clock.wall_ms()));
    }

    fn status(&self, status: &Status) {
        let Some(file) = &self.metrics_file else { return };
        let partial = with_suffix(file, "part");

        // Write and then rename, so that a concurrent scrape never reads a partial file.
        let written = std::fs::write(&partial, metrics(status))
            .and_then(|()| std::fs::set_permissions(&partial, Permissions::from_mode(METRICS_MODE)))
            .and_then(|()| std::fs::rename(&partial, file));

        // Warn only at the first of a series of failures.
        let had_failed = self.has_failed.swap(written.is_err(), Ordering::Relaxed);
        if !had_failed && let Err(error) = written {
            self.log(&format!("warning: cannot write {}: {error}", file.display()));
        }
    }
}

fn metrics(status: &Status) -> String {
    let mut page = Page::new();
    let revision = status.keyspaces.first().map_or(0, |default| default.revision);
    for (name, help, value) in [
        ("revision", "Newest backed-up revision of the default keyspace.", revision as f64),
        (
            "lag_seconds",
            "Age of the oldest change that has not been written to the backup yet.",
            status.lag.as_secs_f64(),
        ),
        (
            "alive_timestamp_seconds",
            "Unix time at which the backup process last received a response from the cluster.",
            (status.alive_ms / 1000) as f64,
        ),
        (
            "covered_timestamp_seconds",
            "Latest Unix time to which every keyspace can be restored.",
            status.covered_ms as f64 / 1000.0,
        ),
    ] {
        page.one(&format!("quorate_backup_{name}"), Type::Gauge, help, value);
    }

    let help = "Number of cleanup runs that failed to delete some expired backup objects.";
    page.one("quorate_backup_prune_failures_total", Type::Counter, help, status.prune_failures);

    let followed = "quorate_backup_keyspace_followed";
    page.family(
        followed,
        Type::Gauge,
        "1 if the backup of the keyspace is working, 0 if it is failing.",
    );
    for keyspace in &status.keyspaces {
        page.value(followed, &[("keyspace", &keyspace.name)], u8::from(keyspace.problem.is_none()));
    }

    let revision = "quorate_backup_keyspace_revision";
    page.family(revision, Type::Gauge, "Newest backed-up revision of the keyspace.");
    for keyspace in &status.keyspaces {
        page.value(revision, &[("keyspace", &keyspace.name)], keyspace.revision);
    }

    page.finish()
}
