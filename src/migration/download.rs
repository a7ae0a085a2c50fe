//! Downloads a snapshot of the source to a temporary file.
//!
//! Files are read and written on the long-read worker, because this task shares its thread.

use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use quorate_backup::snapshot::{self, KeyspaceMeta, Snapshot};
use quorate_engine::io::{File, OpenMode};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::Link;
use quorate_etcd_api::follower::snapshot::SnapshotFile;
use quorate_etcd_api::follower::source::Protocol;
use quorate_kv::types::GroupId;
use quorate_kv::types::limits::DISK_RESERVE_BYTES;
use std::fmt::Display;
use std::sync::Arc;

/// Bytes of a download that are written at once.
const WRITE_BYTES: usize = 1 << 20;

pub(super) fn failed(error: impl Display) -> Stop {
    Stop::Failed(format!("cannot use the source's snapshot: {error}"))
}

/// Runs `work` on the long-read worker.
pub(super) async fn blocking<T: Send + 'static>(
    node: &NodeHandle,
    work: impl FnOnce() -> Result<T, Stop> + Send + 'static,
) -> Result<T, Stop> {
    let mut work = Some(work);
    node.run_in_slices(move || Some(work.take()?())).await?
}

/// Creates a file beside the store. It has no name, so its space is freed however the process ends.
pub(super) async fn create_file(
    node: &NodeHandle,
    extension: &str,
    bytes: u64,
) -> Result<Arc<dyn File>, Stop> {
    let disk = node.disk();
    let group = node.group();
    let path = node.view().store_path().with_file_name(format!("source-{group}.{extension}"));
    blocking(node, move || {
        let dir = path.parent().expect("the store is in a directory");
        let free = disk.free_bytes(dir).map_err(failed)?;
        if free < bytes.saturating_add(DISK_RESERVE_BYTES) {
            let needed = bytes.div_ceil(1 << 20);
            let free = free >> 20;
            return Err(failed(format!("it has {needed} MiB, and the disk has {free} MiB free")));
        }

        if disk.exists(&path).map_err(failed)? {
            disk.unlink(&path).map_err(failed)?;
        }
        let file = disk.open(&path, OpenMode::CreateNew).map_err(failed)?;
        disk.unlink(&path).map_err(failed).map(|()| file)
    })
    .await
}

/// Downloads a snapshot that has every change which the source has acknowledged. `begun` is called as
/// soon as its contents are fixed.
pub(super) async fn download(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
    begun: impl FnOnce(),
) -> Result<(Arc<Snapshot>, KeyspaceMeta), Stop> {
    let service = Migrations::of(node)?;
    let _permit = service.snapshots.acquire().await;

    // On a connection of its own, the snapshot delays no revision.
    let id = link.head.cluster_id;
    let timeout = node.request_timeout();
    let link = Link::open(node.clock(), &service.dialer, &link.access, &link.endpoint, id, timeout)
        .await?;
    if link.source.protocol == Protocol::Etcd {
        // Do not make etcd begin a snapshot for which there is no space.
        create_file(node, "snapshot", link.source.status().await?.db_size.max(0) as u64).await?;
    }

    let mut download = link.source.snapshot().await?;
    begun();
    let first = download.next().await?.unwrap_or_default();
    let total = first.remaining_bytes.saturating_add(first.blob.len() as u64);
    let file = create_file(node, "snapshot", total).await?;

    let mut written = SnapshotFile::new(file.clone());
    let mut bytes = 0;
    let mut buffer = Vec::from(first.blob);
    let mut is_last = false;
    while !is_last {
        while buffer.len() < WRITE_BYTES && !is_last {
            match download.next().await? {
                Some(chunk) => buffer.extend_from_slice(&chunk.blob),
                None => is_last = true,
            }
        }

        bytes += buffer.len() as u64;
        if bytes > total.saturating_add(WRITE_BYTES as u64) {
            return Err(failed("it is longer than announced"));
        }
        (written, buffer) = blocking(node, move || {
            written.append(&buffer).map_err(failed)?;
            buffer.clear();
            Ok((written, buffer))
        })
        .await?;

        let text = format!("downloading a snapshot: {} of {} MiB", bytes >> 20, total >> 20);
        following.update(|report| report.progress = Some(text));
    }

    following.update(|report| report.progress = None);
    written.verify()?;
    blocking(node, move || {
        let snapshot = snapshot::open_snapshot(file).map_err(failed)?;
        let meta = snapshot.keyspace_meta(GroupId::ROOT).map_err(failed)?;
        Ok((Arc::new(snapshot), meta))
    })
    .await
}
