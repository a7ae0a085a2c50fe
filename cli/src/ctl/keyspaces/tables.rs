//! The output of the keyspace commands.
//!
//! Each command has two output formats. If standard output is not a terminal, it prints the rows
//! that the manual describes for scripts, so their columns and values must not change. On a
//! terminal, it prints a table with headers, readable sizes, and words in place of `-`.

use super::{ALL_REVISIONS, health};
use crate::client::output::{Format, Printable, Printer, Renderings, Table};
use crate::common::format::{human_limit, human_size};
use crate::common::terminal;
use crate::ctl::{CommandResult, Ctl};
use quorate::api::proto::quorate as pb;

const UNKNOWN: &str = "unknown";

fn is_human_readable(ctl: &Ctl) -> bool {
    terminal::stdout_is_terminal() && matches!(ctl.format, Format::Simple | Format::Table)
}

/// Prints the output of `keyspace list`, and of every command that changes a keyspace.
pub fn keyspaces(ctl: &Ctl, reply: &dyn Printable, keyspaces: &[pb::Keyspace]) -> CommandResult {
    if !is_human_readable(ctl) {
        let names = ["NAME", "PHASE", "KEYS", "REVISION", "BYTES", "QUOTA", "CLUSTER ID", "LIMITS"];
        return print(ctl, reply, &(&names, keyspaces.iter().map(script_row).collect()));
    }
    let names =
        ["NAME", "STATE", "KEYS", "REVISION", "SIZE", "QUOTA", "REPLICAS", "CLUSTER ID", "LIMITS"];
    print(ctl, reply, &(&names, keyspaces.iter().map(readable_row).collect()))
}

/// Returns the table cells for a keyspace's key count, revision and size. If no replica has
/// reported these values, each cell holds the text `missing`.
fn figures(keyspace: &pb::Keyspace, size: impl Fn(u64) -> String, missing: &str) -> [String; 3] {
    match keyspace.revision {
        0 => [missing; 3].map(String::from),
        revision => [keyspace.keys.to_string(), revision.to_string(), size(keyspace.bytes)],
    }
}

fn script_row(keyspace: &pb::Keyspace) -> Vec<String> {
    let number = |bytes: u64| bytes.to_string();
    let mut row = vec![keyspace.name.clone(), health::phase(keyspace)];
    row.extend(figures(keyspace, number, "-"));
    row.extend([
        nonzero(keyspace.quota_bytes, number, "-"),
        nonzero(keyspace.cluster_id, |id| format!("{id:016x}"), "-"),
        or(limits(keyspace, number), "-"),
    ]);
    row
}

fn readable_row(keyspace: &pb::Keyspace) -> Vec<String> {
    let mut row = vec![keyspace.name.clone(), health::phase(keyspace)];
    row.extend(figures(keyspace, |bytes| human_size(bytes, keyspace.quota_bytes), UNKNOWN));
    row.extend(match keyspace.cluster_id {
        // A cluster ID of 0 means that this keyspace was read from /metrics, which reports only its
        // name and state.
        0 => [UNKNOWN; 4].map(String::from),
        id => [
            nonzero(keyspace.quota_bytes, human_limit, "none"),
            replicas(keyspace),
            format!("{id:016x}"),
            or(limits(keyspace, |bytes| human_limit(bytes).replace(' ', "")), "none"),
        ],
    });
    row
}

fn replicas(keyspace: &pb::Keyspace) -> String {
    let count = keyspace.placement.as_ref().map_or(0, |placement| placement.copies);
    nonzero(count, |count| count.to_string(), "all")
}

/// Formats a keyspace's limits as `flag=value` pairs, omitting the limits that are not set.
fn limits(keyspace: &pb::Keyspace, size: fn(u64) -> String) -> String {
    let of = keyspace.limits.unwrap_or_default();
    let count = |limit: Option<u64>| limit.map(|count| count.to_string());
    let history = match (of.history_ms, of.history_revisions) {
        (Some(ms), _) => Some(crate::common::go_duration::text(ms)),
        (_, Some(ALL_REVISIONS..)) => Some("all".to_string()),
        (_, count) => count.map(|count| format!("{count}revisions")),
    };

    let all = [
        ("keys", count(of.keys)),
        ("leases", count(of.leases)),
        ("watchers", count(of.watchers)),
        ("requests-per-second", count(of.requests_per_second)),
        ("bytes-per-second", of.bytes_per_second.map(size)),
        ("history", history),
    ];
    let set = all.into_iter().filter_map(|(name, limit)| Some(format!("{name}={}", limit?)));
    set.collect::<Vec<_>>().join(" ")
}

/// Prints the output of `keyspace placement` and `keyspace place`.
pub fn placement(
    ctl: &Ctl,
    reply: &pb::KeyspaceListResponse,
    members: &[pb::Site],
) -> CommandResult {
    let is_readable = is_human_readable(ctl);
    let columns = if is_readable {
        ["NAME", "REPLICAS", "MEMBERS", "LEADER", "MOVING TO", "REASON"]
    } else {
        ["NAME", "COPIES", "ON", "LEADER", "MOVING TO", "WHY"]
    };
    let [no_hosts, no_leader, no_move] = if is_readable { ["all", UNKNOWN, ""] } else { ["-"; 3] };

    let names = |ids: &[u64]| {
        let named = members.iter().filter(|member| ids.contains(&member.id));
        named.map(|member| member.name.as_str()).collect::<Vec<_>>().join(" ")
    };
    let row = |keyspace: &pb::Keyspace| {
        let placement = keyspace.placement.clone().unwrap_or_default();
        vec![
            keyspace.name.clone(),
            replicas(keyspace),
            or(names(&placement.homes), no_hosts),
            or(names(&[keyspace.leader]), no_leader),
            or(names(&placement.moving_to), no_move),
            or(placement.reason, no_move),
        ]
    };

    print(ctl, reply, &(&columns, reply.keyspaces.iter().map(row).collect()))
}

/// Prints the output of `keyspace members`, `zone` and `drain`.
pub fn members(ctl: &Ctl, reply: &pb::SitesResponse) -> CommandResult {
    let [replicas, unreachable, no_zone, available] = if is_human_readable(ctl) {
        ["REPLICAS", "unreachable", "none", "available"]
    } else {
        ["COPIES", "away", "-", "-"]
    };

    let row = |member: &pb::Site| {
        let states =
            [(member.away, unreachable), (member.drained, "drained"), (member.full, "full")];
        let states: Vec<&str> =
            states.into_iter().filter_map(|(is, word)| is.then_some(word)).collect();
        vec![
            format!("{:x}", member.id),
            member.name.clone(),
            or(member.zone.clone(), no_zone),
            member.copies.to_string(),
            or(states.join(" "), available),
        ]
    };

    let columns = ["ID", "NAME", "ZONE", replicas, "STATE"];
    print(ctl, reply, &(&columns, reply.sites.iter().map(row).collect()))
}

fn or(text: String, if_empty: &str) -> String {
    if text.is_empty() { if_empty.to_string() } else { text }
}

fn nonzero(number: u64, text: fn(u64) -> String, if_zero: &str) -> String {
    if number == 0 { if_zero.to_string() } else { text(number) }
}

fn print(ctl: &Ctl, reply: &dyn Printable, table: &Table<'_>) -> CommandResult {
    let fields = |out: &mut Printer| {
        for (name, value) in table.1.iter().flat_map(|row| table.0.iter().zip(row)) {
            out.field(name, value);
        }
    };
    ctl.print(&Renderings {
        fields: Some(&fields),
        table: Some(table),
        ..Renderings::of(reply, &|out| out.rows_or_table(table))
    })
}
