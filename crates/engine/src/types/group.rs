//! A group's replicated settings: its name, quota, limits and phase.

use super::Error;

/// Name of the root group, which applications know as the default group. It always exists, and
/// cannot be created, changed or deleted.
pub const ROOT_GROUP_NAME: &str = "default";
/// Maximum length of a group name. It is that of a DNS label, so the name can be used as one.
const NAME_BYTES_MAX: usize = 63;

/// A group's lifecycle state, which determines whether it serves clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The group serves clients.
    #[default]
    Serving,
    /// Requests are refused. The data is kept unchanged.
    Suspended,
    /// Like `Suspended`, but the group is destroyed after a grace period unless it is undeleted.
    Deleted,
    /// The group is being restored from a backup, and refuses requests. It starts serving if the
    /// restore completes, and is destroyed otherwise.
    Loading,
}

impl Phase {
    /// Returns the error that clients get in this phase, if any.
    pub fn check_served<E: From<Error>>(self) -> Result<(), E> {
        match self {
            Phase::Serving => Ok(()),
            Phase::Suspended => Err(Error::GroupSuspended),
            Phase::Deleted => Err(Error::GroupNotFound),
            Phase::Loading => Err(Error::GroupLoading),
        }
        .map_err(E::from)
    }
}

/// Identifies the backup that a group is restored from. The client that creates the group chooses
/// this ID. If the client retries its create request, the same ID shows that the existing group
/// came from its first attempt. The ID 0 means that the backup is unknown, and a retry with it is
/// refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadId(pub u64);

/// Selects one of a group's numeric limits. The engine replicates the limits, and the application
/// defines and enforces them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitId(pub u8);

/// Number of limits that a group has. Every `LimitId` is below it.
pub const LIMITS: usize = 7;

/// A value for each `LimitId`, where 0 means unlimited. The array is boxed so that a group without
/// limits needs only one word, which matters with thousands of groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits(Option<Box<[u64; LIMITS]>>);

impl Limits {
    /// Returns all values, ordered by `LimitId`.
    pub fn all(&self) -> [u64; LIMITS] {
        self.0.as_deref().copied().unwrap_or_default()
    }
    /// Creates limits from values ordered by `LimitId`.
    pub fn of_all(all: [u64; LIMITS]) -> Limits {
        Limits((all != [0; LIMITS]).then(|| all.into()))
    }
    /// Returns the value of `limit`, or `None` if it is unlimited.
    pub fn of(&self, limit: impl Into<LimitId>) -> Option<u64> {
        Some(self.0.as_ref()?[usize::from(limit.into().0)]).filter(|value| *value > 0)
    }
    /// Sets the value of `limit`. 0 removes the limit.
    pub fn set(&mut self, limit: impl Into<LimitId>, value: u64) {
        let mut all = self.all();
        all[usize::from(limit.into().0)] = value;
        *self = Limits::of_all(all);
    }
}

/// The settings of a named group, as replicated in the root group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupInfo {
    /// The group's name (see `is_group_name`). It never changes. Apart from an unfinished replacement, it is
    /// unique among existing groups.
    pub name: String,
    /// Maximum bytes that the group may use in each member's store. 0 means that the group has no
    /// quota of its own, and only the member's quota applies.
    pub quota_bytes: u64,
    /// Whether the group serves clients.
    pub phase: Phase,
    /// Limits other than the quota.
    pub limits: Limits,
}

/// Returns whether `name` is valid for a named group. Like a DNS label, it must consist of
/// lowercase letters, digits and hyphens, and must not start or end with a hyphen. The root group's
/// name is reserved.
pub fn is_group_name(name: &str) -> bool {
    let is_inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_inner)
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name != ROOT_GROUP_NAME
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_stand_in_a_host_name() {
        for good in ["a", "team-7", "0", &"x".repeat(63)] {
            assert!(is_group_name(good), "{good}");
        }
        for bad in ["", "A", "a.b", "-a", "a-", "a_b", "ä", "default", &"x".repeat(64)] {
            assert!(!is_group_name(bad), "{bad}");
        }
    }
}
