//! Carries the messages in the groups' outboxes (`managed::outbox`) to their receivers.
//!
//! ```text
//! sender's leader ──parcel──► a host of the receiver ──proposals──► receiver's log
//!        ◄───────────receipt────────────┘
//!        └──proposal──► sender's log, which removes the messages
//! ```
//!
//! A lane has one parcel on its way at a time. Nothing here is needed for safety: any step may be lost or
//! repeated, also by a deposed leader, because the receiver's state decides what it applies.

use super::message::{Parcel, PeerMessage};
use super::{admit, hold, send, time};
use crate::core::Core;
use crate::managed::outbox::{Lane, Position, Receipt, Stream, Unacknowledged};
use crate::managed::{Answer, Command, Managed, Operation, RequestError};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, NodeId, Phase};
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A group refuses its clients' commands while its outbox is this large.
const OUTBOX_BYTES_MAX: u64 = 4 << 20;
/// It refuses messages only at this multiple, so that two full groups still take each other's.
const MESSAGE_ALLOWANCE: u64 = 4;
/// The pause before a parcel is sent again doubles this often, from a quarter of an election timeout. A
/// parcel that comes again too early is ignored.
const DOUBLINGS_MAX: u32 = 3;
/// A lane is logged after this many attempts.
const ATTEMPTS_BEFORE_WARNING: u32 = 10;
/// Those attempts take about this many election timeouts.
const TIMEOUTS_BEFORE_WARNING: u64 = 15;

#[derive(Debug, Default)]
pub(super) struct Relay {
    /// The replicas on this member that have messages.
    outboxes: BTreeMap<GroupId, Outbox>,
    /// Saves searches of the catalogue. An entry may be outdated.
    receivers: BTreeMap<Arc<str>, GroupId>,
    /// The parcels that this member has proposed, by the sequence number of their last proposal.
    proposed: BTreeMap<u64, Proposed>,
    /// That number for each of their streams.
    streams: BTreeMap<Stream, u64>,
    /// The ticks in which messages have waited for the cluster version.
    ticks_held: u64,
}

#[derive(Debug, Default)]
struct Outbox {
    pending: Arc<Unacknowledged>,
    progress: BTreeMap<Arc<str>, Progress>,
    /// The proposal of the latest receipts.
    acknowledgement: Option<u64>,
}

/// What a leader knows of one lane.
#[derive(Debug, Default)]
struct Progress {
    /// The receiver has applied the lane up to this message.
    received: Option<(Stream, Position)>,
    attempts: u32,
    retry_ms: u64,
}

#[derive(Debug)]
struct Proposed {
    from: NodeId,
    sender: GroupId,
    receipt: Receipt,
}

impl Progress {
    /// Returns how many of the lane's first messages have been received.
    fn count(&self, lane: &Lane) -> usize {
        let Some((stream, position)) = self.received else { return 0 };
        lane.head.iter().take_while(|it| it.stream == stream && it.position <= position).count()
    }
}

impl Relay {
    pub fn pending(&self, group: GroupId) -> Option<&Unacknowledged> {
        self.outboxes.get(&group).map(|outbox| &*outbox.pending)
    }

    /// Refuses a command that may add to a full outbox.
    #[inline]
    pub fn check_room<C>(
        &self,
        group: GroupId,
        operation: &Operation<C>,
    ) -> Result<(), RequestError> {
        let Some(pending) = self.pending(group) else { return Ok(()) };
        let is_message = matches!(operation, Operation::Deliver { .. });
        let bytes_max = buggify::limit("outbox-bytes", OUTBOX_BYTES_MAX, 4 << 10);
        if pending.bytes < bytes_max * if is_message { MESSAGE_ALLOWANCE } else { 1 } {
            return Ok(());
        }

        let oldest = pending.lanes.iter().min_by_key(|(_, lane)| lane.head[0].position);
        let receiver = oldest.map(|(name, _)| name.to_string()).unwrap_or_default();
        Err(RequestError::OutboxFull { receiver })
    }

    pub fn on_request_ended(&mut self, seq: u64) {
        if let Some(proposed) = self.proposed.remove(&seq) {
            self.streams.remove(&proposed.receipt.stream);
        }
    }

