//! Checks that every member is reachable, is connected to its peers, and serves requests.

use super::facts::{Cluster, Member};
use super::report::{AUTH_ERROR_PREFIX, EndpointReport};
use super::{Diagnosis, printable};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;

const CHECK_PEER_URLS: &str = "check that the members can connect to each other's peer URLs. Each \
                               member logs why its connections fail";

/// This many elections of one keyspace within ten minutes are more than a rolling restart causes.
const ELECTIONS_FREQUENT: f64 = 5.0;

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    quorum(cluster, found);
    unreachable(cluster, found);
    elections(cluster, found);
    for member in &cluster.responding {
        // A refusal is reported with its reason, and explains why the member has no leader.
        let refuses = |peer: &Member<'_>| {
            cluster
                .refused
                .get(&peer.id)
                .is_some_and(|reasons| reasons.values().any(|by| by.contains(&member.id)))
        };
        let is_explained = cluster.refused.contains_key(&member.id)
            || cluster.responding.iter().any(|peer| peer.leads && refuses(peer));
        if member.is_led() || !is_explained {
            service(cluster, member, found);
        }
        quorum_share(member, found);
    }
    let reports =
        cluster.responding.iter().map(|member| member.report).chain(cluster.failed.clone());
    for report in reports {
        if let Some(why) = denial(report) {
            found.add(
                "access-denied",
                format!("{} denied access: {why}", printable(&report.endpoint)),
                "authentication is enabled: pass valid credentials with --user, or log in to the \
                 console",
            );
        }
    }
}

fn denial(report: &EndpointReport) -> Option<&String> {
    let texts = [
        "user name is empty",
        "authentication failed",
        "permission denied",
        "auth token",
        "auth store is old",
    ];
    report.status.as_ref().err().filter(|why| texts.iter().any(|text| why.contains(text)))
}

fn quorum(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let is_leaderless = |member: &Member<'_>| {
        member.has_leader == Some(false) && !cluster.refused.contains_key(&member.id)
    };
    if cluster.has_leader() || !cluster.responding.iter().any(is_leaderless) {
        return;
    }
    let voters = cluster.voters().count();
    let down: Vec<u64> = cluster.voters().filter(|id| !cluster.running.contains(id)).collect();
    let lacks_quorum = voters > 0 && down.len() * 2 >= voters;
    // Members whose addresses are unknown may be serving on the other side of a partition.
    let were_asked = cluster.failed.len() * 2 >= voters;
    if lacks_quorum {
        let next = match were_asked {
            true => "Only if their data is permanently lost, see docs/recovery/README.md",
            false => "They may have a quorum without this side: diagnose their endpoints too",
        };
        found.add(
            "no-quorum",
            format!(
                "{} of {voters} voting members are unreachable ({}): the others have no quorum, so \
                 their writes fail",
                down.len(),
                cluster.names(down.iter().copied())
            ),
            format!("bring the unreachable members back; service then resumes by itself. {next}"),
        );
    }
    let any = |is: &dyn Fn(&Member<'_>) -> bool| cluster.responding.iter().any(is);
    let remedy = if lacks_quorum {
        "an election needs a majority of the voting members".to_string()
    } else if voters == 0
        || any(&|member| member.disconnected().any(|id| cluster.running.contains(&id)))
    {
        CHECK_PEER_URLS.to_string()
    } else {
        let next = match any(&|member| member.is_damaged || member.full_disk.is_some()) {
            true => "Damaged data or a full disk can prevent an election, so resolve that first",
            false => "If no leader is elected within a few seconds, read their log output",
        };
        // A frozen process keeps its connections open, so only a response proves that it runs.
        let responding = cluster.voters().filter(|id| cluster.find(*id).is_some()).count();
        let state = match responding * 2 > voters {
            true => "running",
            false => "connected, but those that do not respond may be frozen",
        };
        format!("a majority of the voting members are {state}. {next}")
    };
    found.add("no-leader", "no member that responds has a leader", remedy);
}

