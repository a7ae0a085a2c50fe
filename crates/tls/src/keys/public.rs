//! Public keys and signature verification.

use super::{Algorithm, Curve, Hash, RSA_BITS, Scheme};
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use pkcs8::SubjectPublicKeyInfoRef;
use pkcs8::der::Decode as _;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use rsa::BoxedUint;
use std::fmt;

/// A key that verifies signatures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublicKey {
    /// An RSA key. Both numbers are big-endian, without leading zeros.
    Rsa {
        /// The modulus *n*.
        modulus: Vec<u8>,
        /// The public exponent *e*.
        exponent: Vec<u8>,
    },
    /// An ECDSA key. The point is uncompressed.
    Ecdsa {
        /// The curve that the point is on.
        curve: Curve,
        /// The public point, in SEC 1 encoding.
        point: Vec<u8>,
    },
    /// An Ed25519 key, as its raw bytes.
    Ed25519(Vec<u8>),
}

impl PublicKey {
    /// Reads a DER SubjectPublicKeyInfo.
    pub fn from_spki(der: &[u8]) -> Result<PublicKey, String> {
        let malformed = || "the public key is malformed".to_string();
        let info = SubjectPublicKeyInfoRef::from_der(der).map_err(|_| malformed())?;
        let bytes = info.subject_public_key.as_bytes().ok_or_else(malformed)?;
        match Algorithm::of(&info.algorithm)? {
            Algorithm::Rsa => {
                if !info.algorithm.parameters.is_some_and(|parameters| parameters.is_null()) {
                    return Err(
                        "the RSA public key is malformed: its algorithm identifier lacks the \
                         required NULL parameters"
                            .to_string(),
                    );
                }
                let key = pkcs1::RsaPublicKeyRef::from_der(bytes).map_err(|_| malformed())?;
                PublicKey::rsa(key.modulus.as_bytes(), key.public_exponent.as_bytes())
            }
            Algorithm::Ecdsa => {
                let curve = Curve::named(info.algorithm.parameters_oid().ok())?;
                match bytes.split_first() {
                    Some((4, coordinates)) if coordinates.len() == 2 * curve.bytes() => {
                        Ok(PublicKey::Ecdsa { curve, point: bytes.to_vec() })
                    }
                    Some((2 | 3, _)) => {
                        Err("the public key is a compressed point on an elliptic curve; only \
                             uncompressed points are supported"
                            .into())
                    }
                    _ => Err(malformed()),
                }
            }
            Algorithm::Ed25519 if bytes.len() == 32 => Ok(PublicKey::Ed25519(bytes.to_vec())),
            Algorithm::Ed25519 => Err(malformed()),
        }
    }

    pub(crate) fn rsa(modulus: &[u8], exponent: &[u8]) -> Result<PublicKey, String> {
        let (bits, min, max) = (bit_length(modulus), RSA_BITS.start(), RSA_BITS.end());
        if bits < *min {
            return Err(format!("an RSA key of {bits} bits is too weak; the minimum is {min}"));
        }
        if bits > *max {
            return Err(format!("an RSA key of {bits} bits is too large; the maximum is {max}"));
        }
        let is_odd = exponent.last().is_some_and(|byte| byte % 2 == 1);
        if !is_odd || !(2..=31).contains(&bit_length(exponent)) {
            return Err("the RSA public exponent must be odd and between 3 and 2^31".to_string());
        }
        Ok(PublicKey::Rsa { modulus: modulus.to_vec(), exponent: exponent.to_vec() })
    }

    /// Returns the size of an RSA key in bits, or `None` for other key types.
    pub fn rsa_bits(&self) -> Option<usize> {
        match self {
            PublicKey::Rsa { modulus, .. } => Some(bit_length(modulus)),
            _ => None,
        }
    }

