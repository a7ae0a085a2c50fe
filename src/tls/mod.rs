//! Who is let in at a port: certificates, for the clients' ports and for the peers', and what
//! happens before anybody has proved anything.
//!
//! Promises: files that change count from the next handshake on, and a set that is no use never
//! replaces one that is; who is refused is one line in the log, with whose certificate, which and
//! why; whoever says nothing is not waited for; nobody but who must be verified costs more than
//! that. Knows nothing of what is spoken over a connection, but how its first bytes tell a peer
//! from a browser.
//!
//! Read first: `side` (handshakes), `verify` and `x509` (which certificates are accepted), `door`
//! (plain or not), `net` (peers).

mod certificate;
pub mod door;
mod files;
mod handshake;
pub(crate) mod keys;
pub mod net;
mod origin;
mod own;
pub(crate) mod pem;
pub mod side;
pub mod stream;
pub mod suites;
#[cfg(test)]
mod tests;
mod verify;
mod x509;

pub use door::Door;
pub use net::PeerNet;
pub use origin::ReverseDns;
pub use side::{Port, Side};
pub use stream::Guest;

use std::path::{Path, PathBuf};

/// What the flags say of one side: `--cert-file` and its neighbours, or `--peer-cert-file` and its.
/// The default is plain text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Shown by this member where it is the client; `cert_file` without them.
    pub client_cert_file: Option<PathBuf>,
    pub client_key_file: Option<PathBuf>,
    pub trusted_ca_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
    /// Whoever connects must show a certificate of `trusted_ca_file`.
    pub client_cert_auth: bool,
    /// Certificates that this member makes itself, below the data directory.
    pub auto: bool,
    /// Of those who connect; empty allows every name.
    pub allowed_cns: Vec<String>,
    pub allowed_hostnames: Vec<String>,
    /// Whether the addresses in a client's certificate count.
    pub skip_client_san_verification: bool,
    /// Names as Go's; empty is every suite that is safe.
    pub cipher_suites: Vec<String>,
    /// `TLS1.2` or `TLS1.3`; empty is the library's bound.
    pub min_version: String,
    pub max_version: String,
    pub self_signed_years: u32,
}

impl TlsOptions {
    /// Whether the side is served with certificates at all.
    pub fn is_on(&self) -> bool {
        self.auto || self.cert_file.is_some()
    }

    /// With certificates made where the flags ask for it: in `dir`, for the hosts listened at.
    /// Given ones count more than made ones.
    pub fn resolve(&self, dir: &Path, hosts: &[String]) -> Result<TlsOptions, String> {
        let mut options = self.clone();
        if self.auto && self.cert_file.is_some() {
            tracing::warn!("ignoring auto TLS since certs given");
            options.auto = false;
        } else if self.auto {
            let (certificate, key) = own::certificate(dir, hosts, self.self_signed_years)?;
            (options.cert_file, options.key_file) = (Some(certificate), Some(key));
        }
        Ok(options)
    }
}
