//! The followers' users in the source, whose passwords change, and a client with one token for both sides.

use super::history::check_equal;
use super::{FOLLOWER, SOURCE, Scenario};
use crate::isolation::lock;
use crate::servers::retry::done_or;
use crate::servers::rpc::is;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::kv::types::ApiError;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use std::sync::atomic::Ordering::Relaxed;
use tonic::Status;

/// Users without a role. Each one's password is its name.
const GUESTS: [&str; 2] = ["ann", "bob"];

impl Scenario {
    /// Returns the user and the password for `migrate start`, if the source needs them.
    pub(super) fn login(&self, side: usize) -> Option<(String, String)> {
        let login = (format!("mover-{side}"), self.passwords[side].load(Relaxed).to_string());
        (self.has_auth && self.keyspaces[SOURCE] == DEFAULT_KEYSPACE).then_some(login)
    }

    pub(super) async fn add_users(&self) {
        let guests = GUESTS.map(|name| (name.to_string(), name.to_string()));
        for (name, password) in self.followers().filter_map(|side| self.login(side)).chain(guests) {
            let user =
                pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
            let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: "root".into() };
            let add = async |host| {
                let mut auth = AuthClient::new(self.channel(SOURCE, host));
                done_or(auth.user_add(user.clone()).await, &ApiError::UserExists)?;
                match GUESTS.contains(&name.as_str()) {
                    true => Ok(()),
                    false => auth.user_grant_role(grant.clone()).await.map(drop),
                }
            };
            self.retry(SOURCE, "add a user", add).await;
        }
    }

    /// Sets the password of a follower's user in the source, without telling the follower.
    pub(super) async fn set_password(&self, side: usize, number: u64) -> Result<(), Status> {
        self.passwords[side].store(number, Relaxed);
        let Some((name, password)) = self.login(side) else { return Ok(()) };
        lock(&self.changed_users).insert(name.clone());
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        let channel = self.channel(SOURCE, self.clients[SOURCE].any_host());
        AuthClient::new(channel).user_change_password(request).await.map(drop)
    }

    /// Gives each follower's user the password that the follower has.
    pub(super) async fn restore_passwords(&self) {
        for side in self.followers() {
            let migration = lock(&self.newest)[side].migration.clone();
            let known = migration.and_then(|migration| migration.source.password.parse().ok());
            self.retry(SOURCE, "password", |_| self.set_password(side, known.unwrap_or(0))).await;
        }
    }

    /// Logs in on one side, and checks that the other takes the token for no other user.
    pub(super) async fn share_token(&self) -> Result<(), Status> {
        let (from, to) = [(SOURCE, FOLLOWER), (FOLLOWER, SOURCE)][self.draw(2) as usize];
        let channel = |side: usize| {
            let client = &self.clients[side];
            client.channel(client.any_host()).within(self.keyspaces[side])
        };
        let own = GUESTS[self.draw(2) as usize];
        let login = pb::AuthenticateRequest { name: own.into(), password: own.into() };
        let token = AuthClient::new(channel(from)).authenticate(login).await?.into_inner().token;
        for name in GUESTS {
            let mut auth = AuthClient::new(channel(to).with_token(Some(token.clone())));
            let is_shown = match auth.user_get(pb::AuthUserGetRequest { name: name.into() }).await {
                Err(status) if is(&status, &ApiError::PermissionDenied) => false,
                shown => shown.map(|_| true)?,
            };
            let what = format!("{own}'s token shows {name}");
            self.recorder().check(check_equal(&what, name == own, is_shown));
        }
        Ok(())
    }
}
