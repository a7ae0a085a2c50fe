//! Keeps a member that has lost its disk from bootstrapping its cluster a second time.
//!
//! A member usually keeps the settings of its first start. So before they are used, the
//! member looks for a running cluster with a member at its peer URLs. It asks the other initial
//! members, or waits briefly for a call if the settings name none.
//!
//! | the cluster's member at these URLs | result |
//! |---|---|
//! | was added, and has not started | joins as that member |
//! | has started, or was removed | refused, until the operator has replaced the member |
//! | has not started, and the cluster was restored from a backup | refused, until the member is restored too |
//! | is an initial member that has not started, or no cluster answers | bootstraps |
//!
//! A cluster that answers too late stops the member instead (`runtime::probation`). The next
//! start then decides in the same way, and sets the member's files aside before it joins.

use super::{Decision, Names, Refusal, Settings, WrongPeer, join, set_aside, urls_of};
use crate::boot::probation::{self, Probation};
use crate::boot::{self, side_file};
use crate::cluster::membership::cluster_id;
use crate::identity;
use crate::io::{Io, biased_select, until};
use crate::transport::announce;
use crate::transport::first_contact::{CALL_EXPECTED_WITHIN, FirstContact};
use crate::transport::handshake::Fingerprint;
use crate::transport::roster::Roster;
use crate::types::url::address_of;
use crate::types::{ClusterId, Incarnation, Member, NodeId};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_raft::probes::probe;
use std::time::Duration;

/// How long a first start waits for the member lists of silent hosts. A list that takes longer is not
/// needed for safety: the cluster then stops the member, whose next start waits for every answer.
const FIRST_START_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a refused start tries to show the peers why. Peers that it does not reach in this time
/// report the member as unreachable instead.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of a caller's URLs to dial, and of those of all callers.
const URLS_MAX: usize = 4;
const ADDRESSES_MAX: usize = 16;

