//! The network between members: directed links, each with its own state, delays and faults.
//!
//! An open link delivers each message after a random delay, and in order unless the run enables
//! reordering. A message is lost if its link is cut when it is due to arrive. A clogged link holds
//! messages back, up to the limits of the sender's outbox. Resetting a link loses the messages in
//! flight.
//!
//! Two processes must perform a handshake before any message is delivered between them. They repeat
//! it after either process restarts or the link is reset. The engine's own code decides whether to
//! accept a peer, and this module only records the result.

mod connections;
mod frame_filter;

pub use connections::SILENCE_US;

use super::faults::{Counters, LinkFault};
use super::seed::{self, Seed};
use super::tape::{Decision, MessageFault, MessageFaults, SendTime};
use super::{MS, SECOND};
use bytes::Bytes;
use connections::Connections;
use frame_filter::{Class, OutboxBounds, Waiting};
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::types::{GroupId, MessageBody};
use quorate_raft::types::prng::Prng;

/// Maximum number of members in a run, including removed ones. The network has links for this many.
pub const SLOTS_MAX: usize = 12;
/// Maximum delay that the `heavy-tail` fault gives a message.
const HEAVY_US_MAX: u64 = 2 * SECOND;
/// Maximum time between a member becoming leader and the arrival of a duplicate message that the
/// `turn-replay` fault has held back for that moment.
const LEADER_REPLAY_US_MAX: u64 = 400 * MS;

/// Delays of one link, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Delay {
    /// The minimum delay of every message.
    pub min_us: u64,
    /// The mean of the random delay that is added to `min_us`.
    pub mean_us: u64,
    /// One message in this many is delayed by up to `tail_us` more. 0 means never.
    pub tail_one_in: u64,
    /// The maximum extra delay of the messages that `tail_one_in` selects.
    pub tail_us: u64,
}

crate::fields_of!(Delay: min_us mean_us tail_one_in tail_us);

/// A function that returns the group, if any, that an encoded `NodeMessage::Extension` concerns.
pub type ExtensionGroup = fn(&Bytes) -> Option<GroupId>;

/// A temporary blockage of a link. Messages wait in the sender's outbox until `until_us`, and are
/// dropped if the outbox is full.
#[derive(Clone, Copy, Debug)]
struct Clog<F> {
    until_us: u64,
    why: F,
    waiting: Waiting,
}

#[derive(Clone, Copy, Debug)]
struct Link<F> {
    /// The fault that cut the link, if any.
    cut: Option<F>,
    /// Bitmask of the groups whose messages the link drops.
    groups_cut: u64,
    slow: bool,
    clogged: Option<Clog<F>>,
    /// Latest arrival time of any message sent so far. On an ordered link, no later message arrives
    /// earlier.
    busy_until_us: u64,
    /// Send time of the latest message, and its sequence number among the messages sent at that
    /// time.
    newest: SendTime,
    /// Number of the current connection. A reset increments it, and messages sent on an earlier
    /// connection are lost.
    stream: u64,
    /// The fault that most recently reset the link's connection.
    reset_by: Option<F>,
}

impl<F: LinkFault> Link<F> {
    const OPEN: Link<F> = Link {
        cut: None,
        groups_cut: 0,
        slow: false,
        clogged: None,
        busy_until_us: 0,
        newest: (0, 0),
        stream: 0,
        reset_by: None,
    };

    /// Returns the fault that currently affects the link, if any.
    fn active_fault(&self) -> Option<F> {
        self.cut
            .or(self.clogged.map(|clog| clog.why))
            .or((self.groups_cut != 0).then_some(F::GROUP_PARTITION))
            .or(self.slow.then_some(F::SLOW_LINK))
    }

    fn reset(&mut self, why: F) {
        self.stream += 1;
        self.reset_by = Some(why);
        self.clogged = None;
        self.busy_until_us = 0;
    }

    fn clog(&mut self, now_us: u64, until_us: u64, why: F) {
        let later = self.clogged.is_some_and(|c| c.until_us >= until_us);
        if until_us > now_us && !later {
            let waiting = self.clogged.map_or(Waiting::default(), |c| c.waiting);
            self.clogged = Some(Clog { until_us, why, waiting });
        }
    }
}

