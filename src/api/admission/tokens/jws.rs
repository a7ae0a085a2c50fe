//! JSON Web Signatures (RFC 7515, compact form), with the signing methods and key files that etcd
//! accepts. The configuration fixes the method; a token's header never selects it.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_engine::tls::keys::{Curve, Hash, PrivateKey, PublicKey, Scheme};
use quorate_engine::tls::pem::Pem;
use ring::hmac;
use serde_json::{Map, Value, json};

#[derive(Clone, Copy)]
enum Method {
    Hmac(Hash),
    Rsa(Scheme),
    Ecdsa(Curve),
    Ed25519,
}

const METHODS: [(&str, Method); 13] = [
    ("HS256", Method::Hmac(Hash::Sha256)),
    ("HS384", Method::Hmac(Hash::Sha384)),
    ("HS512", Method::Hmac(Hash::Sha512)),
    ("RS256", Method::Rsa(Scheme::RsaPkcs1(Hash::Sha256))),
    ("RS384", Method::Rsa(Scheme::RsaPkcs1(Hash::Sha384))),
    ("RS512", Method::Rsa(Scheme::RsaPkcs1(Hash::Sha512))),
    ("PS256", Method::Rsa(Scheme::RsaPssAnySalt(Hash::Sha256))),
    ("PS384", Method::Rsa(Scheme::RsaPssAnySalt(Hash::Sha384))),
    ("PS512", Method::Rsa(Scheme::RsaPssAnySalt(Hash::Sha512))),
    ("ES256", Method::Ecdsa(Curve::P256)),
    ("ES384", Method::Ecdsa(Curve::P384)),
    ("ES512", Method::Ecdsa(Curve::P521)),
    ("EdDSA", Method::Ed25519),
];

pub struct Jws {
    method: &'static str,
    keys: Keys,
}

enum Keys {
    Secret(hmac::Key),
    /// An asymmetric key pair. Without the private key, tokens can be verified but not signed.
    Pair {
        scheme: Scheme,
        private: Option<Box<PrivateKey>>,
        public: PublicKey,
    },
}

