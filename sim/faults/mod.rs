//! The list of faults, their counters, and the nemesis, which decides which fault to inject next.
//!
//! A fault has *fired* when it was injected, and has *mattered* when it had an observable effect,
//! such as a lost message, a lost write or a refused connection. A fault that fires often and never
//! matters tests nothing.

pub mod crash_points;
pub mod inject;
pub mod side_cluster;

use crate::plan::{MS, Plan, SECOND};
use quorate_dst::kit::debug_parser::{Field, field, parts};
use quorate_dst::kit::seed;
use quorate_raft::types::prng::Prng;

quorate_dst::faults! {
    // Links.
    Partition "partition": "every link between two sides is cut, both ways",
    OneWay "one-way": "one link is cut in one direction",
    IsolateLeader "isolate-leader": "the leader of one group is cut off",
    SlowLink "slow-link": "one directed link takes 20 times as long and 50 ms more",
    Minority "minority": "a minority, half of the time with a leader in it, is cut off",
    Bridge "bridge": "two halves that only one member reaches",
    Ring "ring": "everybody reaches its neighbours only",
    GroupPartition "group-partition": "one group's messages do not pass between two sides, those of the others do",
    Flapping "flapping": "a member's links go down and up with a period around half the election timeout",
    Swizzle "swizzle": "members' links stop one after the other and are released in another order; what was sent waits",
    Reset "reset": "both connections of a pair are reset, and what was on its way is lost",
    OneSideClosed "one-side-closed": "the stream one way is closed, the one back stands",
    HalfOpen "half-open": "a machine goes dark without a word: its peers write into dead streams until they miss its pongs",
    DeafPeer "deaf-peer": "a process speaks on and reads nothing, so that its peers' outboxes fill to their bounds",
    HeavyTail "heavy-tail": "a message in two is on time, one in four takes twice as long, up to 512 times",
    DropClass "drop-class": "messages of one class (appends, heartbeats, votes, ...) are lost: all, or one in so many",
    Drop "drop": "single messages are lost",
    Duplicate "duplicate": "single messages arrive twice; proposals never do, as no stream does that",
    Reorder "reorder": "messages overtake each other",
    LateReplay "late-replay": "a copy arrives up to 8 s later, at whatever process is there then",
    TurnReplay "turn-replay": "copies of votes and acknowledgements arrive when their receiver next leads",
    // Processes.
    Crash "crash": "a process dies between two events and comes back",
    CrashInWrite "crash-in-write": "the power fails inside the n-th operation on a disk",
    CrashBetween "crash-between": "a process dies before its n-th effect from now",
    CrashRare "crash-rare": "the power fails between two effects where this run has crashed least",
    Pause "pause": "a process stands still; what is sent to it waits",
    LongPause "long-pause": "the same for 10 ms to 60 s: its peers may give the streams up",
    FreezeAll "freeze-all": "every process stands still at once, for 10 ms to 10 min",
    TickStarvation "tick-starvation": "no tick reaches a core, everything else does",
    ClockOffset "clock-offset": "each member's clock starts anywhere within ten days",
    ClockStop "clock-stop": "while a process stands still its clock does too, as on a machine that is suspended",
    ClockDrift "clock-drift": "each member's clock is up to 1 % faster or slower than true time; the lease rules allow for it",
    ClockDriftWide "clock-drift-wide": "the same with 5 %",
    CoreOnly "core-only": "a random quorum heals and all others stay broken for ever: the quorum must serve",
    QuorumEdge "quorum-edge": "(N-1)/2 members are down and nothing else is wrong: every group must serve",
    QuorumLoss "quorum-loss": "one more is down: nothing is answered but serializable reads; afterwards service resumes",
    Waves "quorum-waves": "every member goes down, one after the other",
    Transfer "transfer": "leadership is asked to move, also to members that are down",
    Defragment "defragment": "a member is asked to give its file's free space back, whatever else goes on",
    // Disks.
    LostWrites "lost-writes": "what was not synced when the power failed is kept, dropped or out of order",
    TornWrites "torn-writes": "a write that was not synced is there by halves",
    SlowDisk "slow-disk": "every operation takes 30 times as long and 20 ms more",
    LeaderStall "leader-stall": "the log of a leader hangs in a sync for 1 to 60 s: others must take over",
    LogStall "log-stall": "single syncs of anybody's log take 50 ms to 10 s, and only what has to waits for them",
    ApplyStall "apply-stall": "anybody applies nothing for 50 ms to 10 s, while its core goes on",
    IoError "io-error": "one operation of any kind fails: the member stops, and nothing rests on what has failed",
    NoSpace "no-space": "a disk fills up and is emptied later: the member holds back its writes and does not stop",
    BitRot "bit-rot": "bits of what was synced are flipped: never served, never cut off; the member says where and stops",
    LatentSector "latent-sector": "a sector of what was synced cannot be read any more; as bit-rot",
    ZeroedPage "zeroed-page": "a page of what was synced is all zeros; as bit-rot",
    StalePage "stale-page": "a page of what was synced is an older version of itself; as bit-rot",
    Misdirected "misdirected-write": "a page lies where another one belongs; as bit-rot",
    DiskError "disk-error": "one write or sync fails: the member must stop, and nothing may be acknowledged on its strength",
    Wipe "wipe": "a member's disk is replaced by an empty one: it must be refused, and stop",
    // Identity.
    ForeignPeer "foreign-peer": "another cluster's member answers at a member's address, under its id: both sides refuse and say both ids",
    MidStream "mid-stream": "the same, from one moment to the next, with messages on their way",
    OldId "old-id": "a known peer with another cluster's id; a member's name without a proof",
    OtherClusterDir "other-cluster-dir": "a member starts on another cluster's directory: refused with both ids, nothing is changed",
    OtherMemberDir "other-member-dir": "a member starts on another member's directory: refused, nothing is changed",
    OlderStore "older-store": "the store is put back from an older copy, the log is not: the same state, or a refusal",
    Restored "restored-cluster": "on copies: all disks but one are lost, and a new cluster is restored from what is left",
    Inherited "inherited-state": "the seed begins with a cluster that was restored from another one's backup",
    StandAlone "stand-alone": "all members but one are lost for good, and that one is forced to go on alone",
    // Members and groups.
    AddVoter "add-voter": "a voter is added under load, on an empty disk",
    AddLearner "add-learner": "a learner is added under load, on an empty disk",
    Promote "promote": "a learner becomes a voter, caught up or not",
    Remove "remove": "any member is removed, the leader and dead ones among them",
    Replace "replace": "members are replaced at once, by way of a joint configuration",
    JointChange "joint-change": "a joint configuration that stays until it is left",
    AskedTwice "asked-twice": "the same change of the membership is asked of two members",
    LostInChange "leader-lost-in-change": "a leader goes that has just put a change of the configuration into its log",
    JointLoss "quorum-loss-in-joint": "one half of a joint configuration loses its quorum, the other does not: nothing is answered",
    Remedy "lost-member-replaced": "a member whose disk is gone is removed, and another one added: the operator's remedy",
    MoveUrl "move-url": "a member gets other peer URLs",
    RemovedReturns "removed-returns": "a removed member is started again: it is refused, and stops",
    RollingRestart "rolling-restart": "every member is stopped in order, one after the other, and started again",
    Upgrade "upgrade": "the cluster begins on the previous release; members are upgraded and rolled back, and the upgrade is finalized",
    GroupCreate "group-create": "a keyspace begins while clients use the others",
    GroupDestroy "group-destroy": "a keyspace ends while clients use it, or while its state is being fetched",
    GroupHistory "group-history": "a keyspace is told to keep more or less history than the others",
    GroupSuspend "group-suspend": "a keyspace refuses its clients for a while, and none of its leases ends",
    GroupMove "group-move": "keyspaces on some members only are pinned, drained and spread, and leave who is away",
    // Only in the `servers` tier.
    Stop "stop": "a server is asked to stop as by SIGTERM, and does in time",
    LostAnswer "lost-answer": "a member has answered and the client never hears of it",
    Garbled "garbled": "a bit changes between two members: the stream ends, and nothing else comes of it",
    Stranger "stranger": "somebody who is no member calls at a peer address with rubbish, silence or another version",
    WallJump "wall-jump": "the wall clock jumps by hours: nothing that is promised may depend on it",
    Operator "operator": "an operator backs up, loses and restores a cluster under writes; it matters with each restore",
    WrongFlags "wrong-flags": "the operator starts a member with a wrong flag; it matters when the start is refused",
    MixedRestore "mixed-restore": "the operator restores one member from another backup than its peers, or not at all",
    Takeover "takeover": "the operator restores a member with etcd's tool, and the member converts the directory",
    BackupOutage "backup-outage": "the operator's continuous backup is killed or stopped, or its object store is down",
}

