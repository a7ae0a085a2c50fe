//! The explored scenarios and their bounds.
//!
//! All scenarios turn check-quorum off, because the search covers both of its effects anyway. It
//! makes a leader step down, which a restart also does. And it makes a follower ignore vote
//! requests, which is the same as losing them.

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// The bounds for `cargo test`.
    Small,
    Large,
}

pub struct Scenario {
    pub name: &'static str,
    /// The script that prepares the cluster. Messages that it leaves in flight may still arrive.
    pub setup: &'static str,
    /// The commands that may run only a limited number of times, as (commands, limit for
    /// `Size::Small`, limit for `Size::Large`). `*` stands for any node and `#` for a new number.
    /// `;` joins commands into one step, and `|` separates commands that share a limit.
    pub limited: &'static [(&'static str, u8, u8)],
    /// Commands that may run any number of times.
    pub unlimited: &'static [&'static str],
    /// Names of `Note`s that the exploration must reach, so that a bound is never too small to test
    /// what the scenario is for.
    pub reaches: &'static [&'static str],
}

const CRASH: &str = "crash *; restart *";

pub const ALL: &[Scenario] = &[
    Scenario {
        name: "pre-vote",
        setup: "> new 3 quorum=off",
        limited: &[("campaign *", 2, 2), (CRASH, 0, 1)],
        unlimited: &[],
        reaches: &["Elected", "CampaignLost"],
    },
    Scenario {
        name: "unsynced-vote",
        setup: "
            > new 3 prevote=off quorum=off
            > campaign 1
            > campaign 2
            > disk 3 hold",
        limited: &[("crash 3; restart 3", 1, 2), ("campaign 1", 0, 1)],
        unlimited: &["persist 3 1"],
        reaches: &["Elected", "CampaignLost"],
    },
    Scenario {
        name: "unsynced-entry",
        setup: "
            > new 3 prevote=off quorum=off
            > campaign 1
            > deliver
            > disk 1 hold
            > propose 1 a",
        limited: &[("crash 1; restart 1", 1, 1), ("campaign 1", 1, 1), ("campaign 2", 0, 1)],
        unlimited: &["persist 1 1"],
        reaches: &["Elected", "Truncated"],
    },
    Scenario {
        name: "divergent-logs",
        setup: "
            # Nodes 1 and 3 have uncommitted entries of different terms, as in the paper's figure 8.
            > new 3 prevote=off quorum=off append=1
            > boot 1 term=3 log=2,2
            > boot 2 term=3
            > boot 3 term=3 log=3",
        limited: &[("campaign 1", 1, 1), ("campaign 3", 1, 1), ("crash 2; restart 2", 0, 1)],
        unlimited: &[],
        reaches: &["Elected", "Truncated", "AppendRefused"],
    },
    Scenario {
        name: "longer-older-log",
        setup: "
            # Node 1 has the longest log, but its entries are older than one that is committed.
            > new 3 quorum=off
            > boot 1 term=2 log=2,2
            > boot 2 term=2
            > boot 3 term=2
            > isolate 1
            > campaign 3
            > deliver",
        limited: &[("campaign 1", 2, 2), ("campaign 2", 1, 1)],
        unlimited: &[],
        reaches: &["Elected", "VoteRefused", "Truncated"],
    },
    Scenario {
        name: "stale-suffix",
        setup: "
            # Node 3 has one entry that the leader has, and a second that the leader lacks.
            > new 3 prevote=off quorum=off append=1
            > boot 1 term=3 log=2,3
            > boot 2 term=3 log=2,3
            > boot 3 term=3 log=2,2
            > campaign 1
            > deliver 1>2
            > deliver 1 2>1",
        limited: &[("wake 1", 1, 2), ("unreachable 1 3", 1, 1), ("propose 1 v#", 0, 1)],
        unlimited: &[],
        reaches: &["Truncated", "AppendRefused"],
    },
    Scenario {
        name: "read-index",
        setup: "
            > new 3 prevote=off quorum=off
            > campaign 1
            > deliver
            > propose 1 a",
        limited: &[("campaign 2", 1, 1), ("read * #", 1, 3)],
        unlimited: &[],
        reaches: &["Elected", "NewerTerm"],
    },
    Scenario {
        name: "read-rounds",
        setup: "
            > new 3 quorum=off
            > campaign 1
            > deliver",
        limited: &[("propose * v#", 1, 1), ("read * #", 2, 3)],
        unlimited: &[],
        reaches: &[],
    },
    Scenario {
        name: "transfer",
        setup: "
            > new 3 quorum=off
            > campaign 1
            > deliver",
        limited: &[("transfer 1 2 | transfer 2 3", 2, 2), ("propose 1 v#", 1, 1), (CRASH, 0, 1)],
        unlimited: &[],
        reaches: &["ToldToLead", "Elected"],
    },
    Scenario {
        name: "stamped-proposal",
        setup: "
            # The proposal may reach node 1 as the leader, as a follower, and as the leader again.
            > new 3 quorum=off
            > campaign 1
            > deliver",
        limited: &[("stamp 3 v#", 1, 1), ("lost 2 | crash 1; restart 1; campaign 1", 1, 2)],
        unlimited: &[],
        reaches: &["Elected", "Unserved", "Truncated"],
    },
    Scenario {
        name: "snapshot",
        setup: "
            # Node 3 lacks an entry that only the leader has trimmed.
            > new 3 prevote=off quorum=off
            > campaign 1
            > deliver
            > isolate 3
            > propose 1 a
            > deliver
            > checkpoint 1
            > trim 1 3
            > heal
            > snapshots hold
            > wake 1
            > deliver
            > pin 1",
        limited: &[
            ("campaign 2", 1, 1),
            ("install 3 fail | crash 3; restart 3", 1, 1),
            ("propose 1 v#", 1, 1),
        ],
        unlimited: &["pin *", "install *"],
        reaches: &["SnapshotInstalled", "SnapshotIgnored", "Elected"],
    },
    Scenario {
        name: "newcomer",
        setup: "
            # Node 4 starts empty, and replaces node 3 through a joint configuration.
            > new 3 quorum=off
            > add 4
            > campaign 1
            > deliver
            > snapshots hold
            > change 1 +4 -3 auto",
        limited: &[("campaign 3", 0, 1)],
        unlimited: &["pin *", "install *"],
        reaches: &["AutoLeave", "SnapshotInstalled"],
    },
    Scenario {
        name: "joint",
        setup: "
            # The voters change from 1, 2 and 3 to 1 and 4, and both majorities are now needed.
            > new 4 learners=4 prevote=off quorum=off
            > campaign 1
            > deliver
            > change 1 +4 -2 -3 joint
            > deliver",
        limited: &[("change 1", 1, 1), ("campaign 2", 1, 1), ("campaign 4", 0, 1)],
        unlimited: &[],
        reaches: &["Campaign"],
    },
];
