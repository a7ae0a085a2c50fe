//! The `snapshot save` command, which downloads the cluster's state into a file or to standard
//! output. A command that fails leaves an existing file as it was.

use super::connection::ClientChannel;
use super::{CommandResult, Ctl, Failure, INTERRUPTED, text};
use crate::common::progress::Progress;
use crate::output_file::{Destination, PartialFile, StandardOutput};
use crate::with_suffix;
use clap::Subcommand;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::KeyspaceExportRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::backup::{self, Source};
use quorate::member::{RestoreError, RestoreSource as _};
use quorate_engine::io::{Disk, OpenMode, OsDisk};
use quorate_etcd_api::{
    ALLOW_INCOMPLETE_HEADER, LEFT_OUT_HEADER, MISSING_HEADER, UNCONFIRMED_HEADER,
};
use ring::digest::{Context, SHA256};
use std::path::Path;
use std::sync::Arc;
use tonic::metadata::{MetadataMap, MetadataValue};

#[derive(Subcommand)]
pub enum Snapshot {
    /// Save a snapshot of all keyspaces to a file. To save only one keyspace, pass --keyspace
    Save {
        /// File to write, or - for standard output
        #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
        args: Vec<Destination>,
        /// Succeed even if some keyspaces are unreachable or have no quorum. If FILE holds a better
        /// snapshot, that is kept as FILE.previous
        #[arg(long)]
        allow_incomplete: bool,
    },
}

/// What a snapshot is to contain.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// What the Snapshot RPC returns: the cluster, or the keyspace that the connection selects.
    Connected { allow_incomplete: bool },
    /// The export of this keyspace.
    Export(&'a str),
}

impl Snapshot {
    pub(super) async fn run(&self, ctl: &Ctl) -> CommandResult {
        let Snapshot::Save { args, allow_incomplete } = self;
        let [named] = &args[..] else {
            return Err(Failure::usage("snapshot save expects one argument <filename>"));
        };
        save(ctl, Scope::Connected { allow_incomplete: *allow_incomplete }, named).await
    }
}

pub(super) async fn save(ctl: &Ctl, scope: Scope<'_>, to: &Destination) -> CommandResult {
    match to {
        Destination::StandardOutput => save_to_output(ctl, scope).await,
        Destination::File(named) => save_to_file(ctl, scope, named).await,
    }
}

async fn connect(ctl: &Ctl) -> Result<ClientChannel, Failure> {
    let endpoints = ctl.connection.resolve_endpoints().await?;
    let endpoint = endpoints.first().ok_or_else(|| Failure::usage("no endpoint is given"))?;
    ctl.connection.stream_channel(endpoint).await
}

/// Uses no temporary file, because a container may have no space for one.
async fn save_to_output(ctl: &Ctl, scope: Scope<'_>) -> CommandResult {
    let mut out = StandardOutput::open().map_err(Failure::usage)?;
    let member = connect(ctl).await?;

    let unusable = |why| Failure::new(INTERRUPTED, format!("{why}. Discard the output"));
    let received = receive(member, scope, |bytes| out.write(bytes)).await;
    let downloaded = received.map_err(unusable)?;
    out.finish().map_err(unusable)?;

    if let Some(missing) = downloaded.missing {
        eprintln!("Warning: the snapshot is incomplete: it lacks {missing}");
    }
    if !downloaded.is_confirmed {
        eprintln!(
            "Warning: a keyspace had no quorum, so the snapshot may lack acknowledged writes. \
             `snapshot status` names it"
        );
    }
    Ok(())
}

/// The download goes to a `.part` file, which is renamed once its checksum is verified.
async fn save_to_file(ctl: &Ctl, scope: Scope<'_>, named: &Path) -> CommandResult {
    let file = std::path::absolute(named)?;
    let reserved = PartialFile::beside(&file).map_err(|why| Failure::new(INTERRUPTED, why))?;
    let member = connect(ctl).await?;

    let done = download(member, scope, &reserved.path).await.and_then(|downloaded| {
        move_into_place(&reserved.path, &file, named, &downloaded)?;
        Ok(downloaded.version)
    });
    drop(reserved);
    let version = done.map_err(|why| Failure::new(INTERRUPTED, why))?;

    say!("Snapshot saved at {}", named.display());
    if !version.is_empty() {
        say!("Server version {version}");
    }
    Ok(())
}