impl Fault {
    /// Returns whether the fault exists only in the `servers` tier. `servers::plan` draws these
    /// faults separately.
    pub fn is_servers_only(self) -> bool {
        use Fault::*;
        matches!(self, Stop | LostAnswer | Garbled | Stranger | WallJump)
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

    /// Returns whether the fault is enabled in fewer runs than usual. Such a fault dominates a run,
    /// so at the usual rate of one run in three, too few runs would test anything else.
    pub fn is_rare(self) -> bool {
        use Fault::*;
        matches!(self, TurnReplay | LogStall | ApplyStall | StandAlone | Inherited)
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
                | Fault::Upgrade
        ) && !self.is_servers_only()
    }
}

/// How often each fault was injected ("fired"), and how often it had an observable effect
/// ("mattered").
pub type Counters = quorate_dst::kit::faults::Counters<Fault>;

/// Defines `Act`, and the parser that reads an `Act` from a tape (a run's recorded decisions). Each
/// field must implement `Field`.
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
    /// Copies the disk of `member` as a source of stale data, and schedules `Act::Damage` for
    /// `wait_us` later.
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
    /// Removes a member that has lost its disk, and adds a replacement.
    Remedy {
        draw: u64,
        tries: u64,
    },
    /// Crashes one member, as one step of `Waves`, which crashes all members in turn.
    Wave {
        member: usize,
        down_us: u64,
    },
    /// Changes the membership or the catalogue of groups (`World::change_members`).
    Members {
        fault: Fault,
        draw: u64,
    },
}
}

