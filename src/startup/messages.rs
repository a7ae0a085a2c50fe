//! Words the engine's start-up decisions for operators, in terms of the server's flags and tools.
//! Each error is one line that gives the remedy, and contains the etcd text that operators search for.

use super::{ClusterOptions, InitialClusterState, Options, StartError, joined};
use crate::shell;
use quorate_engine::boot::{BootError, probation};
use quorate_engine::io::Io;
use quorate_engine::runtime::startup::{Decision, Refusal, is_at, set_aside, urls_of};
use quorate_engine::transport::Roster;
use quorate_engine::transport::handshake::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use quorate_engine::types::version::QUORATE_VERSION;
use quorate_kv::types::{Member, NodeId, StorageError};

/// These follow the advice to replace a member, which is a write to the cluster.
const IF_MAJORITY_IS_LOST: &str = "Replacing a member needs a quorum of the others. If the majority \
                                   is lost, keep the remaining data directories, and see \
                                   docs/recovery/majority.md, or docs/deploy/helm.md for the Helm chart";
const IF_NO_QUORUM: &str = "Replacing a member needs a quorum of the others. Without one, keep all \
                            data directories, and see docs/recovery/README.md";

pub(super) fn refused(options: &Options, refusal: Refusal) -> StartError {
    let (config, dir) = (&options.cluster, options.boot.data_dir.display());
    let belongs = |node, cluster| {
        format!("the data directory {dir} belongs to member {node} of cluster {cluster}")
    };
    match refusal {
        Refusal::Boot(error) => StartError::recovery(error, &options.boot),
        Refusal::Listen(error) => StartError::Peers(error),
        Refusal::NotListed => {
            let text = config.own_entry().map_or_else(|text| text, |own| config.urls_differ(own));
            match config.state {
                InitialClusterState::New => StartError::Options(text),
                InitialClusterState::Existing => StartError::Join(text),
            }
        }
        Refusal::OtherMember { cluster, owner, other } => StartError::Identity(format!(
            "{}. That member is named \"{}\", but --name=\"{}\" names another member (ID \
             {other}). Correct either --name or --data-dir",
            belongs(owner.id, cluster),
            owner.name,
            config.name
        )),
        Refusal::OtherCluster { cluster, node, peer, other } => StartError::Identity(format!(
            "{}, but the peer {peer} in --initial-cluster belongs to cluster {other}. To join \
             cluster {other}, set --data-dir to a new, empty directory",
            belongs(node, cluster)
        )),
        Refusal::WrongPeer(peer, why) => StartError::Join(format!("the peer {peer} {why}")),
        Refusal::Unreachable(failures) => StartError::Join(format!(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information \
             from the given URLs: --initial-cluster must list at least one running member ({})",
            if failures.is_empty() {
                "the flag lists no other member".into()
            } else {
                failures.join("; ")
            }
        )),
        Refusal::Incompatible(roster) => StartError::Join(format!(
            "incompatible with current running cluster: the cluster version is {} (release {}), \
             but this member runs release {QUORATE_VERSION}, which supports cluster versions \
             {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}. Install the release that the cluster \
             runs",
            roster.protocol_version,
            roster.server_version.split('+').next().unwrap_or_default().escape_debug()
        )),
        Refusal::TooManyLearners { count, max } => StartError::Join(format!(
            "membership: too many learner members in cluster: the cluster has {count}, but this \
             member's --max-learners is {max}. Start every member with the same --max-learners \
             value"
        )),
        Refusal::NotAdded { roster, has_others } => {
            StartError::Join(not_added(config, &roster, has_others))
        }
        Refusal::AlreadyStarted(node) => StartError::Join(format!(
            "member {node} has already been bootstrapped with a different data directory; remove \
             the member, add it again, and start it with an empty data directory. \
             {IF_MAJORITY_IS_LOST}"
        )),
        Refusal::Superseded { node, peers, has_data } => {
            StartError::AlreadyBootstrapped(superseded(options, node, &peers, has_data))
        }
        Refusal::RestoreMissed { peers, has_data } => {
            StartError::Identity(restore_missed(options, &peers, has_data))
        }
    }
}

