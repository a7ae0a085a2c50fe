//! Generates the pages of `docs/reference/` that describe the command lines, from the same
//! definitions that parse them. `tests/it/cli_reference_pages.rs` compares and rewrites the files.

use crate::server::config::flag_table::{GROUPS, Value};
use crate::{ctl, utl};
use clap::{Arg, Command};

const GENERATED: &str = "<!-- Generated from cli/src/. To update: \
                         UPDATE_DOCS=1 cargo test --features sim --test it reference_pages -->";

const FLAGS_INTRO: &str = "\
Every flag can also be set by an environment variable (`ETCD_DATA_DIR` for `--data-dir`) or in the
file named by `--config-file`. A `DURATION` has a unit: `500ms`, `10s`, `5m` or `1h30m`. A flag
that is listed without a value is a boolean; turn it off with `--flag=false`.

Flags marked **no effect** are accepted for compatibility with etcd. Flags marked **not supported**
must keep their default value, or the member refuses to start.
[Configuration syntax](../deploy/configuration.md) describes the format of flag values and of the
configuration file. [Compatibility](../from-etcd/compatibility.md) lists the differences from etcd.
";

const CTL_INTRO: &str = "\
`quorate ctl` is the client for a running Quorate or etcd cluster. It accepts etcdctl's commands and
flags, and is also installed as `quoratectl`.

On a terminal, the `keyspace` commands print tables with headers and readable sizes. When
their output is piped or redirected, they print one comma-separated row per line. In those rows,
sizes are in bytes, and `-` stands for an unset or unknown value. Scripts can also use `-w json`.

With `-w json`, the commands below print the following JSON:

| command | fields |
|---|---|
| `diagnose` | A JSON object with `healthy`, `members` (a count), `cluster_version`, and the lists `notes` and `problems`. Each problem has the fields `kind`, `problem` and `remedy`. Scripts should match on `kind`, because the wording of the other two fields may change |
| `top` | One JSON object per refresh, on one line, with a list `members`. Each entry has the fields `endpoint`, `name` and `role`. If the member could not be queried, the entry also has `error`. Otherwise it has `raft_lag` (in Raft entries), `puts_per_second`, `rpcs_per_second`, `read_seconds` (latency of one linearizable read), `fsync_p99_seconds`, `used_bytes`, `quota_bytes`, `alarms` and `memory_bytes`. A figure that was not measured is `null` |
| `history` | A JSON object with `key`, `compact_revision` and a list `events`. Each event has `type` (`PUT` or `DELETE`) and `kv` (the key-value pair). Keys and values are base64-encoded, as in `get -w json` |
| `du` | A JSON object with `revision`, `keys` (total number of keys), `bytes` (their total size) and a list `prefixes`. Each entry of the list has the fields `prefix`, `keys` and `bytes` |
";

const UTL_INTRO: &str = "\
`quorate utl` works on snapshots and on the data directories of stopped members, and runs continuous
backups. It accepts etcdutl's commands and flags, and is also installed as `quorateutl`.
";

