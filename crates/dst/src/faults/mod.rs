//! The list of faults, their counters, and the actions that inject them. `nemesis` chooses the next
//! action, and `world::inject` carries it out.
//!
//! A fault marked `#[doc(hidden)]` needs an application that injects it, and is not in `Fault::ALL`.

mod act;
pub mod crash_points;
pub mod links;

pub use act::Act;

crate::faults! {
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
    Clog "clog": "the links of several members are blocked one by one and released in a different order; messages are delayed, not lost",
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
    LostReply "lost-reply": "a member's response is lost before it reaches the client",
    // Processes.
    Crash "crash": "a process crashes between two events and is restarted later",
    CrashInWrite "crash-in-write": "the power fails during a randomly chosen disk operation",
    CrashBetween "crash-between": "a process crashes just before a randomly chosen effect, such as a send or a response",
    CrashRare "crash-rare": "the power fails between a pair of effects at which this run has crashed least often",
    PowerLoss "power-loss": "all members lose power at once",
    Pause "pause": "a process is paused, and messages to it are queued",
    LongPause "long-pause": "a process is paused for 10 ms to 60 s, so that its peers may close their connections to it",
    FreezeAll "freeze-all": "all processes are paused at the same time, for 10 ms to 10 min",
    TickStarvation "tick-starvation": "a member's core receives no ticks, but still receives all other input",
    ClockOffset "clock-offset": "each member's clock starts at a random offset of up to ten days",
    ClockStop "clock-stop": "a paused process's clock stops too, as on a suspended machine",
    ClockDrift "clock-drift": "each member's clock runs up to 1 % faster or slower than true time",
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
    AimedDamage "aimed-damage": "the entries and pages that one member needs next are damaged, also during a repair; it must repair them",
    UnreplicatedDamage "unreplicated-damage": "an entry that only an isolated leader has is damaged, all members restart, and one may lose its store; the entry must be discarded",
    LostFiles "lost-files": "a member loses a file, or both copies of something that it stores twice; it must refuse to start unless it still has every vote and entry",
    IdleDamage "idle-damage": "one member of an idle cluster is damaged several times, also in data that it has just repaired; a scrub or a restart must find the damage, and no write helps to repair it",
    #[doc(hidden)] RangeDamage "range-damage": "every replica of a group loses an inner page and a leaf below it; the members must combine their intact key ranges; further repairs then meet a second fault",
    DeletedFiles "deleted-files": "a running member's store file or WAL files are deleted, sometimes on a full disk; it must restore them, and lose nothing",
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
    OlderCopy "older-copy": "in a separate cluster, a member starts on an old copy of its data directory",
    KnownLimit "known-limit": "a separate cluster suffers a failure that is documented to make it wait or lose a write",
    #[doc(hidden)] Restored "restored-cluster": "a separate new cluster is restored from a copy of one member's data, as if all other disks were lost",
    #[doc(hidden)] Inherited "inherited-state": "the run begins with a cluster that was restored from another cluster's backup",
    StandAlone "stand-alone": "all members but one are lost permanently, and the survivor is forced to form a new cluster",
    // Members and groups.
    AddMember "add-member": "a voter with an empty disk is added under load",
    AddLearner "add-learner": "a learner with an empty disk is added under load",
    Promote "promote": "a learner is promoted to voter, whether or not it has caught up",
    RemoveMember "remove-member": "a random member is removed, which may be the leader or a member that is down",
    Replace "replace": "members are added and removed in one change, through a joint configuration",
    JointChange "joint-change": "the cluster enters a joint configuration and stays in it until it is explicitly asked to leave",
    AskedTwice "asked-twice": "the same membership change is requested from two members",
    LostInChange "leader-lost-in-change": "a leader is lost just after it has appended a configuration change",
    JointLoss "quorum-loss-in-joint": "one half of a joint configuration loses its quorum while the other keeps it; no call that needs a quorum may be answered",
    ReplaceLost "lost-member-replaced": "a member that has lost its disk is removed, and a new member is added in its place",
    MoveUrl "move-url": "a member's peer URLs are changed",
    RemovedReturns "removed-returns": "a removed member is restarted; its peers must refuse it, and it must stop",
    RollingRestart "rolling-restart": "the members are stopped gracefully and restarted, one at a time",
    Settings "settings": "the members have different cache sizes, WAL segment sizes, checkpoint and scrub settings, which change at every restart, and different timeouts, quotas and priorities",
    Upgrade "upgrade": "the cluster starts on the previous release; members are upgraded and rolled back, and the upgrade is finalized",
    UnknownTree "unknown-tree": "a member's store, or a snapshot that it installs, has a tree that only a newer release knows",
    CreateGroup "create-group": "a group is created while clients use the other groups",
    GroupDestroy "group-destroy": "a group is deleted while clients use it, or while its Raft snapshot is being transferred",
    #[doc(hidden)] GroupHistory "group-history": "a keyspace's history retention is set to differ from that of the other keyspaces",
    GroupSuspend "group-suspend": "a group is suspended for a while; it must reject its clients, and none of its leases may expire",
    MoveGroup "move-group": "groups with replicas on only some members are pinned, drained, rebalanced, and moved off unreachable members",
    // Code paths.
    Buggify "buggify": "a random quarter of the product's BUGGIFY points use a small limit or take a rare branch",
    // Only in the `servers` tier.
    #[doc(hidden)] GroupClone "group-clone": "the workload's keyspace is exported under load and restored under a new name, and the workload continues there",
    #[doc(hidden)] ManyGroups "many-groups": "dozens of keyspaces are created during other faults, and then stay idle",
    #[doc(hidden)] Auth "auth": "auth is enabled under load, and permissions and passwords change",
    #[doc(hidden)] Locks "locks": "clients compete through the Lock and Election services, and some give up or let their leases expire",
    #[doc(hidden)] Incidents "incidents": "an operator asks who wrote what, lists, limits and disconnects clients, and reverts keys that are being written",
    #[doc(hidden)] Stop "stop": "a server is asked to stop, as by SIGTERM, and must exit in time",

    #[doc(hidden)] Garbled "garbled": "a bit is flipped on a peer connection; the connection must close, with no other effect",
    #[doc(hidden)] Undialable "undialable": "a member can dial its peers, but they cannot dial it",
    #[doc(hidden)] Stranger "stranger": "a non-member connects to a peer address and sends garbage, nothing, or another protocol version",
    #[doc(hidden)] WallJump "wall-jump": "the wall clock jumps by hours; no guarantee may depend on it",
    #[doc(hidden)] Operator "operator": "an operator backs up, loses and restores a cluster during writes; each restore counts as an effect",
    #[doc(hidden)] WrongFlags "wrong-flags": "the operator starts a member with a wrong flag; a refused start counts as an effect",
    #[doc(hidden)] MixedRestore "mixed-restore": "the operator restores one member from a different backup than its peers, or does not restore it",
    #[doc(hidden)] Takeover "takeover": "the operator restores a member with etcd's tool, and the member converts the data directory",
    #[doc(hidden)] BackupOutage "backup-outage": "the operator's continuous backup is killed or stopped, or its object store is unavailable",
    #[doc(hidden)] Resize "resize": "a member's memory limit changes, and with it its cache and buffers",
    #[doc(hidden)] Migration "migration": "a cluster follows another and takes over from it, with faults on both sides and between them; each takeover counts as an effect",
    #[doc(hidden)] Copies "copies": "in a separate cluster, any subset of the members is cloned, wiped or reverted to disk images",
    // Faults that last to the end of a timed run.
    #[doc(hidden)] SlowWal "slow-wal": "every sync of a WAL takes up to 3 s longer, on one member or on all",
    #[doc(hidden)] StutteringWal "stuttering-wal": "a WAL's disk stalls for up to 10 s every few seconds, on one member or on all",
    #[doc(hidden)] HungWal "hung-wal": "a member's WAL never finishes another sync",
    #[doc(hidden)] SlowStore "slow-store": "every sync of a store file takes up to 3 s longer, on one member or on all",
    #[doc(hidden)] StutteringStore "stuttering-store": "a store's disk stalls for up to 10 s every few seconds, on one member or on all",
    #[doc(hidden)] HungStore "hung-store": "a member's store file never finishes another sync",
    #[doc(hidden)] Starved "starved": "a process waits up to 3 s for the CPU after every 10 ms, on one member or on all",
    #[doc(hidden)] LossyLink "lossy-link": "one message in ten is retransmitted after up to 3 s, on one link, one member's links or all",
    #[doc(hidden)] DistantLink "distant-link": "every message takes up to 3 s longer, on one link, one member's links or all",
    #[doc(hidden)] CutLink "cut-link": "one link or all of a member's links are cut, in one direction or both",
    #[doc(hidden)] CrashLoop "crash-loop": "a member crashes whenever it has run for a few election timeouts",
    // Races, which only the search injects unless they are asked for.
    Burst "burst": "conflicting writes and reads arrive through different members within a few round trips, and each write is read back at once",
    Cancel "cancel": "the clients cancel all calls that wait at one member",
    Episodes "episodes": "slow and hung disks, bad links and a lack of CPU time come and go beside the nemesis's faults",
    HeldMessage "held-message": "the next message on one link is held back for about a round trip",
    HeldWorker "held-worker": "the next step of one worker is held back for about a round trip",
    OperatorStep "operator-step": "an operator gives a command, whatever else is in progress",
}

