//! Keeps a member that has lost its disk from bootstrapping its cluster a second time.
//!
//! Manifests and unit files keep the flags of the first start. So before those flags are used, the
//! member looks for a running cluster with a member at its peer URLs. It asks the other initial
//! members, or waits briefly for a call if the flags name none.
//!
//! | the cluster's member at these URLs | result |
//! |---|---|
//! | was added, and has not started | joins as that member |
//! | has started, or was removed | refused, until the operator has replaced the member |
//! | is an initial member that has not started, or no cluster answers | bootstraps |
//!
//! A cluster that answers too late stops the member instead (`quorate_engine::runtime`). The next
//! start then decides in the same way, and sets the member's files aside before it joins.

use super::identity::urls_of;
use super::join::{self, Assignment};
use super::resolver::Names;
use super::{ClusterOptions, InitialClusterState, Options, StartError, joined, set_aside};
use crate::kv::types::{ClusterId, Incarnation, Member, NodeId};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_engine::boot::probation::{self, Probation};
use quorate_engine::boot::{self, side_file};
use quorate_engine::cluster::membership::cluster_id;
use quorate_engine::io::{Io, biased_select, until};
use quorate_engine::transport::announce;
use quorate_engine::transport::first_contact::{CALL_EXPECTED_WITHIN, FirstContact};
use quorate_engine::transport::roster::{self, Roster};
use quorate_engine::types::url::address_of;
use std::time::Duration;

/// How long a first start waits for the member lists of silent hosts.
const FIRST_START_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the member lists of a cluster that is known to exist.
const KNOWN_CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of a caller's URLs to dial, and of those of all callers.
const URLS_MAX: usize = 4;
const ADDRESSES_MAX: usize = 16;
/// A member at the default URL does not wait for a call, because no other machine can make one.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// Returns the IDs under which to join a running cluster, or `None` to start as the options say.
/// May replace `io` with one that already listens for peers.
pub(super) async fn run(
    io: &mut Io,
    options: &mut Options,
) -> Result<Option<Assignment>, StartError> {
    let (config, data_dir, disk) = (&options.cluster, &options.boot.data_dir, io.disk.clone());
    let failed = |error| StartError::boot(error, data_dir);
    let found = boot::whose(&disk, data_dir, options.boot.wal_dir.as_deref())
        .map_err(|error| StartError::recovery(error, &options.boot))?;
    let incarnation = found.as_ref().map_or(Incarnation::default(), |(it, _)| it.incarnation);
    let superseded_by = match Probation::read(&*disk, data_dir, incarnation).map_err(failed)? {
        Some(Probation::Superseded(peers)) => Some(peers),
        _ => None,
    };
    let initial = config.members().into_iter().find(|it| it.name == config.name);
    let initial = initial.map_or(NodeId::NONE, |it| it.id);
    let (cluster, node) =
        found.as_ref().map_or((config.cluster_id(), initial), |(it, _)| (it.cluster, it.node));
    let is_alone = config.other_peer_urls().is_empty();
    let must_look = match &found {
        None => config.state == InitialClusterState::New && !initial.is_none(),
        // An initial member that no cluster has ever accepted may have been replaced since.
        Some((_, root)) => {
            let is_unused = root.members.values().all(|it| it.incarnation.is_none());
            superseded_by.is_some() || is_unused && root.members.len() > 1 && node == initial
        }
    };
    if !must_look {
        return Ok(None);
    }

    let mut contact =
        FirstContact::listen(io, &options.start.listen_peers).await.map_err(StartError::Peers)?;
    let mut rosters = member_lists(io, &mut contact, config, superseded_by.as_deref()).await;
    *io = contact.into_io();
    // Flags that give another cluster ID describe another cluster. The exception is a first member
    // without data, whose cluster may have been restored under a new ID: it would serve by itself.
    rosters.retain(|roster| roster.cluster == cluster || is_alone && found.is_none());
    let is_here = |it: &Member| it.id == node || is_at_own_urls(config, it);
    let others = rosters.iter().flat_map(|it| &it.members).filter(|it| !is_here(it));
    let mut peers: Vec<String> =
        others.flat_map(|it| &it.peer_urls).map(|url| address_of(url)).collect();
    peers.sort();
    peers.dedup();

    if let Some((roster, added)) = replacement(config, node, &rosters) {
        join::check_cluster(roster, options.boot.core.learners_max).map_err(StartError::Join)?;
        match found {
            Some(_) => set_aside::run(&*disk, data_dir, &options.boot.wal_path()),
            None => side_file::set(&*disk, &data_dir.join(probation::FILE), None),
        }
        .map_err(failed)?;
        tracing::warn!(
            "cluster-id" = %roster.cluster,
            "local-member-id" = %added,
            "joining a running cluster instead of starting a new one, because that cluster has \
             added a member with this member's peer URLs"
        );
        options.start.ask_peers = peers;
        return Ok(Some(Assignment::new(roster, added)));
    }
    let is_taken = found.is_none() && has_run(cluster, node, &rosters);
    if superseded_by.is_none() && !is_taken {
        return Ok(None);
    }
    if is_alone && is_taken {
        // Later starts must not depend on a call: none comes while the member is being replaced.
        Probation::Superseded(peers.clone())
            .write(&*disk, data_dir, incarnation)
            .map_err(failed)?;
    }
    let listed = rosters.iter().find(|it| it.cluster == cluster).map_or(&[][..], |it| &it.members);
    let (io, calls) = (&*io, FuturesUnordered::new());
    for peer in listed.iter().filter(|it| it.id != node) {
        calls.push(announce::lost_directory(io, cluster, node, peer));
    }
    // The start is refused whether or not the peers learn why.
    until(&*io.clock, io.clock.now() + FIRST_START_TIMEOUT, calls.count()).await;
    let peers = superseded_by.filter(|_| peers.is_empty()).unwrap_or(peers);
    Err(StartError::AlreadyBootstrapped(refusal(options, node, &peers, found.is_some())))
}

