//! Generates the pages of `docs/reference/` that describe the command lines, from the same
//! definitions that parse them. `tests/it/cli_reference_pages.rs` compares and rewrites the files.
//!
//! The pages name every flag and command, but leave the details of etcd's own to `--help`.

use crate::server::config::flag_table::{self, Flag, GROUPS, Support, Value};
use crate::{ctl, utl};
use clap::{Arg, Command};
use std::collections::BTreeMap;

const GENERATED: &str = "<!-- Generated from cli/src/. To update: \
                         UPDATE_DOCS=1 cargo test --features sim --test it reference_pages -->";

const FLAGS_INTRO: &str = "\
Every flag can also be set by an environment variable (`ETCD_DATA_DIR` for `--data-dir`) or in the
file named by `--config-file`. A `DURATION` has a unit: `500ms`, `10s`, `5m` or `1h30m`. A flag
without a placeholder is a boolean; turn it off with `--flag=false`. Defaults are in parentheses.

Flags with **no effect** are accepted for compatibility with etcd. Flags marked **not supported**
must keep their default value, or the member refuses to start. See also the
[configuration syntax](../deploy/configuration.md) and the
[differences from etcd](../from-etcd/compatibility.md).
";

const CTL_INTRO: &str = "\
`quorate ctl` is the client for a running Quorate or etcd cluster. It accepts etcdctl's commands and
flags, and is also installed as `quoratectl`. Add `--help` to a command for its arguments, options
and examples. On this page, defaults are in parentheses.

## Output for scripts

When piped, the `keyspace` commands print comma-separated rows, with sizes in bytes and `-` for an
unset or unknown value. They also accept `-w json`. Other commands then print objects with these
fields:

- `diagnose`: `healthy`, `members` (a count), `cluster_version`, and the lists `notes` and
  `problems`. A problem has `kind`, `problem` and `remedy`. Match on `kind`, because the wording of
  the others may change.
- `top`: one line per refresh, with a list `members`. An entry has `endpoint`, `name`, `role`, and
  either `error` or `raft_lag` (in Raft entries), `puts_per_second`, `rpcs_per_second`,
  `read_seconds` (of one linearizable read), `fsync_p99_seconds`, `used_bytes`, `quota_bytes`,
  `alarms` and `memory_bytes`. A figure that was not measured is `null`.
- `history`: `key`, `compact_revision` and a list `events`. An event has `type` (`PUT` or `DELETE`)
  and `kv`. Keys and values are base64-encoded, as in `get -w json`.
- `du`: `revision`, the totals `keys` and `bytes`, and a list `prefixes`. An entry has `prefix`,
  `keys` and `bytes`.
";

const UTL_INTRO: &str = "\
`quorate utl` works on snapshots and on the data directories of stopped members, and runs continuous
backups. It accepts etcdutl's commands and flags, and is also installed as `quorateutl`. Add `--help`
to a command for its arguments, options and examples. On this page, defaults are in parentheses.
";

/// The page of `quorate ctl` or `quorate utl`.
struct ToolPage {
    name: &'static str,
    intro: &'static str,
    /// The commands that etcd's tool has too. An entry also covers its subcommands.
    etcd_commands: &'static [&'static str],
}

const CTL: ToolPage = ToolPage {
    name: "ctl",
    intro: CTL_INTRO,
    etcd_commands: &[
        "alarm",
        "auth",
        "check",
        "compaction",
        "completion",
        "defrag",
        "del",
        "downgrade",
        "elect",
        "endpoint",
        "get",
        "lease",
        "lock",
        "make-mirror",
        "member add",
        "member list",
        "member promote",
        "member remove",
        "member update",
        "move-leader",
        "put",
        "role",
        "snapshot",
        "txn",
        "user",
        "version",
        "watch",
    ],
};

const UTL: ToolPage = ToolPage {
    name: "utl",
    intro: UTL_INTRO,
    etcd_commands: &[
        "completion",
        "defrag",
        "hashkv",
        "migrate",
        "snapshot restore",
        "snapshot status",
        "version",
    ],
};

/// Maps the description of each option to a link to the first section that has it. Many commands
/// share options, and the later ones only refer to that section.
type Described = BTreeMap<String, String>;

/// Returns the file name and content of each page.
pub fn pages() -> [(&'static str, String); 3] {
    let mut described = Described::new();
    [
        ("flags.md", flags_page()),
        ("ctl.md", CTL.render(&ctl::command(), &mut described)),
        ("utl.md", UTL.render(&utl::command(), &mut described)),
    ]
}

fn flags_page() -> String {
    let mut out = format!("# Server flags\n\n{GENERATED}\n\n{FLAGS_INTRO}");

    for (heading, flags) in GROUPS {
        let (ignored, described): (Vec<&Flag>, Vec<&Flag>) =
            flags.iter().partition(|flag| flag.support == Support::Ignored);

        out += &format!("\n## {heading}\n\n");
        out.extend(described.into_iter().map(flag_item));
        if !ignored.is_empty() {
            let names: Vec<_> = ignored.iter().map(|flag| format!("`--{}`", flag.name)).collect();
            out += &format!("- **No effect:** {}.\n", names.join(", "));
        }
    }

    let renamed = flag_table::flags().filter(|flag| flag.was_experimental);
    let renamed: Vec<_> = renamed.map(|flag| format!("`--experimental-{}`", flag.name)).collect();
    out += "\n## Experimental names\n\n";
    out +=
        &format!("These are the same as the flags without the prefix: {}.\n", renamed.join(", "));
    out
}

fn flag_item(flag: &Flag) -> String {
    let value = match flag.value {
        Value::Switch => String::new(),
        Value::Named(value) => format!(" {value}"),
    };
    let default = parenthesized(flag.default);
    let note = flag.support.note().map(|note| format!(" (**{note}**)")).unwrap_or_default();
    format!("- `--{}{value}`{default}: {}{note}\n", flag.name, sentence(flag.help))
}

/// A command without subcommands.
struct Leaf<'a> {
    /// The words that select the command, such as `member add`.
    path: String,
    command: &'a Command,
    /// Its own options, and those of its parents other than the tool itself.
    options: Vec<&'a Arg>,
}

