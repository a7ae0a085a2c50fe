//! `quoratectl`, the client for a running cluster. Its commands, flags, output and exit codes match
//! etcdctl 3.6.
//!
//! This file has the list of commands and their shared helpers. Each group of commands is
//! implemented in its own file, together with its output formatting.

/// Like `println!`, but returns from the calling function on an error. If the pipe is closed, the
/// command exits silently.
macro_rules! say {
    ($($text:tt)*) => {
        $crate::ctl::say_line(format_args!($($text)*))?
    };
}

mod audit;
mod auth;
mod calls;
mod changes;
mod clients;
mod diagnose;
mod du;
mod endpoints;
mod history;
mod keyspaces;
mod kubernetes;
mod kv;
mod leases;
mod load_test;
mod locks;
mod long_operations;
mod maintenance;
mod members;
mod migrate;
mod mirror;
mod moment;
mod revert;
mod scrub;
pub(super) mod snapshot;
mod survey;
mod top;
mod txn;
mod upgrade;
mod watch;

use super::Exit;
use super::common::parse_args::{parse_as, parse_command_line, suggestion};
use super::common::{help_examples, terminal};
use super::utl::SnapshotFile;
use crate::client::{
    BAD_CONNECTION, CommandResult, Failure, INTERRUPTED, INVALID_INPUT, IO, UNSUPPORTED,
    connection, output, password, text,
};
use crate::man_pages;
use crate::signals::interrupted;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use connection::{ClientChannel, Connection};
use output::{Format, Printable, Renderings};
use password::Input;
use std::ffi::OsString;
use std::fmt::Arguments;
use std::future::Future;
use std::pin::Pin;

const EXAMPLES: &str = "\
Examples:
  quoratectl put greeting hello
  quoratectl get --prefix config/ -w json
  quoratectl --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert me.crt --key me.key member list
  quoratectl snapshot save backup.db

Every global option can also be set by an environment variable, such as ETCDCTL_ENDPOINTS for
--endpoints. The variable for --keyspace is QUORATE_KEYSPACE.";

#[derive(Parser)]
#[command(name = "quoratectl", after_help = EXAMPLES)]
#[command(about = "Command-line client for a running Quorate or etcd cluster")]
#[command(infer_subcommands = true)]
struct Cli {
    #[command(flatten)]
    ctl: Ctl,
    #[command(subcommand)]
    command: Command,
}

