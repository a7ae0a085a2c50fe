//! Prints tests/compat/wire/v1.txt. release.sh compiles it against 9d62c21, and only against that.
//!
//! Fields of one type get different values, so that swapping two of them changes the bytes.

use crate::codec::{Value, computed, decode, encode, hex};
use bytes::Bytes;
use quorate::multiraft::change::RootChange;
use quorate::multiraft::wire::*;
use quorate::node::membership::MembershipChange;
use quorate::transport::frame::{Greeting, PeerFrame};
use quorate::transport::handshake::*;
use quorate::transport::roster::Roster;
use quorate::types::auth::*;
use quorate::types::command::*;
use quorate::types::keyspace::*;
use quorate::types::load::*;
use quorate::types::message::*;
use quorate::types::placement::*;
use quorate::types::*;

const ID: RequestId = RequestId { origin: 0x1122_3344_5566_7788, seq: 300 };
const A: NodeId = NodeId(0xa1a2_a3a4_a5a6_a7a8);
const B: NodeId = NodeId(0xb1b2_b3b4_b5b6_b7b8);
const GROUP: GroupId = GroupId(200);
const INDEX: LogIndex = LogIndex(1000);
const TERM: Term = Term(130);

#[derive(Default)]
struct Samples(Vec<(String, Value)>);

/// `Type::Variant` of an enum's value.
fn label<T: std::fmt::Debug>(value: &T) -> String {
    let name = std::any::type_name::<T>().rsplit("::").next().unwrap();
    let variant: String =
        format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect();
    format!("{name}::{variant}")
}

impl Samples {
    /// One sample for each of `variants`, embedded in a value that has a decoder.
    fn each<T: std::fmt::Debug>(&mut self, variants: Vec<T>, embed: impl Fn(T) -> Value) {
        self.0.extend(variants.into_iter().map(|variant| (label(&variant), embed(variant))));
    }
}

fn proposal(command: impl Into<AnyCommand>) -> Value {
    Value::Proposal(Proposal { id: ID, caller: None, command: command.into() })
}

fn range() -> KeyRange {
    KeyRange { key: "from".into(), end: "to".into() }
}

fn urls(host: &str) -> Vec<String> {
    vec![format!("http://{host}:1"), format!("https://{host}:2")]
}

fn member(incarnation: Option<Incarnation>) -> Member {
    let (peer_urls, client_urls) = (urls("p"), urls("c"));
    let is_learner = incarnation.is_none();
    Member { id: A, name: "m1".into(), peer_urls, client_urls, is_learner, incarnation }
}

fn put(flags: [bool; 3], lease: i64) -> PutRequest {
    let [prev_kv, ignore_value, ignore_lease] = flags;
    let (key, value) = ("key".into(), "value".into());
    PutRequest { key, value, lease: LeaseId(lease), prev_kv, ignore_value, ignore_lease }
}

fn read([serializable, keys_only, count_only]: [bool; 3]) -> RangeRequest {
    RangeRequest {
        range: range(),
        limit: 100,
        revision: -1,
        sort_order: SortOrder::None,
        sort_target: SortTarget::Key,
        serializable,
        keys_only,
        count_only,
        min_mod_revision: 2,
        max_mod_revision: 3,
        min_create_revision: 4,
        max_create_revision: 5,
    }
}