/// Returns the engine's message in the server's terms, with the server's remedies.
pub fn explain(error: &BootError) -> String {
    let text = error.to_string();
    let of_keyspace = |article, group| {
        let keyspace = format!("{article} keyspace (internal ID {group})");
        text.replace(&format!("Raft group {group}"), &keyspace)
    };
    match error {
        BootError::OtherCluster { .. } | BootError::OtherMember { .. } => {
            text + "; check that --data-dir and --wal-dir name this member's directories"
        }
        BootError::Mixed { .. } => text + "; check --data-dir and --wal-dir",
        BootError::LogMissing { .. } => {
            format!("{}. {IF_NO_QUORUM}", text.replace("Correct that path", "Correct --wal-dir"))
        }
        BootError::Gap { group, .. } | BootError::LogLost { group, .. } => {
            format!("{}. {IF_NO_QUORUM}", of_keyspace("one", *group))
        }
        BootError::GroupMissing { group } => {
            format!("{}. {IF_NO_QUORUM}", of_keyspace("a", *group))
        }
        BootError::StoreEmpty { .. } => format!("{text}. {IF_NO_QUORUM}"),
        // `remedy_for_damage` has the advice for a damaged page.
        BootError::Storage(damage @ StorageError::Corrupt { .. }) if !damage.is_damaged_page() => {
            format!("{text}. {IF_NO_QUORUM}")
        }
        BootError::EntryLost { entry, .. } => format!(
            "{}. Restore a backup, salvage the intact data, or discard the damaged entries and \
             accept the loss (see docs/recovery/damage.md)",
            of_keyspace("one", entry.group)
        ),
        _ => text,
    }
}

/// Logs the flags that differ from a restarting member's data directory. As in etcd, that is only a
/// warning: members move or are renamed, and unit files keep their original `--initial-cluster`.
pub(super) async fn warn_of_differences(io: &Io, config: &ClusterOptions, decision: &Decision) {
    let (cluster, node, member) = (decision.cluster, decision.node, decision.stored.as_ref());
    let renamed = member.filter(|member| !member.name.is_empty() && member.name != config.name);
    let mut differences = Vec::new();
    if let Some(member) = renamed {
        differences.push(format!(
            "--name={} (the member is renamed; its previous name was {})",
            config.name, member.name
        ));
    }
    // Compare cluster IDs only if the ID can be computed from the flags. That is not possible with
    // discovery, because after the first start `initial_cluster` no longer lists all members.
    let has_initial_cluster = config.state == InitialClusterState::New && !config.uses_discovery;
    if has_initial_cluster && config.cluster_id() != cluster {
        differences.push("--initial-cluster or --initial-cluster-token".to_string());
    }
    if let Some(member) = member
        && !urls_of(member).is_empty()
        && !is_at(io, member, &config.advertise_peer_urls).await
    {
        let ours = joined(&config.advertise_peer_urls);
        differences.push(format!(
            "--initial-advertise-peer-urls={ours} (other members still connect to this member at \
             {}; to switch to the new URLs, run: etcdctl member update {node} --peer-urls={})",
            joined(&urls_of(member)),
            shell::word(&ours)
        ));
    }
    if !differences.is_empty() {
        tracing::warn!(
            "member-id" = %node,
            "cluster-id" = %cluster,
            "using the member identity stored in the data directory, although these flags differ \
             from it: {}",
            differences.join("; ")
        );
    }
}

