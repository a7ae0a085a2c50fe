//! Tests of certificate verification, with generated certificates.

use crate::certificate::RejectReason;
use crate::keys::PublicKey;
use crate::verify::Rules;
use crate::x509::{Certificate, RevocationList, Usage, chain};
use crate::{TlsOptions, material};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, GeneralSubtree,
    IsCa, Issuer, KeyIdMethod, KeyPair, NameConstraints, RevokedCertParams, SanType, date_time_ymd,
};
use rustls::pki_types::UnixTime;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Returns the start of the year, in seconds since the Unix epoch.
fn year(year: i32) -> i64 {
    date_time_ymd(year, 1, 1).unix_timestamp()
}

/// A key, and the contents of its certificate.
struct Subject {
    params: CertificateParams,
    key: KeyPair,
}

impl Subject {
    /// Returns a subject that is valid from 2020 to 2040.
    fn leaf(name: &str) -> Subject {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.not_before, params.not_after) =
            (date_time_ymd(2020, 1, 1), date_time_ymd(2040, 1, 1));
        Subject { params, key: KeyPair::generate().unwrap() }
    }

    fn ca(name: &str) -> Subject {
        let mut ca = Subject::leaf(name);
        ca.params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca
    }

    fn issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::from_params(&self.params, &self.key)
    }

    fn signed_by(&self, ca: &Subject) -> Certificate {
        Certificate::parse(self.params.signed_by(&self.key, &ca.issuer()).unwrap().der()).unwrap()
    }

    fn self_signed(&self) -> Certificate {
        self.signed_by(self)
    }
}

/// Verifies a client's certificate in the year 2030.
fn verify(
    leaf: &Certificate,
    intermediates: &[Certificate],
    trusted: &[Certificate],
) -> Result<RangeInclusive<i64>, RejectReason> {
    chain::verify(leaf, intermediates, trusted, Usage::Client, year(2030))
}

