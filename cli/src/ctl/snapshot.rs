//! `snapshot save`: a member's state into a file, whole or not at all.

use super::connect::Asker;
use super::{Ctl, Done, Failure, INTERRUPTED, text};
use crate::beside;
use crate::progress::Progress;
use clap::Subcommand;
use quorate::api::naming::LEFT_OUT_HEADER;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::KeyspaceExportRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::io::{Disk, OpenMode, OsDisk};
use ring::digest::{Context, SHA256};
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Snapshot {
    /// Write a member's state to a file
    Save {
        #[arg(value_name = "FILE")]
        args: Vec<PathBuf>,
    },
}

impl Snapshot {
    pub(super) async fn run(&self, ctl: &Ctl) -> Done {
        let Snapshot::Save { args } = self;
        let [named] = &args[..] else {
            return Err(Failure::usage("snapshot save expects one argument <filename>"));
        };
        save(ctl, None, named).await
    }
}

/// Into a file beside it first, which takes the name once its sum is right. See `fetch`.
pub(super) async fn save(ctl: &Ctl, keyspace: Option<&str>, named: &Path) -> Done {
    let file = std::path::absolute(named)?;
    let partial = &beside(&file, "part");
    // What an earlier attempt has left.
    let _ = OsDisk.unlink(partial);
    let endpoints = ctl.connection.all().await?;
    let endpoint = endpoints.first().ok_or_else(|| Failure::usage("no endpoint is given"))?;
    let member = ctl.connection.stream_channel(endpoint).await?;
    let done = fetch(member, keyspace, partial).await.and_then(|fetched| {
        let name = || {
            OsDisk.rename(partial, &file)?;
            OsDisk.sync_dir(file.parent().unwrap_or(Path::new("/")))
        };
        name().map(|()| fetched).map_err(|error| error.to_string())
    });
    if done.is_err() {
        let _ = OsDisk.unlink(partial);
    }
    let version = done.map_err(|why| Failure::new(INTERRUPTED, why))?;
    say!("Snapshot saved at {}", named.display());
    if !version.is_empty() {
        say!("Server version {version}");
    }
    Ok(())
}

/// A snapshot into a new file, once it has proved to be what was sent. Returns the version of the member, if it says so.
/// It is of the keyspace that is asked, unless another is named.
pub async fn fetch(
    channel: Asker,
    keyspace: Option<&str>,
    partial: &Path,
) -> Result<String, String> {
    let stream = match keyspace.map(str::to_string) {
        Some(name) => KeyspacesClient::new(channel).export(KeyspaceExportRequest { name }).await,
        None => MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await,
    };
    let (told, mut stream, _) = stream.map_err(text)?.into_parts();
    if let Some(count) = told.get(LEFT_OUT_HEADER).and_then(|count| count.to_str().ok()) {
        eprintln!(
            "Warning: {count} keyspaces live on other members and are not in this snapshot; save them \
             with `keyspace export`"
        );
    }
    let out = OsDisk.open(partial, OpenMode::CreateNew).map_err(|error| error.to_string())?;
    let (mut at, mut sum, mut last) = (0, Context::new(&SHA256), None);
    let (mut version, mut progress) = (String::new(), Progress::of_bytes("snapshot", 0));
    while let Some(piece) = stream.message().await.map_err(text)? {
        let length = piece.blob.len() as u64;
        progress.add(length);
        progress.set_left(piece.remaining_bytes);
        if !piece.version.is_empty() {
            version = piece.version;
        }
        // The last piece is the sum of all others.
        if let Some(last) = last.replace(piece.blob.clone()) {
            sum.update(&last);
        }
        out.write_at(&[&piece.blob], at).map_err(|error| error.to_string())?;
        // The disk begins now, and has little left to do for the sync.
        out.write_out(at, length);
        at += length;
    }
    if last.as_deref() != Some(sum.finish().as_ref()) {
        return Err("what arrived is not what was sent: try again".to_string());
    }
    out.sync_data().map_err(|error| error.to_string())?;
    Ok(version)
}
