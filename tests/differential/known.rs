//! The intended differences between the responses of Quorate and etcd 3.5, with their reasons. The
//! list is limited to fifteen entries, and each entry matches as narrowly as possible.

use crate::call::{Answer, Reply};
use quorate::api::proto::authpb;
use tonic::Code;

/// One intended difference.
struct Known {
    /// The difference applies to the RPCs whose gRPC path contains this string.
    rpc: &'static str,
    what: &'static str,
    why: &'static str,
    /// Returns whether etcd's and Quorate's responses, in that order, show this difference.
    matches_difference: fn(&Answer, &Answer) -> bool,
}

const KNOWN: &[Known] = &[
    Known {
        rpc: "KV/",
        what: "a sort order outside the enum",
        why: "3.6 refuses it; 3.5 takes it for no order",
        matches_difference: |_, ours| {
            is_refused(ours, Code::InvalidArgument, "etcdserver: invalid sort option")
        },
    },
    Known {
        rpc: "KV/Txn",
        what: "which of two faults on the taken path is told",
        why: "3.5 checks all puts before all ranges, 3.6 each operation in its turn",
        matches_difference: |etcd, ours| {
            let put = is_refused(etcd, Code::InvalidArgument, "etcdserver: key not found")
                || is_refused(etcd, Code::NotFound, "etcdserver: requested lease not found");
            put && matches!(ours, Answer::Refused(Code::OutOfRange, text)
                if text.contains("etcdserver: mvcc: required revision "))
        },
    },
    Known {
        rpc: "",
        what: "whether a bad token or a fault of the request is told",
        why: "etcd looks at most requests before it asks who sends them; ours tells a stranger \
              nothing but that",
        matches_difference: |etcd, ours| {
            let is_bad_token =
                is_refused(ours, Code::Unauthenticated, "etcdserver: invalid auth token");
            is_bad_token
                && matches!(etcd, Answer::Refused(code, _) if *code != Code::Unauthenticated)
        },
    },
    Known {
        rpc: "Auth/AuthStatus",
        what: "who may ask",
        why: "3.7 answers everyone; 3.5 only root",
        matches_difference: |etcd, ours| matches!((etcd, ours), (Answer::Refused(..), Answer::Reply(Reply::AuthStatus(it))) if it.enabled),
    },
    Known {
        rpc: "Cluster/MemberList",
        what: "peer URLs, in a further keyspace",
        why: "how members reach each other is none of its clients' business",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Reply(Reply::MemberList(etcd)), Answer::Reply(Reply::MemberList(ours))) => {
                let mut without = etcd.clone();
                without.members.iter_mut().for_each(|member| member.peer_ur_ls.clear());
                without == *ours
            }
            _ => false,
        },
    },
    Known {
        rpc: "Maintenance/Alarm",
        what: "an alarm of a kind that nobody knows",
        why: "3.5 and 3.6 find none of it, and end themselves when it is activated; ours refuses it",
        matches_difference: |etcd, ours| {
            let none = matches!(etcd, Answer::Reply(Reply::Alarm(a)) if a.alarms.is_empty());
            (none || is_refused(etcd, Code::PermissionDenied, "etcdserver: permission denied"))
                && is_refused(ours, Code::InvalidArgument, "quorate: unknown alarm or alarm action")
        },
    },
    Known {
        rpc: "Maintenance/HashKV",
        what: "hash_revision",
        why: "a field of 3.6",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Reply(Reply::HashKv(etcd)), Answer::Reply(Reply::HashKv(ours))) => {
                let mut as_35 = *ours;
                as_35.hash_revision = 0;
                as_35 == *etcd
            }
            _ => false,
        },
    },
    Known {
        rpc: "Maintenance/HashKV",
        what: "the hash of a revision that was compacted at",
        why: "etcd remembers the last ten in memory, as they were before the removal, and forgets \
              them at a restart; ours is always the one that another member would compute",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Reply(Reply::HashKv(etcd)), Answer::Reply(Reply::HashKv(ours))) => {
                etcd.header == ours.header && etcd.compact_revision < ours.compact_revision
            }
            (Answer::Reply(Reply::HashKv(_)), ours) => is_refused(
                ours,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            ),
            _ => false,
        },
    },
    Known {
        rpc: "Maintenance/Status",
        what: "version, storageVersion, dbSizeQuota, downgradeInfo",
        why: "the version of 3.6, and fields of 3.6",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Reply(Reply::Status(etcd)), Answer::Reply(Reply::Status(ours))) => {
                let mut as_35 = ours.clone();
                as_35.version = etcd.version.clone();
                as_35.storage_version = String::new();
                as_35.db_size_quota = 0;
                as_35.downgrade_info = None;
                as_35 == *etcd
                    && ours.version.starts_with("3.6.")
                    && ours.storage_version == "3.6.0"
                    && ours.db_size_quota > 0
            }
            _ => false,
        },
    },
    Known {
        rpc: "Auth/RoleGet",
        what: "what the root role permits",
        why: "3.6 says everything, 3.5 shows what was granted to it, mostly nothing",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Reply(Reply::RoleGet(_)), Answer::Reply(Reply::RoleGet(ours))) => {
                let everything = |p: &authpb::Permission| {
                    p.perm_type == 2 && p.key.is_empty() && &p.range_end[..] == b"\0"
                };
                ours.perm.len() == 1 && everything(&ours.perm[0])
            }
            _ => false,
        },
    },
    Known {
        rpc: "Maintenance/Downgrade",
        what: "calling off a downgrade that nobody began",
        why: "3.5 refuses it, 3.6 is content",
        matches_difference: |etcd, ours| {
            is_refused(etcd, Code::FailedPrecondition, "etcdserver: no inflight downgrade job")
                && matches!(ours, Answer::Reply(Reply::Downgrade(_)))
        },
    },
    Known {
        rpc: "Maintenance/Status",
        what: "who may ask",
        why: "3.5.28 to 3.5.30 ask for the root role, 3.6.14 for any user",
        matches_difference: |etcd, ours| {
            is_refused(etcd, Code::PermissionDenied, "etcdserver: permission denied")
                && matches!(ours, Answer::Reply(Reply::Status(_)))
        },
    },
    Known {
        rpc: "Maintenance/",
        what: "the code of a refused user, of Hash, HashKV and Defragment",
        why: "3.5 forgets to translate it, 3.6 does not",
        matches_difference: |etcd, ours| match (etcd, ours) {
            (Answer::Refused(Code::Unknown, etcd), Answer::Refused(code, ours)) => {
                *code != Code::Unknown
                    && etcd.strip_prefix("auth: ") == ours.strip_prefix("etcdserver: ")
            }
            _ => false,
        },
    },
];

