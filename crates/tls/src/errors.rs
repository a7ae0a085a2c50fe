//! The wording of TLS errors.

use std::io;

/// Rewrites a rustls error in plain words. For errors that operators know from etcd, it uses the
/// wording of Go's TLS library.
pub fn with_go_wording(error: io::Error) -> io::Error {
    use rustls::AlertDescription as Alert;
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let alert = match inner {
        None => return error,
        Some(rustls::Error::AlertReceived(alert)) => alert,
        Some(other) => return io::Error::new(error.kind(), format!("tls: {}", describe(other))),
    };
    let words = match alert {
        Alert::BadCertificate => "bad certificate",
        Alert::UnsupportedCertificate => "unsupported certificate",
        Alert::CertificateRevoked => "revoked certificate",
        Alert::CertificateExpired => "expired certificate",
        Alert::CertificateUnknown => "unknown certificate",
        Alert::CertificateRequired => "certificate required",
        Alert::UnknownCA => "unknown certificate authority",
        Alert::AccessDenied => "access denied",
        Alert::HandshakeFailure => "handshake failure",
        Alert::ProtocolVersion => "protocol version not supported",
        other => &words_of(other),
    };
    io::Error::new(error.kind(), format!("remote error: tls: {words}"))
}

fn describe(error: &rustls::Error) -> String {
    use rustls::PeerIncompatible as Lack;
    let lacking = match error {
        rustls::Error::PeerIncompatible(lack) => match lack {
            Lack::NoCipherSuitesInCommon => "cipher suite",
            Lack::NoKxGroupsInCommon => "key exchange group",
            Lack::NoSignatureSchemesInCommon
            | Lack::SignatureAlgorithmsExtensionRequired
            | Lack::NoCertificateRequestSignatureSchemesInCommon => "signature algorithm",
            Lack::ServerDoesNotSupportTls12Or13
            | Lack::ServerTlsVersionIsDisabledByOurConfig
            | Lack::SupportedVersionsExtensionRequired
            | Lack::Tls12NotOffered
            | Lack::Tls12NotOfferedOrEnabled => "TLS version",
            other => return format!("the other end is incompatible: {}", words_of(other)),
        },
        rustls::Error::PeerMisbehaved(what) => {
            return format!("the other end violated the protocol: {}", words_of(what));
        }
        rustls::Error::InvalidMessage(what) => {
            return format!("the other end sent data that is not valid TLS: {}", words_of(what));
        }
        other => return other.to_string(),
    };
    format!("no {lacking} is supported by both client and server")
}

/// Spells out the name of an enum variant: `DecryptError` becomes "decrypt error".
fn words_of(variant: &dyn std::fmt::Debug) -> String {
    let mut words = String::new();
    for c in format!("{variant:?}").chars().take_while(char::is_ascii_alphanumeric) {
        if c.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(c.to_ascii_lowercase());
    }
    words
}
