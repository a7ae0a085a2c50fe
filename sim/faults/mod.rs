//! The list of faults, their counters, and the actions that inject them. `nemesis` chooses the next
//! action, and `world::inject` carries it out.
//!
//! A fault has *fired* when it was injected, and has *mattered* when it had an observable effect,
//! such as a lost message, a lost write or a refused connection. A fault that fires often and never
//! matters tests nothing.

pub mod crash_points;
pub mod nemesis;
pub mod side_cluster;

use quorate_dst::kit::debug_parser::{Field, field, parts};

quorate_dst::faults! {
    // Links.
    Partition "partition": "the members are split into two sides, and all links between the sides are cut in both directions",
    OneWay "one-way": "one link is cut in one direction",
    IsolateLeader "isolate-leader": "the leader of one group is cut off from all other members",
    SlowLink "slow-link": "the latency of one link in one direction is multiplied by 20, plus 50 ms",
    Minority "minority": "a minority of the members is cut off; half of the time it includes a leader",
    Bridge "bridge": "the cluster is split into two halves, and only one member can reach both",
    Ring "ring": "each member can reach only its two neighbours in a ring",
    GroupPartition "group-partition": "one group's messages are dropped between two sides, while other groups' messages pass",
    Flapping "flapping": "a member's links go down and up repeatedly, with a period near the election timeout",
    Swizzle "swizzle": "the links of several members are blocked one by one and released in a different order; messages are delayed, not lost",
    Reset "reset": "both connections between two members are reset, and messages in flight are lost",
    OneSideClosed "one-side-closed": "the connection between two members is closed in one direction and stays open in the other",
    HalfOpen "half-open": "a machine goes down without closing its connections; peers keep writing to them until their pings time out",
    DeafPeer "deaf-peer": "a process keeps sending but stops reading, so that its peers' send queues fill up",
    HeavyTail "heavy-tail": "message latency has a heavy tail: half of the messages are on time, a quarter take twice as long, and so on up to 512 times",
    DropClass "drop-class": "all or a fraction of the messages of one type (appends, heartbeats, votes, ...) are dropped",
    Drop "drop": "individual messages are dropped",
    Duplicate "duplicate": "individual messages are delivered twice, except proposals, which a real connection never duplicates",
    Reorder "reorder": "messages are delivered out of order",
    LateReplay "late-replay": "a duplicate of a message arrives up to 8 s later, even if the receiver has restarted since",
    TurnReplay "turn-replay": "duplicates of votes and acknowledgements arrive when their receiver next becomes leader",
    // Processes.
    Crash "crash": "a process crashes between two events and is restarted later",
    CrashInWrite "crash-in-write": "the power fails during a randomly chosen disk operation",
    CrashBetween "crash-between": "a process crashes just before a randomly chosen effect, such as a send or a response",
    CrashRare "crash-rare": "the power fails between a pair of effects at which this run has crashed least often",
    Pause "pause": "a process is paused, and messages to it are queued",
    LongPause "long-pause": "a process is paused for 10 ms to 60 s, so that its peers may close their connections to it",
    FreezeAll "freeze-all": "all processes are paused at the same time, for 10 ms to 10 min",
    TickStarvation "tick-starvation": "a member's core receives no ticks, but still receives all other input",
    ClockOffset "clock-offset": "each member's clock starts at a random offset of up to ten days",
    ClockStop "clock-stop": "a paused process's clock stops too, as on a suspended machine",
    ClockDrift "clock-drift": "each member's clock runs up to 1 % faster or slower than true time; the lease invariants allow for this",
    ClockDriftWide "clock-drift-wide": "each member's clock runs up to 5 % faster or slower than true time",
    CoreOnly "core-only": "a random quorum is healed while all other members stay faulty permanently; the quorum must serve requests",
    QuorumEdge "quorum-edge": "(N-1)/2 members are down and there is no other fault; every group must serve requests",
    QuorumLoss "quorum-loss": "a quorum is lost; only serializable reads may be answered, and service must resume afterward",
    Waves "quorum-waves": "all members crash, one after another",
    Transfer "transfer": "a leadership transfer is requested, possibly to a member that is down",
    Defragment "defragment": "a member is asked to defragment its store file, possibly during other faults",
    // Disks.
    LostWrites "lost-writes": "at a power failure, unsynced writes are kept, dropped or reordered",
    TornWrites "torn-writes": "at a power failure, an unsynced write is only partly persisted",
    SlowDisk "slow-disk": "the latency of every disk operation is multiplied by 30, plus 20 ms",
    LeaderStall "leader-stall": "a leader's WAL sync hangs for 1 to 60 s; another member must take over",
    LogStall "log-stall": "individual WAL syncs on any member take 50 ms to 10 s, and only work that depends on them waits",
    ApplyStall "apply-stall": "a member's apply worker stalls for 50 ms to 10 s while its core keeps running",
    IoError "io-error": "one disk operation of any kind fails; the member must stop, and nothing may depend on the failed operation",
    NoSpace "no-space": "a disk fills up and is freed later; the member must delay its writes and keep running",
    BitRot "bit-rot": "bits of synced data are flipped; the member must never serve or silently truncate the data; it repairs the data from its peers, or refuses to start and reports the location",
    LatentSector "latent-sector": "a sector of synced data becomes unreadable; the member must react as for bit-rot",
    ZeroedPage "zeroed-page": "a page of synced data is replaced by zeros; the member must react as for bit-rot",
    StalePage "stale-page": "a page of synced data reverts to an older version; the member must react as for bit-rot",
    Misdirected "misdirected-write": "a page is written to the location of another page; the member must react as for bit-rot",
    ScatteredDamage "scattered-damage": "log entries or store pages are damaged on several members at once; they must recover if a good copy remains, and otherwise wait",
    IdleDamage "idle-damage": "one member of an idle cluster is damaged several times, also in data that it has just repaired; a scrub or a restart must find the damage, and no write helps to repair it",
    RangeDamage "range-damage": "every replica of a group loses an inner page and a leaf below it; the members must combine their intact key ranges",
    DeletedFiles "deleted-files": "a running member's store file or WAL files are deleted; it must restore them, and lose nothing",
    SharedBlocks "shared-blocks": "a copy shares the blocks of a member's files while its disk is full, so overwriting them needs space; the member must not stop",
    DiskQuota "disk-quota": "a disk is full because of a quota, which the reported free space does not show; the member must not stop",
    DiskError "disk-error": "one write or sync fails; the member must stop, and must acknowledge nothing that depends on it",
    Wipe "wipe": "a member's disk is replaced by an empty one; its peers must refuse it, and it must stop",
    // Identity.
    ForeignPeer "foreign-peer": "a member of another cluster takes over a member's address and ID; both sides must refuse the connection and report both cluster IDs",
    MidStream "mid-stream": "a member of another cluster takes over a member's address while messages to that address are in flight",
    OldId "old-id": "a known peer presents another cluster's ID, or a caller claims a member's ID without proof",
    OtherClusterDir "other-cluster-dir": "a member is started on another cluster's data directory; it must refuse, report both cluster IDs and change nothing",
    OtherMemberDir "other-member-dir": "a member is started on another member's data directory; it must refuse and change nothing",
    OlderStore "older-store": "the store file, but not the WAL, is replaced by an older copy; the member must recover the same state or refuse to start",
    Restored "restored-cluster": "a separate new cluster is restored from a copy of one member's data, as if all other disks were lost",
    Inherited "inherited-state": "the run begins with a cluster that was restored from another cluster's backup",
    StandAlone "stand-alone": "all members but one are lost permanently, and the survivor is forced to form a new cluster",
    // Members and groups.
    AddVoter "add-voter": "a voter with an empty disk is added under load",
    AddLearner "add-learner": "a learner with an empty disk is added under load",
    Promote "promote": "a learner is promoted to voter, whether or not it has caught up",
    Remove "remove": "a random member is removed, which may be the leader or a member that is down",
    Replace "replace": "members are added and removed in one change, through a joint configuration",
    JointChange "joint-change": "the cluster enters a joint configuration and stays in it until it is explicitly asked to leave",
    AskedTwice "asked-twice": "the same membership change is requested from two members",
    LostInChange "leader-lost-in-change": "a leader is lost just after it has appended a configuration change",
    JointLoss "quorum-loss-in-joint": "one half of a joint configuration loses its quorum while the other keeps it; no call that needs a quorum may be answered",
    Remedy "lost-member-replaced": "a member that has lost its disk is removed, and a new member is added in its place",
    MoveUrl "move-url": "a member's peer URLs are changed",
    RemovedReturns "removed-returns": "a removed member is restarted; its peers must refuse it, and it must stop",
    RollingRestart "rolling-restart": "the members are stopped gracefully and restarted, one at a time",
    Upgrade "upgrade": "the cluster starts on the previous release; members are upgraded and rolled back, and the upgrade is finalized",
    UnknownTree "unknown-tree": "a member's store, or a snapshot that it installs, has a tree that only a newer release knows",
    GroupCreate "group-create": "a keyspace is created while clients use the other keyspaces",
    GroupDestroy "group-destroy": "a keyspace is deleted while clients use it, or while its Raft snapshot is being transferred",
    GroupHistory "group-history": "a keyspace's history retention is set to differ from that of the other keyspaces",
    GroupSuspend "group-suspend": "a keyspace is suspended for a while; it must reject its clients, and none of its leases may expire",
    GroupMove "group-move": "keyspaces with replicas on only some members are pinned, drained, rebalanced, and moved off unreachable members",
    // Code paths.
    Buggify "buggify": "a random quarter of the product's BUGGIFY points use a small limit or take a rare branch",
    // Only in the `servers` tier.
    GroupClone "group-clone": "the workload's keyspace is exported under load and restored under a new name, and the workload continues there",
    ManyGroups "many-groups": "dozens of keyspaces are created during other faults, and then stay idle",
    Auth "auth": "auth is enabled under load, and permissions and passwords change",
    Locks "locks": "clients compete through the Lock and Election services, and some give up or let their leases expire",
    Stop "stop": "a server is asked to stop, as by SIGTERM, and must exit in time",
    LostAnswer "lost-answer": "a member's response is lost before it reaches the client",
    Garbled "garbled": "a bit is flipped on a peer connection; the connection must close, with no other effect",
    Undialable "undialable": "a member can dial its peers, but they cannot dial it",
    Stranger "stranger": "a non-member connects to a peer address and sends garbage, nothing, or another protocol version",
    WallJump "wall-jump": "the wall clock jumps by hours; no guarantee may depend on it",
    Operator "operator": "an operator backs up, loses and restores a cluster during writes; each restore counts as an effect",
    WrongFlags "wrong-flags": "the operator starts a member with a wrong flag; a refused start counts as an effect",
    MixedRestore "mixed-restore": "the operator restores one member from a different backup than its peers, or does not restore it",
    Takeover "takeover": "the operator restores a member with etcd's tool, and the member converts the data directory",
    BackupOutage "backup-outage": "the operator's continuous backup is killed or stopped, or its object store is unavailable",
    Resize "resize": "a member's memory limit changes, and with it its cache and buffers",
}

