//! Draws commands over so few keys and leases that they often meet.

use crate::input::Draws;
use bytes::Bytes;
use quorate::kv::mvcc::check_txn;
use quorate::kv::types::command::{
    CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
    RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use quorate::kv::types::{Command, KeyRange, LeaseId};

const KEYS: [&str; 8] = ["\0", "a", "a\0", "aa", "ab", "b", "c", "\u{7f}"];
const TXN_DEPTH_MAX: u32 = 2;

/// Returns `None` for a transaction that the API would refuse. `now` is the newest revision.
pub fn command(draws: &mut Draws<'_>, now: i64) -> Option<Command> {
    let id = LeaseId(draws.between(1, 3) as i64);
    Some(match draws.below(16) {
        0..=5 => Command::Put(put(draws)),
        6 | 7 => Command::DeleteRange(delete(draws)),
        8 | 9 => {
            Command::Compact(CompactRequest { revision: revision(draws, now), physical: false })
        }
        10 => Command::LeaseGrant { id, ttl_seconds: 60 + id.0 },
        11 => Command::LeaseRevoke { ids: vec![id], leader: None },
        _ => Command::Txn(Some(txn(draws, now, 0)).filter(|txn| check_txn(txn, 128).is_ok())?),
    })
}

fn key(draws: &mut Draws<'_>) -> Bytes {
    Bytes::from_static(draws.pick(&KEYS).as_bytes())
}

fn key_range(draws: &mut Draws<'_>) -> KeyRange {
    KeyRange::new(key(draws), if draws.chance(1, 2) { key(draws) } else { Bytes::new() })
}

/// The lengths cover values that are stored in the index, uncompressed and compressed.
fn value(draws: &mut Draws<'_>) -> Bytes {
    vec![draws.below(4) as u8; draws.pick(&[0, 1, 200, 700, 9_000])].into()
}

/// Returns a revision just before or after `now`, or 0.
fn revision(draws: &mut Draws<'_>, now: i64) -> i64 {
    if draws.chance(1, 2) { 0 } else { (now + 1 - draws.below(8) as i64).max(0) }
}

fn put(draws: &mut Draws<'_>) -> PutRequest {
    let (ignore_value, ignore_lease) = (draws.chance(1, 8), draws.chance(1, 8));
    PutRequest {
        key: key(draws),
        value: if ignore_value { Bytes::new() } else { value(draws) },
        lease: LeaseId(if ignore_lease { 0 } else { draws.pick(&[0, 0, 0, 1, 2, 3]) }),
        prev_kv: draws.chance(1, 2),
        ignore_value,
        ignore_lease,
    }
}

fn delete(draws: &mut Draws<'_>) -> DeleteRangeRequest {
    DeleteRangeRequest { range: key_range(draws), prev_kv: draws.chance(1, 2) }
}

fn range(draws: &mut Draws<'_>, now: i64) -> RangeRequest {
    use SortTarget::{Create, Key, Mod, Value, Version};
    let [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] =
        [(); 4].map(|()| if draws.chance(1, 4) { revision(draws, now) } else { 0 });
    RangeRequest {
        range: key_range(draws),
        limit: draws.below(4) as i64,
        revision: revision(draws, now),
        sort_order: draws.pick(&[SortOrder::None, SortOrder::Ascend, SortOrder::Descend]),
        sort_target: draws.pick(&[Key, Version, Create, Mod, Value]),
        serializable: false,
        keys_only: draws.chance(1, 4),
        count_only: draws.chance(1, 8),
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    }
}

fn compare(draws: &mut Draws<'_>, now: i64) -> Compare {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let target = match draws.below(5) {
        0 => CompareTarget::Version(draws.below(4) as i64),
        1 => CompareTarget::Create(revision(draws, now)),
        2 => CompareTarget::Mod(revision(draws, now)),
        3 => CompareTarget::Lease(draws.below(4) as i64),
        _ => CompareTarget::Value(value(draws)),
    };
    Compare {
        range: key_range(draws),
        result: draws.pick(&[Equal, Greater, Less, NotEqual]),
        target,
    }
}

fn txn(draws: &mut Draws<'_>, now: i64, depth: u32) -> TxnRequest {
    let compare = (0..draws.below(3)).map(|_| compare(draws, now)).collect();
    let [success, failure] =
        [(); 2].map(|()| (0..draws.below(4)).map(|_| operation(draws, now, depth)).collect());
    TxnRequest { compare, success, failure }
}

fn operation(draws: &mut Draws<'_>, now: i64, depth: u32) -> RequestOp {
    match draws.below(8) {
        0..=2 => RequestOp::Put(put(draws)),
        3 | 4 => RequestOp::DeleteRange(delete(draws)),
        5 if depth < TXN_DEPTH_MAX => RequestOp::Txn(txn(draws, now, depth + 1)),
        _ => RequestOp::Range(range(draws, now)),
    }
}