#[doc(hidden)]
impl Fault {
    /// The faults that change only the timing of requests, messages and steps.
    pub const RACES: [Fault; 5] =
        [Fault::Burst, Fault::Cancel, Fault::HeldMessage, Fault::HeldWorker, Fault::OperatorStep];

    /// The faults that occur only in an epilogue. The costly ones come last, so that a short search runs
    /// them only once.
    pub const EPILOGUES: [Fault; 6] = [
        Fault::KnownLimit,
        Fault::OlderCopy,
        Fault::UnknownTree,
        Fault::DeletedFiles,
        Fault::IdleDamage,
        Fault::RangeDamage,
    ];

    /// The faults that last to the end of a timed run, and that no other run has.
    pub const LASTING: [Fault; 11] = [
        Fault::SlowWal,
        Fault::StutteringWal,
        Fault::HungWal,
        Fault::SlowStore,
        Fault::StutteringStore,
        Fault::HungStore,
        Fault::Starved,
        Fault::LossyLink,
        Fault::DistantLink,
        Fault::CutLink,
        Fault::CrashLoop,
    ];

    pub fn is_lasting(self) -> bool {
        Fault::LASTING.contains(&self)
    }

    /// Returns whether this is a lasting fault of links.
    pub fn needs_link(self) -> bool {
        matches!(self, Fault::LossyLink | Fault::DistantLink | Fault::CutLink)
    }

