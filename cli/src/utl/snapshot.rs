//! The `snapshot status`, `snapshot save` and `hashkv` commands of `quorateutl`.

use super::backup_file;
use super::backup_file::WalFlags;
use crate::client::output::{Format, Printer, Renderings, Table};
use crate::common::format::{human_bytes, human_limit};
use crate::common::progress::Progress;
use crate::output_file::{Destination, PartialFile, StandardOutput};
use crate::{Exit, with_suffix};
use quorate::backup::{
    self, Image, KeyspaceSummary, MissingKeyspace, SnapshotHasher, SnapshotWriter, Source,
    WalSource,
};
use quorate::kv::mvcc::{KeyspaceView, ReadError};
use quorate::kv::types::GroupId;
use quorate::member::restore::{RestoreError, RestoreSource, StoreSource};
use quorate_engine::io::Disk;
use quorate_storage::btree::{Store, StoreIdentity, StoreOptions};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Prints a one-row result in the requested format.
fn print_row(
    format: Format,
    table: Table<'_>,
    fields: &dyn Fn(&mut Printer),
    json: &serde_json::Value,
) -> Result<Exit, String> {
    let renderings = Renderings {
        simple: &|out| out.rows(&table),
        fields: Some(fields),
        json: Some(json.to_string()),
        table: Some(&table),
        message: None,
    };
    renderings.print(format, false)?;
    Ok(Exit::print(""))
}

/// Runs `snapshot status --keyspaces`, which prints one row for each keyspace, including missing
/// ones.
pub fn keyspaces(file: &Path, wal: &WalFlags, format: Format) -> Result<Exit, String> {
    let text = |error: RestoreError| error.to_string();
    let source = wal.open_for(file, format).map_err(text)?;
    let held = source.keyspaces().map_err(text)?;
    let missing = source.missing().map_err(text)?;

    let is_terminal = crate::common::terminal::stdout_is_terminal();
    let no_quota = if is_terminal { "none" } else { "-" };
    let size: fn(u64) -> String = if is_terminal { human_limit } else { human_bytes };

    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for KeyspaceSummary { info, revision, replicas, .. } in &held {
        let phase = format!("{:?}", info.phase).to_lowercase();
        objects.push(json!({
            "name": info.name,
            "state": phase,
            "revision": revision,
            "replicas": replicas,
            "quotaBytes": info.quota_bytes,
        }));
        let replicas = replicas.map_or("all".into(), |count| count.to_string());
        let quota = if info.quota_bytes > 0 { size(info.quota_bytes) } else { no_quota.into() };
        rows.push(vec![info.name.clone(), phase, revision.to_string(), replicas, quota]);
    }

    for MissingKeyspace { name, reason } in &missing {
        objects.push(json!({ "name": name, "state": "missing", "reason": reason }));
        rows.push([name.as_str(), "missing", "-", "-", "-"].map(String::from).to_vec());
    }

    let table: Table<'_> = (&["KEYSPACE", "STATE", "REVISION", "REPLICAS", "QUOTA"], rows);
    let renderings = Renderings {
        simple: &|out| out.rows_or_table(&table),
        json: Some(json!({ "keyspaces": objects }).to_string()),
        table: Some(&table),
        ..Renderings::default()
    };
    renderings.print(format, false)?;
    Ok(Exit::print(""))
}

pub fn status(file: &Path, wal: &WalFlags, format: Format) -> Result<Exit, String> {
    let source = wal.open_for(file, format).map_err(|error| error.to_string())?;
    let progress = Progress::of_reading("status", file, 1);
    let now = source.status().map_err(|error| error.to_string())?;
    drop(progress);

    let cells = [
        format!("{:x}", now.hash),
        now.revision.to_string(),
        now.total_keys.to_string(),
        human_bytes(now.total_bytes),
    ];
    let fields = |out: &mut Printer| {
        out.field("Hash", now.hash);
        out.field("Revision", now.revision);
        out.field("Keys", now.total_keys);
        out.field("Size", now.total_bytes);
    };
    let json = json!({
        "hash": now.hash,
        "revision": now.revision,
        "totalKey": now.total_keys,
        "totalSize": now.total_bytes,
    });

    let names = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"];
    print_row(format, (&names, vec![cells.to_vec()]), &fields, &json)
}

