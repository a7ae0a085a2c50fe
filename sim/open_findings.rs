//! The product's bugs that are not fixed yet. `findings.md` describes them.
//!
//! Only timed runs meet these. Such a run goes on to its end, so that a finding hides no other violation.

use quorate_dst::runner::Finding;

const HELD_REQUESTS: Finding = Finding {
    name: "held-requests",
    rules: &["request-hangs"],
    phrase: "but the member waits for its disk",
    seed: None,
};

const HUNG_STORE: Finding = Finding {
    name: "hung-store-stops-writes",
    rules: &["unmasked-fault"],
    phrase: "but the leader's store is hung",
    seed: None,
};

const LOST_LEASE: Finding = Finding {
    name: "lease-expires-during-sync",
    rules: &["renewal-ignored"],
    phrase: "was waiting for the leader's disk",
    seed: None,
};

const SLOW_MEMBER: Finding = Finding {
    name: "slow-member",
    rules: &["unmasked-fault", "too-many-elections", "slow-failover"],
    phrase: "a slow member",
    seed: None,
};

const WRONGLY_READY: Finding = Finding {
    name: "wrongly-ready",
    rules: &["readyz-wrong"],
    phrase: "while a disk was stalled",
    seed: None,
};

const UNDIAGNOSED: Finding = Finding {
    name: "undiagnosed-fault",
    rules: &["diagnosis-missing"],
    phrase: "for which it has no check",
    seed: None,
};

pub const OF_MEMBERS: &[Finding] = &[HELD_REQUESTS, HUNG_STORE, LOST_LEASE, SLOW_MEMBER];

pub const OF_SERVERS: &[Finding] =
    &[HELD_REQUESTS, HUNG_STORE, LOST_LEASE, SLOW_MEMBER, WRONGLY_READY, UNDIAGNOSED];
