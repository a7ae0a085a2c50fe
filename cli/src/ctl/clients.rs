//! The `client` commands, which list, disconnect and limit the clients of the whole cluster.

use super::keyspaces::bytes;
use super::output::{Format, Renderings, Table};
use super::{CommandResult, Ctl, Failure};
use crate::common::format::human_bytes;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::clients_client::ClientsClient;
use quorate::continuous::format_time;
use quorate::kv::types::audit::split_address;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const COLUMNS: [&str; 14] = [
    "KEYSPACE",
    "USER",
    "ADDRESS",
    "MEMBER",
    "CERTIFICATE",
    "ISSUER",
    "EXPIRES",
    "USER AGENT",
    "REQUESTS",
    "REQUESTS/S",
    "BYTES",
    "BYTES/S",
    "WATCHES",
    "LEASES",
];

#[derive(Subcommand)]
pub enum Client {
    /// List the connections of all members, heaviest first, and the limits on clients
    List(List),
    /// Close the connections of a user or an address. A client that may still log in can connect again
    Disconnect(Clients),
    /// Limit the rates of a user or an address on each member, in place of any earlier limit
    #[command(group = ArgGroup::new("limit").required(true).multiple(true))]
    Limit {
        #[command(flatten)]
        clients: Clients,
        /// Maximum rate of requests
        #[arg(long, value_name = "N", group = "limit", value_parser = clap::value_parser!(u64).range(1..))]
        requests_per_second: Option<u64>,
        /// Maximum rate of bytes in writes, responses and watch events, such as 1MB
        #[arg(long, value_name = "SIZE", value_parser = bytes, group = "limit")]
        bytes_per_second: Option<u64>,
        /// Remove the limit
        #[arg(long, group = "limit", conflicts_with_all = ["requests_per_second", "bytes_per_second"])]
        remove: bool,
    },
}

#[derive(Args)]
pub struct List {
    /// What puts a client first
    #[arg(long, default_value = "load")]
    sort: Order,
    /// Add up the connections that one user has from one host
    #[arg(long)]
    sum: bool,
    /// Show only this many clients
    #[arg(long, value_name = "N")]
    top: Option<usize>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Order {
    Load,
    Watches,
    Leases,
    Expiry,
}

#[derive(Args)]
pub struct Clients {
    /// Whether NAME is a user or an address
    kind: Kind,
    /// A user's name, a certificate's common name, or an IP address with or without a port
    name: String,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    User,
    Address,
}

impl Clients {
    fn to_proto(&self) -> Option<pb::ClientName> {
        let name = self.name.clone();
        Some(match self.kind {
            Kind::User => pb::ClientName { user: name, ..Default::default() },
            Kind::Address => pb::ClientName { address: name, ..Default::default() },
        })
    }
}

impl Client {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut client = ClientsClient::new(ctl.member().await?);
        match self {
            Client::List(list) => {
                let response = client.list(pb::ClientListRequest::default()).await?;
                list.print(ctl, response.into_inner()).await
            }
            Client::Disconnect(clients) => {
                let request = pb::ClientDisconnectRequest {
                    clients: clients.to_proto(),
                    ..Default::default()
                };
                let reply = client.disconnect(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Connections closed: {}", reply.closed))?;

                if reply.shared > 0 {
                    let why = "connections that also serve another keyspace stay open, and only the \
                               cluster's administrator can close them";
                    return Err(format!("{} {why}", reply.shared).into());
                }
                check_complete(&reply.unreachable, "are still connected")
            }
            Client::Limit { clients, requests_per_second, bytes_per_second, .. } => {
                let limit = pb::ClientLimit {
                    clients: clients.to_proto(),
                    requests_per_second: requests_per_second.unwrap_or(0),
                    bytes_per_second: bytes_per_second.unwrap_or(0),
                };
                let reply = client.limit(limit.clone()).await?.into_inner();
                ctl.print_ack(&reply, format_args!("{}", describe_limit(&limit)))
            }
        }
    }
}

fn check_complete(unreachable: &[String], consequence: &str) -> CommandResult {
    if unreachable.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        1,
        format!("no answer from {}, whose clients {consequence}", unreachable.join(", ")),
    ))
}

fn describe_limit(limit: &pb::ClientLimit) -> String {
    let pb::ClientName { user, address } = limit.clients.clone().unwrap_or_default();
    let name = if user.is_empty() { format!("Address {address}") } else { format!("User {user}") };

    let (requests, bytes) = (limit.requests_per_second, human_bytes(limit.bytes_per_second));
    match (requests, limit.bytes_per_second) {
        (0, 0) => format!("{name} has no limit"),
        (_, 0) => format!("{name} is limited to {requests} requests per second"),
        (0, _) => format!("{name} is limited to {bytes} per second"),
        _ => format!("{name} is limited to {requests} requests and {bytes} per second"),
    }
}

/// A line of the list.
struct Row {
    client: pb::Client,
    connection: pb::ClientConnection,
    /// The number of open connections that the row stands for.
    connections: u64,
}

