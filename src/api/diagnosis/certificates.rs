//! Reports the certificates of members and of connected clients that are about to expire.

use super::facts::Cluster;
use super::{Diagnosis, list, printable};
use crate::api::monitoring::certificates::{EXPIRING_METRIC, EXPIRY_METRIC, OF_CLIENTS};
use crate::continuous::format_time;
use crate::telemetry::series::Series;
use std::collections::{BTreeMap, BTreeSet};

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let labels_of =
        |series: &Series| ["certificate", "keyspace"].map(|name| printable(series.label(name)));

    // For each certificate and expiry, the members that report it.
    let mut expiring = BTreeMap::<_, Vec<&str>>::new();
    for member in &cluster.responding {
        let due = member.report.series(EXPIRING_METRIC).filter(|series| series.value > 0.0);
        let due = BTreeSet::from_iter(due.map(|series| labels_of(&series)));

        for series in member.report.series(EXPIRY_METRIC).filter(|it| due.contains(&labels_of(it)))
        {
            let expiry_ms = (series.value * 1e3) as u64;
            expiring.entry((labels_of(&series), expiry_ms)).or_default().push(&member.label);
        }
    }

    for (([certificate, keyspace], expiry_ms), members) in expiring {
        let (members, time) = (list(members), format_time(expiry_ms));
        let (problem, remedy) = if certificate == OF_CLIENTS {
            (
                format!(
                    "a client of keyspace {keyspace} on {members} has a certificate that ends at {time}"
                ),
                format!(
                    "`{} client list --sort=expiry` names the client. Renew its certificate",
                    cluster.ctl()
                ),
            )
        } else {
            (
                format!("the {certificate} certificate of {members} ends at {time}"),
                "replace the file, which needs no restart".to_string(),
            )
        };
        found.add("certificate-expiring", problem, remedy + ". See docs/operate/incidents.md");
    }
}
