//! Private keys and signing.

use super::{Algorithm, Curve, Hash, PublicKey, Scheme};
use crate::pem::Block;
use p521::ecdsa::signature::Signer as _;
use pkcs8::der::Decode as _;
use pkcs8::der::asn1::{OctetStringRef, UintRef};
use pkcs8::{ObjectIdentifier, PrivateKeyInfoRef};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rsa::BoxedUint;
use std::fmt;

/// A key that can sign, with its public half.
pub struct PrivateKey {
    secret: Secret,
    public: PublicKey,
}

enum Secret {
    Rsa(RsaKeyPair),
    /// An RSA key that the `ring` crate cannot sign with. `ring` accepts only keys that have two
    /// primes, a size of 2048, 3072 or 4096 bits, and an exponent of at least 65537.
    UnusualRsa(rsa::PrivateKey),
    Ecdsa(EcdsaKeyPair),
    P521(p521::ecdsa::SigningKey),
    Ed25519(Ed25519KeyPair),
}

impl PrivateKey {
    /// Reads a key in PKCS#1, PKCS#8 or SEC 1 format. As in Go, the format is detected from the
    /// content and not from the PEM label.
    pub fn from_block(block: &Block) -> Result<PrivateKey, String> {
        if block.is_encrypted {
            return Err("the private key is encrypted; decrypt it with `openssl pkey`".to_string());
        }
        let der = block.der.as_slice();
        if let Ok(info) = PrivateKeyInfoRef::from_der(der) {
            let inner = info.private_key.as_bytes();
            match Algorithm::of(&info.algorithm)? {
                Algorithm::Rsa => rsa(inner),
                Algorithm::Ecdsa => ecdsa(inner, info.algorithm.parameters_oid().ok()),
                Algorithm::Ed25519 => ed25519(inner),
            }
        } else if pkcs1::RsaPrivateKeyRef::from_der(der).is_ok() {
            rsa(der)
        } else if sec1::EcPrivateKey::from_der(der).is_ok() {
            ecdsa(der, None)
        } else {
            Err(format!(
                "the PEM block {:?} is not a private key in a supported form. Use PKCS#1, PKCS#8 \
                 or SEC 1 format with an RSA key, an ECDSA key on a named curve, or an Ed25519 \
                 key",
                block.label
            ))
        }
    }

    /// Returns the key that verifies this key's signatures.
    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    /// Whether the key's type and size fit the scheme.
    pub fn supports(&self, scheme: Scheme) -> bool {
        match (&self.public, scheme) {
            (PublicKey::Rsa { .. }, Scheme::RsaPkcs1(_)) => true,
            // The key must be large enough for the PSS-padded message: the hash, a salt of the same
            // size and two more bytes.
            (PublicKey::Rsa { .. }, Scheme::RsaPss(hash) | Scheme::RsaPssAnySalt(hash)) => {
                self.public.rsa_bits() > Some(8 * (2 * hash.bytes() + 1) + 1)
            }
            (PublicKey::Ecdsa { curve, .. }, Scheme::Ecdsa(hash)) => curve.hash() == hash,
            (PublicKey::Ed25519(_), Scheme::Ed25519) => true,
            _ => false,
        }
    }

    /// Signs `message`. Returns `None` if the key does not support the scheme or the system's
    /// random source fails.
    pub fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        if !self.supports(scheme) {
            return None;
        }
        let random = SystemRandom::new();
        match &self.secret {
            Secret::Rsa(key) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(rsa_padding(scheme)?, &random, message, &mut signature).ok()?;
                Some(signature)
            }
            Secret::UnusualRsa(key) => match scheme {
                Scheme::RsaPkcs1(hash) => {
                    with_hash!(hash, D => key.pkcs1v15_sign::<D>(message)).ok()
                }
                Scheme::RsaPss(hash) | Scheme::RsaPssAnySalt(hash) => {
                    with_hash!(hash, D => key.pss_sign::<D>(message)).ok()
                }
                Scheme::Ecdsa(_) | Scheme::Ed25519 => None,
            },
            Secret::Ecdsa(key) => Some(key.sign(&random, message).ok()?.as_ref().to_vec()),
            Secret::P521(key) => {
                let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
                Some(signature.to_der().as_bytes().to_vec())
            }
            Secret::Ed25519(key) => Some(key.sign(message).as_ref().to_vec()),
        }
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({})", self.public)
    }
}

