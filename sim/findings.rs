//! The open findings, which findings.md describes. The default run expects each of them.

use quorate_dst::runner::Finding;

pub const OF_APPLICATIONS: &[Finding] = &[Finding {
    name: "stale-store-version",
    rules: &["storage-error", "boot", "stand-alone", "older-store"],
    phrase: "is opened as version 1",
    seed: "708071199/with.other-member-dir:1/with.mid-stream:1/with.one-side-closed:1/small:1",
}];
