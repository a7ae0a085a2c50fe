//! Lets only one process speak for each peer.
//!
//! A clone of a member's machine knows the member's secret, and so passes the identity check. But a
//! member sends only on the stream that it has dialed. The process at the other end of that stream,
//! the *incumbent*, is therefore the only one that can have acknowledged anything.
//!
//! | another process calls under the same ID, and | so it is | result |
//! |---|---|---|
//! | it answers at the peer's URL | the peer, usually after a restart | it replaces the incumbent |
//! | the incumbent has answered a ping since an earlier call | a duplicate | `Refusal::Duplicate` |
//! | neither | not known yet | `Refusal::NotMet`, and it calls again |

use super::handshake::{Hello, Refusal};
use super::roster;
use super::state::{Inner, lock};
use crate::identity::tags;
use crate::io::{Mono, until};
use quorate_raft::probes::probe;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of other processes that are remembered for one peer.
const RIVALS_MAX: usize = 16;

/// Checks a caller that has proved its identity in a handshake that began at `began`.
pub async fn check(inner: &Inner, hello: &Hello, began: Mono) -> Option<Refusal> {
    let io = &inner.ctx.io;
    let id = hello.from;
    let peer = inner.peer(id)?;
    let caller = tags::process(&hello.server_version)?;
    if !peer.is_rival(Some(caller)) {
        return None;
    }

    let addr = peer.addrs().into_iter().next()?;
    let timeouts = inner.ctx.timeouts;
    let deadline = io.clock.now() + timeouts.inquiry();
    let list = until(&*io.clock, deadline, roster::ask(io, &addr, timeouts)).await;
    let at_url = list.and_then(|list| tags::process(&list.ok()?.server_version));

    let mut slot = lock(&peer.incumbent);
    let incumbent = slot.as_mut().filter(|incumbent| incumbent.process != caller)?;
    if at_url == Some(caller) {
        probe("startup/incumbent-replaced");
        *slot = None;
        peer.is_undialable.store(false, Relaxed);
        peer.messages.changed.notify_one();
        return None;
    }

    if incumbent.rivals.len() > RIVALS_MAX {
        incumbent.rivals.clear();
    }
    // Each of the two was alive both before and after that moment.
    let first_call = *incumbent.rivals.entry(caller).or_insert(io.clock.now());
    if first_call < began && first_call < incumbent.alive_at {
        probe("startup/duplicate-refused");
        return Some(Refusal::Duplicate { id });
    }
    Some(Refusal::NotMet { id })
}
