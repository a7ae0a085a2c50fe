//! Adapters for rustls: handshake signatures using the `keys` module, and key exchange on P-521,
//! which ring lacks.

use super::keys::{Curve, Hash, PrivateKey, PublicKey, Scheme};
use p521::elliptic_curve::sec1::ToSec1Point as _;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::sign::{Signer, SigningKey};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, NamedGroup, PeerMisbehaved, ProtocolVersion,
    SignatureAlgorithm, SignatureScheme,
};
use std::sync::Arc;

/// The supported signature schemes, in order of preference.
const SCHEMES: [(SignatureScheme, Scheme); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Scheme::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Scheme::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Scheme::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Scheme::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Scheme::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Scheme::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Scheme::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Scheme::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Scheme::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Scheme::RsaPkcs1(Hash::Sha512)),
];

pub fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(name, _)| *name).collect()
}

/// Checks the signature with which the other end proves that it holds the certificate's key.
pub fn verify(
    version: ProtocolVersion,
    key: &PublicKey,
    message: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<(), Error> {
    // TLS 1.3 forbids PKCS#1 v1.5 and ties each curve to one hash function.
    let is_allowed = |scheme: &Scheme| match (scheme, key) {
        _ if version == ProtocolVersion::TLSv1_2 => true,
        (Scheme::RsaPkcs1(_), _) => false,
        (Scheme::Ecdsa(hash), PublicKey::Ecdsa { curve, .. }) => curve.hash() == *hash,
        _ => true,
    };
    let scheme = SCHEMES.iter().find(|(name, _)| *name == signed.scheme).map(|(_, it)| *it);
    let scheme = scheme.filter(is_allowed);
    let scheme = scheme.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    match key.verify(scheme, message, signed.signature()) {
        true => Ok(()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

#[derive(Debug)]
pub struct HandshakeKey(pub Arc<PrivateKey>);

impl SigningKey for HandshakeKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_usable =
            |(name, scheme): &(_, _)| offered.contains(name) && self.0.supports(*scheme);
        let (name, scheme) = SCHEMES.into_iter().find(is_usable)?;
        Some(Box::new(HandshakeSigner { key: self.0.clone(), name, scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.0.public() {
            PublicKey::Rsa { .. } => SignatureAlgorithm::RSA,
            PublicKey::Ecdsa { .. } => SignatureAlgorithm::ECDSA,
            PublicKey::Ed25519(_) => SignatureAlgorithm::ED25519,
        }
    }
}

#[derive(Debug)]
struct HandshakeSigner {
    key: Arc<PrivateKey>,
    name: SignatureScheme,
    scheme: Scheme,
}

impl Signer for HandshakeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let failed = || Error::General("cannot sign with the private key".to_string());
        self.key.sign(self.scheme, message).ok_or_else(failed)
    }

    fn scheme(&self) -> SignatureScheme {
        self.name
    }
}

/// Ephemeral Diffie-Hellman on P-521.
#[derive(Debug)]
pub struct Secp521r1;

impl SupportedKxGroup for Secp521r1 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut bytes = [0; Curve::P521.bytes()];
        SystemRandom::new().fill(&mut bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        // The 66 random bytes have 528 bits, so clear the top 7 to leave 521. The chance that the
        // result is out of range for a secret key is below 2^-260.
        bytes[0] &= 1;
        let secret = p521::SecretKey::from_slice(&bytes);
        let secret = secret.map_err(|_| Error::FailedToGetRandomBytes)?;
        let public = secret.public_key().to_sec1_point(false).as_bytes().to_vec();
        Ok(Box::new(Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct Exchange {
    secret: p521::SecretKey,
    public: Vec<u8>,
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        // TLS allows only uncompressed points.
        let point = p521::PublicKey::from_sec1_bytes(theirs).ok();
        let point = point.filter(|_| theirs.len() == self.public.len());
        let point = point.ok_or(PeerMisbehaved::InvalidKeyShare)?;
        Ok(self.secret.diffie_hellman(&point).raw_secret_bytes().as_slice().into())
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}
