//! The list of the engine's invariants, and the support for their self-tests.
//!
//! `cargo test --features sim --test sim -- tables` prints it. `ensure!` and `broken!` compile only with an
//! ID that the calling crate's `checkers::invariants::is_listed` knows.
//!
//! Every invariant needs a self-test that violates it, or the self-tests fail. A self-test
//! (`control::control`) runs a checker three times. The checker must report a corrupted
//! observation, accept the correct one, and report nothing while the invariant is disabled.
//!
//! Some invariants can be violated only by a whole run. Each of those names a *canary*, which is a
//! run that is broken on purpose.

pub use crate::kit::invariants::{control, is_rule_disabled, report, with_rule_disabled};
use std::cell::Cell;
use std::fmt::Debug;

/// How an invariant's checker is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// A self-test feeds the checker a deliberately wrong observation, which the checker must
    /// report.
    Fed,
    /// The checker must detect a whole run that is broken on purpose. The string is that run's name
    /// in `CANARIES` in sim/self_tests.rs.
    Canary(&'static str),
}

#[derive(Debug)]
pub struct Rule {
    pub id: &'static str,
    pub meaning: &'static str,
    pub control: Control,
}

#[doc(hidden)]
#[macro_export]
macro_rules! rules {
    ($($id:literal $(by $canary:literal)? : $meaning:literal,)*) => {
        pub const ALL: &[$crate::checkers::invariants::Rule] = &[$($crate::checkers::invariants::Rule {
            id: $id,
            meaning: $meaning,
            control: $crate::rules!(@control $($canary)?),
        },)*];
    };
    (@control $canary:literal) => { $crate::checkers::invariants::Control::Canary($canary) };
    (@control) => { $crate::checkers::invariants::Control::Fed };
}

