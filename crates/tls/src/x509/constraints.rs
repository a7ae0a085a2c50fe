//! Name constraints (RFC 5280, 4.2.1.10). As in Go, they apply to subject alternative names only.

use super::names::{AltNames, is_domain, uri_authority};
use std::net::IpAddr;
use x509_parser::extensions::{self as parsed, GeneralName, GeneralSubtree};

/// Maximum number of name comparisons for one CA and one certificate below it.
const COMPARISONS_MAX: usize = 250_000;

#[derive(Debug)]
pub struct NameConstraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
    /// Whether any constraint is for a kind of name that this module cannot check.
    pub has_other_kinds: bool,
}

#[derive(Debug)]
enum Subtree {
    Dns(String),
    /// A mailbox or a domain.
    Email(String),
    UriHost(String),
    Network {
        address: Vec<u8>,
        mask: Vec<u8>,
    },
}

/// A subject alternative name to check against a CA's constraints.
enum Candidate<'a> {
    Dns(&'a str),
    Email { local: &'a str, domain: &'a str },
    UriHost(&'a str),
    Address(Vec<u8>),
}

impl NameConstraints {
    pub fn parse(all: &parsed::NameConstraints<'_>) -> Result<NameConstraints, String> {
        let mut has_other_kinds = false;
        let mut list = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| {
            let mut list = Vec::new();
            for subtree in subtrees.iter().flatten() {
                match Subtree::parse(&subtree.base)? {
                    Some(subtree) => list.push(subtree),
                    None => has_other_kinds = true,
                }
            }
            Ok::<_, String>(list)
        };
        let (permitted, excluded) = (list(&all.permitted_subtrees)?, list(&all.excluded_subtrees)?);
        if all.permitted_subtrees.is_none() && all.excluded_subtrees.is_none() {
            return Err("the name constraints extension is invalid".to_string());
        }
        Ok(NameConstraints { permitted, excluded, has_other_kinds })
    }

    /// Checks `names` against the constraints. An error completes the sentence "the name
    /// constraints of the CA ...".
    pub fn check(&self, names: &AltNames) -> Result<(), String> {
        let subtrees = self.permitted.len() + self.excluded.len();
        if subtrees == 0 {
            return Ok(());
        }
        let candidates = candidates(names)?;
        if subtrees.saturating_mul(candidates.len()) > COMPARISONS_MAX {
            return Err(format!("need more than {COMPARISONS_MAX} comparisons"));
        }
        for (text, name) in candidates {
            // If no permitted subtree is for this kind of name (DNS name, IP address, ...), every
            // name of that kind is permitted.
            let mut permits = self.permitted.iter().filter_map(|it| it.contains(&name)).peekable();
            if permits.peek().is_some() && !permits.any(|is_inside| is_inside) {
                return Err(format!("do not permit {text:?}"));
            }
            if self.excluded.iter().any(|it| it.contains(&name) == Some(true) || it.overlaps(&name))
            {
                return Err(format!("exclude {text:?}"));
            }
        }
        Ok(())
    }
}

fn candidates(names: &AltNames) -> Result<Vec<(String, Candidate<'_>)>, String> {
    let unusable = |text: &str| format!("cannot be applied to {text:?}");
    let mut all = Vec::new();
    for name in &names.dns {
        let name = Some(name).filter(|it| is_domain(it)).ok_or_else(|| unusable(name))?;
        all.push((name.clone(), Candidate::Dns(name)));
    }
    for email in &names.emails {
        let (local, domain) = mailbox(email).ok_or_else(|| unusable(email))?;
        all.push((email.clone(), Candidate::Email { local, domain }));
    }
    for uri in &names.uris {
        let host = uri_authority(uri).split(':').next().unwrap_or_default();
        let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        if host.is_empty() || is_address || !is_domain(host) {
            return Err(unusable(uri));
        }
        all.push((uri.clone(), Candidate::UriHost(host)));
    }
    for address in &names.addresses {
        let bytes = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        all.push((address.to_string(), Candidate::Address(bytes)));
    }
    Ok(all)
}

/// Splits an email address into its local part, without quotes, and its domain.
fn mailbox(text: &str) -> Option<(&str, &str)> {
    let (local, domain) = text.rsplit_once('@')?;
    let quoted = local.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let is_atoms = !local.is_empty()
        && is_domain(local)
        && !local.contains(['"', '(', ')', ',', ':', ';', '<', '>', '@', '[', ']']);
    ((quoted.is_some() || is_atoms) && is_domain(domain)).then(|| (quoted.unwrap_or(local), domain))
}

impl Subtree {
    /// Parses one constraint. Returns `None` for a kind of name that is not checked.
    fn parse(base: &GeneralName<'_>) -> Result<Option<Subtree>, String> {
        let is_suffix =
            |text: &str| text != "." && is_domain(text.strip_prefix('.').unwrap_or(text));
        let (is_valid, subtree) = match *base {
            GeneralName::DNSName(name) => (is_suffix(name), Subtree::Dns(name.to_string())),
            GeneralName::RFC822Name(text) => (
                if text.contains('@') { mailbox(text).is_some() } else { is_suffix(text) },
                Subtree::Email(text.to_string()),
            ),
            GeneralName::URI(host) => (
                is_suffix(host) && host.parse::<IpAddr>().is_err(),
                Subtree::UriHost(host.to_string()),
            ),
            GeneralName::IPAddress(bytes) => {
                let (address, mask) = bytes.split_at(bytes.len() / 2);
                let mut tail = mask.iter().skip_while(|byte| **byte == 0xff);
                let is_prefix = tail.next().is_none_or(|it| it.leading_ones() == it.count_ones())
                    && tail.all(|byte| *byte == 0);
                (
                    matches!(bytes.len(), 8 | 32) && is_prefix,
                    Subtree::Network { address: address.to_vec(), mask: mask.to_vec() },
                )
            }
            GeneralName::Invalid(tag, _) if matches!(tag.0, 1 | 2 | 6) => {
                return Err("a name constraint in the certificate is not ASCII".to_string());
            }
            _ => return Ok(None),
        };
        match is_valid {
            true => Ok(Some(subtree)),
            false => Err(format!("the name constraint {base} is invalid")),
        }
    }

    /// Whether `name` is in this subtree, or `None` if the subtree is for another kind of name.
    fn contains(&self, name: &Candidate<'_>) -> Option<bool> {
        Some(match (self, name) {
            (Subtree::Dns(suffix), Candidate::Dns(name))
            | (Subtree::UriHost(suffix), Candidate::UriHost(name)) => is_within(name, suffix),
            (Subtree::Email(text), Candidate::Email { local, domain }) => match mailbox(text) {
                Some(exact) => exact.0 == *local && exact.1.eq_ignore_ascii_case(domain),
                None => is_within(domain, text),
            },
            (Subtree::Network { address, mask }, Candidate::Address(bytes)) => {
                bytes.len() == address.len()
                    && (0..bytes.len()).all(|at| (bytes[at] ^ address[at]) & mask[at] == 0)
            }
            _ => return None,
        })
    }

    /// Whether `name` is a wildcard that matches this subtree's domain. For example,
    /// `*.example.com` overlaps the subtree `a.example.com`.
    fn overlaps(&self, name: &Candidate<'_>) -> bool {
        let (Subtree::Dns(root), Candidate::Dns(name)) = (self, name) else { return false };
        let parents = name.split_once('.').zip(root.split_once('.'));
        name.starts_with('*') && parents.is_some_and(|(a, b)| a.1.eq_ignore_ascii_case(b.1))
    }
}

/// Whether `name` is in the domain `suffix`. A suffix that begins with a dot matches only
/// subdomains, and an empty suffix matches every name.
fn is_within(name: &str, suffix: &str) -> bool {
    let Some(at) = name.len().checked_sub(suffix.len()) else { return false };
    let (head, tail) = name.as_bytes().split_at(at);
    tail.eq_ignore_ascii_case(suffix.as_bytes())
        && (suffix.is_empty()
            || suffix.starts_with('.')
            || head.last().is_none_or(|it| *it == b'.'))
}
