//! Where a continuous backup is kept: a directory, or a bucket of an object store.
//!
//! ```text
//! <history>/<revision>.<time>.<users>.base.gz       a snapshot
//! <history>/<first>-<last>.<time>.changes.gz        the revisions after it, some at a time
//! ```
//!
//! A history is `<cluster id>-<time>`: a cluster that was put back has revisions once more, with other
//! contents, and begins another one. Times are seconds since 1970 and say when it was written; `users` tells
//! states of users and roles apart. All numbers are hexadecimal. What files themselves say of their age does
//! not count: they may be copied.

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Location;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart};
use quorate::backup::{self, Changes, Source};
use quorate::io::{Disk, OsDisk};
use quorate::tls::TlsOptions;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt as _;

/// Bytes read from a file at once.
const READ_BYTES: usize = 1 << 20;
/// Parts of one upload that are under way at once.
const PARTS_MAX: usize = 4;

/// Since when nobody has written to a part of a file that no upload will end.
const PART_AGE: Duration = Duration::from_secs(3600);
/// What changes may be unpacked to: many times what one file is given.
const UNPACKED_BYTES_MAX: usize = 512 << 20;

/// A few bytes may have been packed of very many.
struct Unpacked(Vec<u8>);

impl std::io::Write for Unpacked {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.0.len() + bytes.len() > UNPACKED_BYTES_MAX {
            let what = format!("it unpacks to more than {} MB", UNPACKED_BYTES_MAX >> 20);
            return Err(std::io::Error::other(what));
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub struct Place {
    store: Box<dyn ObjectStore>,
    prefix: Location,
}

/// One object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kept {
    /// The first and the last revision; the same for a base, which has all up to it.
    pub first: i64,
    pub last: i64,
    pub is_base: bool,
    /// Seconds since 1970.
    pub time: i64,
    /// Of a base: see `users_mark`.
    pub users: u64,
    pub bytes: u64,
    location: Location,
}

/// What belongs together: the newest base up to some revision, and the changes after it.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    pub base: Option<Kept>,
    pub after: Vec<Kept>,
    /// The first revision that is missing although later ones are there.
    pub gap: Option<i64>,
}

impl Chain {
    /// The newest revision in it.
    pub fn last(&self) -> i64 {
        let last = self.after.last().or(self.base.as_ref());
        last.map_or(0, |kept| kept.last)
    }

    /// The snapshot, if all is there.
    pub fn whole(&self) -> Result<&Kept, String> {
        match self.gap {
            Some(gap) => Err(format!("revision {gap} is missing, and later ones are there")),
            None => Ok(self.base.as_ref().ok_or("there is no snapshot from before that")?),
        }
    }

