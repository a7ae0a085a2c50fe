//! Combines the members' reports into one list of clients.

use quorate_etcd_api::proto::quorate as pb;
use quorate_kv::types::NodeId;
use quorate_kv::types::audit::split_address;
use std::collections::{BTreeMap, BTreeSet};

fn id_of(client: &pb::Client) -> (u64, u64) {
    client.connection.as_ref().map_or((0, 0), |it| (it.member, it.number))
}

fn address_of(client: &pb::Client) -> &str {
    client.connection.as_ref().map_or("", |it| &it.address)
}

/// Returns one row for each user of each connection and keyspace, heaviest first.
pub(super) fn merge(reports: BTreeMap<NodeId, Vec<pb::Client>>) -> Vec<pb::Client> {
    // Only a connection's own member knows whether it is still open.
    let answered = BTreeSet::from_iter(reports.keys().map(|member| member.0));
    let own_ids = reports.iter().flat_map(|(member, rows)| {
        rows.iter().map(id_of).filter(|(connected_to, _)| *connected_to == member.0)
    });
    let open = BTreeSet::from_iter(own_ids);

    let mut connected = Vec::new();
    let mut holders = Vec::new();
    let mut lease_counters = BTreeMap::new();
    for (member, rows) in reports {
        for row in rows {
            let id = id_of(&row);
            if id == (0, 0) {
                // Without a leader, each replica counts the same leases.
                let counter = *lease_counters.entry(row.keyspace.clone()).or_insert(member);
                holders.extend((counter == member).then_some(row));
            } else if open.contains(&id) || !answered.contains(&id.0) {
                connected.push(row);
            }
        }
    }

    let mut clients = join(connected);
    let closed = add_leases(&mut clients, holders);
    clients.extend(closed);
    clients.sort_by(|a, b| b.weight().total_cmp(&a.weight()).then(b.requests.cmp(&a.requests)));
    clients
}

/// Joins the rows that several members have of a client. A connection's calls without a user, such as
/// its login, count for one of its users if it has any.
fn join(mut rows: Vec<pb::Client>) -> Vec<pb::Client> {
    fn order(row: &pb::Client) -> impl Ord {
        let is_anonymous = row.user.is_empty() && !row.administrator;
        let keyspace = (row.keyspace.is_empty(), &row.keyspace);
        (id_of(row), keyspace, is_anonymous, &row.user, row.administrator)
    }
    rows.sort_by(|a, b| order(a).cmp(&order(b)));

    rows.dedup_by(|row, kept| {
        let is_anonymous = row.user.is_empty() && !row.administrator;
        let is_same_user = (&row.user, row.administrator) == (&kept.user, kept.administrator);
        let is_same = id_of(row) == id_of(kept)
            && (row.keyspace.is_empty() || row.keyspace == kept.keyspace)
            && (is_anonymous || is_same_user);
        if is_same {
            kept.add(row);
        }
        is_same
    });
    rows
}

/// Gives each client its leases. Returns those of closed connections, by user and host.
fn add_leases(clients: &mut [pb::Client], holders: Vec<pb::Client>) -> Vec<pb::Client> {
    let key_of = |row: &pb::Client| {
        let certificate = row.connection.as_ref().and_then(|it| it.certificate.as_ref());
        let certificate = certificate.map(|it| it.name.clone()).unwrap_or_default();
        (row.keyspace.clone(), row.user.clone(), certificate, address_of(row).to_string())
    };
    let mut leases = BTreeMap::new();
    for holder in holders {
        leases
            .entry(key_of(&holder))
            .and_modify(|sum: &mut pb::Client| sum.add(&holder))
            .or_insert(holder);
    }

    // Without an address, nothing says which connection a lease belongs to.
    for client in clients.iter_mut().filter(|client| !address_of(client).is_empty()) {
        client.leases = leases.remove(&key_of(client)).map_or(0, |holder| holder.leases);
    }

    let mut closed = BTreeMap::new();
    for mut holder in leases.into_values() {
        let connection = holder.connection.get_or_insert_default();
        connection.address = split_address(&connection.address).0.to_string();
        closed
            .entry(key_of(&holder))
            .and_modify(|sum: &mut pb::Client| sum.add(&holder))
            .or_insert(holder);
    }
    closed.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row((member, number): (u64, u64), port: u16, user: &str, counts: (u64, u64)) -> pb::Client {
        let address = format!("10.0.0.1:{port}");
        pb::Client {
            connection: Some(pb::ClientConnection {
                member,
                number,
                address,
                ..Default::default()
            }),
            keyspace: "shop".into(),
            user: user.into(),
            requests: counts.0,
            leases: counts.1,
            ..Default::default()
        }
    }

    #[test]
    fn forwarded_requests_and_leases_count_for_their_connection_while_it_is_open() {
        let at_host = vec![
            row((1, 7), 700, "app", (5, 0)),
            row((1, 8), 800, "gone", (9, 0)),
            row((3, 1), 100, "unconfirmed", (2, 0)),
            row((0, 0), 700, "app", (0, 30)),
            row((0, 0), 800, "gone", (0, 4)),
            row((0, 0), 801, "gone", (0, 6)),
        ];
        let at_forwarder = vec![row((1, 7), 700, "", (1, 0))];

        let merged = merge([(NodeId(1), at_forwarder), (NodeId(2), at_host)].into());
        let shown = merged.iter().map(|it| (&*it.user, address_of(it), it.requests, it.leases));
        assert_eq!(
            Vec::from_iter(shown),
            [
                ("app", "10.0.0.1:700", 6, 30),
                ("gone", "10.0.0.1", 0, 10),
                ("unconfirmed", "10.0.0.1:100", 2, 0)
            ]
        );
    }
}
