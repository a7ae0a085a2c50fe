//! Copies a snapshot of the source into the keyspace: at the start, and whenever the source has
//! compacted revisions that the keyspace lacks. `kv::mvcc::replica` explains how it is merged.

use super::download::{blocking, failed};
use super::queue::{entry_bytes, take_entry};
use crate::member::NodeHandle;
use crate::member::following::SourceState;
use crate::member::long_reads::slice_steps;
use bytes::Bytes;
use quorate_backup::snapshot::{KeyspaceMeta, Snapshot, Versions};
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::fence::CLAIM_SECONDS;
use quorate_kv::mvcc::{History, KeyspaceView};
use quorate_kv::types::load::Version;
use quorate_kv::types::migration::{Copying, Step, Ttls};
use quorate_kv::types::{GroupId, LeaseId, Revision, StorageError};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;

/// Maximum number of leases in one log entry.
const LEASES_MAX: usize = 20_000;

/// Makes the keyspace's leases equal to `live`, apart from those that still have keys. `number` is
/// `Migration::lease_steps` from before `live` was read. Returns its new value.
pub(super) async fn store_leases(
    node: &NodeHandle,
    id: u64,
    mut number: u64,
    mut live: BTreeMap<i64, i64>,
) -> Result<u64, Stop> {
    live.retain(|_, ttl| *ttl != CLAIM_SECONDS);

    let mut ended = Vec::new();
    let (stored, _) = node.leases_of(node.view(), |lease| (lease.id, lease.ttl_seconds)).await?;
    for (lease, ttl_seconds) in stored {
        match live.get(&lease.0) {
            Some(ttl) if *ttl == ttl_seconds => drop(live.remove(&lease.0)),
            Some(_) => {}
            None => ended.push(lease),
        }
    }

    let mut granted: Ttls = live.into_iter().map(|(id, ttl)| (LeaseId(id), ttl)).collect();
    let leases_max = buggify::limit("migration-leases", LEASES_MAX, 1);
    while !granted.is_empty() || !ended.is_empty() {
        let granted = granted.split_off(granted.len().saturating_sub(leases_max));
        let ended = ended.split_off(ended.len().saturating_sub(leases_max));
        node.propose_step(id, Step::Leases { number, granted, ended }).await?;
        number += 1;
    }
    Ok(number)
}

/// Brings the keyspace's keys and leases to the state in a snapshot. `lease_steps` is from before the
/// snapshot was requested.
pub(super) async fn merge(
    node: &NodeHandle,
    following: &SourceState,
    (snapshot, meta): (Arc<Snapshot>, KeyspaceMeta),
    id: u64,
    lease_steps: u64,
) -> Result<(), Stop> {
    let progress = |text: String| following.update(|report| report.progress = Some(text));
    progress("comparing a snapshot with the keyspace".into());

    // Compare everything before the first change, so that a restored source leaves the keyspace whole.
    let view = node.view();
    let mut comparison = Comparison::new(node, &view, &snapshot, &meta)?;
    let copy = Copying {
        id: node.random_id() as u64,
        position: comparison.position,
        revision: meta.revision,
    };
    let mut forgets = Some(Comparison::new(node, &view, &snapshot, &meta)?);
    drop(view);
    let missing_count = node.run_in_slices(move || comparison.verify().transpose()).await??;
    forgets.take_if(|_| missing_count == 0);

    let compact_revision = meta.compact_revision;
    node.propose_step(id, Step::BeginCopy { copy, compact_revision }).await?;
    while let Some(mut comparison) = forgets.take() {
        let keys;
        (keys, forgets) = blocking(node, move || {
            let is_done = comparison.advance()?;
            Ok((std::mem::take(&mut comparison.missing), (!is_done).then_some(comparison)))
        })
        .await?;
        if !keys.is_empty() {
            node.propose_step(id, Step::Forget { copy: copy.id, keys }).await?;
        }
    }

    let read = |rest: Peekable<Versions>| {
        let mut rest = Some(rest);
        node.run_in_slices(move || {
            let is_stored = |read: &Result<Version, _>| {
                read.as_ref().is_ok_and(|version| version.revision <= copy.position)
            };
            let versions = rest.as_mut()?;
            if (0..slice_steps()).all(|_| versions.next_if(is_stored).is_some()) {
                return None;
            }
            Some((take_entry(versions), rest.take()?))
        })
    };

    let mut next = read(snapshot.versions().map_err(failed)?.peekable());
    loop {
        let (versions, rest) = next.await?;
        let versions = versions.map_err(failed)?;
        let Some(last) = versions.last() else { break };
        progress(format!(
            "storing a snapshot: revision {} of {}",
            last.revision.main, meta.revision
        ));

        // Read the next chunk while this one is proposed.
        next = read(rest);
        node.propose_step(id, Step::Versions { copy: copy.id, versions, leases: Vec::new() })
            .await?;
    }

    let leases = meta.leases.iter().map(|(id, ttl)| (id.0, *ttl)).collect();
    store_leases(node, id, lease_steps, leases).await?;
    node.propose_step(id, Step::EndCopy { copy: copy.id, is_snapshot: true }).await?;
    following.update(|report| report.progress = None);
    Ok(())
}

