//! The certificate extensions that Go interprets.

use super::children;
use super::constraints::NameConstraints;
use super::names::AltNames;
use super::policies::Policies;
use std::collections::BTreeSet;
use x509_parser::asn1_rs::FromDer;
use x509_parser::error::X509Error;
use x509_parser::extensions as parsed;

/// The role in a TLS connection that a certificate is presented for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
}

#[derive(Debug, Default)]
pub struct Extensions {
    pub names: AltNames,
    /// The CA flag; `None` without basic constraints.
    pub(super) is_ca: Option<bool>,
    /// Maximum number of intermediate CAs below this certificate.
    pub(super) path_length_max: Option<u32>,
    /// Whether the key usage is set and lacks keyCertSign. Other key usages are not checked.
    pub(super) forbids_signing: bool,
    /// The roles that the extended key usage excludes.
    pub(super) forbidden_usages: Vec<Usage>,
    pub(super) name_constraints: Option<NameConstraints>,
    pub(super) policies: Policies,
    /// The OID of a critical extension that is not understood.
    pub(super) unhandled_critical: Option<String>,
}

impl Extensions {
    pub(super) fn parse(all: &[parsed::X509Extension<'_>]) -> Result<Extensions, String> {
        let mut extensions = Extensions::default();
        let mut seen = BTreeSet::new();
        for extension in all {
            let oid = extension.oid.to_id_string();
            if !seen.insert(extension.oid.as_bytes()) {
                return Err(format!("the certificate has the extension {oid} twice"));
            }
            let is_handled = extensions.add(&oid, extension.critical, extension.value)?;
            if extension.critical && !is_handled {
                extensions.unhandled_critical = Some(oid);
            }
        }
        Ok(extensions)
    }

    /// Parses one extension into `self`, and returns whether all of it was understood.
    fn add(&mut self, oid: &str, is_critical: bool, value: &[u8]) -> Result<bool, String> {
        // For extensions that verification does not use, check only the critical flag and the outer
        // ASN.1 tag.
        let unused = |name: &str, tag: u8, may_be_critical: bool| {
            if is_critical && !may_be_critical {
                return Err(format!("the {name} extension must not be marked critical"));
            }
            (value.first() == Some(&tag)).then_some(()).ok_or_else(|| invalid(name))
        };
        match oid {
            "2.5.29.14" => unused("subject key identifier", 0x04, false)?,
            "2.5.29.35" => unused("authority key identifier", 0x30, false)?,
            "1.3.6.1.5.5.7.1.1" => unused("authority information access", 0x30, false)?,
            "2.5.29.31" => unused("CRL distribution points", 0x30, true)?,
            "2.5.29.15" => {
                let usage: parsed::KeyUsage = decode("key usage", value)?;
                self.forbids_signing = usage.flags & 0x1ff != 0 && !usage.key_cert_sign();
            }
            "2.5.29.17" => {
                let name = "subject alternative name";
                let all: parsed::SubjectAlternativeName<'_> = decode(name, value)?;
                require_count(name, value, all.general_names.len())?;
                self.names = AltNames::parse(&all.general_names)?;
                return Ok(self.names != AltNames::default());
            }
            "2.5.29.19" => {
                let basic: parsed::BasicConstraints = decode("basic constraints", value)?;
                (self.is_ca, self.path_length_max) = (Some(basic.ca), basic.path_len_constraint);
            }
            "2.5.29.30" => {
                let name = "name constraints";
                let all: parsed::NameConstraints<'_> = decode(name, value)?;
                let lists = [&all.permitted_subtrees, &all.excluded_subtrees];
                require_count(name, value, lists.into_iter().flatten().count().max(1))?;
                let constraints = NameConstraints::parse(&all)?;
                let is_handled = !constraints.has_other_kinds;
                self.name_constraints = Some(constraints);
                return Ok(is_handled);
            }
            "2.5.29.32" => {
                let name = "certificate policies";
                let policies = children(value).ok_or_else(|| invalid(name))?;
                for policy in policies {
                    // Ignore the qualifiers after the identifier, which are only informational.
                    let id = x509_parser::asn1_rs::Oid::from_der(policy.data);
                    let (_, id) = id.map_err(|_| invalid(name))?;
                    if !self.policies.asserted.insert(id.as_bytes().to_vec()) {
                        return Err(format!("it has the policy {} twice", id.to_id_string()));
                    }
                }
            }
            "2.5.29.33" => {
                let name = "policy mappings";
                let all: parsed::PolicyMappings<'_> = decode(name, value)?;
                require_count(name, value, all.mappings.len())?;
                for mapping in &all.mappings {
                    let from = mapping.issuer_domain_policy.as_bytes().to_vec();
                    let to = mapping.subject_domain_policy.as_bytes().to_vec();
                    self.policies.mappings.entry(from).or_default().insert(to);
                }
            }
            "2.5.29.36" => {
                let limits: parsed::PolicyConstraints = decode("policy constraints", value)?;
                self.policies.require_explicit = limits.require_explicit_policy;
                self.policies.inhibit_mapping = limits.inhibit_policy_mapping;
            }
            "2.5.29.37" => {
                let name = "extended key usage";
                let usage: parsed::ExtendedKeyUsage<'_> = decode(name, value)?;
                let is_empty = children(value).ok_or_else(|| invalid(name))?.is_empty();
                let roles =
                    [(Usage::Server, usage.server_auth), (Usage::Client, usage.client_auth)];
                for (role, is_listed) in roles {
                    if !is_listed && !usage.any && !is_empty {
                        self.forbidden_usages.push(role);
                    }
                }
            }
            "2.5.29.54" => {
                let limit: parsed::InhibitAnyPolicy = decode("inhibit anyPolicy", value)?;
                self.policies.inhibit_any = Some(limit.skip_certs);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn invalid(name: &str) -> String {
    format!("the {name} extension is invalid")
}

fn decode<'a, T: FromDer<'a, X509Error>>(name: &str, value: &'a [u8]) -> Result<T, String> {
    T::from_der(value).map(|(_, decoded)| decoded).map_err(|_| invalid(name))
}

/// Checks that the DER list `value` has exactly `decoded` elements. x509-parser silently drops the
/// elements that it cannot decode, and a dropped element could be a restriction that must be
/// enforced.
fn require_count(name: &str, value: &[u8], decoded: usize) -> Result<(), String> {
    children(value).filter(|all| all.len() == decoded).map(drop).ok_or_else(|| invalid(name))
}
