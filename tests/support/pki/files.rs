//! Tables of test cases: a server's own certificate and key files, and client certificate subjects
//! that identify a user.

use super::chains::{KEY_TYPES, OK};
use super::der::{self, UTF8, attribute, children, common_name, name, sequence, tagged};
use super::{Key, Spec, pem, unpem};

/// The contents of `--cert-file` and `--key-file`, and of `--trusted-ca-file` if there is one.
pub struct Files {
    pub certificate: String,
    pub key: String,
    pub trusted: Option<String>,
}

pub struct Form {
    pub name: String,
    key: Key,
    change: fn(&mut Files, Key),
    /// A part of the message with which Quorate refuses to start, or `OK`.
    pub refusal: &'static str,
}

impl Form {
    pub fn files(&self) -> Files {
        let leaf = Spec { key: self.key, ..Spec::leaf("leaf") };
        let certificate = pem("CERTIFICATE", &leaf.signed_by(&Spec::ca("root")));
        let mut files = Files { certificate, key: text(self.key.pem()), trusted: None };
        (self.change)(&mut files, self.key);
        files
    }
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("PEM is text")
}

fn root() -> String {
    Spec::ca("root").self_signed_pem()
}

/// Converts `key` to PKCS#1 (RSA) or SEC 1 (EC), applies `change` to its DER fields, and returns
/// the result as PEM.
fn edit(key: Key, change: fn(&mut Vec<Vec<u8>>)) -> String {
    let mut fields = children(&unpem(&key.convert("pkey -traditional")));
    change(&mut fields);
    pem(if key.is_rsa() { "RSA PRIVATE KEY" } else { "EC PRIVATE KEY" }, &sequence(&fields))
}

