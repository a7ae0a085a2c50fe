//! How a member without data joins a cluster that runs: it asks the members of
//! `--initial-cluster` who is in it, and finds itself in the answer by its peer URLs.
//!
//! etcd's checks, with etcd's words where operators search for them: every member must be in
//! `--initial-cluster` with the same URLs, and nobody else. Each refusal is one line that says
//! what to do. Nothing is written before all of them have passed.

use super::identity::urls_of;
use super::names::Names;
use super::options::{ClusterOptions, InitialMember, joined};
use crate::io::Io;
use crate::transport::handshake::{Fingerprint, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use crate::transport::roster::{self, Roster};
use crate::types::url::Url;
use crate::types::version::QUORATE_VERSION;
use crate::types::{ClusterId, Member, NodeId};
use std::time::Duration;

/// A member that was asked may not have applied the addition yet: looks, and the time between two.
const LOOKS: u32 = 5;
const LOOK_AGAIN: Duration = Duration::from_millis(300);

/// A joining member's place in the running cluster.
pub(super) struct Place {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Of the cluster's initial state, if the member that answered knows it.
    pub fingerprint: Option<Fingerprint>,
}

/// Asks the other members which cluster this is, and which of its members the options describe.
pub(super) async fn find_place(
    io: &Io,
    config: &ClusterOptions,
    learners_max: usize,
) -> Result<Place, String> {
    let me = config.own_entry()?;
    let mut urls = config.other_peer_urls();
    urls.sort();
    let mut names = Names::default();
    let mut failures = Vec::new();
    let mut refusal = None;
    for look in 0..LOOKS {
        if look > 0 {
            io.clock.sleep_until(io.clock.now() + LOOK_AGAIN).await;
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
                    names.learn(all, io).await;
                    match assign(config, learners_max, me, &roster, &names) {
                        Ok(node) => {
                            let fingerprint = Fingerprint::in_version(&roster.server_version);
                            return Ok(Place { cluster: roster.cluster, node, fingerprint });
                        }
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

/// This member's id in the cluster, if the configuration describes that cluster.
fn assign(
    config: &ClusterOptions,
    learners_max: usize,
    me: &InitialMember,
    roster: &Roster,
    names: &Names,
) -> Result<NodeId, String> {
    if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&roster.protocol_version) {
        return Err(format!(
            "incompatible with current running cluster: the cluster version is {} (release {}), \
             but this release ({QUORATE_VERSION}) supports versions {PROTOCOL_VERSION_MIN} to \
             {PROTOCOL_VERSION}. Install the release that the cluster runs",
            roster.protocol_version,
            roster.server_version.escape_debug()
        ));
    }
    let is = |row: &Member, entry: &InitialMember| names.same(&urls_of(row), &entry.peer_urls);
    let invalid = |why: String| {
        let rows: Vec<String> = roster.members.iter().map(shown).collect();
        format!(
            "error validating peerURLs {{ClusterID:{} Members:[{}]}}: {why}",
            roster.cluster,
            rows.join(" ")
        )
    };
    let own = roster.members.iter().find(|row| is(row, me));
    if own.is_none()
        && !config
            .initial_cluster
            .iter()
            .any(|entry| entry.name != me.name && !roster.members.iter().any(|row| is(row, entry)))
    {
        // All others are right: the usual mistake.
        let count = match roster.members.len() == config.initial_cluster.len() {
            true => "unmatched member while checking PeerURLs",
            false => "member count is unequal",
        };
        return Err(invalid(format!(
            "{count}: the cluster has no member at {}. To add this member, run \"etcdctl member \
             add {} --peer-urls={}\" first; if it was already added, correct the URLs",
            joined(&me.peer_urls),
            me.name,
            joined(&me.peer_urls)
        )));
    }
    if roster.members.len() != config.initial_cluster.len() {
        return Err(invalid(format!(
            "member count is unequal: the cluster has {}, --initial-cluster lists {}. In that \
             flag, list all members that \"etcdctl member list\" shows, including this one",
            roster.members.len(),
            config.initial_cluster.len()
        )));
    }
    for row in &roster.members {
        if !config.initial_cluster.iter().any(|entry| is(row, entry)) {
            return Err(invalid(format!(
                "unmatched member while checking PeerURLs: no match found for existing member {}: \
                 --initial-cluster must match \"etcdctl member list\"",
                shown(row)
            )));
        }
    }
    let learners = roster.members.iter().filter(|row| row.is_learner).count();
    if learners > learners_max {
        return Err(format!(
            "membership: too many learner members in cluster: it has {learners}, --max-learners \
             is {}. Start every member with the same --max-learners value",
            learners_max
        ));
    }
    let own = own.expect("as many members as entries, and each has its own");
    if !own.name.is_empty() {
        return Err(format!(
            "member {} has already been bootstrapped with a different data directory; remove the \
             member, add it again, and start it with an empty data directory",
            own.id
        ));
    }
    Ok(own.id)
}

fn shown(row: &Member) -> String {
    format!("({}, {})", row.id, row.peer_urls.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::ClusterState;

    const CLUSTER: ClusterId = ClusterId(0xc1);

    fn row(id: u64, name: &str, url: &str) -> Member {
        let peer_urls = vec![url.to_string()];
        Member { id: NodeId(id), name: name.to_string(), peer_urls, ..Member::default() }
    }

    /// Two members and one that was added and has not started.
    fn roster() -> Roster {
        Roster {
            protocol_version: PROTOCOL_VERSION,
            server_version: "0".to_string(),
            cluster: CLUSTER,
            members: vec![
                row(1, "a", "http://127.0.0.1:1"),
                row(2, "b", "http://10.0.0.2:2"),
                row(3, "", "http://10.0.0.3:3"),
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
            state: ClusterState::Existing,
            uses_discovery: false,
        };
        assign(&config, 1, config.own_entry().expect("named"), roster, &Names::default())
    }

    const ALL: &str = "a=http://localhost:1,other=http://10.0.0.2:2,c=http://10.0.0.3:3";

    #[test]
    fn a_member_is_known_by_its_urls() {
        assert_eq!(assigned(ALL, &roster()), Ok(NodeId(3)));
    }

    #[test]
    fn each_mistake_is_told_in_one_line_with_etcds_words() {
        let mut added_not = roster();
        added_not.members.pop();
        let mut taken = roster();
        taken.members[2].name = "c".to_string();
        let mut newer = roster();
        newer.protocol_version = PROTOCOL_VERSION + 1;
        let mut learners = roster();
        learners.members[1].is_learner = true;
        learners.members[2].is_learner = true;
        let short = "a=http://127.0.0.1:1,c=http://10.0.0.3:3";
        let wrong = "a=http://127.0.0.1:1,b=http://10.0.0.2:9,c=http://10.0.0.3:3";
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
            (ALL, &newer, ["incompatible with current running cluster", "version is 3", "1 to 2"]),
            (ALL, &learners, ["too many learner members", "--max-learners", "it has 2"]),
        ] {
            let error = assigned(cluster, roster).expect_err(parts[1]);
            for part in parts {
                assert!(error.contains(part), "{error:?} lacks {part:?}");
            }
            assert_eq!(error.lines().count(), 1, "{error}");
        }
    }
}