    /// Makes every lane due, because what has kept its last parcel from being proposed has ended.
    pub fn hurry(&mut self) {
        let lanes = self.outboxes.values_mut().flat_map(|outbox| outbox.progress.values_mut());
        lanes.for_each(|progress| progress.retry_ms = 0);
    }
}

/// Follows a batch of the group.
#[inline]
pub(super) fn on_changes(
    core: &mut Core<Managed>,
    group: GroupId,
    pending: Option<Arc<Unacknowledged>>,
) {
    let outboxes = &mut core.extension.relay.outboxes;
    let Some(pending) = pending else {
        outboxes.remove(&group);
        return;
    };

    let outbox = outboxes.entry(group).or_default();
    outbox.progress.retain(|name, _| pending.lanes.contains_key(name));
    outbox.pending = pending;
    send_parcels(core, group);
}

pub(super) fn tick(core: &mut Core<Managed>) {
    for group in Vec::from_iter(core.extension.relay.outboxes.keys().copied()) {
        if core.leads(group).is_none() {
            core.extension.relay.outboxes.remove(&group);
        }
        acknowledge(core, group);
        send_parcels(core, group);
    }

    if core.root().version < ClusterVersion::V6 && !core.extension.relay.outboxes.is_empty() {
        core.extension.relay.ticks_held += 1;
        let election_ticks = u64::from(core.config().election_ticks);
        if core.extension.relay.ticks_held == TIMEOUTS_BEFORE_WARNING * election_ticks {
            tracing::warn!(
                "commands between groups wait until every initial member has started, and any \
                 upgrade of the engine is finalized"
            );
        }
    }
}

fn is_paused(core: &Core<Managed>) -> bool {
    core.root().version < ClusterVersion::V6 || hold::is_on(core)
}

/// An import sends nothing before it has ended, because it may still fail.
fn is_relayed_here(core: &Core<Managed>, group: GroupId) -> bool {
    core.leads(group) == Some(true)
        && !is_paused(core)
        && core.check_open(group).is_ok()
        && !core.extension.divergence.groups.contains_key(&group)
}

/// Sends the next parcel of each lane that is due.
fn send_parcels(core: &mut Core<Managed>, sender: GroupId) {
    if !is_relayed_here(core, sender) {
        return;
    }
    let (now_ms, election_ms) = (core.now_ms(), core.config().election_ms());
    let Some(outbox) = core.extension.relay.outboxes.get_mut(&sender) else { return };

    let mut due = Vec::new();
    for (name, lane) in &outbox.pending.lanes {
        let progress = outbox.progress.entry(name.clone()).or_default();
        if progress.retry_ms > now_ms {
            continue;
        }

        // The messages of a new stream wait until those of the old one have been removed.
        let (received, rest) = lane.head.split_at(progress.count(lane));
        let rest = rest.iter().take_while(|it| it.stream == lane.head[0].stream);
        let messages = Vec::from_iter(rest.cloned());
        if messages.is_empty() {
            continue;
        }

        progress.retry_ms = now_ms + (election_ms << progress.attempts.min(DOUBLINGS_MAX)) / 4;
        progress.attempts += 1;
        let after = received.last().map(|message| message.position).unwrap_or_default();
        due.push((name.clone(), progress.attempts, after, messages));
    }

    for (name, attempts, after, messages) in due {
        let receiver = find_receiver(core, &name);
        if attempts == ATTEMPTS_BEFORE_WARNING {
            let (group, exists) = (core.root().catalogue.name_of(sender), receiver.is_some());
            let receiver = &*name;
            tracing::warn!(group, receiver, exists, "a group does not take another's commands");
        }

        if let Some(receiver) = receiver
            && let Some(host) = choose_host(core, receiver, attempts)
        {
            send(core, host, PeerMessage::Parcel(Parcel { sender, receiver, after, messages }));
        }
    }
}

fn find_receiver(core: &mut Core<Managed>, name: &Arc<str>) -> Option<GroupId> {
    let catalogue = &core.root().catalogue;
    let known = core.extension.relay.receivers.get(name).copied();
    if known.is_some_and(|group| !catalogue.is_destroyed(group)) {
        return known;
    }

    let found = catalogue.find(name).filter(|group| catalogue.phase(*group) == Phase::Serving);
    let receivers = &mut core.extension.relay.receivers;
    match found {
        Some(group) => receivers.insert(name.clone(), group),
        None => receivers.remove(name),
    };
    found
}

