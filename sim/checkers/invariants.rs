//! The list of all invariants, and the support for their self-tests.
//!
//! The list includes the Raft invariants of `quorate_dst`, and `cargo test --features sim --test
//! sim -- tables` prints it. `ensure!` and `broken!` compile only with an ID from the list.
//!
//! Every invariant needs a self-test that violates it, or the self-tests fail. A self-test
//! (`control::control`) runs a checker three times. The checker must report a corrupted
//! observation, accept the correct one, and report nothing while the invariant is disabled.
//!
//! Some invariants can be violated only by a whole run. Each of those names a *canary*, which is a
//! run that is broken on purpose.

use quorate_dst::kit::invariants::Violation;
pub use quorate_dst::kit::invariants::{control, is_rule_disabled, with_rule_disabled};
use std::cell::Cell;

/// How an invariant's checker is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// A self-test feeds the checker a deliberately wrong observation, which the checker must
    /// report.
    Fed,
    /// The checker must detect a whole run that is broken on purpose. The string is that run's name
    /// in `runner::self_tests::CANARIES`.
    Canary(&'static str),
}

#[derive(Debug)]
pub struct Rule {
    pub id: &'static str,
    pub meaning: &'static str,
    pub control: Control,
}

macro_rules! rules {
    ($($id:literal $(by $canary:literal)? : $meaning:literal,)*) => {
        pub const ALL: &[Rule] = &[$(Rule {
            id: $id,
            meaning: $meaning,
            control: rules!(@control $($canary)?),
        },)*];
    };
    (@control $canary:literal) => { Control::Canary($canary) };
    (@control) => { Control::Fed };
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
    "applied-is-durable-here": "a member applies only entries that are durable on its own disk",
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
    "rename-not-durable": "the WAL syncs the rename of a file before it does anything else, so that no data can appear under an old name",
    "recovered-not-durable": "the state that a member recovers at startup would survive a power failure",
    "boot": "a member starts successfully on its own undamaged data directory",
    "older-checkpoint": "the second-newest checkpoint is intact, and the WAL continues from it without a gap",
    "log-before-store": "the WAL discards only entries that are durable in the store",
    "store-structure": "the store's B-trees pass verification",
    "storage-error": "a storage operation fails only because of an injected fault",
    "damage-unrepaired": "a running member never stops because of damage, and repairs all of it while a good copy exists",
    "state-dropped": "a member keeps or refuses a tree that its state machine does not know, and never drops it",
    "false-damage": "a member reports no damage on an undamaged disk; in particular, it never takes a torn write for damage",
    "salvage": "salvaging a damaged data directory never returns a wrong value, and lists every key that it leaves out",
    "damage-unnamed": "a member that stops because of corruption names one of its own files in the error",
    "unbounded": "memory, queues, open files and the WAL stay within their limits",
    "command-memory": "the results that a member holds for applied commands stay within a fixed size, whatever the commands expand to",
    "uncompressed-size": "a keyspace's count of the bytes that compression saves matches its stored history",
    // Responses, checked against the committed log.
    "wrong-reply": "the response to a write equals the model's response at the write's log index",
    "wrong-verdict": "a write that failed in the state machine is in the Raft log, and the model gives the same error",
    "wrong-command": "the committed command is the command that the client sent",
    "wrong-caller": "a committed command carries the identity of the user who sent it",
    "wrong-permission": "a member permits exactly the requests that its applied auth state allows",
    "read-without-right": "a key-value pair is never returned to a user who may not read the key",
    "token-undead": "a token is invalid once its user is deleted, the user's password changes, or auth is disabled",
    "wrong-kind": "the type of a response matches the type of its request",
    "wrong-alarm": "no request is rejected because of an alarm that was never raised",
    "refused-for-space": "a request that adds no data is rejected for lack of space only if the disk is full",
    "over-quota": "a member's data stays within the quota, apart from writes that were already in flight",
    "alarm-stays": "a NOSPACE alarm clears automatically once there is free space again",
    "room-refused": "writes are accepted again once space has been freed",
    "defragments-twice": "a member begins a defragmentation only after the previous one has finished",
    "told-too-early": "a response is sent only after its events were published to watchers and the core has acted on the change",
    "restless": "an idle member checkpoints its applied state and removes compacted versions, and any member shrinks an oversized store file",
    "sleepless": "an idle non-root group quiesces on all of its members",
    "overslept": "a quiesced group elects a new leader when its leader is lost, even if it receives no requests",
    "copy-dropped": "a replica is never deleted while its member is in the group's configuration",
    "drained-chosen": "no replica moves to a drained member, except a keyspace's only replica from a member that is being removed",
    "destroyed-early": "a deleted keyspace is destroyed only after its grace period, even if the leader changes",
    "tenant-content": "a tenant's reads and watches return exactly what it wrote; a clone has those writes up to the cloned revision",
    "clone-content": "a restored or cloned keyspace has its source's keys, history, leases and users, and a new cluster ID",
    "tenant-admitted": "a keyspace serves no reads while it is partly loaded, and rejects a missing token or a token of another keyspace",
    "tenant-limit": "a keyspace cannot exceed its limits on keys, leases, watchers or bytes, and those limits do not affect other keyspaces",
    "tenant-share": "a keyspace's request and byte rate limits are enforced without delaying other keyspaces, keepalives or authentication",
    "misplaced": "in a fault-free phase, each keyspace ends up with replicas on exactly the members that placement requires",
    "calm-election": "no member starts an election while the cluster is healthy",
    "answered-twice": "each log entry is acknowledged to at most one call",
    "acked-not-committed": "every acknowledged write is committed",
    "applied-twice": "a request appears in the Raft log at most once",
    "refused-but-done": "a definitely rejected request never takes effect",
    "undecodable": "every committed command can be decoded",
    "real-time-order": "a write is ordered after every call that was acknowledged before the write began",
    "linearizable-read": "a linearizable read reflects every call that was acknowledged before the read began",
    "read-uncommitted": "a read never returns uncommitted data",
    "served-stale": "a replica never serves older data or uses an older auth state than it did before, even after a restart",
    "read-future": "a read is never served at a revision newer than the member's state",
    "read-compacted": "a read is never served at a revision that was compacted before the read began",
    "wrong-read": "a read returns the model's content at the read's revision",
    "answer-without-quorum": "a call that needs a quorum and begins after the quorum was lost is not answered until the quorum is back",
    "black-box": "the history that clients observe is linearizable, checked without using the Raft log",
    "lost-update": "at most one compare-and-swap succeeds on each revision of a key",
    "mutual-exclusion": "a lock has at most one holder at a time, and its fencing tokens never decrease",
    "lock-owner": "the Lock service grants a lock only to the oldest key that is waiting for it",
    "election-leader": "the Election service elects and reports only the oldest candidate",
    // Leases.
    "lease-early": "a lease never expires before its TTL has elapsed",
    "lease-late": "a lease that is not renewed eventually expires",
    "lease-timer": "a leader that has applied its log runs a timer for every lease, and none is due before the time promised to a client",
    "lease-restart": "without lease checkpoints, no lease is due until its full TTL has passed since the leader was elected",
    "lease-suspended": "a leader that has applied its keyspace's suspension or deletion decides to expire no lease",
    "history-kept": "automatic compaction keeps every revision that was current during the retention period",
    "history-shortened": "automatic compaction removes history older than the retention period while the cluster is healthy",
    "lease-undead": "a lease is never reported as alive after it was revoked or expired",
    "lease-lost": "a lease is never reported as not found while it is alive",
    "lease-time": "the reported TTL and remaining time of a lease match its grant and renewals",
    "lease-list": "a list of leases contains exactly the leases that are alive",
    // Watches.
    "watch-order": "a watch receives revisions in order, each at most once",
    "watch-missing": "a watch receives every revision that has matching events",
    "watch-empty": "an event response contains at least one event",
    "watch-filter": "a watch receives only events that match its key range and filters",
    "watch-is-create": "an event has version 1 exactly if it creates the key",
    "watch-atomic": "a watch receives all matching events of a revision together",
    "watch-prev-kv": "an event's previous key-value pair matches the model's",
    "watch-bookmark": "a progress notification never covers events that the watch has not received",
    "watch-compacted": "a watch is canceled as compacted only if the next revision that it needs was compacted",
    "watch-uncommitted": "a watcher never receives uncommitted events",
    "watch-header": "the revision in a watch stream's response headers never decreases",
    "watch-refused": "only invalid watch requests are rejected",
    "watch-id": "every watch response names an existing watch, and watch IDs are unique within a stream",
    "watch-flags": "previous key-value pairs and fragments are sent only to watches that requested them",
    "watch-canceled": "a watch is canceled without a compaction only at the client's request",
    "watch-created": "watch creation requests are answered in the order in which they were sent",
    "watch-feed": "reading past events for a lagging watch fails only because of a disk error",
    "watch-stalled": "in a fault-free phase, every watch receives all of its events",
    "watch-silent" by "stalled watchers": "in a fault-free phase, every watcher of a whole server catches up with the committed revision",
    "watch-future": "a server never sends a watch event or progress notification for an uncommitted revision",
    "watch-gap": "a server's progress notification never skips undelivered events",
    "watch-events": "a server's watch events are exactly those of the committed log",
    // Comparisons between replicas.
    "replica-content": "a replica's content equals the model's",
    "replica-leases": "a replica's leases equal the model's",
    "hash-kv": "replicas with the same revision and compact revision return the same HashKV",
    "membership-backwards": "a keyspace never removes a member whose removal was not requested, and never adds back a removed member",
    "membership-equality": "members with the same applied index in the root group have the same membership",
    // Identity.
    "wiped-accepted": "no member completes a handshake with a member whose disk was wiped",
    "wiped-heard": "no member accepts messages from a member whose disk was wiped",
    "wiped-applies": "a member whose disk was wiped applies no entries of its cluster",
    "second-cluster": "a wiped member that starts a cluster by itself stops once its peers reach it, keeps its writes, and joins once it is replaced",
    "removed-accepted": "a member that has applied a peer's removal refuses that peer's handshakes",
    "handshake-refused": "handshakes between valid members of the same cluster succeed",
    "foreign-heard": "members of different clusters refuse each other, on both sides of the connection",
    "foreign-lab": "the single-member cluster that simulates a foreign peer starts and accepts writes",
    "liar-heard": "a member rejects a peer that cannot prove its identity or that claims an impossible term",
    "older-copy": "a member that is started on an older copy of its disk stops",
    "differs-unnoticed": "a replica whose state has diverged is detected and reported, and is reported again if the alarm is disarmed",
    "cluster-id-untold": "the error for a cluster ID mismatch names both cluster IDs",
    "other-cluster-dir": "a member refuses to start on another cluster's data directory",
    "other-member-dir": "a member refuses to start on another member's data directory",
    "refused-dir-changed": "a refused data directory is left unchanged",
    "older-store": "a member with an outdated store file either recovers its full state from the WAL or refuses to start",
    "restore": "a restore succeeds, and the restored member starts",
    "stand-alone": "a survivor can be forced to form a single-member cluster, even if the power fails at any point",
    "not-alone": "a member that was forced to form a new cluster lists no other members",
    "restored-content": "a restored member has exactly the data that was committed at its revision",
    "restore-no-service": "a restored cluster elects a leader and serves requests",
    "operator-state": "a start or a restore yields exactly the state that it reports, including every keyspace that it does not report as missing",
    "operator-refused": "a valid data directory, a valid backup file, a point in time that the backup covers, or a snapshot of a surviving replica is never refused",
    "refusal-destroys": "a failed start or restore leaves every file unchanged",
    "unwanted-stop": "a member never stops by itself without a valid reason",
    "silent-stop": "a server that stops because of a disk failure reports the I/O error",
    // Service.
    "no-service": "a quorum that is up and connected serves requests",
    "suspended-served": "a member that knows that a keyspace is suspended serves no requests in that keyspace",
    "not-converged": "in a fault-free phase, every member applies all committed entries",
    "stranger-stays": "a connection to the peer port that does not complete a handshake is closed within a time limit",
    "stop-hangs" by "a server that does not stop": "a server exits when it is asked to stop",
    // Releases.
    "version-gate": "a member on the previous release never encounters a command, message, state or checkpoint that it cannot handle",
    "version-unprepared": "the cluster version is raised only after every member's data directory is locked against the previous release",
    "rollback-lost": "a member gives up the ability to roll back only on the operator's request or after the finalization delay, and never automatically if it holds the version",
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
    let mut at = 0;
    while at < ALL.len() {
        if equal(ALL[at].id.as_bytes(), id.as_bytes()) {
            return true;
        }
        at += 1;
    }
    false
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
macro_rules! rule {
    ($id:literal) => {{
        const _: () = assert!(
            $crate::checkers::invariants::is_listed($id),
            concat!("not in sim/checkers/invariants.rs: ", $id)
        );
        $id
    }};
}
pub(crate) use rule;

/// Like `assert!` for an invariant: if the condition is false, the enclosing function returns a
/// `Violation`. Does nothing while the invariant is disabled.
///
/// The wording of the message matters, because the timeline viewer (`quorate_dst::kit::trace`)
/// parses it to decide what to show. The viewer looks for "group N", "index N" and "N had been
/// answered". It also looks for a line that begins with "answered" or "has", followed by a line
/// that begins with "expected".
macro_rules! ensure {
    ($cond:expr, $rule:literal, $($arg:tt)+) => {
        if !$cond && !$crate::checkers::invariants::is_rule_disabled($rule) {
            let rule = $crate::checkers::invariants::rule!($rule);
            let detail = format!($($arg)+);
            return Err(quorate_dst::kit::invariants::Violation { rule, detail });
        }
    };
}
pub(crate) use ensure;

/// Evaluates to a violation of the invariant, or to `Ok` with a default value if the invariant is
/// disabled.
macro_rules! broken {
    ($rule:literal, $detail:expr $(,)?) => {
        $crate::checkers::invariants::report($crate::checkers::invariants::rule!($rule), || {
            $detail.into()
        })
    };
}
pub(crate) use broken;

pub fn report<T: Default>(
    rule: &'static str,
    detail: impl FnOnce() -> String,
) -> Result<T, Violation> {
    if is_rule_disabled(rule) {
        Ok(T::default())
    } else {
        Err(Violation { rule, detail: detail() })
    }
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
///
/// Panics if a self-test has violated an unlisted invariant. `ensure!` and `broken!` reject
/// unlisted IDs at compile time, but the checkers in `quorate_dst` do not use this list.
pub fn never_violated() -> Vec<&'static str> {
    let violated = control::violated();
    for rule in &violated {
        assert!(is_listed(rule), "[{rule}] is not in the list of invariants");
    }
    ALL.iter().map(|rule| rule.id).filter(|id| !violated.contains(id)).collect()
}
