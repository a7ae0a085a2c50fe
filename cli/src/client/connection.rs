//! The client's connection to a member: the connection flags, dialing, TLS and authentication.

pub use super::channel::ClientChannel;

use super::address::{Address, Scheme};
use super::choice::{ANSWER_WAIT, is_in_service};
use super::password::{self, Input};
use super::proxy::Proxy;
use super::{BAD_CONNECTION, Failure, text};
use crate::common::dns_srv;
use crate::common::go_duration::nanos_or_zero;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{ArgAction, Args};
use hyper_util::rt::TokioIo;
use quorate::api::monitoring::keyspace_series::are_withheld;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::quorate::KeyspaceListRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::routing::keyspace_selection::AS_ROOT_OF;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_engine::io::sockets;
use quorate_engine::io::sockets::SocketAddress;
use quorate_engine::tls::stream::{Peekable, Stream};
use quorate_engine::tls::{Port, TlsContext, TlsOptions};
use std::fmt;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Uri};
use tonic::transport::Endpoint;

/// Maximum size of an HTTP response. `/metrics` is large when there are many keyspaces.
const PAGE_BYTES_MAX: u64 = 64 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
/// Minimum interval between keepalive pings, as in gRPC's Go client. The minimum matters because
/// etcd closes an idle connection that is pinged more often than every 5 s.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
/// The keepalive timeout to use if `--keepalive-timeout` is 0. gRPC's Go client uses the same
/// value. A ping waits for no disk and no quorum.
const KEEPALIVE_TIMEOUT_UNSET: Duration = Duration::from_secs(20);
/// Delay between attempts to reach a member that does not respond. It begins once an attempt has
/// failed.
pub const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Client endpoints to connect to, as HOST:PORT or URLs, comma-separated
    #[arg(long, global = true, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    #[arg(env = "ETCDCTL_ENDPOINTS", value_parser = endpoint)]
    pub endpoints: Vec<String>,
    /// Domain whose DNS SRV records list the endpoints; overrides --endpoints
    #[arg(short = 'd', long, global = true, env = "ETCDCTL_DISCOVERY_SRV")]
    #[arg(value_name = "DOMAIN")]
    pub discovery_srv: Option<String>,
    /// Suffix added to the DNS SRV service name, to distinguish clusters in the same domain
    #[arg(long, global = true, env = "ETCDCTL_DISCOVERY_SRV_NAME")]
    #[arg(value_name = "NAME")]
    pub discovery_srv_name: Option<String>,
    /// Also accept non-TLS endpoints found in DNS SRV records, unless a flag asks for TLS
    #[arg(long, global = true, default_value_t = true, action = ArgAction::Set, num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    #[arg(env = "ETCDCTL_INSECURE_DISCOVERY", hide = true)]
    pub insecure_discovery: bool,
    /// Timeout for connecting to an endpoint, such as 2s or 500ms
    #[arg(long, global = true, default_value = "2s", value_parser = time)]
    #[arg(env = "ETCDCTL_DIAL_TIMEOUT", value_name = "DURATION")]
    pub dial_timeout: Duration,
    /// Timeout for short-running commands, such as 5s or 1m; a bare number means seconds
    #[arg(long, global = true, default_value = "5s", value_parser = time)]
    #[arg(env = "ETCDCTL_COMMAND_TIMEOUT", value_name = "DURATION")]
    pub command_timeout: Duration,
    /// Interval between pings on an idle connection; 0 disables pings. A nonzero value below 10s,
    /// including the default, is treated as 10s
    #[arg(long, global = true, default_value = "2s", value_parser = time, hide = true)]
    #[arg(env = "ETCDCTL_KEEPALIVE_TIME", value_name = "DURATION")]
    pub keepalive_time: Duration,
    /// Time to wait for the reply to a ping before closing the connection
    #[arg(long, global = true, default_value = "6s", value_parser = time, hide = true)]
    #[arg(env = "ETCDCTL_KEEPALIVE_TIMEOUT", value_name = "DURATION")]
    pub keepalive_timeout: Duration,
    /// Accepted for etcdctl compatibility; the client does not limit the size of requests
    #[arg(long, global = true, hide = true, env = "ETCDCTL_MAX_REQUEST_BYTES")]
    pub max_request_bytes: Option<i64>,
    /// Accepted for etcdctl compatibility; the client does not limit the size of responses
    #[arg(long, global = true, hide = true, env = "ETCDCTL_MAX_RECV_BYTES")]
    pub max_recv_bytes: Option<i64>,
    /// Set to false to use TLS even if no certificate flag is given
    #[arg(long, global = true, default_value_t = true, action = ArgAction::Set, num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    #[arg(env = "ETCDCTL_INSECURE_TRANSPORT", hide = true)]
    pub insecure_transport: bool,
    /// Do not verify the server's certificate (insecure: allows man-in-the-middle attacks)
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    pub insecure_skip_tls_verify: bool,
    /// CA certificates for verifying the server (PEM)
    #[arg(long, global = true, env = "ETCDCTL_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Client certificate (PEM)
    #[arg(long = "cert", global = true, env = "ETCDCTL_CERT", requires = "key_file")]
    pub cert_file: Option<PathBuf>,
    /// Private key for --cert (PEM)
    #[arg(long = "key", global = true, env = "ETCDCTL_KEY", requires = "cert_file")]
    pub key_file: Option<PathBuf>,
    /// User to authenticate as: NAME:PASSWORD, or NAME to be prompted for the password
    #[arg(long, global = true, env = "ETCDCTL_USER", hide_env_values = true)]
    pub user: Option<Secret>,
    /// Password for --user. If set, --user is read as a plain user name, not as NAME:PASSWORD
    #[arg(long, global = true, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    pub password: Option<Secret>,
    /// JWT to authenticate with instead of --user
    #[arg(long, global = true, env = "ETCDCTL_AUTH_JWT_TOKEN", hide_env_values = true)]
    pub auth_jwt_token: Option<Secret>,
    /// Keyspace to use. Without this flag, the command uses the keyspace that the server maps to
    /// the endpoint's host name or port. If the server has no such mapping, the command uses the
    /// default keyspace. With root@NAME, an administrator of the default keyspace acts as the root
    /// user of keyspace NAME
    #[arg(long, global = true, env = "QUORATE_KEYSPACE")]
    pub keyspace: Option<String>,
}

