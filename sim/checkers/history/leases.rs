//! Checks leases against true time. True time is the simulator's own clock, which members cannot
//! see.
//!
//! A successful grant or keepalive *renews* a lease, counting from the time at which the call
//! began. The leader may expire the lease only when a full TTL has passed since that time, less an
//! allowance for clock drift. The remaining TTL that a member reports must also agree with these
//! renewals.
//!
//! `World::check_lease_expiry` verifies that leases do expire eventually.

use super::LeaseRules;
use crate::checkers::invariants::control::control;
use crate::checkers::model::Model;
use quorate::kv::types::command::LeaseLeader;
use quorate::kv::types::{Command, Entry, GroupId, LeaseId, LogIndex};
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const SECOND_US: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
struct Life {
    granted: LogIndex,
    revoked: Option<LogIndex>,
    ttl_seconds: i64,
    /// When the leader expired the lease. `None` if the lease is still alive or a client revoked
    /// it.
    expired_us: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    pub rules: LeaseRules,
    /// The latest lifetime (from grant to revoke) of each lease ID.
    lives: BTreeMap<LeaseId, Life>,
    /// The earlier lifetimes (from grant to revoke) of lease IDs that have since been granted
    /// again. That happens when a client retries a grant after the lease has ended.
    past: Vec<(LeaseId, Life)>,
    /// The start time in microseconds, and the TTL in seconds, of each lease's latest renewal.
    latest_renewal: BTreeMap<LeaseId, (u64, i64)>,
    /// Each lease's recent renewals, oldest first. A renewal is a pair of times in microseconds:
    /// when its response arrived, and until when the lease is guaranteed to live.
    renewals: BTreeMap<LeaseId, VecDeque<(u64, u64)>>,
    /// The time of the latest commit, and the first command that was committed then.
    last_commit: (u64, LogIndex),
}

/// Maximum number of renewals (grants and keepalives) remembered per lease. The renewals that
/// precede a TTL query give a lower bound for the TTL that the query may return. If all of them
/// have been forgotten, no lower bound is checked.
const RENEWALS_MAX: usize = 16;

impl Leases {
    /// Returns the shortest true time in which a member's clock, at the maximum drift, can count
    /// off `ttl_seconds`.
    fn shortest_us(&self, ttl_seconds: i64) -> u64 {
        let ttl_us = u64::try_from(ttl_seconds).unwrap_or(0).saturating_mul(SECOND_US);
        let fastest = 1_000_000 + u128::from(self.rules.drift_ppm);
        (u128::from(ttl_us) * 1_000_000 / fastest) as u64
    }

    /// Returns the time until which a client may rely on the lease, or `None` if it has no renewal.
    pub fn trusted_until(&self, id: LeaseId) -> Option<u64> {
        self.latest_renewal.get(&id).map(|(since, ttl)| since + self.shortest_us(*ttl))
    }

    /// Records that a grant or keepalive, whose call began at `began_us`, succeeded. Its response
    /// promises that the lease lives for `ttl_seconds` from then. Checks that the leader has not
    /// already expired the lease in breach of that promise. This catches a leader that renews a
    /// lease after it has proposed the lease's expiry.
    pub fn record_renewal(
        &mut self,
        now_us: u64,
        id: LeaseId,
        began_us: u64,
        ttl_seconds: i64,
    ) -> Checked {
        let until = began_us + self.shortest_us(ttl_seconds);
        let expired = self.lives.get(&id).and_then(|life| life.expired_us);
        ensure!(
            expired.is_none_or(|at| at >= until),
            "lease-early",
            "lease {id} was promised a TTL of {ttl_seconds} s from {began_us} us, but the leader \
             expired it at {expired:?} us"
        );
        let newer = self.latest_renewal.get(&id).is_none_or(|(since, _)| *since < began_us);
        // The response may arrive after the lease has ended.
        let lives = self.lives.get(&id).is_some_and(|life| life.revoked.is_none());
        if newer && lives {
            self.latest_renewal.insert(id, (began_us, ttl_seconds));
            let renewals = self.renewals.entry(id).or_default();
            renewals.push_back((now_us, until));
            if renewals.len() > RENEWALS_MAX {
                renewals.pop_front();
            }
        }
        Ok(())
    }

    /// Checks that an expiry names an applied index that was committed before the expiry itself. Otherwise
    /// it would also end a lease with the same ID, whose grant the leader has not seen.
    pub fn check_applied(&mut self, now_us: u64, index: LogIndex, command: &Command) -> Checked {
        if self.last_commit.0 != now_us {
            self.last_commit = (now_us, index);
        }
        let Command::LeaseRevoke { leader: Some(leader), .. } = command else { return Ok(()) };
        ensure!(
            leader.applied < self.last_commit.1,
            "lease-early",
            "index {index}: the expiry claims {leader:?}, but that entry was committed together with it"
        );
        Ok(())
    }

