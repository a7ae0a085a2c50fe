//! `Maintenance.Snapshot`: this member's state as a backup, made while it is taken.
//!
//! Nothing waits for it: the state is pinned, and its pages are read in the lane of long reads. What a pin
//! costs is that pages which have changed since cannot be used again, so the store's file grows with what
//! is written meanwhile. Once that is more than `GROWTH_BYTES_MAX` the snapshot ends with an error: a
//! backup that fails is better than a full disk.

use super::naming::LEFT_OUT_HEADER;
use super::pieces::{Made, pieces};
use super::proto::etcdserverpb as pb;
use crate::backup::{Contents, PieceSum, Progress, SnapshotWriter};
use crate::node::NodeHandle;
use crate::node::lanes::{InTurns, Patience, Place, TURN_STEPS};
use crate::types::version::STORAGE_VERSION;
use crate::types::{GroupId, StorageError};
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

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

/// The messages of one snapshot `of` a keyspace, at the cost of the one that was asked.
pub async fn stream(
    node: &NodeHandle,
    of: &NodeHandle,
) -> Result<Response<BoxStream<pb::SnapshotResponse>>, Status> {
    let place = node.place().await?;
    // All first, so that their views are of one moment.
    let mut unfolded = Vec::new();
    for &group in node.root().catalogue.groups.keys().filter(|_| of.is_default()) {
        unfolded.extend(node.unfold(group).await);
    }
    let contents = Contents::of_node(of)?;
    let elsewhere = |group: &GroupId| of.is_default() && node.home_of(*group).is_some();
    let left_out = node.root().catalogue.placements().filter(|(group, _)| elsewhere(group)).count();
    if left_out > 0 {
        tracing::warn!(
            "left-out" = left_out,
            "the snapshot lacks keyspaces that live on other members; `keyspace export` has them"
        );
    }
    let rest = Rest {
        next: Some(make(node, SnapshotWriter::new(contents))),
        sent_bytes: 0,
        sum: PieceSum::default(),
        spare_bytes: node.spare_bytes(),
        _place: place,
    };
    let mut response = Response::new(pieces(node, rest, Patience::BACKUP, next));
    if left_out > 0 {
        response.metadata_mut().insert(LEFT_OUT_HEADER, left_out.into());
    }
    Ok(response)
}

async fn next(node: NodeHandle, mut rest: Rest) -> Made<pb::SnapshotResponse, Rest> {
    let Some(made) = rest.next.take() else { return Ok(None) };
    node.check_served()?;
    let growth_bytes = node.spare_bytes().saturating_sub(rest.spare_bytes);
    if growth_bytes > GROWTH_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "quorate: the snapshot was taken too slowly: the store has grown by {} MB meanwhile",
            growth_bytes >> 20
        )));
    }
    let (progress, writer) = made.await?.map_err(|error| node.read_failed(error.into()))?;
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
