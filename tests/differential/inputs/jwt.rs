//! `--auth-token` values, their key files and tokens, given to etcd and to Quorate.

use super::certificates::on_servers;
use super::pki::probe::Server;
use super::pki::tokens;
use super::{Etcd, compare};
use quorate_requires::requires;

#[requires(etcd_35, openssl)]
#[test]
fn keys_and_options() {
    let releases = Etcd::releases();
    let forms = tokens::forms().into_iter().map(|form| (form.name.clone(), form)).collect();
    compare("JWT keys", forms, 8, |form: &tokens::Form| {
        // etcd 3.5 supports neither EdDSA nor PKCS#1 public keys.
        let is_new = ["EdDSA", "PKCS#1 pub-key"].iter().any(|part| form.name.contains(part));
        let releases = releases.iter().filter(|it| it.minor > 5 || !is_new);
        on_servers(releases, |binary| form.try_on(&mut Server::plain(binary)))
    });
}

#[requires(etcd_35, openssl)]
#[test]
fn tokens() {
    let releases = Etcd::releases();
    let forms = tokens::tokens()
        .into_iter()
        .map(|(name, token, _)| (name.clone(), (name, token)))
        .collect();
    compare("JWT claims", forms, 3, |(name, token): &(String, String)| {
        // For a token whose `iat` claim is in the future, do not compare with etcd 3.5. It is the
        // only release that rejects such a token.
        let releases = releases.iter().filter(|it| it.minor > 5 || !name.contains("\"iat\":4"));
        on_servers(releases, |binary| {
            let mut server = Server::plain(binary);
            tokens::with_secret().start(&mut server).expect("it starts");
            tokens::accepts(&server, token).then(String::new).ok_or_else(String::new)
        })
    });
}
