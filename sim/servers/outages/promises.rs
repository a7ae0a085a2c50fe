//! What each client must get during an outage.
//!
//! Two standards apply. A server that merely waits serves whatever can wait until the cluster has recovered,
//! and no client may fare worse (`worse-than-waiting`). If a peer serves, the client must not even have
//! to wait for that (`fault-not-masked`).

use super::clients::Library;
use super::faults::{Kind, Outage};
use crate::checkers::invariants::control::control;
use crate::plan::SECOND;
use crate::servers::failure::is_lost;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::millis;
use std::fmt;
use tonic::Status;

/// The election timeouts from a fault's beginning until it must be masked.
const NOTICE_ELECTIONS: u64 = 3;
/// The election timeouts that an answer may then take. It can meet a transfer, or the end of an election.
pub const ANSWER_ELECTIONS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// A member cannot pass it on once it is proposed.
    Write,
    /// A read, or the delivery of an event.
    Read,
    /// A read or a wait that Go's client never takes to another endpoint. Its login is a write.
    Unrepeated { logs_in: bool },
    /// The keeping of a lease, from its grant to its loss.
    Lease,
}

/// Something that a client has waited for.
pub struct Observation {
    pub what: String,
    pub library: Library,
    pub service: Service,
    /// For how long it could wait for a server that merely waits too.
    pub patience_us: u64,
    pub began_us: u64,
    pub ended_us: u64,
    pub outcome: Result<(), Status>,
}

impl fmt::Display for Observation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Observation { what, library, .. } = self;
        let (began, ended) = (millis(self.began_us), millis(self.ended_us));
        let outcome = self.outcome.as_ref().map_err(Status::message);
        write!(
            f,
            "the client {library:?} waited for {what} from {began} to {ended}, and got {outcome:?}"
        )
    }
}

#[derive(Clone, Copy)]
pub struct Timeline {
    pub election_us: u64,
    /// When the outage began.
    pub from_us: u64,
    /// When a peer of the faulty member crashed.
    pub crash_us: Option<u64>,
    /// When each member had served a write after the outage.
    pub recovered_us: u64,
}

impl Timeline {
    pub fn check(&self, observed: &Observation, outage: &Outage) -> Checked {
        // Only a crash of the client's own member ends a connection.
        if observed.outcome.as_ref().is_err_and(is_lost) {
            return Ok(());
        }

        let (from, recovered) = (millis(self.from_us), millis(self.recovered_us));
        let crash = self.crash_us.map(millis);
        let report = || {
            format!(
                "{observed}; the outage is {outage}; it began at {from}, the crash of a peer was at \
                 {crash:?}, and the cluster had recovered at {recovered}"
            )
        };

        let meets = |due_us: Option<u64>| {
            due_us.is_none_or(|due_us| observed.outcome.is_ok() && observed.ended_us <= due_us)
        };
        ensure!(meets(self.due_by_waiting(observed)), "worse-than-waiting", "{}", report());
        ensure!(
            meets(self.due_by_masking(observed, outage.kind)),
            "fault-not-masked",
            "{}",
            report()
        );
        Ok(())
    }

    /// Returns when a server that merely waits would have served the client, if it surely would have.
    fn due_by_waiting(&self, observed: &Observation) -> Option<u64> {
        let waits_from_us = match observed.service {
            Service::Lease => self.from_us,
            _ => observed.began_us,
        };

        // The members' retries and the clients' pauses take less than an election timeout.
        let can_wait = self.recovered_us + self.election_us <= waits_from_us + observed.patience_us;
        let is_outside = observed.ended_us < self.from_us;

        let due_us = observed.began_us.max(self.recovered_us) + ANSWER_ELECTIONS * self.election_us;
        (can_wait || is_outside).then_some(due_us)
    }

    /// Returns when the client must have been served by way of another member, if it must.
    fn due_by_masking(&self, observed: &Observation, kind: Kind) -> Option<u64> {
        let faults_us = [Some(self.from_us), self.crash_us].into_iter().flatten();
        let latest_us = faults_us.filter(|at_us| *at_us <= observed.ended_us).max()?;
        let masked_us = latest_us + NOTICE_ELECTIONS * self.election_us;
        let began_masked = observed.began_us >= masked_us;

        let is_promised = match observed.service {
            Service::Write | Service::Unrepeated { logs_in: true } if kind.is_masked() => {
                began_masked
            }
            _ if kind.is_masked() => true,

            // An isolated member can only send its clients away.
            _ if kind != Kind::Isolated || observed.library != Library::GoWithAllEndpoints => false,
            Service::Write | Service::Read => began_masked,
            Service::Unrepeated { .. } => false,
            Service::Lease => true,
        };

        let due_us = observed.began_us.max(masked_us) + ANSWER_ELECTIONS * self.election_us;
        is_promised.then_some(due_us)
    }
}

pub fn self_check() {
    let timeline =
        Timeline { election_us: SECOND, from_us: 0, crash_us: None, recovered_us: 20 * SECOND };
    let check_failed_put = |kind, began_seconds: u64| {
        let outage = Outage { kind, home: 0, peers: vec![1, 2], leader: 1, for_us: 19 * SECOND };
        let put = Observation {
            what: "a put".to_owned(),
            library: Library::Pinned,
            service: Service::Write,
            patience_us: 7 * SECOND,
            began_us: began_seconds * SECOND,
            ended_us: (began_seconds + 1) * SECOND,
            outcome: Err(Status::unavailable("no leader")),
        };
        timeline.check(&put, &outage)
    };

    control("worse-than-waiting", |corrupt| {
        check_failed_put(Kind::AllLinksCut, if corrupt { 14 } else { 13 })
    });
    control("fault-not-masked", |corrupt| {
        check_failed_put(Kind::HungWal, if corrupt { 3 } else { 2 })
    });
}
