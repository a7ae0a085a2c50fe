//! What the cluster agrees on about a keyspace before there is anything in it: its name, what it may take,
//! and whether it is served.

use super::error::ApiError;

/// Group 1's. It is as old as the cluster, and nobody can make, change or delete it.
pub const DEFAULT_KEYSPACE: &str = "default";
/// Of a host name's label, which a keyspace's name can be.
const NAME_BYTES_MAX: usize = 63;

/// Whether clients are served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Serving,
    /// Clients are refused and no lease ends. Everything stays as it is.
    Suspended,
    /// The same, and after a time of grace it goes. Until then it can be called back.
    Deleted,
    /// It is being filled from a backup. Clients are refused, and it goes on to be served or not at all.
    Loading,
}

impl Phase {
    /// What clients are told.
    pub fn check_served(self) -> Result<(), ApiError> {
        match self {
            Phase::Serving => Ok(()),
            Phase::Suspended => Err(ApiError::KeyspaceSuspended),
            Phase::Deleted => Err(ApiError::KeyspaceNotFound),
            Phase::Loading => Err(ApiError::KeyspaceLoading),
        }
    }
}

/// What the creator of a keyspace calls the pieces that it is to be loaded with. 0 says nothing of them: who asks
/// again with it is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadId(pub u64);

/// What a keyspace can be limited in, besides the bytes that it holds (`node::share`, `node::compactor`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Keys,
    Leases,
    Watchers,
    RequestsPerSecond,
    /// Of what is written, and of answers and events.
    BytesPerSecond,
    /// Older history is compacted. At most one of these two is set, and takes the place of what the members are told.
    HistoryMs,
    HistoryRevisions,
}

const LIMITS: usize = 7;

/// One number for each `Limit`; 0 is no limit. Thousands of keyspaces may have none, and then this is one word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits(Option<Box<[u64; LIMITS]>>);

impl Limits {
    /// In the order of `Limit`.
    pub fn all(&self) -> [u64; LIMITS] {
        self.0.as_deref().copied().unwrap_or_default()
    }
    pub fn of_all(all: [u64; LIMITS]) -> Limits {
        Limits((all != [0; LIMITS]).then(|| all.into()))
    }
    pub fn of(&self, limit: Limit) -> Option<u64> {
        Some(self.0.as_ref()?[limit as usize]).filter(|most| *most > 0)
    }
    pub fn set(&mut self, limit: Limit, most: u64) {
        let mut all = self.all();
        all[limit as usize] = most;
        *self = Limits::of_all(all);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// See `is_keyspace_name`. Never changes, and belongs to one keyspace at a time.
    pub name: String,
    /// What it may take in each member's store; 0 is as much as the member has.
    pub quota_bytes: u64,
    pub phase: Phase,
    pub limits: Limits,
}

/// Whether a keyspace can be called so: by small letters, digits and hyphens between them, as a part of a
/// host name is. The default keyspace's name is taken.
pub fn is_keyspace_name(name: &str) -> bool {
    let is_inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_inner)
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name != DEFAULT_KEYSPACE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_stand_in_a_host_name() {
        for good in ["a", "team-7", "0", &"x".repeat(63)] {
            assert!(is_keyspace_name(good), "{good}");
        }
        for bad in ["", "A", "a.b", "-a", "a-", "a_b", "ä", "default", &"x".repeat(64)] {
            assert!(!is_keyspace_name(bad), "{bad}");
        }
    }
}