impl ToolPage {
    fn render(&self, tool: &Command, described: &mut Described) -> String {
        let (etcd_commands, own_commands): (Vec<Leaf>, Vec<Leaf>) =
            leaves(tool, "", &[]).into_iter().partition(|leaf| self.etcd_has(&leaf.path));

        let mut out = format!("# quorate {}\n\n{GENERATED}\n\n{}", self.name, self.intro);
        out += "\n## Global options\n\n";
        out += &self.option_list("global options", &options(tool), described);

        out += &format!("\n## Commands of etcd{}\n\n", self.name);
        for leaf in etcd_commands {
            out += &format!("- `{}`: {}", usage(&leaf), about(leaf.command));
            if !leaf.options.is_empty() {
                let names: Vec<_> = leaf.options.iter().map(|arg| option_name(arg)).collect();
                out += &format!(" Options: {}.", names.join(", "));
            }
            out += "\n";
        }

        out += "\n## Commands that Quorate adds\n";
        for leaf in own_commands {
            out += &format!("\n### {}\n\n`{}`: {}\n", leaf.path, usage(&leaf), about(leaf.command));
            if !leaf.options.is_empty() {
                out += "\n";
                out += &self.option_list(&leaf.path, &leaf.options, described);
            }
        }
        out
    }

    fn etcd_has(&self, path: &str) -> bool {
        let parent = path.split_once(' ').map_or(path, |(parent, _)| parent);
        self.etcd_commands.contains(&path) || self.etcd_commands.contains(&parent)
    }

    /// Returns the list of `options` for the section with the heading `section`.
    fn option_list(&self, section: &str, options: &[&Arg], described: &mut Described) -> String {
        let link = format!("[{section}]({}.md#{})", self.name, section.replace(' ', "-"));
        let mut out = String::new();
        let mut repeated = BTreeMap::<String, Vec<String>>::new();

        for arg in options {
            let item = option_item(arg);
            match described.get(&item) {
                Some(first) => repeated.entry(first.clone()).or_default().push(option_name(arg)),
                None => {
                    out += &item;
                    described.insert(item, link.clone());
                }
            }
        }

        for (first, names) in repeated {
            out += &format!("- {}: see {first}.\n", names.join(", "));
        }
        out
    }
}

/// Returns the visible commands below `parent`. Their paths begin with `prefix`, and their options
/// with `inherited`.
fn leaves<'a>(parent: &'a Command, prefix: &str, inherited: &[&'a Arg]) -> Vec<Leaf<'a>> {
    let mut found = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{prefix}{}", command.get_name());
        let options = [inherited, &options(command)].concat();
        if command.has_subcommands() {
            found.extend(leaves(command, &format!("{path} "), &options));
        } else {
            found.push(Leaf { path, command, options });
        }
    }
    found
}

/// Returns a command's options, including those that `--help` hides.
fn options(command: &Command) -> Vec<&Arg> {
    command.get_arguments().filter(|arg| !arg.is_positional()).collect()
}

fn usage(leaf: &Leaf) -> String {
    let positionals = leaf.command.get_positionals().filter(|arg| !arg.is_hide_set());
    positionals.fold(leaf.path.clone(), |usage, arg| format!("{usage} {}", positional(arg)))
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

fn long_name(arg: &Arg) -> &str {
    arg.get_long().unwrap_or_else(|| panic!("the option {} has no long name", arg.get_id()))
}

fn option_name(arg: &Arg) -> String {
    format!("`--{}`", long_name(arg))
}

/// Returns the list item that describes an option.
fn option_item(arg: &Arg) -> String {
    let long = long_name(arg);
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let value = match arg.get_action().takes_values() {
        true if arg.is_require_equals_set() => "[=BOOL]".to_string(),
        true => format!(" {}", value_name(arg)),
        false => String::new(),
    };
    let default = match arg.get_default_values() {
        [default, ..] if !arg.is_hide_default_value_set() => {
            parenthesized(&default.to_string_lossy())
        }
        _ => String::new(),
    };

    let help = arg.get_help().unwrap_or_else(|| panic!("--{long} has no help"));
    let mut text = sentence(&help.to_string());
    if arg.is_required_set() {
        text += " Required.";
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Variable: `{}`.", variable.display());
    }

    format!("- `{short}--{long}{value}`{default}: {text}\n")
}

fn parenthesized(default: &str) -> String {
    if default.is_empty() { String::new() } else { format!(" (`{default}`)") }
}

/// Formats a help text as a Markdown sentence, with flag names as inline code.
fn sentence(help: &str) -> String {
    let mut is_in_code = false;
    let words = help.split_whitespace().map(|word| {
        let was_in_code = is_in_code;
        is_in_code ^= word.matches('`').count() % 2 == 1;
        let name = word.trim_start_matches('(').trim_end_matches([',', ';', '.', ')', ':']);
        match !was_in_code && (name.starts_with("--") || name == "*") {
            true => word.replacen(name, &format!("`{name}`"), 1),
            false => word.to_string(),
        }
    });
    format!("{}.", words.collect::<Vec<_>>().join(" ").trim_end_matches('.'))
}