/// Opens each data directory with its WAL, which must exist.
fn open_members(
    disk: &Arc<dyn Disk>,
    data_dirs: &[PathBuf],
    wal_dirs: &[PathBuf],
) -> Result<Vec<StoreSource>, String> {
    if !wal_dirs.is_empty() && wal_dirs.len() != data_dirs.len() {
        let why = "give one --wal-dir for each --data-dir, in the same order, or omit --wal-dir \
                   entirely";
        return Err(why.into());
    }

    let open = |(at, data_dir): (usize, &PathBuf)| {
        let store = data_dir.join("member/snap/db");
        if !disk.exists(&store).map_err(|error| error.to_string())? {
            return Err(format!("there is no member data in {}", data_dir.display()));
        }

        let wal = wal_dirs.get(at).cloned().unwrap_or_else(|| data_dir.join("member/wal"));
        StoreSource::open_with(disk, &store, &WalSource::At(wal)).map_err(|error| match error {
            RestoreError::WalUnusable { wal, why } => format!(
                "cannot use the WAL in {}: {why}. To save the snapshot from the other members, \
                 omit this member's --data-dir. To restore directly from this member's store \
                 file, without the WAL, run `snapshot restore {} --ignore-wal`",
                wal.display(),
                quorate::shell::word(store.display())
            ),
            error => error.to_string(),
        })
    };

    data_dirs.iter().enumerate().map(open).collect()
}

/// Writes a snapshot from the data directories of stopped members. Each keyspace is read from the
/// directory that has its newest replica. If keyspaces are missing, the file is kept but the
/// command fails.
pub fn save(
    disk: &Arc<dyn Disk>,
    to: &Destination,
    data_dirs: &[PathBuf],
    wal_dirs: &[PathBuf],
) -> Result<Exit, String> {
    let text = |error: RestoreError| error.to_string();
    if let Destination::File(file) = to
        && disk.exists(file).map_err(|error| error.to_string())?
    {
        return Err(format!("{} exists: choose another file name", file.display()));
    }

    let stores = open_members(disk, data_dirs, wal_dirs)?;
    let (image, origins) = Image::newest_of(&stores).map_err(text)?;

    let names = stores[origins[&GroupId::ROOT]].listed().map_err(text)?;
    let mut err = String::new();
    for (group, &at) in &origins {
        let name = names.get(group).map_or("default", |info| &info.name);
        let revision =
            stores[at].view(*group).expect("the keyspace came from this store").revision();
        let from = data_dirs[at].display();
        err += &format!("keyspace {name:?}: revision {revision}, from {from}\n");
    }

    for (store, data_dir) in stores.iter().zip(data_dirs) {
        let warnings = store.warnings().map_err(text)?.into_iter();
        let warnings: Vec<_> = warnings.map(|it| format!("{}: {it}", data_dir.display())).collect();
        err += &backup_file::warnings(&warnings, &[]);
    }
    err += &backup_file::warnings(&image.warnings(), &[]);
    let missing = image.missing();

    let (name, out) = match to {
        Destination::StandardOutput => {
            print_image(image)?;
            ("the snapshot".to_string(), String::new())
        }
        Destination::File(file) => {
            let file = super::absolute(file)?;
            write_image(disk, image, &file)?;
            (file.display().to_string(), format!("Snapshot saved at {}\n", file.display()))
        }
    };

    if !missing.is_empty() {
        push_line!(
            err,
            "Error: {name} was saved, but it is incomplete: it lacks {}. To include the missing \
             keyspaces, add a --data-dir for each member that hosts them. To restore this \
             incomplete snapshot, pass --allow-incomplete to `snapshot restore`",
            MissingKeyspace::list(&missing)
        );
        return Ok(Exit::fail(1, err));
    }
    Ok(Exit { code: 0, out, err })
}

