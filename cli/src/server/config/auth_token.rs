//! Parses `--auth-token`, which selects the type of authentication token, and loads the JWT keys.

use super::ConfigError;
use crate::common::go_duration::millis;
use quorate::api::admission::tokens::{Jwt, TokenKind};
use std::collections::BTreeMap;

/// The parsed value of `--auth-token`. The key files are not read until the server starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenOptions {
    Simple,
    /// No tokens are issued, because `--auth-token` is empty. Users can then authenticate only with
    /// client certificates.
    Disabled,
    Jwt {
        method: String,
        private: Option<String>,
        public: Option<String>,
        ttl_ms: u64,
        /// Options that are ignored with a warning, as in etcd.
        unknown: Vec<String>,
    },
}

const TTL_MS_DEFAULT: u64 = 5 * 60 * 1000;

impl TokenOptions {
    /// Parses `simple`, or `jwt,key=value,...` with etcd's option names.
    pub fn parse(text: &str) -> Result<TokenOptions, ConfigError> {
        let invalid = |why: String| ConfigError(format!("--auth-token={text}: {why}"));
        let (kind, rest) = text.split_once(',').unwrap_or((text, ""));

        let mut given = BTreeMap::new();
        for option in rest.split(',').filter(|option| !option.is_empty()) {
            let Some((key, value)) = option.split_once('=') else {
                return Err(invalid(format!("\"{option}\" is not key=value")));
            };
            if given.insert(key, value).is_some() {
                return Err(invalid(format!("{key} is given twice")));
            }
        }

        match kind {
            "simple" => Ok(TokenOptions::Simple),
            "" => Ok(TokenOptions::Disabled),
            "jwt" => {
                let mut take =
                    |key| given.remove(key).filter(|it| !it.is_empty()).map(str::to_owned);
                let method =
                    take("sign-method").ok_or_else(|| invalid("sign-method is missing".into()))?;
                let private = take("priv-key");
                let public = take("pub-key");

                let ttl_ms = match take("ttl") {
                    None => TTL_MS_DEFAULT,
                    Some(ttl) => millis(&ttl).filter(|ms| *ms > 0).ok_or_else(|| {
                        invalid(format!("ttl={ttl} is not a positive duration such as 10m or 90s"))
                    })?,
                };

                let unknown = given.into_keys().map(str::to_owned).collect();
                Ok(TokenOptions::Jwt { method, private, public, ttl_ms, unknown })
            }
            other => Err(invalid(format!("unknown token type {other}: expected simple or jwt"))),
        }
    }

    /// Reads the JWT key files, if any, and returns the token type for the server to use.
    pub fn open(&self) -> Result<TokenKind, String> {
        let (method, private, public, ttl_ms) = match self {
            TokenOptions::Simple => return Ok(TokenKind::Simple),
            TokenOptions::Disabled => return Ok(TokenKind::Signed(Box::new(Jwt::disabled()))),
            TokenOptions::Jwt { method, private, public, ttl_ms, unknown } => {
                if !unknown.is_empty() {
                    tracing::warn!(keys = ?unknown, "unknown JWT options");
                }
                (method, private, public, ttl_ms)
            }
        };

        let read = |path: &Option<String>| {
            let read = |path: &String| {
                std::fs::read(path).map_err(|error| format!("--auth-token: {path}: {error}"))
            };
            path.as_ref().map(read).transpose()
        };
        let private = read(private)?;
        let public = read(public)?;

        let jwt = Jwt::new(method, private.as_deref(), public.as_deref(), *ttl_ms);
        jwt.map(|jwt| TokenKind::Signed(Box::new(jwt)))
            .map_err(|error| format!("--auth-token: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_forms_are_understood() {
        assert_eq!(TokenOptions::parse("simple"), Ok(TokenOptions::Simple));
        assert_eq!(
            TokenOptions::parse("jwt,pub-key=a.pub,priv-key=a.key,sign-method=RS512,ttl=1h30m"),
            Ok(TokenOptions::Jwt {
                method: "RS512".into(),
                private: Some("a.key".into()),
                public: Some("a.pub".into()),
                ttl_ms: 5_400_000,
                unknown: Vec::new(),
            })
        );
    }

    #[test]
    fn what_makes_no_sense_is_refused_with_the_reason() {
        for (text, why) in [
            ("other", "unknown token type other: expected simple or jwt"),
            ("jwt", "sign-method is missing"),
            ("jwt,sign-method=HS256,ttl=5", "ttl=5 is not a positive duration"),
            ("jwt,sign-method=HS256,ttl=0s", "ttl=0s is not a positive duration"),
            ("jwt,sign-method=HS256,sign-method=HS256", "sign-method is given twice"),
            ("jwt,RS256", "\"RS256\" is not key=value"),
        ] {
            let error = TokenOptions::parse(text).expect_err(text).to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
