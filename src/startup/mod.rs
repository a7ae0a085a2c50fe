//! Starts a member from its options and the files on disk. The result is a running member, or an
//! error that gives the cause and the remedy.
//!
//! A start runs `inspect` and `decision_table`, then the other steps that apply, and finally
//! `member::start::open`:
//!
//! - `inspect` reads what is in the data directory and the WAL directory.
//! - `decision_table` decides whether those files are usable, or are etcd's and must be taken over.
//! - `takeover` converts etcd's files.
//! - The engine's `runtime::startup` decides whether to restart, bootstrap, join or refuse, and
//!   `messages` words its refusals.
//! - `force_new_cluster` implements `--force-new-cluster`.
//!
//! A start never removes data, and a refused start changes no store or WAL. All I/O goes through
//! `Io`, so the server and the simulator run the same code. The caller handles flags, signals,
//! client ports and discovery.

mod decision_table;
mod force_new_cluster;
mod inspect;
mod messages;
mod options;
mod takeover;

#[cfg(test)]
mod tests;

pub use decision_table::{Action, Refusal, RefusalKind};
pub use force_new_cluster::force_new_cluster;
pub use inspect::{CONVERTING, Location};
pub use messages::explain;
pub use options::{ClusterOptions, InitialClusterState, InitialMember, Options, joined};
pub use quorate_engine::runtime::startup::Names;

use crate::member::{RestoreError, Running, initial_state, start};
use quorate_engine::boot::{BootError, Bootstrap};
use quorate_engine::io::{BoxFutureRef, Disk, Io};
use quorate_engine::runtime::OpenError;
use quorate_engine::runtime::startup::{self, Decision, Settings, set_aside};
use quorate_kv::BootConfig;
use quorate_kv::types::{Incarnation, StorageError};
use quorate_raft::probes::probe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The files do not belong to a single member, or are not where the options say.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The options for bootstrapping a new cluster are invalid.
    #[error("{0}")]
    Options(String),
    /// The data directory belongs to a different member or cluster than the options describe.
    #[error("{0}")]
    Identity(String),
    /// The cluster to join could not be reached, or does not expect this member.
    #[error("{0}")]
    Join(String),
    /// A running cluster has seen this member with another data directory.
    #[error("{0}")]
    AlreadyBootstrapped(String),
    /// etcd's files could not be converted.
    #[error("cannot take over the etcd data directory {data_dir}: {error}")]
    Takeover { error: RestoreError, data_dir: PathBuf },
    /// The store or the WAL is damaged, or the disk has failed.
    #[error("{} (data directory {data_dir}){}", explain(error), remedy_for_damage(error))]
    Boot { error: BootError, data_dir: PathBuf },
    /// The store and the WAL do not match. Either may be at fault, and they may be on different disks.
    #[error("{} (data directory {data_dir}, WAL directory {wal_dir})", explain(error))]
    Mismatch { error: Box<BootError>, data_dir: PathBuf, wal_dir: PathBuf },
    #[error("{0}; choose another --listen-peer-urls")]
    Peers(quorate_engine::transport::StartError),
}

/// Returns the advice to append to `error` if it is about a damaged store page.
fn remedy_for_damage(error: &BootError) -> &'static str {
    match error {
        BootError::Storage(error) if error.is_damaged_page() => {
            ". This page of the store file is needed at startup, and the member has no good copy \
             of it. Replace the member with `quorate ctl member replace`. If no quorum of \
             other members is left, restore a backup or run `quorate utl salvage` (see \
             docs/recovery/damage.md)"
        }
        _ => "",
    }
}

impl StartError {
    fn boot(error: impl Into<BootError>, data_dir: &Path) -> StartError {
        StartError::Boot { error: error.into(), data_dir: data_dir.to_path_buf() }
    }

    /// Wraps an error from reading both the store and the WAL of `config`.
    fn recovery(error: BootError, config: &BootConfig) -> StartError {
        match error {
            BootError::Mixed { .. }
            | BootError::Gap { .. }
            | BootError::LogLost { .. }
            | BootError::GroupMissing { .. } => StartError::Mismatch {
                error: Box::new(error),
                data_dir: config.data_dir.clone(),
                wal_dir: config.wal_path(),
            },
            _ => StartError::boot(error, &config.data_dir),
        }
    }
}

/// The action that a start would take, and the data directory that it would use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The data directory to use: `Location::data_dir` or `Location::fallback_data_dir`.
    pub data_dir: PathBuf,
    pub action: Action,
}

