//! The X.509 part of the fuzz target `certificate`.

use super::{Certificate, RevocationList, Usage, chain};
use crate::certificate::CertificateSummary;
use crate::keys::{PublicKey, Scheme};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

/// 2026-01-01, in seconds since the Unix epoch.
const NOW: i64 = 1_767_225_600;

/// Parses each DER value as a revocation list and as a certificate, and verifies the first
/// certificate with the last one as the trusted CA. Returns whether any value was parsed.
///
/// The certificates are verified a second time with valid signatures, which a fuzzer cannot find,
/// so that it reaches the checks of constraints and policies.
pub fn fuzz_chain(values: &[Vec<u8>]) -> bool {
    let lists = values.iter().filter(|der| RevocationList::parse(der).is_ok()).count();
    let mut all: Vec<_> = values.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
    verify(&all);
    let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a seed of 32 bytes");
    for certificate in &mut all {
        CertificateSummary::of(certificate).not_valid_for("host".to_string()).to_string();
        certificate.public_key = Ok(PublicKey::Ed25519(key.public_key().as_ref().to_vec()));
        certificate.scheme = Ok(Scheme::Ed25519);
        certificate.signature = key.sign(&certificate.signed).as_ref().to_vec();
    }
    verify(&all);
    lists + all.len() > 0
}

fn verify(all: &[Certificate]) {
    let [leaf, .., ca] = all else { return };
    let (intermediates, trusted) = (&all[1..all.len() - 1], std::slice::from_ref(ca));
    for (usage, host) in [(Usage::Client, "127.0.0.1"), (Usage::Server, "a.example.com")] {
        leaf.is_valid_for(host);
        match chain::verify(leaf, intermediates, trusted, usage, NOW) {
            Ok(period) => assert!(period.contains(&NOW)),
            Err(reason) => assert!(!reason.to_string().is_empty()),
        }
    }
    let untrusted = chain::verify(leaf, &all[1..], &[], Usage::Client, NOW);
    assert!(untrusted.is_err(), "a chain was accepted without a trusted CA");
}
