//! Public and private keys in the formats that Go reads, for TLS and for signed tokens.
//!
//! The `ring` crate is used wherever possible, because it is the fastest. The RustCrypto crates
//! cover the rest: P-521, SHA-512 with P-256 or P-384, and RSA keys with an unusual size, exponent
//! or number of primes.

/// Evaluates `$body` with `$module` naming the RustCrypto crate of a curve.
macro_rules! with_curve {
    ($curve:expr, $module:ident => $body:expr) => {
        match $curve {
            Curve::P256 => {
                use p256 as $module;
                $body
            }
            Curve::P384 => {
                use p384 as $module;
                $body
            }
            Curve::P521 => {
                use p521 as $module;
                $body
            }
        }
    };
}

/// Evaluates `$body` with `$digest` naming the RustCrypto type of a hash function.
macro_rules! with_hash {
    ($hash:expr, $digest:ident => $body:expr) => {
        match $hash {
            Hash::Sha256 => {
                type $digest = rsa::sha2::Sha256;
                $body
            }
            Hash::Sha384 => {
                type $digest = rsa::sha2::Sha384;
                $body
            }
            Hash::Sha512 => {
                type $digest = rsa::sha2::Sha512;
                $body
            }
        }
    };
}

mod private;
mod public;

pub use private::PrivateKey;
pub use public::PublicKey;

use pkcs8::{AlgorithmIdentifierRef, ObjectIdentifier};
use std::ops::RangeInclusive;

/// Accepted RSA key sizes, in bits. The minimum is the same as Go's. Go has no maximum; the one
/// here bounds the CPU cost of a signature.
const RSA_BITS: RangeInclusive<usize> = 1024..=16384;

/// A hash function for signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

impl Hash {
    fn digest(self, message: &[u8]) -> ring::digest::Digest {
        let algorithm = match self {
            Hash::Sha256 => &ring::digest::SHA256,
            Hash::Sha384 => &ring::digest::SHA384,
            Hash::Sha512 => &ring::digest::SHA512,
        };
        ring::digest::digest(algorithm, message)
    }

    /// Returns the length of a digest in bytes.
    pub fn bytes(self) -> usize {
        match self {
            Hash::Sha256 => 32,
            Hash::Sha384 => 48,
            Hash::Sha512 => 64,
        }
    }
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// RSA with PKCS #1 v1.5 padding.
    RsaPkcs1(Hash),
    /// RSA-PSS with a salt as long as the hash.
    RsaPss(Hash),
    /// Signs like `RsaPss`, but accepts a salt of any length when verifying.
    RsaPssAnySalt(Hash),
    /// ECDSA with a DER-encoded signature.
    Ecdsa(Hash),
    /// EdDSA over Curve25519.
    Ed25519,
}

/// An elliptic curve for ECDSA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Curve {
    /// NIST P-256 (secp256r1).
    P256,
    /// NIST P-384 (secp384r1).
    P384,
    /// NIST P-521 (secp521r1).
    P521,
}

impl Curve {
    /// Looks up a curve by its OID. `oid` is `None` if the key spells out its curve parameters
    /// instead of naming a curve, which is an error.
    fn named(oid: Option<ObjectIdentifier>) -> Result<Curve, String> {
        let advice = "use P-256, P-384 or P-521";
        let oid = oid.ok_or_else(|| {
            format!(
                "the EC key does not name its curve: it has explicit curve parameters, which are \
                 not supported; {advice}"
            )
        })?;
        let name = match oid.to_string().as_str() {
            "1.2.840.10045.3.1.7" => return Ok(Curve::P256),
            "1.3.132.0.34" => return Ok(Curve::P384),
            "1.3.132.0.35" => return Ok(Curve::P521),
            "1.3.132.0.33" => return Err(format!("the curve P-224 is too weak; {advice}")),
            "1.3.132.0.10" => "secp256k1".to_string(),
            other => other.to_string(),
        };
        Err(format!("the curve {name} is not supported; {advice}"))
    }

    /// Returns the curve's name, for messages.
    pub fn name(self) -> &'static str {
        match self {
            Curve::P256 => "P-256",
            Curve::P384 => "P-384",
            Curve::P521 => "P-521",
        }
    }

    /// The hash function that TLS 1.3 and JWT pair with the curve.
    pub fn hash(self) -> Hash {
        match self {
            Curve::P256 => Hash::Sha256,
            Curve::P384 => Hash::Sha384,
            Curve::P521 => Hash::Sha512,
        }
    }

    /// Returns the length of a scalar or a coordinate in bytes.
    pub const fn bytes(self) -> usize {
        match self {
            Curve::P256 => 32,
            Curve::P384 => 48,
            Curve::P521 => 66,
        }
    }

    /// Converts a DER signature to the fixed-width `r || s` of JWT.
    pub fn signature_to_fixed(self, der: &[u8]) -> Option<Vec<u8>> {
        with_curve!(self, curve => Some(curve::ecdsa::Signature::from_der(der).ok()?.to_vec()))
    }

    /// Converts a fixed-width `r || s` signature to DER.
    pub fn signature_to_der(self, fixed: &[u8]) -> Option<Vec<u8>> {
        with_curve!(self, curve => {
            Some(curve::ecdsa::Signature::from_slice(fixed).ok()?.to_der().as_bytes().to_vec())
        })
    }
}

enum Algorithm {
    Rsa,
    Ecdsa,
    Ed25519,
}

impl Algorithm {
    fn of(identifier: &AlgorithmIdentifierRef<'_>) -> Result<Algorithm, String> {
        let name = match identifier.oid.to_string().as_str() {
            "1.2.840.113549.1.1.1" => return Ok(Algorithm::Rsa),
            "1.2.840.10045.2.1" => return Ok(Algorithm::Ecdsa),
            "1.3.101.112" if identifier.parameters.is_none() => return Ok(Algorithm::Ed25519),
            "1.3.101.112" => "Ed25519 with parameters".to_string(),
            "1.2.840.113549.1.1.10" => "RSA-PSS".to_string(),
            "1.2.840.10040.4.1" => "DSA".to_string(),
            "1.3.101.110" => "X25519".to_string(),
            "1.3.101.113" => "Ed448".to_string(),
            other => other.to_string(),
        };
        Err(format!("the key type {name} is not supported; use RSA, ECDSA or Ed25519"))
    }
}
