//! What `diagnose` reports for the failures of docs/concepts/failures.md, from every endpoint, with and
//! without auth. `hosts` has the rows that need a faulty disk, clock or network.

use super::verdict::{FLAGS, ROOT, Verdict, enable_auth, two_leaders};
use crate::harness::{Cluster, Member, WAIT_TIMEOUT, http_get};
use crate::keyspaces::{ctl, ctl_until_ok, ok};
use quorate_test_support::process::Signal;

pub struct Scene {
    pub cluster: Cluster,
    has_auth: bool,
}

impl Scene {
    pub fn start(name: &str, has_auth: bool) -> Scene {
        let cluster = Cluster::start(name, 3, &FLAGS);
        cluster.members.iter().for_each(|it| ctl_until_ok(it, &["put", "k", "v"]));
        if has_auth {
            enable_auth(&cluster.members[0]);
        }
        Scene { cluster, has_auth }
    }

    /// Runs `scenario` on a cluster without auth and on one with auth.
    pub fn run(name: &str, scenario: fn(Scene)) {
        std::thread::scope(|scope| {
            for has_auth in [false, true] {
                scope.spawn(move || scenario(Scene::start(name, has_auth)));
            }
        });
    }

    /// Expects `kinds` from each member in `from` alone, and from the list of all endpoints. With
    /// auth, they must also be reported to a client without credentials.
    #[track_caller]
    pub fn expect(&self, from: &[usize], kinds: &str) -> Verdict {
        let (all, flags) = (self.cluster.endpoints(), self.flags());
        for at in from {
            Verdict::expect(&self.cluster.members[*at].client(), &flags, kinds);
        }
        if self.has_auth {
            Verdict::expect(&all, &[], &format!("{kinds} access-denied?"));
        }
        Verdict::expect(&all, &flags, kinds)
    }

    /// Returns the flags with which a tool has all permissions.
    pub fn flags(&self) -> Vec<&'static str> {
        Vec::from_iter(self.has_auth.then_some(ROOT))
    }

    pub fn member(&mut self, at: usize) -> &mut Member {
        &mut self.cluster.members[at]
    }
}

#[test]
fn lost_members_and_a_lost_quorum() {
    Scene::run("diagnose-lost", |mut scene| {
        scene.expect(&[0, 1, 2], "");
        // Stopping each member in turn includes a follower and the leader.
        for at in 0..3 {
            scene.member(at).kill();
            let verdict = scene.expect(&[(at + 1) % 3], "unreachable");
            verdict.says(&format!("m{} is unreachable", at + 1));
            assert!(!verdict.output.contains("docs/recovery"), "{verdict:#?}");
            scene.member(at).start();
            scene.expect(&[], "");
        }
        scene.member(0).terminate();
        scene.expect(&[0, 1], "unreachable");
        scene.member(1).kill();
        scene.expect(&[2], "no-quorum no-leader unreachable cannot-authenticate?").says("2 of 3");
        scene.member(2).kill();
        scene.member(2).start();
        scene.expect(&[2], "no-quorum no-leader unreachable catching-up");
        scene.member(0).start();
        scene.member(1).start();
        scene.expect(&[2], "");
        scene.member(0).signal(Signal::STOP);
        scene.expect(&[], "unreachable").says("m1 is unreachable");
    });
}

#[test]
fn members_that_their_peers_refuse() {
    Scene::run("diagnose-refused", |mut scene| {
        let first = scene.member(0);
        first.terminate();
        let (data, kept) = (first.data_dir.clone(), first.data_dir.with_extension("kept"));
        std::fs::rename(&data, &kept).expect("a directory");
        first.set_flag("--initial-cluster-token", "another");
        first.start();
        scene
            .expect(&[1], "several-clusters member-refused disconnected? unreachable?")
            .says("cluster ID mismatch");
        Verdict::expect(&scene.member(0).client(), &[], "member-refused")
            .says("cluster ID mismatch");

        let first = scene.member(0);
        first.kill();
        std::fs::remove_dir_all(&data).expect("a directory");
        first.set_flag("--initial-cluster-token", "it");
        first.start();
        first.wait_for_exit(WAIT_TIMEOUT);
        scene
            .expect(&[1, 2], "member-refused unreachable")
            .says("its data directory is not the one");

        let _ = std::fs::remove_dir_all(&data);
        std::fs::rename(&kept, &data).expect("a directory");
        scene.member(0).start();
        scene.expect(&[0], "");
    });
}

#[test]
fn two_leaders_under_one_cluster_id() {
    let mut cluster = two_leaders();
    let [first, second, third] = [0, 1, 2].map(|at| cluster.members[at].client());
    let kinds = "several-leaders member-lists-differ";
    let expect = |flags: &[&str]| {
        for endpoints in [&second, &third, &format!("{first},{second}"), &cluster.endpoints()] {
            Verdict::expect(endpoints, flags, kinds).says("separate clusters");
        }
    };
    expect(&[]);
    enable_auth(&cluster.members[1]);
    expect(&[ROOT]);
    Verdict::expect(&cluster.endpoints(), &[], &format!("{kinds} access-denied"));
    let metrics = http_get(&second, "/metrics").expect("a page").1;
    assert!(!metrics.contains(&third), "with auth, only users may learn the members' addresses");

    // With auth enabled, the first member keeps serving even when its former peers reach it.
    let wiped = &mut cluster.members[0];
    enable_auth(wiped);
    wiped.terminate();
    wiped.set_peer_url(&wiped.peer_url());
    wiped.start();
    Verdict::expect(&first, &[ROOT], "unknown-peer");
    Verdict::expect(&second, &[ROOT], &format!("{kinds} member-refused")).says("data directory is");
}

#[test]
fn a_full_quota_is_named_without_credentials() {
    let cluster = Cluster::start("diagnose-quota", 1, &["--quota-backend-bytes=1500000", FLAGS[2]]);
    let member = &cluster.members[0];
    enable_auth(member);
    let value = quorate::kv::mvcc::incompressible_text(100_000);
    assert!((0..40).any(|_| ctl(member, &[ROOT, "put", "k", &value]).code != 0));
    Verdict::expect(&member.client(), &[], "alarm-nospace near-quota access-denied")
        .says("quota is nearly");
    ok(member, &[ROOT, "auth", "disable"]);
    Verdict::expect(&member.client(), &[], "alarm-nospace near-quota");
}
