//! Compares the keyspace with its source.
//!
//! An etcd member applies no writes while it computes a HashKV. So a large etcd that may still accept
//! writes is compared key by key instead, in pages. That omits the old versions of the keys.

use crate::member::NodeHandle;
use crate::member::following::Migrations;
use crate::member::long_reads::slice_steps;
use bytes::Bytes;
use quorate_etcd_api::convert::key_value_to_proto;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::{Link, TIMEOUT};
use quorate_etcd_api::follower::source::{Protocol, is_compacted, rpc};
use quorate_etcd_api::proto::etcdserverpb as etcd;
use quorate_etcd_api::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd_api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_etcd_api::proto::mvccpb::KeyValue;
use quorate_kv::types::command::RangeRequest;
use quorate_kv::types::migration::Step;
use quorate_kv::types::{ApiError, KeyRange};
use quorate_raft::buggify;
use quorate_raft::probes::probe;

/// The largest store of which etcd is asked for a hash while it accepts writes.
const HASHED_BYTES_MAX: usize = 16 << 20;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_KEYS_MAX: usize = 2_000;
/// As a key, the first one. As the end of a range, no end.
const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// Returns whether both sides have the same data, or `None` if a compaction has prevented the
/// comparison. Both must have `revision`, and the source has compacted at least at `compacted`.
pub(super) async fn compare(
    node: &NodeHandle,
    link: &Link,
    revision: i64,
    compacted: i64,
) -> Result<Option<bool>, Stop> {
    if link.source.protocol != Protocol::Native {
        let request = etcd::StatusRequest {};
        let status = rpc!(link.source.admin, TIMEOUT, MaintenanceClient.status(request)).await?;
        if status.db_size_in_use > buggify::limit("migration-hashed", HASHED_BYTES_MAX, 0) as i64 {
            return compare_keys(node, link).await.map(Some);
        }
    }
    compare_hashes(node, link, revision, compacted).await
}

/// Compares each page at the keyspace's newest revision, so that compactions do not matter.
async fn compare_keys(node: &NodeHandle, link: &Link) -> Result<bool, Stop> {
    probe("migration/compared-in-pages");
    let mut key = UNBOUNDED;
    loop {
        let (revision, own, range_end) = read_page(node, key.clone()).await?;
        let limit = own.len() as i64 + 1;
        let page = etcd::RangeRequest { key, range_end, revision, limit, ..Default::default() };
        key = match rpc!(link.source.client, TIMEOUT, KvClient.range(page.clone())).await {
            Ok(theirs) if theirs.kvs != own => return Ok(false),
            Ok(_) if page.range_end == UNBOUNDED => return Ok(true),
            Ok(_) => page.range_end,
            Err(status) if is_compacted(&status) => {
                node.wait_for_view(|view| (view.revision() > revision).then_some(())).await;
                page.key
            }
            Err(status) => return Err(status.into()),
        };
    }
}

/// Reads some keys from `key` on. Returns their revision, the keys, and the end of their range.
async fn read_page(node: &NodeHandle, key: Bytes) -> Result<(i64, Vec<KeyValue>, Bytes), ApiError> {
    let view = node.wait_for_view(|view| (!view.is_copying()).then(|| view.clone())).await;
    let mut read =
        view.read(RangeRequest { range: KeyRange::new(key, UNBOUNDED), ..Default::default() })?;
    let keys_max = buggify::limit("migration-page", PAGE_KEYS_MAX, 2);
    let (revision, mut kvs, mut bytes) = (read.revision(), Vec::new(), 0);
    let page = node.run_in_slices(move || {
        let mut is_full = false;
        let totals = read.advance(&mut slice_steps(), &mut |found| {
            let kv = key_value_to_proto(found.key_value()?);
            bytes += kv.key.len() + kv.value.len();
            kvs.push(kv);
            is_full = bytes >= PAGE_BYTES || kvs.len() >= keys_max;
            Ok(if is_full { usize::MAX } else { 1 })
        });
        let end = match (totals, kvs.last()) {
            (Err(error), _) => return Some(Err(error)),
            (Ok(Some(_)), _) => UNBOUNDED,
            (Ok(None), Some(last)) if is_full => [&last.key[..], b"\0"].concat().into(),
            (Ok(None), _) => return None,
        };
        Some(Ok((revision, std::mem::take(&mut kvs), end)))
    });
    page.await?.map_err(|error| node.read_failed(error.into()))
}

/// Like `compare`, but always by HashKV, which needs equal compact revisions.
pub(super) async fn compare_hashes(
    node: &NodeHandle,
    link: &Link,
    revision: i64,
    compacted: i64,
) -> Result<Option<bool>, Stop> {
    let service = Migrations::of(node)?;
    let _permit = service.hashes.acquire().await;
    // For its compact revision, etcd returns a hash that it cached before that compaction.
    let hash = match [compacted, node.view().compact_revision()].contains(&revision) {
        true => link.source.hash_by(&[0], revision).await?,
        false => link.source.hash(revision).await?,
    };
    let Some((hash, compact_revision)) = hash else { return Ok(None) };
    // Only a restore undoes a compaction. The hashes would never become comparable.
    if compact_revision.max(0) < compacted {
        return Ok(Some(false));
    }
    let behind = Some(node.view()).filter(|view| view.compact_revision() < compact_revision);
    if let Some(id) = behind.and_then(|view| Some(view.source()?.id)) {
        let _ = node.propose_step(id, Step::Compact { revision: compact_revision }).await;
    }
    let view = node.hosted_view().ok().filter(|view| view.compact_revision() == compact_revision);
    let Some(Ok(mut read)) = view.map(|view| view.read_hash(revision)) else { return Ok(None) };
    let own = node.run_in_slices(move || read.advance(slice_steps()).transpose()).await?;
    Ok(Some(own.map_err(|error| node.read_failed(error.into()))?.hash == hash))
}
