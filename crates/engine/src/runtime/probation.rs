//! Stops a member whose cluster is the younger of two with the same ID (see `identity`). Members that
//! have lost their disks start such a cluster if they are a quorum of the initial members.
//!
//! If there are other initial members, the older cluster answers at their addresses
//! (`check_unseen_members`). One such answer is enough, and this member needs no quorum to act on it:
//! the other wiped members may have stopped already, or have been refused at their start. A member
//! that has started a cluster by itself knows no address, and has to be called (`CallerCheck`).
//!
//! A cluster that started empty also gives way to an initial member that it has never seen, and that
//! was restored from a backup: the restore has then missed the other members. A member that was
//! added later, or that the cluster has seen, stops nobody in this way.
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
//! A caller with another cluster ID may belong to a restore that has missed this member. It is believed
//! only within `PROBATION_MS`, because a mistake in a restore must not stop an established member.
//!
//! In each case the member only stops. Its data stays in place.

use super::Frontend;
use super::shared::{ExitReason, Shared, lock};
use crate::boot::probation::Probation;
use crate::cluster::state::ClusterState;
use crate::effects::action::Action;
use crate::identity;
use crate::io::{LogThrottle, Mono, biased_select, until};
use crate::transport::{Hello, Refusal, Timeouts, UnknownCaller, Verdict, announce, roster};
use crate::types::url::address_of;
use crate::types::{GroupId, Incarnation, Member, NodeId, StorageError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_raft::probes::probe;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// Long enough for the peers to return after an outage of the whole site. It limits when a call is
/// believed, and not how long its confirmation may take.
const PROBATION_MS: u64 = 3_600_000;
/// These limit the connections that a caller can make this member open.
const URLS_MAX: usize = 4;
const CONFIRMATIONS_MAX: usize = 16;
/// Limits the rate of requests to peers and callers. It cancels none, so they may take longer.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns whether the cluster has only ever had one member.
pub(super) fn was_always_alone(root: &ClusterState) -> bool {
    root.members.len() == 1 && root.removed.is_empty()
}

fn timeouts<F: Frontend>(shared: &Shared<F>) -> Timeouts {
    Timeouts::new(shared.election_ms.load(Ordering::Relaxed))
}

/// Stops the member, and keeps it from starting again for the reason in `verdict`.
fn give_way<F: Frontend>(
    shared: &Shared<F>,
    data_dir: &Path,
    incarnation: Incarnation,
    verdict: &Probation,
) {
    let (peers, cause) = match verdict {
        Probation::Since(_) => unreachable!("the start of a probation is no verdict"),
        Probation::Superseded(peers) => {
            probe("startup/second-cluster-stopped");
            (peers, "has started a second cluster with the ID of a running one")
        }
        Probation::RestoreMissed(peers) => {
            probe("restore/empty-member-stopped");
            (peers, "started empty, but its peers were restored from a backup")
        }
    };
    tracing::error!(
        peers = ?peers,
        "data-dir" = %data_dir.display(),
        "stopping: this member {cause}. The writes that it acknowledged remain in its data directory"
    );

    // The record comes first, because the process's exit would not wait for a slow sync.
    if let Err(error) = verdict.write(&*shared.io.disk, data_dir, incarnation) {
        tracing::error!(%error, "cannot record why this member stopped; do not restart it");
    }
    shared.end(ExitReason::IncarnationRefused);
}

/// Why a cluster will never accept this member.
enum Exclusion {
    /// The cluster at this address has a past that this data directory lacks.
    Superseded(String),
    /// The initial member at this address was restored, but this member started empty.
    RestoreMissed(String),
    /// This peer's cluster has removed the member. It may be the member's own cluster.
    RemovedBy(NodeId),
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

        // A member that is joining may not have its own entry yet.
        if let Some(own) = root.members.get(&shared.node) {
            let unseen = identity::unseen_members(&root);
            if unseen.is_empty() {
                return;
            }

            for member in unseen.into_iter().filter(|member| is_in_conflict(&shared, member.id)) {
                let exclusion = exclusion_at(&shared, &root, own, incarnation, member).await;
                if let Some(exclusion) = exclusion {
                    return stop(&shared, &data_dir, incarnation, exclusion);
                }
            }
        }

        until(&*shared.io.clock, shared.io.clock.now() + PAUSE, shared.stopping()).await;
    }
}

/// Returns whether a handshake with `peer` has failed as those between two clusters do.
fn is_in_conflict<F: Frontend>(shared: &Shared<F>, peer: NodeId) -> bool {
    let Some(streams) = shared.streams.get() else { return false };
    streams.refusals().into_iter().any(|((id, _), refusal)| {
        id == peer && !refusal.is_about_copies() && !matches!(refusal, Refusal::NotMet { .. })
    })
}

