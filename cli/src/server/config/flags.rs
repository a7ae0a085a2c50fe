//! Parses the server's command line and `ETCD_*` environment variables into raw, unvalidated
//! values.
//!
//! The flag table (`GROUPS`) drives parsing, the environment variables and the help. The syntax is
//! that of Go's `flag` package: one dash or two, `--flag value` or `--flag=value`, no value needed
//! for a boolean flag, and the last occurrence wins. A flag can also be set as `ETCD_FLAG_NAME`,
//! but setting both is an error. Errors are collected, so that they can all be reported at once.

use super::flag_table::{Flag, GROUPS, OBSOLETE, Support, V2, Value, flags};
use super::version::version;
use crate::Exit;
use crate::common::go_duration::nanos;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::iter::Peekable;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

/// Minimum Jaro-Winkler similarity (0 to 1) for suggesting a known flag in place of a typo.
const SIMILARITY_MIN: f64 = 0.8;

/// The flags that keep someone out. A configuration file must not cancel them unnoticed.
const RESTRICTIONS: [&str; 10] = [
    "client-cert-auth",
    "trusted-ca-file",
    "client-crl-file",
    "client-cert-allowed-hostname",
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "keyspace-domain",
];

/// The raw values of the flags that were set on the command line, in the environment or in a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawFlags {
    values: BTreeMap<&'static str, String>,
    /// The exact values of path flags that are not valid UTF-8, by flag name. The `values` field
    /// holds lossy UTF-8 conversions of these paths.
    raw_paths: BTreeMap<&'static str, PathBuf>,
    /// List values from the configuration file, by flag name. They are not stored as
    /// comma-separated text, because their elements may contain commas.
    lists: BTreeMap<&'static str, Vec<String>>,
    /// The flags among `RESTRICTIONS` that were set beside a configuration file, which replaces them.
    replaced_restrictions: Vec<&'static str>,
    /// Warnings to log once logging is set up.
    pub warnings: Vec<String>,
    /// Errors that prevent startup, one sentence each.
    pub problems: Vec<String>,
}

impl RawFlags {
    /// Returns the flag's value if it was set explicitly.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns the flag's value, or its default if it was not set.
    pub fn value(&self, name: &str) -> &str {
        let default = || flags().find(|f| f.name == name).expect("a known flag").default;
        self.given(name).unwrap_or_else(default)
    }

