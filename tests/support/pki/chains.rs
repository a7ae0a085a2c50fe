//! The table of certificate chains to test. Each test case ("form") makes one change to a default
//! chain, which consists of a root CA and a leaf that the root signed.

mod extensions;
mod names;

use super::der::{self, integer, sequence, tagged};
use super::{BASIC_CONSTRAINTS, Key, Signing, Spec, pem};
use std::sync::Arc;

#[derive(Clone)]
pub struct Chain {
    pub root: Spec,
    /// The intermediate CAs, from the root down.
    pub intermediates: Vec<Spec>,
    pub leaf: Spec,
    /// Whether the certificate directly below the root is self-signed instead of signed by the
    /// root.
    pub is_detached: bool,
    /// Given the whole chain (root first), returns the certificates that the verifier trusts.
    pub trust: fn(&[Vec<u8>]) -> Vec<Vec<u8>>,
    /// Given the whole chain (root first), returns the certificates to present in the handshake.
    pub present: fn(&[Vec<u8>]) -> Vec<Vec<u8>>,
    /// Whether the handshake is signed with a key that is not the leaf's.
    pub has_wrong_key: bool,
    /// The value of `--client-cert-allowed-hostname` or `--peer-cert-allowed-hostname`.
    pub allowed_hostname: Option<&'static str>,
    /// Returns the contents of the certificate revocation list (CRL) file, if the test case has
    /// one.
    pub revocations: Option<fn(&Chain) -> Vec<u8>>,
}

pub struct Issued {
    /// The trusted certificates, as PEM.
    pub trusted: String,
    pub presented: Vec<Vec<u8>>,
    pub key: Key,
}

impl Default for Chain {
    fn default() -> Chain {
        Chain {
            root: Spec::ca("root"),
            intermediates: Vec::new(),
            leaf: Spec::leaf("leaf"),
            is_detached: false,
            trust: |path| path[..1].to_vec(),
            present: |path| path[1..].iter().rev().cloned().collect(),
            has_wrong_key: false,
            allowed_hostname: None,
            revocations: None,
        }
    }
}

impl Chain {
    /// The intermediate CA with this index, which is added if it is missing.
    fn intermediate(&mut self, index: usize) -> &mut Spec {
        while self.intermediates.len() <= index {
            self.intermediates.push(Spec::ca(["sub1", "sub2", "sub3"][self.intermediates.len()]));
        }
        &mut self.intermediates[index]
    }

    pub fn issue(&self) -> Issued {
        let specs: Vec<_> =
            [&self.root].into_iter().chain(&self.intermediates).chain([&self.leaf]).collect();
        let issuer = |at: usize| specs[if self.is_detached && at == 1 { 1 } else { at.max(1) - 1 }];
        let path: Vec<_> = (0..specs.len()).map(|at| specs[at].signed_by(issuer(at))).collect();
        let owner = if self.has_wrong_key { "other" } else { self.leaf.key.owner };
        Issued {
            trusted: (self.trust)(&path).iter().map(|der| pem("CERTIFICATE", der)).collect(),
            presented: (self.present)(&path),
            key: Key { owner, ..self.leaf.key },
        }
    }
}

#[derive(Clone)]
pub struct Form {
    pub name: String,
    pub change: Arc<dyn Fn(&mut Chain) + Send + Sync>,
    /// A substring of the error with which Quorate refuses a client that presents this chain, or
    /// `OK` if the chain is accepted.
    pub refusal: &'static str,
}

pub const OK: &str = "";

impl Form {
    pub fn chain(&self) -> Chain {
        let mut chain = Chain::default();
        (self.change)(&mut chain);
        chain
    }
}

#[derive(Default)]
struct Table(Vec<Form>);

impl Table {
    fn add(
        &mut self,
        name: &str,
        refusal: &'static str,
        change: impl Fn(&mut Chain) + Send + Sync + 'static,
    ) {
        self.0.push(Form { name: name.to_string(), change: Arc::new(change), refusal });
    }

