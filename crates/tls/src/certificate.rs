//! A certificate summary for log output, and the reasons for rejecting a certificate.

use std::net::IpAddr;

/// A summary of a presented certificate. It is empty if none was presented or it is malformed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The subject in RFC 4514 form: `CN=root,O=acme`.
    pub subject: String,
    /// The issuer in RFC 4514 form.
    pub issuer: String,
    /// The subject's common name.
    pub common_name: String,
    /// The serial number in lower-case hexadecimal, without leading zero bytes.
    pub serial: String,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub addresses: Vec<IpAddr>,
    /// The start of the validity period. Like `not_after`, it is in seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
}

/// The reason for rejecting a certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// The client presented no certificate.
    #[error("tls: client didn't provide a certificate")]
    NoCertificate,
    /// The certificate expired at `since`, in seconds since the Unix epoch.
    #[error("tls: certificate has expired: it was valid until {}", date(*.since))]
    Expired { since: i64 },
    /// The certificate is not valid before `until`, in seconds since the Unix epoch.
    #[error("tls: certificate is not yet valid: not before {}", date(*.until))]
    NotYetValid { until: i64 },
    /// No chain leads to a trusted CA.
    #[error("tls: certificate signed by unknown authority")]
    UnknownAuthority,
    /// A CA has the issuer's name, but its key does not verify the signature.
    #[error(
        "tls: certificate signed by unknown authority: the CA {issuer:?} has the same name as the \
         certificate's issuer, but has a different key"
    )]
    IssuerKeyMismatch { issuer: String },
    /// A certificate further up the chain is not an acceptable issuer.
    #[error(
        "tls: the certificate chain is refused because the issuer {name:?} failed a check: \
         {reason}"
    )]
    Issuer { name: String, reason: String },
    /// The presented certificate itself is defective.
    #[error("tls: certificate is refused: {0}")]
    Invalid(String),
    /// A certificate in the chain is on the revocation list.
    #[error("tls: certificate revoked")]
    Revoked,
    /// The certificate is valid for the names in `covers`, but not for the host `wanted`.
    #[error("tls: certificate is valid for {}", covered(.wanted, .covers))]
    Name { wanted: String, covers: Vec<String> },
    /// The certificate matches none of the allowed common names or host names.
    #[error(
        "tls: client certificate authentication failed: the name in the certificate is not allowed"
    )]
    NotAllowed,
}

/// Returns the end of the message "certificate is valid for ...", for a certificate that covers the
/// names in `covers` but not the host `wanted`.
fn covered(wanted: &str, covers: &[String]) -> String {
    match covers {
        [] => {
            format!(
                "no host name, so it does not match {wanted} (add a subject alternative name to \
                 the certificate)"
            )
        }
        _ => format!("{}, not {wanted}", covers.join(", ")),
    }
}

/// Formats a Unix timestamp as RFC 3339 in UTC.
pub fn date(seconds: i64) -> String {
    let time = chrono::DateTime::from_timestamp(seconds, 0);
    let format = chrono::SecondsFormat::Secs;
    time.map_or_else(|| seconds.to_string(), |time| time.to_rfc3339_opts(format, true))
}
