//! Leases, compactions and the order of errors.

use super::*;
use quorate::kv::types::command::{AlarmAction, AlarmRequest};
use quorate::kv::types::limits;
use quorate::kv::types::reply::Reply;
use quorate::kv::{Answer, KvAction, KvAnswer, Response};

/// Renews lease 5 through member `id`, or asks for its remaining time.
fn ask_about_lease(cluster: &mut Cluster, id: NodeId, renew: bool) -> Result<Answer, ApiError> {
    cluster.call(id, |token| {
        Action::Extension(KvAction::Lease { group: ROOT, token, lease: LeaseId(5), renew })
    })
}

/// Grants lease 5 through member `of`.
fn grant(cluster: &mut Cluster, of: NodeId, ttl_seconds: i64) {
    let command = Command::LeaseGrant { id: LeaseId(5), ttl_seconds };
    cluster.execute(of, ROOT, command).unwrap();
}

#[test]
fn a_lease_ends_in_time_and_not_before_and_keepalives_work_from_a_follower() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.others(leader)[0];
    grant(&mut cluster, follower, 3);
    let put = Command::Put(PutRequest {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"v"),
        lease: LeaseId(5),
        ..PutRequest::default()
    });
    cluster.execute(follower, ROOT, put).unwrap();
    for id in [leader, follower] {
        cluster.run(2_000);

        assert_eq!(
            ask_about_lease(&mut cluster, id, true),
            Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 3 }))
        );
    }

    let answer = ask_about_lease(&mut cluster, follower, false).unwrap();
    let Answer::Extension(KvAnswer::LeaseTtl { granted_seconds: 3, remaining_seconds: 1..=3 }) =
        answer
    else {
        panic!("{answer:?}");
    };
    cluster.run(2_800);
    assert!(cluster.value(follower, ROOT, "k").is_some());
    cluster.run(1_500);
    assert!(cluster.value(follower, ROOT, "k").is_none());

    assert_eq!(
        ask_about_lease(&mut cluster, follower, true),
        Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 0 }))
    );

    let gone = Answer::Extension(KvAnswer::LeaseTtl { granted_seconds: 0, remaining_seconds: -1 });
    assert_eq!(ask_about_lease(&mut cluster, leader, false), Ok(gone));
}

#[test]
fn a_batch_of_renewals_takes_one_round_trip_to_the_leader_and_one_to_a_quorum() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    grant(&mut cluster, leader, 3);
    for peer in cluster.others(leader) {
        cluster.delay(leader, peer, 50);
    }
    let (follower, began) = (cluster.others(leader)[0], cluster.now_ms());
    let leases = (0..1_000).map(LeaseId).collect();
    let answer = cluster
        .call(follower, |token| Action::Extension(KvAction::Renew { group: ROOT, token, leases }));
    let ttls = (0..1_000).map(|id| if id == 5 { 3 } else { 0 }).collect();
    assert_eq!(answer, Ok(Answer::Extension(KvAnswer::Renewed(ttls))));
    assert!(cluster.now_ms() - began < 150);
}

#[test]
fn no_lease_expires_while_a_renewal_waits_at_the_leader() {
    for is_forwarded in [false, true] {
        let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
        grant(&mut cluster, leader, 2);
        let unused = Command::LeaseGrant { id: LeaseId(6), ttl_seconds: 2 };
        cluster.execute(leader, ROOT, unused).unwrap();
        hold_all_applies(&mut cluster);
        cluster.put(leader, ROOT, "slow", "command");
        cluster.run(1_000);
        let member = if is_forwarded { cluster.others(leader)[0] } else { leader };
        let token = cluster.ask(member, |token| {
            Action::Extension(KvAction::Lease {
                group: ROOT,
                token,
                lease: LeaseId(5),
                renew: true,
            })
        });
        cluster.run(4_000);
        release_all_applies(&mut cluster);
        let renewed = Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 2 });
        assert_eq!(cluster.wait(token), Ok(renewed));
        cluster.run(1_500);
        let left = cluster.view(leader, ROOT).leases().unwrap();
        assert_eq!(Vec::from_iter(left.iter().map(|lease| lease.id)), [LeaseId(5)]);
    }
}