/// Prefers this member, and tries the other hosts in turn.
fn choose_host(core: &Core<Managed>, receiver: GroupId, attempt: u32) -> Option<NodeId> {
    let cluster = core.root();
    let mut hosts = match cluster.catalogue.placement(receiver) {
        Some(placement) => Vec::from_iter(placement.homes.iter().copied()),
        None => Vec::from_iter(cluster.members.keys().copied()),
    };

    hosts.retain(|host| core.works(*host));
    hosts.sort_by_key(|host| *host != core.config().node);
    hosts.get((attempt as usize - 1).checked_rem(hosts.len())?).copied()
}

/// Proposes a parcel's messages to their receiver, or as many as it takes now.
pub(super) fn on_parcel(core: &mut Core<Managed>, from: NodeId, parcel: Parcel) {
    let Parcel { sender, receiver, mut after, messages } = parcel;
    let Some(stream) = messages.first().map(|message| message.stream) else { return };

    // The clients keep half of the limit on pending requests.
    let is_busy = core.pending() >= core.config().pending_max / 2 || core.is_disk_behind();
    if is_paused(core) || is_busy || core.extension.relay.streams.contains_key(&stream) {
        return;
    }

    let mut last = None;
    for message in messages {
        let (position, command) = (message.position, message.command);
        let mut command = Command::from(Operation::Deliver { stream, after, position, command });
        let is_admitted = message.version <= core.extension.active
            && admit(core, receiver, &mut command, None).is_ok()
            && (command.stamp.time_ms == 0 || time::is_known(core, receiver));
        if !is_admitted {
            probe("managed/message-refused");
            break;
        }

        last = Some(core.propose_for_query(receiver, &command, None, Answer::Done));
        after = position;
    }

    let Some(seq) = last.filter(|seq| core.is_pending(*seq)) else { return };
    let receiver = core.root().catalogue.name_of(receiver);
    let receipt = Receipt { receiver, stream, position: after };
    core.extension.relay.streams.insert(stream, seq);
    core.extension.relay.proposed.insert(seq, Proposed { from, sender, receipt });
}

/// Follows the success of a proposal that may end a parcel.
pub(super) fn on_applied(core: &mut Core<Managed>, seq: u64) {
    let relay = &mut core.extension.relay;
    let Some(Proposed { from, sender, receipt }) = relay.proposed.remove(&seq) else { return };

    relay.streams.remove(&receipt.stream);
    send(core, from, PeerMessage::Receipt(sender, receipt));
}

pub(super) fn on_receipt(core: &mut Core<Managed>, sender: GroupId, receipt: &Receipt) {
    let Some(outbox) = core.extension.relay.outboxes.get_mut(&sender) else { return };
    let name = receipt.receiver.as_str();
    let Some((lane, progress)) = outbox.pending.lanes.get(name).zip(outbox.progress.get_mut(name))
    else {
        return;
    };

    let is_news = progress
        .received
        .is_none_or(|(stream, position)| stream != receipt.stream || position < receipt.position);
    if !is_news || receipt.stream != lane.head[0].stream {
        return;
    }
    *progress =
        Progress { received: Some((receipt.stream, receipt.position)), ..Progress::default() };

    // Otherwise the next tick does it, for all lanes at once.
    if lane.has_more {
        acknowledge(core, sender);
    }
    send_parcels(core, sender);
}

/// Proposes to remove the messages that have been received.
fn acknowledge(core: &mut Core<Managed>, sender: GroupId) {
    let Some(outbox) = core.extension.relay.outboxes.get(&sender) else { return };
    if outbox.acknowledgement.is_some_and(|seq| core.is_pending(seq))
        || !is_relayed_here(core, sender)
    {
        return;
    }

    let receipt = |(name, progress): (&Arc<str>, &Progress)| {
        let (stream, position) = progress.received?;
        let covers_any = progress.count(outbox.pending.lanes.get(name)?) > 0;
        covers_any.then(|| Receipt { receiver: name.to_string(), stream, position })
    };
    let receipts = Vec::from_iter(outbox.progress.iter().filter_map(receipt));
    if receipts.is_empty() {
        return;
    }

    let command = Operation::Acknowledge(receipts).into();
    let seq = core.propose_for_query(sender, &command, None, Answer::Done);
    core.extension.relay.outboxes.entry(sender).and_modify(|it| it.acknowledgement = Some(seq));
}
