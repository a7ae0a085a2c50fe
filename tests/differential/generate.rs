//! Generates sequences of operations. A sequence uses only a few keys, leases and values, and
//! mostly revisions near the current or the compact revision. Nearly every operation therefore
//! interacts with an earlier one.

mod auth;
mod cluster;
mod kv;
mod lease;
mod maintenance;
mod recipes;
mod watch;

use crate::gateway;
use crate::runner::Op;
use crate::symbols::{COMPACTED, NOW};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;

pub type Gen<T> = BoxedStrategy<T>;

/// The scenario of a sequence, which determines its mix of operations.
#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    KeyValues,
    Leases,
    Watches,
    Maintenance,
    Auth,
    Recipes,
    Cluster,
    Gateway,
}

impl Scenario {
    /// Returns whether the scenario creates users or members, which `runner::reset` does not remove.
    pub fn leaves_state(self) -> bool {
        matches!(self, Scenario::Auth | Scenario::Cluster)
    }
}

pub const SCENARIOS: &[Scenario] = &[
    Scenario::KeyValues,
    Scenario::Leases,
    Scenario::Watches,
    Scenario::Maintenance,
    Scenario::Auth,
    Scenario::Recipes,
    Scenario::Cluster,
    Scenario::Gateway,
];

pub fn sequence(scenario: Scenario, ops: usize) -> Gen<Vec<Op>> {
    let op = match scenario {
        Scenario::KeyValues => prop_oneof![12 => kv::op(), 1 => maintenance::hash()].boxed(),
        Scenario::Leases => prop_oneof![5 => lease::op(), 4 => kv::op()].boxed(),
        Scenario::Watches => prop_oneof![5 => watch::op(), 9 => kv::op(), 1 => lease::op()].boxed(),
        Scenario::Maintenance => prop_oneof![3 => maintenance::op(), 5 => kv::op()].boxed(),
        Scenario::Recipes => {
            prop_oneof![4 => recipes::op(), 1 => lease::op(), 1 => kv::op()].boxed()
        }
        Scenario::Cluster => prop_oneof![2 => cluster::op(), 1 => kv::op()].boxed(),
        Scenario::Gateway => {
            let some = prop_oneof![5 => kv::op(), 1 => lease::op(), 2 => recipes::op()];
            some.prop_map(by_json).boxed()
        }
        Scenario::Auth => return auth::sequence(ops),
    };
    prop::collection::vec(op, ops / 2..=ops).boxed()
}

/// Converts a gRPC call to a JSON gateway call if the gateway supports it. Calls with placeholders
/// that the runner must fill in (member IDs or election leader keys) stay on gRPC.
fn by_json(op: Op) -> Op {
    match op {
        Op::Call(call) if gateway::has(&call) => Op::Json(call),
        other => other,
    }
}

/// Generates a value from `some` with probability `chance`, and otherwise the default value (0 or
/// empty).
pub fn or_default<T: Default + Clone + std::fmt::Debug + 'static>(
    chance: f64,
    some: Gen<T>,
) -> Gen<T> {
    prop::option::weighted(chance, some).prop_map(Option::unwrap_or_default).boxed()
}

pub fn bytes(of: &'static [&'static [u8]]) -> Gen<Bytes> {
    select(of).prop_map(Bytes::from_static).boxed()
}

pub fn key() -> Gen<Bytes> {
    prop_oneof![
        40 => bytes(&[b"a", b"b", b"c", b"a\0", b"ab"]),
        8 => bytes(&[b"\0", b"\xff", b"\xff\xff", b"a\xff"]),
        1 => Just(Bytes::new()),
    ]
    .boxed()
}

/// Generates a key and a range end. The range may be a single key, open-ended, a prefix, all keys
/// or empty.
pub fn range() -> Gen<(Bytes, Bytes)> {
    let end = prop_oneof![
        6 => Just(Bytes::new()),
        4 => bytes(&[b"\0"]),
        6 => bytes(&[b"b", b"c", b"z", b"a\0", b"ab", b"\xff"]),
        1 => key(),
    ];
    (key(), end).boxed()
}

pub fn value() -> Gen<Bytes> {
    bytes(&[b"", b"x", b"y", b"10", b"9", b"\xff\0"])
}

/// Generates a lease ID: usually one of three common IDs, and occasionally an unusual ID.
pub fn lease_id() -> Gen<i64> {
    prop_oneof![8 => select(vec![1_i64, 2, 3]), 1 => select(vec![-5, 77, i64::MAX])].boxed()
}

/// Generates a revision to read at or compact to.
pub fn revision() -> Gen<i64> {
    prop_oneof![
        8 => (-8..=0_i64).prop_map(|d| NOW + d),
        1 => (1..=3_i64).prop_map(|d| NOW + d),
        4 => (-2..=2_i64).prop_map(|d| COMPACTED + d),
        1 => select(vec![-1, 1, 2, i64::MIN, i64::MAX]),
    ]
    .boxed()
}
