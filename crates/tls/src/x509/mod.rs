//! X.509 by the rules of Go's `crypto/x509`, which decide what etcd accepts.
//!
//! `x509-parser` decodes the DER. This module keeps the relevant fields and rejects what Go refuses
//! to parse; `chain` builds and checks paths to a trusted CA. The `webpki` crate is not used,
//! because its rules differ from Go's. It rejects version 1 certificates and leaf certificates with
//! `CA:TRUE`. It also lets any trusted certificate sign, whatever its validity and constraints.

pub mod chain;
mod constraints;
mod extensions;
#[cfg(feature = "inside")]
pub mod harness;
mod names;
mod policies;

pub use extensions::Usage;
pub use names::Name;

use super::keys::{Hash, PublicKey, Scheme};
use crate::certificate::{CertificateSummary, RejectReason};
use extensions::Extensions;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use x509_parser::asn1_rs::{Any, FromDer as _, Oid};
use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::{self, Parser as _};
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::AlgorithmIdentifier;

#[derive(Debug)]
pub struct Certificate {
    pub der: Vec<u8>,
    /// The X.509 version: 1, 2 or 3.
    version: u32,
    /// The serial number in lower-case hexadecimal, without leading zero bytes.
    pub serial: String,
    pub subject: Name,
    pub issuer: Name,
    /// Start of the validity period. Like `not_after`, it is in seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
    /// The public key, or why it is unusable. An unusable key causes an error only when it is
    /// needed.
    pub public_key: Result<PublicKey, String>,
    pub extensions: Extensions,
    /// The bytes that the issuer signed.
    signed: Vec<u8>,
    /// The signature algorithm, or why it is unusable. An unusable algorithm causes an error only
    /// when the signature is verified, which never happens for a root CA.
    scheme: Result<Scheme, String>,
    signature: Vec<u8>,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Result<Certificate, String> {
        Certificate::decode(der).map_err(|error| format!("malformed certificate: {error}"))
    }

    fn decode(der: &[u8]) -> Result<Certificate, String> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (rest, parsed) = parser.parse(der).map_err(describe)?;
        if !rest.is_empty() {
            return Err("there is trailing data after the certificate".to_string());
        }
        let body = &parsed.tbs_certificate;
        let version = body.version.0.saturating_add(1);
        if version > 3 {
            return Err(format!("there is no X.509 version {version}"));
        }
        if matches!(body.raw_serial(), [] | [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..]) {
            return Err("the serial number is not valid DER".to_string());
        }
        if body.signature != parsed.signature_algorithm {
            return Err(
                "the certificate is malformed: it has two signature algorithm fields, which must \
                 match, but the algorithms differ"
                    .to_string(),
            );
        }
        // Check that the extensions field is at its expected position. x509-parser ignores
        // unexpected fields, so an extra field before the extensions could otherwise hide them.
        let optional = [body.issuer_uid.is_some(), body.subject_uid.is_some()];
        let fields = children(body.as_ref()).ok_or("the certificate's fields are not valid DER")?;
        let has_version = fields.first().is_some_and(|field| field.tag().0 == 0);
        let known = 6 + usize::from(has_version) + optional.iter().filter(|it| **it).count();
        let extensions = match (version, fields.get(known)) {
            (3, Some(field)) if field.tag().0 == 3 => {
                if children(field.data).is_none_or(|all| all.len() != body.extensions().len()) {
                    return Err("the certificate's extensions are not valid DER".to_string());
                }
                Extensions::parse(body.extensions())?
            }
            _ => Extensions::default(),
        };
        Ok(Certificate {
            der: der.to_vec(),
            version,
            serial: serial(body.raw_serial()),
            subject: Name::parse(&body.subject).map_err(|error| format!("its subject {error}"))?,
            issuer: Name::parse(&body.issuer).map_err(|error| format!("its issuer {error}"))?,
            not_before: body.validity.not_before.timestamp(),
            not_after: body.validity.not_after.timestamp(),
            public_key: PublicKey::from_spki(body.subject_pki.raw),
            extensions,
            signed: body.as_ref().to_vec(),
            scheme: scheme(&body.signature),
            signature: parsed.signature_value.data.to_vec(),
        })
    }

    /// Whether a subject alternative name matches the host name or IP address. The common name is
    /// never used for this.
    pub fn is_valid_for(&self, host: &str) -> bool {
        names::matches(&self.extensions.names, host)
    }
}

/// A certificate revocation list. As in etcd, its signature and its dates are not checked.
#[derive(Clone, Debug)]
pub struct RevocationList {
    /// The DER encoding of the issuer's name.
    pub issuer: Vec<u8>,
    /// The revoked serial numbers, in the form of `Certificate::serial`.
    pub serials: BTreeSet<String>,
}

impl RevocationList {
    /// Parses the list at the start of `der`. Also returns the bytes that follow it.
    pub fn parse(der: &[u8]) -> Result<(RevocationList, &[u8]), String> {
        let malformed = |error| format!("malformed certificate revocation list: {error}");
        let (rest, list) =
            CertificateRevocationList::from_der(der).map_err(describe).map_err(malformed)?;
        let serials: Vec<_> = list.iter_revoked_certificates().map(|it| it.raw_serial()).collect();

        // x509-parser silently stops at the first entry that it cannot decode, so compare the number
        // that it returned with the number in the DER. The entries are in the third SEQUENCE, after the
        // signature algorithm and the issuer.
        let fields = children(list.tbs_cert_list.as_ref()).unwrap_or_default();
        let entries = fields.iter().filter(|field| field.tag().0 == 16).nth(2);
        if entries.map_or(Some(0), |it| Some(elements(it.data)?.len())) != Some(serials.len()) {
            return Err(malformed(format!("entry {} is not valid DER", serials.len() + 1)));
        }

        let issuer = list.issuer().as_raw().to_vec();
        Ok((RevocationList { issuer, serials: serials.into_iter().map(serial).collect() }, rest))
    }
}

