//! `quorateutl snapshot restore`: a backup becomes the data directory of a new cluster's member.
//!
//! The flags are the server's, and mean what they mean there: who the member is and who the others are is
//! worked out by the very code that founds a cluster.

use super::follow::Chosen;
use super::place::Place;
use crate::progress::Progress;
use crate::{Exit, beside, serve, server_config};
use clap::Args;
use quorate::backup::{self, Source};
use quorate::btree::Store;
use quorate::io::{Disk, OsDisk, tokio_backend};
use quorate::mvcc::Keyspace;
use quorate::node::restore::RestoreError;
use quorate::node::{Founding, RestoreConfig, RestoreSource, restore};
use quorate::types::{GroupId, KeyspaceInfo};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

#[derive(Args)]
pub struct Restore {
    /// A snapshot, or a copy of a server's member/snap/db, quorate's or etcd's; or what `backup run`
    /// writes to: a directory or a URL
    file: PathBuf,
    /// Of a continuous backup: the state at this revision; the newest if left out
    #[arg(long, conflicts_with = "to_time")]
    to_revision: Option<i64>,
    /// Of a continuous backup: the state at this time, as 2026-12-17T21:24:40Z
    #[arg(long, value_parser = seconds)]
    to_time: Option<i64>,
    /// Of a continuous backup that has several: the cluster's id
    #[arg(long)]
    cluster_id: Option<String>,
    /// The member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The directory to make; NAME.etcd if left out
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Another place for the log
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Every member of the new cluster, the same for each: name=URL,name=URL
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Makes the new cluster another one than any before
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Where the others reach this member
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Take a file that has no hash, as a copy of a data directory's file
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", action = clap::ArgAction::Set)]
    skip_hash_check: bool,
    /// Revisions to leave out behind the newest one, so that none comes twice for clients that have seen
    /// more than the backup has
    #[arg(long, default_value_t = 0)]
    bump_revision: u32,
    /// Count everything up to there as compacted, so that such clients list anew
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", action = clap::ArgAction::Set)]
    mark_compacted: bool,
    /// Taken for etcdutl's sake
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// A file that is compared with its sum while it is read.
struct Summed<'a> {
    source: Source,
    sum: Option<JoinHandle<Result<(), RestoreError>>>,
    runtime: &'a Runtime,
}

impl RestoreSource for Summed<'_> {
    fn fill(&mut self, store: &Store) -> Result<Vec<Keyspace>, RestoreError> {
        self.source.fill(store)
    }

    fn listed(&self) -> Result<BTreeMap<GroupId, KeyspaceInfo>, RestoreError> {
        self.source.listed()
    }

    fn confirm(&mut self) -> Result<(), RestoreError> {
        let sum = self.sum.take();
        sum.map_or(Ok(()), |sum| self.runtime.block_on(sum).expect("nobody ends it early"))
    }
}

/// The directories of `paths` that are not there yet, for an attempt that fails: the outer ones first.
fn missing<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Vec<PathBuf> {
    paths.into_iter().filter(|path| !path.exists()).map(Path::to_path_buf).collect()
}

/// Seconds since 1970.
fn seconds(text: &str) -> Result<i64, String> {
    let time = chrono::DateTime::parse_from_rfc3339(text);
    time.map(|time| time.timestamp()).map_err(|error| format!("{error}: say 2026-12-17T21:24:40Z"))
}