impl Fault {
    /// Returns whether the fault exists only in the `servers` tier. `servers::plan` draws these
    /// faults separately.
    pub fn is_servers_only(self) -> bool {
        use Fault::*;
        matches!(self, GroupClone | ManyGroups | Auth | Locks | Resize)
            || matches!(self, Stop | LostAnswer | Garbled | Stranger | Undialable | WallJump)
            || matches!(self, Operator | WrongFlags | MixedRestore | Takeover | BackupOutage)
    }

    /// Returns whether the fault changes the Raft configuration.
    pub fn changes_members(self) -> bool {
        matches!(
            self,
            Fault::AddVoter
                | Fault::AddLearner
                | Fault::Promote
                | Fault::Remove
                | Fault::Replace
                | Fault::JointChange
                | Fault::JointLoss
                | Fault::Remedy
        )
    }

    /// Returns whether the fault is enabled in fewer runs than the usual one in three. These faults
    /// dominate a run and leave it little chance to test anything else.
    pub fn is_rare(self) -> bool {
        use Fault::*;
        matches!(
            self,
            TurnReplay
                | LogStall
                | ApplyStall
                | StandAlone
                | Inherited
                | IdleDamage
                | DeletedFiles
                | SharedBlocks
                | RangeDamage
        )
    }

