//! Converts an etcd data directory when Quorate first starts on it.
//!
//! Two kinds of directory can be converted: one that etcd's tools have just restored, and one from
//! a single-member cluster that was stopped gracefully. etcd's Raft log is not replayed, so the
//! members of a larger cluster could end up with different states. Such members must all be
//! restored from one snapshot first.
//!
//! ```text
//! 1  member/ is renamed to member-etcd.converting/
//! 2  member/ is restored from it (`member::restore`); a start after a crash begins here
//! 3  member-etcd.converting/ is renamed to member-etcd/ (or member-etcd.2/, ...), and left there
//! ```
//!
//! If step 2 fails, step 1 is undone. etcd's segments in a `--wal-dir` stay where they are, because
//! their names differ from Quorate's.

use super::inspect::{CONVERTING, open_etcd};
use super::{Options, StartError, messages};
use crate::member::{RestoreConfig, RestoreError, RestoreSource as _};
use quorate_backup::restore::restore_for;
use quorate_backup::snapshot::{EtcdDirectory, MissingKeyspace};
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::io::{Disk, Io};
use quorate_engine::runtime::startup;
use quorate_kv::types::{Incarnation, StorageError};
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};

/// The name under which etcd's `member` directory is kept after a takeover.
const KEPT: &str = "member-etcd";

/// Converts etcd's data directory to Quorate's format. `is_resumed` is true if an earlier,
/// interrupted attempt has already renamed `member/` to `member-etcd.converting/`.
pub(super) async fn run(io: &Io, options: &Options, is_resumed: bool) -> Result<(), StartError> {
    let (disk, data_dir) = (&io.disk, &options.boot.data_dir);
    let failed = |error: RestoreError| StartError::Takeover { error, data_dir: data_dir.clone() };
    let source = data_dir.join(if is_resumed { CONVERTING } else { "member" });
    // Take etcd's own lock, so that neither etcd nor a second takeover can use these files
    // meanwhile.
    let _lock = disk.lock(&source.join("snap/db")).map_err(|error| failed(error.into()))?;
    let etcd = open_etcd(disk, &source, options.boot.wal_dir.as_deref()).map_err(failed)?;
    let missing = etcd.state.missing().map_err(failed)?;
    if !missing.is_empty() {
        return Err(failed(refuse_incomplete(&missing, &source)));
    }

    let root = ClusterState::founded(etcd.members.clone());
    let decided = startup::restart(io, &options.settings(), etcd.cluster, etcd.node, &root).await;
    let decision = decided.map_err(|refusal| messages::refused(options, refusal))?;
    messages::warn_of_differences(io, &options.cluster, &decision).await;
    convert(io, options, etcd, is_resumed).map_err(failed)
}

/// etcd's tools restore an incomplete snapshot without a word, so the start has to refuse it.
fn refuse_incomplete(missing: &[MissingKeyspace], member_dir: &Path) -> RestoreError {
    RestoreError::NoSource(format!(
        "it was restored from an incomplete snapshot, which lacks {}. Restore a complete backup. \
         To do without those keyspaces, restore each member into a new directory with `quorate \
         utl snapshot restore --allow-incomplete`, from that snapshot or, with --skip-hash-check, \
         from {}",
        MissingKeyspace::list(missing),
        member_dir.join("snap/db").display()
    ))
}

