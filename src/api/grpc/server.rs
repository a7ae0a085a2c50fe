//! A call's way from HTTP to the method of a service, and back.

use super::codec::{self, AnyCodec, Outgoing};
use super::plain;
use bytes::Bytes;
use prost::Message;
use std::pin::Pin;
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
type Answering<'a> = Pin<Box<dyn Future<Output = http::Response<Body>> + Send + 'a>>;

/// A call of which no message has been read.
pub struct Incoming {
    pub request: http::Request<Body>,
    /// Of each message that is received; what is sent is as large as it is.
    pub message_bytes_max: usize,
}

impl Incoming {
    pub fn unary<'a>(mut self, method: Method<'a, Bytes, Outgoing>) -> Answering<'a> {
        if self.request.headers().contains_key("grpc-encoding") {
            return self.any_unary(method);
        }
        Box::pin(async move {
            match plain::message(self.request.body_mut(), self.message_bytes_max).await {
                Some(message) => {
                    let outcome = method(Request::from_http(self.request.map(|_| message))).await;
                    outcome.and_then(plain::respond).unwrap_or_else(Status::into_http)
                }
                None => self.any_unary(method).await,
            }
        })
    }

    fn any_unary<'a>(self, method: Method<'a, Bytes, Outgoing>) -> Answering<'a> {
        let mut grpc = self.grpc(AnyCodec);
        Box::pin(async move { grpc.unary(Called(method), self.request).await })
    }

    pub fn server_stream<'a, In: Message + Default + 'static, Out: Message + 'static>(
        self,
        method: Method<'a, In, BoxStream<Out>>,
    ) -> Answering<'a> {
        let mut grpc = self.grpc(ProstCodec::<Out, In>::new());
        Box::pin(async move { grpc.server_streaming(Called(method), self.request).await })
    }

    pub fn bidi_stream<'a, In: Message + Default + 'static, Out: Message + 'static>(
        self,
        method: Method<'a, Streaming<In>, BoxStream<Out>>,
    ) -> Answering<'a> {
        let mut grpc = self.grpc(ProstCodec::<Out, In>::new());
        Box::pin(async move { grpc.streaming(Called(method), self.request).await })
    }

    fn grpc<C: Codec>(&self, codec: C) -> Grpc<C> {
        let grpc = Grpc::new(codec)
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(self.message_bytes_max);
        // As grpc-go: who compresses is answered so. That a client could read compressed answers,
        // which most say, is no wish for them.
        match self.request.headers().get("grpc-encoding").is_some_and(|how| how == "gzip") {
            true => grpc.send_compressed(CompressionEncoding::Gzip),
            false => grpc,
        }
    }
}

pub fn received<M: Message + Default>(mut request: Request<Bytes>) -> Result<Request<M>, Status> {
    let message = codec::decode(std::mem::take(request.get_mut()))?;
    Ok(request.map(|_| message))
}

pub fn sent<M: Message + 'static>(outcome: Outcome<M>) -> Outcome<Outgoing> {
    Ok(outcome?.map(|message| Box::new(message) as Outgoing))
}

pub fn unknown(method: &str) -> Status {
    Status::unimplemented(format!("unknown method {method}"))
}

/// A method as tonic calls it.
struct Called<'a, In, Out>(Method<'a, In, Out>);

impl<'a, In, Out> Service<Request<In>> for Called<'a, In, Out> {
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