#[test]
fn a_forwarded_renewal_that_clears_a_checkpoint_does_not_wait_for_its_retry() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |config| config.extension.lease_checkpoint_ms = Some(1_000));
    grant(&mut cluster, leader, 10);
    cluster.run(3_000);
    let follower = cluster.others(leader)[0];
    assert!(cluster.view(follower, ROOT).leases().unwrap()[0].remaining_seconds > 0);

    let began = cluster.now_ms();
    let renewed = Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 10 });
    assert_eq!(ask_about_lease(&mut cluster, follower, true), Ok(renewed));
    assert!(cluster.now_ms() - began < 50);
    assert_eq!(cluster.view(leader, ROOT).leases().unwrap()[0].remaining_seconds, 0);
}

#[test]
fn forwarded_renewals_of_one_lease_clear_its_checkpoint_with_one_entry() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |config| config.extension.lease_checkpoint_ms = Some(1_000));
    grant(&mut cluster, leader, 10);
    cluster.run(3_000);
    let follower = cluster.others(leader)[0];

    let before = cluster.member(leader).core.commit_index(ROOT).unwrap();
    let renew = |token| KvAction::Lease { group: ROOT, token, lease: LeaseId(5), renew: true };
    let tokens = [(); 5].map(|()| cluster.ask(follower, |token| Action::Extension(renew(token))));
    for token in tokens {
        assert_eq!(
            cluster.wait(token),
            Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 10 }))
        );
    }
    assert_eq!(cluster.member(leader).core.commit_index(ROOT), Some(before.next()));
}

#[test]
fn a_renewal_that_outlasts_two_leader_changes_does_not_wait_for_its_retry() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    let follower = cluster.follower(ROOT);
    grant(&mut cluster, leader, 60);

    // The renewal's read index is confirmed, but waits for the leader to apply a write.
    cluster.hold_applies(leader);
    cluster.write(follower, ROOT, "k", "v").unwrap();
    let renew = |token| KvAction::Lease { group: ROOT, token, lease: LeaseId(5), renew: true };
    let token = cluster.ask(leader, |token| Action::Extension(renew(token)));
    cluster.run(20);

    // The interim leader cannot answer either.
    cluster.hold_applies(follower);
    for (from, to) in [(leader, follower), (follower, leader)] {
        cluster.call(from, |token| Action::Transfer { group: ROOT, token, to }).unwrap();
        cluster.run(20);
    }
    assert_eq!(cluster.leader(ROOT), Some(leader));

    let began = cluster.now_ms();
    cluster.release_applies(leader);
    assert_eq!(cluster.wait(token), Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 60 })));
    assert!(cluster.now_ms() - began < 50);
}

#[test]
fn a_renewal_that_clears_a_checkpoint_keeps_its_deadline() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |config| config.extension.lease_checkpoint_ms = Some(1_000));
    grant(&mut cluster, leader, 60);
    cluster.run(3_000);

    // The renewal waits for this put, and then for its own proposal, which is never applied.
    let timeout_ms = cluster.member(leader).core.config().request_ms();
    hold_all_applies(&mut cluster);
    cluster.put(leader, ROOT, "key", "value");
    cluster.run(100);

    let began = cluster.now_ms();
    let renew = |token| KvAction::Lease { group: ROOT, token, lease: LeaseId(5), renew: true };
    let token = cluster.ask(leader, |token| Action::Extension(renew(token)));
    cluster.run(timeout_ms / 2);
    cluster.release_applies(leader);
    cluster.hold_applies(leader);

    assert_eq!(cluster.wait(token), Err(ApiError::Timeout));
    assert!(cluster.now_ms() - began < timeout_ms + 500);
}

#[test]
fn a_new_leader_counts_no_lease_before_it_has_applied_what_was_decided_before_it() {
    let (mut cluster, leader) =
        Cluster::led(3, 1, |config| config.extension.lease_checkpoint_ms = Some(1_000));
    grant(&mut cluster, leader, 10);
    cluster.run(8_000);
    let to = cluster.others(leader)[0];
    let left = cluster.view(to, ROOT).leases().unwrap()[0].remaining_seconds;
    assert!((1..5).contains(&left), "{left}");
    // Keep the next leader from applying the entry that renews the lease.
    cluster.hold_applies(to);

    assert_eq!(
        ask_about_lease(&mut cluster, leader, true),
        Ok(Answer::Extension(KvAnswer::KeptAlive { ttl_seconds: 10 }))
    );
    hold_all_applies(&mut cluster);
    let token = cluster.ask(leader, |token| Action::Transfer { group: ROOT, token, to });
    assert_eq!(cluster.wait(token), Ok(Answer::Transferred));
    cluster.run(8_000);
    release_all_applies(&mut cluster);
    cluster.run(9_000);
    assert_eq!(cluster.view(to, ROOT).leases().unwrap().len(), 1);
    cluster.run(5_000);
    assert_eq!(cluster.view(to, ROOT).leases().unwrap().len(), 0);
}

