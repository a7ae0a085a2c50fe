//! Reads a public key from a PEM file, which may hold a bare key or a certificate.

use crate::keys::PublicKey;
use crate::pem::Pem;
use crate::x509::Certificate;
use pkcs8::SubjectPublicKeyInfoRef;
use pkcs8::der::Decode as _;

impl PublicKey {
    /// Reads the first PEM block, whatever its label: a public key, an RSA public key in PKCS#1
    /// form, or a certificate.
    pub fn from_pem(bytes: &[u8]) -> Result<PublicKey, String> {
        let pem = Pem::parse(bytes);
        let block = pem.blocks.first().ok_or_else(|| pem.missing("public key"))?;
        if SubjectPublicKeyInfoRef::from_der(&block.der).is_ok() {
            return PublicKey::from_spki(&block.der);
        }
        if let Ok(key) = pkcs1::RsaPublicKeyRef::from_der(&block.der) {
            return PublicKey::rsa(key.modulus.as_bytes(), key.public_exponent.as_bytes());
        }
        match Certificate::parse(&block.der) {
            Ok(certificate) => certificate.public_key,
            Err(error) if block.label == "CERTIFICATE" => Err(error),
            Err(_) => Err(format!(
                "the first PEM block, {:?}, is neither a public key nor a certificate",
                block.label
            )),
        }
    }
}
