//! Opens the location of a continuous backup, which is a directory or a bucket, as a
//! `continuous::ObjectStore`. Also manages the scratch directory for temporary files.

mod directory;

use crate::client::connection::timeout;
use crate::output_file::make_private;
use bytes::Bytes;
use clap::Args;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Key;
use object_store::{GetOptions, GetRange, MultipartUpload, ObjectStoreExt as _, PutPayload};
use quorate::continuous::{Chunks, Location, Object, ObjectStore, Sink, is_history_name};
use quorate_engine::io::{BoxFutureRef, OsDisk};
use quorate_engine::tls::TlsOptions;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustix::fs::Mode;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;

/// Size of one part of a multipart upload. S3 accepts up to 10,000 parts of at least 5 MiB each.
/// Cloudflare R2 also requires all parts but the last to have the same size.
const PART_BYTES: usize = 8 << 20;
/// The timeout of an upload request, as a multiple of `--store-timeout`. Uploads get more time than
/// other requests, because their progress cannot be observed until they end.
const UPLOAD_TIMEOUTS: u32 = 10;
/// A download fails after this many consecutive requests have delivered no data.
const DOWNLOAD_ATTEMPTS: u32 = 3;
/// A partially written file in a backup directory is deleted once it is this old. It is assumed to
/// be left over from a killed process.
const PART_AGE: Duration = Duration::from_secs(3600);
const SCRATCH_PREFIX: &str = ".quorate-scratch-";

#[derive(Args, Clone)]
pub struct LocationFlags {
    /// For a continuous backup: how long to wait for a response from the object store before a request fails
    #[arg(long, default_value = "30s", value_parser = timeout, env = "QUORATE_STORE_TIMEOUT")]
    #[arg(value_name = "DURATION")]
    store_timeout: Duration,
    /// For a continuous backup: directory for temporary, uncompressed snapshot files. The directory must exist
    #[arg(long, env = "QUORATE_SCRATCH_DIR")]
    scratch_dir: Option<PathBuf>,
}

/// An open backup location (a directory or a bucket). Dropping this value removes the scratch
/// directory that holds its temporary files.
pub struct OpenLocation {
    pub location: Location,
    store: Arc<Store>,
    _scratch: Option<Scratch>,
}

/// What a command does with a location.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    /// Writes a backup. The directory is created if it does not exist, and every file that the
    /// process creates from then on is private.
    Write,
    /// Lists the contents of the backup. This needs no scratch directory.
    List,
    /// Reads the backup. The scratch directory for temporary files is created under the given path,
    /// if possible.
    Read(Option<&'a Path>),
}

/// Returns whether `path` names a continuous backup (a URL or a directory) rather than a snapshot
/// file.
pub fn is_location(path: &Path) -> bool {
    path.to_string_lossy().contains("://") || path.is_dir()
}

impl LocationFlags {
    /// Opens the backup location `name`, which is a directory or a URL (`s3://bucket/path`, `gs://`
    /// or `az://`).
    pub fn open(&self, name: &str, purpose: Purpose<'_>) -> Result<OpenLocation, String> {
        crate::common::parse_args::refuse_dash(name).map_err(|why| format!("{name}: {why}"))?;

        let directory =
            if name.contains("://") { name.strip_prefix("file://") } else { Some(name) };
        let opened = match directory {
            Some(directory) => open_directory(Path::new(directory), purpose),
            None => open_bucket(name),
        };
        let (inner, prefix) = opened.map_err(|why| format!("{name}: {why}"))?;

        let store = Arc::new(Store {
            inner,
            prefix,
            directory: directory.map(PathBuf::from),
            timeout: self.store_timeout,
            aborts: Mutex::default(),
        });

        // Try several parents for the scratch directory, because a container image may have no
        // temporary directory.
        let temporary = std::env::temp_dir();
        let current = Path::new(".");
        let candidates: Vec<&Path> = match (&self.scratch_dir, purpose) {
            (_, Purpose::List) => Vec::new(),
            (Some(chosen), _) => vec![chosen],
            (None, Purpose::Write) => {
                [&temporary, current].into_iter().chain(directory.map(Path::new)).collect()
            }
            (None, Purpose::Read(preferred)) => {
                preferred.into_iter().chain([&temporary, current]).collect()
            }
        };
        let scratch =
            if candidates.is_empty() { None } else { Some(Scratch::create(&candidates)?) };

        let path = scratch.as_ref().map(|scratch| scratch.path.clone()).unwrap_or_default();
        let location = Location { store: store.clone(), disk: Arc::new(OsDisk), scratch: path };
        Ok(OpenLocation { location, store, _scratch: scratch })
    }
}