/// Supplies the contents of the TLS files, in place of the file system.
pub(crate) type Pems<'a> = Option<&'a (dyn Fn(&Path) -> Result<Vec<u8>, String> + Sync)>;

impl Default for Connection {
    /// Returns each flag's default value, except that the endpoint list is empty. Environment
    /// variables are not read.
    fn default() -> Connection {
        Connection {
            endpoints: Vec::new(),
            discovery_srv: None,
            discovery_srv_name: None,
            insecure_discovery: true,
            dial_timeout: Duration::from_secs(2),
            command_timeout: Duration::from_secs(5),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            max_request_bytes: None,
            max_recv_bytes: None,
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            cacert: None,
            cert_file: None,
            key_file: None,
            user: None,
            password: None,
            auth_jwt_token: None,
            keyspace: None,
        }
    }
}

/// A credential that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Trims whitespace and quotes from one endpoint, because etcdctl parses the list as CSV.
fn endpoint(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().trim_matches('"').to_string())
}

/// Parses a duration in Go's syntax, or a bare number of seconds.
pub fn time(text: &str) -> Result<Duration, String> {
    // The seconds are limited to `u32`, because a larger value could overflow an `Instant`.
    let seconds = text.parse::<u32>().ok().map(|seconds| Duration::from_secs(seconds.into()));
    let time = seconds.or_else(|| nanos_or_zero(text).map(Duration::from_nanos));
    time.ok_or_else(|| "expected a duration such as 5s, 1m or 500ms".to_string())
}

/// Like `time`, but refuses 0.
pub fn timeout(text: &str) -> Result<Duration, String> {
    let time = time(text)?;
    if time.is_zero() {
        return Err("the duration must be greater than 0".to_string());
    }
    Ok(time)
}

impl Connection {
    /// Returns the endpoints from DNS if `--discovery-srv` is set, and otherwise from
    /// `--endpoints`.
    pub async fn resolve_endpoints(&self) -> Result<Vec<String>, Failure> {
        let Some(domain) = &self.discovery_srv else { return Ok(self.endpoints.clone()) };

        let service = self.discovery_srv_name.as_deref().unwrap_or("");
        let mut found = dns_srv::servers("etcd-client", domain, service).await?;
        found.retain(|url| self.discovers_plaintext() || url.scheme().is_secure());
        Ok(found.iter().map(ToString::to_string).collect())
    }