fn keyspace_commands(samples: &mut Samples) {
    let delete = DeleteRangeRequest { range: range(), prev_kv: true };
    let compare = |result, target| Compare { range: range(), result, target };
    let txn = TxnRequest {
        compare: vec![compare(CompareResult::Less, CompareTarget::Mod(9))],
        success: vec![RequestOp::Put(put([false; 3], 0))],
        failure: vec![RequestOp::DeleteRange(delete.clone())],
    };
    let leader = |applied| Some(LeaseLeader { term: TERM, applied });
    let ids = || vec![LeaseId(7), LeaseId(-8)];
    let alarm = |action, kind| Command::Alarm(AlarmRequest { action, member: A, kind });
    let version = |value| Version {
        revision: Revision { main: 70, sub: 1 },
        create: 2,
        version: 3,
        lease: LeaseId(4),
        key: "key".into(),
        value,
    };
    let users = vec![("row".into(), "user".into())];
    let piece = Piece {
        number: 5,
        versions: vec![version(Some("value".into())), version(None)],
        leases: vec![(LeaseId(4), 600)],
        end: Some(End { compact_revision: -1, skip_revisions: 9, users }),
    };
    let commands = vec![
        Command::Put(put([true, false, false], 0)),
        Command::Put(put([false, true, false], 500)),
        Command::Put(put([false, false, true], -1)),
        Command::DeleteRange(delete.clone()),
        Command::Txn(txn.clone()),
        Command::Compact(CompactRequest { revision: 900, physical: true }),
        Command::LeaseGrant { id: LeaseId(7), ttl_seconds: 600 },
        Command::LeaseRevoke { ids: ids(), leader: None },
        Command::LeaseRevoke { ids: ids(), leader: leader(INDEX) },
        Command::LeaseRevoke { ids: ids(), leader: leader(LogIndex(u64::MAX)) },
        Command::LeaseCheckpoint { remaining: vec![(LeaseId(7), 90)], leader: leader(INDEX) },
        alarm(AlarmAction::Get, None),
        Command::Auth(AuthCommand::Enable),
        Command::Load(Box::new(piece)),
        Command::Load(Box::default()),
    ];
    samples.each(commands, proposal);
    let commands = vec![
        Command::Put(put([false; 3], 0)).into(),
        RootCommand::KeyspaceLoaded { group: GROUP }.into(),
    ];
    samples.each::<AnyCommand>(commands, |command| {
        let caller = Some(Caller { user: "ann".into(), auth_revision: 12 });
        Value::Proposal(Proposal { id: ID, caller, command })
    });

    let operation =
        |op| proposal(Command::Txn(TxnRequest { success: vec![op], ..Default::default() }));
    let operations = vec![
        RequestOp::Range(read([true, false, false])),
        RequestOp::Range(read([false, true, false])),
        RequestOp::Range(read([false, false, true])),
        RequestOp::Put(put([true; 3], 7)),
        RequestOp::DeleteRange(delete),
        RequestOp::Txn(txn),
    ];
    samples.each(operations, operation);
    samples.each(vec![SortOrder::None, SortOrder::Ascend, SortOrder::Descend], |sort_order| {
        operation(RequestOp::Range(RangeRequest { sort_order, ..Default::default() }))
    });
    use SortTarget as By;
    samples.each(vec![By::Key, By::Version, By::Create, By::Mod, By::Value], |sort_target| {
        operation(RequestOp::Range(RangeRequest { sort_target, ..Default::default() }))
    });
    let condition =
        |it| proposal(Command::Txn(TxnRequest { compare: vec![it], ..Default::default() }));
    use CompareResult::*;
    samples.each(vec![Equal, Greater, Less, NotEqual], |it| {
        condition(compare(it, CompareTarget::Version(1)))
    });
    use CompareTarget as Of;
    let targets = vec![
        Of::Version(70),
        Of::Create(71),
        Of::Mod(72),
        Of::Value("v".into()),
        Of::Lease(-73),
        Of::Unknown,
    ];
    samples.each(targets, |it| condition(compare(Equal, it)));
    let actions = vec![AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate];
    samples.each(actions, |it| proposal(alarm(it, None)));
    let kinds = vec![AlarmKind::NoSpace, AlarmKind::Corrupt];
    samples.each(kinds, |it| proposal(alarm(AlarmAction::Activate, Some(it))));
}

fn auth_commands(samples: &mut Samples) {
    use AuthCommand::*;
    let (user, role) = (|| "ann".to_string(), || "readers".to_string());
    let grant = |kind| RoleGrantPermission {
        role: role(),
        permission: Permission { kind, range: range() },
    };
    let commands = vec![
        Enable,
        Disable,
        Authenticate { user: user(), token_prefix: "prefix".into() },
        UserAdd { user: user(), password_hash: Some("hash".into()) },
        UserAdd { user: user(), password_hash: None },
        UserDelete { user: user() },
        UserChangePassword { user: user(), password_hash: "hash".into() },
        UserGrantRole { user: user(), role: role() },
        UserRevokeRole { user: user(), role: role() },
        RoleAdd { role: role() },
        RoleDelete { role: role() },
        grant(PermissionKind::Read),
        RoleRevokePermission { role: role(), range: range() },
    ];
    samples.each(commands, |it| proposal(Command::Auth(it)));
    let kinds = vec![PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite];
    samples.each(kinds, |it| proposal(Command::Auth(grant(it))));
}

