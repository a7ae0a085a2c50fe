//! The HTTP limits and timeouts of client connections and of tunnels.

use super::ServerOptions;
use crate::api::connection::scheduler::RunQueue;
use crate::api::hyper_runtime::HyperTimer;
use crate::api::relay_channels;
use hyper_util::server::conn::auto;
use quorate_engine::io::Clock;
use quorate_engine::types::limits::request_timeout_ms;
use std::sync::Arc;
use std::time::Duration;

/// How long an HTTP/1.1 connection may wait for its next request. This is longer than the idle
/// timeout of clients' connection pools, so the client closes an idle connection first. Otherwise
/// the server could close it just as the client sends a request.
const HTTP1_IDLE_MAX: Duration = Duration::from_secs(30 * 60);
/// HTTP/2 flow-control window of a connection. This value also sets a second limit in h2: if small
/// frames that the server has not read yet take up more than half of this size, h2 closes the
/// connection.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// HTTP/2 flow-control window of a stream. The largest request fits without a round trip.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Response bytes that h2 buffers for one stream before it stops polling the body. This is the
/// memory cost of a response that the client does not read.
const STREAM_SEND_BYTES: usize = 256 << 10;
/// Maximum number of cancelled streams that may be pending on a connection before h2 treats the
/// client as an attacker. After a pause of the member or the network, all requests that have timed
/// out arrive at once. They cost no more than as many requests that are not cancelled.
const PENDING_RESETS_MAX: usize = 64 << 10;
/// Maximum size of a request's headers. Auth tokens are the largest part.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// A connection's waits that must grow if the cluster is configured to be slow.
pub(super) struct Waits {
    /// Three heartbeat intervals, at the usual ten to an election timeout.
    pub(super) round_trips: Duration,
    /// After this, a client that has sent nothing no longer delays the closing of its connection.
    pub(super) silence: Duration,
    /// Longer than a request takes to succeed or to time out.
    pub(super) response: Duration,
}

impl Waits {
    pub(super) fn of(election_timeout: Duration) -> Waits {
        let request_ms = request_timeout_ms(election_timeout.as_millis() as u64);
        Waits {
            round_trips: election_timeout * 3 / 10,
            silence: election_timeout,
            response: Duration::from_millis(request_ms) * 3 / 2,
        }
    }
}

pub(super) fn builder(
    options: &ServerOptions,
    queue: RunQueue,
    clock: &Arc<dyn Clock>,
) -> auto::Builder<RunQueue> {
    let timer = HyperTimer::new(clock.clone());
    let mut builder = auto::Builder::new(queue);
    builder.http1().timer(timer.clone()).header_read_timeout(HTTP1_IDLE_MAX).half_close(true);
    // Otherwise hyper copies each chunk into a buffer that never shrinks.
    builder.http1().writev(true);
    builder
        .http2()
        .timer(timer)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_send_buf_size(STREAM_SEND_BYTES)
        .max_concurrent_streams(options.streams_max)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // `ReadThrottle` replaces this limit.
        .max_local_error_reset_streams(None)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        // gRPC does not use the `Date` header.
        .auto_date_header(false);
    builder
}

/// Returns the HTTP/2 settings for a tunnel, a connection over which another member forwards many
/// clients' requests. The per-connection limits are raised, so that one client cannot exhaust them
/// for the others.
pub(super) fn tunnel_builder(
    waits: &Waits,
    queue: RunQueue,
    clock: &Arc<dyn Clock>,
) -> auto::Builder<RunQueue> {
    let options = ServerOptions {
        keepalive_interval: Some(2 * waits.response),
        keepalive_timeout: 2 * waits.response,
        ..ServerOptions::default()
    };
    let mut builder = builder(&options, queue, clock);
    builder
        .http2()
        .initial_connection_window_size(relay_channels::CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(relay_channels::STREAM_WINDOW_BYTES)
        .max_header_list_size(8 * HEADER_BYTES_MAX);
    builder
}