/// Returns the file name and content of each page.
pub fn pages() -> [(&'static str, String); 3] {
    [
        ("flags.md", flags()),
        ("ctl.md", tool("quorate ctl", CTL_INTRO, &ctl::command())),
        ("utl.md", tool("quorate utl", UTL_INTRO, &utl::command())),
    ]
}

fn flags() -> String {
    let mut out = format!("# Server flags\n\n{GENERATED}\n\n{FLAGS_INTRO}");
    for (heading, flags) in GROUPS {
        out += &format!("\n## {heading}\n\n| flag | default | description |\n|---|---|---|\n");
        for flag in *flags {
            let value = match flag.value {
                Value::Switch => String::new(),
                Value::Named(value) => format!(" {value}"),
            };
            let mut text = sentence(flag.help);
            if flag.was_experimental {
                text += &format!(" Also accepted as `--experimental-{}`.", flag.name);
            }
            if let Some(note) = flag.support.note() {
                text += &format!(" (**{note}**)");
            }
            out += &format!("| `--{}{value}` | {} | {text} |\n", flag.name, code(flag.default));
        }
    }
    out
}

fn tool(name: &str, intro: &str, tool: &Command) -> String {
    let mut out =
        format!("# {name}\n\n{GENERATED}\n\n{intro}\n| command | description |\n|---|---|\n");
    for command in visible(tool) {
        let word = command.get_name();
        out += &format!("| [`{word}`](#{word}) | {} |\n", about(command));
    }
    out += &format!("\n## Global options\n{}", arguments(tool));
    for command in visible(tool) {
        section(&mut out, (name, tool.get_name()), "", command);
    }
    out
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

/// Appends the Markdown sections for `command` and its subcommands to `out`. `names` holds two
/// names of the tool: the one to print on the page, and the one that the help examples use.
fn section(out: &mut String, names: (&str, &str), parent: &str, command: &Command) {
    let path = format!("{parent}{}", command.get_name());
    let level = if parent.is_empty() { "##" } else { "###" };
    let text = command.get_long_about().map_or_else(|| about(command), ToString::to_string);
    *out += &format!("\n{level} {path}\n\n{text}\n");
    if !command.has_subcommands() {
        let positionals = command.get_positionals().filter(|arg| !arg.is_hide_set());
        let usage: String = positionals.map(|arg| format!(" {}", positional(arg))).collect();
        *out += &format!("\nUsage: `{} {path} [OPTIONS]{usage}`\n", names.0);
    }
    *out += &arguments(command);
    if let Some(more) = command.get_after_help().filter(|_| !command.has_subcommands()) {
        let more = more.to_string().replace(&format!("  {} ", names.1), &format!("{} ", names.0));
        *out += &format!("\n```text\n{}\n```\n", more.replace("Examples:\n", "").trim());
    }
    for subcommand in visible(command) {
        section(out, names, &format!("{path} "), subcommand);
    }
}

fn about(command: &Command) -> String {
    let about = command.get_about();
    sentence(&about.unwrap_or_else(|| panic!("{} has no help", command.get_name())).to_string())
}

fn value_name(arg: &Arg) -> String {
    let named = arg.get_value_names().and_then(<[_]>::first);
    named.map_or_else(|| arg.get_id().as_str().to_uppercase(), ToString::to_string)
}

fn positional(arg: &Arg) -> String {
    // Show a list argument as required even if clap considers it optional. Some commands declare it
    // optional only so that they can count the arguments themselves and report etcdctl's errors.
    let is_list = matches!(arg.get_action(), clap::ArgAction::Append);
    match value_name(arg) {
        name if arg.is_last_set() => format!("[-- {name}]"),
        name if arg.is_required_set() || is_list => name,
        name => format!("[{name}]"),
    }
}

/// Returns the table of a command's arguments and options, including options that `--help` hides.
fn arguments(command: &Command) -> String {
    let listed = command.get_arguments().filter(|arg| !(arg.is_positional() && arg.is_hide_set()));
    let rows: String = listed.map(|arg| row(command, arg)).collect();
    match rows.is_empty() {
        true => rows,
        false => format!("\n| argument | default | description |\n|---|---|---|\n{rows}"),
    }
}

fn row(command: &Command, arg: &Arg) -> String {
    let name = match arg.get_long() {
        None => value_name(arg),
        Some(long) => {
            let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
            let value = match arg.get_action().takes_values() {
                true if arg.is_require_equals_set() => "[=BOOL]".to_string(),
                true => format!(" {}", value_name(arg)),
                false => String::new(),
            };
            format!("{short}--{long}{value}")
        }
    };
    let help =
        arg.get_help().unwrap_or_else(|| panic!("{name} of {} has no help", command.get_name()));
    let mut text = sentence(&help.to_string());
    let choices: Vec<String> =
        arg.get_possible_values().iter().map(|value| code(value.get_name())).collect();
    if !choices.is_empty() && !arg.is_require_equals_set() && arg.get_action().takes_values() {
        text += &format!(" One of {}.", choices.join(", "));
    }
    if arg.is_required_set() && !arg.is_positional() {
        text += " Required.";
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Variable: `{}`.", variable.display());
    }
    let default = arg.get_default_values().first().filter(|_| !arg.is_hide_default_value_set());
    let default = default.map(|value| code(&value.to_string_lossy())).unwrap_or_default();
    format!("| `{name}` | {default} | {text} |\n")
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

/// Formats a help text as a Markdown sentence, with flag names as inline code.
fn sentence(help: &str) -> String {
    let mut is_in_code = false;
    let words = help.split_whitespace().map(|word| {
        let was_in_code = is_in_code;
        is_in_code ^= word.matches('`').count() % 2 == 1;
        let name = word.trim_start_matches('(').trim_end_matches([',', ';', '.', ')', ':']);
        match !was_in_code && (name.starts_with("--") || name == "*") {
            true => word.replacen(name, &code(name), 1),
            false => word.replace('|', "\\|"),
        }
    });
    format!("{}.", words.collect::<Vec<_>>().join(" ").trim_end_matches('.'))
}