rules! {
    // Raft, as seen from outside.
    "election-safety": "a group has at most one leader in each term",
    "election-quorum": "a leader was elected by durable votes from a quorum of its configuration",
    "leader-completeness": "a new leader's log contains every committed entry",
    "vote-for-an-older-log": "no member votes for a candidate whose log is less up to date than its own",
    "log-matching": "entries with the same index and term are identical",
    "committed-immutable": "no member appends a different entry at a committed index, unless that entry came from a leader older than the one that committed the index",
    "committed-by-quorum": "an entry that a leader commits by counting acknowledgements is durable on a quorum",
    "committed-is-durable": "an entry is durable on a quorum before any member applies it",
    "applied-is-durable-here": "a member whose application has a store of its own applies only entries that are durable on its own disk",
    "checkpoint-ahead-of-wal": "a checkpoint becomes durable only after the member's WAL has synced the entries that it covers",
    "state-machine-safety": "all members apply the same entry at each index",
    "commit-diverged": "all commit indexes cover the same entries, whether or not any member has applied them",
    "match-unacknowledged": "a leader's match index for a follower is at most what that follower has acknowledged in the leader's term",
    "read-index-behind": "a read index is at least the highest commit index that any member had when the read was requested",
    "local-read-behind": "a member that serves linearizable reads without a read index has applied every entry that another member knows to be committed",
    "read-unconfirmed": "a leader grants a read index only if a quorum has confirmed its term since the read was requested",
    "commit-gap": "entries are applied in order, without gaps",
    "monotone-term": "a member's term never decreases while its process runs",
    "vote-forgotten": "a running replica keeps its synced vote until its term changes, even if it is evicted and loaded",
    "monotone-commit": "a member's commit index and applied index never decrease while its process runs",
    "configuration": "a member uses the configuration that results from the committed configuration changes",
    "conf-verdict": "all members agree on whether a committed configuration change is accepted or rejected",
    "one-pending-change": "a leader proposes a configuration change only after it has applied the previous one",
    "stale-membership": "a leader makes its group follow the membership only after it has applied all that the root group committed before its election",
    "state-equality": "replicas with the same applied index have the same state",
    // The disk.
    "message-after-durable": "a vote or an acknowledgement is sent only after the state behind it is synced",
    "damaged-acknowledged": "a follower never acknowledges an entry beyond its commit index that has been torn or damaged since it started",
    "durable-after-restart": "a group whose Raft log was synced still exists after a restart",
    "durable-hard-state": "a synced term and vote survive a restart",
    "durable-log": "a synced entry survives a restart",
    "rename-not-durable": "the WAL and the store sync the rename of a file before they rely on it, so that no data can appear under an old name",
    "not-durable": "what a member reports as synced or checkpointed, or relies on as such, would survive a power failure at that moment",
    "recovered-not-durable": "the state that a member recovers at startup would survive a power failure",
    "boot": "a member starts successfully on its own undamaged data directory",
    "older-checkpoint": "the second-newest checkpoint is intact, and the WAL continues from it without a gap",
    "log-before-store": "the WAL discards only entries that are durable in the store",
    "store-structure": "the store's B-trees pass verification",
    "storage-error": "a storage operation fails only because of an injected fault",
    "damage-unrepaired": "a running member never stops because of damage, and repairs all of it while a good copy exists",
    "discard-unconfirmed": "a member discards a damaged entry only after every other voter has twice answered that it has no good copy",
    "repair-reply": "a member that is asked for a log entry says truthfully what it has",
    "scrub-schedule": "a scrub begins when it is due or requested, keeps to its rate, and is reported only once it has read the store and the WAL",
    "state-dropped": "a member keeps or refuses a tree that its state machine does not know, and never drops it",
    "false-damage": "a member reports no damage on an undamaged disk; in particular, it never takes a torn write for damage",
    "loss-unnoticed": "a member whose files have lost a vote, an entry or its state refuses to start",
    "damage-unnamed": "a member that stops because of corruption names one of its own files in the error",
    "unbounded": "memory, queues, open files and the WAL stay within their limits",
    // Responses, checked against the committed log.
    "defragments-twice": "a member begins a defragmentation only after the previous one has finished",
    "publication-order": "a group's batch is published, with its view first, before the group is lent or published again",
    "told-too-early": "a response is sent only after its events were published to watchers and the core has acted on the change",
    "restless": "an idle member checkpoints its applied state and removes compacted versions, and any member shrinks an oversized store file",
    "work-starved": "a defragmentation gets its steps, however closely the checkpoints follow each other",
    "size-forgotten": "the core learns how much space a compaction or a checkpoint has left a group using, although no entry follows",
    "sleepless": "an idle non-root group quiesces on all of its members",
    "overslept": "a quiesced group elects a new leader when its leader is lost, even if it receives no requests",
    "copy-dropped": "a replica is never deleted while its member is in the group's configuration",
    "copy-not-replaced": "a drained or lost member keeps its replica until another member takes it",
    "drained-chosen": "no replica moves to a drained member, except a keyspace's only replica from a member that is being removed",
    "destroyed-early": "a deleted keyspace is destroyed only after its grace period, even if the leader changes",
    "misplaced": "in a fault-free phase, each keyspace ends up with replicas on exactly the members that placement requires",
    "calm-election": "no member starts an election while the cluster is healthy, even if its connections are reset again and again",
    "leader-outranked": "in a fault-free phase, leadership moves to a voter with the highest priority",
    "transfer-too-early": "a leader keeps the group while an operator's choice of it holds, and waits twice as long each time before it hands back to a member that keeps losing the leadership",
    "transfer-too-late": "a leader puts off a transfer only for a reason that has occurred, and for no longer than that reason allows",
    "resent-too-early": "a command enters a log only in the term of its stamp, and gets a new stamp only once its proposer has applied a later term and seen every entry before",
    "lost-not-resent": "a follower that knows a command to be lost resends it at once, unless it lacks a leader or must hold writes back; after a reconnection it repeats every open attempt",
    "forwarded-in-vain": "a follower keeps a command while it knows that its connection to the leader is broken",
    "stop-drops-request": "a member that is asked to stop first waits for its proposals, if it reaches its peers",
    "answer-without-quorum": "a call that needs a quorum and begins after the quorum was lost is not answered until the quorum is back",
    // Comparisons between replicas.
    "membership-backwards": "a keyspace never removes a member whose removal was not requested, and never adds back a removed member",
    "membership-equality": "members with the same applied index in the root group have the same membership",
    // Identity.
    "wiped-accepted": "no member completes a handshake with a member whose disk was wiped",
    "wiped-heard": "no member accepts messages from a member whose disk was wiped",
    "wiped-applies": "a member whose disk was wiped applies no entries of its cluster",
    "removed-accepted": "a member that has applied a peer's removal refuses that peer's handshakes",
    "handshake-refused": "handshakes between valid members of the same cluster succeed",
    "foreign-heard": "members of different clusters refuse each other, on both sides of the connection",
    "foreign-start": "the single-member cluster that simulates a foreign peer starts and accepts writes",
    "liar-heard": "a member rejects a peer that cannot prove its identity or that claims an impossible term",
    "older-copy": "a member that is started on an older copy of its disk stops",
    "known-limit": "after a failure that is documented to risk a write, the members wait, refuse, keep it or lose it exactly as documented",
    "cluster-id-untold": "the error for a cluster ID mismatch names both cluster IDs",
    "other-cluster-dir": "a member refuses to start on another cluster's data directory",
    "other-member-dir": "a member refuses to start on another member's data directory",
    "refused-dir-changed": "a refused data directory is left unchanged",
    "older-store": "a member with an outdated store file either recovers its full state from the WAL or refuses to start",
    "stand-alone": "a survivor can be forced to form a single-member cluster, even if the power fails at any point",
    "not-alone": "a member that was forced to form a new cluster lists no other members",
    "unwanted-stop": "a member never stops by itself without a valid reason",
    // Service.
    "no-service": "a quorum that is up and connected serves requests",
    "request-overdue": "a running member answers every request within its request timeout, if only with an error",
    "suspended-served": "a member that knows that a keyspace is suspended serves no requests in that keyspace",
    "not-converged": "in a fault-free phase, every member applies all committed entries",
    // Time, in timed runs.
    "request-cost": "a lone request waits for exactly the messages and syncs that the protocol needs",
    "slow-request": "a request or an event takes only the hops and syncs that it needs, at the speed of the members that it uses",
    "unmasked-fault": "five election timeouts after a fault has begun, each request is as fast as the best quorum allows",
    "needless-failure": "a member that runs fails a request only at its timeout, even across a change of leader",
    "request-hangs": "a member that runs ends each request by its timeout",
    "renewal-ignored": "a timer does not end if a renewal has reached its leader in time",
    "slow-expiry": "a timer that nobody renews ends one scan and one write after it is due",
    "slow-failover": "a lost leader is replaced at once if its connections close, and otherwise after one election timeout",
    "needless-election": "a leader that a quorum answers in time stays, unless it hands over",
    "too-many-elections": "each fault moves the leadership away and back at most once, and a crash loop only until the member's wait outlasts it",
    // Releases.
    "version-gate": "a member on the previous release never encounters a command, message, state or checkpoint that it cannot handle",
    "version-unprepared": "the cluster version is raised only after every member's data directory is locked against the previous release",
    "rollback-lost": "a member gives up the ability to roll back only on the operator's request or after the finalization delay, and never automatically if it holds the version",
    "finalized-early": "finalization begins only while all members are known to run the new release, on request or after the delay without a hold",
    "not-finalized": "finalizing an upgrade succeeds once all members run the new release and are connected",
    // Miscellaneous.
    "bad-message": "no member rejects a message from a valid peer as invalid",
    "strange-address": "every message names its real sender and is addressed to a member",
    "codec": "decoding an encoded message yields the original message",
    "panic" by "panic": "no code panics",
    "hang" by "endless server": "every seed finishes within its time limit",
    "determinism": "two runs of the same seed produce the same trace",
}

