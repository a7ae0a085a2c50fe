//! Grows clusters and replaces their members as an operator would, with `etcdctl` and real
//! processes. Also checks the code and text of every error of the membership RPCs.

use crate::client::{Client, refused};
use crate::harness::{
    Cluster, CommandOutput, Etcdctl, Member, free_port, is_quorate, quorate, runtime,
};
use quorate::api::proto::etcdserverpb as pb;
use quorate_requires::requires;
use quorate_test_support::wait::{self, Wait};
use std::fmt::Debug;
use std::time::Duration;
use tonic::{Code, Status};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const WAIT: Wait = Wait::within(WAIT_TIMEOUT);

/// Returns the value of the variable `name` in the output of `member add`.
fn variable(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name}=")));
    let line = line.unwrap_or_else(|| panic!("no {name} in {text}"));
    line.trim().trim_matches('"').to_string()
}

/// Retries the command until it succeeds. A membership change requires that the members have
/// published their names and have been connected for five seconds.
fn retry_until_ok(ctl: &Etcdctl, args: &[&str]) -> String {
    WAIT.every_ms(250).until(&args.join(" "), || {
        let ran = ctl.run(args);
        if ran.code == 0 {
            return Ok(ran.stdout);
        }
        let early = ["etcdserver: unhealthy cluster", "due to not enough started members"];
        assert!(early.iter().any(|text| ran.stderr.contains(text)), "{args:?}: {ran:?}");
        Err(ran.stderr)
    })
}

/// Adds a member as the manual describes, and starts it with the settings that `member add`
/// printed. Returns its index.
fn add(cluster: &mut Cluster, ctl: &Etcdctl, name: &str, learner: bool) -> usize {
    let ports = (free_port(), free_port());
    let mut member = Member::new(cluster.dir.path(), name, ports, "", "existing", &[]);
    let urls = format!("--peer-urls={}", member.peer_url());
    let mut args = vec!["member", "add", name, urls.as_str()];
    if learner {
        args.push("--learner");
    }
    let output = retry_until_ok(ctl, &args);
    assert!(output.contains(" added to cluster "), "{output}");
    assert_eq!(variable(&output, "ETCD_NAME"), name);
    assert_eq!(variable(&output, "ETCD_INITIAL_CLUSTER_STATE"), "existing");
    member.set_flag("--initial-cluster", &variable(&output, "ETCD_INITIAL_CLUSTER"));
    member.start();
    cluster.members.push(member);
    cluster.members.len() - 1
}

/// The rows of `member list`: id, status, name, peer URLs, client URLs, learner.
fn list(ctl: &Etcdctl) -> Vec<Vec<String>> {
    let rows = ctl.ok(&["member", "list"]);
    rows.lines().map(|line| line.split(", ").map(str::to_string).collect()).collect()
}

fn id_of(ctl: &Etcdctl, name: &str) -> String {
    let rows = list(ctl);
    let row = rows.iter().find(|row| row[2] == name);
    row.unwrap_or_else(|| panic!("no {name} in {rows:?}"))[0].clone()
}

/// Waits until `member list` shows at least `count` members as started.
fn started(ctl: &Etcdctl, count: usize) {
    WAIT.until(&format!("{count} members have started"), || {
        let rows = list(ctl);
        let started = rows.iter().filter(|row| row[1] == "started").count();
        wait::require(started >= count, || format!("{rows:?}"))
    });
}

/// Stops the member with SIGTERM. Quorate must exit with code 0, whereas etcd dies from the signal.
fn stop(member: &mut Member) {
    let (status, _) = member.terminate();
    assert!(status.success() || !is_quorate(), "{status:?}");
}

/// Returns the code and text of the error in `result`.
fn error_of<T: Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.expect_err("a refusal");
    (status.code(), status.message().to_string())
}

/// Waits until one of `members` is the leader, and returns its index.
pub fn leader(members: &[&Member]) -> usize {
    let runtime = runtime();
    let is_leader = |member: &&Member| {
        runtime.block_on(async { Client::new(&member.client()).is_leader().await })
    };
    WAIT.until("a leader is elected", || members.iter().position(is_leader))
}

