//! Certificates, revocation lists and keys. Each part of the input is a PEM file or one DER value.

use crate::input::{join, parts};
use quorate_tls::fuzz_chain;
use quorate_tls::keys::{Hash, PrivateKey, PublicKey, Scheme};
use quorate_tls::pem::{Block, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CidrSubnet,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair, NameConstraints,
    RevokedCertParams, SanType, date_time_ymd,
};

pub fn run(data: &[u8]) -> bool {
    let mut values = Vec::new();
    for part in parts(data) {
        let _ = PublicKey::from_pem(part);
        match Pem::parse(part).blocks {
            blocks if blocks.is_empty() => values.push(part.to_vec()),
            blocks => values.extend(blocks.into_iter().map(|block| block.der)),
        }
    }
    let keys = values.iter().filter(|der| check_key(der)).count();
    fuzz_chain(&values) || keys > 0
}

/// Returns whether `der` is a key. A public key must refuse a signature that is not one.
fn check_key(der: &[u8]) -> bool {
    let block = Block { label: "PRIVATE KEY".to_string(), der: der.to_vec(), is_encrypted: false };
    let private = PrivateKey::from_block(&block).map(|key| key.public().clone());
    let Ok(public) = private.or_else(|_| PublicKey::from_spki(der)) else { return false };
    for scheme in [Scheme::RsaPkcs1(Hash::Sha256), Scheme::Ecdsa(Hash::Sha384), Scheme::Ed25519] {
        assert!(!public.verify(scheme, b"message", der));
    }
    true
}

pub fn seeds() -> Vec<Vec<u8>> {
    generate().expect("valid parameters")
}

fn generate() -> Result<Vec<Vec<u8>>, rcgen::Error> {
    let named = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params
    };
    let (mut root, mut intermediate, mut leaf) = (named("root"), named("ca"), named("leaf"));
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    intermediate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    intermediate.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![
            GeneralSubtree::DnsName("example.com".to_string()),
            GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([127, 0, 0, 0], 8)),
        ],
        excluded_subtrees: vec![GeneralSubtree::Rfc822Name("example.org".to_string())],
    });
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    leaf.subject_alt_names = vec![
        SanType::DnsName("*.example.com".try_into()?),
        SanType::IpAddress([127, 0, 0, 1].into()),
        SanType::Rfc822Name("ann@example.com".try_into()?),
        SanType::URI("https://example.com/a".try_into()?),
    ];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let (by_root, by_ca) =
        (Issuer::from_params(&root, &key), Issuer::from_params(&intermediate, &key));
    let chain = [
        leaf.signed_by(&key, &by_ca)?,
        intermediate.signed_by(&key, &by_root)?,
        root.self_signed(&key)?,
    ];
    let revoked = RevokedCertParams {
        serial_number: 5.into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2040, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    Ok(vec![
        join(chain.iter().map(|certificate| certificate.der())),
        join([chain[2].pem(), key.serialize_pem(), key.public_key_pem()]),
        join([list.signed_by(&by_root)?.der().to_vec(), key.serialize_der()]),
        KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_der(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?.serialize_der(),
    ])
}