    /// Adds three test cases: one applies `change` to the root certificate, one to an intermediate,
    /// and one to the leaf. `refusals` has their expected errors in that order.
    fn everywhere(
        &mut self,
        name: &str,
        refusals: [&'static str; 3],
        change: impl Fn(&mut Spec) + Copy + Send + Sync + 'static,
    ) {
        self.add(&format!("root with {name}"), refusals[0], move |it| change(&mut it.root));
        let intermediate = format!("intermediate with {name}");
        self.add(&intermediate, refusals[1], move |it| change(it.intermediate(0)));
        self.add(&format!("leaf with {name}"), refusals[2], move |it| change(&mut it.leaf));
    }
}

pub fn forms() -> Vec<Form> {
    let mut table = Table::default();
    for add in [paths, fields, keys, signatures, revocations, extensions::add, names::add] {
        add(&mut table);
    }
    table.0
}

fn paths(table: &mut Table) {
    const UNKNOWN: &str = "unknown authority";
    table.add("no change", OK, |_| {});
    table.add("three intermediates", OK, |it| _ = it.intermediate(2));
    table.add("intermediates in reverse order", OK, |it| {
        it.intermediate(1);
        it.present =
            |path| path.last().into_iter().chain(&path[1..path.len() - 1]).cloned().collect();
    });
    table.add("root presented too", OK, |it| {
        it.present = |path| path.iter().rev().cloned().collect();
    });
    table.add("missing intermediate", UNKNOWN, |it| {
        it.intermediate(0);
        it.present = |path| path[path.len() - 1..].to_vec();
    });
    table.add("garbage after the chain", "chain has a malformed certificate", |it| {
        it.present = |path| path[1..].iter().rev().cloned().chain([sequence(&[])]).collect();
    });
    table.add("trusted intermediate without its root", OK, |it| {
        it.intermediate(0);
        it.trust = |path| path[1..2].to_vec();
    });
    table.add("presented root that is not trusted", UNKNOWN, |it| {
        it.present = |path| path.iter().rev().cloned().collect();
        it.trust = |_| vec![Spec::ca("other").signed_by(&Spec::ca("other"))];
    });
    table.add("trusted root of the same name with another key", "has a different key", |it| {
        it.root.key.owner = "other";
        it.trust = |_| vec![Spec::ca("root").signed_by(&Spec::ca("root"))];
    });
    table.add("expired root beside its renewal", OK, |it| {
        it.root.validity[1] = "210101000000Z";
        it.trust = |path| vec![path[0].clone(), Spec::ca("root").signed_by(&Spec::ca("root"))];
    });
    table.add("self-signed leaf", UNKNOWN, |it| it.is_detached = true);
    let pin = |it: &mut Chain| {
        it.is_detached = true;
        it.trust = |path| path[..2].to_vec();
    };
    table.add("pinned self-signed leaf", OK, pin);
    table.add("pinned leaf without its CA", OK, |it| {
        it.trust = |path| path[path.len() - 1..].to_vec()
    });
    table.add("pinned expired leaf", "has expired", move |it| {
        pin(it);
        it.leaf.validity[1] = "210101000000Z";
    });
    table.add("pinned leaf for code signing", "does not include clientAuth", move |it| {
        pin(it);
        it.leaf.set("2.5.29.37", false, sequence(&[der::oid("1.3.6.1.5.5.7.3.3")]));
    });
    table.add("leaf signed by a pinned leaf", "is not a CA (CA:FALSE)", move |it| {
        pin(it);
        it.intermediate(0).set(BASIC_CONSTRAINTS, true, sequence(&[]));
        it.present = |path| path[path.len() - 1..].to_vec();
    });
    for (length, refusal) in
        [(0, "at most 0 intermediate CAs below the issuer, but this chain has 1"), (1, OK)]
    {
        let value = move || sequence(&[der::boolean(true), integer(&[length])]);
        table.add(&format!("root with path length {length}"), refusal, move |it| {
            it.intermediate(0);
            it.root.set(BASIC_CONSTRAINTS, true, value());
        });
        table.add(&format!("intermediate with path length {length}"), refusal, move |it| {
            it.intermediate(1);
            it.intermediate(0).set(BASIC_CONSTRAINTS, true, value());
        });
    }
    table.add("handshake signed with another key", "handshake is not signed with", |it| {
        it.has_wrong_key = true;
    });
}

fn fields(table: &mut Table) {
    table.everywhere("version 1", [OK, "is not a CA", OK], |it| it.version = 1);
    table.everywhere("version 2", [OK, "is not a CA", OK], |it| it.version = 2);
    table.everywhere("version 4", ["no X.509 version 4"; 3], |it| it.version = 4);
    let expired = ["expired at 2021-01-01", "expired at 2021-01-01", "until 2021-01-01"];
    table.everywhere("a past validity", expired, |it| it.validity[1] = "210101000000Z");
    let future = ["before 2110-01-01"; 3];
    table.everywhere("a future validity", future, |it| it.validity[0] = "21100101000000Z");
    table.everywhere("a start in 1950", [OK; 3], |it| it.validity[0] = "500101000000Z");
    for (name, refusal, validity) in [
        ("a start in year 1", OK, ["00010101000000Z", "21200101000000Z"]),
        ("an end in 9999", OK, ["200101000000Z", "99991231235959Z"]),
        ("an end in 1960", "since 1960-01-01", ["500101000000Z", "600101000000Z"]),
        ("a GeneralizedTime before 2050", OK, ["20200101000000Z", "20490101000000Z"]),
        ("a time without seconds", OK, ["2001010000Z", "4901010000Z"]),
        ("a time zone", OK, ["200101000000+0100", "490101000000-0500"]),
        ("a thirteenth month", "invalid date", ["201301000000Z", "21200101000000Z"]),
    ] {
        table.add(&format!("leaf with {name}"), refusal, move |it| it.leaf.validity = validity);
    }
    for (name, serial) in [("zero", &[0][..]), ("negative", &[0x80, 1]), ("32-byte", &[7; 32])] {
        table.everywhere(&format!("a {name} serial number"), [OK; 3], |it| {
            it.serial = integer(serial)
        });
    }
    table.add("leaf with a padded serial number", "serial number", |it| {
        it.leaf.serial = integer(&[0, 0, 1]);
    });
    table.everywhere("trailing data", ["trailing data"; 3], |it| it.damage = |der| der.push(0));
    table.add("truncated leaf", "not valid DER", |it| it.leaf.damage = |der| der.truncate(100));
    table.everywhere("a damaged signature", [OK, "different key", "different key"], |it| {
        it.damage = |der| *der.last_mut().expect("not empty") ^= 1;
    });
    table.add("leaf with two signature algorithms", "algorithms differ", |it| {
        it.leaf.damage = |der| {
            let mut parts = der::children(der);
            parts[1] = sequence(&[der::oid("1.2.3")]);
            *der = sequence(&parts);
        };
    });
}

/// Key types, each with the reason for which Quorate refuses it, or `OK`.
pub const KEY_TYPES: [(&str, &str); 15] = [
    ("P-256", OK),
    ("P-384", OK),
    ("P-521", OK),
    ("ED25519", OK),
    ("RSA-1024", OK),
    ("RSA-2048", OK),
    ("RSA-2560", OK),
    ("RSA-2048-e3", OK),
    ("RSA-2048-3primes", OK),
    // An RSA key with five primes is much quicker to generate than one with two.
    ("RSA-8192-5primes", OK),
    ("RSA-768", "768 bits is too weak"),
    ("P-224", "P-224 is too weak"),
    ("secp256k1", "secp256k1 is not supported"),
    ("ED448", "Ed448 is not supported"),
    ("RSA-PSS", "RSA-PSS is not supported"),
];

fn keys(table: &mut Table) {
    for (kind, refusal) in KEY_TYPES {
        table.add(&format!("leaf with key {kind}"), refusal, move |it| it.leaf.key.kind = kind);
        table.add(&format!("root with key {kind}"), refusal, move |it| {
            // Keys are slow to generate, so reuse the cached key of the "leaf with key" test case
            // as the root's key.
            it.root.key = Key { kind, owner: "leaf" };
        });
    }
    table.add("leaf with key RSA-8704", "the maximum is 8192", |it| {
        it.leaf.key.kind = "RSA-8704-5primes";
    });
    table.add("root with key RSA-8704", OK, |it| {
        it.root.key = Key { kind: "RSA-8704-5primes", owner: "leaf" };
    });
    table.add("leaf with a compressed point", "compressed point", |it| {
        it.leaf.key.kind = "P-256";
        it.leaf.public = Some(|key| match key.kind {
            "P-256" => key.convert("ec -pubout -outform DER -conv_form compressed"),
            _ => sequence(&[]),
        });
    });
    table.add("leaf with explicit curve parameters", "does not name its curve", |it| {
        it.leaf.public =
            Some(|_| Spec::leaf("leaf").key.convert("ec -pubout -outform DER -param_enc explicit"));
    });
    table.add("leaf with an RSA key without parameters", "NULL parameters", |it| {
        it.leaf.key.kind = "RSA-2048";
        it.leaf.public = Some(|key| {
            let bits = der::children(&key.public()).remove(1);
            sequence(&[sequence(&[der::oid("1.2.840.113549.1.1.1")]), bits])
        });
    });
}

fn signatures(table: &mut Table) {
    let mut add = |kind: &'static str, hash, salt: Option<u8>, refusal| {
        let padding = salt.map_or(String::new(), |salt| format!(" and PSS salt {salt}"));
        table.add(&format!("leaf signed by {kind} with {hash}{padding}"), refusal, move |it| {
            it.intermediates.last_mut().unwrap_or(&mut it.root).key.kind = kind;
            it.leaf.signing = Signing { hash, salt };
        });
    };
    for kind in ["P-256", "P-384", "P-521", "RSA-1024", "RSA-2048"] {
        add(kind, "sha1", None, "SHA-1, which is insecure");
        add(kind, "sha224", None, "SHA-224");
        for hash in ["sha256", "sha384", "sha512"] {
            add(kind, hash, None, OK);
        }
    }
    add("RSA-2048", "md5", None, "MD5, which is insecure");
    add("RSA-1024", "sha256", Some(32), OK);
    for (hash, salt) in [("sha256", 32), ("sha384", 48), ("sha512", 64)] {
        add("RSA-2048", hash, Some(salt), OK);
        add("RSA-2048", hash, Some(salt + 1), "a salt as long as the digest");
    }
    table.everywhere("SHA-1", [OK, "SHA-1", "SHA-1"], |it| it.signing.hash = "sha1");
}

