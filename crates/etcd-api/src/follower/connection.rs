//! Connections to the cluster, which re-authenticate when the auth token expires.

use crate::KEYSPACE_HEADER;
use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use quorate_engine::io::{BoxFuture, BoxFutureRef, Clock, until};
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::{Code, Status};

/// With this before the name in the keyspace header, an administrator of the default keyspace acts as
/// the root user of a named one.
pub const AS_ROOT_OF: &str = "root@";

/// Opens a follower's connections to a cluster. Errors are messages for the operator.
pub trait Connector: Send + Sync {
    /// Returns the endpoints to try, in order. Called before each connection attempt.
    fn endpoints(&self) -> BoxFutureRef<'_, Result<Vec<String>, String>>;

    /// Opens an authenticated connection to `endpoint`. `keyspace` is set only for servers that
    /// lack `Keyspaces.Follow`, whose named keyspaces must be read through the ordinary client API.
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

    /// Returns a connection that adds a header to each request that lacks it.
    pub fn with_header(self, name: &'static str, value: HeaderValue) -> Connection {
        Connection(Arc::new(move |mut request| {
            request.headers_mut().entry(name).or_insert_with(|| value.clone());
            self.0(request)
        }))
    }

    /// Returns a connection that passes the body of each response through `wrap`.
    pub fn map_bodies(
        self,
        wrap: impl Fn(Body) -> Body + Clone + Send + Sync + 'static,
    ) -> Connection {
        Connection(Arc::new(move |request| {
            let (reply, wrap) = (self.0(request), wrap.clone());
            Box::pin(async move { Ok(reply.await?.map(wrap)) })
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

/// A client of one member that reconnects and re-authenticates when its token is rejected. Open
/// streams stay on the old connection, so an expired token does not interrupt them.
#[derive(Clone)]
pub struct Client {
    connector: Arc<dyn Connector>,
    pub clock: Arc<dyn Clock>,
    endpoint: String,
    keyspace: Option<String>,
    /// The current connection and its generation number, which counts from 1.
    current: Arc<tokio::sync::Mutex<(Option<Connection>, u64)>>,
    /// The keyspace header of `as_root_of`.
    delegation: Option<HeaderValue>,
}

impl Client {
    pub fn new(connector: Arc<dyn Connector>, clock: Arc<dyn Clock>, endpoint: String) -> Client {
        Client {
            connector,
            clock,
            endpoint,
            keyspace: None,
            current: Arc::default(),
            delegation: None,
        }
    }

    /// Returns a client of the same member that sends its requests to the named `keyspace`.
    pub fn for_keyspace(&self, keyspace: &str) -> Client {
        let client = Client::new(self.connector.clone(), self.clock.clone(), self.endpoint.clone());
        Client { keyspace: Some(keyspace.to_string()), ..client }
    }

    /// Returns a client that shares this one's login, and acts as the root user of a named keyspace.
    pub fn as_root_of(&self, keyspace: &str) -> Option<Client> {
        let delegation = HeaderValue::try_from(format!("{AS_ROOT_OF}{keyspace}")).ok()?;
        Some(Client { delegation: Some(delegation), ..self.clone() })
    }

    /// Returns the current connection and its generation number, connecting first if there is none.
    /// To replace a connection whose token the server refused, pass its generation as `rejected`.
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

    /// Makes an idempotent call. If the token is rejected, re-authenticates and retries, for up to
    /// three attempts in total.
    pub async fn call<T, F>(
        &self,
        timeout: Duration,
        mut call: impl Fn(Connection) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (mut rejected, mut attempts) = (0, 0);
        loop {
            let (mut connection, number) = self.connection(rejected).await?;
            if let Some(delegation) = &self.delegation {
                connection = connection.with_header(KEYSPACE_HEADER, delegation.clone());
            }
            attempts += 1;
            // A unique borrow needs no `Sync` to cross an await.
            let call = &mut call;
            let admitted = until_admitted(&*self.clock, move || call(connection.clone()));
            match self.with_timeout(timeout, admitted).await {
                Err(status) if attempts < 3 && needs_new_token(&status) => rejected = number,
                outcome => return outcome,
            }
        }
    }

    pub async fn with_timeout<T>(
        &self,
        timeout: Duration,
        future: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let outcome = until(&*self.clock, self.clock.now() + timeout, future).await;
        outcome
            .unwrap_or_else(|| Err(Status::deadline_exceeded(format!("no answer in {timeout:?}"))))
    }
}

/// Repeats a call that the server refuses as one of too many. A follower's own concurrent calls can
/// cause that, so starting over would meet the same refusal again.
async fn until_admitted<T, F>(clock: &dyn Clock, call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    // Each pause follows an answer, so a slow server only spreads the attempts further.
    for pause_ms in [10, 40, 160] {
        match call().await {
            Err(status) if is_overload(&status) => {}
            outcome => return outcome,
        }
        clock.sleep_until(clock.now() + Duration::from_millis(pause_ms)).await;
    }
    call().await
}

fn is_overload(status: &Status) -> bool {
    status.message() == "etcdserver: too many requests"
}

/// Makes one of many concurrent calls. They retry at the same moments and can crowd each other out
/// every time, so those that remain refused are repeated one at a time, by holding `turn`.
pub async fn serially_if_refused<T, F>(
    turn: Arc<tokio::sync::Mutex<()>>,
    call: impl Fn() -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    match call().await {
        Err(status) if is_overload(&status) => {}
        outcome => return outcome,
    }
    let _turn = turn.lock().await;
    call().await
}

pub fn needs_new_token(status: &Status) -> bool {
    let texts = ["invalid auth token", "user name is empty", "revision of auth store is old"];
    status.code() == Code::Unauthenticated
        || texts.iter().any(|text| status.message().contains(text))
}

/// Returns whether an error says that the server does not accept the follower's credentials.
pub fn refuses_login(error: &str) -> bool {
    let texts = ["authentication failed", "user name is empty", "permission denied"];
    texts.iter().any(|text| error.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::io::tokio_backend;
    use quorate_kv::types::ApiError;

    #[tokio::test]
    async fn a_source_that_admits_two_calls_at_once_answers_many() {
        let clock = tokio_backend::io(tokio::runtime::Handle::current()).clock;
        let places = tokio::sync::Semaphore::new(2);
        let call = async || {
            let _place = places.try_acquire().map_err(|_| ApiError::TooManyRequests)?;
            tokio::task::yield_now().await;
            Ok(())
        };
        let calls = (0..5).map(|_| until_admitted(&*clock, call));
        assert!(futures_util::future::try_join_all(calls).await.is_ok());
        let turn = Arc::default();
        let calls = (0..20)
            .map(|_| serially_if_refused(Arc::clone(&turn), || until_admitted(&*clock, call)));
        assert!(futures_util::future::try_join_all(calls).await.is_ok());
        places.close();
        assert_eq!(
            until_admitted(&*clock, call).await.unwrap_err().message(),
            "etcdserver: too many requests"
        );
    }
}
