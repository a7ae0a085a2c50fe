//! The replicated state of a keyspace that follows another cluster, its *source*, and the commands
//! that change that state. The server's `migration` proposes them, and `mvcc::migration` applies them.
//!
//! Every command states what its proposer has seen, and is refused if the state has moved on. So a
//! command that is repeated, delayed or proposed by a deposed leader does no harm.

use super::load::Version;
use super::{ApiError, LeaseId, Revision};
use Stage::{Diverged, Following, Forwarding, Holding, Primary, Stopped};
use bytes::Bytes;
use std::fmt;
use std::sync::Arc;

/// How to reach a source. Its `Debug` output omits the credentials.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Access {
    pub endpoints: Vec<String>,
    /// The keyspace of a Quorate source, or empty for the one that the endpoints select.
    pub keyspace: String,
    pub user: String,
    pub password: String,
    /// PEM data. Each may be empty.
    pub ca: Bytes,
    pub certificate: Bytes,
    pub key: Bytes,
    pub skips_verification: bool,
}

impl Access {
    pub fn has_tls(&self) -> bool {
        !self.ca.is_empty() || !self.certificate.is_empty() || self.skips_verification
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Access { endpoints, keyspace, .. } = self;
        let mut shown = f.debug_struct("Access");
        shown.field("endpoints", endpoints).field("keyspace", keyspace).finish_non_exhaustive()
    }
}

/// `copy` is set while the keys are no state that the source ever had, and must not be read.
/// `is_fenced` is set while the last switch may have left its fence on the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The keyspace copies the source's changes, and refuses writes.
    Following { is_fenced: bool, copy: Option<Copying> },
    /// As `Following`, but the keyspace passes writes to the source.
    Forwarding { is_fenced: bool, copy: Option<Copying> },
    /// A switch is running. Writes wait, and the source may be fenced.
    Holding { was_forwarding: bool, copy: Option<Copying> },
    /// The operator has stopped the migration. The keyspace stays read-only.
    Stopped { copy: Option<Copying>, ending: Ending },
    /// As `Stopped`, because the source does not continue the keyspace's history.
    Diverged { is_fenced: bool, copy: Option<Copying>, ending: Ending },
    /// The keyspace has taken over after the source's `last_revision`, and decides its own writes.
    Primary { is_fenced: bool, last_revision: i64, ending: Ending },
}

/// How the keyspace stopped following.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    pub was_forwarding: bool,
    /// The evidence of a divergence, or empty.
    pub reason: String,
}

/// What becomes of a client's write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    Refused,
    Forwarded,
    Held,
    Local,
}

// Other code asks these methods or matches all stages, so that the compiler leads to each decision
// that a new stage needs.
impl Stage {
    pub fn writes(&self) -> Writes {
        match self {
            Following { .. } | Stopped { .. } | Diverged { .. } => Writes::Refused,
            Forwarding { .. } => Writes::Forwarded,
            Holding { .. } => Writes::Held,
            Primary { .. } => Writes::Local,
        }
    }

    pub fn is_switching(&self) -> bool {
        self.writes() == Writes::Held
    }

    pub fn has_taken_over(&self) -> bool {
        self.writes() == Writes::Local
    }

    /// Returns whether the source's clients have been allowed to move here.
    pub fn forwards(&self) -> bool {
        match self {
            Following { .. } => false,
            Forwarding { .. } => true,
            Holding { was_forwarding, .. } => *was_forwarding,
            Stopped { ending, .. } | Diverged { ending, .. } | Primary { ending, .. } => {
                ending.was_forwarding
            }
        }
    }

    pub fn is_fenced(&self) -> bool {
        match self {
            Following { is_fenced, .. }
            | Forwarding { is_fenced, .. }
            | Diverged { is_fenced, .. }
            | Primary { is_fenced, .. } => *is_fenced,
            Holding { .. } => true,
            Stopped { .. } => false,
        }
    }

    pub fn copy(&self) -> Option<Copying> {
        match self {
            Following { copy, .. }
            | Forwarding { copy, .. }
            | Holding { copy, .. }
            | Stopped { copy, .. }
            | Diverged { copy, .. } => *copy,
            Primary { .. } => None,
        }
    }

