//! Distinguished names, subject alternative names, and how a host name is matched.

use super::{children, elements};
use std::net::IpAddr;
use x509_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::extensions::GeneralName;
use x509_parser::x509::X509Name;

/// The subject or issuer of a certificate.
#[derive(Debug)]
pub struct Name {
    /// The DER encoding. An issuer matches a subject only if these bytes are equal.
    pub der: Vec<u8>,
    /// The name in the style of RFC 4514: `CN=root,O=acme`.
    pub text: String,
    /// The common name (CN). If there are several, this is the last one, as in Go. The last is the
    /// most specific in an LDAP name such as `CN=Users/CN=alice`.
    pub common_name: String,
}

impl Name {
    /// Parses a name. An error completes a sentence that begins with "its subject" or "its issuer".
    pub(super) fn parse(name: &X509Name<'_>) -> Result<Name, String> {
        // Check that x509-parser decoded every attribute, because it silently stops at the first
        // one that it cannot decode. An earlier common name could then be used in place of the last
        // one.
        let sets = children(name.as_raw());
        let count =
            sets.and_then(|sets| sets.iter().map(|it| Some(elements(it.data)?.len())).sum());
        if count != Some(name.iter_attributes().count()) {
            return Err("is not valid DER".to_string());
        }
        let (mut parts, mut common_name) = (Vec::new(), String::new());
        for attribute in name.iter_attributes() {
            let oid = attribute.attr_type().to_id_string();
            let key = short_name(&oid);
            let value = string(attribute.attr_value());
            let value = value.map_err(|error| format!("has an attribute {key} that {error}"))?;
            parts.push(format!("{key}={}", value.replace('\\', "\\\\").replace(',', "\\,")));
            if key == "CN" {
                common_name = value;
            }
        }
        parts.reverse();
        Ok(Name { der: name.as_raw().to_vec(), text: parts.join(","), common_name })
    }
}

fn short_name(oid: &str) -> &str {
    match oid {
        "2.5.4.3" => "CN",
        "2.5.4.5" => "SERIALNUMBER",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "0.9.2342.19200300.100.1.1" => "UID",
        "0.9.2342.19200300.100.1.25" => "DC",
        "1.2.840.113549.1.9.1" => "EMAIL",
        other => other,
    }
}

/// Decodes the string types that Go allows in a name.
fn string(value: &Any<'_>) -> Result<String, String> {
    let bytes = value.data;
    let latin1 = || bytes.iter().copied().map(char::from).collect::<String>();
    let limited = |allowed: fn(&u8) -> bool| bytes.iter().all(allowed).then(latin1);
    let is_primitive = value.class() == Class::Universal && value.header.is_primitive();
    let (kind, text) = match Some(value.tag()).filter(|_| is_primitive) {
        Some(Tag::Utf8String) => ("UTF8String", String::from_utf8(bytes.to_vec()).ok()),
        Some(Tag::T61String) => ("T61String", Some(latin1())),
        Some(Tag::Ia5String) => ("IA5String", limited(u8::is_ascii)),
        Some(Tag::NumericString) => {
            ("NumericString", limited(|byte| byte.is_ascii_digit() || *byte == b' '))
        }
        // The standard does not allow `*` and `&` in a PrintableString, but they are common.
        Some(Tag::PrintableString) => (
            "PrintableString",
            limited(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)),
        ),
        Some(Tag::BmpString) => ("BMPString", ucs2(bytes)),
        _ => return Err(format!("has the unsupported ASN.1 type {}", value.tag().0)),
    };
    text.ok_or_else(|| format!("is not a valid {kind}"))
}

fn ucs2(bytes: &[u8]) -> Option<String> {
    let (units, []) = bytes.as_chunks::<2>() else { return None };
    let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units);
    let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
        0xfdd0..=0xfdef | 0xfffe.. => None,
        code => char::from_u32(code.into()),
    };
    units.iter().map(character).collect()
}

/// A certificate's subject alternative names. Only the four kinds that Go reads are kept.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AltNames {
    pub dns: Vec<String>,
    pub addresses: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<String>,
}

impl AltNames {
    pub(super) fn parse(all: &[GeneralName<'_>]) -> Result<AltNames, String> {
        let not_ascii = || "a subject alternative name is not ASCII".to_string();
        let ascii = |text: &str| text.is_ascii().then(|| text.to_string()).ok_or_else(not_ascii);
        let mut names = AltNames::default();
        for name in all {
            match name {
                GeneralName::DNSName(name) => names.dns.push(ascii(name)?),
                GeneralName::RFC822Name(email) => names.emails.push(ascii(email)?),
                GeneralName::URI(uri) => {
                    let is_valid = |host: &str| is_domain(host) && !host.contains('%');
                    if uri.contains(char::is_control) || !is_valid(uri_authority(uri)) {
                        return Err(format!("the subject alternative name {uri:?} is not a URI"));
                    }
                    names.uris.push(ascii(uri)?);
                }
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                    let length = bytes.len();
                    names.addresses.push(address.map_err(|_| {
                        format!(
                            "a subject alternative name is an IP address of {length} bytes, but \
                             must have 4 bytes (IPv4) or 16 (IPv6)"
                        )
                    })?);
                }
                GeneralName::Invalid(Tag(1 | 2 | 6), _) => return Err(not_ascii()),
                _ => {}
            }
        }
        Ok(names)
    }
}

/// The host and port of a URI; empty if it has none.
pub fn uri_authority(uri: &str) -> &str {
    let path = uri.split(['?', '#']).next().unwrap_or_default();
    let rest = path.split_once(':').and_then(|(_, rest)| rest.strip_prefix("//"));
    let authority = rest.unwrap_or_default().split('/').next().unwrap_or_default();
    authority.rsplit('@').next().unwrap_or_default()
}

/// Whether the text is empty or consists of non-empty labels of visible ASCII characters.
pub fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic());
    text.is_empty() || text.split('.').all(is_label)
}

/// Whether one of the names is valid for `host`. A wildcard matches exactly the first label.
pub fn matches(names: &AltNames, host: &str) -> bool {
    let unbracketed = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
    if let Ok(address) = unbracketed.parse::<IpAddr>() {
        return names.addresses.iter().any(|it| it.to_canonical() == address.to_canonical());
    }
    let relative = host.strip_suffix('.').unwrap_or(host);
    names.dns.iter().any(|pattern| {
        let parent = pattern.strip_prefix("*.");
        // Names that are not valid host names are compared literally.
        if !is_hostname(relative) || !is_hostname(parent.unwrap_or(pattern)) {
            return !relative.is_empty() && pattern.eq_ignore_ascii_case(host);
        }
        match parent {
            Some(parent) => {
                relative.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(parent))
            }
            None => pattern.eq_ignore_ascii_case(relative),
        }
    })
}

fn is_hostname(text: &str) -> bool {
    text.split('.').all(|label| {
        !label.is_empty()
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    })
}