/// Returns the reason for which the chain's issuer was rejected.
#[track_caller]
fn issuer_fault(result: Result<RangeInclusive<i64>, RejectReason>) -> String {
    match result {
        Err(RejectReason::Issuer { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_cross_signed_ca_is_accepted_through_its_trusted_issuer_in_any_order() {
    let (root, retired, mut ca) = (Subject::ca("root"), Subject::ca("retired"), Subject::ca("ca"));
    let leaf = Subject::leaf("leaf").signed_by(&ca);
    let current = ca.signed_by(&root);
    ca.params.not_after = date_time_ymd(2031, 1, 1);
    let mut intermediates = [ca.signed_by(&retired), current];
    let trusted = [root.self_signed()];
    for _ in 0..2 {
        assert_eq!(verify(&leaf, &intermediates, &trusted), Ok(year(2020)..=year(2040)));
        intermediates.reverse();
    }
    assert_eq!(verify(&leaf, &intermediates[..1], &trusted), Err(RejectReason::UnknownAuthority));
}

#[test]
fn a_leaf_is_accepted_from_its_first_second_to_its_last() {
    let ca = Subject::ca("ca");
    let (leaf, trusted) = (Subject::leaf("leaf").signed_by(&ca), [ca.self_signed()]);
    let at = |now| chain::verify(&leaf, &[], &trusted, Usage::Client, now).map(drop);
    let (first, last) = (year(2020), year(2040));
    assert_eq!(at(first - 1), Err(RejectReason::NotYetValid { until: first }));
    assert_eq!((at(first), at(last)), (Ok(()), Ok(())));
    assert_eq!(at(last + 1), Err(RejectReason::Expired { since: last }));
}

#[test]
fn a_rejection_says_what_is_wrong_with_the_issuer() {
    let fault = |change: fn(&mut CertificateParams)| {
        let mut ca = Subject::ca("ca");
        change(&mut ca.params);
        issuer_fault(verify(&Subject::leaf("leaf").signed_by(&ca), &[], &[ca.self_signed()]))
    };
    assert!(fault(|ca| ca.not_after = date_time_ymd(2029, 1, 1)).contains("expired at"));
    assert!(fault(|ca| ca.not_before = date_time_ymd(2031, 1, 1)).contains("not valid before"));
    assert!(fault(|ca| ca.is_ca = IsCa::ExplicitNoCa).contains("CA:FALSE"));
}

#[test]
fn at_most_a_hundred_possible_issuers_are_tried() {
    let (ca, namesake) = (Subject::ca("ca"), Subject::ca("ca"));
    let leaf = Subject::leaf("leaf").signed_by(&ca);
    let mut trusted: Vec<_> = (0..100).map(|_| namesake.self_signed()).collect();
    trusted.push(ca.self_signed());
    assert_eq!(verify(&leaf, &[], &trusted[1..]).map(drop), Ok(()));
    let error = verify(&leaf, &[], &trusted).unwrap_err().to_string();
    assert!(error.contains("after trying 100 possible issuers"), "{error}");
}

/// Verifies a leaf with these names, whose CA permits only these subtrees.
fn verify_names(
    permitted_subtrees: Vec<GeneralSubtree>,
    names: Vec<SanType>,
) -> Result<RangeInclusive<i64>, RejectReason> {
    let (mut ca, mut leaf) = (Subject::ca("ca"), Subject::leaf("leaf"));
    ca.params.name_constraints =
        Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    leaf.params.subject_alt_names = names;
    verify(&leaf.signed_by(&ca), &[], &[ca.self_signed()])
}

#[test]
fn name_constraints_may_need_at_most_250_000_comparisons() {
    let with_names = |count| {
        let subtrees = (0..500).map(|n| GeneralSubtree::DnsName(format!("zone{n}.test")));
        let name = |n| SanType::DnsName(format!("host{n}.zone0.test").try_into().unwrap());
        verify_names(subtrees.collect(), (0..count).map(name).collect())
    };
    assert_eq!(with_names(500).map(drop), Ok(()));
    assert!(issuer_fault(with_names(501)).contains("need more than 250000 comparisons"));
}

#[test]
fn an_email_constraint_permits_one_mailbox_or_the_well_formed_ones_of_a_domain() {
    let check = |permitted: &str, email: &str| {
        let subtree = GeneralSubtree::Rfc822Name(permitted.to_string());
        verify_names(vec![subtree], vec![SanType::Rfc822Name(email.try_into().unwrap())])
    };
    for (permitted, email) in
        [("a.test", "x.y@a.test"), ("x@a.test", "x@A.test"), ("x@a.test", "\"x\"@a.test")]
    {
        assert_eq!(check(permitted, email).map(drop), Ok(()), "{email}");
    }
    for (permitted, email) in [("a.test", "x@b.test"), ("x@a.test", "y@a.test")] {
        assert!(issuer_fault(check(permitted, email)).contains("do not permit"), "{email}");
    }
    for email in ["a.test", "@a.test", "x..y@a.test", "x,y@a.test"] {
        assert!(issuer_fault(check("a.test", email)).contains("cannot be applied"), "{email}");
    }
}

#[test]
fn a_chain_may_use_ed25519_keys() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let ca = Subject { key, ..Subject::ca("ca") };
    let leaf = Subject::leaf("leaf").signed_by(&ca);
    assert_eq!(verify(&leaf, &[], &[ca.self_signed()]).map(drop), Ok(()));
}

#[test]
fn the_size_of_an_rsa_key_excludes_leading_zero_bits() {
    for (first, bits) in [(0xff, 2048), (0x7f, 2047), (0x01, 2041)] {
        let key = PublicKey::Rsa { modulus: vec![first; 256], exponent: vec![1, 0, 1] };
        assert_eq!((key.rsa_bits(), key.to_string()), (Some(bits), format!("RSA-{bits}")));
    }
}

#[test]
fn a_revocation_list_yields_every_serial_number() {
    let serials = |numbers: &[u64]| {
        let entry = |number: &u64| RevokedCertParams {
            serial_number: (*number).into(),
            revocation_time: date_time_ymd(2025, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2025, 1, 1),
            next_update: date_time_ymd(2026, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: numbers.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&Subject::ca("ca").issuer()).unwrap();
        Vec::from_iter(RevocationList::parse(list.der()).unwrap().0.serials)
    };
    assert_eq!(serials(&[1, 0x80, 0xabc]), ["01", "0abc", "80"]);
    assert!(serials(&[]).is_empty());
}

#[test]
fn accepted_chains_are_cached_until_they_expire() {
    let (ca, options) = (Subject::ca("ca"), TlsOptions::default());
    let mut material = material::read(&options, &material::from_disk).expect("there are no files");
    material.trusted = Some([ca.self_signed()].into());
    let rules = Rules::new(&options, material);
    let check = |leaf: &Certificate, at| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(year(at).unsigned_abs()));
        rules.check(&[&leaf.der], Usage::Client, now).map_err(|rejection| rejection.why)
    };
    let leaves = ["a", "b"].map(|name| Subject::leaf(name).signed_by(&ca));
    let accepted = leaves.each_ref().map(|leaf| check(leaf, 2030).unwrap());
    for (leaf, accepted) in leaves.iter().zip(accepted) {
        assert!(Arc::ptr_eq(&check(leaf, 2031).unwrap(), &accepted), "it was verified again");
        assert_eq!(check(leaf, 2041).unwrap_err(), RejectReason::Expired { since: year(2040) });
    }
}
