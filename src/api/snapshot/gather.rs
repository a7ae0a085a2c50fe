//! Collects every keyspace of the cluster for one snapshot.
//!
//! A keyspace is taken from the first of these that works:
//!
//! 1. the local replica after a read barrier, or another member's export, which passes a barrier there.
//!    Either contains every write that was acknowledged before the request;
//! 2. the local replica as it is, recorded as unconfirmed, because a backup is needed most when the
//!    quorum is lost. Not if the keyspace has a quorum and only this replica is behind;
//! 3. nothing: the file records that the keyspace is missing, and why.
//!
//! Step 1 is retried for a while, so that an election or a move does not make a snapshot incomplete.

use super::remote::Fetcher;
use super::within;
use crate::api::errors;
use crate::backup::{Contents, Image};
use crate::io::{File, Mono};
use crate::multiraft::catalogue::Listed;
use crate::mvcc::KeyspaceView;
use crate::node::NodeHandle;
use crate::types::placement::Members;
use crate::types::{GroupId, Phase};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tonic::Status;

/// For how long a keyspace is tried again while a majority of its replicas is reachable, and while not.
const RETRY_WITH_MAJORITY: Duration = Duration::from_secs(10);
const RETRY_WITHOUT_MAJORITY: Duration = Duration::from_secs(2);
/// How long one attempt may wait for its barrier in the same two cases.
const WAIT_WITH_MAJORITY: Duration = Duration::from_secs(30);
const WAIT_WITHOUT_MAJORITY: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Read barriers in flight at once.
const BARRIERS_MAX: usize = 256;

enum Found {
    Confirmed(KeyspaceView),
    Export(Arc<dyn File>),
    Unconfirmed(KeyspaceView),
    Missing(String),
}

struct Gathering<'a> {
    node: &'a NodeHandle,
    fetcher: Fetcher,
    /// Whether the default keyspace has a quorum.
    is_confirmed: bool,
    /// Since when each group has failed.
    failing: BTreeMap<GroupId, Mono>,
}

