//! `quorateutl snapshot status` and `save`, and `hashkv`.

use crate::ctl::page::{Format, Forms, Page, Table};
use crate::print::human_bytes;
use crate::progress::Progress;
use crate::{Exit, beside};
use quorate::backup::{self, Contents, SnapshotWriter, Source};
use quorate::btree::{Store, StoreIdentity, StoreOptions};
use quorate::io::Disk;
use quorate::mvcc::{KeyspaceView, ReadError};
use quorate::node::restore::{RestoreError, RestoreSource};
use quorate::node::survivor::{Tail, caught_up};
use quorate::node::{BootConfig, CoreConfig, Founding, boot};
use serde_json::json;
use std::path::Path;
use std::sync::Arc;

/// One row in the form that was asked for.
fn tell(
    format: Format,
    table: Table<'_>,
    fields: &dyn Fn(&mut Page),
    json: &serde_json::Value,
) -> Result<Exit, String> {
    let forms = Forms {
        simple: &|page| page.rows(&table),
        fields: Some(fields),
        json: Some(json.to_string()),
        table: Some(&table),
        message: None,
    };
    forms.print(format, false)?;
    Ok(Exit::print(""))
}

pub fn status(disk: &Arc<dyn Disk>, file: &Path, format: Format) -> Result<Exit, String> {
    let source = backup::open(disk, file).map_err(|error| error.to_string())?;
    let shown = Progress::of_reading("status", file, 1);
    let now = source.status().map_err(|error| error.to_string())?;
    drop(shown);
    let cells = [
        format!("{:x}", now.hash),
        now.revision.to_string(),
        now.total_keys.to_string(),
        human_bytes(now.total_bytes),
    ];
    let fields = |page: &mut Page| {
        page.field("Hash", now.hash);
        page.field("Revision", now.revision);
        page.field("Keys", now.total_keys);
        page.field("Size", now.total_bytes);
    };
    let json = json!({
        "hash": now.hash,
        "revision": now.revision,
        "totalKey": now.total_keys,
        "totalSize": now.total_bytes,
    });
    let names = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"];
    tell(format, (&names, vec![cells.to_vec()]), &fields, &json)
}

pub fn save(
    disk: &Arc<dyn Disk>,
    file: &Path,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Exit, String> {
    let found = boot::whose(disk, data_dir, wal_dir).map_err(|error| error.to_string())?;
    let Some((identity, _)) = found else {
        return Err(format!("there is no member in {}", data_dir.display()));
    };
    let core = CoreConfig::new(identity.cluster, identity.node, identity.incarnation, 1);
    let mut config = BootConfig::new(data_dir, core, Founding::Never);
    config.wal_dir = wal_dir.map(Path::to_path_buf);
    // What this member does not know to be committed may have been acknowledged all the same.
    let member = caught_up(disk.clone(), config, Tail::Kept).map_err(|error| error.to_string())?;
    let partial = beside(file, "part");
    if disk.exists(file).map_err(|error| error.to_string())? {
        return Err(format!("{} exists: give another name", file.display()));
    }
    // What an earlier attempt has left.
    let _ = disk.unlink(&partial);
    let write = || {
        SnapshotWriter::new(Contents::of_applier(&member.state.applier))
            .write_file(&**disk, &partial)?;
        disk.rename(&partial, file)?;
        disk.sync_dir(file.parent().unwrap_or(Path::new("/")))
    };
    if let Err(error) = write() {
        let _ = disk.unlink(&partial);
        return Err(error.to_string());
    }
    Ok(Exit::print(format!("Snapshot saved at {}\n", file.display())))
}

pub fn hash(disk: &Arc<dyn Disk>, file: &Path, rev: i64, format: Format) -> Result<Exit, String> {
    let text = |error: RestoreError| error.to_string();
    let source = backup::open(disk, file).map_err(text)?;
    let hashed = |view: KeyspaceView| {
        view.hash_kv(rev).map_err(|error| match error {
            ReadError::Api(error) => quorate::api::errors::row(&error).1.to_string(),
            ReadError::Storage(error) => error.to_string(),
        })
    };
    let shown = Progress::of_reading("hashkv", file, 1);
    let hash = match source {
        Source::Store(store) => {
            let keyspaces = store.keyspaces().map_err(|error| error.to_string())?;
            hashed(keyspaces[0].view())?
        }
        // The hash leaves out what is compacted, for which the keys have to be in order.
        Source::Snapshot(mut snapshot) => {
            let aside = beside(file, "hashing");
            let _ = disk.unlink(&aside);
            let identity = StoreIdentity::default();
            let store = Store::create(disk.clone(), &aside, identity, StoreOptions::default());
            let hash = store.map_err(RestoreError::from).and_then(|store| snapshot.fill(&store));
            let hash = hash.map_err(text).and_then(|keyspaces| hashed(keyspaces[0].view()));
            let _ = disk.unlink(&aside);
            hash?
        }
    };
    drop(shown);
    let cells =
        [hash.hash.to_string(), hash.hash_revision.to_string(), hash.compact_revision.to_string()];
    let fields = |page: &mut Page| {
        page.field("Hash", hash.hash);
        page.field("Hash revision", hash.hash_revision);
        page.field("Compact revision", hash.compact_revision);
    };
    let json = json!({
        "hash": hash.hash,
        "hashRevision": hash.hash_revision,
        "compactRevision": hash.compact_revision,
    });
    let names = ["HASH", "HASH REVISION", "COMPACT REVISION"];
    tell(format, (&names, vec![cells.to_vec()]), &fields, &json)
}
