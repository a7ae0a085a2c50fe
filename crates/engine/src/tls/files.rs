//! Loads the certificates, keys, trusted CAs and revocation list of the client or peer ports, and
//! reloads them when they change.
//!
//! The files are checked before each handshake, which costs a few system calls, and are read again
//! if any of them has a different size, modification time or inode. If the new files cannot be
//! read, or the key does not match the certificate (as in the middle of a renewal), the previous
//! ones stay in use and a warning is logged once.
#![allow(
    clippy::disallowed_methods,
    reason = "certificate files are read from the real file system"
)]

use super::TlsOptions;
use super::certificate::CertificateSummary;
use super::context::ActiveConfig;
use super::handshake::HandshakeKey;
use super::keys::PrivateKey;
use super::pem::Pem;
use super::x509::{self, Certificate};
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The parsed contents of the TLS files.
#[derive(Debug)]
pub struct Material {
    /// The certificate and key presented on incoming connections.
    pub server: Option<Arc<CertifiedKey>>,
    /// The certificate and key presented on outgoing connections.
    pub client: Option<Arc<CertifiedKey>>,
    /// The certificates of the trusted CA file, if there is one.
    pub trusted: Option<Vec<Certificate>>,
    /// The system's trust store. It is large and rarely needed, so it is read on first use.
    system: OnceLock<Vec<Certificate>>,
    /// Revoked serial numbers in hexadecimal. As in etcd, they apply regardless of the issuer.
    pub revoked: BTreeSet<String>,
}

impl Material {
    /// The certificates of the trusted CA file or, without one, of the system's trust store.
    pub fn trusted(&self) -> &[Certificate] {
        self.trusted.as_ref().unwrap_or_else(|| {
            self.system.get_or_init(|| {
                let all = rustls_native_certs::load_native_certs().certs;
                all.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
            })
        })
    }
}

/// Size, modification time (seconds and nanoseconds) and inode of each file; `None` if it is
/// missing.
type Stamp = Vec<Option<(u64, i64, i64, u64)>>;

#[derive(Debug)]
pub struct Files {
    options: TlsOptions,
    provider: Arc<CryptoProvider>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    stamp: Stamp,
    active: Arc<ActiveConfig>,
    /// The sizes, modification times and inodes of the files when they last failed to load, so that
    /// the failure is logged only once.
    bad: Option<Stamp>,
}

impl Files {
    /// Loads all files for the first time. An error names the file.
    pub fn open(options: &TlsOptions, provider: &Arc<CryptoProvider>) -> Result<Files, String> {
        let stamp = stamp(options);
        let active = Arc::new(ActiveConfig::new(options, provider, read(options)?)?);
        let state = Mutex::new(State { stamp, active, bad: None });
        Ok(Files { options: options.clone(), provider: provider.clone(), state })
    }

    /// Returns the current TLS configuration, after reloading the files if they have changed.
    pub fn current(&self) -> Arc<ActiveConfig> {
        let stamp = stamp(&self.options);
        // Ignore poisoning: each update is a single assignment, so the state is always consistent.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if stamp == state.stamp {
            return state.active.clone();
        }
        let (options, provider) = (&self.options, &self.provider);
        match read(options).and_then(|read| ActiveConfig::new(options, provider, read)) {
            Ok(active) => {
                let pair = active.rules.material().server.as_ref();
                let summary = pair
                    .and_then(|pair| pair.cert.first())
                    .map(|der| CertificateSummary::read(der));
                let summary = summary.unwrap_or_default();
                tracing::info!(
                    subject = summary.subject,
                    serial = summary.serial,
                    "cert-file" = %options.cert_file.clone().unwrap_or_default().display(),
                    "reloaded the changed certificate files"
                );
                *state = State { stamp, active: Arc::new(active), bad: None };
            }
            Err(error) => {
                if state.bad.as_ref() != Some(&stamp) {
                    tracing::warn!(
                        error,
                        "cannot load the changed certificate files; still using the previous ones"
                    );
                    state.bad = Some(stamp);
                }
            }
        }
        state.active.clone()
    }
}

fn paths(options: &TlsOptions) -> [Option<&PathBuf>; 6] {
    [
        options.cert_file.as_ref(),
        options.key_file.as_ref(),
        options.client_cert_file.as_ref(),
        options.client_key_file.as_ref(),
        options.trusted_ca_file.as_ref(),
        options.crl_file.as_ref(),
    ]
}