/// The options that all commands share, and the command to run.
#[derive(Args, Clone)]
struct Ctl {
    #[command(flatten, next_help_heading = "Global options")]
    connection: Connection,
    /// Output format: simple, fields, json, protobuf or table
    #[arg(short, long, global = true, default_value = "simple", env = "ETCDCTL_WRITE_OUT")]
    #[arg(value_name = "FORMAT")]
    write_out: String,
    /// Print keys, values and IDs in hexadecimal
    #[arg(long, global = true, env = "ETCDCTL_HEX")]
    hex: bool,
    /// Print the effective global options to standard error
    #[arg(long, global = true, env = "ETCDCTL_DEBUG")]
    debug: bool,
    #[arg(skip)]
    format: Format,
    /// Whether the command takes longer with more data or needs many syncs, and the user has set no timeout for it.
    #[arg(skip)]
    is_long: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Get a key, or the keys in the range [KEY, END)
    Get(kv::Get),
    /// Set the value of a key
    Put(kv::Put),
    /// Delete a key, or the keys in the range [KEY, END), and print the number deleted
    Del(kv::Del),
    /// Read a transaction from standard input and execute it atomically
    #[command(long_about = txn::HELP)]
    Txn(txn::Txn),
    /// Compact the key history: discard old versions of keys before a revision
    Compaction(kv::Compaction),
    /// Watch a key, or the keys in the range [KEY, END), and print each change
    Watch(watch::Watch),
    /// Grant, renew, inspect and revoke leases
    #[command(subcommand)]
    Lease(leases::Lease),
    /// List, add, promote, update, remove and replace cluster members
    #[command(subcommand)]
    Member(members::Member),
    /// Transfer leadership to another member
    MoveLeader(members::MoveLeader),
    /// Show the health, status or hash of each endpoint
    Endpoint(endpoints::Endpoint),
    /// List and clear alarms (NOSPACE, CORRUPT)
    #[command(subcommand)]
    Alarm(maintenance::Alarm),
    /// Defragment the store of each endpoint, returning free space to the file system
    Defrag(maintenance::Defrag),
    /// Make each endpoint read its whole store and WAL and repair any damage. The exit code is 1 if damage remains
    Scrub(scrub::Scrub),
    /// Validate, start or cancel a downgrade to an older etcd version. These commands do not change
    /// the release that a Quorate member runs. To manage Quorate releases, use the `upgrade`
    /// commands
    #[command(subcommand)]
    Downgrade(maintenance::Downgrade),
    /// Save, inspect and restore snapshots
    // Without this alias, the abbreviation `s` would also match `scrub`.
    #[command(subcommand, alias = "s")]
    Snapshot(Snapshot),
    /// Enable, disable or show the status of authentication
    // Without this alias, the abbreviation `au` would also match `audit`.
    #[command(subcommand, alias = "au")]
    Auth(auth::Auth),
    /// Manage users
    #[command(subcommand)]
    User(auth::User),
    /// Manage roles and their permissions
    // Without this alias, the abbreviation `r` would also match `revert`.
    #[command(subcommand, alias = "r")]
    Role(auth::Role),
    /// Acquire a named lock and hold it until interrupted. If a command is given, run it and
    /// release the lock when it exits
    Lock(locks::Lock),
    /// Campaign in a leader election, or observe it
    Elect(locks::Elect),
    /// Manage named keyspaces: isolated key-value stores that share the cluster's members
    #[command(subcommand)]
    Keyspace(keyspaces::Keyspace),
    /// Copy keys to another cluster, then keep mirroring their changes
    MakeMirror(mirror::MakeMirror),
    /// Run load tests against the cluster
    #[command(subcommand)]
    Check(load_test::Check),
    /// Show each member's role, load, latency and size, refreshed periodically
    Top(top::Top),
    /// Check the cluster for problems and suggest a fix for each. The exit code is 1 if a problem is found
    Diagnose(diagnose::Diagnose),
    /// Show or finalize an upgrade to a newer Quorate release
    #[command(subcommand)]
    Upgrade(upgrade::Upgrade),
    /// Move a running etcd cluster to Quorate, or keep a standby of another cluster
    #[command(subcommand)]
    Migrate(migrate::Migrate),
    /// Show the number and size of keys and of their old versions, grouped by key prefix
    Du(du::Du),
    /// Show the changes of a key or a prefix, with their times and authors
    History(history::History),
    /// Return a prefix to an earlier state, or undo one revision. Without --yes, it only shows what
    /// would change. The exit code is 1 if a key could not be reverted
    Revert(revert::Revert),
    /// Print every change of keys, users, roles, members, keyspaces and limits as a line of JSON,
    /// with its time and author, and without values
    Audit(audit::Audit),
    /// List, disconnect and limit the connected clients
    #[command(subcommand)]
    Client(clients::Client),
    /// Print the version
    Version,
    /// Print a shell completion script
    Completion(man_pages::Completion),
    /// Print the global options
    #[command(hide = true)]
    Options,
}

#[derive(Subcommand)]
enum Snapshot {
    #[command(flatten)]
    Cluster(snapshot::Snapshot),
    #[command(flatten)]
    File(SnapshotFile),
}

fn say_line(line: Arguments<'_>) -> CommandResult {
    use std::io::Write as _;
    writeln!(std::io::stdout(), "{}", terminal::line_for_output(line.to_string()))
        .map_err(Failure::from)
}

/// Prints text whose line feeds are all the tool's own.
fn say_lines(text: &str) -> CommandResult {
    text.split('\n').try_for_each(|line| say_line(format_args!("{line}")))
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        failure.text
    }
}