fn root_commands(samples: &mut Samples) {
    use RootCommand::*;
    let (name, group, quota_bytes) = (|| "team".to_string(), GROUP, 1 << 30);
    let commands = vec![
        PublishMember {
            id: A,
            name: "m1".into(),
            client_urls: urls("c"),
            incarnation: Incarnation(9),
        },
        CreateKeyspace { name: name(), quota_bytes },
        CreateToLoad { name: name(), quota_bytes, load: LoadId(0) },
        CreateToLoad { name: name(), quota_bytes, load: LoadId(400) },
        KeyspaceLoaded { group },
        LimitKeyspace { group, limits: vec![(Limit::Keys, 500), (Limit::Leases, 0)] },
        ChangeKeyspace { group, quota_bytes: Some(quota_bytes), phase: None },
        DestroyKeyspace { group, only_in: None },
        DestroyKeyspace { group, only_in: Some(Phase::Deleted) },
        DestroyKeyspace { group, only_in: Some(Phase::Loading) },
        Place(PlaceCommand::Weigh { group, weight: 1 }),
        SetDowngrade { target: "3.5.0".into() },
    ];
    samples.each(commands, proposal);
    let phases = vec![Phase::Serving, Phase::Suspended, Phase::Deleted, Phase::Loading];
    samples
        .each(phases, |it| proposal(ChangeKeyspace { group, quota_bytes: None, phase: Some(it) }));
    use Limit::*;
    let limits = vec![
        Keys,
        Leases,
        Watchers,
        RequestsPerSecond,
        BytesPerSecond,
        HistoryMs,
        HistoryRevisions,
    ];
    samples.each(limits, |it| proposal(LimitKeyspace { group, limits: vec![(it, 500)] }));

    let members = || std::collections::BTreeSet::from([A, B]);
    let create =
        |load| PlaceCommand::Create { name: name(), quota_bytes, load, copies: 3, away: members() };
    let moved = |reason| PlaceCommand::Move { group, moves: 4, target: members(), reason };
    let report = |stage| PlaceCommand::Report { group, moves: 4, term: TERM, index: INDEX, stage };
    let commands = vec![
        create(None),
        create(Some(LoadId(0))),
        create(Some(LoadId(400))),
        PlaceCommand::Want { group, copies: 2, pins: members() },
        PlaceCommand::Mark {
            member: A,
            zone: Some("z".into()),
            is_drained: Some(true),
            is_full: None,
        },
        PlaceCommand::Mark { member: A, zone: None, is_drained: None, is_full: Some(false) },
        moved(Reason::Created),
        report(Stage::Taken),
        PlaceCommand::Forgotten { group, member: A, at: INDEX },
        PlaceCommand::Weigh { group, weight: 600 },
    ];
    samples.each(commands, |it| proposal(Place(it)));
    use Reason::*;
    let reasons = vec![Created, Lost, Departs, Drained, Copies, Pinned, Zones, Balance];
    samples.each(reasons, |it| proposal(Place(moved(it))));
    samples
        .each(vec![Stage::Taken, Stage::Arrived, Stage::Cleared], |it| proposal(Place(report(it))));
}

fn membership(samples: &mut Samples) {
    let kinds = vec![ConfChangeKind::AddVoter, ConfChangeKind::AddLearner, ConfChangeKind::Remove];
    samples.each(kinds, |kind| {
        let (joint, auto_leave) =
            (kind != ConfChangeKind::AddVoter, kind == ConfChangeKind::Remove);
        let (changes, context) = (vec![(kind, A)], Bytes::new());
        let context =
            if joint { context } else { encode(&Value::Context(ID, RootChange::Promote(A))) };
        Value::ConfChange(ConfChange { changes, joint, auto_leave, context })
    });
    let changes = vec![
        RootChange::Add(member(None)),
        RootChange::Add(member(Some(Incarnation(9)))),
        RootChange::Remove(A),
        RootChange::Promote(A),
        RootChange::Demote(A),
        RootChange::UpdatePeerUrls { id: A, peer_urls: urls("p") },
        RootChange::Joint {
            changes: vec![RootChange::Promote(A), RootChange::Remove(B)],
            auto_leave: true,
        },
        RootChange::LeaveJoint,
        RootChange::Depart(Box::new(RootChange::Remove(A))),
    ];
    samples.each(changes, |it| Value::Context(ID, it));
    use MembershipChange::*;
    let changes = vec![
        Add { peer_urls: urls("p"), learner: true, unix_seconds: 1_800_000_000 },
        Remove { id: A },
        Promote { id: A },
        UpdatePeerUrls { id: A, peer_urls: urls("p") },
        Demote { id: A },
        Joint { changes: vec![Promote { id: A }, Remove { id: B }], auto_leave: true },
        LeaveJoint,
    ];
    samples.each(changes, Value::Membership);
}

