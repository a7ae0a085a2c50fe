//! Opens all of the member's listeners before its data is modified. A port in use or an unusable
//! certificate therefore fails the start early, and clients that connect during startup wait
//! instead of being refused.

use super::config::Config;
use quorate::api::connection::server;
use quorate::api::connection::server::{Endpoint, OpenPort, ServerOptions, Serves};
use quorate_engine::tls::{AcceptedConnection, PeerNet, Port, TlsContext, TlsOptions, net};
use quorate_engine::types::url::{Url, without_zone};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The member's bound peer and client listeners.
pub struct Listeners {
    pub peers: PeerNet,
    pub clients: ClientPorts,
}

pub struct ClientPorts {
    pub open: Vec<OpenPort>,
    pub options: ServerOptions,
    /// The TLS contexts of the client ports and the peer ports.
    pub tls: Vec<(Port, Arc<TlsContext>)>,
    /// Receives the connections on which a caller speaks HTTP to a peer port, instead of the peer
    /// protocol.
    pub peer_http: mpsc::Receiver<AcceptedConnection>,
}

impl Listeners {
    pub fn open(config: &Config) -> Result<Listeners, String> {
        let clients = endpoints(config);
        let urls: Vec<&Url> = clients.iter().map(|endpoint| &endpoint.url).collect();

        // Warn about plaintext URLs if TLS is configured. Skip the metrics URLs, where plaintext is
        // normal because they serve only health probes and scrapers.
        warn_if_plaintext(&config.client_tls, config.listen_client_urls.iter());
        let of_keyspaces = config.listen_keyspace_urls.iter().map(|(_, url)| url);
        warn_if_plaintext(&config.client_tls, of_keyspaces);
        warn_if_plaintext(&config.peer_tls, config.listen_peer_urls.iter());

        let secure = if urls.iter().any(|url| url.scheme().is_secure()) {
            Some(tls_config(config, &config.client_tls, Port::Clients, &urls)?)
        } else {
            None
        };
        let options = ServerOptions { secure, ..super::server_options(config) };
        let open = server::open(&clients, &options).map_err(|error| {
            format!(
                "{error}; change --listen-client-urls, or stop the process that uses the \
                 address"
            )
        })?;

        let (http_channel, peer_http) = net::http_channel();
        let (peers, peer_tls) = peer_net(config, http_channel)?;
        for url in &config.listen_peer_urls {
            peers.bind(&url.address(), options.socket).map_err(|error| {
                format!(
                    "cannot listen at {url}: {error}; change --listen-peer-urls, or stop the \
                     process that uses the address"
                )
            })?;
        }

        let contexts = [(Port::Clients, options.secure.clone()), (Port::Peers, peer_tls)];
        let tls = contexts.into_iter().filter_map(|(port, it)| Some((port, it?))).collect();
        Ok(Listeners { peers, clients: ClientPorts { open, options, tls, peer_http } })
    }
}

/// Returns a network that can dial peers, and touches no file before it does.
pub(super) fn peer_dialer(config: &Config) -> PeerNet {
    PeerNet::with_tls_on_demand(peer_tls_loader(config.clone()), None)
}

fn peer_tls_loader(config: Config) -> impl Fn() -> Result<Arc<TlsContext>, String> {
    move || {
        let urls: Vec<&Url> = config.listen_peer_urls.iter().collect();
        tls_config(&config, &config.peer_tls, Port::Peers, &urls)
    }
}

/// Also returns the TLS context, if the member begins with one.
fn peer_net(
    config: &Config,
    http: net::HttpSender,
) -> Result<(PeerNet, Option<Arc<TlsContext>>), String> {
    let known = config.initial_cluster.iter().flat_map(|member| &member.peer_urls);
    let needs_tls = known.chain(&config.listen_peer_urls).any(|url| url.scheme().is_secure());

    let load = peer_tls_loader(config.clone());
    if needs_tls {
        let tls = Some(load()?);
        return Ok((PeerNet::new(tls.clone(), Some(http)), tls));
    }

    // A peer can move to a TLS URL at any time, whatever this member's flags say.
    Ok((PeerNet::with_tls_on_demand(load, Some(http)), None))
}

fn endpoints(config: &Config) -> Vec<Endpoint> {
    // If HTTP has its own URLs, the client URLs serve only gRPC.
    let has_http_urls = !config.listen_client_http_urls.is_empty();
    let main = if has_http_urls { Serves::Grpc } else { Serves::Everything };

    let mut endpoints = Vec::new();
    for (urls, serves) in [
        (&config.listen_client_urls, main),
        (&config.listen_client_http_urls, Serves::Http),
        (&config.listen_metrics_urls, Serves::Status),
    ] {
        for url in urls {
            endpoints.push(Endpoint { url: url.clone(), serves, keyspace: None });
        }
    }

    for (name, url) in &config.listen_keyspace_urls {
        let keyspace = Some(name.clone());
        endpoints.push(Endpoint { url: url.clone(), serves: Serves::Everything, keyspace });
    }
    endpoints
}

fn warn_if_plaintext<'a>(options: &TlsOptions, urls: impl Iterator<Item = &'a Url>) {
    for url in urls.filter(|url| options.is_enabled() && !url.scheme().is_secure()) {
        tracing::warn!(
            %url,
            "scheme is http or unix while key and cert files are present; this URL is served \
             without TLS"
        );
    }
}

/// Loads the TLS configuration for client or peer connections. A self-signed certificate is issued
/// for the hosts of `urls`.
fn tls_config(
    config: &Config,
    options: &TlsOptions,
    port: Port,
    urls: &[&Url],
) -> Result<Arc<TlsContext>, String> {
    let prefix = if port == Port::Peers { "peer-" } else { "" };
    let folder = if port == Port::Peers { "peer" } else { "client" };

    let named = urls.iter().filter(|url| !url.scheme().is_unix() && !url.host().is_empty());
    let hosts: Vec<String> = named.map(|url| without_zone(url.host()).to_string()).collect();
    let options = options.resolve(&config.data_dir.join("fixtures").join(folder), &hosts)?;

    let side = TlsContext::open_with_reverse_dns(&options, port, Some(super::reverse_dns::names))
        .map_err(|error| format!("--{prefix}cert-file and related flags: {error}"))?;
    if options.client_cert_auth && options.trusted_ca_file.is_none() {
        return Err(format!(
            "--{prefix}client-cert-auth needs --{prefix}trusted-ca-file: otherwise every public CA \
             could admit a caller. Set it to the CA that signs your certificates"
        ));
    }

    let shown = |file: &Option<std::path::PathBuf>| file.clone().unwrap_or_default();
    tracing::info!(
        "cert-file" = %shown(&options.cert_file).display(),
        "trusted-ca-file" = %shown(&options.trusted_ca_file).display(),
        "client-cert-auth" = options.client_cert_auth,
        "crl-file" = %shown(&options.crl_file).display(),
        "starting with {folder} TLS"
    );
    Ok(side)
}