impl List {
    async fn print(&self, ctl: &Ctl, response: pb::ClientListResponse) -> CommandResult {
        let members = ctl.local_members().await?;
        let names = BTreeMap::from_iter(members.into_iter().map(|member| (member.id, member.name)));
        let member_of = |row: &Row| names.get(&row.connection.member).map_or("", String::as_str);
        let rows = self.rows(response.clients);

        if ctl.format == Format::Json {
            let limit = |limit: &pb::ClientLimit| {
                let pb::ClientName { user, address } = limit.clients.clone().unwrap_or_default();
                let pb::ClientLimit { requests_per_second, bytes_per_second, .. } = limit;
                json!({
                    "user": user,
                    "address": address,
                    "requests_per_second": requests_per_second,
                    "bytes_per_second": bytes_per_second,
                })
            };
            let report = json!({
                "clients": Vec::from_iter(rows.iter().map(|row| row.json(member_of(row)))),
                "limits": Vec::from_iter(response.limits.iter().map(limit)),
                "unreachable": response.unreachable,
            });
            say!("{report}");
        } else {
            let table: Table<'_> =
                (&COLUMNS, rows.iter().map(|row| row.cells(member_of(row))).collect());
            let simple = &|out: &mut super::output::Printer| out.table(table.0, &table.1);
            ctl.print(&Renderings { simple, table: Some(&table), ..Renderings::default() })?;
            for limit in &response.limits {
                say!("{}", describe_limit(limit));
            }
        }
        check_complete(&response.unreachable, "are missing")
    }

    fn rows(&self, clients: Vec<pb::Client>) -> Vec<Row> {
        let row = |mut client: pb::Client| {
            let connection = client.connection.take().unwrap_or_default();
            Row { connections: u64::from(connection.number > 0), client, connection }
        };
        let mut rows = Vec::from_iter(clients.into_iter().map(row));
        if self.sum {
            rows = summed(rows);
        }

        // The sorts are stable, so equal clients stay heaviest first.
        match self.sort {
            Order::Load => rows.sort_by(|a, b| b.client.weight().total_cmp(&a.client.weight())),
            Order::Watches => rows.sort_by_key(|row| Reverse(row.client.watches)),
            Order::Leases => rows.sort_by_key(|row| Reverse(row.client.leases)),
            Order::Expiry => rows.sort_by_key(|row| {
                row.connection.certificate.as_ref().map_or(i64::MAX, |it| it.not_after)
            }),
        }
        rows.truncate(self.top.unwrap_or(usize::MAX));
        rows
    }
}

/// Adds up the rows of each user, certificate and host. A sum has the user agent of its heaviest row.
fn summed(rows: Vec<Row>) -> Vec<Row> {
    let mut sums = BTreeMap::<_, Row>::new();
    for mut row in rows {
        let Row { client, connection, .. } = &mut row;
        connection.address = split_address(&connection.address).0.to_string();
        connection.member = 0;

        let certificate =
            connection.certificate.as_ref().map(|it| (it.issuer.clone(), it.serial.clone()));
        let user = (client.keyspace.clone(), client.user.clone(), client.administrator);
        let add = |sum: &mut Row| {
            sum.client.add(&row.client);
            sum.connections += row.connections;
        };
        sums.entry((user, certificate, row.connection.address.clone()))
            .and_modify(add)
            .or_insert(row);
    }
    sums.into_values().collect()
}

impl Row {
    /// The certificate of a closed connection is known only by its name.
    fn expiry(&self) -> Option<String> {
        let seconds = self.connection.certificate.as_ref()?.not_after;
        (seconds > 0).then(|| format_time(seconds.unsigned_abs() * 1_000).replace(".000", ""))
    }

    fn cells(&self, member: &str) -> Vec<String> {
        let Row { client, connection, connections } = self;
        let certificate = connection.certificate.clone().unwrap_or_default();
        let role = if client.administrator { " (administrator)" } else { "" };
        let count = match connections {
            0 => " (closed)".to_string(),
            1 => String::new(),
            _ => format!(" ({connections} connections)"),
        };

        vec![
            client.keyspace.clone(),
            format!("{}{role}", client.user),
            format!("{}{count}", connection.address),
            member.to_string(),
            certificate.name,
            certificate.issuer,
            self.expiry().unwrap_or_default(),
            connection.user_agent.chars().take(40).collect(),
            client.requests.to_string(),
            format!("{:.0}", client.requests_per_second),
            human_bytes(client.bytes),
            human_bytes(client.bytes_per_second as u64),
            client.watches.to_string(),
            client.leases.to_string(),
        ]
    }

    fn json(&self, member: &str) -> Value {
        let Row { client, connection, connections } = self;
        let certificate = connection.certificate.as_ref().map(|it| {
            json!({ "name": it.name, "issuer": it.issuer, "serial": it.serial, "expires": self.expiry() })
        });

        json!({
            "keyspace": client.keyspace,
            "user": client.user,
            "administrator": client.administrator,
            "address": connection.address,
            "member": member,
            "connections": connections,
            "opened": (*connections > 0).then(|| format_time(connection.opened_ms)),
            "certificate": certificate,
            "user_agent": connection.user_agent,
            "requests": client.requests,
            "requests_per_second": client.requests_per_second,
            "bytes": client.bytes,
            "bytes_per_second": client.bytes_per_second,
            "watches": client.watches,
            "leases": client.leases,
        })
    }
}