impl Jws {
    /// Creates a signer for the method `name`. `private` and `public` are the contents of the key
    /// files.
    pub fn new(name: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Jws, String> {
        let (name, method) = METHODS.into_iter().find(|(it, _)| *it == name).ok_or_else(|| {
            let names = METHODS.map(|(name, _)| name).join(", ");
            format!("unknown sign-method={name}: use one of {names}")
        })?;
        let jws = Jws { method: name, keys: Keys::new(name, method, private, public)? };
        if !matches!(jws.keys, Keys::Pair { private: None, .. }) {
            let trial = jws.sign(&json!({})).and_then(|token| jws.verify(&token));
            trial.ok_or_else(|| {
                format!(
                    "priv-key failed a self-test (signing and verifying a {name} token); check \
                     the key file"
                )
            })?;
        }
        Ok(jws)
    }

    /// Returns a signed token with `claims`, or `None` without a private key.
    pub fn sign(&self, claims: &Value) -> Option<String> {
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let message =
            [header, claims.clone()].map(|value| BASE64.encode(value.to_string())).join(".");
        let signature = match &self.keys {
            Keys::Secret(key) => hmac::sign(key, message.as_bytes()).as_ref().to_vec(),
            Keys::Pair { scheme, private, public } => {
                let signature = private.as_ref()?.sign(*scheme, message.as_bytes())?;
                match public {
                    PublicKey::Ecdsa { curve, .. } => curve.signature_to_fixed(&signature)?,
                    _ => signature,
                }
            }
        };
        Some(format!("{message}.{}", BASE64.encode(signature)))
    }

    /// Returns the claims of a token whose signature is valid. The JSON is parsed only after the
    /// signature has been verified.
    pub fn verify(&self, token: &str) -> Option<Map<String, Value>> {
        let (message, signature) = token.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        let is_valid = match &self.keys {
            Keys::Secret(key) => hmac::verify(key, message.as_bytes(), &signature).is_ok(),
            Keys::Pair { scheme, public, .. } => {
                let signature = match public {
                    PublicKey::Ecdsa { curve, .. } => curve.signature_to_der(&signature)?,
                    _ => signature,
                };
                public.verify(*scheme, message.as_bytes(), &signature)
            }
        };
        let (header, claims) = message.split_once('.').filter(|_| is_valid)?;
        let object = |part: &str| -> Option<Map<String, Value>> {
            serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
        };
        object(claims).filter(|_| {
            object(header).is_some_and(|map| map.get("alg").is_some_and(|alg| alg == self.method))
        })
    }
}

impl Keys {
    fn new(
        name: &str,
        method: Method,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Keys, String> {
        let (scheme, wanted) = match method {
            Method::Hmac(hash) => return Keys::secret(hash, private),
            Method::Rsa(scheme) => (scheme, "RSA".to_string()),
            Method::Ecdsa(curve) => {
                (Scheme::Ecdsa(curve.hash()), format!("ECDSA {}", curve.name()))
            }
            Method::Ed25519 => (Scheme::Ed25519, "Ed25519".to_string()),
        };
        // As in etcd, an empty file is the same as no file.
        let [private, public] = [private, public].map(|file| file.filter(|file| !file.is_empty()));
        let private = private.map(private_key).transpose();
        let private = private.map_err(|error| format!("priv-key: {error}"))?;
        let public = public.map(PublicKey::from_pem).transpose();
        let public = public.map_err(|error| format!("pub-key: {error}"))?;
        let public = match (private.as_ref().map(PrivateKey::public), public) {
            (Some(derived), Some(given)) if *derived != given => {
                return Err(format!(
                    "pub-key does not match priv-key: use two keys from the same \
                    key pair (pub-key type: {given}; priv-key type: {derived})"
                ));
            }
            (Some(derived), _) => derived.clone(),
            (None, Some(given)) => given,
            (None, None) => {
                return Err(format!(
                    "priv-key or pub-key is needed: set one of them to a PEM file with an \
                     {wanted} key"
                ));
            }
        };
        let fits = match (method, &public) {
            (Method::Rsa(_), PublicKey::Rsa { .. }) | (Method::Ed25519, PublicKey::Ed25519(_)) => {
                true
            }
            (Method::Ecdsa(wanted), PublicKey::Ecdsa { curve, .. }) => wanted == *curve,
            _ => false,
        };
        if !fits {
            return Err(format!("sign-method={name} needs an {wanted} key, not {public}"));
        }
        if private.as_ref().is_some_and(|key| !key.supports(scheme)) {
            return Err(format!(
                "the key in priv-key ({public}) is too small for sign-method={name}; use a larger \
                 key"
            ));
        }
        if let Some(bits @ ..2048) = public.rsa_bits() {
            tracing::warn!(bits, "RSA keys below 2048 bits are weak; replace the JWT key");
        }
        Ok(Keys::Pair { scheme, private: private.map(Box::new), public })
    }

    /// Creates an HMAC key. The whole file is the secret, including a final newline.
    fn secret(hash: Hash, file: Option<&[u8]>) -> Result<Keys, String> {
        let secret =
            file.ok_or("priv-key is needed: set it to the file that contains the HMAC secret")?;
        // Reject a secret of only zero bytes as well as an empty one. HMAC pads its key with zeros,
        // so both give the same signatures.
        if secret.iter().all(|byte| *byte == 0) {
            return Err("priv-key is empty or all zero bytes, so anyone could sign tokens".into());
        }
        if secret.len() < hash.bytes() {
            let (bytes, advised) = (secret.len(), hash.bytes());
            tracing::warn!(
                bytes,
                advised,
                "the JWT secret is short and may be guessed; put a longer secret in the priv-key \
                 file of --auth-token"
            );
        }
        let algorithm = match hash {
            Hash::Sha256 => hmac::HMAC_SHA256,
            Hash::Sha384 => hmac::HMAC_SHA384,
            Hash::Sha512 => hmac::HMAC_SHA512,
        };
        Ok(Keys::Secret(hmac::Key::new(algorithm, secret)))
    }
}

/// Parses the first PEM block as a private key, whatever its label.
fn private_key(file: &[u8]) -> Result<PrivateKey, String> {
    let pem = Pem::parse(file);
    PrivateKey::from_block(pem.blocks.first().ok_or_else(|| pem.missing("private key"))?)
}
