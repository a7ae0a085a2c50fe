//! Reads snapshots that are compressed with gzip or zip. The format is detected from the content,
//! not the file name. The snapshot is unpacked into a temporary file, because reading it needs
//! random access.

use super::backup_location::temporary;
use crate::common::progress::Progress;
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use quorate::backup::WalSource;
use rawzip::{CompressionMethod, RECOMMENDED_BUFFER_SIZE, ZipArchive};
use std::error::Error;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

const GZIP: [u8; 3] = [0x1f, 0x8b, 8];
const ZIP: [u8; 4] = *b"PK\x03\x04";

/// An uncompressed backup file: the original, or a temporary unpacked copy that is deleted on drop.
pub struct UnpackedFile {
    pub path: PathBuf,
    /// The compressed file of which `path` is an unpacked copy, or `None` if `path` is the original
    /// file.
    packed: Option<PathBuf>,
}

impl UnpackedFile {
    /// Unpacks `file` if it is compressed: into `dir` if that exists, and otherwise into the
    /// temporary directory.
    pub fn of(file: &Path, dir: Option<&Path>) -> Result<UnpackedFile, String> {
        // Opening a named pipe would wait for a writer.
        if std::fs::metadata(file).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
            return Err(format!(
                "{} is a pipe, but a snapshot is not read in order: copy it to a file first",
                file.display()
            ));
        }

        let Some((packed, is_zip)) = open_if_compressed(file) else {
            // Resolve links and `..`, so that the WAL next to the file is found however the path is
            // spelled.
            let path = std::fs::canonicalize(file).unwrap_or_else(|_| file.to_path_buf());
            return Ok(UnpackedFile { path, packed: None });
        };

        let mut path = temporary("unpacked");
        if let Some(dir) = dir
            && dir.is_dir()
            && let Some(name) = path.file_name()
        {
            path = dir.join(name);
        }
        let failed = |error: &dyn Error| {
            format!("cannot unpack {} into {}: {error}", file.display(), path.display())
        };

        // Remove any copy left by a killed process that had the same PID. Create the new copy
        // readable only by its owner, because it holds the cluster's secrets.
        let _ = std::fs::remove_file(&path);
        let copy = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let mut copy = copy.map_err(|error| failed(&error))?;

        // Create the result first, because dropping it removes the copy if unpacking fails.
        let readable = UnpackedFile { path: path.clone(), packed: Some(file.to_path_buf()) };
        let _progress = Progress::of_reading("unpack", file, 1);
        unpack(packed, is_zip, &mut copy).map_err(|error| failed(&*error))?;
        Ok(readable)
    }

    /// Returns where to read the WAL from if this file is a store file. The result is `requested`,
    /// with one exception: a temporary unpacked copy has no WAL next to it, so `WalSource::Beside`
    /// becomes `WalSource::Ignore`.
    pub fn wal(&self, requested: WalSource) -> WalSource {
        match (requested, &self.packed) {
            (WalSource::Beside, Some(_)) => WalSource::Ignore,
            (requested, _) => requested,
        }
    }

    /// Returns the text of `error` for the user. Any mention of the temporary unpacked copy is
    /// replaced by the name of the compressed file.
    pub fn explain(&self, error: impl ToString) -> String {
        let Some(packed) = &self.packed else { return error.to_string() };
        let name = format!("the content of {}", packed.display());
        error.to_string().replace(&*self.path.to_string_lossy(), &name)
    }
}

impl Drop for UnpackedFile {
    fn drop(&mut self) {
        if self.packed.is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Returns the open file and whether it is a zip archive, or `None` unless it can be read and is
/// compressed.
fn open_if_compressed(path: &Path) -> Option<(File, bool)> {
    let file = File::open(path).ok()?;
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, 0).ok()?;

    let is_zip = magic == ZIP;
    (is_zip || magic.starts_with(&GZIP)).then_some((file, is_zip))
}

/// Decompresses `packed` into `copy`, and verifies the archive's checksum.
fn unpack(packed: File, is_zip: bool, copy: &mut File) -> Result<(), Box<dyn Error>> {
    let modified = packed.metadata()?.modified()?;
    if is_zip {
        unzip(packed, copy)?;
    } else {
        io::copy(&mut MultiGzDecoder::new(packed), copy)?;
    }

    // Give the copy the original's modification time, because the tools use that time to report the
    // age of an etcd snapshot.
    Ok(copy.set_modified(modified)?)
}

fn unzip(packed: File, copy: &mut File) -> Result<(), Box<dyn Error>> {
    let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
    let archive = ZipArchive::from_file(packed, &mut buffer)?;

    let mut entries = archive.entries(&mut buffer);
    let mut found = None;
    while let Some(entry) = entries.next_entry()? {
        // macOS adds an attribute file under `__MACOSX/` for each file.
        if entry.is_dir() || entry.file_path().as_ref().starts_with(b"__MACOSX/") {
            continue;
        }
        if entry.flags().is_encrypted() {
            return Err("the archive is encrypted: extract the snapshot with unzip, then use the \
                extracted file"
                .into());
        }
        if found.replace((entry.wayfinder(), entry.compression_method())).is_some() {
            return Err(
                "the archive has more than one file: extract the snapshot with unzip, then use the \
                 extracted file".into()
            );
        }
    }

    let (position, method) = found.ok_or("the archive has no file")?;
    let entry = archive.get_entry(position)?;
    let content: Box<dyn io::Read> = match method {
        CompressionMethod::STORE => Box::new(entry.reader()),
        CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(entry.reader())),
        other => {
            return Err(format!(
                "compression method {other:?} is not supported: extract the snapshot with unzip, \
                 then use the extracted file"
            )
            .into());
        }
    };

    io::copy(&mut entry.verifying_reader(content), copy)?;
    Ok(())
}