    /// Returns whether DNS may supply endpoints without TLS. A forged record must not make a client that
    /// expects TLS send its password and data in the clear.
    fn discovers_plaintext(&self) -> bool {
        self.insecure_discovery && !self.asks_for_tls()
    }

    fn asks_for_tls(&self) -> bool {
        self.cacert.is_some() || self.cert_file.is_some() || !self.insecure_transport
    }

    /// Returns the keyspace that `--keyspace` selects, unless that is the default one.
    pub fn named_keyspace(&self) -> Option<&str> {
        self.keyspace.as_deref().filter(|name| !["", DEFAULT_KEYSPACE].contains(name))
    }

    /// Prompts for the password if `--user` is set but neither a password nor a JWT was given.
    pub fn ask_password(&mut self, prompt: &str, input: Input) -> Result<(), Failure> {
        let Some(Secret(user)) = &self.user else { return Ok(()) };

        if user.contains(':') {
            // An empty `--password` must not hide the password in NAME:PASSWORD.
            self.password.take_if(|Secret(password)| password.is_empty());
        } else if self.password.is_none() && self.auth_jwt_token.is_none() {
            self.password = Some(Secret(password::ask(prompt, input)?));
        }
        Ok(())
    }

    /// Connects to `endpoint`. Requests on the channel time out after `--command-timeout`.
    pub async fn channel(&self, endpoint: &str) -> Result<ClientChannel, Failure> {
        self.connect_first(&[endpoint.to_string()], Some(self.command_timeout)).await
    }

    /// Like `channel`, but makes only one connection attempt, for callers that report a member's
    /// current state.
    pub async fn channel_without_retry(&self, endpoint: &str) -> Result<ClientChannel, Failure> {
        self.connect_first_until(
            &[endpoint.to_string()],
            Some(self.command_timeout),
            Instant::now(),
        )
        .await
    }

    /// Connects to any endpoint. Requests on the channel time out after `--command-timeout`.
    pub async fn any(&self) -> Result<ClientChannel, Failure> {
        self.connect_first(&self.resolve_endpoints().await?, Some(self.command_timeout)).await
    }

    /// Connects to any endpoint, without a request timeout. Used for streams and long calls, such
    /// as watches and locks.
    pub async fn any_stream(&self) -> Result<ClientChannel, Failure> {
        self.connect_first(&self.resolve_endpoints().await?, None).await
    }

    /// Connects to `endpoint`, without a request timeout. Used for streams and long calls, such as
    /// snapshots.
    pub async fn stream_channel(&self, endpoint: &str) -> Result<ClientChannel, Failure> {
        self.connect_first(&[endpoint.to_string()], None).await
    }

    /// Dials all `endpoints` concurrently and uses the first that can serve. Retries until
    /// `--command-timeout` expires, because a member that has just started needs a moment.
    async fn connect_first(
        &self,
        endpoints: &[String],
        request_timeout: Option<Duration>,
    ) -> Result<ClientChannel, Failure> {
        self.connect_first_until(endpoints, request_timeout, Instant::now() + self.command_timeout)
            .await
    }