/// The simulated network: all links of a run. `F` is the simulator's fault enum.
pub struct Net<F> {
    links: Vec<Link<F>>,
    connections: Connections,
    delay: Delay,
    heavy_tail: bool,
    ordered: bool,
    drop_one_in: u64,
    duplicate_one_in: u64,
    replay_one_in: u64,
    leader_replay_one_in: u64,
    delays_key: u64,
    faults_key: u64,
    classes_key: u64,
    fates: MessageFaults,
    extension_group: ExtensionGroup,
    /// The class of messages that the `drop-class` fault affects, and its rate `n`. The fault drops
    /// one in `n` messages of that class.
    drop_class: Option<(Class, u64)>,
    outbox: OutboxBounds,
    /// Whether a fault-free phase is in progress. Links are then open, ordered and lossless.
    is_fault_free: bool,
    /// See `Net::last_replayed_transfer_us`.
    last_replayed_transfer_us: u64,
}

/// A message in flight: the original, or a duplicate that a fault created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flight<F> {
    /// The arrival time. A duplicate from the `turn-replay` fault is an exception: it is held until
    /// its receiver becomes leader, and is then delayed by `arrives_us` minus its send time.
    pub arrives_us: u64,
    /// The fault that created this duplicate, or `None` for the original message. A duplicate from
    /// `late-replay` or `turn-replay` is delivered even after its connection has closed.
    pub copy: Option<F>,
    /// The number of the connection that carries the message. Pass it to `Net::arrives`.
    pub stream: u64,
}

impl<F: LinkFault> Net<F> {
    /// Creates a network with the faults for which `is_on` is true, at rates drawn from `seed`.
    pub fn new<P>(
        seed: &Seed<P>,
        delay: Delay,
        is_on: impl Fn(F) -> bool,
        fates: MessageFaults,
        extension_group: ExtensionGroup,
    ) -> Net<F> {
        let mut shape = seed.stream("net-shape");
        let mut more = seed.stream("net-more");
        let class = Class::ALL[more.below(Class::ALL.len() as u64) as usize];
        let class_one_in = [1, 2, 5][more.below(3) as usize];
        let outbox = OutboxBounds {
            messages: [8, 100, 16_384][more.below(3) as usize],
            bytes: [1 << 10, 64 << 10, 32 << 20][more.below(3) as usize],
        };
        let leader_replay_one_in = match seed.stream("net-turns").below(3) {
            _ if !is_on(F::TURN_REPLAY) => 0,
            0 => 3,
            1 => 20,
            _ => 100,
        };
        let mut rate = |fault: F, from: &[u64]| {
            let drawn = from[shape.below(from.len() as u64) as usize];
            if is_on(fault) { drawn } else { 0 }
        };
        Net {
            links: vec![Link::OPEN; SLOTS_MAX * SLOTS_MAX],
            connections: Connections::default(),
            delay,
            heavy_tail: is_on(F::HEAVY_TAIL),
            ordered: !is_on(F::REORDER),
            drop_one_in: rate(F::DROP, &[5, 20, 100]),
            duplicate_one_in: rate(F::DUPLICATE, &[3, 20, 100]),
            replay_one_in: rate(F::LATE_REPLAY, &[8, 50, 200, 1_000]),
            leader_replay_one_in,
            delays_key: seed.key("net-delays"),
            faults_key: seed.key("net-faults"),
            classes_key: seed.key("net-classes"),
            fates,
            extension_group,
            drop_class: is_on(F::DROP_CLASS).then_some((class, class_one_in)),
            outbox,
            is_fault_free: false,
            last_replayed_transfer_us: 0,
        }
    }

