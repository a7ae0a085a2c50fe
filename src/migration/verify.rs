//! Compares the keyspace with its source.
//!
//! An etcd member applies no writes while it computes a HashKV. So a large etcd that may still accept
//! writes is compared with its snapshot instead. Both ways read the history in revision order, in which
//! both sides store it.

use super::download::{download, failed};
use crate::member::NodeHandle;
use crate::member::following::{Migrations, SourceState};
use crate::member::long_reads::slice_steps;
use futures_util::future::try_join;
use quorate_backup::snapshot::Versions;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::link::Link;
use quorate_etcd_api::follower::source::Known;
use quorate_kv::mvcc::{History, KeyspaceView};
use quorate_kv::types::StorageError;
use quorate_kv::types::load::Version;
use quorate_kv::types::migration::Step;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::iter::Peekable;
use tokio::sync::Notify;

/// Returns whether both sides have the same data, or `None` if a compaction has prevented the
/// comparison. Both must have `revision`, and the source has compacted at least at `compacted`.
pub(super) async fn compare(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
    revision: i64,
    compacted: i64,
) -> Result<Option<bool>, Stop> {
    if link.source.is_too_large_to_hash().await? {
        return Box::pin(compare_snapshot(node, following, link)).await;
    }
    compare_hashes(node, link, revision, compacted).await
}

/// Like `compare`, but always with a snapshot. The two sides may have different compact revisions.
pub(super) async fn compare_snapshot(
    node: &NodeHandle,
    following: &SourceState,
    link: &Link,
) -> Result<Option<bool>, Stop> {
    probe("migration/compared-with-snapshot");
    let begun = Notify::new();
    // By the end of the download, the keyspace may have compacted the snapshot's revision.
    let early_view = async {
        begun.notified().await;
        let revision = link.source.probe(&Known::default()).await?.revision;
        let has_it = |view: &KeyspaceView| {
            view.source().is_none() || !view.is_copying() && view.revision() >= revision
        };
        Ok(node.wait_for_view(|view| has_it(view).then(|| view.clone())).await)
    };
    let downloaded = download(node, following, link, || begun.notify_one());
    let ((snapshot, meta), view) = try_join(downloaded, early_view).await?;

    let compacted = meta.compact_revision.max(view.compact_revision());
    if !(compacted..=view.revision()).contains(&meta.revision) || !node.has_state() {
        return Ok(None);
    }

    let mut histories = Histories {
        node: node.clone(),
        own: History::new(view).map_err(|error| node.read_failed(error.into()))?,
        next_own: None,
        theirs: snapshot.versions().map_err(failed)?.peekable(),
        revision: meta.revision,
        compacted,
        lacking: BTreeSet::new(),
    };
    let slice = move || (0..slice_steps()).find_map(|_| histories.step().transpose());
    node.run_in_slices(slice).await?.map(Some)
}

/// Reads two histories side by side, up to `revision`. A version that only one of them has must be
/// invisible at `compacted`.
struct Histories {
    node: NodeHandle,
    own: History,
    /// `Some(None)` after the last version.
    next_own: Option<Option<Version>>,
    theirs: Peekable<Versions>,
    revision: i64,
    compacted: i64,
    /// The checksums of the keys whose latest put so far only the source has.
    lacking: BTreeSet<(u32, u32)>,
}

impl Histories {
    /// Compares one version. Returns whether the histories are equal, once that is known.
    fn step(&mut self) -> Result<Option<bool>, Stop> {
        let unreadable = |error: StorageError| self.node.read_failed(error.into());
        if self.next_own.is_none() {
            let next = self.own.next_version().map_err(unreadable)?;
            self.next_own = Some(next.filter(|version| version.revision.main <= self.revision));
        }

        let own = self.next_own.as_ref().and_then(Option::as_ref);
        let is_due = |theirs: &Version| own.is_none_or(|own| theirs.revision <= own.revision);
        let theirs = self.theirs.next_if(|read| read.as_ref().map_or(true, is_due));
        let Some(theirs) = theirs.transpose().map_err(failed)? else {
            let Some(own) = self.next_own.take().flatten() else {
                return Ok(Some(self.lacking.is_empty()));
            };
            let is_extra = own.revision.main > self.compacted
                || self.own.is_visible_at(self.compacted).map_err(unreadable)?;
            return Ok(is_extra.then_some(false));
        };

        let key = (crc32fast::hash(&theirs.key), crc32c::crc32c(&theirs.key));
        let is_old = theirs.revision.main <= self.compacted;
        if is_old {
            self.lacking.remove(&key);
        }
        if own.is_some_and(|own| own.revision == theirs.revision) {
            return Ok((self.next_own.take().flatten() != Some(theirs)).then_some(false));
        }
        if theirs.value.is_some() && !theirs.key.is_empty() {
            self.lacking.insert(key);
        }
        Ok((!is_old).then_some(false))
    }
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
    let hash = if [compacted, node.view().compact_revision()].contains(&revision) {
        link.source.hash_by(&[0], revision).await?
    } else {
        link.source.hash(revision).await?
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
