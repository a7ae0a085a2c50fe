//! What the log says about a certificate, and the reasons for refusing one.

use super::x509::Certificate;
use std::net::IpAddr;

/// A summary of a presented certificate. It is empty if none was presented or it is malformed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shown {
    /// As RFC 4514 writes names: `CN=root,O=acme`.
    pub subject: String,
    pub issuer: String,
    pub common_name: String,
    /// Lower-case hexadecimal without leading zeros.
    pub serial: String,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

impl Shown {
    pub fn of(certificate: &Certificate) -> Shown {
        Shown {
            subject: certificate.subject.text.clone(),
            issuer: certificate.issuer.text.clone(),
            common_name: certificate.subject.common_name.clone(),
            serial: certificate.serial.clone(),
            dns_names: certificate.extensions.names.dns.clone(),
            addresses: certificate.extensions.names.addresses.clone(),
        }
    }

    pub fn read(der: &[u8]) -> Shown {
        Certificate::parse(der).map(|certificate| Shown::of(&certificate)).unwrap_or_default()
    }

    /// The refusal for a certificate that is not valid for the host `wanted`.
    pub fn not_valid_for(&self, wanted: String) -> Why {
        let addresses = self.addresses.iter().map(ToString::to_string);
        let names = self.dns_names.iter().map(|name| name.escape_debug().to_string());
        Why::Name { wanted, covers: names.chain(addresses).collect() }
    }
}

/// Why a certificate is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Why {
    #[error("tls: client didn't provide a certificate")]
    NoneShown,
    /// Seconds since 1970, here and below.
    #[error("tls: certificate has expired: not valid since {}", date(*.since))]
    Expired { since: i64 },
    #[error("tls: certificate is not yet valid: not before {}", date(*.until))]
    NotYet { until: i64 },
    #[error("tls: certificate signed by unknown authority")]
    UnknownAuthority,
    /// A CA has the issuer's name, but the signature is not its own.
    #[error(
        "tls: certificate signed by unknown authority: the CA {issuer:?} has the same name as the \
         certificate's issuer, but has a different key"
    )]
    OtherKey { issuer: String },
    /// A certificate further up the chain may not issue this one.
    #[error("tls: certificate issuer {name:?} is refused: {reason}")]
    Issuer { name: String, reason: String },
    /// A defect of the presented certificate itself.
    #[error("tls: certificate is refused: {0}")]
    Invalid(String),
    #[error("tls: certificate revoked")]
    Revoked,
    /// What it should have covered, and what it does.
    #[error("tls: certificate is valid for {}", covered(.wanted, .covers))]
    Name { wanted: String, covers: Vec<String> },
    /// Neither its common name nor its other names are among the allowed ones.
    #[error(
        "tls: client certificate authentication failed: the name in the certificate is not allowed"
    )]
    NotAllowed,
}

/// How far what it covers is from what it should.
fn covered(wanted: &str, covers: &[String]) -> String {
    match covers {
        [] => {
            format!("no name, not for {wanted} (add a subject alternative name to the certificate)")
        }
        _ => format!("{}, not {wanted}", covers.join(", ")),
    }
}

/// RFC 3339 in UTC.
pub fn date(seconds: i64) -> String {
    let time = chrono::DateTime::from_timestamp(seconds, 0);
    let format = chrono::SecondsFormat::Secs;
    time.map_or_else(|| seconds.to_string(), |time| time.to_rfc3339_opts(format, true))
}
