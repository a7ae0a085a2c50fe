//! Decides whether the certificate of the other end is accepted.
//!
//! `x509` verifies the chain, and this module adds etcd's checks for revoked serial numbers and
//! allowed names. The reason for a rejection is saved for log output, because rustls reports only
//! the kind of error.

use super::certificate::{CertificateSummary, RejectReason};
use super::material::Material;
use super::x509::{Certificate, Usage, chain};
use super::{TlsOptions, handshake};
use ring::digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ProtocolVersion,
    SignatureScheme,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// Maximum size of an RSA key in a presented chain, as in Go. With larger keys, an unauthenticated
/// client could waste CPU time.
const PRESENTED_RSA_BITS_MAX: usize = 8192;
/// Maximum number of entries in the cache of accepted certificate chains. A full cache is emptied.
const ACCEPTED_MAX: usize = 1024;

/// A rejected certificate and the reason for rejecting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// A summary of the certificate.
    pub summary: CertificateSummary,
    /// The reason for the rejection.
    pub why: RejectReason,
}

impl Rejection {
    fn new(leaf: Option<&Certificate>, why: RejectReason) -> Box<Rejection> {
        Box::new(Rejection { summary: leaf.map(CertificateSummary::of).unwrap_or_default(), why })
    }
}

#[derive(Clone, Debug)]
struct Accepted {
    leaf: Arc<Certificate>,
    /// The period in which all certificates from the leaf to the trusted CA are valid, in seconds
    /// since the Unix epoch.
    period: RangeInclusive<i64>,
}

/// The certificates and options for verifying chains. All connections share them until a reload.
#[derive(Debug)]
pub struct Rules {
    options: TlsOptions,
    material: Material,
    /// The subjects of the trusted CAs. They are sent to a client to help it choose its
    /// certificate.
    hints: Vec<DistinguishedName>,
    /// Cache of accepted certificate chains, keyed by a hash of the chain and its role (client or
    /// server). A resumed session's chain is verified again, and the cache makes that cheap.
    accepted: Mutex<BTreeMap<Vec<u8>, Accepted>>,
}

impl Rules {
    /// Creates the rules for verifying certificates, from the TLS options and the parsed TLS files.
    pub fn new(options: &TlsOptions, material: Material) -> Rules {
        let trusted = material.trusted.as_deref().unwrap_or_default().iter();
        let hints = trusted.map(|it| it.subject.der.clone().into()).collect();
        Rules { options: options.clone(), material, hints, accepted: Mutex::default() }
    }

    /// Returns the loaded certificates, keys and revocation list.
    pub fn material(&self) -> &Material {
        &self.material
    }

    /// Whether clients must present a certificate.
    pub fn requires_client_certificate(&self) -> bool {
        self.options.requires_client_certificate()
    }

    /// Checks a presented chain, leaf first, and returns the leaf.
    pub fn check(
        &self,
        presented: &[&[u8]],
        usage: Usage,
        now: UnixTime,
    ) -> Result<Arc<Certificate>, Box<Rejection>> {
        self.accept(presented, usage, now).map(|accepted| accepted.leaf)
    }

    /// Like `check`, but returns until when the verdict holds, in seconds since the Unix epoch.
    pub fn valid_until(
        &self,
        presented: &[&[u8]],
        usage: Usage,
        now: UnixTime,
    ) -> Result<u64, Box<Rejection>> {
        self.accept(presented, usage, now).map(|accepted| accepted.period.end().unsigned_abs())
    }

    fn accept(
        &self,
        presented: &[&[u8]],
        usage: Usage,
        now: UnixTime,
    ) -> Result<Accepted, Box<Rejection>> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(&[usage as u8]);
        for der in presented {
            hash.update(&der.len().to_le_bytes());
            hash.update(der);
        }
        let key = hash.finish().as_ref().to_vec();
        let cache = || self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = cache().get(&key).filter(|known| known.period.contains(&now)) {
            return Ok(known.clone());
        }

        let first =
            presented.first().ok_or_else(|| Rejection::new(None, RejectReason::NoCertificate))?;
        let leaf = Certificate::parse(first)
            .map_err(|it| Rejection::new(None, RejectReason::Invalid(it)))?;
        let period = self.verify(&leaf, &presented[1..], usage, now);
        let period = period.map_err(|why| Rejection::new(Some(&leaf), why))?;
        let accepted = Accepted { leaf: Arc::new(leaf), period };
        let mut cache = cache();
        if cache.len() >= ACCEPTED_MAX {
            cache.clear();
        }
        cache.insert(key, accepted.clone());
        Ok(accepted)
    }

    fn verify(
        &self,
        leaf: &Certificate,
        rest: &[&[u8]],
        usage: Usage,
        now: i64,
    ) -> Result<RangeInclusive<i64>, RejectReason> {
        let rest: Result<Vec<_>, _> = rest.iter().map(|der| Certificate::parse(der)).collect();
        let rest = rest.map_err(|error| {
            RejectReason::Invalid(format!("the certificate chain has a {error}"))
        })?;
        let presented = || std::iter::once(leaf).chain(&rest);
        leaf.public_key.as_ref().map_err(|error| RejectReason::Invalid(error.clone()))?;
        let largest = presented().filter_map(|it| it.public_key.as_ref().ok()?.rsa_bits()).max();
        if let Some(bits) = largest.filter(|bits| *bits > PRESENTED_RSA_BITS_MAX) {
            return Err(RejectReason::Invalid(format!(
                "the certificate chain has an RSA key of {bits} bits; the maximum is \
                 {PRESENTED_RSA_BITS_MAX}"
            )));
        }
        let period = chain::verify(leaf, &rest, self.material.trusted(), usage, now)?;
        if presented().any(|it| self.material.revoked.contains(it)) {
            return Err(RejectReason::Revoked);
        }
        let (names, hosts) = (&self.options.allowed_cns, &self.options.allowed_hostnames);
        let is_allowed = (names.is_empty() || names.contains(&leaf.subject.common_name))
            && (hosts.is_empty() || hosts.iter().any(|host| leaf.is_valid_for(host)));
        if is_allowed { Ok(period) } else { Err(RejectReason::NotAllowed) }
    }
}

