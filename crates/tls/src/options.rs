//! The TLS settings of a port.

use crate::self_signed;
use std::path::{Path, PathBuf};

/// TLS settings for the client ports or the peer ports of a member. The default disables TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// PEM file with the certificate chain to present, leaf first.
    pub cert_file: Option<PathBuf>,
    /// PEM file with the private key for `cert_file`.
    pub key_file: Option<PathBuf>,
    /// Certificate chain to present on outgoing connections. Defaults to `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// PEM file with the private key for `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// PEM file with the trusted CAs. Without it, the system's trust store is used. Setting it also
    /// makes client certificates mandatory.
    pub trusted_ca_file: Option<PathBuf>,
    /// File with one or more certificate revocation lists, in PEM or DER format.
    pub crl_file: Option<PathBuf>,
    /// Whether clients must present a trusted certificate. On client ports, its common name then
    /// identifies the user.
    pub client_cert_auth: bool,
    /// Whether to generate a self-signed certificate in the data directory.
    pub auto: bool,
    /// Common names allowed in the other end's certificate. Empty allows all.
    pub allowed_cns: Vec<String>,
    /// Host names, one of which the other end's certificate must be valid for. Empty allows all.
    /// Cannot be combined with `allowed_cns`.
    pub allowed_hostnames: Vec<String>,
    /// Skips the check that a connecting peer's certificate covers the peer's IP address.
    pub skip_client_san_verification: bool,
    /// Allowed TLS 1.2 cipher suites, by their names in Go. Empty allows all safe suites.
    pub cipher_suites: Vec<String>,
    /// Minimum TLS version: `TLS1.2` or `TLS1.3`. Empty means `TLS1.2`.
    pub min_version: String,
    /// Maximum TLS version: `TLS1.2` or `TLS1.3`. Empty means `TLS1.3`.
    pub max_version: String,
    /// Validity of a generated self-signed certificate, in years.
    pub self_signed_years: u32,
}

impl TlsOptions {
    /// Whether TLS is enabled.
    pub fn is_enabled(&self) -> bool {
        self.auto || self.cert_file.is_some()
    }

    /// Whether clients must present a certificate. As in etcd, a trusted CA file implies this.
    pub fn requires_client_certificate(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }

    /// Returns a copy of these options with the certificate files filled in, if `auto` is set. The
    /// files hold a self-signed certificate for `hosts`, and are generated in `dir` unless valid
    /// ones exist there. If `cert_file` is already set, `auto` is ignored.
    pub fn resolve(&self, dir: &Path, hosts: &[String]) -> Result<TlsOptions, String> {
        let mut options = self.clone();
        if self.auto && self.cert_file.is_some() {
            tracing::warn!("ignoring auto TLS since certs given");
            options.auto = false;
        } else if self.auto {
            let (certificate, key) = self_signed::certificate(dir, hosts, self.self_signed_years)?;
            (options.cert_file, options.key_file) = (Some(certificate), Some(key));
        }
        Ok(options)
    }
}