    /// Returns the flag's value as a path, or `None` if the value is empty.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        let text = Some(self.value(name)).filter(|text| !text.is_empty());
        self.raw_paths.get(name).cloned().or(text.map(PathBuf::from))
    }

    /// Returns the non-empty elements of a list flag.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let split = || self.value(name).split(',').map(|part| part.trim().to_string()).collect();
        let mut parts = self.lists.get(name).cloned().unwrap_or_else(split);
        parts.retain(|part| !part.is_empty());
        parts
    }

    pub(crate) fn set_list(&mut self, name: &'static str, parts: Vec<String>) {
        self.set(name, parts.join(","));
        self.lists.insert(name, parts);
    }

    /// Sets a flag from an argument or an environment variable. The value must be valid UTF-8
    /// unless it is a path.
    fn set_raw(&mut self, name: &str, value: OsString) {
        let Some(flag) = find(name) else { return };

        let mut text = value.to_string_lossy().into_owned();
        match (flag.name, self.given(flag.name)) {
            // `--feature-gates` accumulates when it is repeated.
            ("feature-gates", Some(earlier)) => text = format!("{earlier},{text}"),
            // Ignore an empty value for these two flags: keep the value that was set earlier, or
            // else the default.
            ("advertise-client-urls" | "initial-advertise-peer-urls", _) if text.is_empty() => {
                text = self.value(flag.name).to_string();
            }
            _ => {}
        }
        self.set(name, text);

        if value.to_str().is_none() {
            if flag.value.is_path() {
                self.raw_paths.insert(flag.name, value.into());
            } else {
                self.problems.push(format!("--{name}: {value:?} is not valid UTF-8"));
            }
        }
    }

    /// Sets a flag by any of its names. An unknown name is ignored.
    pub(crate) fn set(&mut self, name: &str, value: String) {
        let Some(flag) = find(name) else { return };
        self.values.insert(flag.name, value);
        self.raw_paths.remove(flag.name);
        self.lists.remove(flag.name);
    }

    /// Records an error for each restriction in `replaced` that these settings from a file lack.
    pub(crate) fn check_replaced_restrictions(&mut self, replaced: &RawFlags) {
        for name in &replaced.replaced_restrictions {
            if !self.given(name).is_some_and(is_in_force) {
                self.problems.push(format!(
                    "--{name} or {} is set, but --config-file replaces all flags and variables, and \
                     the file lacks that setting: add it to the file, or remove it",
                    env_name(name)
                ));
            }
        }
    }

    /// Records an error for each unsupported flag in use, and one warning that lists the flags that
    /// have no effect.
    pub(crate) fn check_support(&mut self) {
        let mut ignored = Vec::new();
        for flag in flags() {
            let Some(value) = self.values.get(flag.name) else { continue };

            if V2.iter().any(|old| old.name == flag.name) {
                let name = flag.name;
                ignored.push(format!(
                    "--{name} is deprecated in 3.5 and will be decommissioned in 3.6."
                ));
                if flag.support == Support::Ignored {
                    continue;
                }
            }

            if !differs_from_default(flag, value) {
                continue;
            }
            match flag.support {
                Support::Implemented => {}
                Support::Ignored => ignored.push(format!("--{}", flag.name)),
                Support::Rejected(remedy) => {
                    self.problems
                        .push(format!("--{}={value} is not supported: {remedy}", flag.name));
                }
            }
        }

        if !ignored.is_empty() {
            self.warnings.push(format!("flags without effect in quorate: {}", ignored.join("; ")));
        }
    }
}

/// Returns whether `value` turns one of `RESTRICTIONS` on.
fn is_in_force(value: &str) -> bool {
    !value.is_empty() && parse_bool(value) != Some(false)
}

/// Returns whether `value` differs from the flag's default.
fn differs_from_default(flag: &Flag, value: &str) -> bool {
    let same = match flag.value {
        Value::Switch => parse_bool(value) == parse_bool(flag.default),
        Value::Named("DURATION") => nanos(value).is_some() && nanos(value) == nanos(flag.default),
        Value::Named(_) => value == flag.default,
    };
    !same
}

/// Parses a boolean in any of the spellings that Go accepts.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Finds a flag by its name or by its former `experimental-` name.
pub(crate) fn find(name: &str) -> Option<&'static Flag> {
    flags().find(|flag| flag.name == name).or_else(|| {
        let name = name.strip_prefix("experimental-")?;
        flags().find(|flag| flag.was_experimental && flag.name == name)
    })
}

/// Returns the names of all flags, including their `experimental-` aliases.
fn names() -> impl Iterator<Item = String> {
    flags().flat_map(|flag| {
        let older = flag.was_experimental.then(|| format!("experimental-{}", flag.name));
        std::iter::once(flag.name.to_string()).chain(older)
    })
}

/// Returns the flag name that is most similar to `typo`, if any is similar enough.
pub fn closest_flag(typo: &str) -> Option<String> {
    let similarity = |name: String| (strsim::jaro_winkler(typo, &name), name);
    let best = names().map(similarity).max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= SIMILARITY_MIN).then_some(best.1)
}