/// Reads the keyspace's history and the snapshot's side by side. It finds the keys that the source has
/// changed or deleted in compacted revisions, and the signs that the source is another one.
struct Comparison {
    node: NodeHandle,
    /// `None` after the last version.
    own: Option<History>,
    /// The next of the keyspace's live versions, if it has been read.
    live: Option<Version>,
    theirs: Peekable<Versions>,
    /// The keyspace's last version.
    position: Revision,
    /// The newest revision that the source is known to have had, or 0 before the first copy.
    known_revision: i64,
    compact_revision: i64,
    /// Whether every version in the snapshot up to `position` must be live in the keyspace.
    is_compacted: bool,
    /// Live keys whose latest version the snapshot lacks.
    missing: Vec<Bytes>,
    missing_count: u64,
}

fn restored(evidence: String) -> Stop {
    probe("migration/snapshot-diverges");
    Stop::Diverged(format!("the source has been restored or replaced: {evidence}"))
}

impl Comparison {
    fn new(
        node: &NodeHandle,
        view: &KeyspaceView,
        snapshot: &Arc<Snapshot>,
        meta: &KeyspaceMeta,
    ) -> Result<Comparison, Stop> {
        let copy = view.migration().and_then(|migration| migration.stage.copy());
        let position = copy.map_or(Revision::new(view.revision(), i64::MAX), |copy| copy.position);
        let known_revision = copy.map_or(view.revision(), |copy| copy.revision);
        if meta.revision < known_revision {
            let revision = meta.revision;
            return Err(restored(format!(
                "it is at revision {revision}, and was at {known_revision}"
            )));
        }

        let (_, is_pending) = snapshot.compaction(GroupId::ROOT).map_err(failed)?;
        let own = History::new(view.clone()).map_err(|error| node.read_failed(error.into()))?;
        Ok(Comparison {
            node: node.clone(),
            own: Some(own),
            live: None,
            theirs: snapshot.clone().versions().map_err(failed)?.peekable(),
            position,
            known_revision,
            compact_revision: meta.compact_revision,
            is_compacted: !is_pending && meta.compact_revision > position.main,
            missing: Vec::new(),
            missing_count: 0,
        })
    }

    /// Compares some more versions. Returns whether all of the keyspace's are done.
    fn advance(&mut self) -> Result<bool, Stop> {
        let mut bytes = 0;
        for _ in 0..slice_steps() {
            if let (None, Some(own)) = (&self.live, &mut self.own) {
                let unreadable = |error: StorageError| self.node.read_failed(error.into());
                match own.next_version().map_err(unreadable)? {
                    Some(version) => {
                        let is_live = own.is_visible_at(i64::MAX).map_err(unreadable)?;
                        self.live = is_live.then_some(version);
                    }
                    None => self.own = None,
                }
                continue;
            }

            let until = self.live.as_ref().map_or(self.position, |version| version.revision);
            let theirs = self
                .theirs
                .next_if(|read| read.as_ref().map_or(true, |version| version.revision <= until));
            let theirs = theirs.transpose().map_err(failed)?;
            let own = self.live.take_if(|own| {
                theirs.as_ref().is_none_or(|version| version.revision == own.revision)
            });

            let is_put = |version: &Version| version.value.is_some() && !version.key.is_empty();
            let differs_at = match (own, theirs) {
                (None, None) => return Ok(true),
                (Some(own), None) if own.revision.main < self.compact_revision => {
                    bytes += own.cost_bytes();
                    self.missing.push(own.key);
                    self.missing_count += 1;
                    None
                }
                (Some(own), None) => Some(own.revision),
                (Some(own), Some(theirs)) => (own != theirs).then_some(own.revision),
                (None, Some(theirs)) => {
                    (self.is_compacted && is_put(&theirs)).then_some(theirs.revision)
                }
            };

            if let Some(Revision { main, .. }) = differs_at {
                return Err(restored(format!("its snapshot has other data at revision {main}")));
            }
            if bytes >= entry_bytes() {
                break;
            }
        }
        Ok(false)
    }

    /// Checks some more of the snapshot. At its end, returns the number of missing keys.
    fn verify(&mut self) -> Result<Option<u64>, Stop> {
        if self.known_revision == 0 {
            return Ok(Some(0));
        }
        if !self.advance()? {
            self.missing.clear();
            return Ok(None);
        }
        for _ in 0..slice_steps() {
            let Some(version) = self.theirs.next().transpose().map_err(failed)? else {
                return Ok(Some(self.missing_count));
            };
            // A recovery that skips revisions leaves a version without a key.
            if version.key.is_empty() && version.revision.main > self.known_revision {
                return Err(restored(format!("it skips to revision {}", version.revision.main)));
            }
        }
        Ok(None)
    }
}
