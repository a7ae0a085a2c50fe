//! The `snapshot restore` command, which turns a backup into the data directory of one member of a
//! new cluster.
//!
//! The flags have the same meaning as the server's. The member and cluster IDs are computed by the
//! same code that bootstraps a cluster.

use super::backup::{StateFlags, describe};
use super::backup_file::{WalFlags, describe_restored};
use super::backup_location::{Purpose, is_location};
use super::decompress::UnpackedFile;
use crate::common::progress::Progress;
use crate::server::config::parse_cluster;
use crate::{Exit, server, server_config};
use clap::Args;
use quorate::backup::{self, Checksum, RestoreOptions, RestoreReport};
use quorate::continuous;
use quorate::member::RestoreConfig;
use quorate::member::restore::RestoreError;
use quorate_engine::boot::Bootstrap;
use quorate_engine::io::{Disk, OsDisk, tokio_backend};
use rustix::fs::Access;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::Runtime;

#[derive(Args)]
pub struct Restore {
    /// Backup to restore: a Quorate or etcd snapshot, a copy of a store file (member/snap/db), or the directory or URL of a continuous backup
    file: PathBuf,
    #[command(flatten)]
    state: StateFlags,
    /// Name of this member; must match its entry in --initial-cluster
    #[arg(long, default_value = "default")]
    name: String,
    /// Data directory to create (default: NAME.quorate, where NAME is the value of --name)
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory for the new member's WAL. Start the server with the same --wal-dir
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// All members of the new cluster as NAME=PEER_URL, comma-separated; use the same value for
    /// every member
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Token from which the new cluster's ID is derived. Use the same token for every member, but
    /// not the old cluster's token
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member, comma-separated
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Skip the snapshot's integrity hash check. Required for a file copied from a data directory, because such a file has no hash
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", action = clap::ArgAction::Set)]
    skip_hash_check: bool,
    /// Restore even if the backup lacks some keyspaces, or is known to lack their last writes. The new cluster will lack them too
    #[arg(long)]
    allow_incomplete: bool,
    /// Write the data directory in the format of the previous release. Pass
    /// --hold-cluster-version to the server too, so that a rollback to that release stays possible
    #[arg(long)]
    hold_cluster_version: bool,
    #[command(flatten)]
    source_wal: WalFlags,
    /// Skip exactly this many revisions; requires --mark-compacted unless it is 0. By default, the new cluster skips every revision that writes after the backup may have used. Pass 0 only if the backup has every write of a stopped cluster
    #[arg(long, value_parser = clap::value_parser!(i64).range(0..1 << 62))]
    bump_revision: Option<i64>,
    /// Mark all earlier revisions as compacted, which forces watching clients to reload their
    /// data. Requires --bump-revision
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value = "false", action = clap::ArgAction::Set)]
    mark_compacted: bool,
    /// Accepted for etcdutl compatibility; has no effect
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// Starts verifying the snapshot's checksum on another thread, and returns a function that waits
/// for the result. Implements `backup::BackgroundHash`.
fn hash_in_background(sum: Checksum) -> Box<dyn FnOnce() -> Result<(), RestoreError>> {
    let own = sum.clone();
    match std::thread::Builder::new().spawn(move || own.check()) {
        Ok(thread) => Box::new(|| thread.join().expect("hashing does not panic")),
        Err(_) => Box::new(move || sum.check()),
    }
}