/// Returns whether `id` names an invariant. It is evaluated at compile time.
pub const fn is_listed(id: &str) -> bool {
    is_in(ALL, id) || is_in(machine::ALL, id)
}

/// The invariants of a user's state machine, which this crate's tests cover.
pub(crate) mod machine {
    crate::rules! {
        "nondeterministic-apply": "the same commands give the same replies and states",
        "incomplete-snapshot": "saving and reopening the state changes nothing",
        "store-not-durable": "a store of the application's own keeps what it has synced",
        "incompatible-versions": "two binaries agree until the newer one's version is activated",
        "wrong-deadline": "`advance` changes the state only from the deadline on, and then does",
        "deadline-ignored": "an idle group gets an entry after its deadline",
        "time-runs-ahead": "a group's time is not ahead of most members' clocks, or can be reset",
        "session-reply": "a retry gets its reply, also after a crash, until its session is closed",
        "foreign-store": "a store of another replica, or one that is ahead of the log, is refused, and a new cluster can be forced without it",
        "log-retention": "an entry stays in the log for as long as the application has asked",
        "not-migrated": "a version that all members support can be activated, and reaches every group",
        "message-order": "a group applies another's commands once, and in the order of their sending",
        "message-lost": "a group forgets a command that it has sent only once its receiver has applied it",
        "message-undelivered": "a healed cluster applies all commands between its groups, and they come to an end",
        "leader-task": "no two members run a group's task with the same term",
        "command-stream": "a stream has exactly the commands that the state machine has applied",
        "view-index": "a view tells the index that its replica has applied",
        "backup-restore": "a backup and a restore are atomic; a restore yields the saved state, and refuses a damaged file",
        "retry-applied-twice": "a command that its client sent again takes effect once",
        "stale-read": "a read reflects every write that was acknowledged before it began",
        "not-linearizable": "some order of the calls explains their responses in the user's model",
        "command-encoding": "a command survives its encoding",
        "invariant": "the user's invariants hold after every command",
        "refused-but-committed": "a command that the engine has refused is never committed",
        "lost-write": "a read barrier covers every acknowledged write",
    }
}