impl Restore {
    pub fn run(&self) -> Result<Exit, String> {
        if self.mark_compacted != (self.bump_revision > 0) {
            return Ok(Exit::fail(
                128,
                "Error: --mark-compacted required if --bump-revision > 0, and the other way round\n",
            ));
        }
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let (config, warnings) = match server_config(self.server_flags(), []) {
            Ok(config) => config,
            Err(exit) => return Ok(exit),
        };
        // Whoever's it is: nothing of it is touched.
        let taken = disk.exists(&config.data_dir.join("member/snap/db"));
        if taken.map_err(|error| error.to_string())? {
            let directory = config.data_dir.display();
            return Err(format!("data-dir \"{directory}\" not empty: a member is in it already"));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start: {error}"))?;
        let io = tokio_backend::io(runtime.handle().clone());
        let boot = runtime.block_on(serve::boot_config(&config, &io))?;
        let aside = beside(&config.data_dir, "unpacked");
        // Of an attempt that was killed.
        let _ = disk.unlink(&aside);
        let source = self.source(&disk, &runtime, &aside);
        let Founding::New { members, .. } = boot.founding else {
            unreachable!("there is no member, and the flags found one")
        };
        let (node, incarnation) = (boot.core.node, boot.core.incarnation);
        let mut wanted = RestoreConfig::new(&config.data_dir, members, node, incarnation);
        wanted.wal_dir = config.wal_dir.clone();
        wanted.skip_revisions = i64::from(self.bump_revision);
        let member = config.data_dir.join("member");
        let (snap, lock) = (member.join("snap"), member.join("lock"));
        let wal = config.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
        let made = missing([&*config.data_dir, &member, &snap, &wal]);
        let done = source.and_then(|mut source| {
            // Once for its sum, and once for what is in it.
            let _shown = Progress::of_reading(
                "restore",
                &self.file,
                if self.skip_hash_check { 1 } else { 2 },
            );
            restore(&disk, &mut *source, &wanted).map_err(|error| error.to_string())
        });
        if done.is_err() {
            if made.contains(&member) {
                let _ = disk.unlink(&lock);
            }
            // Those that are empty: nobody is to take them for a member's.
            made.iter().rev().for_each(|path| drop(std::fs::remove_dir(path)));
        }
        let _ = disk.unlink(&aside);
        let done = done?;
        let mut text: String = warnings.iter().map(|warning| format!("{warning}\n")).collect();
        for member in &wanted.members {
            let is_this = if member.id == node { ", which is this one" } else { "" };
            writeln!(
                text,
                "added member {} ({}) to cluster {}{is_this}",
                member.id,
                member.peer_urls.join(","),
                done.cluster
            )
            .expect("a String takes all");
        }
        let (file, directory) = (self.file.display(), config.data_dir.display());
        let revision = done.revisions[0].1;
        writeln!(text, "restored snapshot {file} into {directory}: revision {revision}")
            .expect("a String takes all");
        Ok(Exit::print(text))
    }

    fn source<'a>(
        &self,
        disk: &Arc<dyn Disk>,
        runtime: &'a Runtime,
        aside: &Path,
    ) -> Result<Box<dyn RestoreSource + 'a>, String> {
        let name = self.file.to_string_lossy();
        if name.contains("://") || self.file.is_dir() {
            let (place, until) = (Place::open(&name)?, (self.to_revision, self.to_time));
            let chosen = Chosen::new(&place, self.cluster_id.as_deref(), until, aside);
            return Ok(Box::new(runtime.block_on(chosen)?.read(place, runtime)));
        }
        if self.to_revision.is_some() || self.to_time.is_some() {
            return Err(
                "--to-revision and --to-time need a continuous backup: a snapshot is of one \
                        moment"
                    .to_string(),
            );
        }
        let source = backup::open(disk, &self.file).map_err(|error| error.to_string())?;
        let sum = source.sum().filter(|_| !self.skip_hash_check);
        let sum = sum.map(|sum| runtime.spawn_blocking(move || sum.check()));
        Ok(Box::new(Summed { source, sum, runtime }))
    }

    /// The flags that the server will be started with.
    fn server_flags(&self) -> Vec<OsString> {
        let mut flags = Vec::new();
        let mut flag = |name: &str, value: OsString| {
            let mut flag = OsString::from(format!("--{name}="));
            flag.push(value);
            flags.push(flag);
        };
        flag("name", self.name.clone().into());
        flag("initial-cluster", self.initial_cluster.clone().into());
        flag("initial-cluster-token", self.initial_cluster_token.clone().into());
        flag("initial-advertise-peer-urls", self.initial_advertise_peer_urls.clone().into());
        if let Some(directory) = &self.data_dir {
            flag("data-dir", directory.into());
        }
        if let Some(directory) = &self.wal_dir {
            flag("wal-dir", directory.into());
        }
        flags
    }
}
