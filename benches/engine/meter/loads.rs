//! What the meter's clients send.

use crate::cluster::Load;
use crate::counter::Counter;
use crate::objects::small_pod;
use bytes::Bytes;
use quorate_engine::InMemory;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::managed::{MachineType, Managed, Operation, Settings};
use quorate_kv::Request;
use quorate_kv::mvcc::Keyspace;
use quorate_kv::types::KeyRange;
use quorate_kv::types::command::{
    Command, Compare, CompareResult, CompareTarget, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

const GROUPS_MAX: u64 = 16_384;
const PUT_KEYS: u64 = 30_000;
const PODS: u64 = 3_000;

/// Commands of 16 bytes to the number of groups in `text`, which may be followed by `+IDLE`.
pub fn commands(text: &str) -> Option<Load<Managed>> {
    let (groups, idle) = text.split_once('+').unwrap_or((text, "0"));

    Some(Load {
        extension: Settings::new(MachineType::of::<InMemory<Counter<true>>>(), Default::default()),
        groups: groups.parse().ok().filter(|groups| (1..=GROUPS_MAX).contains(groups))?,
        idle: idle.parse().ok().filter(|idle| *idle <= GROUPS_MAX)?,
        clients: 1024,
        round_ms: 50,
        prepare: Box::new(|_, _| {}),
        propose: Box::new(|group, id, _| {
            let command = Operation::Apply(b"\x10sixteen bytes...".to_vec().into()).into();
            Action::Propose { group, token: Token(id.seq), command }
        }),
    })
}

/// Puts of 256 bytes, which nobody watches.
pub fn puts() -> Load<Keyspace> {
    writes(0, |number| {
        let key = format!("{:016}", number % PUT_KEYS).into();
        Command::Put(PutRequest { key, value: vec![7; 256].into(), ..PutRequest::default() })
    })
}

/// Puts of 2 kB of YAML. A watcher asks for `prev_kv` at each of the first `watched` members.
pub fn text_puts(watched: usize) -> Load<Keyspace> {
    let text = |key| include_str!("deployment.yaml").replace("NUMBER", &format!("{key:08}"));
    let texts = Vec::from_iter((0..PUT_KEYS).map(|key| Bytes::from(text(key))));

    writes(watched, move |number| {
        let key = number % PUT_KEYS;
        let value = texts[key as usize].clone();
        Command::Put(PutRequest { key: format!("{key:016}").into(), value, ..Default::default() })
    })
}

/// Kubernetes' updates of pods. A watcher asks for `prev_kv` at each of the first `watched` members.
pub fn updates(watched: usize) -> Load<Keyspace> {
    let pods = Vec::from_iter((0..PODS).map(|number| small_pod(number, 0)));
    writes(watched, move |number| {
        let pod = number % PODS;
        update(format!("/registry/pods/default/{pod:016}").into(), pods[pod as usize].clone())
    })
}

fn update(key: Bytes, value: Bytes) -> Command {
    let range = KeyRange::new(key.clone(), Bytes::new());

    // This costs as much as the API server's test for equality, and needs no record of revisions.
    let target = CompareTarget::Mod(i64::MAX);
    let compare = Compare { range: range.clone(), result: CompareResult::Less, target };

    Command::Txn(TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp::Put(PutRequest { key, value, ..PutRequest::default() })],
        failure: vec![RequestOp::Range(RangeRequest { range, ..RangeRequest::default() })],
    })
}

fn writes(watched: usize, command: impl Fn(u64) -> Command + 'static) -> Load<Keyspace> {
    Load {
        extension: Default::default(),
        groups: 1,
        idle: 0,
        clients: 34,
        round_ms: 5,
        prepare: Box::new(move |member, keyspace| {
            keyspace.want_prev_kv(member < watched);
            keyspace.set_watched(member < watched);
        }),
        propose: Box::new(move |group, id, number| {
            let mut request = Request::from(command(number));
            request.compress(quorate_kv::mvcc::Codec::Lz4, usize::MAX);
            request.into_action(group, id)
        }),
    }
}