    async fn connect_first_until(
        &self,
        endpoints: &[String],
        request_timeout: Option<Duration>,
        until: Instant,
    ) -> Result<ClientChannel, Failure> {
        if request_timeout == Some(Duration::ZERO) {
            return Err("context deadline exceeded (--command-timeout is 0)".to_string().into());
        }

        // As in etcdctl, a malformed endpoint is skipped if there is a valid one.
        let is_valid = |endpoint: &&String| Address::parse(endpoint).is_ok();
        let has_valid = endpoints.iter().any(|endpoint| is_valid(&endpoint));

        let keyspace = self.keyspace.as_deref().map(header_value).transpose()?;
        let has_choice = endpoints.len() > 1;
        let wait = self.scaled(ANSWER_WAIT);

        loop {
            let mut attempts = JoinSet::new();
            for endpoint in endpoints.iter().filter(|endpoint| !has_valid || is_valid(endpoint)) {
                let (mut builder, connect) = self.dialer(endpoint, Port::Clients, None)?;
                if let Some(timeout) = request_timeout {
                    builder = builder.timeout(timeout);
                }

                let keyspace = keyspace.clone();
                attempts.spawn(async move {
                    let channel = builder.connect_with_connector(connect).await?;
                    let channel = ClientChannel { channel, token: None, keyspace };
                    let is_good = !has_choice || is_in_service(channel.clone(), wait).await;
                    Ok::<_, tonic::transport::Error>((channel, is_good))
                });
            }

            // A member that is out of service is used only if no other attempt succeeds.
            let mut last_resort = None;
            let mut why = "no endpoint is given".to_string();
            while let Some(attempt) = attempts.join_next().await {
                match attempt.map_err(|error| error.to_string())? {
                    Ok((channel, true)) => return self.authenticate_channel(channel).await,
                    Ok((channel, false)) => last_resort = last_resort.or(Some(channel)),
                    Err(error) => why = root_cause(&error),
                }
            }

            if let Some(channel) = last_resort {
                return self.authenticate_channel(channel).await;
            }
            if Instant::now() + RETRY_DELAY >= until || endpoints.is_empty() {
                return Err(format!("context deadline exceeded ({why})").into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn user_and_password(&self) -> Option<(String, String)> {
        let Secret(user) = self.user.as_ref()?;
        Some(match (&self.password, user.split_once(':')) {
            (Some(Secret(password)), _) => (user.clone(), password.clone()),
            (None, Some((name, password))) => (name.to_string(), password.to_string()),
            (None, None) => (user.clone(), String::new()),
        })
    }

    /// If credentials were given, authenticates, so that each request carries the auth token.
    async fn authenticate_channel(
        &self,
        client_channel: ClientChannel,
    ) -> Result<ClientChannel, Failure> {
        self.check_keyspaces_exist(&client_channel).await?;

        let token = |text: &str| {
            Ok(ClientChannel { token: Some(header_value(text)?), ..client_channel.clone() })
        };
        if let Some(Secret(signed)) = &self.auth_jwt_token {
            return token(signed);
        }

        let Some((name, password)) = self.user_and_password() else { return Ok(client_channel) };
        let request = pb::AuthenticateRequest { name, password };

        // An administrator who acts as the root user of a named keyspace is a user of the default one.
        let mut own_keyspace = client_channel.clone();
        own_keyspace.keyspace.take_if(|name| name.as_bytes().starts_with(AS_ROOT_OF.as_bytes()));
        match AuthClient::new(own_keyspace).authenticate(request).await {
            Ok(response) => token(&response.into_inner().token),
            // The cluster has auth disabled, so continue without a token.
            Err(status) if status.message().contains("authentication is not enabled") => {
                Ok(client_channel)
            }
            Err(status) => Err(Failure::new(BAD_CONNECTION, text(status))),
        }
    }

    /// Fails if a named keyspace is selected but the server does not support keyspaces. etcd would
    /// ignore the keyspace header and silently use its only keyspace.
    async fn check_keyspaces_exist(&self, client_channel: &ClientChannel) -> Result<(), Failure> {
        let Some(name) = self.named_keyspace() else { return Ok(()) };

        // Probe with the `Keyspaces.List` RPC. A server without keyspaces answers `Unimplemented`.
        // Quorate answers at once with a different error code, because it does not allow this RPC
        // inside a named keyspace.
        let mut client = KeyspacesClient::new(client_channel.clone());
        let list_call = client.list(KeyspaceListRequest { name: name.to_string() });
        match tokio::time::timeout(self.wait_limit(), list_call).await {
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Err(format!(
                "--keyspace={name}: the server has no keyspaces because it is not a Quorate \
                 server. Omit --keyspace, and unset QUORATE_KEYSPACE if it is set"
            )
            .into()),
            // After a transport error it is still unknown whether the server supports keyspaces, so
            // return that error unchanged.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => Err(status.into()),
            Ok(_) => Ok(()),
            Err(_) => Err("context deadline exceeded".to_string().into()),
        }
    }

    /// Lengthens a wait that suits the default `--command-timeout` in proportion to a longer one.
    pub(crate) fn scaled(&self, wait: Duration) -> Duration {
        let factor = self.command_timeout.div_duration_f64(Connection::default().command_timeout);
        wait.mul_f64(factor.max(1.0))
    }

    /// Returns the longer of the command timeout and the dial timeout, or no limit if both are 0.
    fn wait_limit(&self) -> Duration {
        let limit = self.command_timeout.max(self.dial_timeout);
        if limit.is_zero() { Duration::MAX } else { limit }
    }

    /// Builds the tonic endpoint and the connector for `endpoint`.
    pub(crate) fn dialer(
        &self,
        endpoint: &str,
        port: Port,
        pems: Pems<'_>,
    ) -> Result<(Endpoint, Connect), Failure> {
        let Address { place, scheme, server_name, authority } = Address::parse(endpoint)?;

        let asks_for_tls = self.asks_for_tls();
        let is_tls = match scheme {
            Scheme::Unstated => asks_for_tls || self.insecure_skip_tls_verify,
            stated => stated == Scheme::Tls,
        };
        let tls_context = is_tls.then(|| self.tls_context(port, pems)).transpose()?;

        // Allow a fallback from TLS to plaintext only if the user does not expect the server to be
        // verified. That is so for a Unix socket, and when --insecure-skip-tls-verify is the only
        // TLS flag. With only that flag, etcdctl 3.5 uses plaintext and 3.6 uses TLS, so this
        // client must support both.
        let may_be_plain = scheme == Scheme::Unstated
            && (matches!(place, SocketAddress::Unix(_)) || !asks_for_tls);
        let host = self.discovery_srv.clone().unwrap_or(server_name);

        // This URI only sets the request headers. The connector decides which address is dialed.
        let mut builder = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|error| format!("endpoint {endpoint:?}: {error}"))?
            .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
            .expect("a valid header value")
            // h2 counts the late frames of cancelled requests over the connection's lifetime.
            .http2_max_local_error_reset_streams(None)
            // A large HTTP/2 flow-control window keeps an unread stream from blocking the others.
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

        if !self.keepalive_time.is_zero() {
            let timeout = if self.keepalive_timeout.is_zero() {
                KEEPALIVE_TIMEOUT_UNSET
            } else {
                self.keepalive_timeout
            };
            builder = builder
                .http2_keep_alive_interval(self.keepalive_time.max(KEEPALIVE_TIME_MIN))
                .keep_alive_timeout(timeout);
        }

        // A `--dial-timeout` of 0 falls back to the command timeout.
        let limit = if self.dial_timeout.is_zero() { self.wait_limit() } else { self.dial_timeout };
        let builder = builder.connect_timeout(limit);

        let proxy = Proxy::from_environment(&place)?;
        Ok((builder, Connect { place, proxy, host, tls_context, may_be_plain }))
    }

    pub(crate) fn tls_context(
        &self,
        port: Port,
        pems: Pems<'_>,
    ) -> Result<Arc<TlsContext>, String> {
        let options = TlsOptions {
            trusted_ca_file: self.cacert.clone(),
            client_cert_file: self.cert_file.clone(),
            client_key_file: self.key_file.clone(),
            // `TlsOptions::auto` normally implements the server flag --auto-tls (self-signed
            // certificates). The client sets it only because it also turns off verification of the
            // server's certificate.
            auto: self.insecure_skip_tls_verify,
            ..TlsOptions::default()
        };

        match pems {
            Some(load) => TlsContext::in_memory(&options, port, load),
            None => TlsContext::open(&options, port),
        }
    }

    /// Fetches an HTTP page, such as `/metrics`, from a member and returns its body.
    pub async fn http_get(&self, endpoint: &str, path: &str) -> Result<String, Failure> {
        self.http_get_with(endpoint, path, None).await
    }

    /// Fetches a member's `/metrics`, with the series of named keyspaces if the user may see them.
    pub async fn metrics(&self, endpoint: &str) -> Result<String, Failure> {
        let page = self.http_get(endpoint, "/metrics").await?;
        Ok(self.complete_metrics(endpoint, page).await)
    }

    /// Fetches `page` again with the user's credentials, if the member has withheld some series. It
    /// sends the password instead of logging in, which would need a quorum.
    pub async fn complete_metrics(&self, endpoint: &str, page: String) -> String {
        // The users of a named keyspace are unknown to the member's page.
        if self.named_keyspace().is_some() || !are_withheld(&page) {
            return page;
        }

        let authorization = match (&self.auth_jwt_token, self.user_and_password()) {
            (Some(Secret(token)), _) if header_value(token).is_ok() => token.clone(),
            (None, Some((user, password))) => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
            }
            _ => return page,
        };

        let header = format!("Authorization: {authorization}\r\n");
        self.http_request(endpoint, "/metrics", &header, None).await.unwrap_or(page)
    }

    pub(crate) async fn http_get_with(
        &self,
        endpoint: &str,
        path: &str,
        pems: Pems<'_>,
    ) -> Result<String, Failure> {
        self.http_request(endpoint, path, "", pems).await
    }

    /// `headers` has complete lines, each with its line break.
    async fn http_request(
        &self,
        endpoint: &str,
        path: &str,
        headers: &str,
        pems: Pems<'_>,
    ) -> Result<String, Failure> {
        // This request uses HTTP/1.0, so TLS must not negotiate HTTP/2. Although this is a client
        // port, dial with the TLS settings for `Port::Peers`, which do not offer HTTP/2 through
        // ALPN.
        let (_, mut connect) = self.dialer(endpoint, Port::Peers, pems)?;
        let host = match &self.discovery_srv {
            Some(domain) => domain.clone(),
            None => Address::parse(endpoint)?.authority,
        };

        let read = async {
            let mut stream = connect.call(Uri::default()).await?.into_inner();
            let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n{headers}\r\n");
            stream.write_all(request.as_bytes()).await?;

            let mut text = String::new();
            stream.take(PAGE_BYTES_MAX).read_to_string(&mut text).await?;
            Ok::<String, io::Error>(text)
        };
        let page = tokio::time::timeout(self.command_timeout, read).await;
        let page = page.map_err(|_| "context deadline exceeded".to_string())??;

        let (head, body) = page.split_once("\r\n\r\n").unwrap_or((&page, ""));
        match head.split(' ').nth(1) {
            Some("200") => Ok(body.to_string()),
            _ => Err(format!("{endpoint}{path}: {}", head.lines().next().unwrap_or("")).into()),
        }
    }
}

fn header_value(text: &str) -> Result<HeaderValue, String> {
    HeaderValue::from_str(text).map_err(|error| error.to_string())
}

/// If `status` was caused by a closed connection, returns a hint about TLS to append to its text.
/// In TLS 1.3, a server rejects a client certificate only after the client has finished its
/// handshake, so the client sees only a closed connection.
pub fn why_closed(status: &tonic::Status) -> Option<String> {
    let why = root_cause(std::error::Error::source(status)?);
    if why == tonic::TimeoutExpired(()).to_string() {
        return None;
    }

    Some(format!(
        " (the connection was closed: {why}. If the server requires TLS or a client \
         certificate, check the endpoint's scheme, --cert and --key. If the server refused \
         this client, the reason is in the server's log)"
    ))
}

/// Returns the text of the innermost cause of `error`.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[derive(Clone)]
pub(crate) struct Connect {
    place: SocketAddress,
    proxy: Option<Proxy>,
    /// The host name that the member's certificate must be valid for.
    host: String,
    tls_context: Option<Arc<TlsContext>>,
    /// Whether to fall back to plaintext if the server does not speak TLS.
    may_be_plain: bool,
}

impl Service<Uri> for Connect {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Connect { place, proxy, host, tls_context, may_be_plain } = self.clone();
        Box::pin(async move {
            let dial = || async {
                match &proxy {
                    Some(proxy) => proxy.connect().await,
                    None => sockets::dial(&place).await,
                }
            };

            if let Some(tls_context) = tls_context {
                match tls_context.dial(dial().await?, &host).await {
                    // Do not fall back after a certificate error, which shows that the server
                    // speaks TLS.
                    Err(error) if may_be_plain && !error.to_string().contains("certificate") => {}
                    outcome => return outcome.map(TokioIo::new),
                }
            }

            Ok(TokioIo::new(Stream::Plain(Peekable::new(dial().await?))))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_cannot_turn_off_tls() {
        let with_ca = Connection { cacert: Some("ca.crt".into()), ..Connection::default() };
        assert!(!with_ca.discovers_plaintext());
        assert!(Connection::default().discovers_plaintext());
    }
}