    /// Fails in a stage that takes no data from the source.
    pub(crate) fn copy_mut(&mut self) -> Result<&mut Option<Copying>, ApiError> {
        match self {
            Following { copy, .. } | Forwarding { copy, .. } | Holding { copy, .. } => Ok(copy),
            Stopped { .. } | Diverged { .. } | Primary { .. } => Err(ApiError::Superseded),
        }
    }

    pub fn last_revision(&self) -> Option<i64> {
        match self {
            Primary { last_revision, .. } => Some(*last_revision),
            Following { .. }
            | Forwarding { .. }
            | Holding { .. }
            | Stopped { .. }
            | Diverged { .. } => None,
        }
    }

    fn ending(&self) -> Option<&Ending> {
        match self {
            Following { .. } | Forwarding { .. } | Holding { .. } => None,
            Stopped { ending, .. } | Diverged { ending, .. } | Primary { ending, .. } => {
                Some(ending)
            }
        }
    }

    pub fn reason(&self) -> &str {
        self.ending().map_or("", |ending| &ending.reason)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// A random number, from which the IDs of the fences are derived.
    pub id: u64,
    pub source: Arc<Access>,
    /// The source's cluster ID, or 0 until it has been looked up by the keyspace's name.
    pub source_id: u64,
    /// Whether the source's named keyspaces are followed too. Only for the default keyspace.
    pub has_all_keyspaces: bool,
    pub stage: Stage,
    /// The number of switches that have begun, or were prevented.
    pub switches: u64,
    /// The numbers of `Step::Leases`, and of `Step::Users` and `Step::UsersChanged`, so far.
    pub lease_steps: u64,
    pub user_steps: u64,
    /// Identifies the source's users and roles that the keyspace has. `None` if they are outdated.
    pub users_version: Option<u64>,
    // The remaining fields keep their defaults below cluster version 4.
    pub guard: Guard,
    /// How far the source's Raft log has been seen to reach. Only a restore takes it back.
    pub source_log: LogPosition,
    /// Whether both sides had the same history at a switch, once that has been compared.
    pub was_equal: Option<bool>,
    /// The source's revision, if it was seen to pass the last one of the takeover. Otherwise 0.
    pub written_revision: i64,
}

/// The `users_version` of users and roles whose passwords may be outdated.
pub const WITHOUT_PASSWORDS: u64 = 0;

/// Whether a keyspace that has diverged or taken over still checks its source. This only advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guard {
    #[default]
    Absent,
    WithCredentials,
    /// The credentials are erased when the keyspace takes over.
    WithoutCredentials,
    Finished,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// 0 if it is unknown.
    pub term: u64,
    pub index: u64,
}

impl LogPosition {
    pub fn is_behind(self, earlier: LogPosition) -> bool {
        self.index < earlier.index || (1..earlier.term).contains(&self.term)
    }
}

/// The progress of copying a snapshot, or a revision that is too large for one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copying {
    /// A random number, so that two copies cannot mix.
    pub id: u64,
    /// The last version that is stored.
    pub position: Revision,
    /// The revision at which the copy will be complete, or 0 before the first copy begins.
    pub revision: i64,
}

impl Migration {
    /// Returns whether members exchange requests with the source.
    pub fn is_active(&self) -> bool {
        self.stage.ending().is_none()
    }

    pub fn is_guarded(&self) -> bool {
        matches!(self.guard, Guard::WithCredentials | Guard::WithoutCredentials)
    }

    /// Returns whether nothing remains to do or to report.
    pub fn is_over(&self) -> bool {
        self.stage.has_taken_over() && !self.is_guarded()
    }

    /// Erases the credentials, unless the stage needs them.
    pub(crate) fn erase_credentials(&mut self) {
        let are_needed = match self.stage {
            Following { .. } | Forwarding { .. } | Holding { .. } => true,
            Stopped { .. } => false,
            Diverged { .. } => self.is_guarded(),
            Primary { .. } => self.guard == Guard::WithCredentials,
        };
        if are_needed {
            return;
        }
        let Access { endpoints, keyspace, ca, skips_verification, .. } =
            Access::clone(&self.source);
        let public = Access { endpoints, keyspace, ..Access::default() };
        self.source = Arc::new(match self.is_guarded() {
            true => Access { ca, skips_verification, ..public },
            false => public,
        });
    }