fn serial(bytes: &[u8]) -> String {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    let digits = &bytes[zeros.min(bytes.len().saturating_sub(1))..];
    digits.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
        text
    })
}

fn describe(error: nom::Err<x509_parser::error::X509Error>) -> String {
    use x509_parser::error::X509Error::{Der, NomError};
    match error {
        nom::Err::Incomplete(_) => "the data is truncated".to_string(),
        nom::Err::Error(error) | nom::Err::Failure(error) => match error {
            Der(_) | NomError(_) => "the data is not valid DER".to_string(),
            other => other.to_string(),
        },
    }
}

/// Splits concatenated DER values. Returns `None` unless all of `bytes` is valid.
fn elements(mut bytes: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut all = Vec::new();
    while !bytes.is_empty() {
        let (rest, element) = Any::from_der(bytes).ok()?;
        all.push(element);
        bytes = rest;
    }
    Some(all)
}

/// Returns the elements of the first DER value in `der`, which is a constructed value such as a
/// SEQUENCE.
fn children(der: &[u8]) -> Option<Vec<Any<'_>>> {
    let (_, value) = Any::from_der(der).ok()?;
    elements(value.data).filter(|_| value.header.is_constructed())
}

fn scheme(algorithm: &AlgorithmIdentifier<'_>) -> Result<Scheme, String> {
    let insecure =
        |hash: &str| Err(format!("the certificate is signed with {hash}, which is insecure"));
    match algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.11" => Ok(Scheme::RsaPkcs1(Hash::Sha256)),
        "1.2.840.113549.1.1.12" => Ok(Scheme::RsaPkcs1(Hash::Sha384)),
        "1.2.840.113549.1.1.13" => Ok(Scheme::RsaPkcs1(Hash::Sha512)),
        "1.2.840.113549.1.1.10" => pss_hash(algorithm).map(Scheme::RsaPss).ok_or_else(|| {
            "the certificate's RSA-PSS signature must use SHA-256, SHA-384 or SHA-512 for both \
             digest and mask, and a salt as long as the digest"
                .to_string()
        }),
        "1.2.840.10045.4.3.2" => Ok(Scheme::Ecdsa(Hash::Sha256)),
        "1.2.840.10045.4.3.3" => Ok(Scheme::Ecdsa(Hash::Sha384)),
        "1.2.840.10045.4.3.4" => Ok(Scheme::Ecdsa(Hash::Sha512)),
        "1.3.101.112" if algorithm.parameters.is_none() => Ok(Scheme::Ed25519),
        "1.2.840.113549.1.1.4" => insecure("MD5"),
        "1.2.840.113549.1.1.5" | "1.3.14.3.2.29" | "1.2.840.10045.4.1" => insecure("SHA-1"),
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" => {
            Err("the certificate is signed with SHA-224, which is not supported".to_string())
        }
        other => Err(format!("the certificate's signature algorithm {other} is not supported")),
    }
}

fn pss_hash(algorithm: &AlgorithmIdentifier<'_>) -> Option<Hash> {
    let parameters = RsaSsaPssParams::try_from(algorithm.parameters.as_ref()?).ok()?;
    let named = |oid: &Oid<'_>| match oid.to_id_string().as_str() {
        "2.16.840.1.101.3.4.2.1" => Some(Hash::Sha256),
        "2.16.840.1.101.3.4.2.2" => Some(Hash::Sha384),
        "2.16.840.1.101.3.4.2.3" => Some(Hash::Sha512),
        _ => None,
    };
    let hash = named(parameters.hash_algorithm_oid())?;
    let mask = parameters.mask_gen_algorithm().ok()?;
    let is_standard = mask.mgf.to_id_string() == "1.2.840.113549.1.1.8"
        && named(&mask.hash) == Some(hash)
        && parameters.salt_length() as usize == hash.bytes()
        && parameters.trailer_field() == 1;
    is_standard.then_some(hash)
}

impl CertificateSummary {
    /// Summarizes a parsed certificate.
    pub fn of(certificate: &Certificate) -> CertificateSummary {
        CertificateSummary {
            subject: certificate.subject.text.clone(),
            issuer: certificate.issuer.text.clone(),
            common_name: certificate.subject.common_name.clone(),
            serial: certificate.serial.clone(),
            dns_names: certificate.extensions.names.dns.clone(),
            addresses: certificate.extensions.names.addresses.clone(),
            not_before: certificate.not_before,
            not_after: certificate.not_after,
        }
    }

    /// Summarizes a DER certificate. The summary is empty if the certificate is malformed.
    pub fn read(der: &[u8]) -> CertificateSummary {
        Certificate::parse(der)
            .map(|certificate| CertificateSummary::of(&certificate))
            .unwrap_or_default()
    }

    /// Builds the error for this certificate not being valid for the host `wanted`.
    pub fn not_valid_for(&self, wanted: String) -> RejectReason {
        let addresses = self.addresses.iter().map(ToString::to_string);
        let names = self.dns_names.iter().map(|name| name.escape_debug().to_string());
        RejectReason::Name { wanted, covers: names.chain(addresses).collect() }
    }
}