fn message(body: MessageBody) -> Message {
    Message { group: GROUP, from: A, to: B, term: Term(140), body }
}

fn raft_messages(samples: &mut Samples) {
    use MessageBody::*;
    let (index, term, commit) = (INDEX, TERM, LogIndex(990));
    let data = || encode(&proposal(Command::Auth(AuthCommand::Enable)));
    let append = |entries| Append { prev_index: index, prev_term: term, commit, entries };
    let conf = ConfState {
        voters: vec![A, B],
        learners: vec![NodeId(3)],
        voters_outgoing: vec![NodeId(4), A],
        learners_next: vec![NodeId(4)],
        auto_leave: true,
    };
    let bodies = vec![
        PreVote { last_index: index, last_term: term },
        PreVoteReply { granted: true },
        Vote { last_index: index, last_term: term, forced: true },
        VoteReply { granted: false },
        append(Vec::new()),
        AppendReply { index, reject: None },
        AppendReply { index, reject: Some(RejectHint { index: commit, term }) },
        Heartbeat { commit, context: 500 },
        HeartbeatReply { context: 500 },
        Snapshot { meta: SnapshotMeta { index, term, conf } },
        SnapshotRefused { index },
        TimeoutNow,
        Committed { index, term },
        Forgotten { last: index },
        Propose { data: vec![data(), data()] },
        ReadIndex { context: 500 },
        ReadIndexReply { context: 500, index },
    ];
    samples.each(bodies, |it| Value::Raft(message(it)));
    samples.each(vec![EntryKind::Empty, EntryKind::Command, EntryKind::ConfChange], |kind| {
        let data = match kind {
            EntryKind::Empty => Bytes::new(),
            EntryKind::Command => data(),
            EntryKind::ConfChange => encode(&Value::ConfChange(ConfChange::default())),
        };
        Value::Raft(message(append(vec![Entry {
            term: Term(135),
            index: LogIndex(1001),
            kind,
            data,
        }])))
    });
}

fn node_messages(samples: &mut Samples) {
    let (group, id, meta_index) = (GROUP, 600, INDEX);
    let cursor = || Some((2, Bytes::from("after")));
    let item = |kind, live| SnapshotItem { kind, key: "key".into(), value: "value".into(), live };
    let items = vec![item(2, true), item(10, false)];
    let lease = |outcome| NodeMessage::LeaseTold { group, id: ID, outcome };
    let change = encode(&Value::Membership(MembershipChange::Remove { id: A }));
    let mut messages = vec![
        NodeMessage::Raft(vec![message(MessageBody::TimeoutNow); 2]),
        NodeMessage::SnapshotFetch(SnapshotFetch { group, id, meta_index, cursor: None }),
        NodeMessage::SnapshotFetch(SnapshotFetch { group, id, meta_index, cursor: cursor() }),
        NodeMessage::SnapshotChunk(SnapshotChunk {
            group,
            id,
            meta_index,
            after: cursor(),
            items,
            last: true,
            crc: 0xc1c2_c3c4,
        }),
        NodeMessage::SnapshotGone { group, id, meta_index },
        NodeMessage::LeaseAsk { group, id: ID, lease: LeaseId(-700), renew: true },
        lease(LeaseOutcome::NotLeader),
        NodeMessage::MembershipAsk { id: ID, change },
        NodeMessage::StateHashes { group, hashes: vec![(INDEX, 0xd1d2_d3d4_d5d6_d7d8)] },
        NodeMessage::Pulse(Pulse { resting: vec![(group, TERM, INDEX)], missed: vec![GroupId(3)] }),
    ];
    use ApiError::*;
    let errors = [
        Unhealthy,
        NotLeader,
        MemberNotFound,
        MemberIdExists,
        PeerUrlExists,
        BadMemberUrls,
        NotEnoughStarted,
        NotLearner,
        LearnerNotReady,
        TooManyLearners,
        TooManyRequests,
        Stopped,
        Timeout,
        NotSupportedForLearner,
    ];
    messages.extend(errors.map(|error| NodeMessage::MembershipRefused { id: ID, error }));
    samples.each(messages, Value::Node);
    let known = LeaseOutcome::Known { granted_seconds: 600, remaining_seconds: -1 };
    samples.each(vec![known, LeaseOutcome::NotLeader, LeaseOutcome::Unconfirmed], |it| {
        Value::Node(lease(it))
    });
}