#[requires(etcdctl)]
#[test]
fn a_cluster_grows_and_its_members_are_replaced() {
    let mut cluster = Cluster::start("grow", 1, &[]);
    let ctl = cluster.members[0].ctl();
    for n in 0..50 {
        ctl.ok(&["put", &format!("g/{n:02}"), "before"]);
    }
    let everything = ctl.ok(&["get", "g/", "--prefix"]);
    let second = add(&mut cluster, &ctl, "m2", false);
    cluster.members[second].wait_until_serving();
    let third = add(&mut cluster, &ctl, "m3", false);
    cluster.members[third].wait_until_serving();
    for member in &cluster.members {
        let here = member.ctl();
        assert_eq!(here.ok(&["get", "g/", "--prefix", "--consistency=s"]), everything);
        started(&here, 3);
    }
    // Every output format lists all members.
    for form in ["simple", "table", "json", "fields"] {
        let text = ctl.ok(&["member", "list", "-w", form]);
        for member in &cluster.members {
            assert!(text.contains(&member.name) && text.contains(&member.peer_url()), "{text}");
        }
    }

    // Replace a member that is permanently lost.
    let lost = id_of(&ctl, "m3");
    cluster.members[third].kill();
    let output = ctl.ok(&["member", "remove", &lost]);
    assert!(output.contains(&format!("Member {lost:>16} removed from cluster ")), "{output}");
    assert_eq!(list(&ctl).len(), 2);
    let fourth = add(&mut cluster, &ctl, "m4", false);
    cluster.members[fourth].wait_until_serving();
    assert_eq!(cluster.members[fourth].ctl().ok(&["get", "g/", "--prefix"]), everything);

    // If the removed member restarts with its old data, it learns of its removal and exits.
    cluster.members[third].start();
    let status = cluster.members[third].wait_for_exit(WAIT_TIMEOUT);
    if is_quorate() {
        assert!(!status.success(), "{status:?}");
        let log = cluster.members[third].log_text();
        assert!(log.contains("this member has been removed from the cluster"), "{log}");
    }
    // The member can rejoin with an empty data directory and a new ID.
    std::fs::remove_dir_all(&cluster.members[third].data_dir).expect("the old data goes");
    let urls = format!("--peer-urls={}", cluster.members[third].peer_url());
    let output = retry_until_ok(&ctl, &["member", "add", "m3", &urls]);
    let initial = variable(&output, "ETCD_INITIAL_CLUSTER");
    cluster.members[third].set_flag("--initial-cluster", &initial);
    cluster.members[third].start();
    cluster.members[third].wait_until_serving();
    started(&ctl, 4);
    assert_ne!(id_of(&ctl, "m3"), lost, "an id was used twice");

    // A member that has already joined takes its membership from its data directory, not from
    // `--initial-cluster`. With `--initial-cluster-state=existing`, that flag may list anything.
    // With `new`, it must list at least one member of the cluster; this check detects a data
    // directory from another cluster.
    let first_member = format!("{},m4=http://127.0.0.1:9", cluster.members[0].initial());
    for (state, initial) in [("existing", "m4=http://127.0.0.1:9"), ("new", &*first_member)] {
        let member = &mut cluster.members[fourth];
        stop(member);
        member.set_flag("--initial-cluster-state", state);
        member.set_flag("--initial-cluster", initial);
        member.start();
        member.wait_until_serving();
    }
    ctl.ok(&["put", "g/after", "all this"]);
    for member in &cluster.members {
        assert_eq!(member.ctl().ok(&["get", "g/after"]), "g/after\nall this\n");
    }
}

#[requires(quorate, etcdctl)]
#[test]
fn a_learner_is_promoted_automatically_after_a_restart_of_its_leader() {
    let mut cluster = Cluster::start("auto-promote", 1, &[]);
    let (ctl, ports) = (cluster.members[0].ctl(), (free_port(), free_port()));
    ctl.ok(&["put", "key", "value"]);
    let mut member = Member::new(cluster.dir.path(), "m2", ports, "", "existing", &[]);
    let mut add = std::process::Command::new(quorate());
    add.args(["ctl", "--endpoints", &ctl.endpoints, "member", "add", "m2", "--auto-promote"]);
    let added =
        CommandOutput::from(add.args(["--peer-urls", &member.peer_url()]).output().unwrap());
    assert_eq!(added.code, 0, "{added:?}");
    let learners = || list(&ctl).iter().filter(|row| row[5] == "true").count();
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_until_serving();
    assert_eq!(learners(), 1);

    member.set_flag("--initial-cluster", &variable(&added.stdout, "ETCD_INITIAL_CLUSTER"));
    member.start();
    WAIT.until("the learner is promoted", || wait::require(learners() == 0, || member.log_text()));
    member.wait_until_serving();
    assert_eq!(member.ctl().ok(&["get", "key"]), "key\nvalue\n");
}

