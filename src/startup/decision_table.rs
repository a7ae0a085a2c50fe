//! The decision table: a pure function that decides from the files on disk whether to serve,
//! bootstrap, convert etcd's files or refuse to start. docs/internals/startup.md lists the same cases.
//!
//! This module does not check that the contents of the store and its WAL are consistent.
//! `quorate_engine::boot` does that later, but still before anything is written.

use super::inspect::{Defaults, EtcdMember, Found, Occupant, QuorateWal, StoreFile, WalDir};
use quorate_raft::probes::probe;
use quorate_storage::btree;
use std::path::Path;

/// What the server does at startup, given the files in its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Recover the existing member.
    Serve,
    /// There is no member: bootstrap a cluster, or join one.
    Bootstrap,
    /// Convert etcd's files, then serve.
    TakeOver,
    /// Repeat a conversion that was interrupted, then serve.
    ResumeTakeover,
}

/// The reason why a start is refused, and the remedy. A refused start leaves the files unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}: {remedy}")]
pub struct Refusal {
    pub kind: RefusalKind,
    pub cause: String,
    pub remedy: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalKind {
    /// Another process, Quorate or etcd, has the files locked.
    InUse,
    /// `--data-dir` is not set, and both default directories hold a member.
    TwoDataDirs,
    /// `--data-dir` names the `member` directory instead of its parent.
    WrongLevel,
    NewerFormat,
    Damaged,
    RestoreUnfinished,
    /// There is a WAL and no store.
    StoreMissing,
    /// There is a store and no WAL.
    WalMissing,
    /// The store's WAL, or a newer copy of it, is not in the directory that the flags name.
    WalElsewhere,
    /// The WAL belongs to another store.
    WalForeign,
    /// etcd's files cannot be taken over.
    Etcd,
}

const REPLACE: &str = "remove this member from the cluster and add it again with empty \
                       directories, or restore the cluster from a backup";
const SALVAGE: &str = "to recover the undamaged data from this member, run `quorate utl salvage`";
const MIGRATE: &str = "take a snapshot of the etcd cluster (etcdctl snapshot save), restore each \
                       member from it (quorate utl snapshot restore), and start quorate on the \
                       restored directories";

fn refuse<T>(kind: RefusalKind, cause: String, remedy: impl Into<String>) -> Result<T, Refusal> {
    match kind {
        RefusalKind::InUse => probe("startup/files-in-use"),
        RefusalKind::TwoDataDirs => probe("startup/files-in-two-directories"),
        RefusalKind::WrongLevel => probe("startup/files-at-wrong-level"),
        RefusalKind::NewerFormat => probe("startup/files-of-newer-format"),
        RefusalKind::Damaged => probe("startup/files-damaged"),
        RefusalKind::RestoreUnfinished => probe("startup/files-of-unfinished-restore"),
        RefusalKind::StoreMissing => probe("startup/files-lack-store"),
        RefusalKind::WalMissing => probe("startup/files-lack-wal"),
        RefusalKind::WalElsewhere => probe("startup/files-have-wal-elsewhere"),
        RefusalKind::WalForeign => probe("startup/files-have-foreign-wal"),
        RefusalKind::Etcd => probe("startup/files-of-etcd-unusable"),
    }
    Err(Refusal { kind, cause, remedy: remedy.into() })
}

/// Chooses the data directory for a start without `--data-dir`.
pub(super) fn choose_default<'a>(found: &Defaults<'a>) -> Result<&'a Path, Refusal> {
    match (found.is_default_occupied, found.in_fallback) {
        (_, Occupant::Nobody) | (true, Occupant::UsedByEtcd) => Ok(found.default),
        (false, _) => Ok(found.fallback),
        (true, Occupant::Member) => refuse(
            RefusalKind::TwoDataDirs,
            format!(
                "--data-dir is not set, and both {} and {} contain member data",
                found.default.display(),
                found.fallback.display()
            ),
            "set --data-dir to one of the two directories, or move the unused directory elsewhere",
        ),
    }
}