    /// Returns the member ID under which the switch with this number raises its alarm. Each switch has
    /// its own, so that a late request to lift an earlier fence cannot lift a later one.
    pub fn fence(&self, switch: u64) -> u64 {
        self.id.wrapping_add(switch)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationCommand {
    /// `Migration::id`.
    pub id: u64,
    pub step: Step,
}

/// Pairs of a lease's ID and its TTL in seconds.
pub type Ttls = Vec<(LeaseId, i64)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Gives an empty keyspace a source, changes how its source is reached, or resumes following.
    Start {
        source: Arc<Access>,
        source_id: u64,
        has_all_keyspaces: bool,
    },
    /// Appends whole revisions, and grants the leases that they use.
    Revisions {
        versions: Vec<Version>,
        leases: Ttls,
    },
    /// Begins or replaces a copy, which continues from `copy.position`.
    BeginCopy {
        copy: Copying,
        compact_revision: i64,
    },
    /// Deletes keys that the source changed or deleted in revisions that it has compacted.
    Forget {
        copy: u64,
        keys: Vec<Bytes>,
    },
    Versions {
        copy: u64,
        versions: Vec<Version>,
        leases: Ttls,
    },
    /// Only a snapshot can have stored versions below the compact revision.
    EndCopy {
        copy: u64,
        is_snapshot: bool,
    },
    /// `number` is `Migration::lease_steps` from before the source was read.
    Leases {
        number: u64,
        granted: Ttls,
        ended: Vec<LeaseId>,
    },
    /// `number` is `Migration::user_steps` from before the source was read.
    Users {
        number: u64,
        version: u64,
        rows: Vec<(Bytes, Bytes)>,
    },
    /// Marks the users and roles as outdated.
    UsersChanged,
    Compact {
        revision: i64,
    },
    Forward,
    /// Begins the switch with this number.
    Hold {
        switch: u64,
    },
    /// Ends the switch with this number, or prevents it if it is the next.
    Abort {
        switch: u64,
    },
    /// Records that the fence of an aborted switch has been lifted.
    Unfenced {
        switch: u64,
    },
    /// Completes a switch, if the keyspace still is in the state that was compared with the source.
    Finish {
        switch: u64,
        revision: i64,
        lease_steps: u64,
        user_steps: u64,
    },
    /// Takes over from a lost source at `revision`, and skips those that the source may have used.
    Promote {
        revision: i64,
        skip_revisions: i64,
    },
    /// Like `Promote`, but continues at `target`, and does not compact the history.
    PromoteTo {
        revision: i64,
        target: i64,
    },
    Stop,
    Diverge {
        reason: String,
    },
    /// Like `Finish`, but these leases keep the seconds that they have left.
    TakeOver {
        switch: u64,
        revision: i64,
        lease_steps: u64,
        user_steps: u64,
        remaining: Ttls,
    },
    Guard(Guard),
    /// Records after a takeover that the source has another history.
    Replaced {
        reason: String,
    },
    Observed(LogPosition),
    Written {
        revision: i64,
    },
    Compared {
        is_equal: bool,
    },
    /// Accepts a token of the source. `user_steps` is from before the source was asked about it.
    Token {
        user_steps: u64,
        token: String,
        user: String,
    },
}

impl Step {
    /// Returns the key versions that the step stores.
    pub fn versions(&self) -> &[Version] {
        match self {
            Step::Revisions { versions, .. } | Step::Versions { versions, .. } => versions,
            _ => &[],
        }
    }

    /// Returns whether the step changes keys or leases.
    pub fn changes_data(&self) -> bool {
        self.has_no_events()
            || matches!(self, Step::Revisions { .. } | Step::Leases { .. } | Step::Compact { .. })
    }

    /// Returns whether the step changes keys or the revision without watch events.
    pub(crate) fn has_no_events(&self) -> bool {
        matches!(
            self,
            Step::BeginCopy { .. }
                | Step::Forget { .. }
                | Step::Versions { .. }
                | Step::EndCopy { .. }
                | Step::Promote { .. }
                | Step::PromoteTo { .. }
        )
    }
}