fn env_name(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// Parses the arguments (without the program name) and the environment. If `--config-file` is set,
/// all other flags and variables are ignored.
///
/// Returns `Err` with the text to print if the server should not start: for `--version`, for
/// `--help`, and for the etcd subcommands that Quorate does not implement.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<RawFlags, Exit> {
    let mut raw_flags = RawFlags::default();
    let mut args = args.into_iter().peekable();
    if let Some(command @ ("gateway" | "grpc-proxy")) = args.peek().and_then(|arg| arg.to_str()) {
        return Err(Exit::fail(
            1,
            format!(
                "quorate: the {command} command is not implemented: connect clients directly to \
                 the members, or run \"etcd {command} start\" from etcd 3.5 or later in front of \
                 quorate\n"
            ),
        ));
    }

    let given_names = add_args(&mut raw_flags, args)?;

    let env: Vec<(OsString, OsString)> = env.into_iter().collect();
    if raw_flags.path("config-file").is_none()
        && let Some((_, path)) = env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE")
    {
        raw_flags.set_raw("config-file", path.clone());
    }

    if raw_flags.path("config-file").is_some() {
        keep_only_config_file(&mut raw_flags, &env);
    } else {
        add_env(&mut raw_flags, &given_names, env);
        raw_flags.check_support();
    }
    Ok(raw_flags)
}

/// Returns the flag names exactly as given on the command line, with any `experimental-` prefix.
fn add_args(
    raw_flags: &mut RawFlags,
    mut args: Peekable<impl Iterator<Item = OsString>>,
) -> Result<BTreeSet<String>, Exit> {
    let mut given_names = BTreeSet::new();
    while let Some(raw) = args.next() {
        let arg = raw.to_string_lossy();

        // `--` marks the end of the flags. The server takes no positional arguments, so anything
        // after it is an error.
        if arg == "--" {
            raw_flags
                .problems
                .extend(args.by_ref().map(|arg| format!("{arg:?} is not a valid flag")));
            break;
        }

        let Some(flag) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            let is_ctl_command = crate::tool_commands().ctl.find_subcommand(&*arg).is_some();
            let hint = if is_ctl_command {
                format!(": did you mean 'quorate ctl {arg}'?")
            } else {
                String::new()
            };
            raw_flags.problems.push(format!("'{arg}' is not a valid flag{hint}"));
            continue;
        };

        let name = flag.split('=').next().unwrap_or_default();
        let value = raw.as_bytes().splitn(2, |byte| *byte == b'=').nth(1);
        let value = value.map(|value| OsStr::from_bytes(value).to_owned());
        let is_false = value.as_ref().and_then(|value| parse_bool(value.to_str()?)) == Some(false);
        match name {
            "version" if is_false => continue,
            "version" => return Err(Exit::print(version())),
            "help" | "h" => return Err(Exit::print(help())),
            _ => {}
        }

        let is_switch = match find(name) {
            Some(flag) => flag.value == Value::Switch,
            None if OBSOLETE.contains(&name) => true,
            None => {
                raw_flags.problems.push(match closest_flag(name) {
                    Some(near) => format!("unknown flag --{name}: did you mean --{near}?"),
                    None => format!("unknown flag --{name}: 'quorate --help' lists all flags"),
                });
                // Skip the unknown flag's value, so that it does not cause a second error.
                if value.is_none() {
                    args.next_if(|next| !next.to_string_lossy().starts_with('-'));
                }
                continue;
            }
        };

        let value = match value {
            Some(value) => value,
            // Accept a boolean flag's value as a separate argument (`--flag false`). Go's flag
            // parser refuses this form, but the server has no positional argument that it could be.
            None if is_switch => args
                .next_if(|next| next.to_str().and_then(parse_bool).is_some())
                .unwrap_or_else(|| "true".into()),
            None => match args.next() {
                Some(value) => value,
                None => {
                    raw_flags.problems.push(format!("--{name} needs a value"));
                    continue;
                }
            },
        };

        given_names.insert(name.to_string());
        raw_flags.set_raw(name, value);
    }
    Ok(given_names)
}