fn print_image(image: Image) -> Result<(), String> {
    let mut out = StandardOutput::open()?;
    let mut writer = SnapshotWriter::of_image(image);
    let mut sum = SnapshotHasher::default();

    loop {
        match writer.advance(usize::MAX).map_err(|error| error.to_string())? {
            backup::Progress::Working => {}
            backup::Progress::Piece(bytes) => {
                sum.add(&bytes);
                out.write(&bytes)?;
            }
            backup::Progress::End => break,
        }
    }

    out.write(&sum.finish())?;
    out.finish()
}

/// Writes a snapshot file, which appears under its name only when it is complete.
pub(super) fn write_image(disk: &Arc<dyn Disk>, image: Image, file: &Path) -> Result<(), String> {
    let partial = PartialFile::beside(file)?;
    let write = || {
        SnapshotWriter::of_image(image).write_file(&**disk, &partial.path)?;
        disk.rename(&partial.path, file)?;
        disk.sync_dir(file.parent().unwrap_or(Path::new("/")))
    };
    write().map_err(|error| error.to_string())
}

pub fn hash(
    disk: &Arc<dyn Disk>,
    file: &Path,
    wal: &WalFlags,
    rev: i64,
    format: Format,
) -> Result<Exit, String> {
    let text = |error: RestoreError| error.to_string();
    let source = wal.open_for(file, format).map_err(text)?;
    let hashed = |view: KeyspaceView| {
        view.hash_kv(rev).map_err(|error| match error {
            ReadError::Api(error) => quorate::api::errors::row(&error).1.to_string(),
            ReadError::Storage(error) => error.to_string(),
        })
    };

    let progress = Progress::of_reading("hashkv", file, 1);
    let hash = match source {
        Source::Store(store) => {
            hashed(store.view(GroupId::ROOT).expect("every store has the default keyspace"))?
        }
        // The hash must skip compacted versions, which can be identified only by reading the keys
        // in order. So load the snapshot into a temporary store, which sorts the keys.
        Source::Snapshot(mut snapshot) => {
            let store = scratch_store(disk, file)?;
            hashed(snapshot.fill(&store).map_err(text)?[0].view())?
        }
    };
    drop(progress);

    let cells =
        [hash.hash.to_string(), hash.hash_revision.to_string(), hash.compact_revision.to_string()];
    let fields = |out: &mut Printer| {
        out.field("Hash", hash.hash);
        out.field("Hash revision", hash.hash_revision);
        out.field("Compact revision", hash.compact_revision);
    };
    let json = json!({
        "hash": hash.hash,
        "hashRevision": hash.hash_revision,
        "compactRevision": hash.compact_revision,
    });

    let names = ["HASH", "HASH REVISION", "COMPACT REVISION"];
    print_row(format, (&names, vec![cells.to_vec()]), &fields, &json)
}

/// Creates a store that vanishes when the process ends. It is beside `file` if possible, because
/// the temporary directory is often small or in memory.
fn scratch_store(disk: &Arc<dyn Disk>, file: &Path) -> Result<Store, String> {
    let suffix = format!("hashing-{}", std::process::id());
    let create = |beside: &Path| {
        let path = with_suffix(beside, &suffix);
        let store =
            Store::create(disk.clone(), &path, StoreIdentity::default(), StoreOptions::default())?;
        disk.unlink(&path).map(|()| store)
    };

    create(file).or_else(|_| create(&std::env::temp_dir().join("quorate"))).map_err(|error| {
        format!("cannot create a temporary file: {error}. Set TMPDIR to a writable directory")
    })
}