/// Returns the decision to join a running cluster, or `None` to start as the settings say.
pub(super) async fn run(io: &mut Io, settings: &Settings) -> Result<Option<Decision>, Refusal> {
    let (data_dir, disk) = (&settings.data_dir, io.disk.clone());
    let found = boot::whose(&disk, data_dir, Some(&settings.wal_dir)).map_err(Refusal::Boot)?;
    let incarnation =
        found.as_ref().map_or(Incarnation::default(), |(stored, _)| stored.incarnation);
    let (superseded_by, mut restored_peers) = match Probation::read(&*disk, data_dir, incarnation)?
    {
        Some(Probation::Superseded(peers)) => (Some(peers), Vec::new()),
        Some(Probation::RestoreMissed(peers)) => (Some(peers.clone()), peers),
        _ => (None, Vec::new()),
    };
    let initial = settings.own.as_ref().map_or(NodeId::NONE, |member| member.id);
    let (cluster, node) = found
        .as_ref()
        .map_or((settings.cluster_id(), initial), |(stored, _)| (stored.cluster, stored.node));
    let is_alone = settings.peers.is_empty();
    let must_look = match &found {
        None => !settings.must_join && !initial.is_none(),
        // An initial member that no cluster has ever accepted may have been replaced since.
        Some((_, root)) => {
            let is_unused = root.members.values().all(|member| member.incarnation.is_none());
            superseded_by.is_some() || is_unused && root.members.len() > 1 && node == initial
        }
    };
    if !must_look {
        return Ok(None);
    }

    // In a named cluster, a new member need not say that it joins: its peers' answers decide that.
    let peers_decide = settings.cluster_name.is_some() && found.is_none() && !is_alone;
    let may_exist = peers_decide || superseded_by.is_some() || found.is_some();
    let timeout = (!may_exist).then_some(FIRST_START_TIMEOUT);
    let mut contact = FirstContact::listen(io, &settings.listen).await.map_err(Refusal::Listen)?;
    let answers = member_lists(io, &mut contact, settings, superseded_by.as_deref(), timeout).await;
    *io = contact.into_io();
    if peers_decide {
        check_agreement(settings, &answers)?;
    }
    if found.is_none() {
        let restored = answers.iter().filter(|(_, roster)| is_restored_with(settings, roster));
        restored_peers.extend(restored.map(|(addr, _)| addr.clone()));
    }
    // Otherwise, settings that give another cluster ID describe another cluster. The exception is a
    // first member without data, whose cluster may have been restored under a new ID: it would serve
    // by itself.
    let is_any_id = peers_decide || is_alone && found.is_none();
    let mut rosters: Vec<Roster> = answers.into_iter().map(|(_, roster)| roster).collect();
    rosters.retain(|roster| {
        roster.cluster == cluster || is_any_id && settings.has_cluster_name(roster)
    });
    let is_here = |member: &Member| member.id == node || is_at_own_urls(settings, member);
    let others =
        rosters.iter().flat_map(|roster| &roster.members).filter(|member| !is_here(member));
    let mut peers: Vec<String> =
        others.flat_map(|member| &member.peer_urls).map(|url| address_of(url)).collect();
    peers.sort();
    peers.dedup();

    if let Some((roster, added)) = replacement(settings, node, &rosters) {
        probe("startup/joins-as-replacement");
        join::check_cluster(settings, roster)?;
        match found {
            Some(_) => set_aside::run(&*disk, data_dir, &settings.wal_dir),
            None => side_file::set(&*disk, &data_dir.join(probation::FILE), None),
        }?;
        tracing::warn!(
            "cluster-id" = %roster.cluster,
            "local-member-id" = %added,
            "joining a running cluster instead of starting a new one, because that cluster has \
             added a member with this member's peer URLs"
        );
        return Ok(Some(Decision { ask: Some(peers), ..Decision::join(roster, added) }));
    }
    let is_taken = found.is_none() && has_run(settings, cluster, node, &rosters);
    if peers_decide && (is_taken || rosters.iter().any(|roster| roster.cluster != cluster)) {
        probe("startup/joins-instead-of-bootstrap");
        // The member cannot bootstrap, but its peers may be about to apply its addition.
        return join::run(io, settings).await.map(Some);
    }
    if !restored_peers.is_empty() && !is_taken {
        probe("restore/empty-member-refused");
        return Err(Refusal::RestoreMissed { peers: restored_peers, has_data: found.is_some() });
    }
    if superseded_by.is_none() && !is_taken {
        return Ok(None);
    }
    probe("startup/second-bootstrap-refused");
    if is_alone && is_taken {
        // Later starts must not depend on a call: none comes while the member is being replaced.
        Probation::Superseded(peers.clone()).write(&*disk, data_dir, incarnation)?;
    }
    let listed = rosters
        .iter()
        .find(|roster| roster.cluster == cluster)
        .map_or(&[][..], |roster| &roster.members);
    let (io, calls) = (&*io, FuturesUnordered::new());
    for peer in listed.iter().filter(|member| member.id != node) {
        calls.push(announce::lost_directory(io, cluster, node, peer));
    }
    // The start is refused whether or not the peers learn why.
    until(&*io.clock, io.clock.now() + ANNOUNCE_TIMEOUT, calls.count()).await;
    let peers = superseded_by.filter(|_| peers.is_empty()).unwrap_or(peers);
    Err(Refusal::Superseded { node, peers, has_data: found.is_some() })
}

