//! Connections to the cluster, and their renewal when a token expires.

use crate::io::{BoxFuture, BoxFutureRef, Clock, until};
use bytes::Bytes;
use http::{Request, Response};
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::{Code, Status};

/// How the backup reaches a cluster. Errors are messages for the operator.
pub trait Connector: Send + Sync {
    /// The members to try, in order. Asked again before each connection attempt.
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>>;

    /// An authenticated connection. `keyspace` is given only for servers that lack `Keyspaces.Follow`, whose
    /// named keyspaces must be read as an ordinary client would.
    fn connect<'a>(
        &'a self,
        endpoint: &'a str,
        keyspace: Option<&'a str>,
    ) -> BoxFutureRef<'a, Result<Connection, String>>;
}

type Reply = BoxFuture<Result<Response<Body>, Status>>;

/// A service that carries gRPC requests to one member.
#[derive(Clone)]
pub struct Connection(Arc<dyn Fn(Request<Body>) -> Reply + Send + Sync>);

impl Connection {
    pub fn new<S, B>(service: S) -> Connection
    where
        S: Service<Request<Body>, Response = Response<B>, Future: Send, Error: Into<StdError>>,
        S: Clone + Send + Sync + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        fn unavailable(error: impl Into<StdError>) -> Status {
            let error: StdError = error.into();
            let mut cause: &dyn std::error::Error = &*error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            Status::unavailable(cause.to_string())
        }
        Connection(Arc::new(move |request| {
            let mut service = service.clone();
            Box::pin(async move {
                poll_fn(|cx| service.poll_ready(cx).map_err(unavailable)).await?;
                Ok(service.call(request).await.map_err(unavailable)?.map(Body::new))
            })
        }))
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Reply;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, request: Request<Body>) -> Reply {
        self.0(request)
    }
}

/// A connection that authenticates again when its token is no longer accepted. Streams that are already open
/// stay on the old connection, so an expired token interrupts nothing.
pub(super) struct Client {
    connector: Arc<dyn Connector>,
    pub clock: Arc<dyn Clock>,
    endpoint: String,
    keyspace: Option<String>,
    /// The connection, and how many there have been.
    current: tokio::sync::Mutex<(Option<Connection>, u64)>,
}

impl Client {
    pub fn new(connector: Arc<dyn Connector>, clock: Arc<dyn Clock>, endpoint: String) -> Client {
        Client { connector, clock, endpoint, keyspace: None, current: Default::default() }
    }

    /// A client of the same member in a named keyspace.
    pub fn within(&self, keyspace: &str) -> Client {
        let client = Client::new(self.connector.clone(), self.clock.clone(), self.endpoint.clone());
        Client { keyspace: Some(keyspace.to_string()), ..client }
    }

    /// The current connection, unless it is number `rejected`.
    async fn connection(&self, rejected: u64) -> Result<(Connection, u64), Status> {
        let mut current = self.current.lock().await;
        if let (Some(connection), number) = &*current
            && *number != rejected
        {
            return Ok((connection.clone(), *number));
        }
        let connection = self.connector.connect(&self.endpoint, self.keyspace.as_deref()).await;
        let connection = connection.map_err(Status::unavailable)?;
        *current = (Some(connection.clone()), current.1 + 1);
        Ok((connection, current.1))
    }

    /// Makes a call that is safe to repeat.
    pub async fn call<T, F>(
        &self,
        timeout: Duration,
        call: impl Fn(Connection) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (mut rejected, mut attempts) = (0, 0);
        loop {
            let (connection, number) = self.connection(rejected).await?;
            attempts += 1;
            match self.within_time(timeout, call(connection)).await {
                Err(status) if attempts < 3 && needs_new_token(&status) => rejected = number,
                outcome => return outcome,
            }
        }
    }

    pub async fn within_time<T>(
        &self,
        timeout: Duration,
        future: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let outcome = until(&*self.clock, self.clock.now() + timeout, future).await;
        outcome
            .unwrap_or_else(|| Err(Status::deadline_exceeded(format!("no answer in {timeout:?}"))))
    }
}

fn needs_new_token(status: &Status) -> bool {
    let texts = ["invalid auth token", "user name is empty", "revision of auth store is old"];
    status.code() == Code::Unauthenticated || texts.iter().any(|it| status.message().contains(it))
}
