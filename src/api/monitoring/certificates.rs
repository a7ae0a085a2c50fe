//! The metrics for the expiry of a member's certificates, and of those of its connected clients.

use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use quorate_engine::tls::stream::CertificateSummary;
use quorate_engine::tls::{Port, TlsContext};
use quorate_kv::types::GroupId;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use std::collections::BTreeMap;
use std::sync::Arc;

pub const EXPIRY_METRIC: &str = "quorate_certificate_expiry_timestamp_seconds";
pub const EXPIRING_METRIC: &str = "quorate_certificate_expiring";
/// The label `certificate` of the connected clients.
pub const OF_CLIENTS: &str = "connected-client";

const WARNING_SECONDS: i64 = 30 * 86_400;

/// When a certificate is due for renewal, and when it expires, in seconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Deadlines {
    due: i64,
    expiry: i64,
}

impl Deadlines {
    /// Tools renew a short-lived certificate when a third of its time is left, so that is no problem yet.
    fn new(not_before: i64, not_after: i64) -> Deadlines {
        let warning = WARNING_SECONDS.min(not_after.saturating_sub(not_before) / 5);
        Deadlines { due: not_after.saturating_sub(warning), expiry: not_after }
    }

    fn of(certificate: &CertificateSummary) -> Deadlines {
        Deadlines::new(certificate.not_before, certificate.not_after)
    }
}

/// Writes the series of the keyspace of `node`. The default keyspace reports all.
pub fn write(page: &mut Page, node: &NodeHandle, tls: &[(Port, Arc<TlsContext>)]) {
    let now = (node.wall_ms() / 1_000) as i64;
    let mut series = Vec::new();

    for (port, context) in tls.iter().filter(|_| node.is_default()) {
        let [own, ca] = match port {
            Port::Clients => ["client-port", "client-port-ca"],
            Port::Peers => ["peer-port", "peer-port-ca"],
        };
        let first = context.own_certificates().iter().map(Deadlines::of).min();
        series.extend(first.map(|it| (own, DEFAULT_KEYSPACE, it)));

        // A CA that has expired beside one that has not is only left over.
        let trusted = context.trusted_certificates();
        let first = trusted.iter().map(Deadlines::of).min_by_key(|it| (it.expiry < now, *it));
        series.extend(first.map(|it| (ca, DEFAULT_KEYSPACE, it)));
    }

    let root = node.cluster_state();
    for (group, first) in of_clients(node) {
        let listed = root.catalogue.groups.get(&group).map(|it| it.keyspace.name.as_str());
        let name = listed.or((group == GroupId::ROOT).then_some(DEFAULT_KEYSPACE));
        let name = name.filter(|_| node.is_default() || group == node.group());
        series.extend(name.map(|name| (OF_CLIENTS, name, first)));
    }

    let help = "When the certificate expires that must be renewed first, in seconds since the Unix \
                epoch. The certificate label is client-port or peer-port for this member's own, \
                client-port-ca or peer-port-ca for its trusted CAs, and connected-client for those \
                of a keyspace's clients.";
    page.family(EXPIRY_METRIC, Type::Gauge, help);
    for (certificate, keyspace, first) in &series {
        let labels = [("certificate", *certificate), ("keyspace", keyspace)];
        page.value(EXPIRY_METRIC, &labels, first.expiry);
    }

    let help = "1 if that certificate has less than 30 days and less than a fifth of its lifetime \
                left, otherwise 0.";
    page.family(EXPIRING_METRIC, Type::Gauge, help);
    for (certificate, keyspace, first) in &series {
        let labels = [("certificate", *certificate), ("keyspace", keyspace)];
        page.value(EXPIRING_METRIC, &labels, u8::from(first.due <= now));
    }
}

/// Returns the first deadlines among the connected clients of each keyspace.
fn of_clients(node: &NodeHandle) -> BTreeMap<GroupId, Deadlines> {
    let mut first = BTreeMap::new();
    for connection in node.own_connections() {
        let Some(certificate) = connection.certificate() else { continue };
        let deadlines = Deadlines::new(certificate.not_before, certificate.not_after);

        // A scraper makes no call, and counts for the default keyspace.
        let mut groups = Vec::from_iter(connection.clients().into_iter().map(|(group, _)| group));
        groups.extend(groups.is_empty().then_some(GroupId::ROOT));
        for group in groups {
            let known = first.entry(group).or_insert(deadlines);
            *known = deadlines.min(*known);
        }
    }
    first
}
