//! Log file rotation. A full `q.log` is renamed to `q-2026-01-02T03-04-05.678.log` and optionally
//! compressed, and the oldest rotated files are deleted.
//!
//! The file names and settings are those of lumberjack, the Go library that etcd uses, because
//! operators' log collectors and cleanup jobs match on those names. These crates cannot replace
//! this module:
//!
//! - `file-rotate` 0.8, `logroller` 0.1 and `rolling-file` 0.2 append their suffix after the
//!   extension (`q.log.1`). `file-rotate` accepts a custom naming scheme, but that scheme would have
//!   to name, list and prune the files, which is most of the code here.
//! - `flexi_logger` 0.31 always joins the parts of a name with `_`. Like `file-rotate`, it limits
//!   either the number or the age of the rotated files, but not both.
//! - `tracing-appender` 0.2 rotates only by time.

use chrono::{DateTime, Utc};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The size at which a log file is rotated, and how many rotated files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub file_bytes_max: u64,
    /// Maximum number of rotated files to keep; 0 means no limit.
    pub files_max: usize,
    /// Maximum age of a rotated file, in days; 0 means no limit.
    pub days_max: u64,
    /// Whether rotated files are compressed with gzip.
    pub compress: bool,
}

const MB: u64 = 1 << 20;

impl Rotation {
    /// Parses `--log-rotation-config-json`. Returns the settings, and the JSON keys that were
    /// ignored.
    pub fn parse(text: &str) -> Result<(Rotation, Vec<String>), String> {
        let invalid = |why: String| format!("improperly formatted log rotation config: {why}");
        let value: serde_json::Value =
            serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        let settings =
            value.as_object().ok_or_else(|| invalid("expected a JSON object".to_string()))?;

        let mut rotation =
            Rotation { file_bytes_max: 100 * MB, files_max: 0, days_max: 0, compress: false };
        let mut ignored = Vec::new();
        for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
            // A negative limit means no limit, like 0.
            let number = value.as_u64().or(value.as_i64().map(|_| 0));
            let number = || number.ok_or_else(|| invalid(format!("{key} must be a number")));

            // Go matches JSON keys case-insensitively.
            match key.to_lowercase().as_str() {
                "maxsize" if number()? > 0 => {
                    rotation.file_bytes_max = number()?.saturating_mul(MB);
                }
                "maxsize" => {}
                "maxbackups" => {
                    rotation.files_max = usize::try_from(number()?).unwrap_or(usize::MAX);
                }
                "maxage" => rotation.days_max = number()?,
                "compress" => {
                    let compress = value.as_bool();
                    rotation.compress =
                        compress.ok_or_else(|| invalid(format!("{key} must be true or false")))?;
                }
                _ if value.as_bool() == Some(false) => {}
                _ => ignored.push(key.clone()),
            }
        }
        Ok((rotation, ignored))
    }
}

/// The current log file, which is rotated when it is full.
#[derive(Debug)]
pub struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    bytes: u64,
}

