//! Connects the services in `proto/` to tonic. Each service gets a trait to implement, a dispatch
//! function and a client.
//!
//! With tonic's own code generator, its generic gRPC code is compiled again for each pair of
//! request and response types, for both client and server. Here all unary calls share one copy of
//! that code, which receives raw bytes and can send any message (`codec`). On the server, typical
//! unary calls skip that code entirely (`unary_fast_path`). Streaming RPCs are few, so each keeps
//! its own copy.

pub mod client;
mod codec;
pub mod framing;
pub mod headers;
pub mod raw_chunks;
pub mod server;
mod stream_body;
pub mod txn_size;
mod unary_fast_path;

/// Defines a service's server and client modules. `proto/generate` emits one call per service. For
/// a bidirectional stream, the type after `as` is what the server sends.
macro_rules! service {
    (
        $service:literal, $server:ident::$Service:ident, $client:ident::$Client:ident,
        unary { $($unary:literal $one:ident($One:ty) -> $OneOut:ty;)* }
        server_stream { $($stream:literal $many:ident($Many:ty) -> $ManyOut:ty;)* }
        bidi_stream { $($bidi:literal $both:ident($Both:ty) -> $BothOut:ty as $BothSent:ty;)* }
    ) => {
        pub mod $server {
            use super::*;
            use crate::grpc::server::{Incoming, MessageMeter, Outcome, received, sent, unknown};
            use tonic::codegen::{BoxStream, async_trait, http};
            use tonic::{Request, Streaming};

            #[async_trait]
            pub trait $Service: Send + Sync {
                $(async fn $one(&self, request: Request<$One>) -> Outcome<$OneOut>;)*
                $(async fn $many(&self, request: Request<$Many>) -> Outcome<BoxStream<$ManyOut>>;)*
                $(async fn $both(&self, request: Request<Streaming<$Both>>)
                    -> Outcome<BoxStream<$BothSent>>;)*
            }

            pub async fn serve(
                service: &dyn $Service,
                method: &str,
                call: Incoming,
                meter: MessageMeter<'_>,
            ) -> http::Response<tonic::body::Body> {
                match method {
                    $($stream => call.server_stream(&|request: Request<$Many>| Box::pin(async move {
                        meter(prost::Message::encoded_len(request.get_ref()))?;
                        service.$many(request).await
                    })).await,)*
                    $($bidi => call.bidi_stream(&|request| service.$both(request)).await,)*
                    _ => call.unary(&|request| Box::pin(async move {
                        meter(request.get_ref().len())?;
                        match method {
                            $($unary => sent(service.$one(received(request)?).await),)*
                            _ => Err(unknown(method)),
                        }
                    })).await,
                }
            }
        }

        pub mod $client {
            use super::*;
            use crate::grpc::client::{self, Transport};
            use crate::grpc::server::{Outcome, Pending};
            use tonic::{IntoRequest, IntoStreamingRequest, Streaming};

            #[derive(Clone, Debug)]
            pub struct $Client<T>(pub tonic::client::Grpc<T>);

            impl<T: Transport> $Client<T> {
                /// Creates a client that accepts responses of any size.
                pub fn new(transport: T) -> Self {
                    Self(tonic::client::Grpc::new(transport).max_decoding_message_size(usize::MAX))
                }
                $(pub fn $one(&mut self, request: impl IntoRequest<$One>) -> Pending<'_, $OneOut> {
                    let path = concat!("/", $service, "/", $unary);
                    client::unary(&mut self.0, path, request.into_request())
                })*
                $(pub fn $many(&mut self, request: impl IntoRequest<$Many>)
                    -> Pending<'_, Streaming<$ManyOut>>
                {
                    let path = concat!("/", $service, "/", $stream);
                    client::stream(&mut self.0, path, request.into_request().map(tokio_stream::once))
                })*
                $(pub fn $both(&mut self, request: impl IntoStreamingRequest<Message = $Both>)
                    -> Pending<'_, Streaming<$BothOut>>
                {
                    let path = concat!("/", $service, "/", $bidi);
                    client::stream(&mut self.0, path, request.into_streaming_request())
                })*
            }
        }
    };
}
pub(super) use service;