/// Prints the warnings about the snapshot in `partial`, and renames it to `file`. `named` is that
/// file's name as the user gave it.
fn move_into_place(
    partial: &Path,
    file: &Path,
    named: &Path,
    downloaded: &Downloaded,
) -> Result<(), String> {
    let saved = open(partial).map_err(|error| error.to_string())?;
    let warnings = saved.warnings().map_err(|error| error.to_string())?;
    let missing = saved.missing().map_err(|error| error.to_string())?;
    eprint!("{}", crate::utl::warning_lines(&warnings, &missing));

    // A scheduled job that always writes the same file must not lose its last good backup. So if
    // the existing file is a complete snapshot and the new one is worse, keep the existing file as
    // `.previous`. The new snapshot is worse if it lacks keyspaces. It is also worse if one of its
    // keyspaces was saved without a quorum, while all keyspaces in the existing file were saved
    // with one.
    let is_complete = |old: &Source| old.missing().is_ok_and(|missing| missing.is_empty());
    let is_confirmed = |old: &Source| old.warnings().is_ok_and(|found| found.is_empty());
    let is_better = |old: Source| {
        is_complete(&old)
            && (downloaded.missing.is_some() || (is_confirmed(&old) && !warnings.is_empty()))
    };
    if open(file).is_ok_and(is_better) {
        OsDisk.rename(file, &with_suffix(file, "previous")).map_err(|error| error.to_string())?;
        eprintln!(
            "The new snapshot may be less complete than the file that it replaces, so the old file \
             is kept as {}.previous",
            named.display()
        );
    }

    OsDisk.rename(partial, file).map_err(|error| error.to_string())?;
    OsDisk.sync_dir(file.parent().unwrap_or(Path::new("/"))).map_err(|error| error.to_string())
}

pub(super) fn open(file: &Path) -> Result<Source, RestoreError> {
    backup::open(&(Arc::new(OsDisk) as Arc<dyn Disk>), file)
}

struct Downloaded {
    /// The member's version, or empty if the member did not report it.
    version: String,
    /// The keyspaces that the snapshot lacks, in words.
    missing: Option<String>,
    is_confirmed: bool,
}

fn missing_keyspaces(headers: &MetadataMap) -> Option<String> {
    let count = headers.get(LEFT_OUT_HEADER)?.to_str().unwrap_or("some");
    let names = headers.get(MISSING_HEADER).and_then(|names| names.to_str().ok());
    let names = names.map(|names| format!(" ({names})")).unwrap_or_default();
    Some(format!("{count} of the keyspaces{names}"))
}

/// Exports `keyspace` into a new file, and verifies its checksum.
pub async fn fetch(channel: ClientChannel, keyspace: &str, partial: &Path) -> Result<(), String> {
    download(channel, Scope::Export(keyspace), partial).await.map(drop)
}

async fn download(
    channel: ClientChannel,
    scope: Scope<'_>,
    partial: &Path,
) -> Result<Downloaded, String> {
    let out = OsDisk.open(partial, OpenMode::CreateNew).map_err(|error| error.to_string())?;
    let mut at = 0;
    let append = |bytes: &[u8]| {
        out.write_at(&[bytes], at).map_err(|error| error.to_string())?;

        // Start the writeback now, so that the final sync has little left to do.
        out.write_out(at, bytes.len() as u64);
        at += bytes.len() as u64;
        Ok(())
    };

    let downloaded = receive(channel, scope, append).await?;
    out.sync_data().map_err(|error| error.to_string())?;
    Ok(downloaded)
}

/// Passes each chunk of a snapshot to `write`, and verifies the checksum.
async fn receive(
    channel: ClientChannel,
    scope: Scope<'_>,
    mut write: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<Downloaded, String> {
    let stream = match scope {
        Scope::Export(name) => {
            KeyspacesClient::new(channel).export(KeyspaceExportRequest { name: name.into() }).await
        }
        Scope::Connected { allow_incomplete } => {
            let mut request = tonic::Request::new(pb::SnapshotRequest {});
            if allow_incomplete {
                let accepted = MetadataValue::from_static("true");
                request.metadata_mut().insert(ALLOW_INCOMPLETE_HEADER, accepted);
            }
            MaintenanceClient::new(channel).snapshot(request).await
        }
    };
    let (headers, mut stream, _) = stream.map_err(text)?.into_parts();

    // A member of an earlier release sends an incomplete snapshot without being asked to.
    let missing = missing_keyspaces(&headers);
    if let Some(missing) = &missing
        && !matches!(scope, Scope::Connected { allow_incomplete: true })
    {
        return Err(format!(
            "the snapshot would be incomplete: it lacks {missing}. Try again when they are \
             available, or pass --allow-incomplete"
        ));
    }

    let mut sum = Context::new(&SHA256);
    let mut last = None;
    let mut version = String::new();
    let mut progress = Progress::of_bytes("snapshot", 0);
    while let Some(chunk) = stream.message().await.map_err(text)? {
        let length = chunk.blob.len() as u64;
        progress.add(length);
        progress.set_remaining(chunk.remaining_bytes);
        if !chunk.version.is_empty() {
            version = chunk.version;
        }

        // The last chunk is the SHA-256 of all other chunks, so hash each chunk only when the next
        // one arrives.
        if let Some(last) = last.replace(chunk.blob.clone()) {
            sum.update(&last);
        }
        write(&chunk.blob)?;
    }

    if last.as_deref() != Some(sum.finish().as_ref()) {
        return Err("the snapshot failed its checksum after the download: run the command again"
            .to_string());
    }
    Ok(Downloaded { version, missing, is_confirmed: !headers.contains_key(UNCONFIRMED_HEADER) })
}
