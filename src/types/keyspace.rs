//! A keyspace's replicated settings: its name, quota, limits and phase.

use super::error::ApiError;

/// Name of the root group's keyspace. It always exists, and cannot be created, changed or deleted.
pub const DEFAULT_KEYSPACE: &str = "default";
/// Maximum length of a keyspace name. It is that of a DNS label, so the name can be used as one.
const NAME_BYTES_MAX: usize = 63;

/// A keyspace's lifecycle state, which determines whether it serves clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The keyspace serves clients.
    #[default]
    Serving,
    /// Requests are refused and leases do not expire. The data is kept unchanged.
    Suspended,
    /// Like `Suspended`, but the keyspace is destroyed after a grace period unless it is undeleted.
    Deleted,
    /// The keyspace is being restored from a backup and refuses requests. It then either starts
    /// serving or is destroyed.
    Loading,
}

impl Phase {
    /// Returns the error that clients get in this phase, if any.
    pub fn check_served(self) -> Result<(), ApiError> {
        match self {
            Phase::Serving => Ok(()),
            Phase::Suspended => Err(ApiError::KeyspaceSuspended),
            Phase::Deleted => Err(ApiError::KeyspaceNotFound),
            Phase::Loading => Err(ApiError::KeyspaceLoading),
        }
    }
}

/// Identifies the backup that a keyspace is restored from. The keyspace's creator chooses it. 0
/// means unidentified, and a repeated create request with 0 is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadId(pub u64);

/// A per-keyspace limit other than the storage quota (`node::share`, `node::compactor`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Maximum number of keys.
    Keys,
    /// Maximum number of leases.
    Leases,
    /// Maximum number of watchers.
    Watchers,
    /// Maximum request rate.
    RequestsPerSecond,
    /// Maximum rate of bytes in writes, responses and watch events.
    BytesPerSecond,
    /// History older than this many milliseconds is compacted. At most one of `HistoryMs` and
    /// `HistoryRevisions` is set, and it overrides the members' auto-compaction flags.
    HistoryMs,
    /// History older than this many revisions is compacted.
    HistoryRevisions,
}

const LIMITS: usize = 7;

/// A value for each `Limit`, where 0 means unlimited. Without any limits it takes one word, which
/// matters with thousands of keyspaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits(Option<Box<[u64; LIMITS]>>);

impl Limits {
    /// Returns all values, in the order of `Limit`'s variants.
    pub fn all(&self) -> [u64; LIMITS] {
        self.0.as_deref().copied().unwrap_or_default()
    }
    /// Creates limits from values in the order of `Limit`'s variants.
    pub fn of_all(all: [u64; LIMITS]) -> Limits {
        Limits((all != [0; LIMITS]).then(|| all.into()))
    }
    /// Returns the value of `limit`, or `None` if it is unlimited.
    pub fn of(&self, limit: Limit) -> Option<u64> {
        Some(self.0.as_ref()?[limit as usize]).filter(|value| *value > 0)
    }
    /// Sets the value of `limit`. 0 removes the limit.
    pub fn set(&mut self, limit: Limit, value: u64) {
        let mut all = self.all();
        all[limit as usize] = value;
        *self = Limits::of_all(all);
    }
}

/// The settings of a named keyspace, as replicated in the root group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// The keyspace's name (see `is_keyspace_name`). It never changes, and is unique among existing
    /// keyspaces.
    pub name: String,
    /// Maximum size of the keyspace in each member's store. With 0, only the member's quota
    /// applies.
    pub quota_bytes: u64,
    /// Whether the keyspace serves clients.
    pub phase: Phase,
    /// Limits other than the quota.
    pub limits: Limits,
}

/// Returns whether `name` is valid for a named keyspace. Like a DNS label, it must consist of
/// lowercase letters, digits and inner hyphens. The default keyspace's name is reserved.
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