/// Runs `quoratectl` with `args`, whose first element is the program name. Returns the exit code
/// and any output that remains to be printed.
pub fn run(args: Vec<OsString>) -> Exit {
    if args.get(1).is_some_and(|first| first == locks::supervisor::ARGUMENT) {
        return exit_of(wait_for(Box::pin(locks::supervisor::main(&args[2..]))));
    }

    let version = super::tool_version(&args, "quoratectl");
    let has_timeout = long_operations::has_timeout(&args);
    let mut cli: Cli = match parse_command_line(command(), args) {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    cli.ctl.is_long = !has_timeout && cli.command.is_long();

    let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    unknown_variables(variables).iter().for_each(|line| eprintln!("{line}"));

    exit_of(cli.run(&version))
}

fn exit_of(result: CommandResult) -> Exit {
    match result {
        Ok(()) => Exit::print(""),
        Err(Failure { code, text }) if text.is_empty() => Exit::fail(code, ""),
        Err(Failure { code, text }) => Exit::fail(code, terminal::error_line(&text)),
    }
}

/// Returns the clap definition of `quoratectl`, including its examples.
pub fn command() -> clap::Command {
    help_examples::add_examples(Cli::command(), help_examples::CTL)
}

/// Returns a warning for each `ETCDCTL_*` environment variable that the tool does not read.
fn unknown_variables(set: impl Iterator<Item = String>) -> Vec<String> {
    let command = Cli::command();
    let known = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
    let known: Vec<&str> =
        known.chain(["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"]).collect();

    let unknown = set.filter(|name| name.starts_with("ETCDCTL_") && !known.contains(&&name[..]));
    let warning = |name: String| {
        let ours = name.replace("ETCDCTL_KEYSPACE", "QUORATE_KEYSPACE");
        format!(
            "Warning: ignoring unknown environment variable {name}{}",
            suggestion(&ours, known.iter().copied())
        )
    };
    unknown.map(warning).collect()
}

/// Parses a line of input to `txn` or `watch --interactive`.
fn parse<T: CommandFactory + FromArgMatches>(
    args: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<T, clap::Error> {
    parse_as(T::command(), args)
}

impl Command {
    /// Returns whether the command takes longer with more data, or needs many syncs.
    fn is_long(&self) -> bool {
        match self {
            Command::Defrag(_) | Command::Keyspace(keyspaces::Keyspace::Create { .. }) => true,
            Command::Compaction(compaction) => compaction.physical,
            Command::Endpoint(endpoint) => endpoint.is_hash(),
            _ => false,
        }
    }

    /// Returns whether standard input is free for a password, or `None` if the command connects to
    /// no member and so needs none.
    fn password_input(&self) -> Option<Input> {
        match self {
            Command::Version
            | Command::Completion(_)
            | Command::Options
            | Command::Snapshot(Snapshot::File(_)) => None,
            Command::Defrag(defrag) if defrag.data_dir.is_some() => None,
            Command::History(history) if history.backup.from_backup.is_some() => None,
            Command::Put(put) if put.reads_input() => Some(Input::InUse),
            Command::Watch(watch) if watch.interactive => Some(Input::InUse),
            Command::User(auth::User::Add { interactive: false, .. })
            | Command::User(auth::User::Passwd { interactive: false, .. })
            | Command::Txn(_)
            | Command::Lock(_) => Some(Input::InUse),
            _ => Some(Input::Free),
        }
    }
}

impl Cli {
    fn run(mut self, version: &str) -> CommandResult {
        self.ctl.format = Format::named(&self.ctl.write_out)?;
        if let Some(input) = self.command.password_input() {
            self.ctl.connection.ask_password("Password: ", input)?;
        }

        let ctl = &self.ctl;
        if ctl.debug {
            eprintln!("{:?} --write-out={} --hex={}", ctl.connection, ctl.write_out, ctl.hex);
        }

        let is_report = matches!(
            self.command,
            Command::Top(_)
                | Command::Diagnose(_)
                | Command::History(_)
                | Command::Du(_)
                | Command::Revert(_)
                | Command::Audit(_)
                | Command::Client(clients::Client::List(_))
        );
        if is_report {
            ctl.format.check_text_or_json()?;
        }

        match self.command {
            Command::Get(get) => wait_for(Box::pin(get.run(ctl))),
            Command::Put(put) => wait_for(Box::pin(put.run(ctl))),
            Command::Del(del) => wait_for(Box::pin(del.run(ctl))),
            Command::Txn(txn) => wait_for(Box::pin(txn.run(ctl))),
            Command::Compaction(compaction) => wait_for(Box::pin(compaction.run(ctl))),
            Command::Watch(watch) => wait_for(Box::pin(watch.run(ctl))),
            Command::Lease(lease) => wait_for(Box::pin(lease.run(ctl))),
            Command::Member(member) => wait_for(Box::pin(member.run(ctl))),
            Command::MoveLeader(moved) => wait_for(Box::pin(moved.run(ctl))),
            Command::Endpoint(endpoint) => wait_for(Box::pin(endpoint.run(ctl))),
            Command::Alarm(alarm) => wait_for(Box::pin(alarm.run(ctl))),
            Command::Defrag(defrag) => match &defrag.data_dir {
                Some(data_dir) => finish(super::utl::defrag(data_dir)?),
                None => wait_for(Box::pin(defrag.run(ctl))),
            },
            Command::Downgrade(downgrade) => wait_for(Box::pin(downgrade.run(ctl))),
            Command::Snapshot(Snapshot::Cluster(save)) => wait_for(Box::pin(save.run(ctl))),
            Command::Snapshot(Snapshot::File(command)) => finish(command.run(ctl.format)?),
            Command::Auth(auth) => wait_for(Box::pin(auth.run(ctl))),
            Command::User(user) => wait_for(Box::pin(user.run(ctl))),
            Command::Role(role) => wait_for(Box::pin(role.run(ctl))),
            Command::Lock(lock) => wait_for(Box::pin(lock.run(ctl))),
            Command::Elect(elect) => wait_for(Box::pin(elect.run(ctl))),
            Command::Keyspace(keyspace) => wait_for(Box::pin(keyspace.run(ctl))),
            Command::MakeMirror(mirror) => wait_for(Box::pin(mirror.run(ctl))),
            Command::Check(check) => wait_for(Box::pin(check.run(ctl))),
            Command::Scrub(scrub) => wait_for(Box::pin(scrub.run(ctl))),
            Command::Top(top) => wait_for(Box::pin(top.run(ctl))),
            Command::Upgrade(upgrade) => wait_for(Box::pin(upgrade.run(ctl))),
            Command::Migrate(migrate) => wait_for(Box::pin(migrate.run(ctl))),
            Command::Diagnose(diagnose) => wait_for(Box::pin(diagnose.run(ctl))),
            Command::Du(du) => wait_for(Box::pin(du.run(ctl))),
            Command::History(history) => wait_for(Box::pin(history.run(ctl))),
            Command::Revert(revert) => wait_for(Box::pin(revert.run(ctl))),
            Command::Audit(audit) => wait_for(Box::pin(audit.run(ctl))),
            Command::Client(client) => wait_for(Box::pin(client.run(ctl))),
            Command::Version => {
                say_lines(version)?;
                Ok(())
            }
            Command::Completion(completion) => {
                let tools = super::tool_commands();
                say_lines(&man_pages::completion_as_called(command(), tools, completion.shell))?;
                Ok(())
            }
            Command::Options => {
                let mut options = Ctl::augment_args(clap::Command::new("quoratectl"));
                say_lines(&options.render_help().to_string())?;
                Ok(())
            }
        }
    }
}

/// Prints the output of a command that `ctl` shares with `utl`, and converts its exit code to a
/// `CommandResult`.
fn finish(exit: Exit) -> CommandResult {
    let code = exit.code;
    exit.finish();
    if code == 0 { Ok(()) } else { Err(Failure::silent(code)) }
}

/// Runs a command's future to completion on a new async runtime. The future is boxed to save
/// compile time: otherwise all commands would be part of one huge future type.
fn wait_for(command: Pin<Box<dyn Future<Output = CommandResult> + '_>>) -> CommandResult {
    let runtime = crate::common::tool_runtime()?;
    let result = runtime.block_on(command);

    // Dropping the runtime would wait for DNS lookups, long after the command has timed out.
    runtime.shutdown_background();
    result
}

impl Ctl {
    fn print(&self, renderings: &Renderings<'_>) -> CommandResult {
        renderings.print(self.format, self.hex)
    }

    /// Prints a response that only acknowledges success. `line` is its text in the simple format.
    fn print_ack(&self, reply: &dyn Printable, line: Arguments<'_>) -> CommandResult {
        self.print(&Renderings {
            fields: Some(&|out| out.header(&reply.header())),
            ..Renderings::of(reply, &|out| out.line(line))
        })
    }
}

/// A key or value from the command line, as raw bytes that need not be valid UTF-8.
#[derive(Clone, Debug)]
struct ByteArg(Vec<u8>);

impl From<OsString> for ByteArg {
    fn from(text: OsString) -> ByteArg {
        use std::os::unix::ffi::OsStringExt as _;
        ByteArg(text.into_vec())
    }
}

impl From<String> for ByteArg {
    fn from(text: String) -> ByteArg {
        ByteArg(text.into_bytes())
    }
}

impl std::fmt::Display for ByteArg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

/// Parses a member ID, which is hexadecimal, like a lease ID.
fn member_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| not_a_number("ParseUint", text))
}

