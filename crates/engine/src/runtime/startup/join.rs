//! Joins a member without data to a running cluster. The member requests the member list from the
//! configured peers, and finds itself in that list by its peer URLs.
//!
//! The member must have been added. The other configured members may be outdated, as they are for a
//! member that is being replaced. Nothing is written.

use super::{Decision, Names, Refusal, Settings, WrongPeer, urls_of};
use crate::io::Io;
use crate::transport::handshake::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::transport::roster::Roster;
use crate::types::{Member, NodeId, Url};
use quorate_raft::probes::probe;
use std::time::Duration;

/// Number of attempts to fetch a matching member list. A peer may not have applied the addition of
/// this member yet. That does not depend on the peers' speed: the one that confirmed the addition has
/// applied it, and each attempt waits for the list of every configured peer until one matches.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub(super) async fn run(io: &Io, settings: &Settings) -> Result<Decision, Refusal> {
    probe("startup/join-begun");
    let own_urls = urls_of(settings.own.as_ref().ok_or(Refusal::NotListed)?);
    let mut urls = settings.peers.clone();
    urls.sort();
    let (mut names, mut failures, mut refusal) = (Names::default(), Vec::new(), None);
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            probe("startup/join-retried");
            io.clock.sleep_until(io.clock.now() + RETRY_DELAY).await;
        }
        for url in std::mem::take(&mut urls) {
            match settings.member_list(io, &url.address()).await {
                Ok(roster) if roster.members.is_empty() => failures.push(format!(
                    "the member at {url} has not received the cluster's member list yet"
                )),
                Ok(roster) => {
                    // This member's own name may have no address until it is healthy.
                    if !roster.members.iter().any(|member| urls_of(member) == own_urls) {
                        let rows: Vec<Url> = roster.members.iter().flat_map(urls_of).collect();
                        let all = settings.peers.iter().chain(&own_urls).chain(&rows).collect();
                        names.learn(all, io).await;
                    }
                    match assign(settings, &url, &roster, &names) {
                        Ok(node) => return Ok(Decision::join(&roster, node)),
                        Err(why) => refusal = Some(why),
                    }
                    urls.push(url);
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        if urls.is_empty() {
            break;
        }
    }
    if refusal.is_none() {
        probe("startup/join-refused-without-peers");
    }
    Err(refusal.unwrap_or(Refusal::Unreachable(failures)))
}

/// Checks that this member's release and settings allow it to join the cluster.
pub(super) fn check_cluster(settings: &Settings, roster: &Roster) -> Result<(), Refusal> {
    if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&roster.protocol_version) {
        probe("startup/join-refused-for-version");
        return Err(Refusal::Incompatible(roster.clone()));
    }
    let count = roster.members.iter().filter(|member| member.is_learner).count();
    if count > settings.learners_max {
        probe("startup/join-refused-for-learners");
        return Err(Refusal::TooManyLearners { count, max: settings.learners_max });
    }
    Ok(())
}

/// Like `check_cluster`, for a configured peer, which must also report the cluster's name.
pub(super) fn check_peer(settings: &Settings, peer: &Url, roster: &Roster) -> Result<(), Refusal> {
    if !settings.has_cluster_name(roster) {
        probe("startup/join-refused-for-name");
        return Err(Refusal::WrongPeer(peer.clone(), WrongPeer::Name));
    }
    check_cluster(settings, roster)
}

/// Checks the settings against the member list of `peer`, and returns this member's ID.
pub fn assign(
    settings: &Settings,
    peer: &Url,
    roster: &Roster,
    names: &Names,
) -> Result<NodeId, Refusal> {
    check_peer(settings, peer, roster)?;
    let own = settings.own.as_ref().ok_or(Refusal::NotListed)?;
    let find = |entry: &Member| {
        roster.members.iter().find(|member| names.same(&urls_of(member), &urls_of(entry)))
    };
    let Some(listed) = find(own) else {
        probe("startup/join-refused-as-not-added");
        let has_others =
            settings.members.iter().all(|member| member == own || find(member).is_some());
        return Err(Refusal::NotAdded { roster: roster.clone(), has_others });
    };
    // An initial member must bootstrap. With the right settings it gets here only because another
    // peer's list shows that it has started.
    let is_initial = settings.name.is_none() && listed.id == own.id;
    if !listed.name.is_empty() || is_initial && roster.cluster == settings.cluster_id() {
        probe("startup/join-refused-as-started");
        Err(Refusal::AlreadyStarted(listed.id))
    } else if is_initial {
        probe("startup/join-refused-for-initial-members");
        Err(Refusal::WrongPeer(peer.clone(), WrongPeer::InitialMembers))
    } else {
        Ok(listed.id)
    }
}