    /// Returns whether the fault delivers a copy of a message even after its connection has closed.
    pub fn is_late_copy(self) -> bool {
        matches!(self, Fault::LateReplay | Fault::TurnReplay)
    }

    /// Returns whether the nemesis injects the fault as a discrete action (`Act`). The other faults
    /// apply throughout a run, and change how links, crashes and clocks behave.
    pub fn is_act(self) -> bool {
        !matches!(
            self,
            Fault::Drop
                | Fault::Duplicate
                | Fault::Reorder
                | Fault::LateReplay
                | Fault::TurnReplay
                | Fault::LogStall
                | Fault::ApplyStall
                | Fault::AskedTwice
                | Fault::LostInChange
                | Fault::LostWrites
                | Fault::TornWrites
                | Fault::HeavyTail
                | Fault::DropClass
                | Fault::ClockOffset
                | Fault::ClockStop
                | Fault::ClockDrift
                | Fault::ClockDriftWide
                | Fault::CoreOnly
                | Fault::StandAlone
                | Fault::Inherited
                | Fault::IdleDamage
                | Fault::DeletedFiles
                | Fault::SharedBlocks
                | Fault::DiskQuota
                | Fault::RangeDamage
                | Fault::UnknownTree
                | Fault::Upgrade
                | Fault::Buggify
        ) && !self.is_servers_only()
    }
}

/// How often each fault was injected ("fired"), and how often it had an observable effect
/// ("mattered").
pub type Counters = quorate_dst::kit::faults::Counters<Fault>;

