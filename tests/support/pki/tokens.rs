//! The tables of `--auth-token` values with their key files, and of externally signed tokens.

use super::chains::OK;
use super::der::{children, contents};
use super::probe::Server;
use super::{Key, Signing, Spec, openssl, pem, unpem};
use crate::harness::{channel, runtime};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate::api::proto::etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient};

const SECRET: &str = "a-secret-of-more-than-32-characters\n";
const CLAIMS: &str = r#"{"username":"root","revision":1000}"#;

type Contents = fn(Key) -> Vec<u8>;

pub struct Form {
    pub name: String,
    /// The value of `--auth-token`. The key files are `private` and `public` in the working
    /// directory.
    options: String,
    method: &'static str,
    key: Key,
    private: Contents,
    public: Contents,
    /// The result that `try_on` must return for Quorate. `Ok` holds `SIGNS`, `VERIFIES` or a
    /// similar description of which tokens work. `Err` holds a substring of the startup error.
    pub expected: Result<&'static str, &'static str>,
}

const SIGNS: Result<&str, &str> = Ok("logs in, accepts an outside token");
const VERIFIES: Result<&str, &str> = Ok("no login, accepts an outside token");

fn public_pem(key: Key) -> Vec<u8> {
    pem("PUBLIC KEY", &key.public()).into()
}

impl Form {
    fn new(name: &str, method: &'static str, kind: &'static str, options: &str) -> Form {
        Form {
            name: format!("{method} with {kind}, {name}"),
            options: format!("jwt,sign-method={method},{options}"),
            method,
            key: Key { kind, owner: "leaf" },
            private: if kind == "a secret" { |_| SECRET.into() } else { Key::pem },
            public: if kind == "a secret" { |_| Vec::new() } else { public_pem },
            expected: SIGNS,
        }
    }

    pub fn start(&self, server: &mut Server) -> Result<(), String> {
        server.write("private", (self.private)(self.key));
        server.write("public", (self.public)(self.key));
        server.member.add_flag(&format!("--auth-token={}", self.options));
        server.start()?;
        server.enable_auth(&[]);
        Ok(())
    }

