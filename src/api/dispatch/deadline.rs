//! Client deadlines from the `grpc-timeout` header.
//!
//! When the deadline passes, the RPC's future is dropped, which cancels whatever work the RPC was
//! waiting for.

use crate::api::dispatch::Front;
use quorate_engine::io::{BoxFuture, Mono, until};
use quorate_etcd_api::grpc::headers;
use quorate_kv::types::ApiError;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

pub struct Deadline {
    /// Gives access to the member's clock. A `NodeHandle` would do that too, but its reference
    /// counts are shared by all threads. Each client thread has its own `Front`, so cloning a
    /// `Front` causes no contention.
    front: Front,
    at: Mono,
    /// The timer that fires at the deadline. It is created only when the RPC first has to wait, so
    /// an RPC that finishes at once needs none.
    timer: Option<BoxFuture<()>>,
}

impl Deadline {
    /// Returns the request's deadline, or `None` if the header is missing or invalid.
    pub fn of(headers: &HeaderMap, front: &Front) -> Option<Deadline> {
        let timeout = parse(headers::first(headers, "grpc-timeout")?.to_str().ok()?)?;
        let at = front.node().now() + timeout;
        Some(Deadline { front: front.clone(), at, timer: None })
    }

    /// Returns a deadline that also passes when the member prepares to stop.
    pub(super) fn or_drain(deadline: Option<Deadline>, front: &Front) -> Deadline {
        let (at, own) = (deadline.map(|it| it.at), front.clone());
        let timer = Box::pin(async move {
            let node = own.node();
            match at {
                Some(at) => _ = until(&**node.clock(), at, node.draining()).await,
                None => node.draining().await,
            }
        });
        Deadline { front: front.clone(), at: at.unwrap_or(Mono(u64::MAX)), timer: Some(timer) }
    }

    /// Returns the status with which the RPC ends, once `poll` is ready.
    pub(super) fn status(&self) -> Status {
        let node = self.front.node();
        if node.is_draining() && node.now() < self.at {
            ApiError::Stopped.into()
        } else {
            exceeded()
        }
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| self.front.node().sleep_until(self.at));
        timer.as_mut().poll(cx)
    }
}

/// Returns the status for an expired deadline, with Go's message.
pub fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Returns the error for a deadline that expires in the middle of a response message. The error
/// resets the HTTP/2 stream with `CANCEL`, which the client reports as an expired deadline. If the
/// server sent trailers instead, the client would report a malformed message.
pub fn exceeded_mid_message() -> Status {
    let mut status = exceeded();
    status.set_source(Arc::new(h2::Error::from(h2::Reason::CANCEL)));
    status
}

/// Parses a `grpc-timeout` value: up to eight digits followed by a unit.
fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts() {
        for (text, expected) in [
            ("1S", Some(Duration::from_secs(1))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("500m", Some(Duration::from_millis(500))),
            ("0n", Some(Duration::ZERO)),
            ("2u", Some(Duration::from_micros(2))),
            ("3M", Some(Duration::from_secs(180))),
            ("100000000S", None),
            ("", None),
            ("S", None),
            ("5", None),
            ("-1S", None),
            ("1\u{e9}", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }
}