fn superseded(options: &Options, node: NodeId, peers: &[String], has_data: bool) -> String {
    let (config, dir) = (&options.cluster, options.boot.data_dir.display());
    let mut text = format!(
        "member {node} has already been bootstrapped in the cluster at {}, so its data directory \
         was wiped or replaced: {dir} is not the one registered with the cluster. If its volume \
         is not mounted, mount it. Otherwise remove the member and add it again, by running \
         `quorate ctl member replace {}` against that cluster, and start it with \
         the same flags. {IF_MAJORITY_IS_LOST}",
        peers.join(", ").escape_debug(),
        member_arguments(&config.name, &joined(&config.advertise_peer_urls))
    );
    if has_data {
        text += &format!(
            ". This member has run a second cluster with the same ID. The writes that it \
             acknowledged are only in {dir}, and are moved to {dir}/{} when it joins (see \
             docs/recovery/one-member.md). To choose between the two clusters, see \
             docs/recovery/copies.md",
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

fn restore_missed(options: &Options, peers: &[String], has_data: bool) -> String {
    let dir = options.boot.data_dir.display();
    let restored = format!(
        "the initial member at {} was restored from a backup",
        peers.join(", ").escape_debug()
    );

    if !has_data {
        return format!(
            "initial state mismatch: {restored}, but the data directory {dir} is empty. Correct \
             --data-dir, or restore every member from the same file with the same options. If this \
             member was added to that cluster, start it with --initial-cluster-state existing. To \
             start an empty cluster instead, first stop the restored members and move their data \
             directories away"
        );
    }
    format!(
        "initial state mismatch: {restored}, but this member started empty. Move {dir} away, and \
         restore every member from the same file with the same options. Keep the moved directory: \
         it has any writes that this member acknowledged (see docs/recovery/copies.md). To continue \
         without the restored data instead, stop the restored members, move their data directories \
         away, and delete {dir}/{}",
        probation::FILE
    )
}

fn not_added(config: &ClusterOptions, roster: &Roster, has_others: bool) -> String {
    let urls = config.own_entry().map(|own| joined(&own.peer_urls)).unwrap_or_default();
    let invalid = |why: String| {
        let rows: Vec<String> = roster.members.iter().map(describe_member).collect();
        format!(
            "error validating peerURLs {{ClusterID:{} Members:[{}]}}: {why}",
            roster.cluster,
            rows.join(" ")
        )
    };
    if has_others {
        // The member being started is the only entry of `--initial-cluster` that the cluster lacks.
        // The usual cause is that the operator did not run `member add`.
        let count = match roster.members.len() == config.initial_cluster.len() {
            true => "unmatched member while checking PeerURLs",
            false => "member count is unequal",
        };
        return invalid(format!(
            "{count}: the cluster has no member at {urls}. To add this member, run \"etcdctl \
             member add {}\" first. If it was already added, correct its peer URLs in \
             --initial-cluster",
            member_arguments(&config.name, &urls)
        ));
    }
    if roster.members.len() != config.initial_cluster.len() {
        return invalid(format!(
            "member count is unequal: the cluster has {} members, but --initial-cluster lists \
             {}. In that flag, list all members that \"etcdctl member list\" shows, including \
             this one",
            roster.members.len(),
            config.initial_cluster.len()
        ));
    }
    invalid(format!(
        "unmatched member while checking PeerURLs: the cluster has no member at {}. In \
         --initial-cluster, list every member that \"etcdctl member list\" shows",
        urls
    ))
}

/// Returns the arguments of `member add` and `member replace`.
fn member_arguments(name: &str, peer_urls: &str) -> String {
    let flag = format!("--peer-urls={}", shell::word(peer_urls));
    let operand = shell::operand(name);

    // No flag can follow the `--` that such a name needs.
    if name.starts_with('-') { format!("{flag} {operand}") } else { format!("{operand} {flag}") }
}

fn describe_member(member: &Member) -> String {
    format!("({}, {})", member.id, member.peer_urls.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::{InitialMember, Names};
    use quorate_engine::runtime::startup::join::assign;
    use quorate_engine::types::{ClusterId, GroupId, LogIndex, Url};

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
        let mut options = Options { cluster: config, ..crate::startup::tests::options(None) };
        options.boot.core.learners_max = 1;
        let settings = options.settings();
        assign(&settings, &settings.peers[0], roster, &Names::default())
            .map_err(|refusal| refused(&options, refusal).to_string())
    }

    const ALL: &str = "a=http://localhost:1,other=http://10.0.0.2:2,c=http://10.0.0.3:3";

    #[test]
    fn boot_errors_name_flags_and_keyspaces() {
        let missing = explain(&BootError::LogMissing { path: "/wal".into() });
        assert!(missing.contains("Correct --wal-dir or mount"), "{missing}");
        let missing = explain(&BootError::GroupMissing { group: GroupId(7) });
        assert!(missing.contains("a keyspace (internal ID "), "{missing}");
    }

    #[test]
    fn advice_to_replace_a_member_says_what_to_do_without_a_quorum() {
        let group = GroupId(7);
        let applied = LogIndex(9);
        let damage = StorageError::Corrupt {
            path: "/wal/1.wal".into(),
            offset: 0,
            expected: "a header".into(),
            found: "zeros".into(),
        };

        for error in [
            BootError::LogMissing { path: "/wal".into() },
            BootError::Gap { group, applied, log_start: LogIndex(20) },
            BootError::LogLost { group, applied, log_last: LogIndex(2) },
            BootError::GroupMissing { group },
            BootError::StoreEmpty { path: "/db".into() },
            BootError::Storage(damage),
        ] {
            let text = explain(&error);
            assert!(text.contains("docs/recovery/README.md"), "{text}");
        }
    }

    #[test]
    fn a_remedy_keeps_a_name_as_text() {
        let mut options = crate::startup::tests::options(None);
        options.cluster.name = "a; reboot".into();
        let text = superseded(&options, NodeId(1), &[], false);
        assert!(text.contains("member replace 'a; reboot' --peer-urls="), "{text}");

        assert_eq!(member_arguments("-a", "http://a:1"), "--peer-urls=http://a:1 -- -a");
    }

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
            (ALL, &newer, ["incompatible with current running cluster", "version is 7", "1 to 6"]),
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