    /// Starts the member with this `--auth-token` configuration. Reports whether a login gives a
    /// usable token, and whether the member accepts a token that OpenSSL signed with the same key.
    pub fn try_on(&self, server: &mut Server) -> Result<String, String> {
        self.start(server)?;
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let token = runtime().block_on(async {
            AuthClient::new(channel(&server.member.client())).authenticate(login).await
        });
        let logs_in = token.is_ok_and(|token| accepts(server, &token.into_inner().token));
        let header = format!(r#"{{"alg":"{}"}}"#, self.method);
        let login = if logs_in { "logs in" } else { "no login" };
        let verb = if accepts(server, &self.sign(&header, CLAIMS)) { "accepts" } else { "refuses" };
        Ok(format!("{login}, {verb} an outside token"))
    }

    fn sign(&self, header: &str, claims: &str) -> String {
        let message = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let hash = match &self.method[2..] {
            "384" => "sha384",
            "512" => "sha512",
            _ => "sha256",
        };
        // For RSA-PSS, use a salt that is not as long as the hash, because OpenSSL's default salt
        // length also differs from the hash length.
        let signing = Signing { hash, salt: self.method.starts_with("PS").then_some(20) };
        let signature = match self.key.kind {
            "a secret" => {
                let hex: Vec<_> = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
                let options = format!("-binary -mac HMAC -macopt hexkey:{}", hex.concat());
                openssl(&format!("dgst -{hash} {options}"), message.as_bytes())
            }
            kind if kind.starts_with("P-") => {
                let width = kind[2..].parse::<usize>().expect("bits").div_ceil(8);
                let numbers = children(&self.key.sign(signing, message.as_bytes()));
                let padded = numbers.iter().map(|it| [&vec![0; width], contents(it)].concat());
                padded.flat_map(|it| it[it.len() - width..].to_vec()).collect()
            }
            _ => self.key.sign(signing, message.as_bytes()),
        };
        format!("{message}.{}", BASE64.encode(signature))
    }
}

/// Returns whether `server` accepts a put that carries this auth token.
pub fn accepts(server: &Server, token: &str) -> bool {
    let mut put = tonic::Request::new(pb::PutRequest { key: "a".into(), ..Default::default() });
    put.metadata_mut().insert("token", token.parse().expect("ASCII"));
    runtime()
        .block_on(async { KvClient::new(channel(&server.member.client())).put(put).await })
        .is_ok()
}

const PRIVATE: &str = "priv-key=private";
const PUBLIC: &str = "pub-key=public";
const BOTH: &str = "priv-key=private,pub-key=public";

pub fn forms() -> Vec<Form> {
    let mut forms = Vec::new();
    for method in ["HS256", "HS384", "HS512"] {
        forms.push(Form::new("priv-key alone", method, "a secret", PRIVATE));
    }
    let rsa = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"].map(|it| (it, "RSA-2048"));
    let curves = [("ES256", "P-256"), ("ES384", "P-384"), ("ES512", "P-521"), ("EdDSA", "ED25519")];
    for (method, kind) in rsa.into_iter().chain(curves) {
        forms.push(Form::new("priv-key alone", method, kind, PRIVATE));
    }
    for kind in ["RSA-1024", "RSA-2560", "RSA-2048-e3", "RSA-2048-3primes"] {
        forms.extend(
            ["RS256", "PS384"].map(|method| Form::new("priv-key alone", method, kind, PRIVATE)),
        );
    }
    for (method, kind) in [("RS256", "RSA-2048")].into_iter().chain(curves) {
        let form = |name, options| Form::new(name, method, kind, options);
        forms.push(form("both keys", BOTH));
        forms.push(Form { expected: VERIFIES, ..form("pub-key alone", PUBLIC) });
        forms.push(Form {
            public: |key| public_pem(Key { owner: "root", ..key }),
            expected: Err("does not match priv-key"),
            ..form("keys that are not a pair", BOTH)
        });
    }
    key_files(&mut forms);
    options(&mut forms);
    forms
}

fn key_files(forms: &mut Vec<Form>) {
    for (method, kind) in [("RS256", "RSA-2048"), ("ES256", "P-256")] {
        let form = |name| Form::new(name, method, kind, BOTH);
        let mut private = |name, expected, private: Contents| {
            forms.push(Form { private, expected, ..form(name) })
        };
        private("traditional form", SIGNS, |key| key.convert("pkey -traditional"));
        private("wrong label", SIGNS, |key| pem("KEY", &unpem(&key.pem())).into());
        private("empty priv-key file", VERIFIES, |_| Vec::new());
        private("DER priv-key", Err("no PEM data"), |key| unpem(&key.pem()));
        private("encrypted", Err("is encrypted"), |key| {
            key.convert("pkey -aes128 -passout pass:secret")
        });
        private("public key as priv-key", Err("is not a private key"), public_pem);
        let mut public =
            |name, expected, public: Contents| forms.push(Form { public, expected, ..form(name) });
        public("empty pub-key file", SIGNS, |_| Vec::new());
        public("private key as pub-key", Err("neither a public key nor a certificate"), Key::pem);
        public("certificate as pub-key", SIGNS, |key| {
            Spec { key, version: 1, ..Spec::leaf("leaf") }.self_signed_pem().into()
        });
    }
    let public: Contents = |key| key.convert("rsa -RSAPublicKey_out");
    forms.push(Form { public, ..Form::new("PKCS#1 pub-key", "RS256", "RSA-2048", BOTH) });
    for (name, method, kind, refusal) in [
        ("key of another type", "RS256", "P-256", "needs an RSA key, not ECDSA P-256"),
        ("key of another type", "ES256", "RSA-2048", "needs an ECDSA P-256 key, not RSA-2048"),
        ("key that cannot sign", "ES256", "P-384", "needs an ECDSA P-256 key, not ECDSA P-384"),
        ("key that cannot sign", "PS512", "RSA-1024", "too small"),
        ("weak key", "RS256", "RSA-768", "too weak"),
    ] {
        forms.push(Form { expected: Err(refusal), ..Form::new(name, method, kind, PRIVATE) });
    }
    let secret = |name| Form {
        expected: Err("anyone could sign"),
        ..Form::new(name, "HS256", "a secret", PRIVATE)
    };
    forms.push(Form { private: |_| Vec::new(), ..secret("empty file") });
    forms.push(Form { private: |_| vec![0; 32], ..secret("zero bytes") });
}

fn options(forms: &mut Vec<Form>) {
    for (name, options, expected) in [
        ("no key", "ttl=1m", Err("priv-key is needed")),
        ("pub-key alone", "pub-key=private", Err("priv-key is needed")),
        ("missing file", "priv-key=absent", Err("absent")),
        ("empty values", "priv-key=private,pub-key=,ttl=", SIGNS),
        ("unknown option", "priv-key=private,colour=red", SIGNS),
        ("repeated option", "priv-key=private,priv-key=private", Err("given twice")),
        ("option without a value", "priv-key=private,ttl", Err("is not key=value")),
        ("trailing comma", "priv-key=private,", SIGNS),
        ("fractional ttl", "priv-key=private,ttl=1.5h", SIGNS),
        ("ttl without a unit", "priv-key=private,ttl=300", Err("not a positive duration")),
        ("ttl of zero", "priv-key=private,ttl=0s", Err("not a positive duration")),
        ("negative ttl", "priv-key=private,ttl=-1m", Err("not a positive duration")),
    ] {
        forms.push(Form { expected, ..Form::new(name, "HS256", "a secret", options) });
    }
    for method in ["none", "hs256"] {
        forms.push(Form {
            expected: Err("unknown sign-method"),
            ..Form::new("unknown method", method, "a secret", PRIVATE)
        });
    }
    forms.push(Form {
        name: "empty flag".to_string(),
        options: String::new(),
        expected: Ok("no login, refuses an outside token"),
        ..with_secret()
    });
}

/// Returns the HS256 configuration whose secret signs the test tokens of `tokens()`.
pub fn with_secret() -> Form {
    Form::new(OK, "HS256", "a secret", PRIVATE)
}

/// Returns the test cases as (description, token, whether Quorate accepts the token).
pub fn tokens() -> Vec<(String, String, bool)> {
    const HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;
    let (form, mut all) = (with_secret(), Vec::new());
    for (claims, is_accepted) in [
        (r#""revision":1000.0"#, true),
        (r#""revision":1e3"#, true),
        (r#""revision":1"#, false),
        (r#""revision":"1000""#, false),
        (r#""revision":1000,"exp":4102444800.5"#, true),
        (r#""revision":1000,"exp":1000000000"#, false),
        (r#""revision":1000,"exp":"4102444800""#, false),
        (r#""revision":1000,"exp":null"#, false),
        (r#""revision":1000,"nbf":1000000000"#, true),
        (r#""revision":1000,"nbf":4102444800"#, false),
        (r#""revision":1000,"nbf":"now""#, false),
        (r#""revision":1000,"iat":1000000000"#, true),
        (r#""revision":1000,"iat":4102444800"#, true),
        (r#""revision":1000,"aud":["a"],"iss":7,"sub":{}"#, true),
        (r#""revision":1000,"username":"nobody""#, false),
    ] {
        let token = form.sign(HEADER, &format!(r#"{{"username":"root",{claims}}}"#));
        all.push((format!("claims {claims}"), token, is_accepted));
    }
    for (header, is_accepted) in [
        (r#"{"alg":"HS256","typ":"at+jwt","kid":7}"#, true),
        (r#"{"alg":"HS384"}"#, false),
        (r#"{"alg":"none"}"#, false),
        (r#"{"typ":"JWT"}"#, false),
    ] {
        all.push((format!("header {header}"), form.sign(header, CLAIMS), is_accepted));
    }
    let good = form.sign(HEADER, CLAIMS);
    let unsigned = good[..=good.rfind('.').expect("three parts")].to_string();
    all.push(("no signature".to_string(), unsigned, false));
    all.push(("padded signature".to_string(), format!("{good}="), false));
    all.push(("four parts".to_string(), format!("{good}.e30"), false));
    all.push(("no username".to_string(), form.sign(HEADER, r#"{"revision":1000}"#), false));
    all
}