/// Inspects the files and applies the decision table. Changes nothing.
pub fn plan(disk: &Arc<dyn Disk>, location: &Location) -> Result<Plan, StartError> {
    let failed = |error: StorageError| StartError::boot(error, &location.data_dir);
    let data_dir = match &location.fallback_data_dir {
        None => location.data_dir.clone(),
        Some(fallback) => {
            let defaults = inspect::defaults(disk, location, fallback).map_err(failed)?;
            let chosen = decision_table::choose_default(&defaults)?;
            if defaults.in_fallback != inspect::Occupant::Nobody {
                let other = if chosen == fallback { &location.data_dir } else { fallback };
                tracing::warn!(
                    "--data-dir is not set: using {} instead of {}",
                    chosen.display(),
                    other.display()
                );
            }
            chosen.to_path_buf()
        }
    };
    if set_aside::is_interrupted(&**disk, &data_dir) {
        return Ok(Plan { data_dir, action: Action::Bootstrap });
    }
    // Refuse the data directory of another application that is built on `quorate-engine`. Its store
    // and WAL have the same formats as ours, so only this marker file distinguishes it.
    let marker = data_dir.join(quorate_engine::boot::CLUSTER_NAME_FILE);
    if disk.exists(&marker).map_err(|error| StartError::boot(error, &data_dir))? {
        probe("startup/other-application-refused");
        return Err(StartError::Identity(format!(
            "the data directory {} belongs to another application that is built on the Quorate \
             engine, and does not hold an etcd keyspace; choose another --data-dir",
            data_dir.display()
        )));
    }
    let found = inspect::inspect(disk, &data_dir, location.wal_dir.as_deref())
        .map_err(|error| StartError::boot(error, &data_dir))?;
    Ok(Plan { action: decision_table::decide(&found)?, data_dir })
}

/// Starts the member that the options and the files describe. Stop it with `member::start::close`.
pub fn start(io: &Io, options: Options) -> BoxFutureRef<'_, Result<Running, StartError>> {
    // Box the future, so that its code is compiled in this library, which is optimised, and not in
    // the calling crate.
    Box::pin(starting(io, options))
}

async fn starting(io: &Io, mut options: Options) -> Result<Running, StartError> {
    let Plan { data_dir, action } = plan(&io.disk, &options.location())?;
    options.boot.data_dir = data_dir.clone();
    match action {
        Action::TakeOver | Action::ResumeTakeover => {
            takeover::run(io, &options, action == Action::ResumeTakeover).await?;
        }
        Action::Bootstrap if !set_aside::is_interrupted(&*io.disk, &data_dir) => {
            takeover::warn_of_kept_files(&*io.disk, &data_dir);
        }
        Action::Bootstrap | Action::Serve => {}
    }
    // A takeover has already checked the options against etcd's files.
    let is_imported = matches!(action, Action::TakeOver | Action::ResumeTakeover);
    let mut io = io.clone();
    let decided = startup::decide(&mut io, &Settings { is_imported, ..options.settings() }).await;
    let (io, decision) = (&io, decided.map_err(|refusal| messages::refused(&options, refusal))?);
    let boot = configure(io, &options, &decision, is_imported).await;
    if let Some(peers) = decision.ask {
        options.start.ask_peers = peers;
    }
    // A single member computes no fingerprint, but must know whether it started empty.
    let is_new_alone =
        matches!(&decision.bootstrap, Bootstrap::New { members, .. } if members.len() == 1);
    if let Some(fingerprint) = decision.fingerprint.or(is_new_alone.then_some(initial_state::EMPTY))
    {
        initial_state::record(&*io.disk, &data_dir, boot.core.incarnation, fingerprint)
            .map_err(|error| StartError::boot(error, &data_dir))?;
    }
    if options.force_new_cluster {
        force_new_cluster(io, &boot).await?;
    } else {
        force_new_cluster::allow_again(io, &boot)?;
    }
    let running = start::open(io, boot, options.start).await.map_err(|error| match error {
        OpenError::Boot(error) => StartError::recovery(error, &options.boot),
        OpenError::Peers(error) => StartError::Peers(error),
    })?;
    if action == Action::Serve {
        takeover::finish_interrupted(&*io.disk, &data_dir);
    }
    Ok(running)
}

/// Returns `options.boot` with the member's identity filled in. The identity comes from the data
/// directory if that holds a member, and otherwise from the options. This function writes nothing.
/// Unlike `plan`, it does not check whether the files allow a start.
pub async fn boot_config(io: &Io, options: &Options) -> Result<BootConfig, StartError> {
    let decided = startup::identify(io, &options.settings()).await;
    let decision = decided.map_err(|refusal| messages::refused(options, refusal))?;
    Ok(configure(io, options, &decision, false).await)
}

async fn configure(
    io: &Io,
    options: &Options,
    decision: &Decision,
    is_imported: bool,
) -> BootConfig {
    if matches!(decision.bootstrap, Bootstrap::Never) && !is_imported {
        messages::warn_of_differences(io, &options.cluster, decision).await;
    }
    let mut boot = BootConfig { bootstrap: decision.bootstrap.clone(), ..options.boot.clone() };
    (boot.core.cluster, boot.core.node) = (decision.cluster, decision.node);
    boot.core.name = options.cluster.name.clone();
    boot.core.origin = nonzero(io);
    boot.core.incarnation = Incarnation(nonzero(io));
    boot.core.seed = io.entropy.u64();
    boot
}

fn nonzero(io: &Io) -> u64 {
    let mut drawn = std::iter::repeat_with(|| io.entropy.u64());
    drawn.find(|number| *number != 0).expect("it never ends")
}