impl Restore {
    pub fn run(&self) -> Result<Exit, String> {
        if self.mark_compacted != self.bump_revision.is_some_and(|count| count > 0) {
            return Ok(Exit::fail(
                128,
                "Error: --mark-compacted required if --bump-revision > 0, and --bump-revision \
                 required with --mark-compacted\n",
            ));
        }

        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let (mut config, warnings) = match server_config(self.server_flags(), []) {
            Ok(config) => config,
            Err(exit) => return Ok(exit),
        };

        // Use `--initial-cluster` exactly as given, as etcdutl does. This overrides
        // `server_config`, which replaces the flag's default value with a member list that matches
        // `--name`.
        config.initial_cluster =
            parse_cluster(&self.initial_cluster).map_err(|error| error.to_string())?;

        // Never overwrite an existing store, whichever member it belongs to.
        let taken = disk.exists(&config.data_dir.join("member/snap/db"));
        if taken.map_err(|error| error.to_string())? {
            let directory = config.data_dir.display();
            return Err(format!(
                "data-dir \"{directory}\" not empty: it already holds a member's data. Move the \
                 directory away, or choose another --data-dir"
            ));
        }

        let runtime = crate::common::tool_runtime()?;
        let io = tokio_backend::io(runtime.handle().clone());
        let boot = runtime.block_on(server::boot_config(&config, &io))?;
        let Bootstrap::New { members, .. } = boot.bootstrap else {
            unreachable!("an empty data directory always bootstraps a new cluster")
        };

        let (node, incarnation) = (boot.core.node, boot.core.incarnation);
        let mut wanted = RestoreConfig::new(&config.data_dir, members, node, incarnation);
        wanted.wal_dir = config.wal_dir.clone();
        wanted.skip_revisions = self.bump_revision;
        wanted.wall_ms = io.clock.wall_ms();

        let (done, state) = if is_location(&self.file) {
            self.restore_continuous(&disk, &runtime, &wanted)?
        } else {
            let done = self.restore_file(&disk, &wanted)?;
            eprint!("{}", describe_restored(&self.file, &done));
            (done, String::new())
        };

        let mut text: String = warnings.iter().map(|warning| format!("{warning}\n")).collect();
        text.push_str(&state);
        for member in &wanted.members {
            let is_this = if member.id == node { ", which is this one" } else { "" };
            writeln!(
                text,
                "added member {} ({}) to cluster {}{is_this}",
                member.id,
                member.peer_urls.join(","),
                done.cluster
            )
            .expect("writing to a String cannot fail");
        }

        let file = self.file.display();
        let directory = config.data_dir.display();
        let revision = done.keyspaces[0].revision + self.bump_revision.unwrap_or(0);
        writeln!(text, "restored snapshot {file} into {directory}: revision {revision}")
            .expect("writing to a String cannot fail");
        Ok(Exit::print(text))
    }

    /// Restores a continuous backup. Also returns the output lines that describe the restored
    /// state.
    fn restore_continuous(
        &self,
        disk: &Arc<dyn Disk>,
        runtime: &Runtime,
        wanted: &RestoreConfig,
    ) -> Result<(RestoreReport, String), String> {
        let name = self.file.to_string_lossy();

        // Put the scratch directory next to the data directory. The uncompressed backup is about as
        // large as the data directory, so that file system is the most likely to have space.
        let parent = wanted.data_dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let place = self.state.place.open(&name, Purpose::Read(parent.or(Some(Path::new(".")))))?;

        let selection = self.state.selection(self.allow_incomplete);
        let prepared = runtime.block_on(continuous::prepare(&place.location, &selection));
        let mut prepared = prepared.map_err(|error| format!("{name}: {error}"))?;

        let done = backup::restore_source(disk, &mut prepared, &self.options(), wanted);
        Ok((done.map_err(|error| error.to_string())?, describe(&prepared.report)))
    }

    fn restore_file(
        &self,
        disk: &Arc<dyn Disk>,
        wanted: &RestoreConfig,
    ) -> Result<RestoreReport, String> {
        self.state.refuse_for_file()?;

        // Unpack a compressed snapshot next to the data directory, whose file system must have
        // space for the data anyway. The temporary directory may be too small.
        let data_dir = std::path::absolute(&wanted.data_dir).map_err(|error| error.to_string())?;
        let is_writable = |dir: &&Path| rustix::fs::access(*dir, Access::WRITE_OK).is_ok();
        let readable = UnpackedFile::of(&self.file, data_dir.parent().filter(is_writable))?;
        let options =
            RestoreOptions { wal: readable.wal(self.source_wal.source()), ..self.options() };

        // The file is read once for its hash and once for its contents.
        let passes = if self.skip_hash_check { 1 } else { 2 };
        let _progress = Progress::of_reading("restore", &readable.path, passes);
        backup::restore_file(disk, &readable.path, &options, wanted)
            .map_err(|error| readable.explain(error))
    }

    fn options(&self) -> RestoreOptions {
        RestoreOptions {
            skip_hash_check: self.skip_hash_check,
            allow_incomplete: self.allow_incomplete,
            background_hash: Some(hash_in_background),
            hold_cluster_version: self.hold_cluster_version,
            ..RestoreOptions::default()
        }
    }

    /// Returns the flags that the restored member will be started with.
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
