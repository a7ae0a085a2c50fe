//! Builds certificate paths, to decide whether a presented certificate leads to a trusted one.
//!
//! A trusted CA is checked like any other issuer: it must be valid now and allowed to sign. A
//! presented certificate that is itself trusted needs no issuer, so an operator can trust
//! individual certificates.

use super::{Certificate, Usage, policies};
use crate::certificate::{RejectReason, date};
use std::ops::RangeInclusive;

/// Maximum number of candidate issuers to try, as in Go. It bounds the work and the recursion depth
/// that a hostile chain can cause.
const ISSUERS_TRIED_MAX: usize = 100;

/// Finds a valid path from `leaf` to a trusted certificate. Returns the period in which the whole
/// path is valid, in seconds since the Unix epoch.
pub fn verify(
    leaf: &Certificate,
    intermediates: &[Certificate],
    trusted: &[Certificate],
    usage: Usage,
    now: i64,
) -> Result<RangeInclusive<i64>, RejectReason> {
    if now > leaf.not_after {
        return Err(RejectReason::Expired { since: leaf.not_after });
    }
    if now < leaf.not_before {
        return Err(RejectReason::NotYetValid { until: leaf.not_before });
    }
    if let Some(oid) = &leaf.extensions.unhandled_critical {
        return Err(RejectReason::Invalid(format!(
            "the certificate has an unhandled critical extension ({oid}), which Quorate does not \
             support"
        )));
    }
    let mut path = vec![leaf];
    if trusted.iter().any(|it| it.der == leaf.der) {
        check_path(&path, usage)?;
    } else {
        let mut search = Search { intermediates, trusted, usage, now, tried: 0, failure: None };
        if !search.extend(&mut path) {
            if search.tried > ISSUERS_TRIED_MAX {
                let text = format!(
                    "gave up verifying the certificate chain after trying {ISSUERS_TRIED_MAX} \
                     possible issuers"
                );
                return Err(RejectReason::Invalid(text));
            }
            return Err(search.failure.map_or(RejectReason::UnknownAuthority, |(_, why)| why));
        }
    }
    let from = path.iter().map(|it| it.not_before).fold(i64::MIN, i64::max);
    Ok(from..=path.iter().map(|it| it.not_after).fold(i64::MAX, i64::min))
}

/// The check at which an attempt to build a certificate path failed, in the order in which the
/// checks run. If all attempts fail, the error of the attempt that got furthest is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Signature,
    Issuer,
    Path,
}

struct Search<'a> {
    intermediates: &'a [Certificate],
    trusted: &'a [Certificate],
    usage: Usage,
    now: i64,
    tried: usize,
    failure: Option<(Stage, RejectReason)>,
}

impl<'a> Search<'a> {
    /// Extends `path` to a trusted certificate, depth first. Leaves it unchanged on failure.
    fn extend(&mut self, path: &mut Vec<&'a Certificate>) -> bool {
        let child = *path.last().expect("a path begins with the leaf");
        let trusted = self.trusted.iter().map(|it| (it, true));
        let candidates = trusted.chain(self.intermediates.iter().map(|it| (it, false)));
        for (issuer, is_trusted) in candidates.filter(|(it, _)| it.subject.der == child.issuer.der)
        {
            self.tried += 1;
            if self.tried > ISSUERS_TRIED_MAX {
                return false;
            }
            if path.iter().any(|it| is_same_identity(it, issuer)) {
                continue;
            }
            if let Err(why) = check_signature(child, issuer, path.len() == 1) {
                self.fail(Stage::Signature, why);
                continue;
            }
            if let Err(reason) = check_issuer(issuer, is_trusted, path.len() - 1, self.now) {
                self.fail(
                    Stage::Issuer,
                    RejectReason::Issuer { name: issuer.subject.text.clone(), reason },
                );
                continue;
            }
            path.push(issuer);
            let is_found = match is_trusted {
                true => {
                    check_path(path, self.usage).map_err(|it| self.fail(Stage::Path, it)).is_ok()
                }
                false => self.extend(path),
            };
            if is_found {
                return true;
            }
            path.pop();
        }
        false
    }

