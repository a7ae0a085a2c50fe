//! A log file that is put aside when it is full: `q.log` becomes `q-2026-01-02T03-04-05.678.log`,
//! packed if the operator wants it, and of those that were put aside the oldest are removed.

use super::logging::timestamp;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// When a file is full, and what is kept of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub file_bytes_max: u64,
    /// Files that were put aside; 0 is without bound.
    pub files_max: usize,
    /// 0 is without bound.
    pub days_max: u64,
    /// Whether they are packed with gzip.
    pub compress: bool,
}

const MB: u64 = 1 << 20;

impl Rotation {
    /// Reads `--log-rotation-config-json`, and says what of it has no effect.
    pub fn parse(text: &str) -> Result<(Rotation, Vec<String>), String> {
        let wrong = |why: String| format!("improperly formatted log rotation config: {why}");
        let value: serde_json::Value =
            serde_json::from_str(text).map_err(|error| wrong(error.to_string()))?;
        let settings =
            value.as_object().ok_or_else(|| wrong("expected a JSON object".to_string()))?;
        let mut rotation =
            Rotation { file_bytes_max: 100 * MB, files_max: 0, days_max: 0, compress: false };
        let mut idle = Vec::new();
        for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
            // A negative limit is no limit, as 0 is.
            let number = value.as_u64().or(value.as_i64().map(|_| 0));
            let number = || number.ok_or_else(|| wrong(format!("{key} must be a number")));
            // Go reads keys in any case.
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
                        compress.ok_or_else(|| wrong(format!("{key} must be true or false")))?;
                }
                _ if value.as_bool() == Some(false) => {}
                _ => idle.push(key.clone()),
            }
        }
        Ok((rotation, idle))
    }
}

/// The file that is written now.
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
            self.put_aside(SystemTime::now())?;
        }
        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }

    fn put_aside(&mut self, now: SystemTime) -> io::Result<()> {
        let (before, after) = self.name_parts();
        let micros = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
        // To the millisecond, and without what some file systems do not take.
        let when = timestamp(micros)[..23].replace(':', "-");
        let aside = self.path.with_file_name(format!("{before}{when}{after}"));
        std::fs::rename(&self.path, &aside)?;
        if self.rotation.compress {
            // Nobody who logs waits for it. What cannot be packed stays as it is.
            std::thread::spawn(move || pack(&aside));
        }
        self.file = append_to(&self.path)?;
        self.bytes = 0;
        self.remove_old(now, &before, &after)
    }

    /// What stands before and after the time in the names of files that were put aside.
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
        let mut aside = Vec::new();
        for entry in std::fs::read_dir(folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let plain = name.strip_suffix(PACKED).and_then(|name| name.strip_suffix('.'));
            let plain = plain.unwrap_or(&name);
            let time = plain.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            if time.is_some_and(|time| time.len() == 23 && time.starts_with(char::is_numeric)) {
                aside.push(folder.join(name));
            }
        }
        // The time in the name orders them.
        aside.sort();
        aside.reverse();
        let age = Duration::from_secs(self.rotation.days_max.saturating_mul(86_400));
        for (newer, path) in aside.iter().enumerate() {
            let too_many = self.rotation.files_max > 0 && newer >= self.rotation.files_max;
            let written = || std::fs::metadata(path).and_then(|data| data.modified());
            let too_old = self.rotation.days_max > 0
                && written().is_ok_and(|at| now.duration_since(at).is_ok_and(|old| old > age));
            if too_many || too_old {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// The ending of packed files.
const PACKED: &str = "gz";

/// Replaces a file by its packed form.
fn pack(path: &Path) -> io::Result<()> {
    let packed = File::create(super::beside(path, PACKED))?;
    let mut encoder = flate2::write::GzEncoder::new(packed, flate2::Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?;
    std::fs::remove_file(path)
}

pub(super) fn append_to(path: &Path) -> io::Result<File> {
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
    fn a_full_file_is_put_aside_and_the_oldest_go() {
        let folder = std::env::temp_dir().join(format!("quorate-rotate-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let path = folder.join("q.log");
        std::fs::write(folder.join("q-notes.log"), "mine").expect("written");
        let rotation = Rotation { file_bytes_max: 10, files_max: 2, days_max: 0, compress: false };
        let mut file = RotatingFile::open(&path, rotation).expect("opened");
        for line in ["first\n", "second\n", "third\n", "fourth\n"] {
            file.write(line.as_bytes()).expect("written");
            // Names have milliseconds.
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
        // Packed ones count like the others.
        pack(&folder.join(&names[0])).expect("packed");
        assert!(folder.join(format!("{}.gz", names[0])).exists());
        file.write(b"fifth, long\n").expect("written");
        assert!(!folder.join(format!("{}.gz", names[0])).exists(), "the oldest is gone");
        std::fs::remove_dir_all(&folder).expect("removed");
    }
}
