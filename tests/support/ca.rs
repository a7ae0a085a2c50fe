//! A CA that issues ordinary certificates. Unlike `pki`, it needs no external tool.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, date_time_ymd,
};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The paths of a certificate and its private key.
#[derive(Clone, Debug)]
pub struct Pair {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Pair {
    fn write(&self, (certificate, key): (String, String)) {
        std::fs::write(&self.certificate, certificate).expect("written");
        std::fs::write(&self.key, key).expect("written");
    }
}

/// The contents of a certificate to issue. `years` is the start and the end of its validity.
pub struct Subject<'a> {
    pub name: &'a str,
    pub hosts: &'a [&'a str],
    pub serial: u64,
    pub years: (i32, i32),
}

impl<'a> Subject<'a> {
    pub fn new(name: &'a str, serial: u64) -> Subject<'a> {
        Subject { name, hosts: &["127.0.0.1", "localhost"], serial, years: (2020, 2120) }
    }
}

pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// Path of the CA certificate (PEM).
    pub file: PathBuf,
    dir: PathBuf,
}

impl CertificateAuthority {
    pub fn new(dir: &Path, name: &str) -> CertificateAuthority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        let file = dir.join(format!("{name}.pem"));
        std::fs::write(&file, certificate.pem()).expect("written");
        CertificateAuthority { issuer: Issuer::new(params, key), file, dir: dir.to_path_buf() }
    }

    /// Returns a new certificate and its private key, both as PEM.
    pub fn make(&self, subject: &Subject<'_>) -> (String, String) {
        self.make_until(subject, date_time_ymd(subject.years.1, 1, 1).into())
    }

    fn make_until(&self, subject: &Subject<'_>, end: SystemTime) -> (String, String) {
        let hosts: Vec<String> = subject.hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).expect("hosts");
        params.distinguished_name.push(DnType::CommonName, subject.name);
        params.serial_number = Some(subject.serial.into());
        params.not_before = date_time_ymd(subject.years.0, 1, 1);
        params.not_after = end.into();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        (certificate.pem(), key.serialize_pem())
    }

    pub fn issue(&self, subject: &Subject<'_>) -> Pair {
        self.issue_until(subject, date_time_ymd(subject.years.1, 1, 1).into())
    }

    /// Like `issue`, but the certificate expires at `end`.
    pub fn issue_until(&self, subject: &Subject<'_>, end: SystemTime) -> Pair {
        let file =
            |kind: &str| self.dir.join(format!("{}-{}.{kind}", subject.name, subject.serial));
        let pair = Pair { certificate: file("crt"), key: file("key") };
        pair.write(self.make_until(subject, end));
        pair
    }

    /// Overwrites the files of `pair` with a new certificate and key.
    pub fn renew(&self, pair: &Pair, subject: &Subject<'_>) {
        pair.write(self.make(subject));
    }

    /// Returns a certificate revocation list (PEM) for these serial numbers.
    pub fn revoke(&self, serials: &[u64]) -> String {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2124, 1, 1),
            crl_number: 1u64.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).expect("a list").pem().expect("PEM")
    }
}