    /// Whether `signature` is valid for `message`. False if `scheme` is for another type of key.
    pub fn verify(&self, scheme: Scheme, message: &[u8], signature: &[u8]) -> bool {
        match (self, scheme) {
            (PublicKey::Rsa { modulus, exponent }, _) => {
                verify_rsa(modulus, exponent, scheme, message, signature)
            }
            (PublicKey::Ecdsa { curve, point }, Scheme::Ecdsa(hash)) => {
                verify_ecdsa(*curve, point, hash, message, signature)
            }
            (PublicKey::Ed25519(key), Scheme::Ed25519) => {
                UnparsedPublicKey::new(&signature::ED25519, key).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }
}

/// Displays the key's type and size, for error messages.
impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PublicKey::Rsa { modulus, .. } => write!(f, "RSA-{}", bit_length(modulus)),
            PublicKey::Ecdsa { curve, .. } => write!(f, "ECDSA {}", curve.name()),
            PublicKey::Ed25519(_) => f.write_str("Ed25519"),
        }
    }
}

fn bit_length(number: &[u8]) -> usize {
    number.first().map_or(0, |first| 8 * number.len() - first.leading_zeros() as usize)
}

fn verify_rsa(n: &[u8], e: &[u8], scheme: Scheme, message: &[u8], signature: &[u8]) -> bool {
    let parameters = match scheme {
        Scheme::RsaPkcs1(Hash::Sha256) => &signature::RSA_PKCS1_2048_8192_SHA256,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_2048_8192_SHA384,
        Scheme::RsaPkcs1(Hash::Sha512) => &signature::RSA_PKCS1_2048_8192_SHA512,
        Scheme::RsaPss(hash) | Scheme::RsaPssAnySalt(hash) => match hash {
            Hash::Sha256 => &signature::RSA_PSS_2048_8192_SHA256,
            Hash::Sha384 => &signature::RSA_PSS_2048_8192_SHA384,
            Hash::Sha512 => &signature::RSA_PSS_2048_8192_SHA512,
        },
        Scheme::Ecdsa(_) | Scheme::Ed25519 => return false,
    };
    if (2048..=8192).contains(&bit_length(n)) {
        let key = RsaPublicKeyComponents { n, e };
        let is_valid = key.verify(parameters, message, signature).is_ok();
        if is_valid || !matches!(scheme, Scheme::RsaPssAnySalt(_)) {
            return is_valid;
        }
    }
    let number = BoxedUint::from_be_slice_vartime;
    let Ok(key) = rsa::PublicKey::new_with_size_limits(number(n), number(e), RSA_BITS) else {
        return false;
    };
    let verified = match scheme {
        Scheme::RsaPkcs1(hash) => {
            with_hash!(hash, D => key.pkcs1v15_verify::<D>(message, signature))
        }
        Scheme::RsaPss(hash) | Scheme::RsaPssAnySalt(hash) => with_hash!(hash, D => {
            let salt_len = (scheme == Scheme::RsaPss(hash)).then_some(hash.bytes());
            let padding = rsa::Pss { salt_len, ..rsa::Pss::<D>::new() };
            key.verify(padding, hash.digest(message).as_ref(), signature)
        }),
        Scheme::Ecdsa(_) | Scheme::Ed25519 => return false,
    };
    verified.is_ok()
}

fn verify_ecdsa(curve: Curve, point: &[u8], hash: Hash, message: &[u8], signature: &[u8]) -> bool {
    let algorithm = match (curve, hash) {
        (Curve::P256, Hash::Sha256) => &signature::ECDSA_P256_SHA256_ASN1,
        (Curve::P256, Hash::Sha384) => &signature::ECDSA_P256_SHA384_ASN1,
        (Curve::P384, Hash::Sha256) => &signature::ECDSA_P384_SHA256_ASN1,
        (Curve::P384, Hash::Sha384) => &signature::ECDSA_P384_SHA384_ASN1,
        (Curve::P521, _) | (_, Hash::Sha512) => {
            let digest = hash.digest(message);
            return with_curve!(curve, curve => {
                let key = curve::ecdsa::VerifyingKey::from_sec1_bytes(point);
                let signature = curve::ecdsa::Signature::from_der(signature);
                key.and_then(|key| key.verify_prehash(digest.as_ref(), &signature?)).is_ok()
            });
        }
    };
    UnparsedPublicKey::new(algorithm, point).verify(message, signature).is_ok()
}