/// Asks at the addresses of the member `unseen` whether an older cluster excludes this member.
async fn exclusion_at<F: Frontend>(
    shared: &Shared<F>,
    root: &ClusterState,
    own: &Member,
    incarnation: Incarnation,
    unseen: &Member,
) -> Option<Exclusion> {
    let Shared { ref io, cluster, node, .. } = *shared;
    let timeouts = timeouts(shared);

    for url in &unseen.peer_urls {
        let addr = address_of(url);
        let Ok(list) = roster::ask(io, &addr, timeouts).await else { continue };
        if list.cluster != cluster
            || !identity::is_older_cluster(cluster, &list.members, root, node, unseen)
        {
            // A restore may have changed the IDs, so only the URLs show that it included this member.
            if identity::has_initial_members(cluster, root)
                && list.members.iter().any(|row| row.peer_urls == own.peer_urls)
                && F::missed_restore(shared, &list)
            {
                return Some(Exclusion::RestoreMissed(addr));
            }
            continue;
        }

        // The list may be this cluster's own, if this member is behind. The peer's verdict tells
        // them apart. The transport cannot get it from a peer that has replaced `unseen`.
        let at_url = list.members.iter().find(|row| row.peer_urls.contains(url));
        let peer = at_url.map_or(unseen.id, |row| row.id);
        let verdict =
            announce::present(io, &addr, timeouts, peer, cluster, node, incarnation).await;
        let Ok(Verdict::Refuse(refusal)) = verdict else { continue };

        let is_superseded = match refusal {
            Refusal::IncarnationMismatch { .. } => true,
            Refusal::RemovedMember { .. } if identity::has_successor(&list.members, root, own) => {
                true
            }
            Refusal::RemovedMember { .. } => return Some(Exclusion::RemovedBy(peer)),
            // The peer would know this member if it were ahead in the same log. But one that was
            // taken over with its client URLs looks started although it may be behind.
            Refusal::UnknownMember { .. } => unseen.client_urls.is_empty(),
            _ => false,
        };
        if is_superseded {
            return Some(Exclusion::Superseded(addr));
        }
    }
    None
}

fn stop<F: Frontend>(
    shared: &Shared<F>,
    data_dir: &Path,
    incarnation: Incarnation,
    exclusion: Exclusion,
) {
    let has_acknowledged =
        identity::has_acknowledged(&lock(&shared.root), shared.node, incarnation);

    match exclusion {
        Exclusion::Superseded(addr) if has_acknowledged => {
            give_way(shared, data_dir, incarnation, &Probation::Superseded(vec![addr]));
        }
        Exclusion::Superseded(_) => shared.end(ExitReason::IncarnationRefused),
        Exclusion::RestoreMissed(addr) => {
            give_way(shared, data_dir, incarnation, &Probation::RestoreMissed(vec![addr]));
        }
        Exclusion::RemovedBy(by) => shared.core.send(Action::RemovalReported { by, agreed: true }),
    }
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
        let verdict = biased_select! {
            () = shared.stopping() => return,
            verdict = self.other_cluster(callers) => verdict,
        };
        if let Some(verdict) = verdict {
            give_way(shared, &self.data_dir, self.incarnation, &verdict);
        }
    }

    /// Waits for a caller that is believed, and returns what its cluster means for this member.
    /// Returns `None` once no caller can be.
    async fn other_cluster(&self, mut callers: mpsc::Receiver<UnknownCaller>) -> Option<Probation> {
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
                    if let Some(verdict) = confirmed {
                        return self.sole_member().map(|_| verdict);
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
            let has_same_id = hello.cluster == shared.cluster;
            let is_trusted = is_proven || io.net.authenticates_callers();
            if has_same_id && is_trusted {
                probe("startup/proven-caller-believed");
                return Some(Probation::Superseded(addrs));
            }
            let may_confirm = is_trusted || F::authenticates_clients(shared) != Some(true);
            if io.clock.now() < ends_at && may_confirm {
                if asked.len() == CONFIRMATIONS_MAX || !asked.insert(hello.from) {
                    continue;
                }
                answers.push(async move { (hello.from, self.confirm(&hello, &addrs, &own).await) });
            } else if has_same_id && throttle.record(io.clock.now()).is_some() {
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

    /// Returns the verdict of the caller's cluster, if its member list confirms the hello.
    async fn confirm(&self, hello: &Hello, addrs: &[String], own: &Member) -> Option<Probation> {
        let is_here = |member: &Member| {
            member.id == own.id || member.peer_urls.iter().any(|url| own.peer_urls.contains(url))
        };
        let timeouts = timeouts(&self.shared);
        for addr in addrs {
            let Ok(list) = roster::ask(&self.shared.io, addr, timeouts).await else {
                continue;
            };
            let (here, others): (Vec<&Member>, Vec<_>) =
                list.members.iter().partition(|member| is_here(member));
            if here.is_empty() || !others.iter().any(|member| member.id == hello.from) {
                continue;
            }

            let urls = others.iter().flat_map(|member| &member.peer_urls);
            let peers = urls.map(|url| address_of(url)).collect();
            if list.cluster == self.shared.cluster {
                return Some(Probation::Superseded(peers));
            }
            if F::missed_restore(&self.shared, &list) {
                return Some(Probation::RestoreMissed(peers));
            }
        }
        None
    }
}