#[requires(etcdctl)]
#[test]
fn learners_are_added_promoted_and_moved() {
    let mut cluster = Cluster::start("learner", 1, &[]);
    let ctl = cluster.members[0].ctl();
    ctl.ok(&["put", "l/1", "one"]);
    // A learner that was never started has no data, so it cannot be promoted.
    let url = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    ctl.ok(&["member", "add", "m2", "--learner", &url]);
    let rows = list(&ctl);
    let absent = rows.iter().find(|row| row[1] == "unstarted").expect("an unstarted member");
    assert_eq!(absent.last().map(String::as_str), Some("true"), "{rows:?}");
    let early = "can only promote a learner member which is in sync with leader";
    ctl.run(&["member", "promote", &absent[0]]).fails(early);
    let another = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    let refused = ctl.run(&["member", "add", "m3", "--learner", &another]);
    refused.fails("etcdserver: too many learner members in cluster");
    ctl.ok(&["member", "remove", &absent[0]]);

    let learner = add(&mut cluster, &ctl, "m2", true);
    let here = cluster.members[learner].ctl();
    // A learner answers serializable reads and its status, and nothing else.
    WAIT.until("the learner has caught up", || {
        let has_key = here.run(&["get", "l/1", "--consistency=s"]).stdout == "l/1\none\n";
        let is_ready = has_key && list(&ctl).iter().any(|row| row[2] == "m2");
        wait::require(is_ready, || cluster.members[learner].log_text())
    });
    here.run(&["put", "l/2", "x"]).fails("etcdserver: rpc not supported for learner");
    let status = here.ok(&["endpoint", "status", "-w", "json"]);
    assert!(status.contains("\"isLearner\":true"), "{status}");
    let id = id_of(&ctl, "m2");
    let output = ctl.ok(&["member", "promote", &id]);
    assert!(output.contains(&format!("Member {id:>16} promoted in cluster ")), "{output}");
    cluster.members[learner].wait_until_serving();
    ctl.run(&["member", "promote", &id]).fails("etcdserver: can only promote a learner member");
    here.ok(&["put", "l/2", "two"]);

    // To change a peer URL, update the membership first, then restart the member at the new URL.
    stop(&mut cluster.members[learner]);
    cluster.members[learner].start();
    cluster.members[learner].wait_until_serving();
    let url = format!("http://127.0.0.1:{}", free_port());
    let output = ctl.ok(&["member", "update", &id, &format!("--peer-urls={url}")]);
    assert!(output.contains(&format!("Member {id:>16} updated in cluster ")), "{output}");
    // Restart the updated member at its new peer URL. The cluster has only two voters, so it has no
    // quorum until that member is reachable again.
    let member = &mut cluster.members[learner];
    member.kill();
    member.set_peer_url(&url);
    member.start();
    member.wait_until_serving();
    assert_eq!(here.ok(&["get", "l/2"]), "l/2\ntwo\n");
    let rows = list(&ctl);
    assert!(rows.iter().any(|row| row[0] == id && row[3] == url), "{rows:?}");
}

