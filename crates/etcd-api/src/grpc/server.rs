//! The server side of a gRPC call: from an HTTP request to a service method, and back to an HTTP
//! response.

use super::codec::{self, AnyCodec, Outgoing};
use super::raw_chunks::RawChunks;
use super::stream_body::StreamBody;
use super::{headers, unary_fast_path};
use crate::grpc::txn_size::TxnOpsMax;
use bytes::Bytes;
use prost::Message;
use quorate_engine::runtime::shared::lock;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding};
use tonic::codegen::{BoxStream, Service, http};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

pub type Outcome<T> = Result<Response<T>, Status>;
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Outcome<T>> + Send + 'a>>;
type Method<'a, In, Out> = &'a (dyn Fn(Request<In>) -> Pending<'a, Out> + Sync);
type ResponseFuture<'a> = Pin<Box<dyn Future<Output = http::Response<Body>> + Send + 'a>>;

/// An incoming call whose messages have not been read yet.
pub struct Incoming {
    pub request: http::Request<Body>,
    /// Maximum size of each received message, in bytes. Responses have no size limit.
    pub message_bytes_max: usize,
}

impl Incoming {
    pub fn unary<'a>(mut self, method: Method<'a, Bytes, Outgoing>) -> ResponseFuture<'a> {
        if headers::first(self.request.headers(), "grpc-encoding").is_some() {
            return self.any_unary(method);
        }
        Box::pin(async move {
            match unary_fast_path::message(self.request.body_mut(), self.message_bytes_max).await {
                Some(message) => {
                    let outcome = method(Request::from_http(self.request.map(|_| message))).await;
                    outcome.and_then(unary_fast_path::respond).unwrap_or_else(Status::into_http)
                }
                None => self.any_unary(method).await,
            }
        })
    }

    fn any_unary<'a>(self, method: Method<'a, Bytes, Outgoing>) -> ResponseFuture<'a> {
        let mut grpc = self.grpc(AnyCodec);
        Box::pin(async move { grpc.unary(MethodService(method), self.request).await })
    }

    pub fn server_stream<'a, In: Message + Default + 'static, Out: Message + 'static>(
        self,
        method: Method<'a, In, BoxStream<Out>>,
    ) -> ResponseFuture<'a> {
        let mut grpc = self.grpc(ProstCodec::<Out, In>::new());
        Box::pin(async move {
            let messages = Diverted::new();
            let method = |request| messages.divert(method(request));
            messages.attach(grpc.server_streaming(MethodService(&method), self.request).await)
        })
    }

    pub fn bidi_stream<'a, In: Message + Default + 'static, Out: Message + 'static>(
        mut self,
        method: Method<'a, Streaming<In>, BoxStream<Out>>,
    ) -> ResponseFuture<'a> {
        let mut grpc = self.grpc(ProstCodec::<Out, In>::new());
        let chunks = RawChunks::default();
        self.request.extensions_mut().insert(chunks.clone());
        Box::pin(async move {
            let messages = Diverted::new();
            let method = |request| messages.divert(method(request));
            let response = grpc.streaming(MethodService(&method), self.request).await;
            messages.attach(response).map(|body| chunks.merge(body))
        })
    }

    fn grpc<C: Codec>(&self, codec: C) -> Grpc<C> {
        let grpc = Grpc::new(codec)
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(self.message_bytes_max);
        // As in grpc-go, responses are compressed only if the request was. Most clients advertise
        // that they accept compression, which does not mean that they want it.
        match self.request.headers().get("grpc-encoding").is_some_and(|how| how == "gzip") {
            true => grpc.send_compressed(CompressionEncoding::Gzip),
            false => grpc,
        }
    }
}

/// A method's response stream, on its way past tonic to a `StreamBody`. tonic still decodes the requests and
/// makes the response's headers.
struct Diverted<M>(Arc<Mutex<Option<BoxStream<M>>>>);

impl<M: Message + 'static> Diverted<M> {
    fn new() -> Diverted<M> {
        Diverted(Arc::new(Mutex::new(None)))
    }

    fn divert<'a>(&self, outcome: Pending<'a, BoxStream<M>>) -> Pending<'a, BoxStream<M>> {
        let slot = self.0.clone();
        Box::pin(async move {
            Ok(outcome.await?.map(|messages| {
                *lock(&slot) = Some(messages);
                Box::pin(tokio_stream::empty()) as BoxStream<M>
            }))
        })
    }

    fn attach(&self, response: http::Response<Body>) -> http::Response<Body> {
        let Some(messages) = lock(&self.0).take() else { return response };
        let is_gzipped = response.headers().contains_key("grpc-encoding");
        response.map(|_| Body::new(StreamBody::new(messages, is_gzipped)))
    }
}

/// Receives the size of a request's message, and may refuse the request.
pub type MessageMeter<'a> = &'a (dyn Fn(usize) -> Result<(), Status> + Sync);

pub fn received<M: Message + Default>(mut request: Request<Bytes>) -> Result<Request<M>, Status> {
    if let Some(limit) = request.extensions().get::<TxnOpsMax>() {
        limit.check(request.get_ref())?;
    }
    let message = codec::decode(std::mem::take(request.get_mut()))?;
    Ok(request.map(|_| message))
}

pub fn sent<M: Message + 'static>(outcome: Outcome<M>) -> Outcome<Outgoing> {
    Ok(outcome?.map(|message| Box::new(message) as Outgoing))
}

pub fn unknown(method: &str) -> Status {
    Status::unimplemented(format!("unknown method {method}"))
}

/// Adapts a service method to the `Service` trait that tonic calls.
struct MethodService<'a, In, Out>(Method<'a, In, Out>);

impl<'a, In, Out> Service<Request<In>> for MethodService<'a, In, Out> {
    type Response = Response<Out>;
    type Error = Status;
    type Future = Pending<'a, Out>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: Request<In>) -> Pending<'a, Out> {
        self.0(request)
    }
}
