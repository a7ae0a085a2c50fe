//! The member list request. It is the only request answered without a handshake. Its sender is
//! still joining the cluster, so it could not pass the handshake, which admits only members.
//!
//! ```text
//!   joining member (no data yet)            any member
//!   dial ------------ Question ------------> peer port
//!        <------------ Roster -------------- its applied membership; then it closes
//! ```
//!
//! The request is a few bytes, and is answered once per connection. A reply larger than
//! `PEER_ROSTER_BYTES_MAX` is neither sent nor read, and any reply is either decoded completely or
//! rejected. The caller decides what to do with it.

pub use super::frame::Roster;
use super::frame::{Greeting, decode_greeting};
use super::handshake::PROTOCOL_VERSION;
use super::timeouts::Timeouts;
use super::wire::{FrameReader, StreamError, dial, greeting_bytes, write};
use crate::io::{Io, until};
use crate::types::limits;

/// Requests the member list from the member at `addr` (`host:port`).
pub async fn ask(io: &Io, addr: &str, timeouts: Timeouts) -> Result<Roster, StreamError> {
    let clock = &*io.clock;
    let mut connection = dial(io, addr, timeouts).await?;
    let question = greeting_bytes(&Greeting::Question { protocol_version: PROTOCOL_VERSION });
    write(&mut *connection.writer, question, clock, timeouts.handshake()).await?;
    let mut reader = FrameReader::new(connection.reader);
    // Use one deadline for the whole reply, so that a trickle of bytes cannot extend it.
    let answer = reader.next(limits::PEER_ROSTER_BYTES_MAX, clock, timeouts.handshake());
    let payload = until(clock, clock.now() + timeouts.handshake(), answer).await;
    match decode_greeting(&payload.ok_or(StreamError::Silent)??)? {
        Greeting::Roster(roster) => Ok(roster),
        _ => Err(StreamError::Ended("unexpected reply to the request for the member list")),
    }
}
