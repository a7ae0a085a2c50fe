//! The product's bugs that are not fixed yet. `findings.md` describes them.
//!
//! Only timed runs meet these. Such a run goes on to its end, so that a finding hides no other violation.

use quorate_dst::runner::Finding;

const HELD_REQUESTS: Finding = Finding {
    name: "held-requests",
    rules: &["request-hangs"],
    phrase: "but the member waits for its disk",
    seed: Some("88718390/brief:1/timed:1"),
};

const HUNG_STORE: Finding = Finding {
    name: "hung-store-stops-writes",
    rules: &["unmasked-fault"],
    phrase: "but the leader's store is hung",
    seed: Some("2/brief:1/timed:1/with.hung-store:1"),
};

const LOST_LEASE: Finding = Finding {
    name: "lease-expires-during-sync",
    rules: &["renewal-ignored"],
    phrase: "was waiting for the leader's disk",
    seed: Some("233724838/brief:1/timed:1"),
};

const SLOW_MEMBER: Finding = Finding {
    name: "slow-member",
    rules: &["unmasked-fault", "too-many-elections", "slow-failover"],
    phrase: "a slow member",
    seed: Some("134194311/brief:1/timed:1"),
};

const WRONGLY_READY: Finding = Finding {
    name: "wrongly-ready",
    rules: &["readyz-wrong"],
    phrase: "while a disk was stalled",
    seed: Some("447398883/brief:1/timed:1"),
};

const UNDIAGNOSED: Finding = Finding {
    name: "undiagnosed-fault",
    rules: &["diagnosis-missing"],
    phrase: "for which it has no check",
    seed: Some("635034214/brief:1/timed:1"),
};

/// A finding's seed belongs to only one of the tiers that can meet it.
const fn without_seed(finding: Finding) -> Finding {
    Finding { seed: None, ..finding }
}

pub const OF_MEMBERS: &[Finding] =
    &[HELD_REQUESTS, HUNG_STORE, SLOW_MEMBER, without_seed(LOST_LEASE)];

pub const OF_SERVERS: &[Finding] = &[
    LOST_LEASE,
    WRONGLY_READY,
    UNDIAGNOSED,
    without_seed(HELD_REQUESTS),
    without_seed(HUNG_STORE),
    without_seed(SLOW_MEMBER),
];