    fn at(&self, from: usize, to: usize) -> usize {
        debug_assert!(from < SLOTS_MAX && to < SLOTS_MAX, "a member number exceeds SLOTS_MAX");
        from * SLOTS_MAX + to
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link<F> {
        let at = self.at(from, to);
        &mut self.links[at]
    }

    /// Cuts a directed link because of the fault `why`.
    pub fn cut(&mut self, from: usize, to: usize, why: F) {
        self.link(from, to).cut = Some(why);
    }
    /// Restores a link, if the fault `why` cut it.
    pub fn restore_link(&mut self, from: usize, to: usize, why: F) {
        let link = self.link(from, to);
        if link.cut == Some(why) {
            link.cut = None;
        }
    }
    /// Makes a directed link drop the messages of `group`.
    pub fn cut_group(&mut self, from: usize, to: usize, group: GroupId) {
        self.link(from, to).groups_cut |= 1 << (group.0 % 64);
    }
    /// Holds back messages on the link until `until_us`.
    pub fn clog(&mut self, now_us: u64, from: usize, to: usize, until_us: u64, why: F) {
        self.link(from, to).clog(now_us, until_us, why);
    }
    /// Changes the usual delay of all links. Messages in flight keep theirs.
    pub(crate) fn set_delay(&mut self, delay: Delay) {
        self.delay = delay;
    }
    /// Makes a directed link slow until the network heals.
    pub fn slow(&mut self, from: usize, to: usize) {
        self.link(from, to).slow = true;
    }
    /// Repairs every link that is cut, slow or clogged. Random message loss and reordering
    /// continue, if the run enables them.
    pub fn heal(&mut self) {
        for at in 0..self.links.len() {
            let link = &mut self.links[at];
            link.cut = None;
            link.groups_cut = 0;
            link.slow = false;
            // Reset a clogged link, which drops its held-back messages. Otherwise later messages
            // would have to wait behind them.
            if let Some(clog) = link.clogged {
                let (from, to) = (at / SLOTS_MAX, at % SLOTS_MAX);
                self.reset(from, to, clog.why);
            }
        }
        for member in 0..SLOTS_MAX {
            self.clear_connection_faults(member);
        }
    }
    /// Returns whether a fault-free phase is in progress.
    pub fn is_fault_free(&self) -> bool {
        self.is_fault_free
    }
    /// Starts or ends a fault-free phase, without loss, duplication or reordering. Starting one
    /// heals all links.
    pub fn set_fault_free(&mut self, is_fault_free: bool) {
        self.is_fault_free = is_fault_free;
        if is_fault_free {
            self.heal();
        }
    }
    /// Returns when the last message in flight arrives, not counting duplicates. Healing a link does
    /// not speed up such a message, and later messages wait behind it.
    pub fn busy_until_us(&self) -> u64 {
        self.links.iter().map(|link| link.busy_until_us).max().unwrap_or(0)
    }
    /// Returns when the last late duplicate of a `TimeoutNow` message arrives. If the leader's term
    /// has not changed by then, the duplicate starts an election, even in a fault-free phase.
    pub fn last_replayed_transfer_us(&self) -> u64 {
        self.last_replayed_transfer_us
    }
    /// Returns whether a directed link is not cut.
    pub fn open(&self, from: usize, to: usize) -> bool {
        self.links[self.at(from, to)].cut.is_none()
    }
    /// Returns each link that is cut, as sender, receiver and fault.
    pub fn cuts(&self) -> Vec<(usize, usize, F)> {
        let cut = |(at, link): (usize, &Link<F>)| Some((at / SLOTS_MAX, at % SLOTS_MAX, link.cut?));
        self.links.iter().enumerate().filter_map(cut).collect()
    }

    /// Returns the fault that currently affects the link, if any.
    pub fn active_fault(&self, from: usize, to: usize) -> Option<F> {
        self.links[self.at(from, to)].active_fault()
    }
    /// Returns each link that a fault affects, as sender, receiver and fault.
    pub fn active_faults(&self) -> impl Iterator<Item = (usize, usize, F)> + '_ {
        // Keep this to a single pass over the links, because it runs after every simulated event.
        let troubled = |(at, link): (usize, &Link<F>)| {
            link.active_fault().map(|fault| (at / SLOTS_MAX, at % SLOTS_MAX, fault))
        };
        self.links.iter().enumerate().filter_map(troubled)
    }
    /// Draws a message's normal delay. On a slow link, every message is slow.
    fn usual_us(&self, noise: &mut Prng, slow: bool) -> u64 {
        let delay = self.delay;
        // Multiplying two uniform random numbers is a cheap way to get a skewed distribution. The
        // mean of `skewed` is `mean_us`.
        let skewed = noise.below(2 * delay.mean_us + 1) * (1 + noise.below(3)) / 2;
        let base = delay.min_us + skewed;
        // A slow link multiplies the delay by 20, and the `heavy-tail` fault by up to 512. Use the
        // larger of the two delays. Multiplying by both factors would block an ordered link until
        // long after the network heals.
        let heavy = if self.heavy_tail && !self.is_fault_free {
            // Multiply the delay by 1 with probability 1/2, by 2 with probability 1/4, by 4 with
            // probability 1/8, and so on.
            (base << noise.next_u64().leading_zeros().min(9)).min(HEAVY_US_MAX)
        } else {
            0
        };
        if slow { base * 20 + 50 * MS } else { base }.max(heavy)
    }