    /// Returns whether the fault exists only in the `servers` tier.
    pub fn is_servers_only(self) -> bool {
        (Fault::GroupClone..=Fault::Resize).contains(&self) || self == Fault::Copies
    }

    /// Returns the name of the random stream that decides whether a seed has this fault. Changing it
    /// would change what the recorded seeds of mutants do.
    pub fn stream(self) -> &'static str {
        match self {
            Fault::Clog => "swizzle",
            Fault::LostReply => "lost-answer",
            Fault::AddMember => "add-voter",
            Fault::RemoveMember => "remove",
            Fault::CreateGroup => "group-create",
            Fault::MoveGroup => "group-move",
            _ => self.name(),
        }
    }

    /// Returns whether the fault changes the Raft configuration.
    pub fn changes_members(self) -> bool {
        matches!(
            self,
            Fault::AddMember
                | Fault::AddLearner
                | Fault::Promote
                | Fault::RemoveMember
                | Fault::Replace
                | Fault::JointChange
                | Fault::JointLoss
                | Fault::ReplaceLost
        )
    }

    /// Returns whether the fault is enabled in fewer runs than the usual one in three. These faults
    /// dominate a run and leave it little chance to test anything else.
    pub fn is_rare(self) -> bool {
        use Fault::*;
        matches!(
            self,
            LostReply
                | OlderCopy
                | KnownLimit
                | TurnReplay
                | LogStall
                | ApplyStall
                | StandAlone
                | Inherited
                | IdleDamage
                | DeletedFiles
                | SharedBlocks
                | RangeDamage
                | ManyGroups
                | Operator
        )
    }

    /// Returns whether the fault delivers a copy of a message even after its connection has closed.
    pub fn is_late_copy(self) -> bool {
        matches!(self, Fault::LateReplay | Fault::TurnReplay)
    }
}

/// How often each fault was injected ("fired"), and how often it had an observable effect
/// ("mattered").
pub type Counters = crate::kit::faults::Counters<Fault>;