#[requires(etcdctl)]
#[test]
fn leaders_move_and_are_removed() {
    let mut cluster = Cluster::start("leaders", 3, &[]);
    let all: Vec<&Member> = cluster.members.iter().collect();
    let (first, next) = (leader(&all), (leader(&all) + 1) % 3);
    let leader_ctl = all[first].ctl();
    started(&leader_ctl, 3);
    let target = id_of(&leader_ctl, &all[next].name);
    // First call the MoveLeader RPC directly, which only the leader accepts. etcdctl hides this by
    // picking the leader from its endpoints.
    let move_to = |from: &Member, id| {
        runtime().block_on(async { Client::new(&from.client()).move_leader(id).await })
    };
    let failed = Code::FailedPrecondition;
    refused(move_to(all[next], 0xdead), failed, "etcdserver: not leader");
    refused(move_to(all[first], 0xdead), failed, "etcdserver: bad leader transferee");
    let everybody = Etcdctl { endpoints: cluster.endpoints() };
    let output = everybody.ok(&["move-leader", &target]);
    assert!(output.contains(&format!(" to {target}")), "{output}");
    assert_eq!(leader(&all), next);
    let target_id = u64::from_str_radix(&target, 16).expect("etcdctl prints ids in hex");
    assert_eq!(move_to(all[next], target_id).expect("to itself is fine").header, None);

    // Remove the leader, retrying until the members have been connected for long enough. On
    // Quorate, send the request to the leader itself. On etcd, send it to another member, because a
    // removed etcd leader may exit before it responds.
    let ctl = all[if is_quorate() { next } else { first }].ctl();
    retry_until_ok(&ctl, &["member", "remove", &target]);
    let status = cluster.members[next].wait_for_exit(WAIT_TIMEOUT);
    if is_quorate() {
        assert!(!status.success(), "{status:?}");
        let log = cluster.members[next].log_text();
        assert!(log.contains("this member has been removed from the cluster"), "{log}");
    }
    let left: Vec<&Member> = cluster.members.iter().filter(|m| m.is_running()).collect();
    leader(&left);
    for member in left {
        member.wait_until_serving();
        let ctl = member.ctl();
        assert_eq!(list(&ctl).len(), 2);
        ctl.ok(&["put", "still", "here"]);
    }
}

