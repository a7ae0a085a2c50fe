//! Copies the users and roles of a source with etcd's API.
//!
//! Password hashes come only in a snapshot, which can take minutes. So everything else is read through
//! the API and stored at once, with the old hashes and the version `WITHOUT_PASSWORDS`.

use super::{Driver, state, unless_superseded};
use crate::migration::download::download;
use quorate_etcd_api::convert::permission_from_proto;
use quorate_etcd_api::follower::Stop;
use quorate_etcd_api::follower::pacing::{self, DETAILS_INTERVAL};
use quorate_etcd_api::follower::revisions::Destination as _;
use quorate_etcd_api::follower::source::{Known, Protocol};
use quorate_etcd_api::follower::users::{DIGEST_VERSION, Listing, UsersPoller};
use quorate_kv::auth::AuthState;
use quorate_kv::types::auth::{Permission, ROOT};
use quorate_kv::types::migration::{Migration, Step, WITHOUT_PASSWORDS};
use quorate_raft::probes::probe;
use std::convert::Infallible;

/// How often the passwords of etcd 3.4 are copied, which reports no change of them. It does not
/// limit how long a copy takes.
const PASSWORDS_INTERVAL_MS: u64 = 3_600_000;

pub(super) struct State {
    poller: UsersPoller,
    /// The last version that the keyspace has had with its passwords.
    complete: Option<u64>,
    /// The last version that was stored from a listing.
    listed: Option<u64>,
}

impl Default for State {
    fn default() -> State {
        State { poller: UsersPoller::new(0), complete: None, listed: None }
    }
}

/// The keyspace had the source's permissions of `version` after this many `Migration::user_steps`.
struct Copied {
    version: u64,
    user_steps: u64,
    has_passwords: bool,
    /// The number of log entries that a poll adds in the source.
    entries: u64,
}

/// An old etcd accepts a range that begins with the empty key.
fn from_first_key(mut permission: Permission) -> Permission {
    if permission.range.key.is_empty() && !permission.range.end.is_empty() {
        permission.range.key = "\0".into();
    }
    permission
}

/// Returns the listed users and roles, with the passwords in `own`.
fn from_listing(listing: Listing, revision: u64, own: &AuthState) -> AuthState {
    let users = listing
        .users
        .into_iter()
        .map(|(name, user)| (name, None, user.roles.into_iter().collect()));

    let roles = listing.roles.into_iter().map(|(name, role)| {
        // For the root role, etcd 3.6 shows a permission that it does not store.
        let permissions = if name == ROOT {
            own.permissions(ROOT).unwrap_or_default()
        } else {
            role.perm.into_iter().filter_map(permission_from_proto).map(from_first_key).collect()
        };
        (name, permissions)
    });

    AuthState::from_parts(listing.is_enabled, revision, users.collect(), roles.collect())
        .with_passwords(own)
}

/// Each change raises the auth revision by one. So a single change that is visible has set no password,
/// unless it has added a user.
fn keeps_passwords(old: &AuthState, new: &AuthState) -> bool {
    let has_new_user = new.users().any(|(name, _)| old.user(name).is_none());
    let has_same_roles = old.roles().eq(new.roles())
        && old.roles().all(|role| old.permissions(role) == new.permissions(role));
    let visible_changes = u64::from(!has_same_roles || !old.users().eq(new.users()));
    !has_new_user && new.revision() == old.revision() + visible_changes
}