    /// Returns the faults that affect one message. In a replay they come from the recorded run.
    /// Otherwise they are drawn from a generator seeded with the message's link and send time.
    fn faults_of(&mut self, from: usize, to: usize, at: SendTime) -> Vec<MessageFault> {
        if self.is_fault_free {
            return Vec::new();
        }
        if let Some(scripted) = self.fates.scripted((from, to), at) {
            return scripted;
        }
        let mut rng = Prng::new(message_seed(self.faults_key, from, to, at));
        let mut roll = |one_in: u64| {
            // Draw a number even for a disabled fault (`one_in` is 0), so that disabling one fault
            // does not change the random numbers of the other faults.
            let draw = rng.next_u64();
            (one_in > 0 && draw.is_multiple_of(one_in)).then_some(draw / one_in.max(1))
        };
        let mut fates = Vec::new();
        fates.extend(roll(self.drop_one_in).map(|_| MessageFault::Drop));
        fates.extend(roll(self.duplicate_one_in).map(|_| MessageFault::Duplicate));
        let replay = roll(self.replay_one_in);
        fates.extend(replay.map(|draw| MessageFault::Replay(10 * MS + draw % (8 * SECOND))));
        // Occasionally add up to `tail_us` to the message's delay. This extra delay is not
        // multiplied on a slow link. On a link that delivers in order, such a long delay would hold
        // up all later messages until long after the network heals.
        let tail = roll(self.delay.tail_one_in);
        fates.extend(tail.map(|draw| MessageFault::Late(draw % self.delay.tail_us.max(1))));
        let leader_replay = roll(self.leader_replay_one_in);
        fates.extend(
            leader_replay.map(|draw| MessageFault::LeaderReplay(draw % LEADER_REPLAY_US_MAX)),
        );
        for fate in &fates {
            self.fates.keep((from, to), at, *fate);
        }
        fates
    }

    /// Removes and returns the message faults that this run has recorded, in order.
    pub fn take_message_faults(&mut self) -> Vec<Decision> {
        match &mut self.fates {
            MessageFaults::Drawn(Some(kept)) => std::mem::take(kept),
            _ => Vec::new(),
        }
    }

    /// Applies the faults that drop only some of a frame's messages, before the frame is sent. A
    /// message is dropped if the link is cut for its group, if `drop-class` selects it, or if it
    /// overflows the outbox of a clogged link. Returns the remaining messages, and whether the
    /// outbox overflowed.
    pub fn filter_frame(
        &mut self,
        now_us: u64,
        from: usize,
        to: usize,
        message: NodeMessage,
        counters: &mut Counters<F>,
    ) -> (Option<NodeMessage>, bool) {
        let at = self.at(from, to);
        let mut link = self.links[at];
        if link.clogged.is_some_and(|clog| clog.until_us <= now_us) {
            link.clogged = None;
        }
        let class = self.drop_class.filter(|_| !self.is_fault_free);
        let mut full = false;
        let kept = if link.groups_cut == 0 && link.clogged.is_none() && class.is_none() {
            Some(message)
        } else {
            let moment = (now_us, link.newest.1 + 1);
            let mut draws = Prng::new(message_seed(self.classes_key, from, to, moment));
            let bounds = self.outbox;
            frame_filter::filter_frame(message, self.extension_group, |part| {
                if part.group.is_some_and(|g| link.groups_cut >> (g.0 % 64) & 1 == 1) {
                    counters.mattered(F::GROUP_PARTITION);
                    return false;
                }
                if let Some((class, one_in)) = class
                    && part.class == Some(class)
                    && draws.chance(1, one_in)
                {
                    counters.fired(F::DROP_CLASS);
                    counters.mattered(F::DROP_CLASS);
                    return false;
                }
                let Some(clog) = &mut link.clogged else { return true };
                counters.mattered(clog.why);
                let fits = clog.waiting.take(bounds, part.urgent, part.cost);
                full |= !fits;
                fits
            })
        };
        self.links[at] = link;
        (kept, full)
    }

    /// Sends a message, and returns what is now in flight: the message itself unless it was lost,
    /// and any duplicates that faults created.
    pub fn send(
        &mut self,
        now_us: u64,
        from: usize,
        to: usize,
        message: &NodeMessage,
        counters: &mut Counters<F>,
    ) -> Vec<Flight<F>> {
        self.send_delayed(now_us, from, to, message, 0, counters)
    }

