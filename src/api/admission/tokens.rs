//! Auth tokens: simple tokens, which the members store, and signed tokens (JWT).
//!
//! A JWT states its user, its expiry time and the auth revision at which it was issued, and any
//! member can verify it with the key. The claims and signing methods match etcd's. One more claim ties the
//! token to its user's password. The caller reads the key files.

mod jws;

use jws::Jws;
use quorate_kv::types::ClusterId;
use quorate_kv::types::auth::{Caller, PasswordId};
use serde_json::{Value, json};

/// The configuration of auth tokens and password hashing.
pub struct AuthOptions {
    pub tokens: TokenKind,
    /// The bcrypt cost: hashing a password takes 2^cost rounds.
    pub bcrypt_cost: u32,
}

pub enum TokenKind {
    /// etcd's "simple" tokens: random strings that every member stores. A token expires once it has
    /// not been used for its TTL.
    Simple,
    Signed(Box<Jwt>),
}

impl Default for AuthOptions {
    fn default() -> AuthOptions {
        AuthOptions { tokens: TokenKind::Simple, bcrypt_cost: 10 }
    }
}

/// Signs and verifies JWTs.
pub struct Jwt {
    /// `None` if tokens are disabled.
    jws: Option<Jws>,
    ttl_ms: u64,
}

/// The claim that restricts a token to one keyspace.
const KEYSPACE: &str = "keyspace";

/// The claim that restricts a token to the password for which it was issued.
const PASSWORD: &str = "password_id";

/// What a JWT says about its user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    pub caller: Caller,
    /// `None` in a token that etcd, another service or a release before 0.6 has signed.
    pub password: Option<PasswordId>,
}

/// A message that explains why the JWT options are invalid.
pub type KeyError = String;

impl Jwt {
    /// Creates a signer for the JWT algorithm named `method`. `private` and `public` are the
    /// contents of PEM files. For the HMAC algorithms (HS256 and so on), `private` is the secret
    /// and `public` is ignored.
    ///
    /// With only a public key, the result can verify tokens but not sign them. A private key is
    /// checked here by signing and verifying a test token.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl_ms: u64,
    ) -> Result<Jwt, KeyError> {
        Ok(Jwt { jws: Some(Jws::new(method, private, public)?), ttl_ms })
    }

    /// Returns a `Jwt` that issues and accepts no tokens, so that only client certificates identify
    /// users.
    pub fn disabled() -> Jwt {
        Jwt { jws: None, ttl_ms: 0 }
    }

    pub fn is_disabled(&self) -> bool {
        self.jws.is_none()
    }

    /// Issues a token for an authenticated user, or returns `None` if there is no signing key. In
    /// addition to etcd's claims, a token for a named keyspace contains that keyspace's ID.
    pub fn sign(
        &self,
        Claims { caller, password }: &Claims,
        keyspace: Option<ClusterId>,
        now_ms: u64,
    ) -> Option<String> {
        let mut claims = json!({
            "username": caller.user,
            "revision": caller.auth_revision,
            "exp": now_ms.saturating_add(self.ttl_ms) / 1000,
        });
        if let Some(keyspace) = keyspace {
            claims[KEYSPACE] = format!("{:016x}", keyspace.0).into();
        }
        if let Some(password) = password {
            claims[PASSWORD] = format!("{:016x}", password.0).into();
        }
        self.jws.as_ref()?.sign(&claims)
    }

    /// Returns the token's user. Returns `None` if the signature is invalid, or the token has
    /// expired, is not valid yet, or belongs to another keyspace.
    pub fn check(&self, token: &str, keyspace: Option<ClusterId>, now_ms: u64) -> Option<Claims> {
        let claims = self.jws.as_ref()?.verify(token)?;
        let now = now_ms as f64 / 1000.0;
        if let Some(end) = claims.get("exp")
            && end.as_f64()? <= now
        {
            return None;
        }
        if let Some(start) = claims.get("nbf")
            && start.as_f64()?.floor() > now
        {
            return None;
        }

        let optional_id = |name| match claims.get(name) {
            Some(claim) => u64::from_str_radix(claim.as_str()?, 16).ok().map(Some),
            None => Some(None),
        };
        if optional_id(KEYSPACE)?.map(ClusterId) != keyspace {
            return None;
        }

        let caller = Caller {
            user: claims.get("username")?.as_str()?.to_owned(),
            auth_revision: revision(claims.get("revision")?)?,
        };
        Some(Claims { caller, password: optional_id(PASSWORD)?.map(PasswordId) })
    }
}

/// Parses the revision claim. Signers in languages without integers write revisions such as `7.0`.
fn revision(claim: &Value) -> Option<u64> {
    claim.as_u64().or_else(|| claim.as_f64().filter(|it| *it >= 0.0).map(|it| it as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret() -> Jwt {
        Jwt::new("HS256", Some(b"a secret of some length"), None, 60_000).expect("options")
    }

    fn alice() -> Claims {
        let caller = Caller { user: "alice".into(), auth_revision: 7 };
        Claims { caller, password: Some(PasswordId(u64::MAX)) }
    }

    #[test]
    fn a_token_stands_for_its_user_until_it_runs_out() {
        let jwt = secret();
        let token = jwt.sign(&alice(), None, 1_000_000).expect("it signs");
        assert_eq!(jwt.check(&token, None, 1_000_000), Some(alice()));
        assert_eq!(jwt.check(&token, None, 1_059_999), Some(alice()));
        assert_eq!(jwt.check(&token, None, 1_060_000), None);
    }

    #[test]
    fn another_key_or_method_is_refused() {
        let token = secret().sign(&alice(), None, 0).expect("it signs");
        let other = Jwt::new("HS256", Some(b"another secret"), None, 60_000).expect("options");
        let method =
            Jwt::new("HS384", Some(b"a secret of some length"), None, 60_000).expect("options");
        assert_eq!((other.check(&token, None, 0), method.check(&token, None, 0)), (None, None));
        for changed in ["", "a.b", "a.b.c", &token[1..], &format!("{token}x")] {
            assert_eq!(secret().check(changed, None, 0), None, "{changed:?}");
        }
    }

    #[test]
    fn options_that_cannot_work_say_why() {
        let error = |method, private: Option<&[u8]>, public: Option<&[u8]>| {
            Jwt::new(method, private, public, 1).err().expect("refused")
        };
        assert!(error("none", None, None).contains("unknown sign-method"));
        assert!(error("RS256", None, None).contains("priv-key or pub-key is needed"));
        assert!(error("ES256", None, Some(b"no key")).contains("pub-key: no public key"));
        assert!(error("HS256", None, Some(b"x")).contains("priv-key is needed"));
    }

    #[test]
    fn a_token_is_one_keyspaces() {
        let jwt = secret();
        let of = |keyspace| jwt.sign(&alice(), keyspace, 0).expect("it signs");
        for (at, from, is_good) in [
            (None, None, true),
            (Some(ClusterId(1)), Some(ClusterId(1)), true),
            (Some(ClusterId(1)), Some(ClusterId(2)), false),
            (Some(ClusterId(1)), None, false),
            (None, Some(ClusterId(1)), false),
        ] {
            assert_eq!(jwt.check(&of(from), at, 0).is_some(), is_good, "{from:?} at {at:?}");
        }
    }
}
