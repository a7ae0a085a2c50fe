//! The open findings, which findings.md describes. The default run expects each of them.

use quorate_dst::runner::Finding;

pub const OF_SERVERS: &[Finding] = &[
    Finding {
        name: "two-standbys",
        rule: "two-primaries",
        phrase: "have both taken over",
        seed: "60914441/brief:1/only:4/with.other-cluster-dir:1/with.move-group:1/small:2/with.held-worker:1",
    },
    Finding {
        name: "diverged-in-a-switch",
        rule: "fence-abandoned",
        phrase: "Diverged { is_fenced: true",
        seed: "269842072/brief:1/only:4/with.auth:1/with.other-cluster-dir:1/with.no-space:1",
    },
];

pub const OF_APPLICATIONS: &[Finding] = &[Finding {
    name: "stale-store-version",
    rule: "storage-error",
    phrase: "is opened as version 1",
    seed: "708071199/with.other-member-dir:1/with.mid-stream:1/with.one-side-closed:1/small:1",
}];