/// Describes the one intended difference that is not in `KNOWN`, because it shows in a watch stream
/// rather than in a single response. It is counted and reported like the others.
const ENDED_WATCH: &str = "Watch/Watch: a watch that a compaction has ended (etcd keeps its id, \
                           answers its cancellation, and tells the stream no progress until then; \
                           for ours it is over)";

/// Returns whether `answer` is an error with this code and text. The text of an error from the JSON
/// gateway may be prefixed with the HTTP status.
fn is_refused(answer: &Answer, code: Code, text: &str) -> bool {
    matches!(answer, Answer::Refused(c, t) if *c == code
        && (t == text || t.starts_with("HTTP ") && t.ends_with(text)))
}

/// Counts how often each intended difference has occurred.
pub struct Differences {
    matched: Vec<usize>,
    ended_watches: usize,
}

impl Differences {
    pub fn new() -> Differences {
        assert!(KNOWN.len() < 15, "the list of differences is too long to be argued for");
        Differences { matched: vec![0; KNOWN.len()], ended_watches: 0 }
    }

    /// Compares etcd's and Quorate's responses pairwise. Returns true if each pair is equal or
    /// differs only in an intended way. Counts the intended differences that it finds.
    pub fn allows(&mut self, path: &str, etcd: &[Answer], ours: &[Answer]) -> bool {
        etcd.len() == ours.len()
            && etcd.iter().zip(ours).all(|(etcd, ours)| {
                etcd == ours
                    || KNOWN.iter().zip(&mut self.matched).any(|(known, matched)| {
                        let matches_difference =
                            path.contains(known.rpc) && (known.matches_difference)(etcd, ours);
                        *matched += usize::from(matches_difference);
                        matches_difference
                    })
            })
    }

    /// Counts one occurrence of the `ENDED_WATCH` difference: etcd answered a request to cancel a
    /// watch that a compaction had already ended.
    pub fn ended_watch(&mut self) {
        self.ended_watches += 1;
    }

    /// Prints each intended difference with its count, and returns the entries that never occurred.
    pub fn report(&self) -> Vec<&'static str> {
        let mut stale = Vec::new();
        for (known, matched) in KNOWN.iter().zip(&self.matched) {
            println!("{matched:>7} x {}: {} ({})", known.rpc, known.what, known.why);
            if *matched == 0 {
                stale.push(known.what);
            }
        }
        println!("{:>7} x {ENDED_WATCH}", self.ended_watches);
        if self.ended_watches == 0 {
            stale.push(ENDED_WATCH);
        }
        stale
    }
}
