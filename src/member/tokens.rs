//! etcd's simple auth tokens. Each identifies a user until it has been unused for its TTL.
//!
//! Tokens are granted and revoked through the Raft log, so every member knows them. Each member
//! expires them on its own clock, and a restart discards them. A client whose token is rejected
//! authenticates again.

use quorate_kv::types::auth::{PasswordId, TokenChange};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// During a migration, one of these replaces the dot before a token's index, so that etcd cannot
/// parse it. etcd 3.4 does parse the second, which is the only one that release 0.4 knows.
pub(crate) const LOCAL_MARK: &str = ".~";
pub(crate) const LOCAL_MARK_V4: &str = ".+";

/// Returns a token as it was granted.
pub(crate) fn without_mark(token: &str) -> Cow<'_, str> {
    match [LOCAL_MARK, LOCAL_MARK_V4].into_iter().find(|mark| token.contains(mark)) {
        Some(mark) => token.replace(mark, ".").into(),
        None => token.into(),
    }
}

/// Returns the index of the log entry that has granted a simple token.
pub(super) fn log_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    index.parse().ok()
}

#[derive(Debug)]
struct Held {
    user: String,
    password: PasswordId,
    until_ms: u64,
}

/// The valid simple auth tokens of one keyspace on this member.
#[derive(Debug)]
pub struct Tokens {
    ttl_ms: u64,
    held: BTreeMap<String, Held>,
    /// All tokens, ordered by expiry time.
    ends: BTreeSet<(u64, String)>,
}

impl Tokens {
    /// Creates an empty set in which a token expires `ttl_ms` after its last use.
    pub fn new(ttl_ms: u64) -> Tokens {
        Tokens { ttl_ms, held: BTreeMap::new(), ends: BTreeSet::new() }
    }

    /// Returns the number of tokens, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.held.len()
    }
    /// Returns whether no token is stored.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Records an applied grant or revocation of tokens.
    pub fn changed(&mut self, change: TokenChange, now_ms: u64) {
        self.forget_old(now_ms);
        match change {
            TokenChange::Granted { token, user, password } => {
                let until_ms = now_ms.saturating_add(self.ttl_ms);
                // A source's token can be granted twice.
                if let Some(held) = self.held.get(&token) {
                    self.ends.remove(&(held.until_ms, token.clone()));
                }
                self.ends.insert((until_ms, token.clone()));
                self.held.insert(token, Held { user, password, until_ms });
            }
            TokenChange::UserGone { user } => {
                let ends = &mut self.ends;
                self.held.retain(|token, held| {
                    let stays = held.user != user;
                    if !stays {
                        ends.remove(&(held.until_ms, token.clone()));
                    }
                    stays
                });
            }
            TokenChange::AllGone => {
                self.held.clear();
                self.ends.clear();
            }
        }
    }

    /// Returns the token's user and extends the token's lifetime. Returns `None` if the token is
    /// unknown or expired.
    pub fn user(&mut self, token: &str, now_ms: u64) -> Option<String> {
        self.login(token, now_ms).map(|(user, _)| user)
    }

    /// Like `user`, but also returns the password for which the token was granted.
    pub(super) fn login(&mut self, token: &str, now_ms: u64) -> Option<(String, PasswordId)> {
        self.forget_old(now_ms);
        let held = self.held.get_mut(token)?;
        self.ends.remove(&(held.until_ms, token.to_owned()));
        held.until_ms = now_ms.saturating_add(self.ttl_ms);
        self.ends.insert((held.until_ms, token.to_owned()));
        Some((held.user.clone(), held.password))
    }

    /// Returns whether any token is still valid at `now_ms`.
    pub fn holds_any(&self, now_ms: u64) -> bool {
        self.ends.last().is_some_and(|(until, _)| *until > now_ms)
    }

    fn forget_old(&mut self, now_ms: u64) {
        while self.ends.first().is_some_and(|(until, _)| *until <= now_ms) {
            let (_, token) = self.ends.pop_first().expect("the set is not empty");
            self.held.remove(&token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(token: &str, user: &str) -> TokenChange {
        TokenChange::Granted { token: token.into(), user: user.into(), password: PasswordId(1) }
    }

    #[test]
    fn a_token_lasts_as_long_as_it_is_used() {
        let mut tokens = Tokens::new(100);
        tokens.changed(granted("a.1", "alice"), 0);
        assert_eq!(tokens.user("a.1", 99).as_deref(), Some("alice"));
        assert_eq!(tokens.user("a.1", 198).as_deref(), Some("alice"));
        assert_eq!(tokens.user("a.1", 298), None);
        assert!(tokens.is_empty() && tokens.ends.is_empty());
    }

    #[test]
    fn a_user_that_is_gone_takes_its_tokens_along() {
        let mut tokens = Tokens::new(100);
        for (token, user) in [("a.1", "alice"), ("b.2", "bob"), ("a.3", "alice")] {
            tokens.changed(granted(token, user), 0);
        }
        tokens.changed(TokenChange::UserGone { user: "alice".into() }, 1);
        assert_eq!((tokens.user("a.1", 2), tokens.user("a.3", 2)), (None, None));
        assert_eq!(tokens.user("b.2", 2).as_deref(), Some("bob"));
        assert_eq!((tokens.len(), tokens.ends.len()), (1, 1));
        tokens.changed(TokenChange::AllGone, 3);
        assert_eq!(tokens.user("b.2", 3), None);
    }
}