impl RotatingFile {
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let file = append_to(path)?;
        let bytes = file.metadata()?.len();
        Ok(RotatingFile { path: path.to_path_buf(), rotation, file, bytes })
    }

    pub fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let full = self.bytes + line.len() as u64 > self.rotation.file_bytes_max;
        if full && self.bytes > 0 {
            self.rotate(SystemTime::now())?;
        }

        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let (before, after) = self.name_parts();
        // Use millisecond precision, and avoid colons, which some file systems reject.
        let when = DateTime::<Utc>::from(now).format("%Y-%m-%dT%H-%M-%S%.3f");
        let rotated = self.path.with_file_name(format!("{before}{when}{after}"));
        std::fs::rename(&self.path, &rotated)?;

        if self.rotation.compress {
            // Compress in the background, so that logging does not block. On failure the file stays
            // uncompressed.
            let compress = move || drop(compress_file(&rotated));
            if let Err(error) = quorate_engine::io::threads::spawn("log-gzip", compress) {
                tracing::error!(task = "log-gzip", %error, "failed to start a thread");
            }
        }

        self.file = append_to(&self.path)?;
        self.bytes = 0;
        self.remove_old(now, &before, &after)
    }

    /// Returns the text before and after the timestamp in the name of a rotated file.
    fn name_parts(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.map(|p| p.to_string_lossy().into_owned());
        let stem = part(self.path.file_stem()).unwrap_or_default();
        let extension = part(self.path.extension()).map_or(String::new(), |e| format!(".{e}"));
        (format!("{stem}-"), extension)
    }

    fn remove_old(&self, now: SystemTime, before: &str, after: &str) -> io::Result<()> {
        let folder = match self.path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };

        // Group the rotated files by name: one that is being compressed exists as both `X.log` and
        // `X.log.gz`.
        let mut backups: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for entry in std::fs::read_dir(folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let plain = name.strip_suffix(GZIP_EXTENSION).and_then(|name| name.strip_suffix('.'));
            let plain = plain.unwrap_or(&name);
            let time = plain.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            if time.is_some_and(is_timestamp) {
                backups.entry(plain.to_string()).or_default().push(folder.join(&name));
            }
        }

        let age = Duration::from_secs(self.rotation.days_max.saturating_mul(86_400));
        // The names contain the timestamp, so this visits the backups from newest to oldest.
        for (newer, paths) in backups.values().rev().enumerate() {
            let too_many = self.rotation.files_max > 0 && newer >= self.rotation.files_max;
            for path in paths {
                let written = || std::fs::metadata(path).and_then(|data| data.modified());
                let too_old = self.rotation.days_max > 0
                    && written().is_ok_and(|at| now.duration_since(at).is_ok_and(|old| old > age));
                if too_many || too_old {
                    match std::fs::remove_file(path) {
                        // Not an error: the compression thread deleted the file after the directory
                        // was listed.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        removed => removed?,
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns whether `text` looks like the time in the name of a rotated file.
fn is_timestamp(text: &str) -> bool {
    text.len() == "2026-01-02T03-04-05.678".len() && text.starts_with(char::is_numeric)
}

/// Extension of compressed log files.
const GZIP_EXTENSION: &str = "gz";

/// Replaces a file with its gzip-compressed copy.
fn compress_file(path: &Path) -> io::Result<()> {
    let compressed = File::create(crate::with_suffix(path, GZIP_EXTENSION))?;
    let mut encoder = flate2::write::GzEncoder::new(compressed, flate2::Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?;
    std::fs::remove_file(path)
}

pub(crate) fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_settings_are_understood() {
        let default = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false}"#;
        let all = Rotation { file_bytes_max: 100 * MB, files_max: 0, days_max: 0, compress: false };
        assert_eq!(Rotation::parse(default), Ok((all, vec![])));
        assert_eq!(Rotation::parse(r#"{"MaxSize":0}"#), Ok((all, vec![])));
        let some = Rotation { file_bytes_max: MB, files_max: 2, days_max: 3, compress: true };
        let text = r#"{"maxsize":1,"maxbackups":2,"maxage":3,"compress":true,"localtime":true}"#;
        assert_eq!(Rotation::parse(text), Ok((some, vec!["localtime".to_string()])));
        for bad in ["", "7", r#"{"maxsize": "1"}"#, r#"{"maxage": "1"}"#] {
            let error = Rotation::parse(bad).expect_err(bad);
            assert!(error.starts_with("improperly formatted log rotation config"), "{error}");
        }
    }

    #[test]
    fn a_full_file_is_rotated_and_the_oldest_are_deleted() {
        let folder = std::env::temp_dir().join(format!("quorate-rotate-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let path = folder.join("q.log");
        std::fs::write(folder.join("q-notes.log"), "mine").expect("written");
        let rotation = Rotation { file_bytes_max: 10, files_max: 2, days_max: 0, compress: false };
        let mut file = RotatingFile::open(&path, rotation).expect("opened");
        for line in ["first\n", "second\n", "third\n", "fourth\n"] {
            file.write(line.as_bytes()).expect("written");
            // Rotated names have millisecond precision, so wait to keep them distinct.
            std::thread::sleep(Duration::from_millis(2));
        }
        let mut names: Vec<String> = std::fs::read_dir(&folder)
            .expect("readable")
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8"))
            .collect();
        names.sort();
        let read = |name: &str| std::fs::read_to_string(folder.join(name)).expect("readable");
        assert_eq!(names.len(), 4, "{names:?}");
        assert_eq!((read(&names[0]), read(&names[1])), ("second\n".into(), "third\n".into()));
        assert_eq!((read("q-notes.log"), read("q.log")), ("mine".into(), "fourth\n".into()));
        // Compressed files also count towards the limit.
        compress_file(&folder.join(&names[0])).expect("packed");
        assert!(folder.join(format!("{}.gz", names[0])).exists());
        file.write(b"fifth, long\n").expect("written");
        assert!(!folder.join(format!("{}.gz", names[0])).exists(), "the oldest is gone");
        std::fs::remove_dir_all(&folder).expect("removed");
    }

    #[test]
    fn a_backup_that_is_being_compressed_counts_once() {
        let folder = std::env::temp_dir().join(format!("quorate-gzip-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let backups = ["1.000.log.gz", "2.000.log.gz", "3.000.log", "3.000.log.gz"]
            .map(|end| folder.join(format!("q-2026-01-02T03-04-0{end}")));
        for path in &backups {
            std::fs::write(path, "lines").expect("written");
        }
        let rotation = Rotation { file_bytes_max: 10, files_max: 2, days_max: 0, compress: true };
        let file = RotatingFile::open(&folder.join("q.log"), rotation).expect("opened");
        file.remove_old(SystemTime::now(), "q-", ".log").expect("pruned");
        assert_eq!(backups.map(|path| path.exists()), [false, true, true, true]);
        std::fs::remove_dir_all(&folder).expect("removed");
    }
}
