//! A seed's auth settings, and the credentials that requests carry.
//!
//! About one seed in six enables auth. An operator then creates root, two users and their roles in
//! each group, and enables auth. Later, clients that act as root change users and roles, and the
//! operator may disable auth for a while. Every other client acts either as root or as a user with
//! few permissions.

use super::Seed;
use quorate::kv::types::KeyRange;
use quorate::kv::types::auth::{Caller, Permission, PermissionKind};
use quorate_dst::kit::debug_parser::fields_of;
use quorate_raft::types::prng::Prng;

/// One seed in this many enables auth.
const AUTH_ONE_IN: u64 = 6;

/// Users with few permissions. The last user is not part of the initial setup, and only a later
/// change creates it.
pub const USERS: [&str; 3] = ["alice", "bob", "carol"];
pub const ROLES: [&str; 2] = ["reader", "writer"];

#[derive(Clone, Debug)]
pub struct AuthPlan {
    /// Whether this seed enables auth.
    pub on: bool,
    /// Whether the operator client occasionally disables auth for a while, and then enables it
    /// again.
    pub toggles: bool,
    /// Whether some requests name an unknown user, carry an old auth revision, or use a stale
    /// token.
    pub strangers: bool,
    /// The weight with which clients pick a call that changes users or roles. For comparison, the
    /// weights of all kinds of calls add up to about 60.
    pub changes: u64,
    pub token_ttl_ms: u64,
    /// Whether clients test the boundaries of their permissions, with ranges that begin or end
    /// right after a key and with other users' leases.
    pub edges: bool,
}

impl AuthPlan {
    pub fn new(seed: &Seed) -> AuthPlan {
        let mut rng = seed.stream("plan-auth");
        let on = rng.chance(1, AUTH_ONE_IN);
        let mut pick = |from: &[u64]| from[rng.below(from.len() as u64) as usize];
        AuthPlan {
            on,
            toggles: pick(&[0, 1]) == 1,
            strangers: pick(&[0, 1]) == 1,
            changes: pick(&[1, 2, 6]),
            token_ttl_ms: pick(&[2_000, 300_000]),
            edges: pick(&[1, 0]) == 1,
        }
    }
}

fields_of!(AuthPlan: on toggles strangers changes token_ttl_ms edges);

/// How a request identifies its sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Credential {
    #[default]
    Nobody,
    /// A simple token, which members keep in memory.
    Token(String),
    /// A signed token, which holds a user name and the auth revision at the time of signing.
    Signed(Caller),
    /// The user name in a client certificate.
    Certificate(String),
}

impl Credential {
    pub fn root() -> Credential {
        Credential::Certificate(quorate::kv::types::auth::ROOT.to_owned())
    }
}

/// Draws a read, write or read-write permission for `range`.
pub fn permission(rng: &mut Prng, range: KeyRange) -> Permission {
    let kind = match rng.below(4) {
        0 => PermissionKind::Read,
        1 => PermissionKind::Write,
        _ => PermissionKind::ReadWrite,
    };
    Permission { kind, range }
}
