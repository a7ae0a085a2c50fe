//! Builds valid and invalid keys, certificates and tokens for the integration tests and the
//! differential tests. OpenSSL generates the keys and signs, so that these inputs do not depend on
//! the code under test.

pub mod chains;
pub mod der;
pub mod files;
pub mod probe;
pub mod tokens;

use base64::Engine as _;
use der::{integer, oid, sequence, tagged};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Runs `openssl` with arguments that are separated by spaces, and returns its output.
pub fn openssl(arguments: &str, input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("openssl");
    command.args(arguments.split_whitespace()).current_dir(key_directory());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("openssl is installed");
    child.stdin.take().expect("piped").write_all(input).expect("openssl reads its input");
    let output = child.wait_with_output().expect("openssl ends");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "openssl {arguments}: {error}");
    output.stdout
}

/// Returns the directory that caches generated keys between runs, because large RSA keys take
/// seconds to generate.
fn key_directory() -> PathBuf {
    let directory = crate::harness::cache_directory().join("keys");
    std::fs::create_dir_all(&directory).expect("created");
    directory
}

/// Returns the contents of the file `name` in the key cache directory, creating it with `make` if
/// it is missing. If several threads create it at once, they all get the first thread's result.
fn cached(name: &str, make: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = key_directory().join(name);
    if !path.exists() {
        let write_scratch_file = write_scratch_file(&make());
        let _ = std::fs::hard_link(&write_scratch_file, &path);
        std::fs::remove_file(write_scratch_file).expect("removed");
    }
    std::fs::read(path).expect("the key is there")
}

/// Writes `contents` to a scratch file that only this thread uses, and returns its path.
fn write_scratch_file(contents: &[u8]) -> PathBuf {
    let name = format!("draft-{}-{:?}", std::process::id(), std::thread::current().id());
    let path = key_directory().join(name);
    std::fs::write(&path, contents).expect("written");
    path
}

pub fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// The contents of the only block of a PEM text.
pub fn unpem(text: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(text);
    let body: String = text.lines().filter(|line| !line.starts_with("-----")).collect();
    base64::engine::general_purpose::STANDARD.decode(body).expect("base64")
}

/// Names a cached private key. `kind` is the key type: a curve name, `ED25519`, `ED448`, `RSA-PSS`,
/// or `RSA-BITS` with an optional `-e3` or `-Nprimes`. `owner` is a label that distinguishes keys
/// of the same type.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub kind: &'static str,
    pub owner: &'static str,
}

#[derive(Clone, Copy, Debug)]
pub struct Signing {
    /// OpenSSL's name of the digest.
    pub hash: &'static str,
    /// The salt length for RSA-PSS; `None` selects PKCS#1 v1.5.
    pub salt: Option<u8>,
}

pub const SHA256: Signing = Signing { hash: "sha256", salt: None };

impl Key {
    pub fn is_rsa(self) -> bool {
        self.kind.starts_with("RSA")
    }

    /// Returns the name of the key's PKCS#8 file, for use in `openssl` arguments.
    pub fn file(self) -> String {
        self.pem();
        format!("{}.{}", self.owner, self.kind)
    }

    pub fn pem(self) -> Vec<u8> {
        let options = match self.kind.split('-').collect::<Vec<_>>()[..] {
            ["ED25519" | "ED448"] | ["RSA", "PSS"] => self.kind.to_string(),
            ["RSA", bits] => format!("RSA -pkeyopt bits:{bits}"),
            ["RSA", bits, "e3"] => format!("RSA -pkeyopt bits:{bits} -pkeyopt rsa_keygen_pubexp:3"),
            ["RSA", bits, primes] => {
                format!("RSA -pkeyopt bits:{bits} -pkeyopt primes:{}", &primes[..1])
            }
            _ => format!("EC -pkeyopt ec_paramgen_curve:{}", self.kind),
        };
        let generate = || openssl(&format!("genpkey -algorithm {options}"), b"");
        cached(&format!("{}.{}", self.owner, self.kind), generate)
    }

