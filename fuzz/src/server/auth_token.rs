//! A JWT. An input of one part is a token that nobody signed. An input of two parts is a token's
//! header and claims, which the harness signs.

use crate::input::{join, parts};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate::api::admission::tokens::Jwt;
use quorate_engine::ClusterId;
use ring::hmac;
use std::sync::LazyLock;

const SECRET: &[u8] = b"a secret of thirty-two bytes, or more";
const NOW_MS: u64 = 1_000_000;
const TTL_MS: u64 = 60_000;
const KEYSPACES: [Option<ClusterId>; 2] = [None, Some(ClusterId(10))];

static HMAC: LazyLock<Jwt> =
    LazyLock::new(|| Jwt::new("HS256", Some(SECRET), None, TTL_MS).expect("a valid secret"));
static ECDSA: LazyLock<Jwt> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
    let key = key.expect("a P-256 key").public_key_pem();
    Jwt::new("ES256", None, Some(key.as_bytes()), TTL_MS).expect("a valid key")
});

pub fn run(data: &[u8]) -> bool {
    let [header, claims] = parts(data)[..] else {
        let token = String::from_utf8_lossy(data);
        assert_eq!(ECDSA.check(&token, None, NOW_MS), None);
        return false;
    };
    let message = [header, claims].map(|part| BASE64.encode(part)).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), message.as_bytes());
    let token = format!("{message}.{}", BASE64.encode(signature));
    assert_eq!(ECDSA.check(&token, None, NOW_MS), None, "a token cannot choose its method");
    assert_eq!(HMAC.check(&format!("{message}."), None, NOW_MS), None);
    let check = |keyspace| Some((keyspace, HMAC.check(&token, keyspace, NOW_MS)?));
    let accepted: Vec<_> = KEYSPACES.into_iter().filter_map(check).collect();
    assert!(accepted.len() <= 1, "a token is valid in one keyspace");
    for (keyspace, caller) in &accepted {
        let issued = HMAC.sign(caller, *keyspace, NOW_MS).expect("there is a key");
        assert_eq!(HMAC.check(&issued, *keyspace, NOW_MS).as_ref(), Some(caller));
        assert_eq!(HMAC.check(&issued, *keyspace, NOW_MS + TTL_MS), None);
    }
    !accepted.is_empty()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let claims = [
        r#"{"username":"ann","revision":7,"exp":2000}"#,
        r#"{"username":"ann","revision":7.0,"nbf":1,"keyspace":"000000000000000a"}"#,
    ];
    claims.map(|claims| join([r#"{"alg":"HS256","typ":"JWT"}"#, claims])).into()
}
