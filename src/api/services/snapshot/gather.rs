//! Collects every keyspace of the cluster for one snapshot.
//!
//! Each keyspace comes from the first of these sources that works:
//!
//! 1. The local replica after a read barrier, or an export (a snapshot of one keyspace) that
//!    another member takes after its own read barrier. Both contain every write that was
//!    acknowledged before the request.
//! 2. The local replica without a read barrier. Its data may be stale, so the file marks it as
//!    unconfirmed. This fallback exists because a backup is needed most when the quorum is lost. It
//!    is also used while a long command holds up the barrier, but not if the keyspace has a quorum
//!    and this replica is behind for another reason.
//! 3. No source: the file records that the keyspace is missing, and why.
//!
//! Step 1 is retried for a while, so that an election or a replica move does not make a snapshot
//! incomplete.

use super::remote::Fetcher;
use super::with_timeout;
use crate::api::errors;
use crate::api::services::access::{KeyspaceAccess, MayLag};
use quorate_backup::snapshot::{Image, MissingKeyspace};
use quorate_engine::cluster::catalogue::CatalogueEntry;
use quorate_engine::io::{File, Mono};
use quorate_engine::types::placement::Members;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::{GroupId, Phase};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tonic::Status;

/// For how many request timeouts to keep trying to read a keyspace while a majority of its replicas is
/// reachable. The first read barrier may use up one of them.
const RETRY_REQUEST_TIMEOUTS: u32 = 2;
/// How many request timeouts one attempt may take while a majority of the replicas is reachable. On
/// another member it needs several read barriers.
const WAIT_REQUEST_TIMEOUTS: u32 = 4;
/// How long to keep trying to read a keyspace while no majority of its replicas is reachable. A slow
/// member counts as reachable, and `fallback` refuses a keyspace that has got its majority back.
const RETRY_WITHOUT_MAJORITY: Duration = Duration::from_secs(2);
/// Timeout of one read barrier while no majority of the replicas is reachable, so that it cannot
/// succeed.
const WAIT_WITHOUT_MAJORITY: Duration = Duration::from_secs(1);
/// The pause after an attempt has ended.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of concurrent read barriers.
const BARRIERS_MAX: usize = 256;

enum Source {
    Confirmed(KeyspaceView),
    Export(Arc<dyn File>),
    /// The state from before a long command that is still being applied.
    Busy(KeyspaceView),
    Unconfirmed(KeyspaceView),
    Missing(String),
}

struct Gathering<'a> {
    node: &'a KeyspaceAccess,
    /// Whether a read barrier has confirmed that `node`'s own keyspace has a quorum.
    is_confirmed: bool,
    /// The start time of each group's first failed attempt.
    failing: BTreeMap<GroupId, Mono>,
}

pub struct Gathered {
    pub image: Image,
    /// The keyspaces that the image has without a quorum, although the default keyspace has one. If
    /// that has none either, the snapshot is the one that etcd saves from a surviving member.
    pub stale: Vec<MissingKeyspace>,
}

/// Returns whether a quorum has confirmed that the local replica of `node`'s keyspace is current.
pub async fn confirm(node: &KeyspaceAccess) -> Result<bool, Status> {
    Ok(Gathering::begin(node).await?.is_confirmed)
}

