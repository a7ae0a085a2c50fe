//! `Maintenance.Snapshot` and `Keyspaces.Export`, which stream a snapshot of the whole cluster or
//! of one keyspace. The file is generated as the client reads it.
//!
//! A snapshot blocks no other request, because it is read from a read-only view of the store on the
//! long-read worker. The store cannot reuse that view's pages until the download ends, so writes
//! made meanwhile grow the store file. If the file grows by more than `GROWTH_BYTES_MAX`, the
//! snapshot fails, because a failed backup is better than a full disk.

mod gather;
mod remote;
mod spool;

use crate::api::relay_channels::Relay;
use crate::api::responses::chunk_stream::{NextChunk, chunk_stream};
use crate::api::services::access::KeyspaceAccess;
use crate::member::NodeHandle;
use crate::member::long_reads::{ReadPermit, ResponseTimeouts, SlicedWork, slice_steps};
use gather::Gathered;
use quorate_backup::snapshot::{
    Contents, Image, MissingKeyspace, Progress, SnapshotHasher, SnapshotWriter,
};
use quorate_engine::io::biased_select;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::{
    ALLOW_INCOMPLETE_HEADER, LEFT_OUT_HEADER, MISSING_HEADER, UNCONFIRMED_HEADER,
};
use quorate_kv::types::etcd_version::STORAGE_VERSION;
use quorate_kv::types::{ApiError, StorageError};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

/// The request header with which a member asks for a keyspace's last applied state, should a long
/// command hold up the read barrier of its export.
pub(super) const LAST_APPLIED_HEADER: &str = "quorate-last-applied";
/// Maximum number of names in `MISSING_HEADER`, because clients limit the size of headers. The
/// snapshot file lists all missing keyspaces.
const MISSING_NAMES_MAX: usize = 50;
/// The same for an error's text, which is a header too, and has a reason for each name.
const REFUSAL_NAMES_MAX: usize = 5;
/// Maximum number of bytes by which the store file's unused space may grow during a snapshot
/// download. Writes normally reuse the pages of outdated data. They cannot reuse pages that the
/// snapshot still has to read, so the file grows instead.
const GROWTH_BYTES_MAX: u64 = 1 << 30;

/// The state of a snapshot stream between two messages.
struct Download {
    /// The next chunk, which is produced while the previous one is sent. It is `None` once the
    /// checksum has been sent.
    next: Option<SlicedWork<WriterStep>>,
    sent_bytes: u64,
    sum: SnapshotHasher,
    /// Bytes of the store file that held no live data when the snapshot began.
    free_bytes_at_start: u64,
    _place: ReadPermit,
}

/// The writer's output, and the writer itself for producing the next chunk.
type WriterStep = Result<(Progress, SnapshotWriter), StorageError>;

fn start_next_chunk(node: &NodeHandle, writer: SnapshotWriter) -> SlicedWork<WriterStep> {
    let mut writer = Some(writer);
    node.run_in_slices(move || match writer.as_mut()?.advance(slice_steps()) {
        Ok(Progress::Working) => None,
        Ok(progress) => Some(Ok((progress, writer.take()?))),
        Err(error) => Some(Err(error)),
    })
}

/// Returns the future's result, or `None` if it takes longer than `limit`.
async fn with_timeout<T>(
    node: &KeyspaceAccess,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    biased_select! {
        value = future => Some(value),
        () = node.sleep_until(node.now() + limit) => None,
    }
}

/// Streams a snapshot of one keyspace. The parameter `of` is the handle of that keyspace, and
/// `node` is the handle of the keyspace that the client is connected to. The snapshot counts
/// against `node`'s limit on concurrent long reads. `is_behind` marks it as unconfirmed.
pub async fn stream(
    node: &KeyspaceAccess,
    of: &KeyspaceAccess,
    is_behind: bool,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let permit = node.acquire_read_permit().await?;
    let contents = if of.is_default() { of.default_contents() } else { of.keyspace_contents()? };
    let mut image = Image::from(complete(contents)?);
    if let Some(listed) = node.cluster_state().catalogue.groups.get(&of.group()) {
        image.describe_export(listed);
    } else if of.is_default() {
        image.describe_default_export();
    }
    if is_behind {
        image.mark_export_unconfirmed();
    }
    Ok(send(node, image, permit))
}

/// Streams a snapshot of the named keyspace that the client is connected to.
pub async fn of_keyspace(
    node: &KeyspaceAccess,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let is_confirmed = gather::confirm(node).await?;
    stream(node, node, !is_confirmed).await
}

pub fn allows_incomplete(metadata: &MetadataMap) -> bool {
    metadata.get(ALLOW_INCOMPLETE_HEADER).is_some_and(|value| value == "true")
}