fn is_unsynced(member: &Member<'_>) -> bool {
    let mut all = member.report.series("quorate_member_counts_towards_quorum");
    all.any(|series| series.id("Remote") == member.id && series.value == 0.0)
}

/// A learner is expected to lag, and no quorum depends on it.
fn quorum_share(member: &Member<'_>, found: &mut Diagnosis) {
    if is_unsynced(member) && !member.is_learner && member.full_disk.is_none() {
        found.add(
            "not-in-quorum",
            format!(
                "{} does not count towards the quorum, because its WAL does not keep up",
                member.label
            ),
            "check its disk, and stop no other member meanwhile",
        );
    }
}

fn elections(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    // A member that keeps restarting has seen the fewest.
    let reports = cluster.responding.iter().map(|member| member.report);
    let counts = reports.flat_map(|report| report.series("quorate_server_recent_elections"));
    let Some(most) = counts.max_by(|a, b| a.value.total_cmp(&b.value)) else { return };

    if most.value >= ELECTIONS_FREQUENT {
        found.add(
            "frequent-elections",
            format!(
                "keyspace {} has elected a leader {} times in the last ten minutes. Unless a change \
                 was planned, it has restarted the TTLs of its leases",
                printable(most.label("keyspace")),
                most.value
            ),
            "look for a member that keeps restarting, or whose disk or network stalls. The members \
             log each change of leader, and the reason for each transfer",
        );
    }
}

fn unreachable(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    const CHECK_CLIENT_URL: &str =
        "check the address, the network and the TLS settings between this client and the member";
    let is_cut_off = |id: u64| {
        !cluster.running.contains(&id)
            && cluster.responding.iter().any(|member| member.peers.contains_key(&id))
    };
    let remedy = |id: u64| match cluster.refused.contains_key(&id) {
        true => "its peers refused it when it last connected, so resolve that first",
        false => {
            "no member that responds is connected to it. If its process has exited, the end of \
             its log output says why. Otherwise check its machine and the network. See \
             docs/concepts/failures.md"
        }
    };
    let mut unasked = cluster.members.clone();
    let mut unmatched_endpoints = 0;
    for report in &cluster.failed {
        let owner =
            cluster.members.values().find(|member| member.client_ur_ls.contains(&report.endpoint));
        let owner = owner.and_then(|member| unasked.remove(&member.id)).map(|member| member.id);
        unmatched_endpoints += usize::from(owner.is_none());
        let (Err(why), None) = (&report.status, denial(report)) else { continue };
        let endpoint = printable(&report.endpoint);
        let problem = match owner {
            Some(id) => format!("{} is unreachable at {endpoint}: {why}", cluster.name(id)),
            None => format!("{endpoint} is unreachable: {why}"),
        };
        let remedy = match owner {
            Some(id) if cluster.running.contains(&id) => {
                format!(
                    "its peers are connected to it. Unless its process is frozen, {CHECK_CLIENT_URL}"
                )
            }
            Some(id) if is_cut_off(id) => remedy(id).to_string(),
            _ => format!("check that the member is running, and {CHECK_CLIENT_URL}"),
        };
        found.add("unreachable", problem, remedy);
    }
    unasked.retain(|id, _| cluster.find(*id).is_none() && !cluster.unstarted.contains(id));
    // A member that is refused itself cannot know whether the others are reachable.
    let has_witness =
        cluster.responding.iter().any(|member| !cluster.refused.contains_key(&member.id));
    for &id in unasked.keys().filter(|id| has_witness && is_cut_off(**id)) {
        found.add(
            "unreachable",
            format!("{} is unreachable from its peers", cluster.name(id)),
            remedy(id),
        );
    }
    if cluster.members.is_empty() && !cluster.responding.is_empty() {
        found
            .notes
            .push("No endpoint returned a member list, so there may be more members.".into());
    }
    if !unasked.is_empty() {
        let advice = match unmatched_endpoints >= unasked.len() {
            true => "They may be those of the unreachable endpoints",
            false => "Pass every member to `quorate ctl diagnose --endpoints`",
        };
        found.notes.push(format!(
            "No response from {}, whose client URLs are unknown. {advice}.",
            cluster.names(unasked.into_keys())
        ));
    }
}