    /// The output of an `openssl` command that converts the key.
    pub fn convert(self, command: &str) -> Vec<u8> {
        openssl(&format!("{command} -in {}", self.file()), b"")
    }

    /// The DER SubjectPublicKeyInfo.
    pub fn public(self) -> Vec<u8> {
        cached(&format!("{}.public", self.file()), || self.convert("pkey -pubout -outform DER"))
    }

    pub fn sign(self, signing: Signing, message: &[u8]) -> Vec<u8> {
        let (file, hash) = (self.file(), signing.hash);
        if (self.kind, hash) == ("P-256", "sha256") {
            // Sign the common case in-process, because starting `openssl` each time is too slow.
            let random = ring::rand::SystemRandom::new();
            let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
            let key = EcdsaKeyPair::from_pkcs8(algorithm, &unpem(&self.pem()), &random);
            return key.expect("a key").sign(&random, message).expect("signed").as_ref().to_vec();
        }
        if self.kind.starts_with("ED") {
            // Use a file, because `openssl` cannot read the message for an EdDSA signature from a
            // pipe.
            let path = write_scratch_file(message);
            let name = path.file_name().expect("a file").display();
            let signature = openssl(&format!("pkeyutl -sign -rawin -inkey {file} -in {name}"), b"");
            std::fs::remove_file(path).expect("removed");
            return signature;
        }
        let padding = signing.salt.filter(|_| self.is_rsa()).map_or(String::new(), |salt| {
            format!("-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:{salt}")
        });
        openssl(&format!("dgst -{hash} -sign {file} {padding}"), message)
    }

    /// Returns the AlgorithmIdentifier of this key's signatures.
    fn algorithm(self, signing: Signing) -> Vec<u8> {
        let (rsa, ecdsa, digest) = match signing.hash {
            "md5" => (4, "0", 0),
            "sha1" => (5, "1", 0),
            "sha224" => (14, "3.1", 4),
            "sha256" => (11, "3.2", 1),
            "sha384" => (12, "3.3", 2),
            "sha512" => (13, "3.4", 3),
            other => panic!("unknown digest {other}"),
        };
        let (pkcs1, null) = (|last: u8| oid(&format!("1.2.840.113549.1.1.{last}")), tagged(5, b""));
        sequence(&match (self.kind, signing.salt) {
            ("ED25519", _) => vec![oid("1.3.101.112")],
            ("ED448", _) => vec![oid("1.3.101.113")],
            _ if !self.is_rsa() => vec![oid(&format!("1.2.840.10045.4.{ecdsa}"))],
            (_, None) => vec![pkcs1(rsa), null],
            (_, Some(salt)) => {
                let digest = sequence(&[oid(&format!("2.16.840.1.101.3.4.2.{digest}")), null]);
                let mask = sequence(&[pkcs1(8), digest.clone()]);
                let salt = integer(&[salt]);
                let parameters = [tagged(0xa0, &digest), tagged(0xa1, &mask), tagged(0xa2, &salt)];
                vec![pkcs1(10), sequence(&parameters)]
            }
        })
    }

    /// Wraps the body of a certificate or of a revocation list with its signature.
    fn append_signature(self, signing: Signing, body: Vec<u8>) -> Vec<u8> {
        let signature = [vec![0], self.sign(signing, &body)].concat();
        sequence(&[body, self.algorithm(signing), tagged(3, &signature)])
    }
}

pub const BASIC_CONSTRAINTS: &str = "2.5.29.19";
pub const ALT_NAMES: &str = "2.5.29.17";