    /// Of what one cluster has there: the best for a restore up to `until`.
    pub fn new(kept: &[Kept], until: i64) -> Chain {
        let bases = kept.iter().filter(|kept| kept.is_base && kept.last <= until);
        let Some(base) = bases.max() else { return Chain::default() };
        let mut chain = Chain { base: Some(base.clone()), ..Chain::default() };
        let mut changes: Vec<&Kept> = kept.iter().filter(|kept| !kept.is_base).collect();
        changes.sort();
        for changes in changes {
            let next = chain.last() + 1;
            if changes.first <= next && changes.last >= next && next <= until {
                chain.after.push(changes.clone());
            } else if changes.first > next && next <= until {
                chain.gap.get_or_insert(next);
            }
        }
        chain
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Place {
    /// A directory, or a URL: `s3://bucket/path`, `gs://`, `az://`, with the usual variables for access.
    pub fn open(name: &str) -> Result<Place, String> {
        if !name.contains("://") {
            // What is in it is as secret as the cluster.
            let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(name);
            made.map_err(|error| format!("{name}: {error}"))?;
            sweep(Path::new(name));
            let store = LocalFileSystem::new_with_prefix(name).map_err(text)?;
            return Ok(Place {
                store: Box::new(store.with_fsync(true)),
                prefix: Location::default(),
            });
        }
        if cfg!(not(feature = "cloud")) {
            let why = "this build keeps backups in directories alone: packages, and cargo build \
                       --features cloud, know buckets";
            return Err(format!("{name}: {why}"));
        }
        // More than one of them may be asked for, and none is chosen by itself.
        let provider = quorate::tls::suites::provider(&TlsOptions::default())?;
        let _ = rustls::crypto::CryptoProvider::clone(&provider).install_default();
        let url = url::Url::parse(name).map_err(|error| format!("{name}: {error}"))?;
        let access = std::env::vars().map(|(name, value)| (name.to_lowercase(), value));
        let (store, prefix) = object_store::parse_url_opts(&url, access).map_err(text)?;
        Ok(Place { store, prefix })
    }

    fn at(&self, history: &str, name: &str) -> Location {
        self.prefix.clone().join(history.to_string()).join(name.to_string())
    }

    /// By history, each in the order of revisions. Other objects are passed over.
    pub async fn list(&self) -> Result<Vec<(String, Vec<Kept>)>, String> {
        let mut found = std::collections::BTreeMap::<String, Vec<Kept>>::new();
        let mut objects = self.store.list(Some(&self.prefix));
        while let Some(object) = objects.next().await {
            let object = object.map_err(text)?;
            let mut parts: Vec<_> = object.location.parts().collect();
            let (Some(name), Some(history)) = (parts.pop(), parts.pop()) else { continue };
            let Some(kept) = kept(name.as_ref(), object.size, &object.location) else { continue };
            found.entry(history.as_ref().to_string()).or_default().push(kept);
        }
        found.values_mut().for_each(|kept| kept.sort());
        Ok(found.into_iter().collect())
    }

    /// The newest history, of one cluster if its id is given.
    pub async fn newest(
        &self,
        cluster: Option<&str>,
    ) -> Result<Option<(String, Vec<Kept>)>, String> {
        let of = |history: &str| {
            let (id, time) = history.split_once('-')?;
            let time = i64::from_str_radix(time, 16).ok()?;
            cluster.is_none_or(|cluster| cluster == id).then_some(time)
        };
        let all = self.list().await?;
        Ok(all.into_iter().filter(|(name, _)| of(name).is_some()).max_by_key(|(name, _)| of(name)))
    }

    pub async fn put_base(
        &self,
        history: &str,
        (revision, time, users): (i64, i64, u64),
        file: &Path,
    ) -> Result<(), String> {
        let location = self.at(history, &format!("{revision:016x}.{time:x}.{users:x}.base.gz"));
        let mut file = File::open(file).map_err(text)?;
        let upload = self.store.put_multipart(&location).await.map_err(text)?;
        let mut upload = WriteMultipart::new(upload);
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let read = file.read(&mut buffer).map_err(text)?;
            if read == 0 {
                break;
            }
            packed.write_all(&buffer[..read]).map_err(text)?;
            upload.wait_for_capacity(PARTS_MAX).await.map_err(text)?;
            upload.write(&std::mem::take(packed.get_mut()));
        }
        upload.write(&packed.finish().map_err(text)?);
        upload.finish().await.map_err(text)?;
        Ok(())
    }

    pub async fn put_changes(&self, history: &str, changes: &Changes) -> Result<(), String> {
        let (Some(first), Some(last)) = (changes.changes.first(), changes.changes.last()) else {
            return Ok(());
        };
        let (first, last, time) = (first.revision, last.revision, last.time_ms / 1000);
        let name = format!("{first:016x}-{last:016x}.{time:x}.changes.gz");
        let mut packed = GzEncoder::new(Vec::new(), Compression::default());
        packed.write_all(&changes.encode()).map_err(text)?;
        let packed = packed.finish().map_err(text)?;
        self.store.put(&self.at(history, &name), packed.into()).await.map_err(text)?;
        Ok(())
    }

    pub async fn remove(&self, kept: &Kept) -> Result<(), String> {
        self.store.delete(&kept.location).await.map_err(text)
    }

    pub async fn changes(&self, kept: &Kept) -> Result<Changes, String> {
        let packed = self.store.get(&kept.location).await.map_err(text)?.bytes().await;
        let wrong = |what: String| format!("{} is damaged: {what}", kept.location);
        let mut unpacked = GzDecoder::new(Unpacked(Vec::new()));
        unpacked.write_all(&packed.map_err(text)?).map_err(|error| wrong(text(error)))?;
        let Unpacked(unpacked) = unpacked.finish().map_err(|error| wrong(text(error)))?;
        let changes =
            Changes::decode(&Bytes::from(unpacked)).map_err(|error| wrong(text(error)))?;
        let ends = |change: Option<&backup::Change>| change.map(|change| change.revision);
        let found = (ends(changes.changes.first()), ends(changes.changes.last()));
        if found != (Some(kept.first), Some(kept.last)) {
            return Err(wrong("it has other revisions than its name".into()));
        }
        Ok(changes)
    }

    /// The base as a file at `path`, which is compared with its sum.
    pub async fn base(&self, kept: &Kept, path: &Path) -> Result<backup::Snapshot, String> {
        let wrong = |what: String| format!("{} is damaged: {what}", kept.location);
        // Never through a link that somebody has put there, and for nobody else to read.
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let mut unpacked = GzDecoder::new(file.map_err(text)?);
        let mut packed = self.store.get(&kept.location).await.map_err(text)?.into_stream();
        while let Some(piece) = packed.next().await {
            let piece = piece.map_err(text)?;
            unpacked.write_all(&piece).map_err(|error| wrong(text(error)))?;
        }
        unpacked.finish().map_err(|error| wrong(text(error)))?;
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let source = backup::open(&disk, path).map_err(|error| wrong(text(error)))?;
        source.check_sum().map_err(|error| wrong(text(error)))?;
        match source {
            Source::Snapshot(snapshot) => Ok(snapshot),
            Source::Store(_) => Err(wrong("it is no snapshot".into())),
        }
    }
}

/// A name for a file that is needed while this process lives. Removes those of processes that were killed.
pub fn temporary(what: &str) -> PathBuf {
    let (dir, prefix) = (std::env::temp_dir(), format!("quorate-{what}-"));
    for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    dir.join(format!("{prefix}{}", std::process::id()))
}

/// Removes what uploads that were killed have left in a directory: nobody has written to it for an hour.
fn sweep(directory: &Path) {
    let below = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    for file in below(directory).flat_map(|history| below(&history.path())) {
        let is_part = file.file_name().to_string_lossy().contains(".gz#");
        let written = file.metadata().and_then(|meta| meta.modified()).ok();
        let age = written.and_then(|written| written.elapsed().ok()).unwrap_or_default();
        if is_part && age > PART_AGE {
            let _ = std::fs::remove_file(file.path());
        }
    }
}

/// What an object's name says.
fn kept(name: &str, bytes: u64, location: &Location) -> Option<Kept> {
    let number = |text: &str| i64::from_str_radix(text, 16).ok().filter(|number| *number > 0);
    let mut parts = name.split('.');
    let (revisions, time) = (parts.next()?, number(parts.next()?)?);
    let ends = revisions.split_once('-').unwrap_or((revisions, revisions));
    let (first, last) = (number(ends.0)?, number(ends.1)?);
    let (is_base, users) = match [parts.next()?, parts.next()?] {
        ["changes", "gz"] => (false, 0),
        [users, "base"] => (true, u64::from_str_radix(users, 16).ok()?),
        _ => return None,
    };
    Some(Kept { first, last, is_base, time, users, bytes, location: location.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(name: &str) -> Kept {
        super::kept(name, 0, &Location::from(name)).expect("a name")
    }

    #[test]
    fn a_chain_has_no_gap() {
        let all = [
            kept("000000000000000a.1.2.base.gz"),
            kept("000000000000000b-000000000000000f.2.changes.gz"),
            // What was written twice, by a backup that had not heard of the first one.
            kept("000000000000000c-0000000000000010.2.changes.gz"),
            kept("0000000000000014.3.2.base.gz"),
            kept("0000000000000015-0000000000000016.4.changes.gz"),
        ];
        let ends = |until| {
            let chain = Chain::new(&all, until);
            (chain.base.as_ref().map_or(0, |base| base.last), chain.after.len(), chain.last())
        };
        assert_eq!(ends(9), (0, 0, 0));
        assert_eq!(ends(10), (10, 0, 10));
        assert_eq!(ends(12), (10, 1, 15));
        assert_eq!(ends(16), (10, 2, 16));
        assert_eq!(ends(19), (10, 2, 16), "17 to 19 are lost");
        assert_eq!(ends(i64::MAX), (20, 1, 22));
        assert_eq!(super::kept("notes.txt", 0, &Location::from("notes.txt")), None);
        assert_eq!(Chain::new(&all, 12).gap, None);
        assert_eq!(Chain::new(&all, 19).gap, Some(17));
        assert_eq!(Chain::new(&all, i64::MAX).gap, None, "before the newest snapshot");
    }
}
