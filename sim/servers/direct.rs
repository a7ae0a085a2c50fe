//! Passes a request to a member's services without a connection, which takes far less CPU time.
//!
//! The service runs in the member's process, as the server's connection task would. Killing the
//! member drops the request, pausing the member delays it, and a client that goes away cancels it.
//! Every message is encoded and decoded as on the wire; only the HTTP framing is missing. Such a request
//! does not delay a graceful stop. For the member's limits and refusals, a client's requests share a connection.

use super::connections::{Delays, cancellable, delay_us};
use super::failure::{Failure, Lost};
use super::process::SimProcess;
use super::select::{First, race};
use super::world::World;
use crate::isolation::lock;
use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body as _, Frame};
use quorate::api::connection::server::{ConnectionInfo, RequestHandler as _};
use quorate::api::dispatch::Front;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;

/// Maximum number of buffered frames per response. Beyond it, the member waits for the client to
/// read.
const PARTS_MAX: usize = 4;

pub async fn send(
    world: &World,
    host: usize,
    delays: Option<&Delays>,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let travel = || world.sleep_us(delays.map_or(0, |it| delay_us(&mut lock(it))));

    travel().await;
    let listening = world.client_port(host).and_then(|_| world.front(host));
    let (front, sim_process) = listening.ok_or(Failure::Unprocessed)?;
    let (head, headed) = oneshot::channel();
    let (parts, piped) = mpsc::channel(PARTS_MAX);
    let connect = || front.connect(world.connections.origin_of(delays), None);
    let via = sim_process.direct_clients.connection_of(delays, connect);
    serve(&sim_process, front, (request, via), head, parts);

    let response = headed.await.map_err(|_| Failure::Lost)?;
    travel().await;
    Ok(response.map(|()| Body::new(ResponseBody { parts: piped, is_finished: false })))
}

enum Part {
    Frame(Frame<Bytes>),
    Broken(Status),
    End,
}

fn serve(
    sim_process: &SimProcess,
    front: Front,
    (request, via): (Request<Body>, Arc<ConnectionInfo>),
    mut head: oneshot::Sender<Response<()>>,
    parts: mpsc::Sender<Part>,
) {
    sim_process.spawn(async move {
        // A tunnel may have taken the request's body, which must end with the call.
        let (request, _call) = cancellable(request);
        let response = match race(head.closed(), front.answer(request, &via)).await {
            First::A(()) => return,
            First::B(response) => response,
        };
        let (head_parts, body) = response.into_parts();
        if head.send(Response::from_parts(head_parts, ())).is_err() {
            return;
        }
        let mut body = Box::pin(body);
        loop {
            let frame = poll_fn(|cx| body.as_mut().poll_frame(cx));
            let part = match race(parts.closed(), frame).await {
                First::A(()) => return,
                First::B(Some(Ok(frame))) => Part::Frame(frame),
                First::B(Some(Err(status))) => Part::Broken(status),
                First::B(None) => Part::End,
            };
            let last = !matches!(part, Part::Frame(_));
            if parts.send(part).await.is_err() || last {
                return;
            }
        }
    });
}

/// The client's side of a response body.
struct ResponseBody {
    parts: mpsc::Receiver<Part>,
    is_finished: bool,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        let part = std::task::ready!(self.parts.poll_recv(cx));
        let frame = match part {
            Some(Part::Frame(frame)) => return Poll::Ready(Some(Ok(frame))),
            Some(Part::Broken(status)) => Some(Err(status)),
            Some(Part::End) => None,
            None => Some(Err(Lost.into())),
        };
        self.is_finished = true;
        Poll::Ready(frame)
    }
}