/// Defines the `Act` enum, and a parser that reads an `Act` back from a recorded run (a tape). The
/// type of each field of each variant must implement `Field`.
macro_rules! acts {
    ($(#[$meta:meta])* pub enum Act {
        $($(#[$about:meta])* $variant:ident $({ $($field:ident: $type:ty),* $(,)? })?,)*
    }) => {
        $(#[$meta])*
        pub enum Act { $($(#[$about])* $variant $({ $($field: $type),* })?,)* }
        impl Field for Act {
            fn read(text: &str) -> Option<Act> {
                let (name, _fields) = parts(text)?;
                match name {
                    $(stringify!($variant) => Some(Act::$variant $({
                        $($field: field(&_fields, stringify!($field))?),*
                    })?),)*
                    _ => None,
                }
            }
        }
    };
}

acts! {
/// One action of the nemesis. The world ignores an act that does not apply, such as a crash of a
/// member that is already down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    Partition {
        side: u64,
    },
    OneWay {
        from: usize,
        to: usize,
    },
    IsolateLeader,
    SlowLink {
        from: usize,
        to: usize,
    },
    Minority {
        draw: u64,
    },
    Bridge {
        middle: usize,
        side: u64,
    },
    Ring,
    GroupPartition {
        draw: u64,
        side: u64,
    },
    /// Repeatedly cuts and restores all links of `member`, or only its link to `other`.
    Flap {
        member: usize,
        other: Option<usize>,
        period_us: u64,
        turns: u64,
    },
    Swizzle {
        draw: u64,
    },
    /// Delays all messages to and from `member` for `for_us`. `Act::Swizzle` does this to several
    /// members in turn.
    Clog {
        member: usize,
        for_us: u64,
    },
    Reset {
        a: usize,
        b: usize,
    },
    OneSideClosed {
        from: usize,
        to: usize,
    },
    HalfOpen {
        member: usize,
        down_us: u64,
    },
    DeafPeer {
        member: usize,
        for_us: u64,
    },
    /// The peers of `member` time out waiting for it and close their streams.
    Silence {
        member: usize,
    },
    LongPause {
        member: usize,
        for_us: u64,
    },
    FreezeAll {
        for_us: u64,
    },
    StarveTicks {
        member: usize,
        for_us: u64,
    },
    LeaderStall {
        for_us: u64,
    },
    IoError {
        member: usize,
        draw: u64,
        down_us: u64,
    },
    NoSpace {
        member: usize,
        slack: u64,
        for_us: u64,
    },
    SpaceBack {
        member: usize,
    },
    /// Prepares to corrupt the disk of `member`. Takes a copy of the disk, from which stale pages
    /// can later be taken, and schedules `Act::Damage` for `wait_us` later.
    LookAtDisk {
        member: usize,
        fault: Fault,
        draw: u64,
        wait_us: u64,
    },
    Damage {
        member: usize,
        fault: Fault,
        draw: u64,
    },
    Heal,
    Crash {
        member: usize,
        down_us: u64,
    },
    CrashInWrite {
        member: usize,
        after_ops: u64,
        down_us: u64,
    },
    /// Crashes `member` just before its `after`-th effect from now, such as a send or a response.
    CrashBetween {
        member: usize,
        after: u64,
        down_us: u64,
    },
    /// Crashes `member` between two effects that have rarely followed each other in this run (see
    /// `crash_points`).
    CrashRare {
        member: usize,
        draw: u64,
        down_us: u64,
    },
    Pause {
        member: usize,
        for_us: u64,
    },
    QuorumEdge {
        down_us: u64,
    },
    QuorumLoss {
        down_us: u64,
    },
    Transfer {
        to: usize,
    },
    Defragment {
        member: usize,
    },
    SlowDisk {
        member: usize,
        for_us: u64,
    },
    DiskError {
        member: usize,
        down_us: u64,
    },
    Wipe {
        member: usize,
    },
    ForeignPeer {
        member: usize,
        for_us: u64,
    },
    MidStream {
        member: usize,
        for_us: u64,
    },
    OldId {
        member: usize,
    },
    OtherClusterDir {
        member: usize,
    },
    OtherMemberDir {
        member: usize,
        of: usize,
    },
    OlderStore {
        member: usize,
    },
    Restored {
        survivor: usize,
        draw: u64,
    },
    Waves {
        first: usize,
        down_us: u64,
    },
    /// Crashes enough members that one half of a joint configuration loses its quorum. If the
    /// configuration is not joint yet, retries up to `tries` times.
    JointLoss {
        draw: u64,
        tries: u64,
        down_us: u64,
    },
    /// Repairs the cluster as an operator would: removes a member whose disk is permanently lost,
    /// and adds a new member in its place.
    Remedy {
        draw: u64,
        tries: u64,
    },
    /// Crashes one member. `Act::Waves` schedules this for each member in turn.
    Wave {
        member: usize,
        down_us: u64,
    },
    /// Changes the cluster's members or its groups, for example by adding one
    /// (`World::change_members`).
    Members {
        fault: Fault,
        draw: u64,
    },
}
}
