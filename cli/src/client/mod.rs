//! What every client of a running cluster needs: connections, passwords, output formats and
//! failures. `ctl`, `utl` and the server's discovery use it.

pub(crate) mod address;
mod channel;
mod choice;
pub mod connection;
pub mod output;
pub mod password;
pub(crate) mod proxy;

use tonic::{Code, Status};

// etcdctl's exit codes. Any other error exits with 1.
pub const BAD_CONNECTION: u8 = 2;
pub const INVALID_INPUT: u8 = 3;
pub const UNSUPPORTED: u8 = 4;
pub const INTERRUPTED: u8 = 5;
pub const IO: u8 = 6;
const BAD_ARGS: u8 = 128;

/// The error of a failed command: its exit code, and the text to print after `Error: `.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub(crate) code: u8,
    pub text: String,
}

pub type CommandResult = Result<(), Failure>;

impl Failure {
    pub(crate) fn new(code: u8, text: impl Into<String>) -> Failure {
        Failure { code, text: text.into() }
    }

    pub(crate) fn usage(text: impl Into<String>) -> Failure {
        Failure::new(BAD_ARGS, text)
    }

    /// Returns a failure without a message, for an error that has already been printed.
    pub(crate) fn silent(code: u8) -> Failure {
        Failure::new(code, "")
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::new(1, text(status))
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure::new(1, text)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        match error.kind() {
            // The reader has closed the pipe, as `head` does, which is not an error.
            std::io::ErrorKind::BrokenPipe => Failure::silent(0),
            _ => Failure::new(IO, error.to_string()),
        }
    }
}

/// Returns whether the client or the member has stopped waiting, so that the outcome is unknown.
pub(crate) fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        || status.message().starts_with("etcdserver: request timed out")
}

/// Formats a gRPC status in the same way as etcd's client.
pub fn text(status: Status) -> String {
    let (code, message) = (status.code(), status.message());
    if message.starts_with("etcdserver: ") || message.starts_with("auth: ") {
        return message.to_string();
    }

    let closed = connection::why_closed(&status).unwrap_or_default();
    match code {
        Code::DeadlineExceeded | Code::Cancelled => format!("context deadline exceeded{closed}"),
        _ => format!("rpc error: code = {code:?} desc = {message}{closed}"),
    }
}