    /// Like `send`, but the message takes `extra_us` longer than usual.
    pub(crate) fn send_delayed(
        &mut self,
        now_us: u64,
        from: usize,
        to: usize,
        message: &NodeMessage,
        extra_us: u64,
        counters: &mut Counters<F>,
    ) -> Vec<Flight<F>> {
        let at = self.at(from, to);
        if let Some(why) = self.links[at].cut {
            counters.mattered(why);
            return Vec::new();
        }
        let link = &mut self.links[at];
        let nth = if link.newest.0 == now_us { link.newest.1 + 1 } else { 0 };
        link.newest = (now_us, nth);
        let moment = link.newest;
        let fates = self.faults_of(from, to, moment);
        let mut noise = Prng::new(message_seed(self.delays_key, from, to, moment));
        let stream = self.links[at].stream;
        let repeatable = is_repeatable(message);
        let mut out = Vec::new();
        if fates.contains(&MessageFault::Drop) {
            counters.fired(F::DROP);
            counters.mattered(F::DROP);
        } else {
            let slow = self.links[at].slow;
            if slow {
                counters.mattered(F::SLOW_LINK);
            }
            let late_us: u64 =
                fates.iter().map(|f| if let MessageFault::Late(us) = f { *us } else { 0 }).sum();
            let mut arrives_us = now_us + self.usual_us(&mut noise, slow) + late_us + extra_us;
            if self.ordered || self.is_fault_free {
                arrives_us = arrives_us.max(self.links[at].busy_until_us);
            } else if arrives_us < self.links[at].busy_until_us {
                counters.fired(F::REORDER);
                counters.mattered(F::REORDER);
            }
            if let Some(clog) = self.links[at].clogged {
                arrives_us = arrives_us.max(clog.until_us);
            }
            self.links[at].busy_until_us = self.links[at].busy_until_us.max(arrives_us);
            out.push(Flight { arrives_us, copy: None, stream });
        }
        for fate in fates.into_iter().filter(|_| repeatable) {
            let (after_us, copy) = match fate {
                MessageFault::Duplicate => (self.usual_us(&mut noise, false), F::DUPLICATE),
                MessageFault::Replay(after_us) => (after_us, F::LATE_REPLAY),
                MessageFault::LeaderReplay(_) if !is_for_leaders(message) => continue,
                MessageFault::LeaderReplay(after_us) => (after_us, F::TURN_REPLAY),
                MessageFault::Drop | MessageFault::Late(_) => continue,
            };
            if copy == F::LATE_REPLAY && is_transfer(message) {
                self.last_replayed_transfer_us =
                    self.last_replayed_transfer_us.max(now_us + after_us);
            }
            counters.fired(copy);
            out.push(Flight { arrives_us: now_us + after_us, copy: Some(copy), stream });
        }
        out
    }

    /// Returns a bitmask that summarizes the links among the first `members` members, for coverage
    /// tracking. Bit 0 is set if any link is cut, and bit 2 if any is slow. The other bits are 0.
    pub fn fault_bits(&self, members: usize) -> u64 {
        let links = self.links.chunks(SLOTS_MAX).take(members).flat_map(|from| &from[..members]);
        links.fold(0, |bits, link| bits | u64::from(link.cut.is_some()) | u64::from(link.slow) << 2)
    }

    /// Checks whether a message sent on connection number `stream` can be delivered now. If not,
    /// returns the fault that causes its loss.
    pub fn arrives(&self, from: usize, to: usize, stream: u64) -> Result<(), F> {
        let link = &self.links[self.at(from, to)];
        if let Some(why) = link.reset_by
            && link.stream != stream
        {
            return Err(why);
        }
        link.cut.map_or(Ok(()), Err)
    }
}

/// Returns whether the simulator may duplicate the message. A duplicate of a proposal or membership
/// request would be a second command, so these are excluded. So are the resent ones, which a member
/// recognizes only for a peer's latest processes. All other messages must be idempotent.
fn is_repeatable(message: &NodeMessage) -> bool {
    match message {
        NodeMessage::Raft(messages) => {
            !messages.iter().any(|m| matches!(m.body, MessageBody::Propose { .. }))
        }
        NodeMessage::MembershipRequest { .. }
        | NodeMessage::ResentProposal { .. }
        | NodeMessage::ResentChange { .. } => false,
        NodeMessage::InTerm { message, .. } => is_repeatable(message),
        _ => true,
    }
}

/// Returns whether `message` contains a Raft reply that only a leader or candidate acts on, such as
/// a vote or an acknowledgement.
fn is_for_leaders(message: &NodeMessage) -> bool {
    let NodeMessage::Raft(messages) = message else { return false };
    messages.iter().any(|message| {
        matches!(
            message.body,
            MessageBody::AppendReply { .. }
                | MessageBody::HeartbeatReply { .. }
                | MessageBody::VoteReply { .. }
                | MessageBody::PreVoteReply { .. }
                | MessageBody::SnapshotRefused { .. }
        )
    })
}

fn is_transfer(message: &NodeMessage) -> bool {
    let NodeMessage::Raft(messages) = message else { return false };
    messages.iter().any(|message| matches!(message.body, MessageBody::TimeoutNow))
}

/// Returns the seed for the random decisions about one message.
fn message_seed(key: u64, from: usize, to: usize, (at_us, nth): SendTime) -> u64 {
    let link = (from * 64 + to) as u64;
    seed::at(seed::at(key, at_us), link << 32 | u64::from(nth))
}