/// Drops the settings that a configuration file replaces, and remembers the restrictions among them.
fn keep_only_config_file(raw_flags: &mut RawFlags, env: &[(OsString, OsString)]) {
    let names = raw_flags.values.keys().filter(|name| **name != "config-file");
    let ignored: Vec<String> = names.map(|name| format!("--{name}")).collect();
    if !ignored.is_empty() {
        let ignored = ignored.join(", ");
        let warning = format!("--config-file is set, so these flags are ignored: {ignored}");
        raw_flags.warnings.push(warning);
    }

    let is_set = |name: &&str| {
        let variable = env.iter().find(|(variable, _)| *variable == *env_name(name));
        let value = raw_flags.given(name).or(variable.and_then(|(_, value)| value.to_str()));
        value.is_some_and(is_in_force)
    };
    raw_flags.replaced_restrictions = RESTRICTIONS.into_iter().filter(is_set).collect();

    raw_flags.values.retain(|name, _| *name == "config-file");
}

fn add_env(
    raw_flags: &mut RawFlags,
    given_names: &BTreeSet<String>,
    env: Vec<(OsString, OsString)>,
) {
    let names: BTreeMap<String, String> = names().map(|name| (env_name(&name), name)).collect();
    let by_flag: BTreeSet<&'static str> = raw_flags.values.keys().copied().collect();

    let mut set: Vec<(String, OsString)> = env
        .into_iter()
        .filter_map(|(k, v)| Some((k.into_string().ok()?, v)))
        .filter(|(k, _)| k.starts_with("ETCD_"))
        .collect();
    // Apply the `ETCD_EXPERIMENTAL_X` variables first, so that `ETCD_X` wins if both are set.
    set.sort_by_key(|(k, _)| (!k.starts_with("ETCD_EXPERIMENTAL_"), k.clone()));

    let mut unknown = Vec::new();
    for (variable, value) in set {
        let Some(name) = names.get(&variable) else {
            unknown.push(variable);
            continue;
        };
        if given_names.contains(name) {
            if find(name).is_some_and(|flag| raw_flags.given(flag.name) == value.to_str()) {
                continue;
            }
            raw_flags.problems.push(format!(
                "conflicting environment variable \"{variable}\" is shadowed by corresponding \
                 command-line flag (either unset environment variable or disable flag)"
            ));
            continue;
        }

        // An empty variable counts as unset, as in etcd.
        if value.is_empty() {
            continue;
        }

        match find(name).filter(|flag| by_flag.contains(flag.name)) {
            // The variable and a command-line flag set the same option, but only one of them uses
            // the `experimental-` name. etcd sees no conflict between the two names and starts
            // normally, so only warn.
            Some(flag) => {
                raw_flags.warnings.push(format!("{variable} is ignored: --{} is set", flag.name))
            }
            None => raw_flags.set_raw(name, value),
        }
    }

    if !unknown.is_empty() {
        raw_flags
            .warnings
            .push(format!("unrecognized environment variable: {}", unknown.join(", ")));
    }
}

const HELP_HEAD: &str = "\
Runs one member of a Quorate cluster, a key-value store that is compatible with the etcd v3 API.

Usage: quorate [flags]       Run a member
       quorate ctl --help    Client for a running cluster, like etcdctl
       quorate utl --help    Offline tools and backups, like etcdutl
       quorate --version     Print the version
       quorate --help        Print this help

Every flag can also be set by an environment variable, such as ETCD_DATA_DIR for --data-dir.
A DURATION has a unit: 500ms, 10s, 5m or 1h30m. Turn a boolean flag off with --flag=false.
Flags marked [no effect] are accepted for compatibility with etcd.
The member refuses to start if a flag marked [not supported] is set to a non-default value.
";
const HELP_INDENT: &str = "      ";
const HELP_WIDTH: usize = 100;

fn help() -> String {
    let mut out = String::from(HELP_HEAD);
    for (heading, flags) in GROUPS {
        out += &format!("\n{heading}:\n");
        for flag in *flags {
            out += &format!("  --{}", flag.name);
            if let Value::Named(value) = flag.value {
                out += &format!(" {value}");
            }
            if !flag.default.is_empty() {
                out += &format!(" (default: {})", flag.default);
            }
            if let Some(note) = flag.support.note() {
                out += &format!(" [{note}]");
            }
            out += &format!("\n{}\n", wrapped(flag.help));
        }
    }
    out
}