    /// Checks, before an expiry is applied, that each lease's TTL has passed since its latest
    /// renewal.
    pub fn check_expiry(
        &self,
        now_us: u64,
        group: GroupId,
        entry: &Entry,
        command: &Command,
        model: &Model,
    ) -> Checked {
        let Command::LeaseRevoke { ids, leader: Some(leader) } = command else {
            return Ok(());
        };
        for id in ids.iter().filter(|_| leader.term == entry.term) {
            let is_targeted = model.is_targeted(*id, Some(*leader));
            if let (Some(until), true) = (self.trusted_until(*id), is_targeted) {
                ensure!(
                    now_us >= until,
                    "lease-early",
                    "group {group} index {}: lease {id} expired at {now_us} us, before the TTL \
                     promised to a client ran out; latest renewal (time, TTL): {:?}",
                    entry.index,
                    self.latest_renewal.get(id)
                );
            }
        }
        Ok(())
    }

    /// Records the leases that the entry at `index` granted or revoked. It finds them by comparing
    /// the sorted leases from `before` the entry with those now in `model`. If the leader proposed
    /// the entry to revoke expired leases, `expired_us` is the time of that expiry.
    pub fn changed(
        &mut self,
        expired_us: Option<u64>,
        index: LogIndex,
        before: &[LeaseId],
        model: &Model,
    ) {
        for (id, ttl_seconds) in model.lease_ttls() {
            if before.binary_search(&id).is_err() {
                let life = Life { granted: index, revoked: None, ttl_seconds, expired_us: None };
                let past = self.lives.insert(id, life);
                self.past.extend(past.map(|life| (id, life)));
            }
        }
        for id in before.iter().filter(|id| !model.has_lease(**id)) {
            if let Some(life) = self.lives.get_mut(id) {
                life.revoked = Some(index);
                life.expired_us = expired_us;
            }
            self.latest_renewal.remove(id);
            self.renewals.remove(id);
        }
    }

    /// Checks a response which says that the lease is alive. `floor` is the highest log index
    /// acknowledged before the call began.
    pub fn check_alive(&self, group: GroupId, id: LeaseId, floor: LogIndex) -> Checked {
        let life = self.lives.get(&id);
        ensure!(
            life.is_some_and(|l| l.revoked.is_none_or(|revoked| revoked > floor)),
            "lease-undead",
            "group {group}: lease {id} was reported as alive, but its lifetime is {life:?}, and \
             {floor} was acknowledged before the call began"
        );
        Ok(())
    }

    /// Checks a response which says that the lease is gone. The leader may already have expired the
    /// lease while the revoke is still uncommitted.
    pub fn check_gone(&self, now_us: u64, group: GroupId, id: LeaseId, floor: LogIndex) -> Checked {
        let life = self.lives.get(&id);
        let alive = life.is_some_and(|l| l.granted <= floor && l.revoked.is_none());
        let due = self.trusted_until(id).is_none_or(|until| until <= now_us);
        ensure!(
            !alive || due,
            "lease-lost",
            "group {group}: lease {id} was reported as not found, but its lifetime is {life:?}"
        );
        Ok(())
    }

    /// Checks the TTLs reported to a call that began at `began_us`. Keepalives acknowledged after
    /// that time are ignored, because they may have been processed after the query.
    pub fn check_time_left(
        &self,
        now_us: u64,
        began_us: u64,
        group: GroupId,
        id: LeaseId,
        granted_seconds: i64,
        remaining_seconds: i64,
    ) -> Checked {
        let ttl = self.lives.get(&id).map(|life| life.ttl_seconds);
        ensure!(
            ttl == Some(granted_seconds),
            "lease-time",
            "group {group}: lease {id} was reported with a granted TTL of {granted_seconds} s, \
             expected {ttl:?}"
        );
        let renewals = self.renewals.get(&id).into_iter().flatten();
        let known = renewals.filter(|(acked_us, _)| *acked_us <= began_us).map(|(_, until)| *until);
        let left = known.max().map_or(0, |until| until.saturating_sub(now_us));
        let least = i64::try_from(left / SECOND_US).unwrap_or(i64::MAX);
        let most = granted_seconds + (self.rules.grace_us.div_ceil(SECOND_US)) as i64 + 1;
        ensure!(
            (least - 1..=most).contains(&remaining_seconds),
            "lease-time",
            "group {group}: lease {id} with a TTL of {granted_seconds} s was reported to have \
             {remaining_seconds} s left, expected {least} to {most} s"
        );
        Ok(())
    }

