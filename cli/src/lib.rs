//! What an operator types and reads: the server's flags and log, and the two tools.
//!
//! `table` names the flags, `flags` is what was typed, `file` what a file says instead, `config` what it means once checked,
//! `logging` how the server speaks. `ctl` and `utl` are the commands of `quoratectl` and `quorateutl`. Nothing here knows
//! how a member works: the server's `main` takes a `Config` and builds one.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command line is the outermost shell: it runs in a real process only"
)]

// First, because its macros replace standard ones in the modules below.
#[macro_use]
mod terminal;

pub mod alone;
mod auth_token;
mod checks;
mod command_line;
pub mod config;
pub mod ctl;
mod discovery;
mod doors;
mod duration;
mod examples;
mod file;
pub mod flags;
mod go_number;
mod go_text;
pub mod logging;
mod manual;
mod memory;
mod print;
mod progress;
#[cfg(feature = "inside")]
pub mod reference;
mod rotate;
mod security;
pub mod serve;
mod story;
mod systemd;
mod table;
pub mod utl;
mod yaml;

use quorate::types::version::{API_VERSION, ETCD_VERSION, QUORATE_VERSION};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// What a process of the one binary is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    Server,
    Ctl,
    Utl,
}

impl Tool {
    /// By the name it was started with, or by its first argument, which is then left out.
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

/// What a tool says of its version: scripts that call it by etcd's name look for etcd's.
fn tool_version(args: &[OsString], ours: &str) -> String {
    let called = args.first().and_then(|path| Path::new(path).file_name()?.to_str());
    let (name, version) = match called {
        Some(name @ ("etcdctl" | "etcdutl")) => (name, ETCD_VERSION),
        _ => (ours, QUORATE_VERSION),
    };
    format!("{name} version: {version}\nAPI version: {API_VERSION}")
}

/// A server's exit code when nobody should start it again before a person has looked.
pub const FINAL: u8 = 78;

/// Why the process ends before it served: what it prints, and its exit code.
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

    /// Prints what there is to print and gives the process its code.
    pub fn finish(self) -> std::process::ExitCode {
        use std::io::Write as _;
        // A closed pipe is the reader's choice; the code still tells how it went.
        let _ = std::io::stdout().write_all(terminal::for_output(self.out).as_bytes());
        terminal::write_error(&self.err);
        std::process::ExitCode::from(self.code)
    }
}

/// The file of the same name with one more ending, for what is not complete or only needed for a while.
fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(ending);
    PathBuf::from(name)
}

/// The server's configuration from its arguments (without the program's name) and environment,
/// and what should be logged as a warning once there is a log.
pub fn server_config(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(config::Config, Vec<String>), Exit> {
    let mut typed = flags::parse(args, env)?;
    if let Some(path) = typed.path("config-file") {
        typed = file::read(&path, typed);
    }
    let mut warnings = typed.warnings.clone();
    let checked = config::Config::new(&typed, &mut warnings);
    // The shell's word for a wrong call, and etcd's for settings that do not go together.
    let code = if typed.problems.is_empty() { 1 } else { 2 };
    let escaped = |text: &String| go_text::escape_controls(text, &[]);
    let warnings = warnings.iter().map(escaped).collect();
    let mut problems: Vec<String> = typed.problems.iter().map(escaped).collect();
    match checked {
        Ok(config) if problems.is_empty() => return Ok((config, warnings)),
        Ok(_) => {}
        Err(error) => problems.extend(error.to_string().lines().map(str::to_string)),
    }
    let lines: String = problems.iter().map(|problem| format!("quorate: {problem}\n")).collect();
    Err(Exit::fail(code, lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_what_it_is_called() {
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