fn transport(samples: &mut Samples) {
    let frames = vec![
        PeerFrame::Raft(vec![message(MessageBody::TimeoutNow); 2]),
        PeerFrame::Node(encode(&Value::Node(NodeMessage::Pulse(Pulse::default())))),
        PeerFrame::Ping(700),
        PeerFrame::Pong { at: 700, wall_ms: 1_800_000_000_000 },
    ];
    samples.each(frames, Value::Peer);
    samples.0.push(("frame".into(), Value::Frame("payload".into())));

    let hello = |kind| Hello {
        protocol_version: 1,
        cluster: ClusterId(0xc1),
        from: A,
        to: B,
        directory: Mark(0xd1),
        nonce: 0xe1,
        proofs: Proofs { own: 0xf1, yours: 0xf2 },
        kind,
        server_version: "0.1.0".into(),
        peer_urls: urls("p"),
    };
    let reply =
        |verdict| Greeting::Reply(HelloReply { hello: hello(StreamKind::Messages), verdict });
    let members = vec![member(None)];
    let greetings = vec![
        Greeting::Hello(hello(StreamKind::Messages)),
        Greeting::Again { nonce: 0xe2 },
        reply(Verdict::Accept),
        Greeting::Question { protocol_version: 1 },
        Greeting::Roster(Roster {
            protocol_version: 1,
            server_version: "0.1.0".into(),
            cluster: ClusterId(0xc1),
            members,
        }),
    ];
    samples.each(greetings, Value::Greeting);
    let kinds = vec![StreamKind::Messages, StreamKind::Bulk, StreamKind::Tunnel];
    samples.each(kinds, |it| Value::Greeting(Greeting::Hello(hello(it))));
    samples.each(vec![Verdict::Accept, Verdict::Refuse(Refusal::OwnId { id: A })], |it| {
        Value::Greeting(reply(it))
    });
    let refusals = vec![
        Refusal::ClusterIdMismatch { local: ClusterId(0xc1), remote: ClusterId(0xc2) },
        Refusal::Version { local: 2, remote: 1 },
        Refusal::WrongMember { wanted: A, local: B },
        Refusal::OwnId { id: A },
        Refusal::RemovedMember { id: A },
        Refusal::UnknownMember { id: A },
        Refusal::IncarnationMismatch { id: A, expected: Mark(0xd1), found: Mark(0xd2) },
        Refusal::Unproven { id: A },
        Refusal::NotMet { id: A },
    ];
    samples.each(refusals, |it| Value::Greeting(reply(Verdict::Refuse(it))));
}

pub fn print() {
    let mut samples = Samples::default();
    let parts = [
        keyspace_commands,
        auth_commands,
        root_commands,
        membership,
        raft_messages,
        node_messages,
        transport,
    ];
    parts.iter().for_each(|add| add(&mut samples));

    println!(
        "# Cluster version 1, as the codec of 9d62c21 encodes it. Recorded by tests/compat/record/release.sh."
    );
    for (label, value) in &samples.0 {
        let (bytes, text) = (encode(value), format!("{value:?}"));
        let decoder = text.split('(').next().unwrap().to_string();
        assert_eq!(format!("{:?}", decode(&decoder, &bytes).unwrap()), text);
        println!("sample {label} {} {text}", hex(&bytes));
    }
    for (name, result) in computed() {
        println!("computed {name} {result}");
    }
}