/// Returns the address and member list of each peer in the settings or in `known`, or of a caller.
/// Without a `timeout`, each request ends by the transport's own timeouts.
async fn member_lists(
    io: &Io,
    contact: &mut FirstContact,
    settings: &Settings,
    known: Option<&[String]>,
    mut timeout: Option<Duration>,
) -> Vec<(String, Roster)> {
    let mut addrs: Vec<String> = settings.peers.iter().map(|url| url.address()).collect();
    if addrs.is_empty() && settings.expects_calls {
        // A later call stops the member instead (`runtime::probation`).
        let deadline = io.clock.now() + CALL_EXPECTED_WITHIN;
        if let Some(hello) = until(&*io.clock, deadline, contact.next_hello()).await {
            probe("startup/caller-asked-for-members");
            addrs.extend(hello.peer_urls.iter().take(URLS_MAX).map(|url| address_of(url)));
            timeout = None;
        }
    }
    addrs.extend(known.unwrap_or_default().iter().cloned());
    let mut rosters = Vec::new();
    let ask = |addr: String| async move {
        settings.member_list(io, &addr).await.map(|roster| (addr, roster))
    };
    let mut answers: FuturesUnordered<_> = addrs.iter().cloned().map(ask).collect();
    let deadline = timeout.map(|timeout| io.clock.now() + timeout);
    loop {
        let next_answer = async {
            match deadline {
                Some(deadline) => until(&*io.clock, deadline, answers.next()).await.flatten(),
                None => answers.next().await,
            }
        };
        let hello = biased_select! {
            answer = next_answer => {
                let Some(answer) = answer else { return rosters };
                rosters.extend(answer.ok().filter(|(_, roster)| !roster.members.is_empty()));
                continue;
            },
            hello = contact.next_hello() => hello,
        };
        // The first caller may be one that cannot be dialed.
        for addr in hello.peer_urls.iter().take(URLS_MAX).map(|url| address_of(url)) {
            if settings.peers.is_empty() && addrs.len() < ADDRESSES_MAX && !addrs.contains(&addr) {
                answers.push(ask(addr.clone()));
                addrs.push(addr);
            }
        }
    }
}

/// Checks that the configured peers that have answered all belong to the named cluster.
fn check_agreement(settings: &Settings, answers: &[(String, Roster)]) -> Result<(), Refusal> {
    let mut first = None;
    for peer in &settings.peers {
        let Some((_, roster)) = answers.iter().find(|answer| answer.0 == peer.address()) else {
            continue;
        };
        join::check_peer(settings, peer, roster)?;
        if *first.get_or_insert(roster.cluster) != roster.cluster {
            probe("startup/disagreeing-peers-refused");
            return Err(Refusal::WrongPeer(peer.clone(), WrongPeer::Cluster));
        }
    }
    Ok(())
}

fn is_at_own_urls(settings: &Settings, member: &Member) -> bool {
    let same = |urls: &[_]| Names::default().same(&urls_of(member), urls);
    same(&settings.advertised) || settings.own.as_ref().is_some_and(|own| same(&urls_of(own)))
}

/// Returns whether `roster` is that of a restored cluster with a member at this member's URLs. The
/// cluster's ID does not matter, because a restore is often given a new token.
fn is_restored_with(settings: &Settings, roster: &Roster) -> bool {
    let state = Fingerprint::in_version(&roster.server_version);
    state.zip(settings.empty_state).is_some_and(|(state, empty)| state != empty)
        && roster.members.iter().any(|member| is_at_own_urls(settings, member))
}

/// Finds a member that was added at this member's URLs in place of `node`, and that no list shows as
/// started. A member that was added or restored has no name until it starts.
fn replacement<'a>(
    settings: &Settings,
    node: NodeId,
    rosters: &'a [Roster],
) -> Option<(&'a Roster, NodeId)> {
    let has_changed = |roster: &Roster| {
        cluster_id(roster.members.iter().map(|member| member.id)) != roster.cluster
    };
    let rows = || {
        rosters.iter().flat_map(|roster| roster.members.iter().map(move |member| (roster, member)))
    };
    let is_unstarted = |id| rows().all(|(_, row)| row.id != id || row.name.is_empty());
    let found = rows().find(|(roster, row)| {
        row.id != node
            && has_changed(roster)
            && is_at_own_urls(settings, row)
            && is_unstarted(row.id)
    });
    found.map(|(roster, member)| (roster, member.id))
}

/// Returns whether `cluster` has seen its initial member `node` start, or has removed it.
fn has_run(settings: &Settings, cluster: ClusterId, node: NodeId, rosters: &[Roster]) -> bool {
    let has_started = |member: &Member| identity::has_started(member, settings.name.is_some());
    rosters.iter().filter(|roster| roster.cluster == cluster).any(|roster| {
        roster.members.iter().find(|member| member.id == node).is_none_or(has_started)
    })
}