/// Indents a description and breaks it into lines of at most `HELP_WIDTH` columns.
fn wrapped(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + word.len() < HELP_WIDTH) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("{HELP_INDENT}{word}")),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str], env: &[(&str, &str)]) -> Result<RawFlags, Exit> {
        let env = env.iter().map(|(k, v)| (OsString::from(k), OsString::from(v)));
        parse(args.iter().map(OsString::from), env)
    }

    fn problems(args: &[&str], env: &[(&str, &str)]) -> Vec<String> {
        run(args, env).expect("nothing to print").problems
    }

    #[test]
    fn all_flag_syntaxes_are_equivalent() {
        for args in [
            &["--name=a", "--quota-backend-bytes", "-1"][..],
            &["-name", "a", "-quota-backend-bytes=-1"],
            &["--name", "x", "--name", "a", "--quota-backend-bytes=-1"],
        ] {
            let raw_flags = run(args, &[]).expect("valid");
            assert_eq!(raw_flags.given("name"), Some("a"), "{args:?}");
            assert_eq!(raw_flags.given("quota-backend-bytes"), Some("-1"), "{args:?}");
        }
        let raw_flags =
            run(&[], &[("ETCD_QUOTA_BACKEND_BYTES", "7"), ("HOME", "/")]).expect("valid");
        assert_eq!(raw_flags.value("quota-backend-bytes"), "7");
        assert_eq!(raw_flags.value("name"), "default");
        assert!(raw_flags.warnings.is_empty());
    }

    #[test]
    fn a_flag_is_known_by_the_name_it_had_as_an_experiment() {
        let progress = "watch-progress-notify-interval";
        let raw_flags =
            run(&["--experimental-watch-progress-notify-interval=5s"], &[]).expect("valid");
        assert_eq!(raw_flags.given(progress), Some("5s"));
        let both = [
            ("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "6s"),
            ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s"),
        ];
        assert_eq!(run(&[], &both).expect("valid").given(progress), Some("6s"));
        assert_eq!(problems(&["--experimental-name=a"], &[]).len(), 1);
    }

    #[test]
    fn a_config_file_overrides_flags_and_variables() {
        let args = ["--config-file=a", "--name=b"];
        let raw_flags = run(&args, &[("ETCD_NAME", "c"), ("ETCD_NOPE", "d")]).expect("valid");
        assert_eq!((raw_flags.given("config-file"), raw_flags.given("name")), (Some("a"), None));
        assert_eq!((raw_flags.warnings.len(), raw_flags.problems.len()), (1, 0));
        assert!(
            raw_flags.warnings[0].ends_with("these flags are ignored: --name"),
            "{:?}",
            raw_flags.warnings
        );
        let raw_flags = run(&["--name=b"], &[("ETCD_CONFIG_FILE", "e")]).expect("valid");
        assert_eq!((raw_flags.given("config-file"), raw_flags.given("name")), (Some("e"), None));
    }

    #[test]
    fn flag_and_variable_together_are_refused() {
        assert_eq!(
            problems(&["--name=a"], &[("ETCD_NAME", "b")]),
            ["conflicting environment variable \"ETCD_NAME\" is shadowed by corresponding \
              command-line flag (either unset environment variable or disable flag)"]
        );
    }

    #[test]
    fn unknown_variables_are_one_warning() {
        let env = [("ETCD_NOPE", "1"), ("ETCD_NAME", ""), ("ETCD_ALSO_NOT", "1")];
        let raw_flags = run(&[], &env).expect("valid");
        assert_eq!(
            raw_flags.warnings,
            ["unrecognized environment variable: ETCD_ALSO_NOT, ETCD_NOPE"]
        );
        assert_eq!(raw_flags.given("name"), None);
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let wrong = [
            "--nmae=a",
            "serve",
            "--client-certauth",
            "--zzz",
            "value-of-it",
            "--discovery=http://x",
            "--proxy=on",
            "--data-dir",
        ];
        let all = problems(&wrong, &[]);
        let parts = [
            "unknown flag --nmae: did you mean --name?",
            "'serve' is not a valid flag",
            "did you mean --client-cert-auth?",
            "unknown flag --zzz: 'quorate --help'",
            "--data-dir needs a value",
            "--discovery=http://x is not supported: list the members in --initial-cluster",
            "--proxy=on is not supported",
        ];
        assert_eq!(all.len(), parts.len(), "{all:?}");
        for (problem, part) in all.iter().zip(parts) {
            assert!(problem.contains(part), "{problem} lacks {part}");
        }
    }

    #[test]
    fn a_boolean_flag_takes_its_value_after_a_space() {
        for flag in flags().filter(|flag| flag.value == Value::Switch) {
            let name = format!("--{}", flag.name);
            for value in ["false", "F", "0", "true", "True", "1"] {
                let raw_flags = run(&[&name, value, "--name", "a", "--"], &[]).expect("valid");
                assert_eq!(raw_flags.problems, [""; 0], "{name} {value}");
                assert_eq!(
                    (raw_flags.given(flag.name), raw_flags.given("name")),
                    (Some(value), Some("a"))
                );
            }
            let raw_flags = run(&[&name, "--name", "false"], &[]).expect("valid");
            assert_eq!((raw_flags.value(flag.name), raw_flags.value("name")), ("true", "false"));
        }
        assert_eq!(problems(&["--pre-vote", "no"], &[]), ["'no' is not a valid flag"]);
    }

    #[test]
    fn ignored_flags_cause_one_warning_unless_at_their_default() {
        let raw_flags = run(&["--max-wals", "9", "--enable-pprof", "--vv"], &[]).expect("valid");
        assert_eq!(
            raw_flags.warnings,
            ["flags without effect in quorate: --enable-pprof; --max-wals"]
        );
        let defaults = [
            "--pre-vote",
            "--max-wals=5",
            "--enable-pprof=F",
            "--compaction-sleep-interval=0.01s",
            "--logger=zap",
        ];
        assert_eq!(run(&defaults, &[]).expect("valid").warnings, [""; 0]);
        // Like etcd 3.5, warn about v2 flags whatever their value.
        let raw_flags = run(&["--enable-v2=false", "--proxy=off"], &[]).expect("valid");
        assert_eq!((raw_flags.warnings.len(), raw_flags.problems.len()), (1, 0));
        for flag in ["--enable-v2", "--proxy"] {
            let expected =
                format!("{flag} is deprecated in 3.5 and will be decommissioned in 3.6.");
            assert!(raw_flags.warnings[0].contains(&expected), "{:?}", raw_flags.warnings);
        }
    }

    #[test]
    fn unimplemented_subcommands_are_reported() {
        for command in ["gateway", "grpc-proxy"] {
            let exit = run(&[command, "start", "--endpoints=x"], &[]).expect_err("not here");
            assert_eq!(exit.code, 1);
            assert!(
                exit.err.contains(&format!("the {command} command is not implemented")),
                "{}",
                exit.err
            );
        }
    }

    #[test]
    fn version_prints_etcds_lines() {
        for args in [["--version"], ["-version"]] {
            let exit = run(&args, &[]).expect_err("prints and ends");
            assert_eq!(exit.code, 0);
            let starts = [
                "etcd Version: 3.6.",
                "Git SHA: ",
                "Go Version: none (rustc ",
                "Go OS/Arch: linux/",
            ];
            for (line, start) in exit.out.lines().zip(starts) {
                assert!(line.starts_with(start), "{line}");
            }
            assert_eq!(exit.out, version());
        }
    }

    #[test]
    fn help_names_every_flag() {
        let exit = run(&["-h"], &[]).expect_err("prints and ends");
        for flag in flags() {
            assert!(exit.out.contains(&format!("--{} ", flag.name)), "{}", flag.name);
        }
    }

    #[test]
    fn the_documentation_names_every_flag() {
        let page = include_str!("../../../../docs/from-etcd/compatibility.md");
        for flag in flags() {
            assert!(page.contains(&format!("`{}`", flag.name)), "{}", flag.name);
        }
    }

    /// The flags of etcd 3.5.30, and those added in 3.6 and 3.7.
    const ETCD_FLAGS: &str = "
        advertise-client-urls auth-token auth-token-ttl auto-compaction-mode
        auto-compaction-retention auto-tls backend-batch-interval backend-batch-limit
        backend-bbolt-freelist-type bcrypt-cost bootstrap-defrag-threshold-megabytes
        cert-file cipher-suites client-cert-allowed-hostname client-cert-auth
        client-cert-file client-crl-file client-key-file cluster-active-size
        cluster-remove-delay cluster-sync-interval compact-hash-check-time
        compaction-batch-limit compaction-sleep-interval config config-file
        corrupt-check-time cors data-dir discovery discovery-cacert
        discovery-cert discovery-dial-timeout discovery-endpoints discovery-fallback
        discovery-insecure-skip-tls-verify discovery-insecure-transport
        discovery-keepalive-time discovery-keepalive-timeout discovery-key
        discovery-password discovery-proxy discovery-request-timeout discovery-srv
        discovery-srv-name discovery-token discovery-user distributed-tracing-address
        distributed-tracing-instance-id distributed-tracing-sampling-rate
        distributed-tracing-service-name downgrade-check-time election-timeout
        enable-distributed-tracing enable-grpc-gateway enable-log-rotation enable-pprof
        enable-v2 experimental-bootstrap-defrag-threshold-megabytes
        experimental-compact-hash-check-enabled experimental-compact-hash-check-time
        experimental-compaction-batch-limit experimental-compaction-sleep-interval
        experimental-corrupt-check-time experimental-distributed-tracing-address
        experimental-distributed-tracing-instance-id
        experimental-distributed-tracing-sampling-rate
        experimental-distributed-tracing-service-name experimental-downgrade-check-time
        experimental-enable-distributed-tracing experimental-enable-lease-checkpoint
        experimental-enable-lease-checkpoint-persist experimental-enable-v2v3
        experimental-initial-corrupt-check experimental-max-learners
        experimental-memory-mlock experimental-peer-skip-client-san-verification
        experimental-snapshot-catchup-entries experimental-stop-grpc-service-on-defrag
        experimental-txn-mode-write-with-shared-buffer experimental-warning-apply-duration
        experimental-warning-unary-request-duration
        experimental-watch-progress-notify-interval feature-gates force force-new-cluster
        grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout
        heartbeat-interval host-whitelist initial-advertise-peer-urls initial-cluster
        initial-cluster-state initial-cluster-token initial-election-tick-advance key-file
        listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls
        log-format log-level log-outputs log-rotation-config-json logger
        max-concurrent-streams max-learners max-request-bytes max-result-buffer
        max-retry-attempts max-snapshots max-txn-ops max-wals memory-mlock metrics name
        peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file
        peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-crl-file
        peer-election-timeout peer-heartbeat-interval peer-key-file
        peer-skip-client-san-verification peer-trusted-ca-file pre-vote proxy
        proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval
        proxy-write-timeout quota-backend-bytes raft-read-timeout raft-write-timeout
        retry-interval self-signed-cert-validity snapshot snapshot-catchup-entries
        snapshot-count socket-reuse-address socket-reuse-port strict-reconfig-check
        tls-max-version tls-min-version trusted-ca-file unsafe-no-fsync v v2-deprecation
        vv wal-dir warning-apply-duration warning-unary-request-duration
        watch-progress-notify-interval
    ";

    #[test]
    fn every_flag_of_etcd_is_known() {
        for name in ETCD_FLAGS.split_whitespace() {
            assert!(find(name).is_some() || OBSOLETE.contains(&name), "{name}");
        }
    }
}