#[test]
fn a_new_leader_gives_leases_their_full_time() {
    let (mut cluster, leader) = Cluster::led(3, 1, |_| {});
    grant(&mut cluster, leader, 5);
    cluster.run(4_000);
    cluster.crash(leader);
    cluster.run_until("an election", 5_000, |it| it.leader(ROOT).is_some());
    let to = cluster.leader(ROOT).unwrap();
    cluster.run(4_800);
    assert_eq!(cluster.view(to, ROOT).leases().unwrap().len(), 1);
    cluster.run(2_500);
    assert_eq!(cluster.view(to, ROOT).leases().unwrap().len(), 0);
}

#[test]
fn a_full_quota_refuses_puts_raises_the_alarm_and_lets_deletes_through() {
    let mut cluster = Cluster::new(1, 1, |config| {
        config.core.quota_bytes = 200_000;
        config.checkpoint.tail_entries = 5;
    });
    let id = cluster.ids()[0];
    let value = incompressible_text(20_000);
    let mut error = None;
    for n in 0..40 {
        let token = cluster.put(id, ROOT, &format!("k{n}"), &value);
        if let Err(refused) = cluster.wait(token) {
            error = Some(refused);
            break;
        }
    }
    assert_eq!(error, Some(ApiError::NoSpace));
    cluster.run(100);
    assert_eq!(cluster.view(id, ROOT).alarms(None).len(), 1);
    let command =
        Command::DeleteRange(DeleteRangeRequest { range: KeyRange::single("k1"), prev_kv: false });
    cluster.execute(id, ROOT, command).unwrap();
}

/// etcd checks a request's size before proposing it, and checks alarms when applying it.
#[test]
fn errors_are_ordered_size_then_alarms_then_arguments() {
    let mut cluster = Cluster::new(1, 1, |_| {});
    let id = cluster.ids()[0];
    let grant = |ttl_seconds| Command::LeaseGrant { id: LeaseId(1), ttl_seconds };
    let too_long = limits::LEASE_TTL_SECONDS_MAX + 1;
    let mut refused = |command| {
        let token = cluster.propose(id, ROOT, command);
        cluster.wait(token).err()
    };
    assert_eq!(refused(grant(too_long)), Some(ApiError::LeaseTtlTooLarge));
    let alarm = |kind| {
        Command::Alarm(AlarmRequest {
            action: AlarmAction::Activate,
            member: NodeId(7),
            kind: Some(kind),
        })
    };
    for (kind, error) in
        [(AlarmKind::NoSpace, ApiError::NoSpace), (AlarmKind::Corrupt, ApiError::Corrupt)]
    {
        assert_eq!(refused(alarm(kind)), None);
        assert_eq!(refused(grant(too_long)), Some(error.clone()));
        let put = |size: usize| {
            Command::Put(PutRequest {
                key: "k".into(),
                value: vec![0; size].into(),
                ..Default::default()
            })
        };
        assert_eq!(refused(put(1)), Some(error));
        assert_eq!(refused(put(2 << 20)), Some(ApiError::RequestTooLarge));
    }
}

#[test]
fn a_physical_compaction_is_answered_once_it_is_done() {
    // A new member also converts its values in the background, so wait for that.
    let (mut cluster, id) = Cluster::idle_member(|_| {});
    let tokens: Vec<_> = (0..500).map(|n| cluster.put(id, ROOT, "k", &format!("{n}"))).collect();
    cluster.wait_all(&tokens);
    let command = Command::Compact(CompactRequest { revision: 400, physical: true });
    let token = cluster.propose(id, ROOT, command);
    let answer = cluster.wait(token);
    let Ok(Answer::Applied { response: Response { reply: Reply::Compact, .. }, .. }) = answer
    else {
        panic!("{answer:?}")
    };
    assert_eq!(cluster.applier(id).compacting().count(), 0);
}