    fn fail(&mut self, stage: Stage, why: RejectReason) {
        if self.failure.as_ref().is_none_or(|(furthest, _)| stage > *furthest) {
            self.failure = Some((stage, why));
        }
    }
}

/// Whether two certificates have the same subject, key and names. Paths skip such duplicates,
/// because cross-signed copies of one CA would otherwise form loops.
fn is_same_identity(a: &Certificate, b: &Certificate) -> bool {
    a.subject.der == b.subject.der
        && a.public_key == b.public_key
        && a.extensions.names == b.extensions.names
}

fn check_signature(
    child: &Certificate,
    issuer: &Certificate,
    is_leaf: bool,
) -> Result<(), RejectReason> {
    let blame =
        |ca: &Certificate, reason| RejectReason::Issuer { name: ca.subject.text.clone(), reason };
    let key = issuer.public_key.as_ref().map_err(|error| blame(issuer, error.clone()))?;
    let scheme = child.scheme.clone().map_err(|error| match is_leaf {
        true => RejectReason::Invalid(error),
        false => blame(child, error),
    })?;
    match key.verify(scheme, &child.signed, &child.signature) {
        true => Ok(()),
        false => Err(RejectReason::IssuerKeyMismatch { issuer: issuer.subject.text.clone() }),
    }
}

/// Checks that `issuer` may sign certificates. `below` is the number of intermediate CAs between
/// `issuer` and the leaf.
fn check_issuer(
    issuer: &Certificate,
    is_trusted: bool,
    below: usize,
    now: i64,
) -> Result<(), String> {
    let extensions = &issuer.extensions;
    match extensions.is_ca {
        Some(true) => {}
        // X.509 versions 1 and 2 have no extensions, and so no CA flag. Such a certificate counts
        // as a CA if it is trusted.
        None if is_trusted && issuer.version < 3 => {}
        None => return Err("the issuer is not a CA (it has no basic constraints)".to_string()),
        Some(false) => return Err("the issuer is not a CA (CA:FALSE)".to_string()),
    }
    if extensions.forbids_signing {
        return Err("the issuer's key usage does not include keyCertSign".to_string());
    }
    if now > issuer.not_after {
        return Err(format!("the issuer's certificate expired at {}", date(issuer.not_after)));
    }
    if now < issuer.not_before {
        return Err(format!(
            "the issuer's certificate is not valid before {}",
            date(issuer.not_before)
        ));
    }
    if let Some(oid) = &extensions.unhandled_critical {
        return Err(format!(
            "the issuer's certificate has an unhandled critical extension ({oid}), which Quorate \
             does not support"
        ));
    }
    match extensions.path_length_max {
        Some(max) if below > max as usize => Err(format!(
            "the issuer's path length constraint allows at most {max} intermediate CAs below the \
             issuer, but this chain has {below}"
        )),
        _ => Ok(()),
    }
}

/// Runs the checks that need the whole path, from the leaf to a trusted certificate.
fn check_path(path: &[&Certificate], usage: Usage) -> Result<(), RejectReason> {
    for (index, certificate) in path.iter().enumerate() {
        let blame = |reason| match index {
            0 => RejectReason::Invalid(reason),
            _ => RejectReason::Issuer { name: certificate.subject.text.clone(), reason },
        };
        if certificate.extensions.forbidden_usages.contains(&usage) {
            let name = if usage == Usage::Server { "serverAuth" } else { "clientAuth" };
            return Err(blame(format!(
                "the certificate's extended key usage does not include {name}"
            )));
        }
        let Some(constraints) = &certificate.extensions.name_constraints else { continue };
        for below in &path[..index] {
            let checked = constraints.check(&below.extensions.names);
            checked.map_err(|error| blame(format!("its name constraints {error}")))?;
        }
    }
    let below_root = path.iter().rev().skip(1);
    let links: Vec<_> =
        below_root.map(|it| (&it.extensions.policies, it.subject.der == it.issuer.der)).collect();
    match policies::are_satisfied(&links) {
        true => Ok(()),
        false => Err(RejectReason::Invalid(
            "the certificate chain does not satisfy its policy constraints".to_string(),
        )),
    }
}