    /// Checks that `ids` are exactly the leases that existed at log index `applied`.
    pub fn check_list(&self, group: GroupId, ids: &[LeaseId], applied: LogIndex) -> Checked {
        let lived = |life: &Life| {
            life.granted <= applied && life.revoked.is_none_or(|revoked| revoked > applied)
        };
        let past = self.past.iter().map(|(id, life)| (id, life));
        let lives = self.lives.iter().chain(past).filter(|(_, life)| lived(life));
        let expected: BTreeSet<LeaseId> = lives.map(|(id, _)| *id).collect();
        ensure!(
            ids.iter().eq(&expected),
            "lease-list",
            "group {group}: the leases at index {applied} were listed wrongly{}",
            contrast(("listed", &ids), ("expected", &expected))
        );
        Ok(())
    }
}

/// Checker self-tests for the lease invariants.
pub(super) fn self_check() {
    use super::self_test::{at as index, log};
    use quorate::kv::types::Term;

    let (g, id) = (GroupId(1), LeaseId(5));
    let mut model = Model::default();
    let rules = LeaseRules { drift_ppm: 10_000, grace_us: SECOND_US };
    let mut leases = Leases { rules, ..Leases::default() };
    model.apply(&Command::LeaseGrant { id, ttl_seconds: 10 }, Term(1)).reply.expect("granted");
    leases.changed(None, index(1), &[], &model);
    leases.record_renewal(5 * SECOND_US + 1, id, 5 * SECOND_US, 10).expect("the lease is alive");
    let leader = Some(LeaseLeader { term: Term(1), applied: index(1) });
    let end = Command::LeaseRevoke { ids: vec![id], leader };
    let at = |seconds: f64| (seconds * SECOND_US as f64) as u64;
    // The lease was renewed at 5 s with a TTL of 10 s. On a clock that runs 1 % fast, it may expire
    // at about 14.90 s.
    control("lease-early", |corrupt| {
        let seconds = if corrupt { 14.89 } else { 14.91 };
        leases.check_expiry(at(seconds), g, &log(2), &end, &model)
    });
    control("lease-early", |corrupt| {
        let mut leases = Leases::default();
        leases.check_applied(1, index(1), &Command::LeaseGrant { id, ttl_seconds: 10 })?;
        leases.check_applied(if corrupt { 1 } else { 2 }, index(2), &end)
    });
    let left = |seconds, granted, left| {
        leases.check_time_left(at(seconds), 5 * SECOND_US + 1, g, id, granted, left)
    };
    // The lease was renewed at 5 s with a TTL of 10 s, so 9 s remain at 6 s. A member may report 8
    // s because of clock drift and rounding, or more than 9 s because a new leader adds a grace
    // period.
    control("lease-time", |corrupt| left(6.0, 10, if corrupt { 6 } else { 8 }));
    control("lease-time", |corrupt| left(6.0, 10, if corrupt { 13 } else { 12 }));
    control("lease-time", |corrupt| left(6.0, if corrupt { 11 } else { 10 }, 8));
    let asked_before = leases.check_time_left(at(6.0), 5 * SECOND_US, g, id, 10, 6);
    asked_before.expect("the query began before the renewal was acknowledged");
    control("lease-list", |corrupt| {
        leases.check_list(g, if corrupt { &[] } else { std::slice::from_ref(&id) }, index(1))
    });
    control("lease-lost", |corrupt| {
        leases.check_gone(at(if corrupt { 14.0 } else { 15.0 }), g, id, index(1))
    });
    let before = [id];
    leases.changed(Some(at(20.0)), index(3), &before, &Model::default());
    let leases = RefCell::new(leases);
    // The lease, whose TTL is 10 s, expired at 20 s. A renewal that began at 9 s allows that. One
    // that began at 11 s promised the lease until 21 s.
    control("lease-early", |corrupt| {
        let began_us = at(if corrupt { 11.0 } else { 9.0 });
        leases.borrow_mut().record_renewal(at(21.0), id, began_us, 10)
    });
    let leases = leases.into_inner();
    let behind = |corrupt| index(if corrupt { 3 } else { 2 });
    control("lease-undead", |corrupt| leases.check_alive(g, id, behind(corrupt)));
    control("lease-list", |corrupt| leases.check_list(g, &[id], behind(corrupt)));
    // Grant the revoked lease ID again at index 4. A list of leases that was read at an earlier
    // index must not be checked against this new lease.
    let mut leases = leases;
    leases.changed(None, index(4), &[], &model);
    control("lease-list", |corrupt| leases.check_list(g, &[id], behind(corrupt)));
}