/// See the module's documentation. `node` is the default keyspace's.
pub async fn gather(node: &NodeHandle, fetcher: Fetcher) -> Result<Image, Status> {
    let unix_ms = node.wall_ms();
    let mut gathering = Gathering { node, fetcher, is_confirmed: true, failing: BTreeMap::new() };
    gathering.is_confirmed = gathering.confirm_default().await;
    if !gathering.is_confirmed && gathering.has_quorum(GroupId::ROOT) {
        return Err(Status::unavailable(
            "quorate: this member is behind the cluster, so its snapshot would lack acknowledged \
             writes; take the snapshot from another member",
        ));
    }
    let root = node.root();
    let mut found = BTreeMap::new();
    let mut pending: Vec<GroupId> = root.catalogue.groups.keys().copied().collect();
    while !pending.is_empty() {
        // Remote ones first: a local view keeps its pages from being reused until the snapshot ends.
        let (local, remote): (Vec<_>, Vec<_>) =
            std::mem::take(&mut pending).into_iter().partition(|it| node.home_of(*it).is_none());
        for groups in remote.chunks(1).chain(local.chunks(BARRIERS_MAX)) {
            let listed = |group: &GroupId| &*root.catalogue.groups[group];
            let tried = groups.iter().map(|group| gathering.try_local(*group, listed(group)));
            for (group, local) in groups.iter().zip(join_all(tried.collect()).await) {
                match gathering.resolve(*group, listed(group), local).await {
                    Some(it) => drop(found.insert(*group, it)),
                    None => pending.push(*group),
                }
            }
        }
        if !pending.is_empty() {
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    }
    // Exports are requested by name, and a name passes to a new keyspace once the old one is destroyed.
    if gathering.is_confirmed && found.values().any(|it| !matches!(it, Found::Confirmed(_))) {
        gathering.confirm_default().await;
    }
    node.check_served()?;
    let now = node.root();
    let mut image = Image::from(Contents::of_default(node));
    image.set_time(unix_ms);
    if !gathering.is_confirmed {
        image.mark_default_unconfirmed();
    }
    for (group, found) in found {
        let Some(listed) = now.catalogue.groups.get(&group) else { continue };
        match found {
            Found::Confirmed(view) => image.add_view(group, listed, view, true),
            Found::Unconfirmed(view) => image.add_view(group, listed, view, false),
            Found::Missing(reason) => image.add_missing(group, listed, reason),
            Found::Export(file) => {
                if let Err(error) = image.add_export(group, listed, file) {
                    image.add_missing(group, listed, error.to_string());
                }
            }
        }
    }
    Ok(image)
}

impl Gathering<'_> {
    /// The group's voters, as far as this member knows.
    fn voters(&self, group: GroupId) -> Members {
        let root = self.node.root();
        root.catalogue.placement(group).map_or_else(|| root.staying(), |it| it.homes.clone())
    }

    fn reaches_majority(&self, group: GroupId) -> bool {
        let voters = self.voters(group);
        voters.iter().filter(|id| self.node.reaches(**id)).count() > voters.len() / 2
    }

    /// Whether the group works, as far as this member can tell.
    fn has_quorum(&self, group: GroupId) -> bool {
        self.reaches_majority(group)
            && self.node.figures(group).is_some_and(|here| !here.leader.is_none())
    }

    fn patience(&self, has_majority: bool) -> Duration {
        if has_majority { WAIT_WITH_MAJORITY } else { WAIT_WITHOUT_MAJORITY }
    }

    /// Records that an attempt which began at `began` has failed. Returns whether to try again.
    fn should_retry(&mut self, group: GroupId, began: Mono) -> bool {
        let limit = match self.reaches_majority(group) {
            true => RETRY_WITH_MAJORITY,
            false => RETRY_WITHOUT_MAJORITY,
        };
        self.node.now() - *self.failing.entry(group).or_insert(began) < limit
    }

    async fn confirm_default(&mut self) -> bool {
        let node = self.node;
        self.failing.remove(&GroupId::ROOT);
        loop {
            let (began, patience) =
                (node.now(), self.patience(self.reaches_majority(GroupId::ROOT)));
            if within(node, patience, node.read_barrier()).await == Some(Ok(())) {
                return true;
            }
            if !self.should_retry(GroupId::ROOT, began) {
                return false;
            }
            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    }

    /// The local replica after a read barrier, or why there is none; `None` if it is no candidate.
    async fn try_local(
        &self,
        group: GroupId,
        listed: &Listed,
    ) -> Option<Result<KeyspaceView, String>> {
        if listed.keyspace.phase == Phase::Loading || self.node.home_of(group).is_some() {
            return None;
        }
        let replica = self.node.unfold(group).await.filter(NodeHandle::has_state)?;
        let has_majority = self.reaches_majority(group);
        if !has_majority && !self.is_confirmed {
            return Some(Err("no quorum".into()));
        }
        let barrier = replica.read_barrier_in_any_phase();
        Some(match within(self.node, self.patience(has_majority), barrier).await {
            Some(Ok(())) => Ok(complete_view(&replica, listed)?),
            Some(Err(error)) => Err(errors::row(&error).1.to_string()),
            None => Err("no quorum".into()),
        })
    }

    /// Goes on from the result of `try_local`. `None` if the keyspace is to be tried again.
    async fn resolve(
        &mut self,
        group: GroupId,
        listed: &Listed,
        local: Option<Result<KeyspaceView, String>>,
    ) -> Option<Found> {
        let (node, root) = (self.node, self.node.root());
        if listed.keyspace.phase == Phase::Loading {
            return Some(Found::Missing("the keyspace's restore has not finished".into()));
        }
        if root.catalogue.is_destroyed(group) {
            return Some(Found::Missing("the keyspace was deleted".into()));
        }
        let mut failures = Vec::new();
        let mut failed = |member, why: &str| {
            failures.push(format!("{}: {why}", root.names_of(&Members::from([member]))));
        };
        let mut others = self.voters(group);
        others.remove(&node.member_id());
        match local {
            Some(Ok(view)) => return Some(Found::Confirmed(view)),
            Some(Err(why)) => {
                // The other replicas ask the same quorum, so they are tried only if this one is unusable.
                if self.fallback(group, listed).await.is_some() || !self.reaches_majority(group) {
                    others.clear();
                }
                failed(node.member_id(), &why);
            }
            None => {}
        }
        // An export needs the default keyspace's quorum as well.
        let patience = self.patience(self.is_confirmed && self.reaches_majority(group));
        let began = node.now();
        for member in others {
            if !node.reaches(member) {
                failed(member, "unreachable");
                continue;
            }
            match self.fetcher.fetch(&listed.keyspace.name, member, patience).await {
                Ok(file) => return Some(Found::Export(file)),
                Err(why) => failed(member, &why),
            }
        }
        if self.should_retry(group, began) {
            return None;
        }
        Some(match self.fallback(group, listed).await {
            Some(view) => Found::Unconfirmed(view),
            None if failures.is_empty() => {
                Found::Missing("no member has a complete replica".into())
            }
            None => Found::Missing(failures.join("; ")),
        })
    }

    /// The local replica as it is, unless it is still catching up or a quorum has gone on without it.
    async fn fallback(&self, group: GroupId, listed: &Listed) -> Option<KeyspaceView> {
        let is_usable = self.node.is_group_current(group) && !self.has_quorum(group);
        let replica = self.node.unfold(group).await.filter(|_| is_usable)?;
        complete_view(&replica, listed)
    }
}

fn complete_view(replica: &NodeHandle, listed: &Listed) -> Option<KeyspaceView> {
    // In this order: the view of a replica that has ended is empty.
    let view = replica.view();
    (replica.has_state() && view.is_whole(listed.load.is_some())).then_some(view)
}

/// Runs the futures concurrently, polling them in order.
async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut running: Vec<_> = futures.into_iter().map(|it| (Box::pin(it), None)).collect();
    poll_fn(|cx| {
        for (future, output) in running.iter_mut().filter(|(_, output)| output.is_none()) {
            if let Poll::Ready(value) = future.as_mut().poll(cx) {
                *output = Some(value);
            }
        }
        match running.iter().all(|(_, output)| output.is_some()) {
            true => Poll::Ready(running.drain(..).filter_map(|(_, output)| output).collect()),
            false => Poll::Pending,
        }
    })
    .await
}
