//! Builds and validates the client and peer TLS options from `--cert-file` and the related flags.

use super::flag_reader::FlagReader;
use quorate_engine::tls::{TlsOptions, suites};
use quorate_engine::types::url::Url;

pub fn client_tls_options(flags: &mut FlagReader<'_>) -> TlsOptions {
    let options = TlsOptions {
        crl_file: flags.path("client-crl-file"),
        allowed_hostnames: flags.list("client-cert-allowed-hostname"),
        ..common_tls_options(flags, "")
    };

    // Validate `--tls-min-version` and `--tls-max-version` even if TLS is not in use. This one
    // check also covers peer connections, which use the same two flags.
    if let Err(why) = suites::versions(&options) {
        flags.add_error(format!("--tls-min-version, --tls-max-version: {why}"));
    }
    options
}

pub fn peer_tls_options(flags: &mut FlagReader<'_>) -> TlsOptions {
    TlsOptions {
        crl_file: flags.path("peer-crl-file"),
        allowed_cns: flags.list("peer-cert-allowed-cn"),
        allowed_hostnames: flags.list("peer-cert-allowed-hostname"),
        skip_client_san_verification: flags.switch("peer-skip-client-san-verification"),
        ..common_tls_options(flags, "peer-")
    }
}

/// Reads the TLS flags that apply to both clients and peers. `prefix` is empty for the client
/// flags (`--cert-file`) and `peer-` for the peer flags (`--peer-cert-file`).
fn common_tls_options(flags: &mut FlagReader<'_>, prefix: &str) -> TlsOptions {
    let name = |name: &str| format!("{prefix}{name}");
    let options = TlsOptions {
        cert_file: flags.path(&name("cert-file")),
        key_file: flags.path(&name("key-file")),
        client_cert_file: flags.path(&name("client-cert-file")),
        client_key_file: flags.path(&name("client-key-file")),
        trusted_ca_file: flags.path(&name("trusted-ca-file")),
        client_cert_auth: flags.switch(&name("client-cert-auth")),
        auto: flags.switch(&name("auto-tls")),
        cipher_suites: flags.list("cipher-suites"),
        min_version: flags.text("tls-min-version"),
        max_version: flags.text("tls-max-version"),
        self_signed_years: flags.number("self-signed-cert-validity", 1),
        ..TlsOptions::default()
    };

    for (cert, key, name) in [
        (&options.cert_file, &options.key_file, ""),
        (&options.client_cert_file, &options.client_key_file, "client-"),
    ] {
        if cert.is_some() != key.is_some() {
            flags.add_error(format!(
                "--{prefix}{name}cert-file and --{prefix}{name}key-file must both be given"
            ));
        }
    }
    options
}

/// Checks that a certificate is configured for every TLS URL.
pub fn check_urls(
    flags: &mut FlagReader<'_>,
    (client_tls, client_urls): (&TlsOptions, &[Url]),
    metrics_urls: &[Url],
    (peer_tls, peer_urls): (&TlsOptions, &[Url]),
) {
    let secure = |urls: &[Url]| urls.iter().find(|url| url.scheme().is_secure()).cloned();

    if let Some(url) = secure(client_urls)
        && !client_tls.is_enabled()
    {
        flags.add_error(format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with \
             HTTPS scheme"
        ));
    }

    if secure(metrics_urls).is_some() && !client_tls.is_enabled() {
        flags.add_error(
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        );
    }

    if let Some(url) = secure(peer_urls)
        && !peer_tls.is_enabled()
    {
        flags.add_error(format!(
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {url} \
             with HTTPS scheme"
        ));
    }
}