impl OpenLocation {
    /// Closes the location. Waits for the requests that abort unfinished multipart uploads.
    pub async fn close(self) {
        let aborts =
            std::mem::take(&mut *self.store.aborts.lock().unwrap_or_else(PoisonError::into_inner));
        aborts.join_all().await;
    }
}

type Opened = (Box<dyn object_store::ObjectStore>, Key);

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn open_directory(directory: &Path, purpose: Purpose<'_>) -> Result<Opened, String> {
    if matches!(purpose, Purpose::Write) {
        // A backup holds all of the cluster's secrets. `object_store` has no option for the mode of
        // what it creates, so only the umask can keep that private.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        std::fs::create_dir_all(directory).map_err(text)?;
        make_histories_private(directory);
        remove_partial_files(directory);
    } else {
        let metadata = directory
            .metadata()
            .map_err(|error| format!("there is no backup at this location: {error}"))?;
        if !metadata.is_dir() {
            let why = "a continuous backup must be a directory, but this location is a file";
            return Err(why.to_string());
        }
    }

    let store = LocalFileSystem::new_with_prefix(directory).map_err(text)?;
    Ok((Box::new(store.with_fsync(true).with_automatic_cleanup(true)), Key::default()))
}

fn open_bucket(url: &str) -> Result<Opened, String> {
    if cfg!(not(feature = "cloud")) {
        let why = "this build supports only directories as backup locations: for object storage, \
                   install a release package or build with --features cloud";
        return Err(why.to_string());
    }

    // Install a default crypto provider, because rustls does not choose one when several are
    // compiled in.
    let provider = quorate_engine::tls::suites::provider(&TlsOptions::default())?;
    let _ = rustls::crypto::CryptoProvider::clone(&provider).install_default();

    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    object_store::parse_url_opts(&url::Url::parse(url).map_err(text)?, options(variables))
        .map_err(text)
}

/// Returns the options for `object_store`, taken from the cloud providers' environment variables.
/// All other variables are dropped. Otherwise `object_store` would treat unrelated variables with
/// generic names, such as `token` or `region`, as its own options.
fn options(variables: impl Iterator<Item = (String, String)>) -> Vec<(String, String)> {
    let is_provider_variable = |name: &str| {
        // `IDENTITY_ENDPOINT` is for Azure's managed identities, although it lacks the `AZURE_`
        // prefix.
        ["AWS_", "GOOGLE_", "AZURE_"].iter().any(|it| name.starts_with(it))
            || name == "IDENTITY_ENDPOINT"
    };

    // Effectively disable the HTTP client's timeout, which would limit the total time of a
    // download. `Store` has its own timeout, which expires only when no data arrives.
    let defaults = [("timeout".to_string(), "30days".to_string())];
    defaults.into_iter().chain(variables.filter(|(name, _)| is_provider_variable(name))).collect()
}

fn entries(directory: &Path) -> impl Iterator<Item = std::fs::DirEntry> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().flatten()
}

fn age(entry: &std::fs::DirEntry) -> Duration {
    let written = entry.metadata().and_then(|meta| meta.modified()).ok();
    written.and_then(|written| written.elapsed().ok()).unwrap_or_default()
}

/// Closes the histories that were copied here, or written by an earlier release. The location
/// itself keeps its mode, because it may be a volume that holds other things too.
fn make_histories_private(directory: &Path) {
    for entry in entries(directory) {
        if entry.file_name().to_str().is_some_and(is_history_name)
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
            && let Ok(history) = File::open(entry.path())
        {
            make_private(&history, entry.path().display());
        }
    }
}

fn remove_partial_files(directory: &Path) {
    for file in entries(directory).flat_map(|history| entries(&history.path())) {
        if file.file_name().to_string_lossy().contains(".gz#") && age(&file) > PART_AGE {
            let _ = std::fs::remove_file(file.path());
        }
    }
}

struct Store {
    inner: Box<dyn object_store::ObjectStore>,
    prefix: Key,
    /// Set if the location is a directory.
    directory: Option<PathBuf>,
    timeout: Duration,
    aborts: Mutex<JoinSet<()>>,
}

async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    tokio::time::timeout(limit, request).await.unwrap_or_else(|_| {
        let source = format!("no response within {limit:?} (see --store-timeout)").into();
        Err(object_store::Error::Generic { store: "object store", source })
    })
}

