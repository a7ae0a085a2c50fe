//! Parses the command lines of `ctl` and `utl` with clap, by the rules of etcd's tools.

use super::normalize_args;
use super::terminal::shortened;
use crate::Exit;
use clap::builder::{BoolishValueParser, PathBufValueParser, Resettable, TypedValueParser as _};
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgAction, FromArgMatches};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// Parses a tool's command line. Returns `Err` with the help text or the usage error to print.
pub fn parse_command_line<T: FromArgMatches>(
    tool: clap::Command,
    args: Vec<OsString>,
) -> Result<T, Exit> {
    let error = match parse_as(tool.clone(), &args) {
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };

    // As in etcd's tools, a missing subcommand prints the help and succeeds.
    let is_help =
        !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_help {
        return Err(Exit::print(error.to_string()));
    }

    let words = args.iter().filter_map(|word| word.to_str());
    let command =
        words.fold(&tool, |command, word| command.find_subcommand(word).unwrap_or(command));

    Err(match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::MissingSubcommand, _) => Exit::print(command.clone().render_help().to_string()),
        (ErrorKind::InvalidSubcommand, Some(typed)) => {
            let typed = typed.to_string();
            let name = command.get_name();
            let suggestion =
                suggestion(&typed, command.get_subcommands().map(|one| one.get_name()));
            Exit::fail(1, format!("Error: unknown command {typed:?} for {name:?}{suggestion}\n"))
        }
        _ => Exit::fail(1, shortened(&error.to_string())),
    })
}

/// Parses arguments by the rules of Go's flags: a boolean flag accepts a value (`--prefix=false`),
/// and the last occurrence of a repeated flag wins.
pub fn parse_as<T: FromArgMatches>(
    command: clap::Command,
    args: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<T, clap::Error> {
    fn with_values(command: clap::Command, args: &[OsString]) -> clap::Command {
        // Preparing every subcommand would take longer than a request does. A name may be abbreviated.
        let is_named = |one: &&clap::Command| {
            let mut names = one.get_all_aliases().chain([one.get_name()]);
            names.any(|name| {
                args.iter().any(|arg| name.as_bytes().starts_with(arg.as_encoded_bytes()))
            })
        };
        let named = command.get_subcommands().filter(is_named);
        let names: Vec<String> = named.map(|one| one.get_name().to_string()).collect();

        // An empty variable counts as unset, as in etcdctl.
        let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
        let command = command.mut_args(|arg| {
            if arg.get_env().is_some_and(is_empty) { arg.env(Resettable::Reset) } else { arg }
        });

        let command = command.mut_args(|arg| match arg.get_action() {
            ArgAction::SetTrue => arg
                .action(ArgAction::Set)
                .num_args(0..=1)
                .require_equals(true)
                .value_name("BOOL")
                .value_parser(BoolishValueParser::new())
                .default_value("false")
                .default_missing_value("true")
                .hide_default_value(true)
                .hide_possible_values(true),
            _ if arg.get_value_parser().type_id() == std::any::TypeId::of::<bool>() => {
                arg.value_parser(BoolishValueParser::new())
            }
            _ if arg.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>() => {
                arg.value_parser(PathBufValueParser::new().try_map(refuse_dash))
            }
            _ => arg,
        });

        names.iter().fold(command, |command, name| {
            command.mut_subcommand(name, |one| with_values(one, args))
        })
    }

    let args = normalize_args::normalize(&command, args.into_iter().map(Into::into).collect());
    T::from_arg_matches(
        &with_values(command, &args).args_override_self(true).try_get_matches_from(args)?,
    )
}

/// Refuses `-` as a path, because its user expects a standard stream and not a file of that name.
pub fn refuse_dash<P: AsRef<Path>>(path: P) -> Result<P, &'static str> {
    if path.as_ref().as_os_str() == "-" {
        return Err("this cannot be standard input or output; for a file of that name, write ./-");
    }
    Ok(path)
}

/// Returns the suffix `: did you mean X?` if a known word is close to `typed`, and otherwise an
/// empty string.
pub fn suggestion<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> String {
    let nearest = known.map(|one| (strsim::damerau_levenshtein(typed, one), one)).min();
    let near = nearest.filter(|(distance, _)| *distance <= 2);
    near.map_or(String::new(), |(_, one)| format!(": did you mean {one}?"))
}