#[test]
fn the_compaction_of_an_idle_member_stays_within_its_memory() {
    const CACHE_BYTES: usize = 64 << 10;
    let mut cluster = Cluster::new(1, 1, |config| config.store.cache_bytes = CACHE_BYTES);
    let id = cluster.ids()[0];
    let value = incompressible_text(500);
    // Overwrite every eighth key, so that the compaction removes a little from every leaf.
    let keys: Vec<String> = (0..8_000).map(|n| format!("k{n:04}")).collect();
    let writes: Vec<_> = keys.iter().chain(keys.iter().step_by(8)).collect();
    for batch in writes.chunks(20) {
        cluster.write_many(id, ROOT, batch.len(), |n| batch[n].clone(), &value);
    }
    let (mut most, before) = (0, cluster.applier(id).checkpoints());
    let command = Command::Compact(CompactRequest { revision: 9_000, physical: true });
    let token = cluster.propose(id, ROOT, command);
    // The compaction dirties the whole tree without any client writes. Track the peak of dirty
    // bytes while it runs.
    cluster.step_until("all is removed", |cluster| {
        most = most.max(cluster.applier(id).pressure().dirty_bytes);
        cluster.answers.contains_key(&token)
    });
    let checkpoints = cluster.applier(id).checkpoints() - before;
    assert!(checkpoints > 1, "{checkpoints} checkpoints for the whole tree");
    // There are two sets of dirty pages: those that a running checkpoint is writing, and those
    // changed since it began. Each set may exceed `CACHE_BYTES` by one compaction step, which
    // changes up to 100 leaves of about 5,000 bytes.
    let step = 100 * 5_000;
    assert!(most < 2 * (CACHE_BYTES as u64 + step), "{most} bytes of nodes that are not saved");
    assert_eq!(cluster.value(id, ROOT, "k0007").as_deref(), Some(value.as_bytes()));
}

#[test]
fn a_physical_compaction_is_answered_when_it_is_done_however_long_that_takes() {
    let (mut cluster, id) = Cluster::led(1, 1, |_| {});
    for _ in 0..8 {
        let puts = (0..500).map(|n| cluster.put(id, ROOT, "k", &n.to_string()));
        let puts: Vec<_> = puts.collect();
        cluster.wait_all(&puts);
    }
    cluster.member_mut(id).state.bounds.compact_entries = 1;
    cluster.plan().apply_us = 5_000;
    let command = Command::Compact(CompactRequest { revision: 4_000, physical: true });
    let asked = cluster.propose(id, ROOT, command);
    let patience_ms = cluster.member(id).core.config().request_ms();
    cluster.run(patience_ms + 500);
    assert!(!cluster.answers.contains_key(&asked), "it goes on");
    cluster.member_mut(id).state.bounds.compact_entries = 512;
    cluster.wait(asked).expect("it is done");
}

#[test]
fn a_lease_ends_in_its_time() {
    let mut cluster = Cluster::quiesced(12);
    let id = cluster.follower(GROUP);
    // Wait until the leader has evicted the group.
    cluster.run(3_000);
    let command = Command::LeaseGrant { id: LeaseId(5), ttl_seconds: 10 };
    cluster.execute(id, GROUP, command).unwrap();
    let leases = |cluster: &Cluster| cluster.view(id, GROUP).leases().unwrap().len();
    cluster.run(9_000);
    assert!(cluster.member(id).core.is_quiesced(GROUP) && leases(&cluster) == 1);
    cluster.run_until("its end", 2_000, |cluster| leases(cluster) == 0);
}

#[test]
fn a_dead_holders_lease_expires_although_the_preferred_leader_keeps_crashing() {
    for ttl_seconds in [15, 120] {
        let (mut cluster, flapping) = Cluster::led(3, 1, |_| {});
        let stable = cluster.others(flapping)[0];
        grant(&mut cluster, stable, ttl_seconds);
        let granted_ms = cluster.now_ms();
        let ttl_ms = 1_000 * ttl_seconds as u64;

        while !cluster.view(stable, ROOT).leases().unwrap().is_empty() {
            let age_ms = cluster.now_ms() - granted_ms;
            assert!(age_ms < ttl_ms + 45_000, "a lease of {ttl_seconds} s lives after {age_ms} ms");

            cluster.crash(flapping);
            cluster.run(2_000);
            cluster.start(flapping);
            cluster.tell(flapping, Action::SetLeaderPriority(90));
            cluster.run(12_000);
        }
        assert!(cluster.now_ms() - granted_ms >= ttl_ms);
    }
}
