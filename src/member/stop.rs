//! A member's graceful stop, as its clients see it.
//!
//! 1. The member *drains*: it transfers its leadership and its clients turn to other members. It still
//!    serves every call that has arrived, for up to a request timeout, as etcd does. Streams that would
//!    never end are ended early, so that they do not use up that time.
//! 2. Calls that still wait are then *overdue*. They undo what they have written, and fail.
//! 3. The engine stops, and fails whatever is left.

use super::{NodeHandle, Running};
use quorate_engine::core::action::Action;
use quorate_engine::io::{BoxFuture, biased_select, until};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;

/// How often a stop checks for `StopDelay`s. It only adds this much to the duration of the stop.
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct StopState {
    draining: SetOnce<()>,
    overdue: SetOnce<()>,
    /// Each `StopDelay` holds a reference.
    delays: Arc<()>,
}

/// Keeps the engine running while a call may still have something to undo.
pub(crate) struct StopDelay {
    _reference: Arc<()>,
}

impl NodeHandle {
    fn stop_state(&self) -> &StopState {
        &self.shared.frontend.failover.stop
    }

    /// Prepares a stop: transfers leadership, and ends the streams that would never end by themselves.
    /// Other requests are still served.
    pub fn drain(&self) {
        self.shared.core.send(Action::HandOver);
        _ = self.stop_state().draining.set(());
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.stop_state().draining.initialized()
    }

    /// Returns a future that resolves when a stream that opens now should end because of a stop.
    ///
    /// A new stream gets an election timeout, which is several round trips. It may have been opened for
    /// one renewal or one event, by a client that will not open it again.
    pub(crate) fn stream_must_end(&self) -> BoxFuture<()> {
        let node = self.clone();
        let earliest = self.now() + self.election_timeout();

        Box::pin(async move {
            node.stop_state().draining.wait().await;
            node.sleep_until(earliest).await;
        })
    }

    /// Resolves when a stopping member waits no longer for its clients' calls.
    pub(crate) async fn calls_overdue(&self) {
        self.stop_state().overdue.wait().await;
    }

    pub(crate) fn delay_stop(&self) -> StopDelay {
        StopDelay { _reference: self.stop_state().delays.clone() }
    }

    /// Returns a handle whose requests are answered even if this handle's client thread has exited.
    pub(crate) fn without_wake_queue(&self) -> NodeHandle {
        NodeHandle { wake_queue: None, ..self.clone() }
    }

    async fn stop_delays_ended(&self) {
        while Arc::strong_count(&self.stop_state().delays) > 1 {
            self.sleep_until(self.now() + DELAY_POLL_INTERVAL).await;
        }
    }

    /// Waits for `event`, but no longer than `limit` or the engine runs. Returns whether it happened.
    async fn wait_while_running(&self, limit: Duration, event: impl Future<Output = ()>) -> bool {
        let event = until(&**self.clock(), self.now() + limit, event);
        biased_select! {
            happened = event => happened.is_some(),
            () = self.stopping() => false,
        }
    }
}

impl Running {
    /// Runs the steps of a graceful stop. `clients_left` sends the clients elsewhere, and resolves once
    /// all their connections have closed. Afterwards, the caller should cut those that remain.
    pub async fn drain_and_stop(&self, clients_left: impl Future<Output = ()>) {
        let node = &self.handle;
        let mut clients_left = pin!(clients_left);

        node.drain();
        let have_left = node.wait_while_running(node.request_timeout(), &mut clients_left).await;

        // An undo is one write, which may have to wait for an election.
        let write_limit = 2 * node.election_timeout();
        _ = node.stop_state().overdue.set(());
        node.wait_while_running(write_limit, node.stop_delays_ended()).await;

        // The engine answers its remaining requests within the same limit.
        self.stop();
        if !have_left {
            node.wait_while_running(write_limit, clients_left).await;
        }
    }
}
