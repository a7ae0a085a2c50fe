//! How long a login lasts, and the means to notice a change of users or roles.
//!
//! A login ends when its user gets a new password or is deleted, even if a user of the same name is
//! created afterwards. Other changes leave it alone. That needs no replicated state, because a login
//! remembers which password it was made with.

use super::NodeHandle;
use quorate_engine::io::BoxFuture;
use quorate_engine::runtime::shared::lock;
use quorate_kv::auth::AuthState;
use quorate_kv::types::ApiError;
use quorate_kv::types::auth::{Caller, PasswordId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// A user whose credentials were accepted.
#[derive(Clone, Debug)]
pub struct Login {
    pub caller: Caller,
    pub(crate) proof: Proof,
}

/// What a login depends on.
#[derive(Clone, Debug)]
pub(crate) enum Proof {
    /// A certificate, which stands for whoever has its name.
    Certificate,
    /// A token that was issued for this password.
    Password(PasswordId),
    /// A signed token that names no password, but only the auth revision at which it was issued. The
    /// password is the one that the user had when this member accepted the token.
    Revision(u64, PasswordId),
    /// A source's token, which belongs to an unknown one of these users' administrators.
    Users(Arc<AuthState>),
}

/// A member's word that a request has come with a valid token of this user and password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voucher {
    pub user: String,
    pub password: PasswordId,
}

impl Voucher {
    /// Returns the login, unless the user has another password in `auth`.
    pub fn redeem(&self, auth: &AuthState) -> Option<Login> {
        let caller = Caller { user: self.user.clone(), auth_revision: auth.revision() };
        let login = Login { caller, proof: Proof::Password(self.password) };
        login.check(auth).is_ok().then_some(login)
    }
}

impl Login {
    /// Returns what lets another member accept this login, if that depends on a token.
    pub(crate) fn voucher(&self) -> Option<Voucher> {
        let (Proof::Password(password) | Proof::Revision(_, password)) = self.proof else {
            return None;
        };
        Some(Voucher { user: self.caller.user.clone(), password })
    }

    /// Fails if the login has ended in `auth`. Permissions are checked separately.
    pub(crate) fn check(&self, auth: &AuthState) -> Result<(), ApiError> {
        let has = |password: &PasswordId| auth.password_id(&self.caller.user) == *password;
        let holds = match &self.proof {
            Proof::Certificate => true,
            Proof::Password(password) => has(password),
            Proof::Revision(revision, password) => auth.revision() <= *revision || has(password),
            Proof::Users(users) => **users == *auth,
        };
        if holds || !auth.is_enabled() { Ok(()) } else { Err(ApiError::InvalidAuthToken) }
    }

    /// Returns the caller of a request that may be anonymous, unless its login has ended in `auth`.
    pub(crate) fn caller_in<'a>(
        login: Option<&'a Login>,
        auth: &AuthState,
    ) -> Result<Option<&'a Caller>, ApiError> {
        login.map(|login| login.check(auth).map(|()| &login.caller)).transpose()
    }

    /// Returns the login for a call that has been admitted and may last for any time. An unrelated change
    /// of users or roles then does not outdate it, and its permissions are still the current ones.
    pub(crate) fn lasting(mut self) -> Login {
        self.caller.auth_revision = u64::MAX;
        self
    }
}

impl From<Login> for Caller {
    fn from(login: Login) -> Caller {
        login.caller
    }
}

/// Counts the changes of one keyspace's users and roles.
pub(super) struct AuthChanges {
    latest: Mutex<Arc<AuthState>>,
    count: AtomicU64,
    changed: Notify,
}

impl AuthChanges {
    pub fn new(auth: &Arc<AuthState>) -> AuthChanges {
        AuthChanges { latest: Mutex::new(auth.clone()), count: 0.into(), changed: Notify::new() }
    }

    /// Must be called under the lock of the view that has `auth`, before readers can see that view.
    pub fn publish(&self, auth: &Arc<AuthState>) {
        let previous = std::mem::replace(&mut *lock(&self.latest), auth.clone());

        // The auth revision would not do, because a migration replaces users without raising it. Equal
        // pointers end the comparison at once.
        if previous != *auth {
            self.count.fetch_add(1, Ordering::AcqRel);
            self.changed.notify_waiters();
        }
    }
}

/// One stream's position in the changes of a keyspace's users and roles.
///
/// A view is published before the events of its writes. So a stream that has taken some events, and
/// then finds no change here, knows that they were written before the next change.
pub(crate) struct AuthFollower {
    node: NodeHandle,
    /// `None` until the first `take_change`.
    seen: Option<u64>,
    /// Kept between waits, so that a busy stream does not register again for each message.
    next_change: BoxFuture<()>,
}

impl AuthFollower {
    pub fn new(node: &NodeHandle) -> AuthFollower {
        let next_change = Box::pin(std::future::pending());
        AuthFollower { node: node.clone(), seen: None, next_change }
    }

    fn count(&self) -> u64 {
        self.node.slot.frontend.auth_changes.count.load(Ordering::Acquire)
    }

    /// Returns the users and roles, unless they are the same as in the previous call.
    pub fn take_change(&mut self) -> Option<Arc<AuthState>> {
        let count = self.count();
        if self.seen.replace(count) == Some(count) {
            return None;
        }

        self.next_change = self.change_since_taken();
        Some(self.node.auth())
    }

    /// Resolves once `take_change` has something to return. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.seen == Some(self.count()) {
            self.next_change.as_mut().await;
        }
    }

    /// Like `changed`, but later calls of `take_change` do not affect the future.
    pub fn change_since_taken(&self) -> BoxFuture<()> {
        let slot = self.node.slot.clone();
        let seen = self.seen;

        Box::pin(async move {
            let changes = &slot.frontend.auth_changes;
            loop {
                let changed = changes.changed.notified();
                if seen != Some(changes.count.load(Ordering::Acquire)) {
                    return;
                }
                changed.await;
            }
        })
    }
}