/// Collects all keyspaces into a snapshot image, each from the best available source. `node` is the
/// default keyspace's handle.
pub async fn gather(node: &KeyspaceAccess, fetcher: Fetcher) -> Result<Gathered, Status> {
    let unix_ms = node.wall_ms();
    let mut gathering = Gathering::begin(node).await?;

    let root = node.cluster_state();
    let mut found = BTreeMap::new();
    let mut pending: Vec<GroupId> = root.catalogue.groups.keys().copied().collect();
    while !pending.is_empty() {
        // Fetch the keyspaces on other members first, and the local ones last. Reading a local
        // keyspace opens a view of the store, and the store cannot reuse that view's pages until
        // the snapshot ends. So open the views as late as possible.
        let (local, remote): (Vec<_>, Vec<_>) = std::mem::take(&mut pending)
            .into_iter()
            .partition(|group| node.host_of(*group).is_none());
        for groups in remote.chunks(1).chain(local.chunks(BARRIERS_MAX)) {
            let listed = |group: &GroupId| &*root.catalogue.groups[group];
            let tried = groups.iter().map(|group| gathering.try_local(*group, listed(group)));
            for (group, local) in groups.iter().zip(join_all(tried.collect()).await) {
                match gathering.resolve(&fetcher, *group, listed(group), local).await {
                    Some(it) => drop(found.insert(*group, it)),
                    None => pending.push(*group),
                }
            }
        }
        if !pending.is_empty() {
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    }

    // Refresh this member's list of keyspaces, so that the loop below leaves out any keyspace that
    // was destroyed while the data was being collected. The data for such a keyspace may be wrong:
    // remote keyspaces are fetched by name, and a new keyspace may have taken that name.
    if gathering.is_confirmed
        && found.values().any(|source| !matches!(source, Source::Confirmed(_)))
    {
        gathering.confirm_own().await;
    }
    node.check_served()?;

    let now = node.cluster_state();
    let mut image = Image::from(super::complete(node.default_contents())?);
    image.set_time(unix_ms);
    if !gathering.is_confirmed {
        image.mark_default_unconfirmed();
    }

    let mut stale = Vec::new();
    for (group, found) in found {
        let Some(listed) = now.catalogue.groups.get(&group) else { continue };
        match found {
            Source::Confirmed(view) => image.add_view(group, listed, view, true),
            Source::Busy(view) => image.add_view(group, listed, view, false),
            Source::Unconfirmed(view) => {
                image.add_view(group, listed, view, false);
                if gathering.is_confirmed {
                    let reason = "it has no quorum, so this member may lack its last writes".into();
                    stale.push(MissingKeyspace { name: listed.keyspace.name.clone(), reason });
                }
            }
            Source::Missing(reason) => image.add_missing(group, listed, reason),
            Source::Export(file) => {
                if let Err(error) = image.add_export(group, listed, file) {
                    image.add_missing(group, listed, error.to_string());
                }
            }
        }
    }
    Ok(Gathered { image, stale })
}

impl<'a> Gathering<'a> {
    /// Confirms `node`'s own keyspace. Fails if that has a quorum, but this member is behind.
    async fn begin(node: &'a KeyspaceAccess) -> Result<Gathering<'a>, Status> {
        let mut gathering = Gathering { node, is_confirmed: true, failing: BTreeMap::new() };
        gathering.is_confirmed = gathering.confirm_own().await;
        if !gathering.is_confirmed && gathering.could_confirm(node.group()) {
            return Err(Status::unavailable(
                "quorate: this member is behind the cluster, so its snapshot would lack \
                 acknowledged writes; take the snapshot from another member",
            ));
        }
        Ok(gathering)
    }

    /// Returns the group's voters according to this member's copy of the cluster state.
    fn voters(&self, group: GroupId) -> Members {
        let root = self.node.cluster_state();
        root.catalogue
            .placement(group)
            .map_or_else(|| root.staying(), |placement| placement.homes.clone())
    }

    fn reaches_majority(&self, group: GroupId) -> bool {
        let voters = self.voters(group);
        voters.iter().filter(|id| self.node.reaches(**id)).count() > voters.len() / 2
    }

    /// Returns whether a read barrier should succeed: the group has a leader and a reachable majority,
    /// and is not applying a long command.
    fn could_confirm(&self, group: GroupId) -> bool {
        self.reaches_majority(group)
            && !self.node.long_commands().contains_key(&group)
            && self.node.stats(group).is_some_and(|stats| !stats.leader.is_none())
    }

    fn timeout(&self, has_majority: bool) -> Duration {
        if has_majority {
            WAIT_REQUEST_TIMEOUTS * self.node.request_timeout()
        } else {
            WAIT_WITHOUT_MAJORITY
        }
    }

    /// Records the failure of an attempt that started at `began`. Returns whether to try again.
    fn should_retry(&mut self, group: GroupId, began: Mono) -> bool {
        let limit = if self.reaches_majority(group) {
            RETRY_REQUEST_TIMEOUTS * self.node.request_timeout()
        } else {
            RETRY_WITHOUT_MAJORITY
        };
        self.node.now() - *self.failing.entry(group).or_insert(began) < limit
            && !self.node.long_commands().contains_key(&group)
    }

    async fn confirm_own(&mut self) -> bool {
        let (node, group) = (self.node, self.node.group());
        self.failing.remove(&group);
        loop {
            let began = node.now();
            let timeout = self.timeout(self.reaches_majority(group));
            if with_timeout(node, timeout, node.read_barrier()).await == Some(Ok(())) {
                return true;
            }
            if !self.should_retry(group, began) {
                return false;
            }
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    }

    /// Returns a view of the local replica after a read barrier, or the reason why the barrier
    /// failed. Returns `None` if there is no usable local replica.
    async fn try_local(
        &self,
        group: GroupId,
        listed: &CatalogueEntry,
    ) -> Option<Result<KeyspaceView, String>> {
        if listed.keyspace.phase == Phase::Loading || self.node.host_of(group).is_some() {
            return None;
        }
        let replica = self.node.load(group).await.filter(|replica| replica.has_state())?;
        let has_majority = self.reaches_majority(group);
        if !has_majority && !self.is_confirmed {
            return Some(Err("no quorum".into()));
        }
        let barrier = replica.read_barrier_in_any_phase();
        Some(match with_timeout(self.node, self.timeout(has_majority), barrier).await {
            Some(Ok(())) => Ok(complete_view(&replica, listed)?),
            Some(Err(error)) => Err(errors::row(&error).1.to_string()),
            None => Err("no quorum".into()),
        })
    }

    /// Chooses a keyspace's source, given the result of `try_local`. Returns `None` if the keyspace
    /// should be retried.
    async fn resolve(
        &mut self,
        fetcher: &Fetcher,
        group: GroupId,
        listed: &CatalogueEntry,
        local: Option<Result<KeyspaceView, String>>,
    ) -> Option<Source> {
        let node = self.node;
        let root = self.node.cluster_state();
        if listed.keyspace.phase == Phase::Loading {
            return Some(Source::Missing("the keyspace's restore has not finished".into()));
        }
        if root.catalogue.is_destroyed(group) {
            return Some(Source::Missing("the keyspace was deleted".into()));
        }

        let mut failures = Vec::new();
        let mut failed = |member, why: &str| {
            failures.push(format!("{}: {why}", root.names_of(&Members::from([member]))));
        };
        let mut others = self.voters(group);
        others.remove(&node.member_id());

        match local {
            Some(Ok(view)) => return Some(Source::Confirmed(view)),
            Some(Err(why)) => {
                // The local read barrier failed. Another member's barrier needs the same quorum, so
                // it will probably fail too. So do not ask the other members in two cases: if
                // `fallback` can supply the local replica's (possibly stale) data, or if no
                // majority of the replicas is reachable.
                if self.fallback(group, listed).await.is_some() || !self.reaches_majority(group) {
                    others.clear();
                }
                failed(node.member_id(), &why);
            }
            None => {}
        }

        // The other member can export this keyspace only if both this keyspace and the default
        // keyspace have a quorum. Use the long timeout only if that seems to be the case.
        let timeout = self.timeout(self.is_confirmed && self.reaches_majority(group));
        let began = node.now();
        for member in others {
            if !node.reaches(member) {
                failed(member, "unreachable");
                continue;
            }
            match fetcher.fetch(&listed.keyspace.name, member, timeout).await {
                Ok(file) => return Some(Source::Export(file)),
                Err(why) => failed(member, &why),
            }
        }

        if self.should_retry(group, began) {
            return None;
        }
        Some(match self.fallback(group, listed).await {
            Some(view) if node.long_commands().contains_key(&group) => Source::Busy(view),
            Some(view) => Source::Unconfirmed(view),
            None if failures.is_empty() => {
                Source::Missing("no member has a complete replica".into())
            }
            None => Source::Missing(failures.join("; ")),
        })
    }

    /// Returns the local replica's data without a read barrier. The data may therefore be stale.
    /// This is the last resort. Returns `None` if a barrier should have succeeded, or
    /// if the replica is still catching up.
    async fn fallback(&self, group: GroupId, listed: &CatalogueEntry) -> Option<KeyspaceView> {
        let is_usable = self.node.is_group_current(group) && !self.could_confirm(group);
        let replica = self.node.load(group).await.filter(|_| is_usable)?;
        complete_view(&replica, listed)
    }
}

fn complete_view(replica: &KeyspaceAccess, listed: &CatalogueEntry) -> Option<KeyspaceView> {
    replica.hosted_view(MayLag).ok().filter(|view| view.is_fully_restored(listed.load.is_some()))
}

/// Runs the futures concurrently, polling them in order.
async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut running: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    poll_fn(|cx| {
        for (future, output) in running.iter_mut().filter(|(_, output)| output.is_none()) {
            if let Poll::Ready(value) = future.as_mut().poll(cx) {
                *output = Some(value);
            }
        }
        if running.iter().all(|(_, output)| output.is_some()) {
            Poll::Ready(running.drain(..).filter_map(|(_, output)| output).collect())
        } else {
            Poll::Pending
        }
    })
    .await
}