fn rsa_padding(scheme: Scheme) -> Option<&'static dyn signature::RsaEncoding> {
    Some(match scheme {
        Scheme::RsaPkcs1(Hash::Sha256) => &signature::RSA_PKCS1_SHA256,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_SHA384,
        Scheme::RsaPkcs1(Hash::Sha512) => &signature::RSA_PKCS1_SHA512,
        Scheme::RsaPss(hash) | Scheme::RsaPssAnySalt(hash) => match hash {
            Hash::Sha256 => &signature::RSA_PSS_SHA256,
            Hash::Sha384 => &signature::RSA_PSS_SHA384,
            Hash::Sha512 => &signature::RSA_PSS_SHA512,
        },
        Scheme::Ecdsa(_) | Scheme::Ed25519 => return None,
    })
}

fn rsa(der: &[u8]) -> Result<PrivateKey, String> {
    let key = pkcs1::RsaPrivateKeyRef::from_der(der);
    let key = key.map_err(|_| "the RSA private key is malformed")?;
    let public = PublicKey::rsa(key.modulus.as_bytes(), key.public_exponent.as_bytes())?;
    // Make a test signature, because ring detects wrong CRT values only when it signs.
    let signs = |key: &RsaKeyPair| {
        let mut signature = vec![0; key.public().modulus_len()];
        key.sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), b"", &mut signature).is_ok()
    };
    if let Some(pair) = RsaKeyPair::from_der(der).ok().filter(signs) {
        return Ok(PrivateKey { secret: Secret::Rsa(pair), public });
    }
    let number = |value: UintRef<'_>| BoxedUint::from_be_slice_vartime(value.as_bytes());
    let more = key.other_prime_infos.iter().flatten().map(|info| info.prime);
    let primes = [key.prime1, key.prime2].into_iter().chain(more).map(number).collect();
    let [n, e, d] = [key.modulus, key.public_exponent, key.private_exponent].map(number);
    let key = rsa::PrivateKey::from_components_with_wide_primes(n, e, d, primes);
    let key = key.map_err(|error| format!("the RSA private key is inconsistent: {error}"))?;
    Ok(PrivateKey { secret: Secret::UnusualRsa(key), public })
}

/// Parses a SEC 1 key. `outer_curve` is the curve named by its PKCS#8 wrapper, if it has one.
fn ecdsa(der: &[u8], outer_curve: Option<ObjectIdentifier>) -> Result<PrivateKey, String> {
    let key = sec1::EcPrivateKey::from_der(der);
    let key = key.map_err(|_| "the EC private key is malformed or does not name its curve")?;
    let curve = Curve::named(outer_curve.or(key.parameters.and_then(|it| it.named_curve())))?;
    let invalid = || format!("the private key is not valid for the curve {}", curve.name());

    // Some tools strip the scalar's leading zeros, and some add one.
    let zeros = key.private_key.iter().take_while(|byte| **byte == 0).count();
    let digits = &key.private_key[zeros..];
    let mut scalar = vec![0; curve.bytes().checked_sub(digits.len()).ok_or_else(invalid)?];
    scalar.extend_from_slice(digits);

    let algorithm = match curve {
        Curve::P256 => &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
        Curve::P384 => &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
        Curve::P521 => {
            let key = p521::ecdsa::SigningKey::from_slice(&scalar).map_err(|_| invalid())?;
            let point = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
            let public = PublicKey::Ecdsa { curve, point };
            return Ok(PrivateKey { secret: Secret::P521(key), public });
        }
    };
    let pair = |point: &[u8]| {
        let random = SystemRandom::new();
        EcdsaKeyPair::from_private_key_and_public_key(algorithm, &scalar, point, &random).ok()
    };
    // `ring` needs the uncompressed public key. The file may omit it or hold it compressed, and
    // then it is derived from the private key.
    let derived = || {
        with_curve!(curve, curve => {
            let key = curve::ecdsa::SigningKey::from_slice(&scalar).ok()?;
            pair(key.verifying_key().to_sec1_point(false).as_bytes())
        })
    };
    let pair = key.public_key.and_then(pair).or_else(derived).ok_or_else(invalid)?;
    let public = PublicKey::Ecdsa { curve, point: pair.public_key().as_ref().to_vec() };
    Ok(PrivateKey { secret: Secret::Ecdsa(pair), public })
}

fn ed25519(der: &[u8]) -> Result<PrivateKey, String> {
    let seed = <&OctetStringRef>::from_der(der).ok();
    let pair = seed.and_then(|seed| Ed25519KeyPair::from_seed_unchecked(seed.as_bytes()).ok());
    let pair = pair.ok_or("the Ed25519 private key is malformed")?;
    let public = PublicKey::Ed25519(pair.public_key().as_ref().to_vec());
    Ok(PrivateKey { secret: Secret::Ed25519(pair), public })
}
