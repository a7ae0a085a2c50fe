//! Prints the state of migrations.

use crate::client::CommandResult;
use crate::client::output::{Format, Printer, Renderings};
use crate::common::format::human_size;
use crate::ctl::Ctl;
use quorate::api::proto::quorate::{MigrationCheckResponse, MigrationPhase, MigrationStatus};

const COLUMNS: [&str; 6] = ["KEYSPACE", "PHASE", "REVISION", "SOURCE REVISION", "LAG", "NOTES"];
/// A keyspace with less lag has caught up. The lag starts from zero after each completed poll, so
/// it falls below this with a slow source too.
const CAUGHT_UP_MS: u64 = 500;

pub fn is_following(status: &MigrationStatus) -> bool {
    use MigrationPhase::*;
    match status.phase() {
        Copying | Following | Forwarding | Switching => true,
        NoSource | Stopped | Diverged | Primary => false,
    }
}

/// Returns whether the keyspace has a source, but waits for the operator.
pub fn is_halted(status: &MigrationStatus) -> bool {
    !is_following(status)
        && !matches!(status.phase(), MigrationPhase::NoSource | MigrationPhase::Primary)
}

pub fn has_caught_up(status: &MigrationStatus) -> bool {
    match status.phase() {
        MigrationPhase::Primary => true,
        MigrationPhase::Following | MigrationPhase::Forwarding => {
            status.caught_up && status.problem.is_empty() && status.lag_ms < CAUGHT_UP_MS
        }
        _ => false,
    }
}

pub fn why_behind(status: &MigrationStatus) -> String {
    if !status.progress.is_empty() {
        status.progress.clone()
    } else if !status.problem.is_empty() {
        status.problem.clone()
    } else if is_following(status) {
        format!("{}, at revision {} of {}", phase(status), status.revision, status.source_revision)
    } else {
        format!("{}; {}", phase(status), status.next_step)
    }
}

fn phase(status: &MigrationStatus) -> String {
    status.phase().as_str_name().to_ascii_lowercase().replace('_', " ")
}

fn lag(status: &MigrationStatus) -> String {
    if is_following(status) {
        format!("{:.3} s", status.lag_ms as f64 / 1000.0)
    } else {
        String::new()
    }
}

fn pause(status: &MigrationStatus) -> String {
    match status.pause_us {
        0 => String::new(),
        us => format!("writes waited for {:.1} ms", us as f64 / 1000.0),
    }
}

fn row(status: &MigrationStatus) -> Vec<String> {
    let pause = pause(status);
    let notes = [&status.problem, &status.progress, &pause].into_iter().chain(&status.notes);
    let notes: Vec<_> = notes.filter(|note| !note.is_empty()).map(|note| note.as_str()).collect();

    vec![
        status.keyspace.clone(),
        phase(status),
        status.revision.to_string(),
        status.source_revision.to_string(),
        lag(status),
        notes.join("; "),
    ]
}

fn describe(out: &mut Printer, status: &MigrationStatus) {
    let mut line = |name: &str, value: &str| {
        if !value.is_empty() {
            out.line(format_args!("{:<17}{value}", format!("{name}:")));
        }
    };

    line("Keyspace", &status.keyspace);
    line("Phase", &phase(status));
    line("Revision", &status.revision.to_string());

    if status.phase() != MigrationPhase::NoSource {
        let which = match status.source_keyspace.as_str() {
            "" if status.all_keyspaces => ", all keyspaces".to_string(),
            "" => String::new(),
            name => format!(", keyspace {name}"),
        };
        let endpoints = status.endpoints.join(",");
        let id = status.source_cluster_id;
        line("Source", &format!("{endpoints} (cluster {id:x}{which})"));
        line("Source revision", &status.source_revision.to_string());
        line("Lag", &lag(status));
    }

    if status.verified_revision > 0 {
        line("Data", &format!("equal at revision {}", status.verified_revision));
    }
    line("Pause", &pause(status));
    line(
        "Fence",
        match (status.fenced, status.phase()) {
            (true, MigrationPhase::Primary) => "the switch raised a CORRUPT alarm in the source",
            (true, _) => "the source may have a CORRUPT alarm, and refuse writes",
            (false, _) => "",
        },
    );

    line("Progress", &status.progress);
    line("Problem", &status.problem);
    status.notes.iter().for_each(|note| line("Note", note));
    line("Next", &status.next_step);
}

/// Prints one status in full or, if `is_list`, a row for each. JSON has one line for each.
pub fn print(ctl: &Ctl, all: &[MigrationStatus], is_list: bool) -> CommandResult {
    let Some(last) = all.last() else { return Ok(()) };
    if ctl.format == Format::Json {
        return all.iter().try_for_each(|status| ctl.print(&Renderings::of(status, &|_| {})));
    }

    let rows: Vec<_> = all.iter().map(row).collect();
    let simple = |out: &mut Printer| {
        if !is_list {
            return describe(out, last);
        }
        out.table(&COLUMNS, &rows);

        // Show only one next step: that of a keyspace that is behind, or else of one that has not
        // taken over.
        let behind = all.iter().find(|status| !has_caught_up(status));
        let not_primary = all.iter().rfind(|status| status.phase() != MigrationPhase::Primary);
        let MigrationStatus { keyspace, next_step, .. } = behind.or(not_primary).unwrap_or(last);
        if !next_step.is_empty() {
            out.line(format_args!("Next for keyspace {keyspace}: {next_step}"));
            out.line(format_args!("With --all-keyspaces, a command acts on all of them."));
        }
    };

    let table = (&COLUMNS[..], rows.clone());
    ctl.print(&Renderings { table: Some(&table), ..Renderings::of(last, &simple) })
}

pub fn print_check(ctl: &Ctl, found: &MigrationCheckResponse) -> CommandResult {
    let MigrationCheckResponse { source_cluster_id: id, version, revision, .. } = found;
    let size = human_size(found.bytes, 0);

    ctl.print(&Renderings::of(found, &|out| {
        out.line(format_args!(
            "The source is cluster {id:x} (etcd API {version}), at revision {revision}, with \
             {size} of data."
        ));
        found.notes.iter().for_each(|note| out.line(format_args!("Note: {note}")));
        out.line(format_args!(
            "The keyspace can follow it. Next: run `migrate start` with the same flags."
        ));
    }))
}