/// Maps `draw` to a duration between `low` and `high`, where every doubling is equally likely.
pub fn log_uniform(draw: u64, low: u64, high: u64) -> u64 {
    let doublings = u64::from((high / low).ilog2()) + 1;
    let base = low << (draw % doublings);
    (base + (draw >> 8) % base).min(high)
}

/// Chooses random fault actions (`Act`) from the enabled faults, one per round. Each round has its
/// own random generator.
pub struct Nemesis {
    key: u64,
    turns: u64,
    rng: Prng,
    choices: Vec<Fault>,
}

impl Nemesis {
    pub fn new(plan: &Plan) -> Nemesis {
        let choices = Fault::ALL.iter().copied().filter(|f| f.is_act() && plan.on(*f)).collect();
        Nemesis { key: plan.name.key("nemesis"), turns: 0, rng: plan.stream("nemesis"), choices }
    }

    /// Reseeds the nemesis for its next fault action. Returns the seed, which also determines that
    /// action's random details.
    pub fn turn(&mut self) -> u64 {
        self.turns += 1;
        let word = seed::at(self.key, self.turns);
        self.rng = Prng::new(word);
        word
    }

    /// Draws the time until the next fault action.
    pub fn gap_us(&mut self, plan: &Plan) -> u64 {
        self.rng.between(plan.fault_gap_us / 4, plan.fault_gap_us * 2)
    }