fn revocations(table: &mut Table) {
    let mut add = |name: &str, refusal, list: fn(&Chain) -> Vec<u8>| {
        table.add(&format!("CRL {name}"), refusal, move |it| {
            it.intermediate(0);
            it.revocations = Some(list);
        });
    };
    fn of_leaf(it: &Chain, version: u8) -> Vec<u8> {
        it.root.revoke(version, &[integer(&[9]), it.leaf.serial.clone()])
    }
    add("without entries", OK, |it| it.root.revoke(2, &[]));
    add("of another serial number", OK, |it| it.root.revoke(2, &[integer(&[9])]));
    add("of the leaf", "revoked", |it| of_leaf(it, 2));
    add("of the leaf in version 1", "revoked", |it| of_leaf(it, 1));
    add("of the leaf in PEM", "revoked", |it| pem("X509 CRL", &of_leaf(it, 2)).into());
    add("of another serial number in PEM", OK, |it| {
        pem("X509 CRL", &it.root.revoke(1, &[integer(&[9])])).into()
    });
    add("of the intermediate", "revoked", |it| {
        it.root.revoke(2, std::slice::from_ref(&it.intermediates[0].serial))
    });
    add("from another CA", "revoked", |it| {
        Spec::ca("other").revoke(2, std::slice::from_ref(&it.leaf.serial))
    });
    add(
        "with a malformed entry before the leaf's",
        "malformed certificate revocation list",
        |it| it.root.revoke(2, &[tagged(5, b""), it.leaf.serial.clone()]),
    );
}
