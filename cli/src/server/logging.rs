//! The server's log output, in etcd's format: one line per event, on standard error by default.
//!
//! A line looks like
//! `{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"core/mod.rs:12","msg":"..."}`,
//! with the event's fields following `msg` in their original order. Spans are not shown.

use super::log_budget::LogBudgets;
use super::log_queue::{Item, LogQueue};
use super::log_rotation::{RotatingFile, Rotation, append_to};
use crate::common::terminal::shortened;
use chrono::{DateTime, SecondsFormat};
use quorate_engine::runtime::shared::lock;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{Debug, Write as _};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

/// Path of journald's socket.
const JOURNAL: &str = "/run/systemd/journal/socket";
/// The `tracing` target of errors that are written with the level `fatal`.
pub(super) const FATAL: &str = "quorate::fatal";
/// How long an exiting process waits for each output. Only log lines are lost if an output is
/// slower.
const FLUSH_WAIT: Duration = Duration::from_secs(1);
/// Delay before another write to a full, non-blocking pipe. The writes are repeated without a limit.
const FULL_PIPE_DELAY: Duration = Duration::from_millis(10);

/// The queue of every open output. The last is that of standard error.
static QUEUES: OnceLock<Vec<Arc<LogQueue>>> = OnceLock::new();

/// The settings of the `--log-*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    pub level: LevelFilter,
    pub format: Format,
    /// The log destinations, without duplicates.
    pub outputs: Vec<Output>,
    /// Rotation settings for the file in `outputs`.
    pub rotation: Option<Rotation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    /// Tab-separated columns, for people to read.
    Console,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Stderr,
    Stdout,
    Journal,
    File(PathBuf),
}

/// Parses one of etcd's log level names. `dpanic`, `panic` and `fatal` map to `error`.
pub fn level(name: &str) -> Option<LevelFilter> {
    Some(match name.to_lowercase().as_str() {
        "debug" => LevelFilter::DEBUG,
        "info" | "" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        _ => return None,
    })
}

/// Installs the process-wide logger; a second call has no effect. Fails if a log output cannot be
/// opened, with an error that names that output.
pub fn install(options: &LogOptions) -> Result<(), String> {
    if QUEUES.get().is_some() {
        return Ok(());
    }

    let stderr = start_writer(Sink::Stderr, options.format, None)?;
    let mut queues = Vec::new();
    for output in options.outputs.iter().filter(|output| **output != Output::Stderr) {
        let sink = Sink::open(output, options.rotation)?;
        queues.push(start_writer(sink, options.format, Some(stderr.clone()))?);
    }

    // Standard error always has a queue, for `write_error` and as the fallback. It is the last, so
    // that events skip it unless `--log-outputs` names it.
    let selected = queues.len() + usize::from(options.outputs.contains(&Output::Stderr));
    queues.push(stderr);
    let queues = QUEUES.get_or_init(|| queues);

    let layer = Lines {
        level: options.level,
        format: options.format,
        wall: wall_micros,
        budgets: Mutex::default(),
        write: move |level: Level, line: &[u8]| {
            queues.iter().take(selected).for_each(|queue| queue.push(level, line))
        },
    };
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer));
    Ok(())
}

/// Starts the thread that writes to `sink`. Lines that it fails to write go to `fallback`.
fn start_writer(
    mut sink: Sink,
    format: Format,
    fallback: Option<Arc<LogQueue>>,
) -> Result<Arc<LogQueue>, String> {
    let write = move |item| {
        let (level, line) = match item {
            Item::Line(level, line) => (level, line),
            Item::Dropped(count) => {
                let fields = Fields {
                    message: "dropped log lines because the log output was blocked".into(),
                    rest: format!(",\"left-out\":{count}"),
                };
                let line = fields.line(format, "warn", wall_micros(), (file!(), line!()));
                (Level::WARN, line.into_bytes())
            }
        };

        if sink.write(level, &line).is_err()
            && let Some(fallback) = &fallback
        {
            fallback.push(level, &line);
        }
    };

    LogQueue::start(write).map_err(|error| format!("cannot set up the log: {error}"))
}

fn wall_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// Waits a limited time for the queued lines to be written.
pub(super) fn flush() {
    QUEUES.get().into_iter().flatten().for_each(|queue| queue.flush(FLUSH_WAIT));
}

/// Writes plain text to standard error after the queued lines, waiting a limited time for it.
pub fn write_error(text: &str) {
    let text = &String::from_iter(text.split_inclusive('\n').map(shortened));
    let Some(stderr) = QUEUES.get().and_then(|queues| queues.last()) else {
        return eprint!("{text}");
    };
    stderr.push(
        Level::ERROR,
        crate::common::go_quote::escape_controls(text, &['\n', '\t']).as_bytes(),
    );
    flush();
}

/// Replaces the default panic hook, which would hang on a blocked standard error and so keep a
/// broken member from exiting.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = Backtrace::capture();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        if trace.status() == BacktraceStatus::Captured {
            text += &trace.to_string();
        }
        write_error(&text);
    }));
}