pub(super) fn decide(found: &Found) -> Result<Action, Refusal> {
    let dir = found.data_dir.display();
    if let Some(file) = &found.locked {
        return refuse(
            RefusalKind::InUse,
            format!("{} is in use by another process", file.display()),
            "stop the quorate or etcd process that uses the file, or set --data-dir and --wal-dir \
             to directories that no other process uses",
        );
    }
    match (&found.store, &found.etcd) {
        (StoreFile::Quorate, _) => with_store(found),
        (StoreFile::Etcd, Some(etcd)) => with_etcd(found, etcd).map(|()| Action::TakeOver),
        (StoreFile::Etcd, None) => unreachable!("etcd's files are inspected with its database"),
        (StoreFile::Absent | StoreFile::Restoring, Some(etcd)) => {
            probe("startup/takeover-resumed");
            // A conversion of etcd's files was interrupted. Accept a Quorate WAL only if that
            // conversion created it.
            if !matches!(found.wal.quorate, QuorateWal::Own { .. }) {
                check_no_quorate_wal(found)?;
            }
            check_etcd_member(found, etcd).map(|()| Action::ResumeTakeover)
        }
        (StoreFile::Absent, None) => without_store(found),
        (StoreFile::Restoring, None) => refuse(
            RefusalKind::RestoreUnfinished,
            format!(
                "{dir}/member/snap/db.restoring is left over from a restore that did not complete"
            ),
            "run the restore again",
        ),
        (StoreFile::EtcdSnapshotsOnly, _) => refuse(
            RefusalKind::StoreMissing,
            format!("{dir} is an etcd data directory without member/snap/db"),
            format!("put the missing database file back; if the file is lost, {REPLACE}"),
        ),
        (StoreFile::DataDirIsMemberDir, _) => refuse(
            RefusalKind::WrongLevel,
            format!(
                "--data-dir is one level too deep: there is no {dir}/member/snap/db, but there is \
                 {dir}/snap/db"
            ),
            "set --data-dir one level higher, to the parent of the directory named \"member\"",
        ),
        (StoreFile::NewerFormat(format), _) => refuse(
            RefusalKind::NewerFormat,
            format!(
                "{dir} has store format {format}, but this release supports only up to format {}",
                btree::FORMAT
            ),
            "upgrade quorate to the release that wrote the data directory, or a later one",
        ),
        (StoreFile::Damaged(error), _) => {
            refuse(RefusalKind::Damaged, error.clone(), format!("{REPLACE}; {SALVAGE}"))
        }
    }
}

/// Chooses the action for a directory with a Quorate store. etcd WAL segments that remain after
/// converting etcd's files are ignored.
fn with_store(found: &Found) -> Result<Action, Refusal> {
    let (dir, wal) = (found.data_dir.display(), found.wal.path.display());
    let own = |wanted: fn(bool) -> bool| {
        let mut others = found.other_wals.iter();
        others.find(|dir| matches!(dir.quorate, QuorateWal::Own { is_ahead } if wanted(is_ahead)))
    };
    match (&found.wal.quorate, own(|_| true)) {
        (QuorateWal::Own { .. }, _) => match own(|is_ahead| is_ahead) {
            None => Ok(Action::Serve),
            Some(newer) => refuse(
                RefusalKind::WalElsewhere,
                format!(
                    "found two copies of this member's WAL. The configured copy in {wal} is older \
                     than the copy in {}",
                    newer.path.display()
                ),
                format!(
                    "{}. But if you rolled {dir} back to an older state on purpose, delete the \
                     file {dir}/member/wal-dir, which points to the newer WAL. The member then \
                     uses the older WAL",
                    use_wal(found, newer)
                ),
            ),
        },
        (QuorateWal::Damaged(error), _) => damaged_wal(error),
        (_, Some(elsewhere)) => wal_elsewhere(found, elsewhere),
        (QuorateWal::Absent, None) => {
            let last = found.last_wal_dir.as_ref().map(|last| last.display());
            let last = last.map(|last| {
                format!(" (the last start had --wal-dir={})", crate::shell::word(last))
            });
            refuse(
                RefusalKind::WalMissing,
                format!(
                    "{dir} holds a store, but there is no WAL in {wal}{}",
                    last.unwrap_or_default()
                ),
                format!(
                    "set --wal-dir to the directory that holds this member's WAL, and check that \
                     the volume is mounted. If the WAL is lost, {REPLACE}. As a last resort, run \
                     `quorate utl snapshot restore --skip-hash-check` on {dir}/member/snap/db. \
                     That restore loses the latest writes"
                ),
            )
        }
        (QuorateWal::Foreign { .. } | QuorateWal::Leftover, None) => foreign_wal(found),
    }
}

/// Decides for a directory without a store. Bootstrapping is allowed only if there is no member's
/// WAL either.
fn without_store(found: &Found) -> Result<Action, Refusal> {
    let is_vacant = |wal: &&WalDir| {
        !wal.has_etcd && matches!(wal.quorate, QuorateWal::Absent | QuorateWal::Leftover)
    };
    let Some(wal) = [&found.wal].into_iter().chain(&found.other_wals).find(|dir| !is_vacant(dir))
    else {
        return Ok(Action::Bootstrap);
    };
    refuse(
        RefusalKind::StoreMissing,
        format!(
            "{} holds {}, but there is no store in {}: the file member/snap/db is missing",
            wal.path.display(),
            describe(wal),
            found.data_dir.display()
        ),
        format!(
            "correct --data-dir or --wal-dir, or mount the volume; if the store is lost, {REPLACE}"
        ),
    )
}