/// A multipart upload that is aborted on drop unless it has completed. Otherwise its uploaded parts
/// would stay in the bucket, where they cost money but do not appear in listings.
struct Upload<'a> {
    store: &'a Store,
    upload: Option<Box<dyn MultipartUpload>>,
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let Some(mut upload) = self.upload.take() else { return };
        let limit = self.store.timeout;
        let mut aborts = self.store.aborts.lock().unwrap_or_else(PoisonError::into_inner);

        // Collect the aborts that have ended, so that the set does not grow in a long backup.
        while aborts.try_join_next().is_some() {}

        aborts.spawn(async move {
            if let Err(error) = with_timeout(limit, upload.abort()).await {
                eprintln!(
                    "warning: an unfinished upload could not be aborted, so its parts may \
                    remain in the bucket: {error}"
                );
            }
        });
    }
}

/// Returns the next part of an upload, and whether it is the last part. `rest` carries the end of a
/// chunk over to the following part.
async fn next_part(chunks: Chunks<'_>, rest: &mut Bytes) -> Result<(PutPayload, bool), String> {
    let mut part = Vec::<Bytes>::new();
    let mut bytes = 0;
    while bytes < PART_BYTES {
        if rest.is_empty() {
            let Some(chunk) = chunks.next() else { break };
            *rest = chunk?;
        }

        let taken = rest.len().min(PART_BYTES - bytes);
        part.push(rest.split_to(taken));
        bytes += taken;

        // Yield after each chunk, because `chunks.next()` compresses data on this thread, and the
        // backup's watch streams run on the same thread.
        tokio::task::yield_now().await;
    }
    Ok((part.into_iter().collect(), bytes < PART_BYTES))
}

impl Store {
    fn key(&self, name: &str) -> Key {
        name.split('/').fold(self.prefix.clone(), |key, part| key.join(part))
    }

    async fn upload(&self, key: Key, chunks: Chunks<'_>) -> Result<(), String> {
        let limit = self.timeout * UPLOAD_TIMEOUTS;
        let mut rest = Bytes::new();
        let (mut part, mut is_last) = next_part(chunks, &mut rest).await?;
        if is_last {
            return with_timeout(limit, self.inner.put(&key, part)).await.map(drop).map_err(text);
        }

        let upload =
            with_timeout(self.timeout, self.inner.put_multipart(&key)).await.map_err(text)?;
        let mut guard = Upload { store: self, upload: None };
        let upload = guard.upload.insert(upload);

        while part.content_length() > 0 {
            with_timeout(limit, upload.put_part(part)).await.map_err(text)?;
            if is_last {
                break;
            }
            (part, is_last) = next_part(chunks, &mut rest).await?;
        }

        with_timeout(limit, upload.complete()).await.map_err(text)?;
        guard.upload = None;
        Ok(())
    }

    /// Downloads an object. There is no time limit while data keeps arriving, and a broken request
    /// is resumed at its last offset.
    async fn download(&self, key: Key, sink: Sink<'_>) -> Result<(), String> {
        let mut offset = 0;
        let mut version = None;
        let mut attempts = 0;

        loop {
            // With `if_match`, a resumed download fails if the object has been replaced meanwhile.
            let range = (offset > 0).then_some(GetRange::Offset(offset));
            let options = GetOptions { range, if_match: version.clone(), ..GetOptions::default() };
            attempts += 1;

            let error = match with_timeout(self.timeout, self.inner.get_opts(&key, options)).await {
                Ok(answer) => {
                    let size = answer.meta.size;
                    version.clone_from(&answer.meta.e_tag);

                    let mut body = answer.into_stream();
                    loop {
                        match with_timeout(self.timeout, async { body.next().await.transpose() })
                            .await
                        {
                            Ok(Some(chunk)) => {
                                offset += chunk.len() as u64;
                                attempts = 0;
                                sink(chunk)?;
                            }
                            _ if offset >= size => return Ok(()),
                            Ok(None) => {
                                break format!("the download ended after {offset} of {size} bytes");
                            }
                            Err(error) => break text(error),
                        }
                    }
                }
                Err(error @ object_store::Error::Generic { .. }) => text(error),
                Err(error) => return Err(text(error)),
            };

            if attempts >= DOWNLOAD_ATTEMPTS {
                return Err(error);
            }
        }
    }
}