/// An open log destination. Each log line is written with a single write call, so that lines from
/// different processes do not interleave.
enum Sink {
    Stderr,
    Stdout,
    Journal(UnixDatagram),
    File(File),
    Rotating(RotatingFile),
}

impl Sink {
    fn open(output: &Output, rotation: Option<Rotation>) -> Result<Sink, String> {
        Ok(match output {
            Output::Stderr => Sink::Stderr,
            Output::Stdout => Sink::Stdout,
            Output::Journal => Sink::Journal(journal(Path::new(JOURNAL)).map_err(|error| {
                format!(
                    "--log-outputs=systemd/journal: cannot connect to the journal at {JOURNAL}: \
                     {error}"
                )
            })?),
            Output::File(path) => {
                let invalid = |error| format!("--log-outputs={}: {error}", path.display());
                match rotation {
                    Some(rotation) => {
                        let file = RotatingFile::open(path, rotation).map_err(invalid)?;
                        Sink::Rotating(file)
                    }
                    None => Sink::File(append_to(path).map_err(invalid)?),
                }
            }
        })
    }

    fn write(&mut self, level: Level, line: &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => write_inherited(io::stderr(), line),
            Sink::Stdout => write_inherited(io::stdout(), line),
            Sink::Journal(socket) => socket.send(&journal_entry(level, line)).map(drop),
            Sink::File(file) => file.write_all(line),
            Sink::Rotating(file) => file.write(line),
        }
    }
}

/// Writes to a descriptor that the parent process may have made non-blocking.
fn write_inherited(output: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    use rustix::io::Errno;
    while !bytes.is_empty() {
        match rustix::io::write(&output, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::AGAIN | Errno::INTR) => std::thread::sleep(FULL_PIPE_DELAY),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn journal(path: &Path) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(socket)
}

/// Formats a log line in journald's native protocol of `FIELD=value` lines. The message needs no
/// escaping, because a log line contains no newline except the final one.
fn journal_entry(level: Level, line: &[u8]) -> Vec<u8> {
    let priority = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    };

    let mut entry =
        format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=quorate\nMESSAGE=").into_bytes();
    entry.extend_from_slice(line);
    entry
}

/// A `tracing` layer that formats events as lines. The clock and the writer are parameters, so that
/// tests can replace them.
struct Lines<C, W> {
    level: LevelFilter,
    format: Format,
    /// Returns the wall-clock time in microseconds since the Unix epoch.
    wall: C,
    budgets: Mutex<LogBudgets>,
    write: W,
}

impl<S, C, W> Layer<S> for Lines<C, W>
where
    S: Subscriber,
    C: Fn() -> u64 + 'static,
    W: Fn(Level, &[u8]) + 'static,
{
    /// Shows only errors from third-party libraries, unless the level is `debug`. Clients can
    /// trigger those libraries' warnings at will, and the warnings do not help an operator.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let is_ours = metadata.target().starts_with("quorate") || self.level >= LevelFilter::DEBUG;
        let level = if is_ours { self.level } else { LevelFilter::ERROR };
        *metadata.level() <= level
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR if metadata.target() == FATAL => "fatal",
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };

        let caller = (metadata.file().unwrap_or("?"), metadata.line().unwrap_or(0));
        let now = (self.wall)();
        let Some(left_out) = lock(&self.budgets).of(caller).admit(now) else { return };

        let mut fields = Fields::default();
        event.record(&mut fields);
        if left_out > 0 {
            fields.rest += &format!(",\"sampled-out\":{left_out}");
        }

        let line = fields.line(self.format, level, now, caller);
        // At the level `debug`, no budget is spent, so no line is left out.
        if self.level < LevelFilter::DEBUG {
            lock(&self.budgets).of(caller).spend(line.len());
        }
        (self.write)(*metadata.level(), line.as_bytes());
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    /// The event's fields other than its message, each encoded as the JSON text `,"name":value`.
    rest: String,
}

impl Fields {
    fn line(&self, format: Format, level: &str, micros: u64, (file, at): (&str, u32)) -> String {
        // Make the caller's path relative to `src/`, so that it does not depend on the build
        // directory.
        let file = file.rsplit_once("src/").map_or(file, |(_, inside)| inside);
        let time = timestamp(micros);

        match format {
            Format::Json => {
                let mut line = format!(
                    "{{\"level\":\"{level}\",\"ts\":\"{time}\",\"caller\":\"{file}:{at}\",\"msg\":"
                );
                put_string(&mut line, &self.message);
                line + &self.rest + "}\n"
            }
            Format::Console => {
                // Skip the leading comma of the field list.
                let rest = self.rest.get(1..).map_or(String::new(), |rest| format!("\t{{{rest}}}"));
                let message = crate::common::terminal::one_line(&self.message);
                format!("{time}\t{level}\t{file}:{at}\t{message}{rest}\n")
            }
        }
    }

