//! The command-line programs: the server and its two tools. This crate's library is internal: it
//! exists for Quorate's binaries and tests, and any release may change it.
//!
//! `server_config` turns the server's arguments, environment and configuration file into a
//! validated `Config`. `server::logging` sets up the log output, and `server::serve` runs a member
//! with that configuration. `ctl` and `utl` implement `quoratectl` and `quorateutl`. The member's
//! own logic is in the `quorate` crate.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command-line layer runs only in a real process, with real I/O"
)]

// Declared first, because its macros replace `eprint!` and `eprintln!` in the modules below.
#[macro_use]
mod common;
mod man_pages;
#[cfg(feature = "inside")]
pub mod reference_docs;

pub mod allocator;
mod client;
pub mod ctl;
mod huge_pages;
mod output_file;
pub mod server;
pub mod signals;
pub mod utl;

use quorate::kv::types::etcd_version::{API_VERSION, ETCD_VERSION};
use quorate_engine::types::version::QUORATE_VERSION;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Maximum number of problems that are listed for a configuration.
const PROBLEMS_SHOWN_MAX: usize = 50;

/// The programs that the single binary can run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    Server,
    Ctl,
    Utl,
}

impl Tool {
    /// Decides whether to run the server, `ctl` or `utl`. The executable's name is checked first,
    /// and then the first argument. Also returns the arguments, without a leading `ctl` or `utl`.
    pub fn of(args: Vec<OsString>) -> (Tool, Vec<OsString>) {
        let name = args.first().and_then(|path| Path::new(path).file_name()?.to_str());
        match (name, args.get(1).and_then(|word| word.to_str())) {
            (Some("quoratectl" | "etcdctl"), _) => (Tool::Ctl, args),
            (Some("quorateutl" | "etcdutl"), _) => (Tool::Utl, args),
            (_, Some("ctl")) => (Tool::Ctl, [&["quorate ctl".into()], &args[2..]].concat()),
            (_, Some("utl")) => (Tool::Utl, [&["quorate utl".into()], &args[2..]].concat()),
            _ => (Tool::Server, args),
        }
    }
}

/// Returns the clap definitions of `ctl` and `utl`. Either tool needs both definitions when it
/// generates the completion script for the whole `quorate` binary.
fn tool_commands() -> man_pages::ToolCommands {
    man_pages::ToolCommands { ctl: ctl::command(), utl: utl::command() }
}

/// Returns the output of a tool's `version` command. A tool that is invoked as `etcdctl` or
/// `etcdutl` reports etcd's version, which scripts expect.
fn tool_version(args: &[OsString], ours: &str) -> String {
    let called = args.first().and_then(|path| Path::new(path).file_name()?.to_str());
    let (name, version) = match called {
        Some(name @ ("etcdctl" | "etcdutl")) => (name, ETCD_VERSION),
        _ => (ours, QUORATE_VERSION),
    };
    format!("{name} version: {version}\nAPI version: {API_VERSION}")
}

/// The server's exit code for a failure that needs an operator. A supervisor should not restart the
/// server after it.
pub const EXIT_NO_RESTART: u8 = 78;

/// The result of a process: its exit code, and the text for standard output and standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    pub code: u8,
    pub out: String,
    pub err: String,
}

impl Exit {
    pub fn print(text: impl Into<String>) -> Exit {
        Exit { code: 0, out: text.into(), err: String::new() }
    }

    pub fn fail(code: u8, text: impl Into<String>) -> Exit {
        Exit { code, out: String::new(), err: text.into() }
    }

    /// Prints the output and returns the exit code.
    pub fn finish(self) -> std::process::ExitCode {
        use std::io::Write as _;
        // Ignore a closed pipe: the exit code still reports the result.
        let _ = std::io::stdout().write_all(common::terminal::for_output(self.out).as_bytes());
        common::terminal::write_error(&self.err);
        std::process::ExitCode::from(self.code)
    }
}

/// Appends an extension to `path`, to name a partial or temporary file in the same directory.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    PathBuf::from(name)
}

/// Builds the server's configuration from its arguments (without the program name) and environment.
/// Also returns the warnings to log once logging is set up.
pub fn server_config(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(server::config::Config, Vec<String>), Exit> {
    let mut raw_flags = server::config::flags::parse(args, env)?;
    if let Some(path) = raw_flags.path("config-file") {
        raw_flags = server::config::file::read(&path, raw_flags);
    }
    let mut warnings = raw_flags.warnings.clone();
    let checked = server::config::Config::new(&raw_flags, &mut warnings);
    // Exit with 2 for a usage error, by shell convention, and with 1 for an invalid configuration,
    // as etcd does.
    let code = if raw_flags.problems.is_empty() { 1 } else { 2 };
    let escaped = |text: &String| common::go_quote::escape_controls(text, &[]);
    let warnings = warnings.iter().map(escaped).collect();
    let mut problems: Vec<String> = raw_flags.problems.iter().map(escaped).collect();
    match checked {
        Ok(config) if problems.is_empty() => {
            return Ok((config, warnings));
        }
        Ok(_) => {}
        Err(error) => problems.extend(error.to_string().lines().map(str::to_string)),
    }

    // A long list can have a problem in each of its items.
    if problems.len() > PROBLEMS_SHOWN_MAX {
        let omitted = problems.split_off(PROBLEMS_SHOWN_MAX).len();
        problems.push(format!("and {omitted} more"));
    }
    let lines: String = problems.iter().map(|problem| format!("quorate: {problem}\n")).collect();
    Err(Exit::fail(code, lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_name_or_first_argument_selects_the_tool() {
        for (args, tool, left) in [
            (&["/usr/bin/etcd", "--name=a"][..], Tool::Server, 2),
            (&["quorate"], Tool::Server, 1),
            (&["/usr/local/bin/etcdctl", "get", "a"], Tool::Ctl, 3),
            (&["quorateutl", "ctl"], Tool::Utl, 2),
            (&["./quorate", "ctl", "get", "a"], Tool::Ctl, 3),
            (&["quorate", "utl", "version"], Tool::Utl, 2),
            (&[], Tool::Server, 0),
        ] {
            let (is, args) = Tool::of(args.iter().map(OsString::from).collect());
            assert_eq!((is, args.len()), (tool, left), "{args:?}");
        }
    }
}
