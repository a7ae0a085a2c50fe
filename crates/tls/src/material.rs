//! Reads and parses the certificates, keys, trusted CAs and revocation list that `TlsOptions`
//! names.
#![allow(
    clippy::disallowed_methods,
    reason = "certificate files are read from the real file system"
)]

use super::TlsOptions;
use super::handshake::HandshakeKey;
use super::keys::PrivateKey;
use super::pem::Pem;
use super::revocation::Revocations;
use super::x509::Certificate;
use rustls::sign::CertifiedKey;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// The parsed contents of the TLS files.
#[derive(Debug)]
pub struct Material {
    /// The certificate and key presented on incoming connections.
    pub server: Option<Arc<CertifiedKey>>,
    /// The certificate and key presented on outgoing connections.
    pub client: Option<Arc<CertifiedKey>>,
    /// The certificates of the trusted CA file, if there is one.
    pub trusted: Option<Arc<[Certificate]>>,
    /// The system's trust store. It is large and rarely needed, so it is read on first use.
    system: OnceLock<Vec<Certificate>>,
    pub revoked: Revocations,
}

impl Material {
    /// The certificates of the trusted CA file or, without one, of the system's trust store.
    pub fn trusted(&self) -> &[Certificate] {
        self.trusted.as_deref().unwrap_or_else(|| {
            self.system.get_or_init(|| {
                let all = rustls_native_certs::load_native_certs().certs;
                all.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
            })
        })
    }
}

/// Returns a file's contents.
pub type Load<'a> = &'a dyn Fn(&Path) -> Result<Vec<u8>, String>;

/// Reads all files with `load`. An error names the file.
pub fn read(options: &TlsOptions, load: Load<'_>) -> Result<Material, String> {
    let (server, client) = pairs(options, load)?;
    let revoked = revoked(options, load)?;
    let trusted = options.trusted_ca_file.as_deref().map(|path| trusted(path, load)).transpose()?;
    Ok(Material { server, client, trusted, system: OnceLock::new(), revoked })
}

/// Reads all files again, and also returns the errors. Only a part that fails is taken from
/// `previous`, so that a half-done renewal does not hold up a revocation.
pub fn read_again(options: &TlsOptions, previous: &Material) -> (Material, Vec<String>) {
    let pairs = pairs(options, &from_disk);
    let revoked = revoked(options, &from_disk);
    let trusted =
        options.trusted_ca_file.as_deref().map(|path| trusted(path, &from_disk)).transpose();

    let errors = [pairs.as_ref().err(), revoked.as_ref().err(), trusted.as_ref().err()];
    let errors = errors.into_iter().flatten().cloned().collect();

    let (server, client) =
        pairs.unwrap_or_else(|_| (previous.server.clone(), previous.client.clone()));
    let revoked = revoked.unwrap_or_else(|_| previous.revoked.clone());
    let trusted = trusted.unwrap_or_else(|_| previous.trusted.clone());
    (Material { server, client, trusted, system: OnceLock::new(), revoked }, errors)
}

/// The `Load` that reads the real file system.
pub fn from_disk(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("open {}: {error}", path.display()))
}

type Pair = Option<Arc<CertifiedKey>>;

/// Reads the certificates and keys for incoming and for outgoing connections.
fn pairs(options: &TlsOptions, load: Load<'_>) -> Result<(Pair, Pair), String> {
    let server = pair(options.cert_file.as_deref(), options.key_file.as_deref(), load)?;
    let (certificate, key) = (&options.client_cert_file, &options.client_key_file);
    let client = pair(certificate.as_deref(), key.as_deref(), load)?;
    Ok((server.clone(), client.or(server)))
}

fn pair(certificate: Option<&Path>, key: Option<&Path>, load: Load<'_>) -> Result<Pair, String> {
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
    let pem = read_pem(certificate, load)?;
    let chain = pem.blocks.iter().filter(|block| block.label == "CERTIFICATE");
    let chain: Vec<_> = chain.map(|block| block.der.clone()).collect();
    let leaf = chain.first().ok_or_else(|| pem.missing("certificate"));
    let public = leaf.and_then(|der| Certificate::parse(der)?.public_key);
    let public = public.map_err(in_file(certificate))?;

    let pem = read_pem(key, load)?;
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

fn read_pem(path: &Path, load: Load<'_>) -> Result<Pem, String> {
    let pem = Pem::parse(&load(path)?);
    for label in pem.damaged.iter().filter(|_| !pem.blocks.is_empty()) {
        tracing::warn!(file = %path.display(), label, "skipped a damaged PEM block");
    }
    Ok(pem)
}

/// Reads the trusted CA file. As in etcd, a certificate is trusted whatever its PEM label. Keys and
/// other blocks are ignored.
fn trusted(path: &Path, load: Load<'_>) -> Result<Arc<[Certificate]>, String> {
    let pem = read_pem(path, load)?;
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
    if all.is_empty() { Err(in_file(path)(pem.missing("certificate"))) } else { Ok(all.into()) }
}

fn revoked(options: &TlsOptions, load: Load<'_>) -> Result<Revocations, String> {
    match &options.crl_file {
        Some(path) => Revocations::parse(&load(path)?).map_err(in_file(path)),
        None => Ok(Revocations::default()),
    }
}