/// Waits until every member has published its name.
async fn all_started(client: &Client) {
    let unnamed = |list: &pb::MemberListResponse| list.members.iter().any(|m| m.name.is_empty());
    WAIT.until_async("all members have started", async || match client.members(true).await {
        Ok(list) if !unnamed(&list) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[test]
fn every_refusal_has_etcds_code_and_text() {
    let cluster = Cluster::start("refusals", 3, &[]);
    runtime().block_on(async {
        let clients = Client::of(&cluster);
        for client in &clients {
            all_started(client).await;
        }
        for client in &clients {
            let members = client.members(true).await.expect("a list");
            assert_eq!(members.header.map(|header| header.revision), Some(0));
            let members = members.members;
            let taken = members[0].peer_ur_ls.clone();
            let invalid =
                (Code::InvalidArgument, "etcdserver: given member URLs are invalid".to_string());
            let absent = (Code::NotFound, "etcdserver: member not found".to_string());
            for bad in [&[][..], &[""], &["127.0.0.1:1"], &["http://127.0.0.1"], &["http://a:1/b"]]
            {
                assert_eq!(error_of(client.add(bad, false).await), invalid, "{bad:?}");
                assert_eq!(error_of(client.add(bad, true).await), invalid, "{bad:?}");
            }
            // Skip this check on etcd, which accepts the invalid URL and then panics.
            if is_quorate() {
                assert_eq!(error_of(client.update(members[0].id, &["nonsense"]).await), invalid);
            }
            assert_eq!(error_of(client.remove(0xdead).await), absent);
            assert_eq!(error_of(client.promote(0xdead).await), absent);
            assert_eq!(error_of(client.update(0xdead, &["http://127.0.0.1:1"]).await), absent);
            assert_eq!(
                error_of(client.promote(members[1].id).await),
                (Code::FailedPrecondition, "etcdserver: can only promote a learner member".into())
            );
            let exists =
                (Code::FailedPrecondition, "etcdserver: Peer URLs already exists".to_string());
            let other = &[taken[0].as_str()];
            assert_eq!(error_of(client.update(members[1].id, other).await), exists);
            // A member's own URL does not conflict with itself.
            client.update(members[0].id, other).await.expect("nothing changes");
            // The cluster counts as unhealthy until its members have been connected for five
            // seconds.
            WAIT.until_async("the cluster is healthy", async || {
                let answer = error_of(client.add(other, false).await);
                let early = (Code::Unavailable, "etcdserver: unhealthy cluster".to_string());
                assert!(answer == exists || answer == early, "{answer:?}");
                answer == exists
            })
            .await;
            assert_eq!(error_of(client.add(other, true).await), exists);
        }
        // A learner that never starts can be added and removed, but not removed twice.
        let fresh = format!("http://127.0.0.1:{}", free_port());
        clients[0].add(&[&fresh], true).await.expect("a learner");
        let learner = clients[0].members(true).await.expect("a list").members;
        let learner = learner.iter().find(|member| member.is_learner).expect("the learner");
        assert_eq!(learner.name, "");
        clients[1].remove(learner.id).await.expect("learners go freely");
        let again = error_of(clients[2].remove(learner.id).await);
        assert_eq!(again, (Code::NotFound, "etcdserver: member not found".to_string()));
    });
}

#[test]
fn too_few_started_members_and_the_last_one() {
    let cluster = Cluster::start("started", 1, &[]);
    let refused = (
        Code::Unknown,
        "etcdserver: re-configuration failed due to not enough started members".to_string(),
    );
    runtime().block_on(async {
        let client = Client::new(&cluster.members[0].client());
        all_started(&client).await;
        let members = client.members(true).await.expect("a list").members;
        assert_eq!(error_of(client.remove(members[0].id).await), refused);
        // A single-member cluster may add a second voter. Further membership changes are refused
        // until that voter has started.
        let url = format!("http://127.0.0.1:{}", free_port());
        client.add(&[&url], false).await.expect("the second");
        let url = format!("http://127.0.0.1:{}", free_port());
        assert_eq!(error_of(client.add(&[&url], false).await), refused);
        assert_eq!(error_of(client.remove(members[0].id).await), refused);
        // A serializable member list works without a quorum.
        assert_eq!(client.members(false).await.expect("a list").members.len(), 2);
    });
}

#[requires(quorate)]
#[test]
fn a_misconfigured_member_cannot_join() {
    let cluster = Cluster::start("misfit", 1, &[]);
    let running = cluster.members[0].initial();
    let refused = |name: &str, initial: &str, parts: &[&str]| {
        let ports = (free_port(), free_port());
        let own = format!("{name}=http://127.0.0.1:{}", ports.1);
        let initial = initial.replace("OWN", &own);
        let mut member = Member::new(cluster.dir.path(), name, ports, &initial, "existing", &[]);
        member.start();
        let status = member.wait_for_exit(WAIT_TIMEOUT);
        assert!(!status.success(), "{status:?}");
        let log = member.log_text();
        for part in parts {
            assert!(log.contains(part), "{log} lacks {part:?}");
        }
        let wal = member.data_dir.join("member/wal");
        assert!(!wal.exists(), "a refused start wrote something");
    };
    let nobody = format!("x=http://127.0.0.1:{}", free_port());
    refused("n1", "OWN", &["cannot fetch cluster info from peer urls", "lists no other member"]);
    refused(
        "n2",
        &format!("OWN,{nobody}"),
        &["could not retrieve cluster information from the given URLs", "refused"],
    );
    refused("n3", &format!("OWN,{running}"), &["member count is unequal", "etcdctl member add n3"]);
    refused(
        "n4",
        &format!("OWN,{running},{nobody}"),
        &["error validating peerURLs", "member count is unequal", "etcdctl member list"],
    );
    // A member cannot join if `--initial-cluster` has a running member's client URL in place of its
    // peer URL.
    let client = format!("m1=http://{}", cluster.members[0].client());
    refused("n5", &format!("OWN,{client}"), &["cannot fetch cluster info from peer urls"]);
    refused("n6", &running, &["--initial-cluster has no member named \"n6\""]);
}

/// etcd would actually start to downgrade.
#[requires(quorate)]
#[test]
fn a_downgrade_is_checked_kept_and_cancelled() {
    use pb::downgrade_request::DowngradeAction::{Cancel, Enable, Validate};
    let mut cluster = Cluster::start("downgrade", 3, &[]);
    runtime().block_on(async {
        let clients = Client::of(&cluster);
        let client = &clients[0];
        let format = "etcdserver: wrong downgrade target version format".to_string();
        let target = "etcdserver: invalid downgrade target version".to_string();
        let running = "etcdserver: cluster has a downgrade job in progress".to_string();
        for action in [Validate, Enable] {
            for version in ["", "three", "3", "v3.5"] {
                let error = error_of(client.downgrade(action, version).await);
                assert_eq!(error, (Code::InvalidArgument, format.clone()), "{version:?}");
            }
            for version in ["3.6", "3.4", "3.7.1", "4.5"] {
                let error = error_of(client.downgrade(action, version).await);
                assert_eq!(error, (Code::InvalidArgument, target.clone()), "{version:?}");
            }
        }
        assert_eq!(client.downgrade(Validate, "3.5").await.expect("one down"), "3.6");
        assert_eq!(client.downgrade(Cancel, "").await.expect("nothing to cancel"), "3.6");
        assert_eq!(client.downgrade(Enable, "3.5.9").await.expect("one down"), "3.6");
        for client in &clients {
            let refused = error_of(client.downgrade(Validate, "3.5").await);
            assert_eq!(refused, (Code::FailedPrecondition, running.clone()));
            let info = client.status().await.expect("a status").downgrade_info;
            let info = info.expect("downgrade_info is always set");
            assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.5.0"));
        }
    });
    // The downgrade request survives a restart of all members.
    cluster.members.iter_mut().for_each(stop);
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    runtime().block_on(async {
        let client = Client::new(&cluster.members[2].client());
        let info = client
            .status()
            .await
            .expect("a status")
            .downgrade_info
            .expect("downgrade_info is always set");
        assert!(info.enabled);
        assert_eq!(client.downgrade(Cancel, "").await.expect("cancelled"), "3.6");
        let info = client
            .status()
            .await
            .expect("a status")
            .downgrade_info
            .expect("downgrade_info is always set");
        assert_eq!((info.enabled, info.target_version.as_str()), (false, ""));
        // Status reflects each change as soon as the Downgrade RPC has returned.
        for _ in 0..40 {
            for (action, version, enabled) in [(Enable, "3.5", true), (Cancel, "", false)] {
                client.downgrade(action, version).await.expect("taken");
                let status = client.status().await.expect("a status");
                assert_eq!(
                    status.downgrade_info.expect("downgrade_info is always set").enabled,
                    enabled
                );
            }
        }
        assert_eq!(client.downgrade(Validate, "3.5").await.expect("one down"), "3.6");
    });
}

#[requires(quorate, etcdctl)]
#[test]
fn a_data_directory_goes_with_its_member_and_with_no_other() {
    let mut cluster = Cluster::start("moved", 3, &[]);
    let ctl = cluster.members[0].ctl();
    started(&ctl, 3);
    let id = id_of(&ctl, "m3");
    let url = format!("http://127.0.0.1:{}", free_port());
    ctl.ok(&["member", "update", &id, &format!("--peer-urls={url}")]);
    // Member IDs are derived from peer URLs at bootstrap, so the new URL would give a different ID.
    // The restarted member must use the ID in its data directory instead.
    let moved = &mut cluster.members[2];
    moved.kill();
    moved.set_peer_url(&url);
    moved.start();
    moved.wait_until_serving();
    // Restart again. The member's own checkpoint now contains its new peer URL.
    stop(moved);
    moved.start();
    moved.wait_until_serving();

    let other = cluster.members[1].data_dir.display().to_string();
    for at in [0, 1] {
        stop(&mut cluster.members[at]);
    }
    let mixed = &mut cluster.members[0];
    mixed.set_flag("--data-dir", &other);
    mixed.start();
    assert!(!mixed.wait_for_exit(WAIT_TIMEOUT).success());
    assert!(mixed.log_text().contains("belongs to member"), "{}", mixed.log_text());
}

/// Containers can restart with new addresses. Updating their peer URLs needs a quorum, so the moved
/// members must be able to form a quorum before the update.
#[requires(etcdctl)]
#[test]
fn a_majority_that_has_moved_is_a_quorum_still() {
    let mut cluster = Cluster::start("majority", 3, &[]);
    let ctl = cluster.members[0].ctl();
    started(&ctl, 3);
    ctl.ok(&["put", "k", "before"]);
    cluster.members[1..].iter_mut().for_each(stop);
    for moved in &mut cluster.members[1..] {
        moved.peer_port = free_port();
        let url = moved.peer_url();
        moved.set_peer_url(&url);
        moved.start();
    }
    ctl.ok(&["put", "k", "after"]);
    for moved in &cluster.members[1..] {
        let id = id_of(&ctl, &moved.name);
        ctl.ok(&["member", "update", &id, &format!("--peer-urls={}", moved.peer_url())]);
    }
    for member in &cluster.members {
        member.wait_until_serving();
        assert_eq!(member.ctl().ok(&["get", "k", "--print-value-only"]), "after\n");
    }
}

#[requires(etcdctl)]
#[test]
fn a_survivor_forces_a_new_cluster_which_grows_again() {
    let mut cluster = Cluster::start("alone", 3, &[]);
    let ctl = Etcdctl { endpoints: cluster.endpoints() };
    for n in 0..40 {
        ctl.ok(&["put", &format!("k{n:02}"), "acknowledged"]);
    }
    // While other members are running, `--force-new-cluster` is ignored with a log message.
    stop(&mut cluster.members[2]);
    cluster.members[2].add_flag("--force-new-cluster");
    cluster.members[2].start();
    cluster.members[2].wait_until_serving();
    assert_eq!(list(&ctl).len(), 3);
    assert!(cluster.members[2].log_text().contains("--force-new-cluster is ignored"));
    ctl.ok(&["put", "k40", "acknowledged"]);
    // The other two members are permanently lost. The log has said how to make the flag act again.
    cluster.members.iter_mut().for_each(Member::kill);
    let record = cluster.members[2].data_dir.join("member/forced");
    cluster.members[2].wait_for_log(&["is ignored", &format!("delete {}", record.display())]);
    std::fs::remove_file(record).expect("the start has left its record");
    cluster.members[2].start();
    cluster.members[2].wait_until_serving();
    let ctl = cluster.members[2].ctl();
    assert_eq!(list(&ctl).len(), 1);
    let keys =
        |ctl: &Etcdctl| ctl.ok(&["get", "k", "--prefix", "--print-value-only"]).lines().count();
    assert_eq!(keys(&ctl), 41, "all that was acknowledged");
    for name in ["m4", "m5"] {
        let at = add(&mut cluster, &ctl, name, false);
        cluster.members[at].wait_until_serving();
        assert_eq!(keys(&cluster.members[at].ctl()), 41);
    }
    started(&ctl, 3);

    // The flag is forgotten, and after a power failure its member starts first, without a write.
    stop(&mut cluster.members[2]);
    cluster.members[3].wait_until_serving();
    cluster.members[3].ctl().ok(&["put", "k41", "acknowledged"]);
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members[2].start();
    cluster.members[2].wait_for_log(&["--force-new-cluster is ignored", "acts only once"]);
    cluster.members[3..].iter_mut().for_each(Member::start);
    cluster.members[2].wait_until_serving();
    assert_eq!((list(&ctl).len(), keys(&ctl)), (3, 42));
}

#[requires(etcdctl)]
#[test]
fn initial_members_find_each_other_through_a_discovery_service() {
    let registry = Cluster::start("registry", 1, &[]);
    let endpoint = registry.members[0].client();
    let registry_ctl = Etcdctl { endpoints: endpoint.clone() };
    let mut cluster = Cluster::prepare("discovered", 4, &[]);
    for member in &mut cluster.members {
        let at = member.args.iter().position(|arg| arg == "--initial-cluster").expect("a flag");
        member.args.drain(at..at + 2);
        member.add_flag(&format!("--discovery-endpoints=http://{endpoint}"));
        member.add_flag("--discovery-token=first");
    }
    // Discovery fails while the cluster size is not set.
    let end = |member: &mut Member| member.wait_for_exit(Duration::from_secs(10)).success();
    cluster.members[0].start();
    assert!(!end(&mut cluster.members[0]));
    let log = cluster.members[0].log_text();
    assert!(log.contains("discovery: size key not found"), "{log}");

    registry_ctl.ok(&["put", "/_etcd/registry/first/_config/size", "3"]);
    cluster.members[..3].iter_mut().for_each(Member::start);
    cluster.wait_ready();
    let ctl = Etcdctl { endpoints: cluster.members[2].client() };
    let rows = ctl.ok(&["member", "list"]);
    for member in &cluster.members[..3] {
        let row = format!("started, {}, {}", member.name, member.peer_url());
        assert!(rows.contains(&row), "{rows} lacks {row}");
    }
    // Discovery refuses a fourth member, because the configured cluster size is reached. After
    // that, an existing member must be able to restart without the discovery service.
    cluster.members[3].start();
    assert!(!end(&mut cluster.members[3]));
    let log = cluster.members[3].log_text();
    assert!(log.contains("discovery: cluster is full"), "{log}");
    drop(registry);
    cluster.members[1].terminate();
    cluster.members[1].start();
    cluster.wait_ready();
}