fn service(cluster: &Cluster<'_>, member: &Member<'_>, found: &mut Diagnosis) {
    let label = &member.label;
    let links = match member.peers.len() {
        0 => String::new(),
        all => format!(" (connected to {} of {all} peers)", member.connected().count()),
    };
    let is_unexplained =
        |id: &u64| cluster.running.contains(id) && !cluster.refused.contains_key(id);
    let missing: Vec<u64> = member.disconnected().filter(is_unexplained).collect();
    let mut remedy = if member.is_damaged {
        "the member has damaged data, so resolve that first"
    } else if member.full_disk.is_some() {
        "the member has a full disk, so resolve that first"
    } else if !missing.is_empty() {
        CHECK_PEER_URLS
    } else if !member.is_led() {
        "the member resumes by itself once it has a leader"
    } else {
        "if this persists, check the member's /readyz page and its log output"
    };
    let error = member.report.status.as_ref().err().filter(|_| denial(member.report).is_none());
    let place = cluster.keyspace.map(|name| format!(" in keyspace {name}")).unwrap_or_default();
    let (kind, problem) = match error {
        _ if member.has_leader.is_some() && !member.is_led() && cluster.has_leader() => {
            ("disconnected", format!("responds, but cannot reach a leader{links}"))
        }
        _ if member.is_catching_up => (
            "catching-up",
            format!(
                "is catching up with the cluster, and serves no requests until it is up to date{links}"
            ),
        ),
        Some(why) if why.starts_with(AUTH_ERROR_PREFIX) && member.is_learner => {
            return found.notes.push(format!("{label} is a learner, and {why}."));
        }
        Some(why) if why.starts_with(AUTH_ERROR_PREFIX) => {
            ("cannot-authenticate", format!("is running{links}, but {why}"))
        }
        Some(why) => {
            ("not-serving", format!("is running, but does not serve requests{place}: {why}"))
        }
        None if cluster.has_leader()
            && member.full_disk.is_none()
            && let Some(outage) = member.report.series("quorate_out_of_service").next() =>
        {
            let why = match outage.label("cause") {
                "disk" => "its disk does not keep up",
                "behind" => "it does not keep up with the other members' writes",
                _ => "it does not reach the leader",
            };
            ("out-of-service", format!("leaves its clients to other members, because {why}"))
        }
        // A member with a full disk may have stopped replicating, which its own finding says.
        None if member.is_led()
            && !member.serves()
            && !member.is_learner
            && !is_unsynced(member)
            && member.full_disk.is_none() =>
        {
            let name = cluster.keyspace.unwrap_or(DEFAULT_KEYSPACE);
            if member
                .report
                .series("quorate_migration_phase")
                .any(|series| series.label("keyspace") == name)
            {
                remedy = "the keyspace has another cluster as its source, without which it serves \
                          only serializable reads. Run `quorate ctl migrate status`";
            }
            ("not-serving", format!("cannot serve linearizable reads{place}{links}"))
        }
        None => {
            // A peer with another member list has a finding of its own, and so has one that lacks
            // the cluster's leader.
            let is_in_step = |it: &Member<'_>| it.is_led() || !cluster.has_leader();
            let is_sound = |id: &u64| {
                cluster.find(*id).is_none_or(|peer| is_in_step(peer) && !peer.omits(member))
            };
            let peers = cluster.names(missing.into_iter().filter(is_sound));
            if !peers.is_empty() && is_in_step(member) {
                found.add(
                    "peer-disconnected",
                    format!("{label} is not connected to {peers}"),
                    CHECK_PEER_URLS,
                );
            }
            return;
        }
    };
    found.add(kind, format!("{label} {problem}"), remedy);
}
