//! Joins a member without data to a running cluster. The member requests the member list from the
//! peers in `--initial-cluster`, and finds itself in that list by its peer URLs.
//!
//! As in etcd, the member must have been added. Unlike in etcd, the rest of `--initial-cluster` may
//! be outdated, as it is in the manifest of a member that is being replaced. Each error is one line
//! that gives the remedy, and contains the etcd text that operators search for.
//! Nothing is written until all checks have passed.

use super::identity::urls_of;
use super::options::{ClusterOptions, InitialMember, joined};
use super::resolver::Names;
use crate::kv::types::{ClusterId, Member, NodeId};
use quorate_engine::io::Io;
use quorate_engine::transport::handshake::{Fingerprint, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use quorate_engine::transport::roster;
use quorate_engine::transport::roster::Roster;
use quorate_engine::types::url::Url;
use quorate_engine::types::version::QUORATE_VERSION;
use std::time::Duration;

/// Number of attempts to fetch a matching member list. A peer may not have applied the addition of
/// this member yet.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The IDs that a joining member gets from the running cluster.
pub(super) struct Assignment {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// A hash that identifies the state from which the cluster's Raft logs start. `None` if the
    /// member that responded does not know it.
    pub fingerprint: Option<Fingerprint>,
}

impl Assignment {
    pub fn new(roster: &Roster, node: NodeId) -> Assignment {
        let fingerprint = Fingerprint::in_version(&roster.server_version);
        Assignment { cluster: roster.cluster, node, fingerprint }
    }
}

/// Asks the other members for the cluster's ID and for the ID of the member that the options
/// describe.
pub(super) async fn find_assignment(
    io: &Io,
    config: &ClusterOptions,
    learners_max: usize,
) -> Result<Assignment, String> {
    let me = config.own_entry()?;
    let mut urls = config.other_peer_urls();
    urls.sort();
    let mut names = Names::default();
    let mut failures = Vec::new();
    let mut refusal = None;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            io.clock.sleep_until(io.clock.now() + RETRY_DELAY).await;
        }
        let mut answered = Vec::new();
        for url in urls {
            match roster::ask(io, &url.address()).await {
                Ok(roster) if roster.members.is_empty() => {
                    failures.push(format!(
                        "the member at {url} has not received the cluster's member list yet"
                    ));
                }
                Ok(roster) => {
                    let rows: Vec<Url> = roster.members.iter().flat_map(urls_of).collect();
                    let mut all = config.other_peer_urls();
                    all.extend(me.peer_urls.iter().chain(&rows));
                    // This member's own name may have no address until it is healthy.
                    if !roster.members.iter().any(|it| urls_of(it) == me.peer_urls) {
                        names.learn(all, io).await;
                    }
                    match assign(config, learners_max, me, &roster, &names) {
                        Ok(node) => return Ok(Assignment::new(&roster, node)),
                        Err(why) => {
                            refusal = Some(why);
                            answered.push(url);
                        }
                    }
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        if answered.is_empty() {
            break;
        }
        urls = answered;
    }
    Err(refusal.unwrap_or_else(|| {
        let failures = if failures.is_empty() {
            "the flag lists no other member".into()
        } else {
            failures.join("; ")
        };
        format!(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information \
             from the given URLs: --initial-cluster must list at least one running member \
             ({failures})"
        )
    }))
}

/// Checks that this member's release and settings allow it to join the cluster.
pub(super) fn check_cluster(roster: &Roster, learners_max: usize) -> Result<(), String> {
    if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&roster.protocol_version) {
        return Err(format!(
            "incompatible with current running cluster: the cluster version is {} (release {}), \
             but this member runs release {QUORATE_VERSION}, which supports cluster versions \
             {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}. Install the release that the cluster \
             runs",
            roster.protocol_version,
            roster.server_version.escape_debug()
        ));
    }
    let learners = roster.members.iter().filter(|member| member.is_learner).count();
    if learners > learners_max {
        return Err(format!(
            "membership: too many learner members in cluster: the cluster has {learners}, but \
             this member's --max-learners is {}. Start every member with the same --max-learners \
             value",
            learners_max
        ));
    }
    Ok(())
}

/// Checks the options against the cluster's member list, and returns this member's ID.
fn assign(
    config: &ClusterOptions,
    learners_max: usize,
    me: &InitialMember,
    roster: &Roster,
    names: &Names,
) -> Result<NodeId, String> {
    check_cluster(roster, learners_max)?;
    let is =
        |member: &Member, entry: &InitialMember| names.same(&urls_of(member), &entry.peer_urls);
    let invalid = |why: String| {
        let rows: Vec<String> = roster.members.iter().map(describe_member).collect();
        format!(
            "error validating peerURLs {{ClusterID:{} Members:[{}]}}: {why}",
            roster.cluster,
            rows.join(" ")
        )
    };
    let own = roster.members.iter().find(|member| is(member, me));
    if let Some(own) = own {
        if !own.name.is_empty() {
            return Err(format!(
                "member {} has already been bootstrapped with a different data directory; remove \
                 the member, add it again, and start it with an empty data directory",
                own.id
            ));
        }
        return Ok(own.id);
    }
    if !config.initial_cluster.iter().any(|entry| {
        entry.name != me.name && !roster.members.iter().any(|member| is(member, entry))
    }) {
        // The member being started is the only entry of `--initial-cluster` that the cluster lacks.
        // The usual cause is that the operator did not run `member add`.
        let count = match roster.members.len() == config.initial_cluster.len() {
            true => "unmatched member while checking PeerURLs",
            false => "member count is unequal",
        };
        return Err(invalid(format!(
            "{count}: the cluster has no member at {}. To add this member, run \"etcdctl member \
             add {} --peer-urls={}\" first. If it was already added, correct its peer URLs in \
             --initial-cluster",
            joined(&me.peer_urls),
            me.name,
            joined(&me.peer_urls)
        )));
    }
    if roster.members.len() != config.initial_cluster.len() {
        return Err(invalid(format!(
            "member count is unequal: the cluster has {} members, but --initial-cluster lists \
             {}. In that flag, list all members that \"etcdctl member list\" shows, including \
             this one",
            roster.members.len(),
            config.initial_cluster.len()
        )));
    }
    Err(invalid(format!(
        "unmatched member while checking PeerURLs: the cluster has no member at {}. In \
         --initial-cluster, list every member that \"etcdctl member list\" shows",
        joined(&me.peer_urls)
    )))
}

fn describe_member(member: &Member) -> String {
    format!("({}, {})", member.id, member.peer_urls.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::InitialClusterState;

    const CLUSTER: ClusterId = ClusterId(0xc1);

    fn member(id: u64, name: &str, url: &str) -> Member {
        let peer_urls = vec![url.to_string()];
        Member { id: NodeId(id), name: name.to_string(), peer_urls, ..Member::default() }
    }

    /// Returns a member list with two started members and one that was added but has not started.
    fn roster() -> Roster {
        Roster {
            protocol_version: PROTOCOL_VERSION,
            server_version: "0".to_string(),
            cluster: CLUSTER,
            members: vec![
                member(1, "a", "http://127.0.0.1:1"),
                member(2, "b", "http://10.0.0.2:2"),
                member(3, "", "http://10.0.0.3:3"),
            ],
        }
    }

    fn assigned(cluster: &str, roster: &Roster) -> Result<NodeId, String> {
        let entry = |entry: &str| {
            let (name, url) = entry.split_once('=').expect("name=URL");
            InitialMember { name: name.into(), peer_urls: vec![Url::parse(url).expect("a URL")] }
        };
        let config = ClusterOptions {
            name: "c".into(),
            advertise_peer_urls: Vec::new(),
            initial_cluster: cluster.split(',').map(entry).collect(),
            token: String::new(),
            state: InitialClusterState::Existing,
            uses_discovery: false,
        };
        assign(&config, 1, config.own_entry().expect("named"), roster, &Names::default())
    }

    const ALL: &str = "a=http://localhost:1,other=http://10.0.0.2:2,c=http://10.0.0.3:3";

    #[test]
    fn a_member_is_known_by_its_urls() {
        assert_eq!(assigned(ALL, &roster()), Ok(NodeId(3)));
        let outdated = "a=http://127.0.0.1:1,c=http://10.0.0.3:3";
        assert_eq!(assigned(outdated, &roster()), Ok(NodeId(3)));
    }

    #[test]
    fn each_error_is_one_line_with_etcds_text() {
        let mut added_not = roster();
        added_not.members.pop();
        let mut taken = roster();
        taken.members[2].name = "c".to_string();
        let mut newer = roster();
        newer.protocol_version = PROTOCOL_VERSION + 1;
        let mut learners = roster();
        learners.members[1].is_learner = true;
        learners.members[2].is_learner = true;
        let short = "x=http://10.0.0.9:9,c=http://10.0.0.3:9";
        let wrong = "a=http://127.0.0.1:1,b=http://10.0.0.2:9,c=http://10.0.0.3:9";
        let moved = "a=http://127.0.0.1:1,b=http://10.0.0.2:2,c=http://10.0.0.3:9";
        for (cluster, roster, parts) in [
            (
                ALL,
                &added_not,
                ["error validating peerURLs", "member count is unequal", "member add c"],
            ),
            (
                short,
                &roster(),
                ["error validating peerURLs", "member count is unequal", "member list"],
            ),
            (wrong, &roster(), ["error validating peerURLs", "unmatched member", "10.0.0.2:2"]),
            (moved, &roster(), ["error validating peerURLs", "unmatched member", "10.0.0.3:9"]),
            (ALL, &taken, ["already been bootstrapped", "member 3", "add it again"]),
            (ALL, &newer, ["incompatible with current running cluster", "version is 4", "1 to 3"]),
            (ALL, &learners, ["too many learner members", "--max-learners", "the cluster has 2"]),
        ] {
            let error = assigned(cluster, roster).expect_err(parts[1]);
            for part in parts {
                assert!(error.contains(part), "{error:?} lacks {part:?}");
            }
            assert_eq!(error.lines().count(), 1, "{error}");
        }
    }
}