    fn name(&mut self, field: &Field) {
        self.rest.push(',');
        put_string(&mut self.rest, field.name());
        self.rest.push(':');
    }

    fn plain(&mut self, field: &Field, value: impl std::fmt::Display) {
        self.name(field);
        write!(self.rest, "{value}").expect("writing to a String cannot fail");
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let value = &*shortened(value);
        if field.name() == "message" {
            self.message.push_str(value);
        } else {
            self.name(field);
            put_string(&mut self.rest, value);
        }
    }
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // `tracing` calls this method for an event's message, and for fields logged as `%value`.
        self.record_str(field, &format!("{value:?}"));
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.plain(field, value);
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.plain(field, value);
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.plain(field, value);
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.plain(field, value);
        } else {
            // JSON cannot represent NaN or infinity.
            self.record_str(field, &value.to_string());
        }
    }
    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.record_str(field, &value.to_string());
    }
}

fn put_string(out: &mut String, text: &str) {
    out.push_str(&serde_json::Value::from(text).to_string());
}

/// Formats microseconds since the Unix epoch as an RFC 3339 time in UTC.
fn timestamp(micros: u64) -> String {
    let time = DateTime::from_timestamp_micros(micros as i64).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Micros, true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    fn text(format: Format, level: LevelFilter, log: impl FnOnce()) -> String {
        let out = Arc::new(Mutex::new(Vec::new()));
        let sink = out.clone();
        let layer = Lines {
            level,
            format,
            wall: || 1_767_323_045_678_901,
            budgets: Default::default(),
            write: move |_, line: &[u8]| sink.lock().expect("one thread").extend_from_slice(line),
        };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        String::from_utf8(out.lock().expect("one thread").clone()).expect("UTF-8")
    }

    fn lines(level: LevelFilter, log: impl FnOnce()) -> Vec<serde_json::Value> {
        let text = text(Format::Json, level, log);
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    #[test]
    fn a_line_is_an_object_of_etcds_shape() {
        let seen = lines(LevelFilter::INFO, || {
            let peer = "a\"b";
            tracing::info!(
                "local-member-id" = %7u8, count = 3, share = 0.5, lost = f64::NAN, ok = true, peer,
                list = ?[1, 2], "it is {}", "so\n"
            );
            tracing::debug!("not shown");
            tracing::error!("shown");
        });
        let first = &seen[0];
        assert_eq!(first["level"], "info");
        assert_eq!(first["ts"], "2026-01-02T03:04:05.678901Z");
        let caller = first["caller"].as_str().expect("a caller");
        assert!(caller.starts_with("server/logging.rs:"), "{caller}");
        assert_eq!(first["msg"], "it is so\n");
        assert_eq!(first["local-member-id"], "7");
        assert_eq!(first["count"], 3);
        assert_eq!(first["share"], 0.5);
        assert_eq!(first["lost"], "NaN");
        assert_eq!(first["ok"], true);
        assert_eq!(first["peer"], "a\"b");
        assert_eq!(first["list"], "[1, 2]");
        assert_eq!(seen[1]["level"], "error");
        assert_eq!(seen.len(), 2);
    }

    #[test]
    fn the_console_has_columns() {
        let seen = text(Format::Console, LevelFilter::INFO, || {
            tracing::warn!(peer = "b", "a\nb");
            tracing::info!("c");
        });
        let lines: Vec<Vec<&str>> = seen.lines().map(|line| line.split('\t').collect()).collect();
        assert_eq!(lines[0][..2], ["2026-01-02T03:04:05.678901Z", "warn"]);
        assert_eq!(lines[0][3..], ["a\\nb", r#"{"peer":"b"}"#]);
        assert_eq!((lines[1].len(), lines[1][3]), (4, "c"));
    }

    #[test]
    fn the_journal_gets_lines_with_their_priority() {
        let path = std::env::temp_dir().join(format!("quorate-journal-{}", std::process::id()));
        let journald = UnixDatagram::bind(&path).expect("bound");
        let mut sink = Sink::Journal(journal(&path).expect("connected"));
        sink.write(Level::WARN, b"{}\n").expect("sent");
        let mut entry = [0; 100];
        let length = journald.recv(&mut entry).expect("an entry");
        let entry = std::str::from_utf8(&entry[..length]).expect("UTF-8");
        assert_eq!(entry, "PRIORITY=4\nSYSLOG_IDENTIFIER=quorate\nMESSAGE={}\n");
        std::fs::remove_file(&path).expect("removed");
    }

    #[test]
    fn a_timestamp_always_has_six_decimals() {
        assert_eq!(timestamp(0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(timestamp(951_782_400_500_000), "2000-02-29T00:00:00.500000Z");
    }

    #[test]
    fn levels() {
        assert_eq!(level("debug"), Some(LevelFilter::DEBUG));
        assert_eq!(level("fatal"), Some(LevelFilter::ERROR));
        assert_eq!(level("loud"), None);
    }
}