impl ObjectStore for Store {
    fn list(&self) -> BoxFutureRef<'_, Result<Vec<Object>, String>> {
        Box::pin(async move {
            let mut found = Vec::new();

            if let Some(root) = &self.directory {
                let mut objects = directory::list(root.clone());
                while let Some(object) =
                    with_timeout(self.timeout, async { Ok(objects.recv().await) })
                        .await
                        .map_err(text)?
                {
                    found.push(object?);
                }
                return Ok(found);
            }

            let mut objects = self.inner.list(Some(&self.prefix));
            while let Some(object) =
                with_timeout(self.timeout, async { objects.next().await.transpose() })
                    .await
                    .map_err(text)?
            {
                let parts = object.location.prefix_match(&self.prefix).into_iter().flatten();
                let parts: Vec<String> = parts.map(|part| part.as_ref().to_string()).collect();
                found.push(Object { name: parts.join("/"), bytes: object.size });
            }
            Ok(found)
        })
    }

    fn get<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.download(self.key(name), sink))
    }

    fn put<'a>(
        &'a self,
        name: &'a str,
        chunks: Chunks<'a>,
    ) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(self.upload(self.key(name), chunks))
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFutureRef<'a, Result<(), String>> {
        Box::pin(async move {
            match with_timeout(self.timeout, self.inner.delete(&self.key(name))).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted.map_err(text),
            }
        })
    }
}

/// A private directory for temporary files. Its process holds a file lock on it. An unlocked
/// directory was therefore left by a killed process, and can be removed.
struct Scratch {
    path: PathBuf,
    _lock: File,
}

impl Scratch {
    fn create(candidates: &[&Path]) -> Result<Scratch, String> {
        let mut failures = Vec::new();
        for parent in candidates {
            match Scratch::create_in(parent) {
                Ok(scratch) => return Ok(scratch),
                Err(error) => failures.push(format!("{}: {error}", parent.display())),
            }
        }
        Err(format!(
            "cannot create a scratch directory ({}); choose a directory with --scratch-dir",
            failures.join("; ")
        ))
    }

    fn create_in(parent: &Path) -> std::io::Result<Scratch> {
        for entry in entries(parent) {
            // Remove abandoned scratch directories. A running process keeps its directory locked,
            // so one that can be locked is abandoned. Skip new directories, because their process
            // may not have taken the lock yet.
            if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX)
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
                && age(&entry) > Duration::from_secs(10)
                && File::open(entry.path()).is_ok_and(|directory| directory.try_lock().is_ok())
            {
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }

        let mut random = [0; 8];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| std::io::Error::other("cannot generate a random name"))?;
        let path = parent.join(format!("{SCRATCH_PREFIX}{:x}", u64::from_be_bytes(random)));
        DirBuilder::new().mode(0o700).create(&path)?;

        let lock = File::open(&path)?;
        // The lock keeps other processes from removing this directory as abandoned. Ignore a
        // failure: on a file system without locks, other processes cannot lock the directory
        // either, so they never remove it.
        let _ = lock.try_lock();
        Ok(Scratch { path, _lock: lock })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

/// Returns a path for a temporary file of this process, and removes such files left by killed
/// processes.
pub fn temporary(what: &str) -> PathBuf {
    let dir = std::env::temp_dir();
    let dir = if dir.is_dir() { dir } else { ".".into() };

    let prefix = format!("quorate-{what}-");
    for entry in entries(&dir) {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        let process = process.filter(|process| process.parse::<u32>().is_ok());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }

    dir.join(format!("{prefix}{}", std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_parts_but_the_last_have_one_size() {
        let data = Bytes::from((0..=250).collect::<Vec<u8>>().repeat(2 * PART_BYTES / 250));
        for chunk_bytes in [100_003, PART_BYTES, data.len()] {
            let mut chunks = data.chunks(chunk_bytes).map(|chunk| Ok(data.slice_ref(chunk)));
            let mut rest = Bytes::new();
            for expected in data.chunks(PART_BYTES) {
                let (part, is_last) = next_part(&mut chunks, &mut rest).await.unwrap();
                assert!(Bytes::from(part) == expected, "with chunks of {chunk_bytes} bytes");
                assert_eq!(is_last, expected.len() < PART_BYTES);
            }
        }
    }

    #[test]
    fn only_a_providers_variables_are_options() {
        let names = ["TOKEN", "REGION", "ENDPOINT", "TIMEOUT", "AWS_REGION", "AZURE_CLIENT_ID"];
        let taken = options(names.into_iter().map(|name| (name.to_string(), "x".to_string())));
        let taken: Vec<_> = taken.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(taken, ["timeout", "AWS_REGION", "AZURE_CLIENT_ID"]);
    }
}