fn stamp(options: &TlsOptions) -> Stamp {
    let one = |path: &PathBuf| {
        let data = std::fs::metadata(path).ok()?;
        Some((data.size(), data.mtime(), data.mtime_nsec(), data.ino()))
    };
    paths(options).into_iter().map(|path| path.and_then(one)).collect()
}

fn read(options: &TlsOptions) -> Result<Material, String> {
    let server = pair(options.cert_file.as_deref(), options.key_file.as_deref())?;
    let client = pair(options.client_cert_file.as_deref(), options.client_key_file.as_deref())?;
    Ok(Material {
        client: client.or_else(|| server.clone()),
        server,
        trusted: options.trusted_ca_file.as_deref().map(trusted).transpose()?,
        system: OnceLock::new(),
        revoked: options.crl_file.as_deref().map(revoked).transpose()?.unwrap_or_default(),
    })
}

fn bytes(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("open {}: {error}", path.display()))
}

fn pair(
    certificate: Option<&Path>,
    key: Option<&Path>,
) -> Result<Option<Arc<CertifiedKey>>, String> {
    let (certificate, key) = match (certificate, key) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        (certificate, key) => {
            return Err(format!(
                "a certificate and its key must both be present (cert: {certificate:?}, key: \
                 {key:?})"
            ));
        }
    };
    let pem = read_pem(certificate)?;
    let chain = pem.blocks.iter().filter(|block| block.label == "CERTIFICATE");
    let chain: Vec<_> = chain.map(|block| block.der.clone()).collect();
    let leaf = chain.first().ok_or_else(|| pem.missing("certificate"));
    let public = leaf.and_then(|der| Certificate::parse(der)?.public_key);
    let public = public.map_err(in_file(certificate))?;

    let pem = read_pem(key)?;
    let is_key = |label: &str| label == "PRIVATE KEY" || label.ends_with(" PRIVATE KEY");
    let block = pem.blocks.iter().find(|block| is_key(&block.label));
    let private = block.ok_or_else(|| pem.missing("private key")).and_then(PrivateKey::from_block);
    let private = private.map_err(in_file(key))?;
    if *private.public() != public {
        return Err(format!(
            "the private key in {} ({}) does not match the first certificate in {} ({public})",
            key.display(),
            private.public(),
            certificate.display()
        ));
    }
    if let Some(bits @ ..2048) = public.rsa_bits() {
        tracing::warn!("key-file" = %key.display(), bits, "RSA keys below 2048 bits are weak");
    }
    let chain = chain.into_iter().map(Into::into).collect();
    Ok(Some(Arc::new(CertifiedKey::new(chain, Arc::new(HandshakeKey(Arc::new(private)))))))
}

/// Prefixes an error with the name of the file.
fn in_file(path: &Path) -> impl Fn(String) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn read_pem(path: &Path) -> Result<Pem, String> {
    let pem = Pem::parse(&bytes(path)?);
    for label in pem.damaged.iter().filter(|_| !pem.blocks.is_empty()) {
        tracing::warn!(file = %path.display(), label, "skipped a damaged PEM block");
    }
    Ok(pem)
}

/// Reads the trusted CA file. As in etcd, a certificate is trusted whatever its PEM label. Keys and
/// other blocks are ignored.
fn trusted(path: &Path) -> Result<Vec<Certificate>, String> {
    let pem = read_pem(path)?;
    let mut all = Vec::new();
    for (index, block) in pem.blocks.iter().enumerate() {
        match Certificate::parse(&block.der) {
            Ok(certificate) => all.push(certificate),
            Err(error) if block.label.ends_with("CERTIFICATE") => {
                return Err(in_file(path)(format!("PEM block {}: {error}", index + 1)));
            }
            Err(_) => {}
        }
    }
    if all.is_empty() { Err(in_file(path)(pem.missing("certificate"))) } else { Ok(all) }
}

/// Reads a revocation list in PEM or DER form.
fn revoked(path: &Path) -> Result<BTreeSet<String>, String> {
    let bytes = bytes(path)?;
    let pem = Pem::parse(&bytes);
    let block = pem.blocks.iter().find(|block| block.label == "X509 CRL");
    x509::revoked_serials(block.map_or(&bytes, |block| &block.der)).map_err(in_file(path))
}
