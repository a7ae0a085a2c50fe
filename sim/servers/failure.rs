//! How a client's request fails if no member answers it.

use std::fmt;
use tonic::{Code, Status};

/// The messages of UNAVAILABLE errors after which etcd's Go client repeats even a write.
const UNPROCESSED: [&str; 2] =
    ["there is no connection available", "there is no address available"];

/// Why a request has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request has not left the client, or the member has declared that it did not process it.
    Unprocessed,
    Lost,
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        match failure {
            Failure::Unprocessed => Status::unavailable(UNPROCESSED[0]),
            Failure::Lost => Lost.into(),
        }
    }
}

/// The transport error for a member that is down, or that dies during the request.
#[derive(Clone, Copy, Debug)]
pub struct Lost;

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("connection lost")
    }
}

impl std::error::Error for Lost {}

impl From<Lost> for Status {
    fn from(lost: Lost) -> Status {
        Status::unknown(lost.to_string())
    }
}

/// Returns whether the error promises that the request has had no effect, so that etcd's Go client
/// repeats it.
pub fn is_unprocessed(status: &Status) -> bool {
    status.code() == Code::Unavailable && UNPROCESSED.contains(&status.message())
}

pub fn is_lost(status: &Status) -> bool {
    status.message() == Lost.to_string()
}
