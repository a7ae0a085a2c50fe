//! Stops a member whose cluster is the younger of two with the same ID (see `identity`). Members that
//! have lost their disks start such a cluster if they are a quorum of the initial members.
//!
//! If there are other initial members, the older cluster answers at their addresses
//! (`check_unseen_members`). A member that has started a cluster by itself knows no address, and has
//! to be called (`CallerCheck`).
//!
//! A member that has lost its disk shares no secret with such callers. So that an outsider
//! cannot stop an established member, a caller is believed only if this cluster has never had a
//! second member, and in addition:
//!
//! - the caller knows this member's incarnation, so the data directory is a copy from before the
//!   cluster grew; or
//! - the caller has a peer certificate; or
//! - the member first started less than `PROBATION_MS` ago and does not authenticate its clients,
//!   and the caller serves a member list that contains this member's URL.
//!
//! In each case the member only stops. Its data stays in place.

use super::Frontend;
use super::shared::{ExitReason, Shared, lock};
use crate::boot::probation::Probation;
use crate::cluster::state::ClusterState;
use crate::core::action::Action;
use crate::identity;
use crate::io::{LogThrottle, Mono, biased_select, until};
use crate::transport::{Hello, Refusal, UnknownCaller, roster};
use crate::types::url::address_of;
use crate::types::{GroupId, Incarnation, Member, StorageError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Long enough for the peers to return after an outage of the whole site.
const PROBATION_MS: u64 = 3_600_000;
/// These limit the connections that a caller can make this member open.
const URLS_MAX: usize = 4;
const CONFIRMATIONS_MAX: usize = 16;
const PAUSE: Duration = Duration::from_millis(200);
/// How long a member stays in the younger cluster, so that the others can confirm the same finding.
const CONFIRMATION_GRACE: Duration = Duration::from_secs(2);

/// Returns whether the cluster has only ever had one member.
pub(super) fn was_always_alone(root: &ClusterState) -> bool {
    root.members.len() == 1 && root.removed.is_empty()
}

/// Stops the member until it has been replaced in the cluster at the addresses `peers`.
fn give_way<F: Frontend>(
    shared: &Shared<F>,
    data_dir: &Path,
    incarnation: Incarnation,
    peers: Vec<String>,
) {
    probe("startup/second-cluster-stopped");
    shared.end(ExitReason::IncarnationRefused);
    tracing::error!(
        peers = ?peers,
        "data-dir" = %data_dir.display(),
        "stopping: this member has started a second cluster with the ID of a running one. The \
         writes that it acknowledged remain in its data directory"
    );
    if let Err(error) = Probation::Superseded(peers).write(&*shared.io.disk, data_dir, incarnation)
    {
        tracing::error!(%error, "cannot record why this member stopped; do not restart it");
    }
}

/// Looks for an older cluster until every member has been seen.
pub(super) async fn check_unseen_members<F: Frontend>(
    shared: Arc<Shared<F>>,
    data_dir: PathBuf,
    incarnation: Incarnation,
) {
    // A restore is meant to replace the older cluster.
    while !shared.is_stopping() && !F::was_restored(&shared) {
        let root = lock(&shared.root).clone();
        if identity::has_acknowledged(&root, shared.node, incarnation) {
            let unseen = identity::unseen_members(&root);
            if unseen.is_empty() {
                return;
            }
            for member in unseen {
                if let Some(addr) = older_cluster_at(&shared, member).await {
                    return give_way(&shared, &data_dir, incarnation, vec![addr]);
                }
            }
        }
        until(&*shared.io.clock, shared.io.clock.now() + PAUSE, shared.stopping()).await;
    }
}

/// Returns the address of the member `unseen`, if an older cluster answers there.
async fn older_cluster_at<F: Frontend>(shared: &Shared<F>, unseen: &Member) -> Option<String> {
    // No handshake between the two clusters succeeds.
    let mut refusals = shared.streams.get()?.refusals();
    refusals.retain(|(peer, _), _| *peer == unseen.id);
    if refusals.is_empty() {
        return None;
    }
    let knows_other_directory = refusals.values().any(
        |refusal| matches!(refusal, Refusal::IncarnationMismatch { id, .. } if *id == shared.node),
    );
    for addr in unseen.peer_urls.iter().map(|url| address_of(url)) {
        let Ok(list) = roster::ask(&shared.io, &addr).await else { continue };
        let is_older = || {
            let root = lock(&shared.root);
            list.cluster == shared.cluster
                && root.members.get(&unseen.id) == Some(unseen)
                && identity::is_older_cluster(list.cluster, &list.members, &root, unseen)
        };
        if is_older() && !knows_other_directory {
            // The list may be this cluster's own, if this member is behind.
            let read = |token| Action::ReadInAnyPhase { group: GroupId::ROOT, token };
            shared.request(None, read).await.ok()?;
            // The other members need a quorum for their own reads, which this one's exit may end.
            let clock = &*shared.io.clock;
            until(clock, clock.now() + CONFIRMATION_GRACE, shared.stopping()).await;
        }
        if is_older() {
            return Some(addr);
        }
    }
    None
}

/// The task that examines unknown callers.
pub(super) struct CallerCheck<F: Frontend> {
    shared: Arc<Shared<F>>,
    data_dir: PathBuf,
    incarnation: Incarnation,
    since_ms: Option<u64>,
}

impl<F: Frontend> CallerCheck<F> {
    /// Reads the time of the member's first start, or records it if this is the first.
    pub fn new(
        shared: Arc<Shared<F>>,
        data_dir: PathBuf,
        incarnation: Incarnation,
        is_first_start: bool,
    ) -> Result<CallerCheck<F>, StorageError> {
        let (disk, now_ms) = (&*shared.io.disk, shared.io.clock.wall_ms());
        let since_ms = match Probation::read(disk, &data_dir, incarnation)? {
            Some(Probation::Since(since_ms)) => Some(since_ms),
            None if is_first_start => {
                Probation::Since(now_ms).write(disk, &data_dir, incarnation)?;
                Some(now_ms)
            }
            _ => None,
        };
        Ok(CallerCheck { shared, data_dir, incarnation, since_ms })
    }

    /// Returns when the probation ends on the monotonic clock, which a new machine's first time
    /// synchronization does not move.
    fn ends_at(&self) -> Mono {
        let clock = &self.shared.io.clock;
        let age_ms = self.since_ms.map_or(u64::MAX, |since_ms| clock.wall_ms().abs_diff(since_ms));
        clock.now() + Duration::from_millis(PROBATION_MS.saturating_sub(age_ms))
    }

    pub async fn run(self, callers: mpsc::Receiver<UnknownCaller>) {
        let shared = &self.shared;
        let peers = biased_select! {
            () = shared.stopping() => return,
            peers = self.other_cluster(callers) => peers,
        };
        if let Some(peers) = peers {
            give_way(shared, &self.data_dir, self.incarnation, peers);
        }
    }

    /// Waits for a caller that is believed, and returns the addresses of its cluster. Returns `None`
    /// once no caller can be.
    async fn other_cluster(
        &self,
        mut callers: mpsc::Receiver<UnknownCaller>,
    ) -> Option<Vec<String>> {
        let (shared, io) = (&self.shared, &self.shared.io);
        let (ends_at, throttle) = (self.ends_at(), LogThrottle::new());
        // Callers are asked concurrently, so that one that cannot be dialed delays no other.
        let (mut asked, mut answers) = (BTreeSet::new(), FuturesUnordered::new());
        let mut resume_at = io.clock.now();
        loop {
            let next_caller = async {
                io.clock.sleep_until(resume_at).await;
                callers.recv().await
            };
            let UnknownCaller { hello, is_proven } = biased_select! {
                answer = answers.next(), if !asked.is_empty() => {
                    let (caller, confirmed) = answer.expect("a caller is being asked");
                    if let Some(peers) = confirmed {
                        return self.sole_member().map(|_| peers);
                    }
                    asked.remove(&caller);
                    continue;
                },
                caller = next_caller => caller?,
            };
            // Until then, the WAL may hold further members, or enable authentication.
            if shared.wait_current(GroupId::ROOT).await.is_err() {
                continue;
            }
            let own = self.sole_member()?;
            let addrs: Vec<String> =
                hello.peer_urls.iter().take(URLS_MAX).map(|url| address_of(url)).collect();
            if is_proven || io.net.authenticates_callers() {
                probe("startup/proven-caller-believed");
                return Some(addrs);
            }
            if io.clock.now() < ends_at && F::authenticates_clients(shared) != Some(true) {
                if asked.len() == CONFIRMATIONS_MAX || !asked.insert(hello.from) {
                    continue;
                }
                answers.push(async move { (hello.from, self.confirm(&hello, &addrs, &own).await) });
            } else if throttle.record(io.clock.now()).is_some() {
                probe("startup/late-caller-not-believed");
                tracing::error!(
                    peers = ?addrs,
                    "an unauthenticated caller claims to belong to another cluster with this \
                     cluster's ID. If this member once had peers and has lost its disk, stop it \
                     and replace it"
                );
            }
            resume_at = io.clock.now() + PAUSE;
        }
    }

    fn sole_member(&self) -> Option<Member> {
        let root = lock(&self.shared.root);
        root.members.get(&self.shared.node).filter(|_| was_always_alone(&root)).cloned()
    }

    /// Returns the addresses of the caller's cluster, if its member list confirms the hello.
    async fn confirm(&self, hello: &Hello, addrs: &[String], own: &Member) -> Option<Vec<String>> {
        let is_here = |member: &Member| {
            member.id == own.id || member.peer_urls.iter().any(|url| own.peer_urls.contains(url))
        };
        for addr in addrs {
            let Ok(list) = roster::ask(&self.shared.io, addr).await else { continue };
            let (here, others): (Vec<_>, Vec<_>) = list.members.into_iter().partition(is_here);
            if list.cluster == self.shared.cluster
                && !here.is_empty()
                && others.iter().any(|member| member.id == hello.from)
            {
                return Some(
                    others
                        .iter()
                        .flat_map(|member| &member.peer_urls)
                        .map(|url| address_of(url))
                        .collect(),
                );
            }
        }
        None
    }
}
