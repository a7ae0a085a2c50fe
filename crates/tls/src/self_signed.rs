//! Self-signed certificates for `TlsOptions::auto`. They provide encryption but no authentication.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "generated certificates are written to the real file system"
)]

use super::pem::Pem;
use super::x509::Certificate;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::UnixTime;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the paths of `cert.pem` and `key.pem` in `dir`, and generates the files if they are
/// missing or expired. `hosts` may contain DNS names and IP addresses.
pub fn certificate(dir: &Path, hosts: &[String], years: u32) -> Result<(PathBuf, PathBuf), String> {
    let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if is_good(&certificate) && key.exists() {
        return Ok((certificate, key));
    }
    if years == 0 {
        return Err("a self-signed certificate must be valid for at least 1 year".to_string());
    }
    let named = |what: &Path, error: &dyn std::fmt::Display| format!("{}: {error}", what.display());
    let text = make(hosts, years).map_err(|error| named(&certificate, &error))?;
    // This may also create the member's data directory.
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| named(dir, &error))?;
    for (path, text) in [(&key, text.1), (&certificate, text.0)] {
        let mut options = std::fs::OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(|error| named(path, &error))?;
    }
    tracing::warn!(
        "cert-file" = %certificate.display(), years, "automatically generate certificates"
    );
    Ok((certificate, key))
}

fn is_good(path: &Path) -> bool {
    let pem = Pem::parse(&std::fs::read(path).unwrap_or_default());
    let certificate = pem.blocks.first().and_then(|block| Certificate::parse(&block.der).ok());
    let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    certificate.is_some_and(|it| (it.not_before..=it.not_after).contains(&now))
}

/// Generates a self-signed certificate and its key, both in PEM format.
fn make(hosts: &[String], years: u32) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "quorate");
    params.distinguished_name = name;
    let now = SystemTime::now();
    params.not_before = now.into();
    params.not_after = (now + DAY * 365 * years.min(1_000)).into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}