pub const fn is_in(rules: &[Rule], id: &str) -> bool {
    let mut at = 0;
    while at < rules.len() && !equal(rules[at].id.as_bytes(), id.as_bytes()) {
        at += 1;
    }
    at < rules.len()
}

const fn equal(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let mut at = 0;
    while at < a.len() {
        if a[at] != b[at] {
            return false;
        }
        at += 1;
    }
    true
}

/// Evaluates to an invariant's ID, and fails to compile if the ID is not listed.
#[doc(hidden)]
#[macro_export]
#[expect(clippy::crate_in_macro_def, reason = "each crate has its own list")]
macro_rules! rule {
    ($id:literal) => {{
        const _: () = assert!(
            crate::checkers::invariants::is_listed($id),
            concat!("not in checkers/invariants.rs: ", $id)
        );
        $id
    }};
}

/// Like `assert!` for an invariant: if the condition is false, the enclosing function returns a
/// `Violation`. Does nothing while the invariant is disabled.
///
/// The wording of the message matters, because the timeline viewer (`crate::kit::trace`)
/// parses it to decide what to show. The viewer looks for "group N", "index N" and "N had been
/// answered". It also looks for a line that begins with "answered" or "has", followed by a line
/// that begins with "expected".
#[doc(hidden)]
#[macro_export]
macro_rules! ensure {
    ($cond:expr, $rule:literal, $($arg:tt)+) => {
        if !$cond && !$crate::checkers::invariants::is_rule_disabled($rule) {
            let rule = $crate::rule!($rule);
            let detail = format!($($arg)+);
            return Err($crate::kit::invariants::Violation { rule, detail });
        }
    };
}

/// Evaluates to a violation of the invariant, or to `Ok` with a default value if the invariant is
/// disabled.
#[doc(hidden)]
#[macro_export]
macro_rules! broken {
    ($rule:literal, $detail:expr $(,)?) => {
        $crate::checkers::invariants::report($crate::rule!($rule), || $detail.into())
    };
}

thread_local! {
    static CORRUPTED_RULE: Cell<&'static str> = const { Cell::new("") };
}

/// Returns whether this thread is running the self-test of invariant `rule`. If so, the caller must
/// corrupt the input that it gathers for that invariant's checker. This is for input that only a
/// whole run produces, and that a self-test cannot build by hand.
pub fn is_corrupted(rule: &'static str) -> bool {
    CORRUPTED_RULE.get() == rule
}

/// Calls `run` with `is_corrupted` returning true for this invariant.
pub fn corrupt<T>(rule: &'static str, run: impl FnOnce() -> T) -> T {
    let before = CORRUPTED_RULE.replace(rule);
    let result = run();
    CORRUPTED_RULE.set(before);
    result
}

/// Returns the invariants that no self-test has violated.
pub fn never_violated(rules: impl Iterator<Item = &'static Rule>) -> Vec<&'static str> {
    let violated = control::violated();
    rules.map(|rule| rule.id).filter(|id| !violated.contains(id)).collect()
}
