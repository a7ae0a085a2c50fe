//! Password hashing and verification. bcrypt is deliberately slow, so it never runs on a client
//! thread.

use crate::member::NodeHandle;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use quorate_kv::types::ApiError;
use tonic::Status;

/// bcrypt's maximum input length. A longer password would be truncated silently.
const PASSWORD_BYTES_MAX: usize = 72;
/// A client's own hash may have this cost, or the member's if that is higher. Each step doubles the time for
/// which a login occupies a thread, and this one takes about a second.
const GIVEN_COST_MAX: u32 = 14;

/// Hashes a password with a random salt, and returns the hash in bcrypt's text format.
pub async fn hash(node: &NodeHandle, password: String, cost: u32) -> Result<Bytes, Status> {
    hash_with_salt(node, password, cost, node.random_bytes()).await
}

pub(crate) async fn hash_with_salt(
    node: &NodeHandle,
    password: String,
    cost: u32,
    salt: [u8; 16],
) -> Result<Bytes, Status> {
    if password.len() > PASSWORD_BYTES_MAX {
        // Use the same error message as Go's bcrypt library, which etcd uses.
        return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
    }
    node.compute("password", move || hash_on_this_thread(&password, cost, salt)).await?
}

/// Like `hash`, for a tool that runs without a member.
pub fn hash_on_this_thread(password: &str, cost: u32, salt: [u8; 16]) -> Result<Bytes, Status> {
    match bcrypt::hash_with_salt(password, cost, salt) {
        Ok(parts) => Ok(Bytes::from(parts.format_for_version(bcrypt::Version::TwoA))),
        Err(error) => Err(Status::internal(format!("the password cannot be hashed: {error}"))),
    }
}

/// Decodes and checks a hash that a client has made. `cost` is that of the member's own hashes.
pub(crate) fn given_hash(encoded: &str, cost: u32) -> Result<Bytes, Status> {
    let cost_max = cost.max(GIVEN_COST_MAX);
    let is_usable = |hash: &String| {
        hash.parse::<bcrypt::HashParts>().is_ok_and(|it| (4..=cost_max).contains(&it.get_cost()))
    };

    let hash = BASE64_STANDARD.decode(encoded).ok().and_then(|it| String::from_utf8(it).ok());
    hash.filter(is_usable).map(Bytes::from).ok_or_else(|| {
        Status::invalid_argument(format!(
            "quorate: hashedPassword must be a bcrypt hash in base64, with a cost of at most {cost_max}"
        ))
    })
}

/// Returns whether `password` matches `hash`. Without a hash it returns false, but still runs
/// bcrypt at `cost`, so that timing does not reveal whether a user exists.
pub async fn verify_password(
    node: &NodeHandle,
    password: String,
    hash: Option<Bytes>,
    cost: u32,
) -> Result<bool, ApiError> {
    let compare = move || match hash {
        Some(hash) => bcrypt::verify(password, std::str::from_utf8(&hash).ok()?).ok(),
        None => bcrypt::hash_with_salt(password, cost, [0; 16]).ok().map(|_| false),
    };
    Ok(node.compute("password", compare).await?.unwrap_or(false))
}