/// Checks whether Quorate can take over a data directory whose `member/snap/db` is an etcd
/// database.
fn with_etcd(found: &Found, etcd: &Result<EtcdMember, String>) -> Result<(), Refusal> {
    let (dir, wal) = (found.data_dir.display(), found.wal.path.display());
    check_no_quorate_wal(found)?;
    match (found.wal.has_etcd, found.other_wals.iter().find(|other| other.has_etcd)) {
        (true, None) => check_etcd_member(found, etcd),
        (false, Some(elsewhere)) => wal_elsewhere(found, elsewhere),
        (true, Some(other)) => refuse(
            RefusalKind::WalElsewhere,
            format!("both {wal} and {} hold an etcd WAL", other.path.display()),
            "keep the WAL that etcd last used with this data directory (see etcd's --wal-dir \
             setting), and move the other WAL elsewhere",
        ),
        (false, None) => refuse(
            RefusalKind::WalMissing,
            format!("{dir} is an etcd data directory, but there is no WAL in {wal}"),
            format!(
                "set --wal-dir to the directory that holds etcd's WAL. If the WAL is lost, run \
                 `quorate utl snapshot restore --skip-hash-check` to restore {dir}/member/snap/db \
                 into a new directory"
            ),
        ),
    }
}

/// Checks that etcd's database is complete without etcd's WAL, which the conversion does not
/// replay. That holds in two cases: the member is freshly restored, or it is its cluster's only
/// member and has applied its whole WAL.
fn check_etcd_member(found: &Found, etcd: &Result<EtcdMember, String>) -> Result<(), Refusal> {
    let dir = found.data_dir.display();
    let (cause, remedy) = match etcd {
        Ok(EtcdMember { is_fresh: true, .. })
        | Ok(EtcdMember { is_alone: true, is_applied: true, .. }) => return Ok(()),
        Ok(EtcdMember { is_alone: true, .. }) => (
            format!(
                "{dir} is an etcd data directory, and its database may lack the last writes in \
                 etcd's WAL"
            ),
            "to flush the last writes from etcd's WAL to its database, start etcd on the directory \
             again, put any key, and stop etcd with SIGTERM",
        ),
        Ok(_) => (
            format!(
                "{dir} is an etcd data directory from a cluster with several members, and \
                Quorate can take over only a single-member cluster's directory"
            ),
            MIGRATE,
        ),
        Err(why) => (
            format!("{dir} is an etcd data directory that Quorate cannot take over ({why})"),
            MIGRATE,
        ),
    };
    refuse(RefusalKind::Etcd, cause, remedy)
}

/// Checks that the WAL directory has no Quorate WAL, because a takeover creates one there.
fn check_no_quorate_wal(found: &Found) -> Result<(), Refusal> {
    match &found.wal.quorate {
        QuorateWal::Absent => Ok(()),
        QuorateWal::Damaged(error) => damaged_wal(error),
        _ => foreign_wal(found),
    }
}

fn wal_elsewhere<T>(found: &Found, elsewhere: &WalDir) -> Result<T, Refusal> {
    let cause = format!(
        "the WAL of data directory {} is in {}, not in {}",
        found.data_dir.display(),
        elsewhere.path.display(),
        found.wal.path.display()
    );
    refuse(RefusalKind::WalElsewhere, cause, use_wal(found, elsewhere))
}

fn use_wal(found: &Found, wal: &WalDir) -> String {
    let flag = match wal.path == found.data_dir.join("member/wal") {
        true => "start without --wal-dir".to_string(),
        false => format!("start with --wal-dir={}", crate::shell::word(wal.path.display())),
    };
    format!(
        "{flag}. Or, if you want to use {} as the WAL directory, empty it and then move the \
         member's current WAL files there",
        found.wal.path.display()
    )
}

fn foreign_wal<T>(found: &Found) -> Result<T, Refusal> {
    let cause = format!(
        "the directory {} holds {}; that WAL does not belong to the store in {}",
        found.wal.path.display(),
        describe(&found.wal),
        found.data_dir.display()
    );
    let remedy = "set --wal-dir to this member's own WAL directory. If you have just restored this \
                  member, the WAL may be from before the restore: move it away, then restore again \
                  into empty directories";
    refuse(RefusalKind::WalForeign, cause, remedy)
}

fn damaged_wal<T>(error: &str) -> Result<T, Refusal> {
    // The WAL's error message already ends with the advice to replace the member.
    let remedy =
        format!("if no other member is left, restore the cluster from a backup; {SALVAGE}");
    refuse(RefusalKind::Damaged, error.to_string(), remedy)
}

fn describe(wal: &WalDir) -> String {
    match wal.quorate {
        QuorateWal::Foreign { cluster, node } => {
            format!("a WAL of member {node} of cluster {cluster}")
        }
        QuorateWal::Absent => "an etcd WAL".to_string(),
        _ => "a WAL".to_string(),
    }
}
