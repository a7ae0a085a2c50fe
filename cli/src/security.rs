//! `--cert-file` and its neighbours, for clients and for peers: what they mean together.

use super::checks::Checks;
use quorate::tls::{TlsOptions, suites};
use quorate::types::url::Url;

pub fn of_clients(flags: &mut Checks<'_>) -> TlsOptions {
    let options = TlsOptions {
        crl_file: flags.path("client-crl-file"),
        allowed_hostnames: flags.list("client-cert-allowed-hostname"),
        ..of_side(flags, "")
    };
    // Said even where nothing is encrypted yet. Both sides have the same.
    if let Err(why) = suites::versions(&options) {
        flags.wrong(format!("--tls-min-version, --tls-max-version: {why}"));
    }
    options
}

pub fn of_peers(flags: &mut Checks<'_>) -> TlsOptions {
    TlsOptions {
        crl_file: flags.path("peer-crl-file"),
        allowed_cns: flags.list("peer-cert-allowed-cn"),
        allowed_hostnames: flags.list("peer-cert-allowed-hostname"),
        skip_client_san_verification: flags.switch("peer-skip-client-san-verification"),
        ..of_side(flags, "peer-")
    }
}

/// What both sides have flags for (`--cert-file`, `--peer-cert-file`), or one flag for both.
fn of_side(flags: &mut Checks<'_>, side: &str) -> TlsOptions {
    let name = |name: &str| format!("{side}{name}");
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
            flags.wrong(format!(
                "--{side}{name}cert-file and --{side}{name}key-file must both be given"
            ));
        }
    }
    options
}

/// Certificates must be there where URLs ask for them.
pub fn check_urls(
    flags: &mut Checks<'_>,
    (client_tls, client_urls): (&TlsOptions, &[Url]),
    metrics_urls: &[Url],
    (peer_tls, peer_urls): (&TlsOptions, &[Url]),
) {
    let secure = |urls: &[Url]| urls.iter().find(|url| url.scheme().is_secure()).cloned();
    if let (Some(url), false) = (secure(client_urls), client_tls.is_on()) {
        flags.wrong(format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with \
             HTTPS scheme"
        ));
    }
    if secure(metrics_urls).is_some() && !client_tls.is_on() {
        flags.wrong(
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        );
    }
    if let (Some(url), false) = (secure(peer_urls), peer_tls.is_on()) {
        flags.wrong(format!(
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {url} \
             with HTTPS scheme"
        ));
    }
}