/// The description of a certificate. Byte fields are DER.
#[derive(Clone, Debug)]
pub struct Spec {
    pub key: Key,
    /// If set, produces the certificate's SubjectPublicKeyInfo, in place of the normal encoding of
    /// its key.
    pub public: Option<fn(Key) -> Vec<u8>>,
    pub version: u8,
    pub serial: Vec<u8>,
    pub subject: Vec<u8>,
    /// Overrides the issuer name, which is otherwise the subject of the signing certificate.
    pub issuer: Option<Vec<u8>>,
    /// The start and end of the validity, in DER's time format. A time with a four-digit year
    /// becomes a GeneralizedTime.
    pub validity: [&'static str; 2],
    /// Each extension's OID, criticality and value.
    pub extensions: Vec<(&'static str, bool, Vec<u8>)>,
    /// How the issuer signs this certificate.
    pub signing: Signing,
    /// Modifies the DER bytes of the finished certificate, to corrupt it.
    pub damage: fn(&mut Vec<u8>),
}

impl Spec {
    /// A certificate for 127.0.0.1 and localhost.
    pub fn leaf(owner: &'static str) -> Spec {
        let names = sequence(&[tagged(0x87, &[127, 0, 0, 1]), tagged(0x82, b"localhost")]);
        Spec {
            key: Key { kind: "P-256", owner },
            public: None,
            version: 3,
            serial: integer(owner.as_bytes()),
            subject: der::name(&[&[der::common_name(der::UTF8, owner.as_bytes())]]),
            issuer: None,
            validity: ["200101000000Z", "21200101000000Z"],
            extensions: vec![(ALT_NAMES, false, names)],
            signing: SHA256,
            damage: |_| {},
        }
    }

    pub fn ca(owner: &'static str) -> Spec {
        let extensions = vec![(BASIC_CONSTRAINTS, true, sequence(&[der::boolean(true)]))];
        Spec { extensions, ..Spec::leaf(owner) }
    }

    /// Adds an extension or replaces the one with the same OID.
    pub fn set(&mut self, oid: &'static str, is_critical: bool, value: Vec<u8>) {
        self.remove(oid);
        self.extensions.push((oid, is_critical, value));
    }

    pub fn remove(&mut self, oid: &str) {
        self.extensions.retain(|extension| extension.0 != oid);
    }

    pub fn signed_by(&self, issuer: &Spec) -> Vec<u8> {
        let time = |text: &str| tagged(if text.len() == 15 { 0x18 } else { 0x17 }, text.as_bytes());
        let extension = |(id, is_critical, value): &(&str, bool, Vec<u8>)| {
            let flag = if *is_critical { der::boolean(true) } else { Vec::new() };
            sequence(&[oid(id), flag, tagged(4, value)])
        };
        let extensions: Vec<_> = self.extensions.iter().map(extension).collect();
        let has_extensions = self.version >= 3 && !extensions.is_empty();
        let body = sequence(&[
            if self.version > 1 { tagged(0xa0, &integer(&[self.version - 1])) } else { Vec::new() },
            self.serial.clone(),
            issuer.key.algorithm(self.signing),
            self.issuer.as_ref().unwrap_or(&issuer.subject).clone(),
            sequence(&self.validity.map(time)),
            self.subject.clone(),
            self.public.unwrap_or(Key::public)(self.key),
            if has_extensions { tagged(0xa3, &sequence(&extensions)) } else { Vec::new() },
        ]);
        let mut der = issuer.key.append_signature(self.signing, body);
        (self.damage)(&mut der);
        der
    }

    pub fn self_signed_pem(&self) -> String {
        pem("CERTIFICATE", &self.signed_by(self))
    }

    /// A DER revocation list of version 1 or 2, issued by this CA.
    pub fn revoke(&self, version: u8, serials: &[Vec<u8>]) -> Vec<u8> {
        let time = tagged(0x17, b"200101000000Z");
        let entries: Vec<_> =
            serials.iter().map(|it| sequence(&[it.clone(), time.clone()])).collect();
        let body = sequence(&[
            if version > 1 { integer(&[version - 1]) } else { Vec::new() },
            self.key.algorithm(SHA256),
            self.subject.clone(),
            time,
            if entries.is_empty() { Vec::new() } else { sequence(&entries) },
        ]);
        self.key.append_signature(SHA256, body)
    }
}
