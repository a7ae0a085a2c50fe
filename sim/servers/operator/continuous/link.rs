//! The connections of a backup process to the members, and their faults.

use crate::isolation::lock;
use crate::plan::MS;
use crate::servers::retry::Client;
use crate::servers::rpc::{Channel, Lost, ResponseBody};
use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use quorate::continuous::{Connection, Connector};
use quorate_engine::io::BoxFutureRef;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

/// A gRPC message with a `WatchResponse` in which only `created` is set.
const CREATED: &[u8] = &[0, 0, 0, 0, 2, 3 << 3, 1];

#[derive(Default)]
pub struct LinkState {
    /// Whether the members lack the backup API, as etcd and Quorate 0.1 do.
    pub is_old_server: bool,
    /// How many more requests pass, if that is limited. The others wait until the limit is lifted.
    pub requests_left: Option<u64>,
    /// Whether the watches of the first connection are confirmed, but do not begin to read yet.
    pub holds_watches: bool,
    pub connections: u64,
}

#[derive(Clone)]
pub struct Link(pub Client, pub Arc<Mutex<LinkState>>);

impl Link {
    async fn wait_while(&self, is_held: fn(&LinkState) -> bool) {
        while is_held(&lock(&self.1)) {
            self.0.world.sleep_us(50 * MS).await;
        }
    }
}

/// An endpoint is a machine's number.
impl Connector for Link {
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>> {
        lock(&self.1).connections += 1;
        Box::pin(async { Ok(self.0.world.hosts().map(|host| host.to_string()).collect()) })
    }
    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        keyspace: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>> {
        let channel = self.0.channel(endpoint.parse().expect("the endpoint is one of `endpoints`"));
        let channel = keyspace.into_iter().fold(channel, Channel::within);
        Box::pin(async { Ok(Connection::new(FaultyChannel(self.clone(), channel))) })
    }
}

#[derive(Clone)]
struct FaultyChannel(Link, Channel);

impl Service<Request<Body>> for FaultyChannel {
    type Response = Response<Body>;
    type Error = Lost;
    type Future = BoxFuture<Response<Body>, Lost>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Lost>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (link, mut state) = (self.0.clone(), lock(&self.0.1));
        let method = request.uri().path().rsplit('/').next();
        if state.is_old_server && matches!(method, Some("Probe" | "Follow")) {
            return Box::pin(async { Ok(Status::unimplemented("unknown method").into_http()) });
        }
        let is_watch = matches!(method, Some("Follow" | "Watch"));
        let response = self.1.call(request);
        if is_watch && state.holds_watches && state.connections == 1 {
            let opening = Box::pin(async move {
                link.wait_while(|it| it.holds_watches).await;
                response.await
            });
            let watch = LateWatch { is_confirmed: false, opening, body: None };
            return Box::pin(async { Ok(Response::new(Body::new(watch))) });
        }
        let is_held = state.requests_left == Some(0);
        state.requests_left = state.requests_left.map(|left| left.saturating_sub(1));
        Box::pin(async move {
            if is_held {
                link.wait_while(|it| it.requests_left.is_some()).await;
            }
            Ok(response.await?.map(Body::new))
        })
    }
}

/// The responses of a watch that a busy member begins to serve long after confirming it.
struct LateWatch {
    is_confirmed: bool,
    opening: BoxFuture<Response<ResponseBody>, Lost>,
    body: Option<ResponseBody>,
}

impl http_body::Body for LateWatch {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !std::mem::replace(&mut self.is_confirmed, true) {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(CREATED)))));
        }
        loop {
            if let Some(body) = &mut self.body {
                return Pin::new(body).poll_frame(cx);
            }
            let opened = ready!(self.opening.as_mut().poll(cx));
            self.body = Some(opened.map_err(|it| Status::unknown(it.to_string()))?.into_body());
        }
    }
}
