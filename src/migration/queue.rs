//! The revisions that have been read from the source and are not yet in the keyspace's log.

use crate::member::NodeHandle;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::source::to_version;
use quorate_etcd_api::follower::watch::Changes;
use quorate_kv::types::load::Version;
use quorate_kv::types::migration::{Copying, Step, Ttls};
use quorate_kv::types::{LeaseId, Revision};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Mutex;
use tokio::sync::Notify;

/// The source's watch is not read while this much is queued.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// Returns the size up to which versions share a log entry.
pub(super) fn entry_bytes() -> usize {
    buggify::limit("migration-entry", 512 << 10, 300)
}

/// Takes the versions for one log entry, which is at least one version.
pub(super) fn take_entry<E>(
    versions: &mut std::iter::Peekable<impl Iterator<Item = Result<Version, E>>>,
) -> Result<Vec<Version>, E> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while let Some(version) = versions.next_if(|next| {
        bytes == 0 || next.as_ref().map_or(0, Version::cost_bytes) + bytes <= entry_bytes()
    }) {
        let version = version?;
        bytes += version.cost_bytes();
        taken.push(version);
    }
    Ok(taken)
}

fn versions_of(changes: Changes) -> impl Iterator<Item = Version> + Send {
    let revision = changes.revision;
    let events = (0..).zip(changes.into_events());
    events.map(move |(sub, event)| to_version(event, Revision::new(revision, sub)))
}

struct Queued {
    revisions: Vec<Changes>,
    leases: BTreeMap<i64, i64>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The revisions, and their total size.
    revisions: Mutex<(VecDeque<Queued>, usize)>,
    changed: Notify,
}

impl Queue {
    /// `leases` has the TTL of each lease that the events use.
    pub fn push(&self, changes: Changes, leases: BTreeMap<i64, i64>) {
        let bytes = changes.bytes + changes.count() * size_of::<Version>();
        let mut revisions = lock(&self.revisions);
        revisions.0.push_back(Queued { revisions: vec![changes], leases, bytes });
        revisions.1 += bytes;
        self.changed.notify_waiters();
    }

    async fn wait(&self, condition: impl Fn(usize) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(lock(&self.revisions).1) {
                return;
            }
            changed.await;
        }
    }

    pub async fn wait_for_space(&self) {
        self.wait(|bytes| bytes < buggify::limit("migration-queue", QUEUED_BYTES_MAX, 1)).await;
    }

    /// Takes the first revision, and those after it that fit into one log entry.
    fn take(&self) -> Queued {
        let mut revisions = lock(&self.revisions);
        let mut all = revisions.0.pop_front().expect("a revision is queued");
        while let Some(next) =
            revisions.0.pop_front_if(|queued| all.bytes + queued.bytes <= entry_bytes())
        {
            all.revisions.extend(next.revisions);
            all.leases.extend(next.leases);
            all.bytes += next.bytes;
        }
        revisions.1 -= all.bytes;
        self.changed.notify_waiters();
        all
    }

    /// Proposes the revisions for the migration `id`. The next batch gathers while one is committed.
    pub async fn commit(&self, node: &NodeHandle, id: u64) -> Result<Infallible, Stop> {
        loop {
            self.wait(|bytes| bytes > 0).await;
            let Queued { mut revisions, leases, bytes } = self.take();
            let leases: Ttls = leases.into_iter().map(|(id, ttl)| (LeaseId(id), ttl)).collect();
            let whole_max = node.limits().request_bytes_max.max(entry_bytes());
            let is_large = bytes > buggify::limit("migration-revision", whole_max, 0);
            if is_large && revisions.len() == 1 && revisions[0].count() > 1 {
                commit_in_parts(node, id, revisions.remove(0), leases).await?;
            } else {
                let versions = revisions.into_iter().flat_map(versions_of).collect();
                node.propose_step(id, Step::Revisions { versions, leases }).await?;
            }
        }
    }
}

/// Stores one revision that is too large for a log entry. Reads wait until it is whole.
async fn commit_in_parts(
    node: &NodeHandle,
    id: u64,
    changes: Changes,
    mut leases: Ttls,
) -> Result<(), Stop> {
    probe("migration/revision-divided");
    let revision = changes.revision;
    let position = Revision::new(revision - 1, i64::MAX);
    let copy = Copying { id: node.random_id() as u64, position, revision };
    let compact_revision = node.view().compact_revision();
    node.propose_step(id, Step::BeginCopy { copy, compact_revision }).await?;
    let mut rest = versions_of(changes).map(Ok::<_, Infallible>).peekable();
    while rest.peek().is_some() {
        let Ok(versions) = take_entry(&mut rest);
        let leases = std::mem::take(&mut leases);
        node.propose_step(id, Step::Versions { copy: copy.id, versions, leases }).await?;
    }
    Ok(node.propose_step(id, Step::EndCopy { copy: copy.id, is_snapshot: false }).await?)
}