/// Returns the member lists of the peers that are in the flags or in `known`, or of one that calls.
async fn member_lists(
    io: &Io,
    contact: &mut FirstContact,
    config: &ClusterOptions,
    known: Option<&[String]>,
) -> Vec<Roster> {
    let mut addrs: Vec<String> = config.other_peer_urls().iter().map(|it| it.address()).collect();
    let mut timeout = known.map_or(FIRST_START_TIMEOUT, |_| KNOWN_CLUSTER_TIMEOUT);
    if addrs.is_empty() && joined(&config.advertise_peer_urls) != DEFAULT_PEER_URL {
        let deadline = io.clock.now() + CALL_EXPECTED_WITHIN;
        if let Some(hello) = until(&*io.clock, deadline, contact.next_hello()).await {
            addrs.extend(hello.peer_urls.iter().take(URLS_MAX).map(|url| address_of(url)));
            timeout = KNOWN_CLUSTER_TIMEOUT;
        }
    }
    addrs.extend(known.unwrap_or_default().iter().cloned());
    let mut rosters = Vec::new();
    let ask = |addr: String| async move { roster::ask(io, &addr).await };
    let mut answers: FuturesUnordered<_> = addrs.iter().cloned().map(ask).collect();
    let deadline = io.clock.now() + timeout;
    loop {
        let hello = biased_select! {
            answer = until(&*io.clock, deadline, answers.next()) => {
                let Some(answer) = answer.flatten() else { return rosters };
                rosters.extend(answer.ok().filter(|it| !it.members.is_empty()));
                continue;
            },
            hello = contact.next_hello() => hello,
        };
        // The first caller may be one that cannot be dialed.
        for addr in hello.peer_urls.iter().take(URLS_MAX).map(|url| address_of(url)) {
            if config.other_peer_urls().is_empty()
                && addrs.len() < ADDRESSES_MAX
                && !addrs.contains(&addr)
            {
                answers.push(ask(addr.clone()));
                addrs.push(addr);
            }
        }
    }
}

fn is_at_own_urls(config: &ClusterOptions, member: &Member) -> bool {
    let same = |urls| Names::default().same(&urls_of(member), urls);
    same(&config.advertise_peer_urls) || config.own_entry().is_ok_and(|own| same(&own.peer_urls))
}

/// Finds a member that was added at this member's URLs in place of `node`, and that no list shows as
/// started. A member that was added or restored has no name until it starts.
fn replacement<'a>(
    config: &ClusterOptions,
    node: NodeId,
    rosters: &'a [Roster],
) -> Option<(&'a Roster, NodeId)> {
    let has_changed = |it: &Roster| cluster_id(it.members.iter().map(|it| it.id)) != it.cluster;
    let rows =
        || rosters.iter().flat_map(|roster| roster.members.iter().map(move |it| (roster, it)));
    let is_unstarted = |id| rows().all(|(_, it)| it.id != id || it.name.is_empty());
    let found = rows().find(|(roster, it)| {
        it.id != node && has_changed(roster) && is_at_own_urls(config, it) && is_unstarted(it.id)
    });
    found.map(|(roster, member)| (roster, member.id))
}

/// Returns whether `cluster` has seen its initial member `node` start, or has removed it.
fn has_run(cluster: ClusterId, node: NodeId, rosters: &[Roster]) -> bool {
    rosters.iter().filter(|roster| roster.cluster == cluster).any(|roster| {
        roster.members.iter().find(|it| it.id == node).is_none_or(|it| !it.client_urls.is_empty())
    })
}

fn refusal(options: &Options, node: NodeId, peers: &[String], has_data: bool) -> String {
    let (config, dir) = (&options.cluster, options.boot.data_dir.display());
    let mut text = format!(
        "member {node} has already been bootstrapped in the cluster at {}, so its data directory \
         was wiped or replaced: {dir} is not the one registered with the cluster. If its volume \
         is not mounted, mount it. Otherwise remove the member and add it again, by running \
         `quorate ctl member replace {} --peer-urls={}` against that cluster, and start it with \
         the same flags",
        peers.join(", ").escape_debug(),
        config.name,
        joined(&config.advertise_peer_urls)
    );
    if has_data {
        text += &format!(
            ". This member has run a second cluster with the same ID. The writes that it \
             acknowledged are only in {dir}, and are moved to {dir}/{} when it joins (see \
             docs/recovery/one-member.md)",
            set_aside::KEPT
        );
    }
    if has_data || config.other_peer_urls().is_empty() {
        text += &format!(
            ". To abandon the other cluster instead, stop its members and delete {dir}/{}",
            probation::FILE
        );
    }
    text
}
