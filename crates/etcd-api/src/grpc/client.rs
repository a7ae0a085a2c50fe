//! The client side of a gRPC call, used by the clients that `service!` generates.

use super::codec::{self, AnyCodec, Outgoing};
use super::server::Pending;
use bytes::Bytes;
use prost::Message;
use std::pin::Pin;
use tokio::sync::oneshot;
use tokio_stream::{Stream, StreamExt as _};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::StdError;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// A connection that can carry gRPC calls.
pub trait Transport: GrpcService<Body, Future: Send, ResponseBody: Received> + Send {}
impl<T: GrpcService<Body, Future: Send, ResponseBody: Received> + Send> Transport for T {}

pub trait Received: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static {}
impl<B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static> Received for B {}

pub fn unary<'a, Out: Message + Default>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Message + 'static>,
) -> Pending<'a, Out> {
    let call = any_unary(grpc, path, request.map(|message| Box::new(message) as Outgoing));
    Box::pin(async move {
        let mut response = call.await?;
        let message = codec::decode(std::mem::take(response.get_mut()))?;
        Ok(response.map(|_| message))
    })
}

fn any_unary<'a>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<Outgoing>,
) -> Pending<'a, Bytes> {
    Box::pin(async move {
        grpc.ready().await.map_err(not_ready)?;
        let call: Pending<'_, _> =
            Box::pin(grpc.unary(request, PathAndQuery::from_static(path), AnyCodec));
        call.await
    })
}

pub fn stream<'a, In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Stream<Item = In> + Send + 'static>,
) -> Pending<'a, Streaming<Out>> {
    let request = request.map(|all| Box::pin(all) as Pin<Box<dyn Stream<Item = In> + Send>>);
    Box::pin(async move {
        grpc.ready().await.map_err(not_ready)?;
        let call: Pending<'_, _> =
            Box::pin(grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::new()));
        call.await
    })
}

/// Returns requests that do not end before the guard is dropped. etcd's gRPC proxy answers nothing more
/// once they have ended, and HTTP/2 keeps a stream open at the server until they do.
pub fn held_open<T: Send + 'static>(
    requests: Vec<T>,
) -> (Pin<Box<dyn Stream<Item = T> + Send>>, oneshot::Sender<()>) {
    let (guard, dropped) = oneshot::channel();
    let end = futures_util::stream::once(dropped).filter_map(|_| None);
    (Box::pin(tokio_stream::iter(requests).chain(end)), guard)
}

fn not_ready(error: impl Into<StdError>) -> Status {
    Status::unknown(format!("the connection is not ready: {}", error.into()))
}