fn lease_id(text: &str) -> Result<i64, String> {
    i64::from_str_radix(text, 16).map_err(|_| not_a_number("ParseInt", text))
}

fn number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| not_a_number("ParseInt", text))
}

fn not_a_number(what: &str, text: &str) -> String {
    format!(
        "strconv.{what}: parsing {}: invalid syntax",
        super::common::go_quote::quote(text.as_bytes())
    )
}

/// Returns the range end for all keys that start with `prefix`: the prefix up to its last byte
/// below 0xff, with that byte incremented.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|&byte| byte < 0xff) else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands() {
        let run = |args: &[&str]| {
            let far = ["quoratectl", "--endpoints=127.0.0.1:1", "--command-timeout=20ms"];
            run(far.iter().chain(args).map(OsString::from).collect())
        };
        assert_eq!(run(&["version"]).code, 0);
        assert_eq!(run(&["--help"]).code, 0);
        let unknown = run(&["membr", "list"]);
        assert_eq!(unknown.code, 1);
        assert!(unknown.err.contains("member"), "it says what may be meant: {}", unknown.err);
        let unknown = "Error: unknown command \"lsit\" for \"member\": did you mean list?\n";
        assert_eq!(run(&["member", "lsit"]), Exit::fail(1, unknown));
        assert_eq!(run(&["lease"]).code, 0);
        assert_eq!(run(&["get", "a", "--dial-timeout=18446744073709551615"]).code, 1);
        // Nothing listens on port 1.
        assert_eq!(run(&["endpoint", "health"]).code, 1);
        for args in [&["get", "a", "--prefix=false"][..], &["compact", "3"]] {
            let exit = run(args);
            assert!(exit.code == 1 && exit.err.contains("deadline exceeded"), "{}", exit.err);
        }
        for (args, code, text) in [
            (&["get"][..], 128, "get command needs one argument"),
            (&["get", "a", "-w", "xml"], 4, "unsupported output format"),
            (&["get", "a", "b", "--prefix=true"], 128, "too many arguments"),
            (&["get", "a", "--order=up"], 4, "bad sort order up"),
            (&["put", "a", "b", "--lease=x"], 128, "bad lease ID (strconv.ParseInt: parsing \"x\""),
            (&["member", "add", "m", "http://a:1"], 128, "did you mean --peer-urls=http://a:1"),
            (&["member", "remove", "zz"], 128, "bad member ID arg"),
            (&["lease", "grant"], 128, "needs TTL"),
        ] {
            let exit = run(args);
            assert_eq!(exit.code, code, "{args:?}: {}", exit.err);
            assert!(exit.err.contains(text), "{args:?}: {}", exit.err);
        }
    }

    #[test]
    fn a_mistyped_variable_is_named() {
        let set = ["ETCDCTL_API", "ETCDCTL_ENDPOINT", "ETCDCTL_CACERT", "HOME"].map(String::from);
        let warning = "Warning: ignoring unknown environment variable ETCDCTL_ENDPOINT: did you \
                       mean ETCDCTL_ENDPOINTS?";
        assert_eq!(unknown_variables(set.into_iter()), [warning]);
    }

    #[test]
    fn prefixes() {
        assert_eq!(prefix_end(b"a/"), b"a0");
        assert_eq!(prefix_end(b"a\xff\xff"), b"b");
        assert_eq!(prefix_end(b"\xff"), b"\0");
        assert_eq!(prefix_end(b""), b"\0");
    }
}