/// Verifies the other end's certificate for one connection, as client or as server.
#[derive(Debug)]
pub struct Verifier {
    rules: Arc<Rules>,
    /// The host that was dialed; empty on the accepting end. It is kept as text, because rustls's
    /// `ServerName` cannot hold every name that Go accepts.
    host: String,
    leaf: OnceLock<Arc<Certificate>>,
    refused: OnceLock<Box<Rejection>>,
}

impl Verifier {
    pub fn new(rules: Arc<Rules>, host: &str) -> Arc<Verifier> {
        let host = host.to_string();
        Arc::new(Verifier { rules, host, leaf: OnceLock::new(), refused: OnceLock::new() })
    }

    /// The certificate that was accepted in a full handshake.
    pub fn leaf(&self) -> Option<&Arc<Certificate>> {
        self.leaf.get()
    }

    /// Returns the rejected certificate and the reason, if this end has rejected the other end's
    /// certificate.
    pub fn refused(&self) -> Option<&Rejection> {
        self.refused.get().map(|refused| &**refused)
    }

    /// Saves the accepted certificate or the rejection. The returned error selects the TLS alert
    /// that the other end receives.
    fn record(&self, verdict: Result<Arc<Certificate>, Box<Rejection>>) -> Result<(), Error> {
        let refused = match verdict {
            Ok(leaf) => {
                self.leaf.get_or_init(|| leaf);
                return Ok(());
            }
            Err(refused) => self.refused.get_or_init(|| refused),
        };
        Err(Error::from(match refused.why {
            RejectReason::Revoked => CertificateError::Revoked,
            RejectReason::Expired { .. } | RejectReason::NotYetValid { .. } => {
                CertificateError::Expired
            }
            RejectReason::UnknownAuthority
            | RejectReason::IssuerKeyMismatch { .. }
            | RejectReason::Issuer { .. } => CertificateError::UnknownIssuer,
            // For any other reason, send the TLS alert "bad certificate", as Go does.
            // `NotValidForName` is used only because rustls maps it to that alert.
            _ => CertificateError::NotValidForName,
        }))
    }

    fn verify_signature(
        &self,
        version: ProtocolVersion,
        message: &[u8],
        certificate: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls verifies the certificate chain before the handshake signature, so `record` has
        // already saved the leaf certificate.
        let leaf = self.leaf().filter(|leaf| leaf.der == certificate);
        let leaf = leaf.ok_or(CertificateError::ApplicationVerificationFailure)?;
        let key = leaf.public_key.as_ref().map_err(|_| CertificateError::BadEncoding)?;
        handshake::verify(version, key, message, signed).inspect_err(|_| {
            let why = RejectReason::Invalid(
                "the TLS handshake is not signed with the private key that belongs to the \
                     certificate"
                    .to_string(),
            );
            self.refused.get_or_init(|| Rejection::new(Some(leaf), why));
        })?;
        Ok(HandshakeSignatureValid::assertion())
    }
}

fn presented<'a>(leaf: &'a CertificateDer<'_>, rest: &'a [CertificateDer<'_>]) -> Vec<&'a [u8]> {
    std::iter::once(leaf.as_ref()).chain(rest.iter().map(AsRef::as_ref)).collect()
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.rules.requires_client_certificate()
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.rules.hints
    }
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.record(self.rules.check(&presented(end_entity, intermediates), Usage::Client, now))?;
        Ok(ClientCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(ProtocolVersion::TLSv1_2, message, cert, dss)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(ProtocolVersion::TLSv1_3, message, cert, dss)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        handshake::schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = if self.rules.options.auto {
            // With `TlsOptions::auto`, every member has a self-signed certificate, so there is no
            // CA to verify it against. Only check that the certificate parses and has a usable key.
            let leaf = Certificate::parse(end_entity);
            let usable = leaf.and_then(|leaf| leaf.public_key.clone().map(|_| Arc::new(leaf)));
            usable.map_err(|error| Rejection::new(None, RejectReason::Invalid(error)))
        } else {
            let checked =
                self.rules.check(&presented(end_entity, intermediates), Usage::Server, now);
            checked.and_then(|leaf| match leaf.is_valid_for(&self.host) {
                true => Ok(leaf),
                false => {
                    let why = CertificateSummary::of(&leaf).not_valid_for(self.host.clone());
                    Err(Rejection::new(Some(&leaf), why))
                }
            })
        };
        self.record(verdict)?;
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(ProtocolVersion::TLSv1_2, message, cert, dss)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(ProtocolVersion::TLSv1_3, message, cert, dss)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        handshake::schemes()
    }
}