    /// Draws the next fault action for a cluster of `members` members.
    pub fn next(&mut self, plan: &Plan, members: usize) -> Option<Act> {
        // Draw all random numbers first, so that they do not depend on which fault action is
        // chosen.
        let rng = &mut self.rng;
        let (what, heal) = (rng.next_u64(), rng.chance(1, 3));
        let (a, b) = (rng.next_u64(), rng.next_u64());
        let tick = plan.tick_us;
        let time = rng.between(tick, plan.election_us() * 4);
        let n = members as u64;
        let c = rng.next_u64();
        let member = (a % n) as usize;
        // In a one-member cluster `other` equals `member`, and link faults have no effect.
        let other = ((a % n + 1 + b % (n - 1).max(1)) % n) as usize;
        if heal {
            return Some(Act::Heal);
        }
        if self.choices.is_empty() {
            return None;
        }
        Some(match self.choices[(what % self.choices.len() as u64) as usize] {
            Fault::Partition => Act::Partition { side: 1 + b % ((1u64 << n) - 2).max(1).max(1) },
            Fault::OneWay => Act::OneWay { from: member, to: other },
            Fault::IsolateLeader => Act::IsolateLeader,
            Fault::SlowLink => Act::SlowLink { from: member, to: other },
            Fault::Minority => Act::Minority { draw: c },
            Fault::Bridge => Act::Bridge { middle: member, side: b },
            Fault::Ring => Act::Ring,
            Fault::GroupPartition => {
                Act::GroupPartition { draw: c, side: 1 + b % ((1u64 << n) - 2).max(1) }
            }
            Fault::Flapping => Act::Flap {
                member,
                other: c.is_multiple_of(2).then_some(other),
                // The period is 0.25 to 1.25 election timeouts, so that the link toggles at about
                // the time when a follower gives up on its leader.
                period_us: plan.election_us() * (2 + c / 2 % 9) / 8,
                turns: 4 + c % 12,
            },
            Fault::Swizzle => Act::Swizzle { draw: c },
            Fault::Reset => Act::Reset { a: member, b: other },
            Fault::OneSideClosed => Act::OneSideClosed { from: member, to: other },
            Fault::HalfOpen => Act::HalfOpen { member, down_us: time },
            Fault::DeafPeer => {
                Act::DeafPeer { member, for_us: log_uniform(c, SECOND, 120 * SECOND) }
            }
            Fault::LongPause => {
                Act::LongPause { member, for_us: log_uniform(c, 10 * MS, 60 * SECOND) }
            }
            Fault::FreezeAll => Act::FreezeAll { for_us: log_uniform(c, 10 * MS, 600 * SECOND) },
            Fault::IoError => Act::IoError { member, draw: c, down_us: time },
            Fault::NoSpace => Act::NoSpace { member, slack: c % (64 << 10), for_us: time * 2 },
            fault @ (Fault::BitRot
            | Fault::LatentSector
            | Fault::ZeroedPage
            | Fault::StalePage
            | Fault::Misdirected) => Act::LookAtDisk { member, fault, draw: c, wait_us: time },
            Fault::TickStarvation => Act::StarveTicks { member, for_us: time },
            Fault::LeaderStall => Act::LeaderStall { for_us: log_uniform(c, SECOND, 60 * SECOND) },
            Fault::Crash => Act::Crash { member, down_us: time },
            Fault::CrashInWrite => {
                Act::CrashInWrite { member, after_ops: 1 + b % 40, down_us: time }
            }
            Fault::CrashBetween => Act::CrashBetween { member, after: 1 + b % 60, down_us: time },
            Fault::CrashRare => Act::CrashRare { member, draw: c, down_us: time },
            Fault::Pause => Act::Pause { member, for_us: time },
            Fault::QuorumEdge => Act::QuorumEdge { down_us: time * 2 },
            Fault::QuorumLoss => Act::QuorumLoss { down_us: time * 2 },
            Fault::Transfer => Act::Transfer { to: member },
            Fault::Defragment => Act::Defragment { member },
            Fault::SlowDisk => Act::SlowDisk { member, for_us: time },
            Fault::DiskError => Act::DiskError { member, down_us: time },
            Fault::Wipe => Act::Wipe { member },
            Fault::ForeignPeer => Act::ForeignPeer { member, for_us: time },
            Fault::MidStream => Act::MidStream { member, for_us: tick + time / 8 },
            Fault::OldId => Act::OldId { member },
            Fault::OtherClusterDir => Act::OtherClusterDir { member },
            Fault::OtherMemberDir => Act::OtherMemberDir { member, of: other },
            Fault::OlderStore => Act::OlderStore { member },
            Fault::Restored => Act::Restored { survivor: member, draw: c },
            Fault::Waves => Act::Waves { first: member, down_us: time },
            Fault::JointLoss => Act::JointLoss { draw: c, tries: 12, down_us: time * 2 },
            Fault::Remedy => Act::Remedy { draw: c, tries: 12 },
            about @ (Fault::AddVoter
            | Fault::AddLearner
            | Fault::Promote
            | Fault::Remove
            | Fault::Replace
            | Fault::JointChange
            | Fault::MoveUrl
            | Fault::RemovedReturns
            | Fault::RollingRestart
            | Fault::GroupCreate
            | Fault::GroupDestroy
            | Fault::GroupMove
            | Fault::GroupHistory
            | Fault::GroupSuspend) => Act::Members { fault: about, draw: c },
            property => unreachable!("{} is not an act (is_act)", property.name()),
        })
    }
}
