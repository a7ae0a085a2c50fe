//! The list of all invariants, and the support for their self-tests.
//!
//! The list includes the Raft invariants of `quorate_dst`. `ensure!` and `broken!` do not compile with any other ID,
//! and `cargo test --features sim --test sim -- tables` prints the list. The self-tests fail if any
//! invariant was never seen to be violated.
//!
//! A self-test (`control::control`) feeds a checker a corrupted observation. The checker must
//! report it, must accept the uncorrupted observation, and must stay silent when the invariant is
//! disabled. An invariant that only a whole run can violate names a canary run instead.

use quorate_dst::kit::invariants::Violation;
pub use quorate_dst::kit::invariants::{control, is_rule_disabled, with_rule_disabled};
use std::cell::Cell;

/// How an invariant's checker is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// A self-test passes a hand-built, corrupted observation to the checker.
    Fed,
    /// A whole run is broken on purpose. The string is its name in `runner::self_tests::CANARIES`.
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
    "election-safety": "a term of a group has one leader",
    "election-quorum": "a leader has the durable votes of a quorum of its configuration",
    "leader-completeness": "a new leader's log has everything that is committed",
    "vote-for-an-older-log": "nobody votes for a candidate whose log ends before its own",
    "log-matching": "one index and term, one entry",
    "committed-immutable": "over a committed entry nobody appends another but what an older leader than the one that committed it had sent",
    "committed-by-quorum": "what a leader commits by counting is synced on a quorum",
    "committed-is-durable": "what anybody applies first is synced on a quorum",
    "applied-is-durable-here": "what a member applies is synced on its own disk",
    "state-machine-safety": "one index, one applied entry",
    "commit-gap": "entries are applied in order, none left out",
    "monotone-term": "a process' term never falls",
    "monotone-commit": "a process' commit and applied index never fall",
    "configuration": "a member acts on the configuration that the committed changes make",
    "conf-verdict": "every member gives the same verdict on a committed change",
    "one-pending-change": "a leader proposes a change only when it has applied the one before",
    "state-equality": "equal applied indexes, equal states",
    // The disk.
    "message-after-durable": "no vote and no acknowledgement leaves before its sync",
    "durable-after-restart": "a group whose log was synced is found at the next start",
    "durable-hard-state": "a synced term and vote are found at the next start",
    "durable-log": "a synced entry is found at the next start",
    "recovered-not-durable": "what a member starts with would survive a power failure",
    "boot": "a member with its own whole directory starts",
    "older-checkpoint": "the checkpoint before the newest is whole, and the log goes on from it",
    "log-before-store": "the log gives up only what the store has for good",
    "store-structure": "the store's trees verify",
    "storage-error": "no operation fails that was not meant to",
    "damage-unnamed": "who stops for damage names a file of its own",
    "unbounded": "memory, queues, files and the log keep within their bounds",
    // Responses, checked against the committed log.
    "wrong-reply": "a write's answer is the model's at its place in the log",
    "wrong-verdict": "a write that the state machine refused is in the log with that verdict",
    "wrong-command": "the command in the log is the one that was sent",
    "wrong-caller": "a command in the log is on behalf of who asked",
    "wrong-permission": "a member lets through what the users that it has applied permit, and nothing else",
    "read-without-right": "no pair leaves for somebody who may not read its key",
    "token-undead": "a token stands for nobody once its user is gone, has another password, or users do not count",
    "wrong-kind": "an answer is of the kind of its question",
    "wrong-alarm": "nobody is refused for an alarm that was never raised",
    "refused-for-space": "a request that adds nothing is refused for lack of space only on a full disk",
    "over-quota": "what a member holds keeps to the quota, but for what was on its way",
    "alarm-stays": "the alarm of a member that has room ends by itself",
    "room-refused": "who has made room is let in again",
    "defragments-twice": "a member is asked to defragment when the last time is over",
    "told-too-early": "who has an answer finds it done: watchers were told, the core acts on it",
    "restless": "who has nothing to do saves what it has and removes what is compacted",
    "sleepless": "a further group that nobody uses comes to rest on all its members",
    "overslept": "a group that rests finds another leader when its own is lost, though nobody asks it for anything",
    "copy-dropped": "no replica is ended while its member is in the group's configuration",
    "tenant-content": "a tenant reads and watches what it has written, in a clone up to its revision, and nothing else",
    "tenant-admitted": "nobody sees a part of a clone, nor gets in with another keyspace's token or without one",
    "tenant-limit": "a keyspace gets no key, lease, watcher or byte beyond its limits, and its neighbour does",
    "tenant-share": "a keyspace is held to its rates of requests and of bytes, and its neighbour does not wait for that",
    "misplaced": "in the calm a keyspace comes to have its copies where they should be, and no others",
    "calm-election": "while all is well nobody stands for election",
    "answered-twice": "one place in the log answers one call",
    "acked-not-committed": "what is answered is committed",
    "applied-twice": "a request is in the log once",
    "refused-but-done": "what was refused for good never happens",
    "undecodable": "a committed command decodes",
    "real-time-order": "a write lies after all that was answered before it began",
    "linearizable-read": "a read sees all that was answered before it began",
    "read-uncommitted": "no read sees what is not committed",
    "served-stale": "after a start, a member answers from no older state and by no older auth rules than before",
    "read-future": "no revision is served that the state does not have",
    "read-compacted": "no revision is served that was compacted before",
    "wrong-read": "a read's content is the model's at its revision",
    "answer-without-quorum": "without a quorum nothing that begins then is answered",
    "black-box": "some order of the calls explains all answers",
    "lost-update": "one revision of a key is replaced once",
    "mutual-exclusion": "a lock has one holder at a time, and fences never fall",
    // Leases.
    "lease-early": "no lease is ended before its time",
    "lease-late": "a lease that nobody keeps ends",
    "history-kept": "automatic compaction leaves what was current within the retention",
    "history-shortened": "what is older than the retention is compacted while all is well",
    "lease-undead": "no lease is said to live after its end",
    "lease-lost": "no lease is said to be gone before its end",
    "lease-time": "the time left that is told fits the facts",
    "lease-list": "a list of leases has those that live",
    // Watches.
    "watch-order": "revisions are told in order, each once",
    "watch-missing": "no revision is left out",
    "watch-empty": "no message brings nothing",
    "watch-filter": "only what was asked for is told",
    "watch-is-create": "a key's first version is one that was created then",
    "watch-atomic": "a revision is told whole",
    "watch-prev-kv": "a previous pair is the right one",
    "watch-bookmark": "progress is not ahead of the events before it",
    "watch-compacted": "a watch ends for a compaction that took what it needed next",
    "watch-uncommitted": "nothing leaves for a watcher before it is committed",
    "watch-header": "a stream's header never falls",
    "watch-refused": "only nonsense is refused",
    "watch-id": "each message names a watch that exists",
    "watch-flags": "previous pairs and fragments come only to who asked for them",
    "watch-canceled": "only who has asked for it is canceled",
    "watch-created": "creations are answered in the order they were asked for",
    "watch-feed": "catching up never fails for anything but the disk",
    "watch-stalled": "in the calm every watch is told everything",
    "watch-silent" by "deaf watchers": "the same of whole servers",
    "watch-future": "no server tells of a revision that is not committed",
    "watch-gap": "a server's progress leaves nothing out",
    "watch-events": "a server tells exactly the events of the log",
    // Comparisons between replicas.
    "replica-content": "a replica has exactly the model's content",
    "replica-leases": "a replica has exactly the model's leases",
    "hash-kv": "one revision of one history has one HashKV",
    "membership-backwards": "a keyspace neither drops a member that was never to go, nor takes a removed one back",
    "membership-equality": "one index of group 1, one membership",
    // Identity.
    "wiped-accepted": "nobody shakes hands with a member that has lost its disk",
    "wiped-heard": "nobody takes its messages",
    "wiped-applies": "it applies nothing",
    "removed-accepted": "who knows of a removal shakes hands with the removed no more",
    "handshake-refused": "members of one cluster shake hands",
    "foreign-heard": "members of different clusters refuse each other on both sides",
    "foreign-lab": "a cluster of one comes to life",
    "liar-heard": "nobody believes of a peer what a peer cannot know or prove",
    "older-copy": "a member on an older copy of its disk ends",
    "differs-unnoticed": "a replica whose state differs is named",
    "cluster-id-untold": "a refusal names both clusters",
    "other-cluster-dir": "no member starts on another cluster's directory",
    "other-member-dir": "no member starts on another member's directory",
    "refused-dir-changed": "a directory that is refused stays as it was",
    "older-store": "an older store is either made up for by the log or refused",
    "restore": "a restore and the start after it succeed",
    "stand-alone": "a survivor's directory can be made a cluster of one, whenever the power fails",
    "not-alone": "who was made the only member knows of no other",
    "restored-content": "a restored member has what was committed at its revision",
    "restore-no-service": "a restored cluster serves",
    "operator-state": "a start or a restore yields exactly the state that it names, with every keyspace that it does not report missing",
    "operator-refused": "a sound directory, backup file or covered time is not refused",
    "refusal-destroys": "a start or a restore that fails changes no byte",
    "unwanted-stop": "no member stops by itself without a reason",
    "silent-stop": "a server that is failed by its disk says so",
    // Service.
    "no-service": "a quorum that is up and connected serves",
    "suspended-served": "who knows that a keyspace is suspended serves nobody in it",
    "not-converged": "in the calm all members apply all that is committed",
    "stranger-stays": "who does not introduce himself as a peer is sent away in time",
    "stop-hangs" by "a server that does not stop": "a server that is asked to stop does",
    // Releases.
    "version-gate": "a member on the previous release meets no command, message, state or checkpoint that it would get wrong",
    "version-unprepared": "the cluster version rises only when no member's directory can be opened by the previous release",
    "rollback-lost": "without the operator's command no member prepares early, and one that holds the version never does",
    "not-finalized": "when all members run the new release and are connected, finalizing succeeds",
    // Miscellaneous.
    "bad-message": "no member finds a peer's message to be one that no peer sends",
    "strange-address": "messages are from who sends them and to who is a member",
    "codec": "what is decoded is what was encoded",
    "panic" by "panic": "nothing panics",
    "hang" by "endless server": "a seed comes to its end",
    "determinism": "one seed, one history",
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

/// Returns a violation from the enclosing function, unless the condition holds or the invariant is
/// disabled.
macro_rules! ensure {
    ($cond:expr, $rule:literal, $($arg:tt)+) => {
        if !$cond && !$crate::checkers::invariants::is_rule_disabled($rule) {
            let rule = $crate::checkers::invariants::rule!($rule);
            return Err($crate::checkers::raft::Violation { rule, detail: format!($($arg)+) });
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

/// Returns whether a self-test on this thread wants the checker of invariant `rule` to be given
/// wrong input. Code that gathers a checker's input during a whole run calls this, because a
/// self-test cannot construct such input directly.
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