impl Driver<'_> {
    pub(super) async fn poll_users(&self) -> Result<Infallible, Stop> {
        if self.source().protocol == Protocol::Native {
            return std::future::pending().await;
        }
        loop {
            let began = self.node.now();
            let entries = self.copy_permissions().await?.entries;
            let interval = pacing::users_interval(entries).max(DETAILS_INTERVAL);
            self.sleep_unless(began + interval, |migration| migration.users_version.is_none())
                .await;
        }
    }

    /// Returns the version of the source's users, and the number of log entries that reading it has
    /// added there.
    pub(super) async fn users_version(&self, known: &mut State) -> Result<(u64, u64), Stop> {
        // A switch must not wait for a snapshot merely because an hour has begun.
        if !state(self.node)?.stage.is_switching() {
            known.poller.set_salt(self.node.wall_ms() / PASSWORDS_INTERVAL_MS);
        }
        let entries = known.poller.poll(self.source()).await?;
        Ok((known.poller.version, entries))
    }

    async fn copy_permissions(&self) -> Result<Copied, Stop> {
        let mut known = self.users.lock().await;
        loop {
            let before = state(self.node)?;
            let own = self.node.auth();
            // The poller reads the member's own state, which must be current.
            self.source().probe(&Known::default()).await?;
            let (version, entries) = self.users_version(&mut known).await?;

            let stored = before.users_version;
            let user_steps = before.user_steps;
            known.complete =
                stored.filter(|stored| *stored != WITHOUT_PASSWORDS).or(known.complete);
            let has_passwords = stored == Some(version);
            if has_passwords || stored == Some(WITHOUT_PASSWORDS) && known.listed == Some(version) {
                return Ok(Copied { version, user_steps, has_passwords, entries });
            }

            let has_revision = version & DIGEST_VERSION == 0;
            let revision = if has_revision { version >> 1 } else { own.revision() };
            let users = from_listing(self.source().list_users().await?, revision, &own);
            let has_passwords = has_revision
                && known.complete.is_some_and(|complete| complete >> 1 == own.revision())
                && keeps_passwords(&own, &users)
                && self.users_version(&mut known).await?.0 == version;

            let stored = if has_passwords { version } else { WITHOUT_PASSWORDS };
            let step = Step::Users { number: user_steps, version: stored, rows: users.rows() };
            if unless_superseded(self.propose(step).await)? {
                probe("migration/users-copied-from-listing");
                known.listed = Some(version);
                known.complete = has_passwords.then_some(version);
                return Ok(Copied { version, user_steps: user_steps + 1, has_passwords, entries });
            } else if state(self.node)?.user_steps == user_steps {
                return Err(Stop::Failed("the keyspace cannot store the source's users".into()));
            }
        }
    }

    pub(super) async fn copy_passwords(&self) -> Result<Infallible, Stop> {
        let lacks = |migration: &Migration| migration.users_version == Some(WITHOUT_PASSWORDS);
        loop {
            self.node.wait_for_view(|view| view.source().filter(|now| lacks(now)).map(drop)).await;

            let copied = self.copy_permissions().await?;
            probe("migration/users-copied-from-snapshot");
            let downloaded = download(self.node, self.following, &self.link, || ());
            let Some((_, meta)) = self.tolerate(downloaded).await else { continue };

            let mut known = self.users.lock().await;
            let now = state(self.node)?;
            let (version, users) = if now.user_steps == copied.user_steps {
                (copied.version, meta.users)
            } else if lacks(&now) {
                // The keyspace's permissions may be newer than the snapshot's.
                (WITHOUT_PASSWORDS, AuthState::clone(&self.node.auth()).with_passwords(&meta.users))
            } else {
                continue;
            };

            let step = Step::Users { number: now.user_steps, version, rows: users.rows() };
            if unless_superseded(self.propose(step).await)? && version != WITHOUT_PASSWORDS {
                known.complete = Some(version);
            }
        }
    }

    /// Returns `Migration::user_steps` for the users and passwords that the source had during this call.
    pub(super) async fn synchronize_users(&self) -> Result<u64, Stop> {
        loop {
            let Copied { user_steps, has_passwords, .. } = self.copy_permissions().await?;
            if has_passwords {
                return Ok(user_steps);
            }
            let has_changed = |migration: &Migration| migration.user_steps != user_steps;
            self.node
                .wait_for_view(|view| view.source().filter(|now| has_changed(now)).map(drop))
                .await;
        }
    }
}