fn convert(
    io: &Io,
    options: &Options,
    mut etcd: EtcdDirectory,
    is_resumed: bool,
) -> Result<(), RestoreError> {
    let (disk, data_dir) = (&io.disk, &options.boot.data_dir);
    let converting = data_dir.join(CONVERTING);
    let incarnation = Incarnation(io.entropy.u64() | 1);
    let skip_revisions = if etcd.would_reuse_revisions()? { None } else { Some(0) };
    let mut config = RestoreConfig::new(data_dir, etcd.members, etcd.node, incarnation);
    config.skip_revisions = skip_revisions;
    config.wall_ms = io.clock.wall_ms();
    config.cluster = etcd.cluster;
    config.wal_dir = options.boot.wal_dir.clone();
    (config.wal, config.store) = (options.boot.wal, options.boot.store);
    let made_wal_dir = match &config.wal_dir {
        Some(dir) if !disk.exists(dir)? => Some(dir),
        _ => None,
    };
    if !is_resumed {
        probe("startup/takeover-begun");
        // If `converting` exists, an earlier takeover was interrupted, and the operator has since
        // put new etcd files in `member/`. Move the earlier files aside instead of overwriting
        // them.
        if disk.exists(&converting)? {
            probe("startup/earlier-takeover-kept");
            keep(&**disk, data_dir)?;
        }
        disk.rename(&data_dir.join("member"), &converting)?;
        disk.sync_dir(data_dir)?;
    }
    let version = options.boot.core.upgrade.first_version();
    let restored = restore_for(version, disk, &mut etcd.state, &config).inspect_err(|_| {
        // The restore failed, so move etcd's files back. If that fails too, the next start finds
        // them in `converting` and retries the takeover.
        let _ = undo(&**disk, data_dir);
        let _ = made_wal_dir.map(|dir| disk.remove_dir(dir));
    })?;
    let kept = keep(&**disk, data_dir)?;
    tracing::info!(
        "cluster-id" = %etcd.cluster,
        "local-member-id" = %etcd.node,
        revision = restored.revisions[0].1,
        "took over an etcd data directory; the original etcd files are in {} and can be deleted \
         once you no longer need them",
        kept.display()
    );
    Ok(())
}

/// Moves etcd's files back to `member/` after a failed restore, which has removed its own files.
fn undo(disk: &dyn Disk, data_dir: &Path) -> Result<(), StorageError> {
    probe("startup/takeover-undone");
    let member_dir = data_dir.join("member");
    for dir in ["snap", "wal"].map(|name| member_dir.join(name)) {
        if disk.exists(&dir)? {
            disk.remove_dir(&dir)?;
        }
    }
    if disk.exists(&member_dir.join("lock"))? {
        disk.unlink(&member_dir.join("lock"))?;
        disk.sync_dir(&member_dir)?;
    }
    // The rename replaces an existing directory only if that directory is empty.
    disk.rename(&data_dir.join(CONVERTING), &member_dir)?;
    disk.sync_dir(data_dir)
}

/// Renames `member-etcd.converting/`, which holds etcd's original files, to `member-etcd/`. If that
/// name is taken, a number is appended. Returns the new path.
fn keep(disk: &dyn Disk, data_dir: &Path) -> Result<PathBuf, StorageError> {
    let mut kept = data_dir.join(KEPT);
    let mut number = 1;
    while disk.exists(&kept)? {
        number += 1;
        kept = data_dir.join(format!("{KEPT}.{number}"));
    }
    disk.rename(&data_dir.join(CONVERTING), &kept)?;
    disk.sync_dir(data_dir)?;
    Ok(kept)
}

/// Completes a takeover that was interrupted after the conversion, by renaming the directory with
/// etcd's original files. A failure is only logged, because the member does not need those files.
pub(super) fn finish_interrupted(disk: &dyn Disk, data_dir: &Path) {
    if !disk.exists(&data_dir.join(CONVERTING)).unwrap_or(false) {
        return;
    }
    probe("startup/takeover-completed-late");
    match keep(disk, data_dir) {
        Ok(kept) => tracing::info!(
            "took over an etcd data directory; the original etcd files are in {} and can be \
             deleted once you no longer need them",
            kept.display()
        ),
        Err(error) => {
            tracing::warn!(
                %error,
                "took over an etcd data directory, but failed to rename the subdirectory that \
                 holds etcd's original files. This is harmless: the member does not use those \
                 files"
            )
        }
    }
}

/// Logs a warning if a member starts without data while etcd's files from an earlier conversion
/// still exist. The operator may expect those files to be used.
pub(super) fn warn_of_kept_files(disk: &dyn Disk, data_dir: &Path) {
    let kept = data_dir.join(KEPT);
    if disk.exists(&kept).unwrap_or(false) {
        tracing::warn!(
            "starting without data, although {} contains etcd files. Those files are left over \
             from an earlier migration to Quorate and are not used",
            kept.display()
        );
    }
}
