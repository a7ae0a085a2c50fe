//! The list of faults.

crate::faults! {
    // Links.
    Partition "partition": "All links between two sets of members are cut.",
    OneWay "one-way": "One link is cut in one direction.",
    IsolateLeader "isolate-leader": "The leader of a group is cut off.",
    Bridge "bridge": "Two halves of the cluster are connected only through one member.",
    Ring "ring": "Each member reaches only its neighbors.",
    GroupPartition "group-partition": "One group's messages are partitioned, and those of the other groups pass.",
    SlowLink "slow-link": "One link takes 20 times as long, plus 50 ms.",
    Clog "clog": "A member's messages are held back, until its peers' outboxes overflow.",
    Reset "reset": "A connection is reset, and its messages in flight are lost.",
    // Messages.
    Drop "drop": "Single messages are lost.",
    DropClass "drop-class": "Messages of one class, such as heartbeats or votes, are lost.",
    Duplicate "duplicate": "Single messages arrive twice.",
    Reorder "reorder": "Messages overtake each other.",
    HeavyTail "heavy-tail": "Some messages take up to 512 times as long.",
    LateReplay "late-replay": "A copy of a message arrives up to 8 s late.",
    TurnReplay "turn-replay": "Copies of votes and acknowledgements arrive when their receiver next becomes leader.",
    LostReply "lost-reply": "A response never reaches its client.",
    // Processes and disks.
    Crash "crash": "A member loses power. Its unsynced writes are kept, lost, reordered or torn.",
    CrashBetween "crash-between": "A member loses power between two effects of one step.",
    CrashInWrite "crash-in-write": "A member loses power during a disk operation.",
    PowerLoss "power-loss": "All members lose power at once.",
    QuorumLoss "quorum-loss": "A majority of the members is down.",
    Pause "pause": "A process is suspended, and later resumes.",
    SlowDisk "slow-disk": "Disk operations take 30 times as long, plus 20 ms.",
    DiskError "disk-error": "A write or sync fails, which must stop the member.",
    Wipe "wipe": "A member restarts on an empty disk, and its peers must refuse it.",
    ForeignPeer "foreign-peer": "A member of another cluster takes a member's address, and must be refused.",
    // Administrative operations.
    Transfer "transfer": "The leadership of a group is transferred.",
    AddMember "add-member": "A voter or learner is added, or a learner is promoted.",
    RemoveMember "remove-member": "A member is removed, which may be a leader or down.",
    CreateGroup "create-group": "A group is created while clients use the others.",
    MoveGroup "move-group": "A group that has replicas on only some members is created or moved.",
}

impl Fault {
    /// Returns whether the fault hits random single messages throughout a run. The other faults are
    /// injected at particular times.
    pub(crate) fn is_continuous(self) -> bool {
        use Fault::*;
        matches!(
            self,
            Drop | DropClass
                | Duplicate
                | Reorder
                | HeavyTail
                | LateReplay
                | TurnReplay
                | LostReply
        )
    }
}
