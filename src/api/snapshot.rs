//! `Maintenance.Snapshot` and `Keyspaces.Export`: a backup of the cluster (`gather`) or of one keyspace,
//! made while it is taken.
//!
//! Nothing waits for it: the state is pinned, and its pages are read in the lane of long reads. What a pin
//! costs is that pages which have changed since cannot be used again, so the store's file grows with what
//! is written meanwhile. Once that is more than `GROWTH_BYTES_MAX` the snapshot ends with an error: a
//! backup that fails is better than a full disk.

mod gather;
mod remote;
mod spool;

use super::naming::{LEFT_OUT_HEADER, MISSING_HEADER};
use super::pieces::{Made, pieces};
use super::proto::etcdserverpb as pb;
use super::relay::Relay;
use crate::backup::{Contents, Image, MissingKeyspace, PieceSum, Progress, SnapshotWriter};
use crate::io::biased_select;
use crate::node::NodeHandle;
use crate::node::lanes::{InTurns, Patience, Place, TURN_STEPS};
use crate::types::StorageError;
use crate::types::version::STORAGE_VERSION;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

/// Names in `MISSING_HEADER`; clients limit the size of headers. The file has all of them.
const MISSING_NAMES_MAX: usize = 50;
/// How much longer the store's file may become for a snapshot's sake.
const GROWTH_BYTES_MAX: u64 = 1 << 30;

/// What is still to be sent.
struct Rest {
    /// The next piece, which is made while the last one is sent; `None` once that was the sum.
    next: Option<InTurns<Turned>>,
    sent_bytes: u64,
    sum: PieceSum,
    /// Of the store's file, that its data did not need when the snapshot began.
    spare_bytes: u64,
    _place: Place,
}

/// What was made, and what makes the next.
type Turned = Result<(Progress, SnapshotWriter), StorageError>;

fn make(node: &NodeHandle, writer: SnapshotWriter) -> InTurns<Turned> {
    let mut writer = Some(writer);
    node.in_turns(move || match writer.as_mut()?.turn(TURN_STEPS) {
        Ok(Progress::Working) => None,
        Ok(progress) => Some(Ok((progress, writer.take()?))),
        Err(error) => Some(Err(error)),
    })
}

/// The future's result, or `None` if it takes longer than `limit`.
async fn within<T>(
    node: &NodeHandle,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    biased_select! {
        value = future => Some(value),
        () = node.sleep_until(node.now() + limit) => None,
    }
}

/// A snapshot `of` one keyspace alone, at the cost of the one that was asked.
pub async fn stream(
    node: &NodeHandle,
    of: &NodeHandle,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let place = node.place().await?;
    let contents = if of.is_default() { Contents::of_default(of) } else { Contents::of_node(of)? };
    let mut image = Image::from(contents);
    if let Some(listed) = node.root().catalogue.groups.get(&of.group()) {
        image.describe_export(listed);
    } else if of.is_default() {
        image.describe_default_export();
    }
    Ok(send(node, image, place))
}

/// A snapshot of every keyspace, for `user`, who has been found to be an administrator.
pub async fn of_cluster(
    node: &NodeHandle,
    relay: Arc<Relay>,
    user: Option<String>,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let place = node.place().await?;
    let image = gather::gather(node, remote::Fetcher::new(node, relay, user)).await?;
    let missing = image.missing();
    let mut response = send(node, image, place);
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

fn send(
    node: &NodeHandle,
    image: Image,
    place: Place,
) -> Response<BoxStream<pb::SnapshotResponse>> {
    let rest = Rest {
        next: Some(make(node, SnapshotWriter::of_image(image))),
        sent_bytes: 0,
        sum: PieceSum::default(),
        spare_bytes: node.spare_bytes(),
        _place: place,
    };
    Response::new(pieces(node, rest, Patience::BACKUP, next))
}

async fn next(node: NodeHandle, mut rest: Rest) -> Made<pb::SnapshotResponse, Rest> {
    let Some(made) = rest.next.take() else { return Ok(None) };
    node.check_served()?;
    let growth_bytes = node.spare_bytes().saturating_sub(rest.spare_bytes);
    if growth_bytes > GROWTH_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "quorate: snapshot aborted because the client read it too slowly, and the store grew \
             by {} MB during the download. Retry over a faster connection, or when the cluster \
             receives fewer writes",
            growth_bytes >> 20
        )));
    }
    let (progress, writer) = made.await?.map_err(|error| match spool::is_spool_error(&error) {
        true => Status::unavailable(format!("quorate: the snapshot failed: {error}")),
        false => node.read_failed(error.into()).into(),
    })?;
    let all_bytes = writer.file_bytes().expect("it was measured before anything was written");
    let blob = match progress {
        Progress::Piece(bytes) => {
            rest.next = Some(make(&node, writer));
            rest.sent_bytes += bytes.len() as u64;
            rest.sum.add(&bytes);
            bytes
        }
        Progress::End => std::mem::take(&mut rest.sum).finish(),
        Progress::Working => unreachable!("a turn goes on until there is something to send"),
    };
    let remaining_bytes = all_bytes - rest.sent_bytes;
    let version = STORAGE_VERSION.to_string();
    Ok(Some((pb::SnapshotResponse { header: None, remaining_bytes, blob, version }, rest)))
}
