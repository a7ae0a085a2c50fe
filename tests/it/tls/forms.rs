//! Tries the variants ("forms") of certificates, key files and tokens from the tables in `pki`
//! against a real member. Accepted forms must work, and refused ones must be refused for the stated
//! reason.

use super::pki::chains::{self, Chain, OK};
use super::pki::probe::{self, Server};
use super::pki::{ALT_NAMES, BASIC_CONSTRAINTS, Key, Spec, der, files, pem, tokens, unpem};
use crate::harness::quorate;
use crate::harness::{Cluster, CommandOutput};
use quorate::api::admission::tokens::Jwt;
use quorate_raft::types::prng::Prng;
use quorate_requires::requires;
use quorate_test_support::wait;
use rustls::HandshakeKind;
use std::time::{Duration, SystemTime};

const BOTH_VERSIONS: &str = "1.2 1.3";

/// Asserts that each test case had its expected result, and reports all mismatches together. Each
/// item of `outcomes` is (name, actual, expected). An expected error is a substring of the actual
/// one.
fn check<'a>(
    outcomes: impl Iterator<Item = (&'a str, Result<String, String>, Result<&'a str, &'a str>)>,
) {
    let mut wrong = Vec::new();
    for (name, outcome, expected) in outcomes {
        let is_right = match (&outcome, expected) {
            (Ok(effect), Ok(expected)) => effect == expected,
            (Err(message), Err(reason)) => message.contains(reason),
            _ => false,
        };
        if !is_right {
            wrong.push(format!("{name}: expected {expected:?}, got {outcome:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn expected(refusal: &str) -> Result<&str, &str> {
    if refusal == OK { Ok(BOTH_VERSIONS) } else { Err(refusal) }
}

/// By default only a sample of the test cases runs. A case whose name contains one of these strings
/// is always in that sample.
const REGRESSIONS: [&str; 11] = [
    "signed by a pinned leaf",
    "root with a past validity",
    "intermediate with key usage digitalSignature",
    "leaf with version 1",
    "leaf with CA:TRUE",
    "with key P-521",
    "P-521, PKCS#8",
    "empty file",
    "RSA-2048, keys that are not a pair",
    "RS256 with RSA-2048, priv-key alone",
    "ES512 with P-521, priv-key alone",
];

/// Selects the test cases to run. Each case starts a member, so the default is a sample that omits
/// the large RSA keys, which are slow to generate. `QUORATE_INPUTS=all` selects every case.
fn sample<F>(forms: &[F], name: fn(&F) -> &str) -> impl Iterator<Item = &F> {
    let is_all = std::env::var("QUORATE_INPUTS").is_ok_and(|value| value == "all");
    let is_chosen = move |(index, form): &(usize, &F)| {
        is_all
            || (index % 8 == 0 && !name(form).contains("RSA-8"))
            || REGRESSIONS.iter().any(|part| name(form).contains(part))
    };
    forms.iter().enumerate().filter(is_chosen).map(|(_, form)| form)
}

#[requires(openssl)]
#[test]
fn client_chains_are_accepted_or_refused_with_the_true_cause() {
    let forms = chains::forms();
    check(sample(&forms, |form| &form.name).map(|form| {
        let chain = form.chain();
        let outcome = Server::with_tls(quorate(), "").try_chain(&chain, &chain.issue());
        (form.name.as_str(), outcome, expected(form.refusal))
    }));
}

#[requires(openssl)]
#[test]
fn key_files_are_used_or_refused_with_the_true_cause() {
    let forms = files::forms();
    check(sample(&forms, |form| &form.name).map(|form| {
        let outcome = Server::with_tls(quorate(), "").try_files(&form.files());
        (form.name.as_str(), outcome, expected(form.refusal))
    }));
}

#[requires(openssl)]
#[test]
fn the_user_is_the_last_common_name() {
    let mut server = Server::with_tls(quorate(), "");
    for (name, subject, user) in files::subjects() {
        assert_eq!(server.user_of(&subject), user, "{name}");
    }
}

#[requires(openssl)]
#[test]
fn jwt_keys_are_used_or_refused_with_the_true_cause() {
    let forms = tokens::forms();
    check(
        sample(&forms, |form| &form.name)
            .map(|it| (it.name.as_str(), it.try_on(&mut Server::plain(quorate())), it.expected)),
    );
}

#[requires(openssl)]
#[test]
fn tokens_are_valid_from_nbf_until_exp() {
    let mut server = Server::plain(quorate());
    tokens::with_secret().start(&mut server).expect("it starts");
    for (name, token, is_accepted) in tokens::tokens() {
        assert_eq!(tokens::accepts(&server, &token), is_accepted, "{name}");
    }
}

#[requires(openssl)]
#[test]
fn a_session_is_not_resumed_after_its_ca_has_expired() {
    let mut server = Server::with_tls(quorate(), "");
    server.set_file("trusted-ca-file", Spec::ca("root").self_signed_pem());
    server.start().expect("it starts");
    // The test needs two handshakes to complete before the CA certificate expires. If the machine
    // is too slow for that, retry with a longer lifetime (in seconds).
    for lifetime in [2, 8, 32] {
        let end = SystemTime::now() + Duration::from_secs(lifetime);
        let text = chrono::DateTime::<chrono::Utc>::from(end).format("%Y%m%d%H%M%SZ").to_string();
        let mut chain = Chain::default();
        chain.root.validity[1] = text.leak();
        let issued = chain.issue();
        server.set_file("trusted-ca-file", &issued.trusted);
        let client = probe::client(&issued, &rustls::version::TLS13);
        let get = || probe::get(&server.secure, &client);
        if (get(), get()) != (Some(HandshakeKind::Full), Some(HandshakeKind::Resumed)) {
            continue;
        }
        wait::until("the session ends with its CA", || get().is_none());
        return server.member.wait_for_log(&["CN=root", "issuer's certificate expired at"]);
    }
    panic!("no session was resumed:\n{}", server.member.log_text());
}

#[requires(openssl)]
#[test]
fn key_exchange_works_on_p521() {
    let mut server = Server::with_tls(quorate(), "");
    server.start().expect("it starts");
    // In TLS 1.2, the client's list of groups must also include the curve of the server's
    // certificate.
    assert_eq!(server.openssl_versions("-groups P-521:P-256").as_deref(), Some(BOTH_VERSIONS));
    assert_eq!(server.openssl_versions("-groups P-521").as_deref(), Some("1.3"));
}

#[requires(openssl)]
#[test]
fn the_tool_uses_the_system_trust_store_without_cacert() {
    let issued = Chain::default().issue();
    let accepts = |is_in_store: bool| {
        probe::tool_accepts(&issued, |address, trusted| {
            if !is_in_store {
                std::fs::write(trusted, Spec::ca("other").self_signed_pem()).expect("written");
            }
            let mut command = probe::ctl(address);
            command.env("SSL_CERT_FILE", trusted);
            command
        })
    };
    assert!(accepts(true));
    assert!(!accepts(false));
}

/// etcd's `--auto-tls` writes a self-signed P-521 certificate with `CA:TRUE` and a SEC 1 key.
#[requires(openssl)]
#[test]
fn members_and_the_tool_work_with_the_auto_tls_files_of_etcd() {
    let mut own = Spec::leaf("leaf");
    (own.key.kind, own.signing.hash) = ("P-521", "sha512");
    own.set(BASIC_CONSTRAINTS, true, der::sequence(&[der::boolean(true)]));
    own.remove(ALT_NAMES);
    let certificate = pem("CERTIFICATE", &own.signed_by(&own));
    let mut cluster = Cluster::prepare("etcd-auto-tls", 2, &["--auto-tls", "--peer-auto-tls"]);
    for member in &mut cluster.members {
        member.args = member.args.iter().map(|arg| arg.replace("http://", "https://")).collect();
        for side in ["client", "peer"] {
            let dir = member.data_dir.join("fixtures").join(side);
            std::fs::create_dir_all(&dir).expect("created");
            std::fs::write(dir.join("cert.pem"), &certificate).expect("written");
            std::fs::write(dir.join("key.pem"), own.key.convert("ec")).expect("written");
        }
        member.start();
    }
    for member in &cluster.members {
        member.wait_for_log(&["ready to serve client requests"]);
        let mut put = probe::ctl(&member.client());
        let ran = CommandOutput::from(
            put.args(["--insecure-skip-tls-verify", "put", "a", "b"]).output().expect("it runs"),
        );
        assert_eq!(ran.code, 0, "{ran:?}\n{}", member.log_text());
        let kept = std::fs::read_to_string(member.data_dir.join("fixtures/client/cert.pem"));
        assert_eq!(kept.expect("it is there"), certificate);
    }
}

/// The server parses a client's certificate before authenticating the client, so malformed input
/// must never cause a panic.
#[requires(openssl)]
#[test]
fn damaged_certificates_and_keys_cause_no_panic() {
    let mut prng = Prng::new(1);
    let mut damage = |der: &[u8]| {
        let mut der = der.to_vec();
        for _ in 0..=prng.below(3) {
            let at = prng.below(der.len() as u64) as usize;
            der[at] = [0, 0x80, 0xff, der[at] ^ 1, prng.below(256) as u8][prng.below(5) as usize];
        }
        pem("CERTIFICATE", &der).into_bytes()
    };
    let chains = chains::forms().into_iter().map(|form| form.chain());
    let specs = chains.flat_map(|chain| [chain.root, chain.leaf]);
    let (mut accepted, mut refused) = (0, 0);
    for spec in specs.filter(|it| it.key.kind == "P-256" && it.signing.hash == "sha256") {
        let der = spec.signed_by(&Spec::ca("root"));
        for _ in 0..20 {
            // Pass the damaged certificate to `Jwt::new`. It is the only public way to call the DER
            // parser that TLS also uses.
            match Jwt::new("ES256", None, Some(&damage(&der)), 1) {
                Ok(_) => accepted += 1,
                Err(_) => refused += 1,
            }
        }
    }
    assert!(accepted > 100 && refused > 100, "{accepted} accepted, {refused} refused");
    for (method, kind) in [("ES256", "P-256"), ("RS256", "RSA-1024"), ("EdDSA", "ED25519")] {
        let der = unpem(&Key { kind, owner: "leaf" }.pem());
        let results = (0..40).map(|_| Jwt::new(method, Some(&damage(&der)), None, 1));
        assert!(results.filter(Result::is_err).count() > 0, "{kind}");
    }
}