/// Streams a snapshot of every keyspace. `user` must already have been verified as an
/// administrator.
pub async fn of_cluster(
    node: &KeyspaceAccess,
    relay: Arc<Relay>,
    user: Option<String>,
    allow_incomplete: bool,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let permit = node.acquire_read_permit().await?;
    let Gathered { image, stale } =
        gather::gather(node, remote::Fetcher::new(node, relay, user)).await?;
    let missing = image.missing();
    if !allow_incomplete && (!missing.is_empty() || !stale.is_empty()) {
        return Err(refuse_incomplete(&[missing, stale].concat()));
    }

    let mut response = send(node, image, permit);

    if !missing.is_empty() {
        let named = &missing[..missing.len().min(MISSING_NAMES_MAX)];
        tracing::warn!(
            count = missing.len(),
            missing = MissingKeyspace::list(named),
            "the snapshot is incomplete"
        );
        let names: Vec<&str> = named.iter().map(|keyspace| keyspace.name.as_str()).collect();
        response.metadata_mut().insert(LEFT_OUT_HEADER, missing.len().into());
        if let Ok(names) = names.join(",").parse() {
            response.metadata_mut().insert(MISSING_HEADER, names);
        }
    }
    Ok(response)
}

/// Returns the error for a client that would take an incomplete snapshot for a good one. Its code is
/// one that etcd's clients do not retry.
fn refuse_incomplete(lacking: &[MissingKeyspace]) -> Status {
    let named = &lacking[..lacking.len().min(REFUSAL_NAMES_MAX)];
    let mut list = MissingKeyspace::list(named);
    if lacking.len() > named.len() {
        list += &format!(" and {} more", lacking.len() - named.len());
    }

    tracing::warn!(count = lacking.len(), missing = list, "refused an incomplete snapshot");
    Status::failed_precondition(format!(
        "quorate: the snapshot would be incomplete: it cannot include all of {list}. Try again \
         when `quorate ctl keyspace list` shows no problem, or save what is available with \
         `quorate ctl snapshot save --allow-incomplete`"
    ))
}

/// Refuses the contents if they are only a part of a source's data.
fn complete(contents: Contents) -> Result<Contents, ApiError> {
    let is_copying = contents.groups.iter().any(|(_, view)| view.is_copying());
    if is_copying { Err(ApiError::Copying) } else { Ok(contents) }
}

fn send(
    node: &KeyspaceAccess,
    image: Image,
    permit: ReadPermit,
) -> Response<BoxStream<pb::SnapshotResponse>> {
    let is_confirmed = image.warnings().is_empty();
    let download = Download {
        next: Some(start_next_chunk(node, SnapshotWriter::of_image(image))),
        sent_bytes: 0,
        sum: SnapshotHasher::default(),
        free_bytes_at_start: node.unused_file_bytes(),
        _place: permit,
    };

    let mut response = Response::new(chunk_stream(node, download, ResponseTimeouts::BACKUP, next));
    if !is_confirmed {
        response.metadata_mut().insert(UNCONFIRMED_HEADER, 1.into());
    }
    response
}

async fn next(
    node: NodeHandle,
    mut download: Download,
) -> NextChunk<pb::SnapshotResponse, Download> {
    let Some(pending) = download.next.take() else { return Ok(None) };
    node.check_served()?;

    let growth_bytes = node.unused_file_bytes().saturating_sub(download.free_bytes_at_start);
    if growth_bytes > GROWTH_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "quorate: snapshot aborted because the client read it too slowly, and the store grew \
             by {} MB during the download. Retry over a faster connection, or when the cluster \
             receives fewer writes",
            growth_bytes >> 20
        )));
    }

    let (progress, writer) = pending.await?.map_err(|error| {
        if spool::is_spool_error(&error) {
            Status::unavailable(format!("quorate: the snapshot failed: {error}"))
        } else {
            node.read_failed(error.into()).into()
        }
    })?;

    let all_bytes = writer.file_bytes().expect("the size is known before the first chunk");
    let blob = match progress {
        Progress::Piece(bytes) => {
            download.next = Some(start_next_chunk(&node, writer));
            download.sent_bytes += bytes.len() as u64;
            download.sum.add(&bytes);
            bytes
        }
        Progress::End => std::mem::take(&mut download.sum).finish(),
        Progress::Working => unreachable!("the worker runs until there is output"),
    };

    let remaining_bytes = all_bytes - download.sent_bytes;
    let version = STORAGE_VERSION.to_string();
    Ok(Some((pb::SnapshotResponse { header: None, remaining_bytes, blob, version }, download)))
}