pub fn forms() -> Vec<Form> {
    let mut forms = Vec::new();
    let mut add = |name: &str, kind, refusal, change: fn(&mut Files, Key)| {
        let key = Key { kind, owner: "leaf" };
        forms.push(Form { name: format!("key {kind}, {name}"), key, change, refusal });
    };
    // An unoptimised build signs with RSA-8192 too slowly for the time limit of a handshake.
    for (kind, refusal) in KEY_TYPES.into_iter().filter(|(kind, _)| !kind.contains("8192")) {
        add("PKCS#8", kind, refusal, |_, _| {});
    }
    for kind in ["RSA-2048", "P-256", "P-384", "P-521"] {
        add("traditional form", kind, OK, |it, key| {
            it.key = text(key.convert("pkey -traditional"))
        });
        add("traditional form labelled as PKCS#8", kind, OK, |it, key| {
            it.key = pem("PRIVATE KEY", &unpem(&key.convert("pkey -traditional")));
        });
        add("of another certificate", kind, "does not match", |it, key| {
            it.key = text(Key { owner: "root", ..key }.pem());
        });
    }
    for kind in ["P-256", "P-384", "P-521"] {
        add("without its public half", kind, OK, |it, key| {
            it.key = text(key.convert("ec -no_public"))
        });
        add("with a compressed point", kind, OK, |it, key| {
            it.key = text(key.convert("ec -conv_form compressed"));
        });
        add("with a padded scalar", kind, OK, |it, key| {
            it.key = edit(key, |all| all[1] = tagged(4, &[&[0], der::contents(&all[1])].concat()));
        });
    }
    add("with a wrong CRT value", "RSA-2048", OK, |it, key| {
        it.key = edit(key, |all| all[6] = all[7].clone());
    });
    add("with a wrong prime", "RSA-2048", "inconsistent", |it, key| {
        it.key = edit(key, |all| all[4] = all[5].clone());
    });
    add("of another type", "RSA-2048", "does not match", |it, key| {
        it.key = text(Key { kind: "P-256", ..key }.pem());
    });
    let mut add =
        |name: &str, refusal, change: fn(&mut Files, Key)| add(name, "P-256", refusal, change);
    add("with explicit curve parameters", "named curve", |it, key| {
        it.key = text(key.convert("ec -param_enc explicit"));
    });
    add("encrypted PKCS#8", "is encrypted", |it, key| {
        it.key = text(key.convert("pkey -aes128 -passout pass:secret"));
    });
    add("encrypted traditional form", "is encrypted", |it, key| {
        it.key = text(key.convert("pkey -traditional -aes128 -passout pass:secret"));
    });
    add("unusual label", OK, |it, _| it.key = it.key.replace("PRIVATE", "ECDSA PRIVATE"));
    add("label without PRIVATE", "only the PEM blocks", |it, _| {
        it.key = it.key.replace("PRIVATE ", "")
    });
    add("after EC PARAMETERS", OK, |it, _| {
        it.key.insert_str(0, &pem("EC PARAMETERS", &der::oid("1.2.840.10045.3.1.7")));
    });
    add("in one file with the certificate", OK, |it, _| {
        it.key += &it.certificate;
        it.certificate = it.key.clone();
    });
    add("files swapped", "no certificate found", |it, _| {
        std::mem::swap(&mut it.key, &mut it.certificate)
    });
    add("empty file", "no PEM data", |it, _| it.key.clear());
    add("truncated file", "truncated", |it, _| it.key.truncate(100));
    add("PEM headers", OK, |it, _| {
        it.key = it.key.replacen("-----\n", "-----\nComment: mine\n\n", 1)
    });
    add("text around the blocks", OK, |it, _| {
        it.certificate = format!("Bag Attributes\n    name: é\n{}the end", it.certificate);
    });
    add("CRLF and trailing spaces", OK, |it, _| it.key = it.key.replace('\n', " \t\r\n"));
    add("no final newline", OK, |it, _| _ = it.key.pop());
    add("byte order mark", "byte order mark", |it, _| it.certificate.insert(0, '\u{feff}'));
    add("indented PEM", "indentation", |it, _| {
        it.key = format!("  {}", it.key.replace('\n', "\n  "))
    });
    add("damaged block before the certificate", OK, |it, _| {
        it.certificate.insert_str(0, "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n");
    });
    add("CA before the certificate", "does not match the first certificate", |it, _| {
        it.certificate.insert_str(0, &root());
    });
    add("certificate labelled X509 CERTIFICATE", "no certificate found", |it, _| {
        it.certificate = it.certificate.replace("CERTIFICATE", "X509 CERTIFICATE");
    });
    add("version 1 certificate", OK, |it, _| {
        it.certificate = Spec { version: 1, ..Spec::leaf("leaf") }.self_signed_pem();
    });
    add("expired certificate", OK, |it, _| {
        let validity = ["200101000000Z", "210101000000Z"];
        it.certificate = Spec { validity, ..Spec::leaf("leaf") }.self_signed_pem();
    });
    add("CA file labelled X509 CERTIFICATE", OK, |it, _| {
        it.trusted = Some(root().replace("CERTIFICATE", "X509 CERTIFICATE"));
    });
    add("CA file with a malformed certificate", "PEM block 2: malformed", |it, _| {
        it.trusted = Some(root() + &pem("CERTIFICATE", &sequence(&[])));
    });
    add("CA file with a private key", OK, |it, _| it.trusted = Some(root() + &it.key));
    add("CA file without certificates", "no PEM data", |it, _| it.trusted = Some(String::new()));
    forms
}

/// Returns the test cases as (description, DER subject, user that the subject identifies).
pub fn subjects() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let cn = |text: &str| common_name(UTF8, text.as_bytes());
    let organization = attribute("2.5.4.10", UTF8, b"root");
    vec![
        ("one CN", name(&[&[cn("root")]]), "root"),
        ("CN=root/CN=alice", name(&[&[cn("root")], &[cn("alice")]]), "alice"),
        ("CN=alice/CN=root", name(&[&[cn("alice")], &[cn("root")]]), "root"),
        ("CN=root+CN=alice", name(&[&[cn("root"), cn("alice")]]), "alice"),
        ("CN=alice+CN=root", name(&[&[cn("alice"), cn("root")]]), "root"),
        ("an empty last CN", name(&[&[cn("root")], &[cn("")]]), ""),
        ("no CN", name(&[&[organization]]), ""),
        ("a CN with a NUL", name(&[&[cn("root\0alice")]]), ""),
        ("a PrintableString", name(&[&[common_name(0x13, b"alice")]]), "alice"),
        ("an IA5String", name(&[&[common_name(0x16, b"alice")]]), "alice"),
        ("a T61String", name(&[&[common_name(0x14, b"zo\xe9")]]), "zoé"),
        ("a BMPString", name(&[&[common_name(0x1e, b"\0z\0o\0\xe9")]]), "zoé"),
    ]
}
