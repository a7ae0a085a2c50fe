//! Rewrites an etcdctl or etcdutl command line into a form that clap can parse.
//!
//! etcd's tools first find the subcommand names, wherever they appear, and then parse every flag as
//! a flag of that subcommand. A flag's value is the next argument even if it begins with a dash.

use super::go_number;
use clap::{Arg, Command};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

/// Commands that etcdctl lacks. If an abbreviation matches both one of these and another command, the
/// other command wins, so that abbreviations of etcd's commands keep working.
const OWN_COMMANDS: [&str; 8] =
    ["diagnose", "du", "history", "manual", "migrate", "top", "upgrade", "verify"];

/// Commands that take no positional arguments, and for which etcd's tools silently ignore any.
const IGNORE_ARGUMENTS: [&str; 12] = [
    "check datascale",
    "check perf",
    "defrag",
    "downgrade cancel",
    "endpoint hashkv",
    "endpoint health",
    "endpoint status",
    "lease list",
    "member list",
    "migrate",
    "options",
    "version",
];

/// etcd's flags whose values are Go integer literals.
const INTEGER_FLAGS: [&str; 12] = [
    "bump-revision",
    "initial-memory-map-size",
    "limit",
    "max-create-rev",
    "max-mod-rev",
    "max-recv-bytes",
    "max-request-bytes",
    "max-txn-ops",
    "min-create-rev",
    "min-mod-rev",
    "rev",
    "ttl",
];

/// etcd's flags for which an empty value means that the flag is not set.
const UNSET_IF_EMPTY: [&str; 9] = [
    "auth-jwt-token",
    "data-dir",
    "dest-cacert",
    "dest-cert",
    "dest-key",
    "dest-user",
    "discovery-srv",
    "user",
    "wal-dir",
];

/// Returns the command line in this order: the full subcommand names, then the flags as
/// `--name=value` and the positional arguments. Anything unrecognized is passed through for clap to
/// reject.
pub fn normalize(tool: &Command, mut args: Vec<OsString>) -> Vec<OsString> {
    let program = if tool.is_no_binary_name_set() { 0 } else { args.len().min(1) };
    let mut out: Vec<OsString> = args.drain(..program).collect();
    let mut path = CommandPath(vec![tool]);

    // Expand the abbreviation `h` to `help` as a special case. The loop below expands all other
    // abbreviations, but cannot see `help`, which clap adds only when it starts parsing.
    if let Some(at) = path.next_word(&args).filter(|at| args[*at] == "h") {
        args[at] = "help".into();
    }

    while let Some(at) = path.next_word(&args)
        && let Some(command) = path.subcommand(&args[at])
    {
        args.remove(at);
        out.push(command.get_name().into());
        path.0.push(command);
    }

    let name = path.0[1..].iter().map(|command| command.get_name()).collect::<Vec<_>>().join(" ");
    let ignores_arguments = IGNORE_ARGUMENTS.contains(&name.as_str());

    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_bytes() {
            b"--" if ignores_arguments => args.by_ref().for_each(|arg| ignore(&name, &arg)),
            b"--" => out.extend(std::iter::once(arg).chain(args.by_ref())),
            [b'-', _, ..] => match path.flags(&arg, &mut args) {
                Some(flags) => flags.into_iter().for_each(|(flag, it)| push(&mut out, flag, it)),
                None => out.push(arg),
            },
            _ if ignores_arguments => ignore(&name, &arg),
            _ => out.push(arg),
        }
    }
    out
}

fn ignore(command: &str, arg: &OsStr) {
    eprintln!("Warning: {command} takes no arguments: {arg:?} is ignored");
}

fn push(out: &mut Vec<OsString>, name: &str, value: Option<OsString>) {
    let Some(mut value) = value else {
        out.push(format!("--{name}").into());
        return;
    };

    // An empty value also cancels the flag's earlier occurrences, because the last one wins.
    let prefix = format!("--{name}=");
    if value.is_empty() && UNSET_IF_EMPTY.contains(&name) {
        out.retain(|earlier| !earlier.as_bytes().starts_with(prefix.as_bytes()));
        return;
    }

    // clap reads only decimal numbers. It also reports a value that is no number at all.
    if INTEGER_FLAGS.contains(&name)
        && let Some(text) = value.to_str()
    {
        if let Some(warning) = go_number::octal_warning(&format!("--{name}"), text) {
            eprintln!("Warning: {warning}");
        }
        value = go_number::integer(text).map_or(value, |number| number.to_string().into());
    }

    out.push([OsStr::new(&prefix), &value].into_iter().collect());
}

fn needs_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
        && flag.get_num_args().is_none_or(|range| range.min_values() > 0)
}

/// The top-level command, followed by the subcommands found so far.
struct CommandPath<'a>(Vec<&'a Command>);

impl<'a> CommandPath<'a> {
    fn flag(&self, is_wanted: impl Fn(&Arg) -> bool) -> Option<&'a Arg> {
        let (last, above) = self.0.split_last()?;
        let inherited = above.iter().flat_map(|command| command.get_arguments());
        let mut all = last.get_arguments().chain(inherited.filter(|flag| flag.is_global_set()));
        all.find(|flag| is_wanted(flag))
    }

    fn long(&self, name: &[u8]) -> Option<&'a Arg> {
        self.flag(|flag| {
            let aliases = flag.get_all_aliases().unwrap_or_default();
            flag.get_long().into_iter().chain(aliases).any(|long| long.as_bytes() == name)
        })
    }

    fn short(&self, letter: u8) -> Option<&'a Arg> {
        self.flag(|flag| flag.get_short() == Some(letter.into()))
    }

    /// Returns the position of the first argument that is neither a flag nor a flag's value. An
    /// unknown flag is assumed to take a value, because it may belong to a subcommand later on the
    /// line.
    fn next_word(&self, args: &[OsString]) -> Option<usize> {
        let mut at = 0;
        loop {
            let has_value = match args.get(at)?.as_bytes() {
                b"--" => return None,
                b"--help" | b"-h" => false,
                [b'-', b'-', name @ ..] => {
                    !name.contains(&b'=') && self.long(name).is_none_or(needs_value)
                }
                [b'-', letter] => self.short(*letter).is_none_or(needs_value),
                [] | [b'-', ..] => false,
                _ => return Some(at),
            };
            at += if has_value { 2 } else { 1 };
        }
    }

    /// Returns the subcommand named `word`, or the only subcommand that `word` abbreviates.
    fn subcommand(&self, word: &OsStr) -> Option<&'a Command> {
        let (parent, word) = (self.0.last()?, word.to_str()?);
        if let Some(command) = parent.find_subcommand(word) {
            return Some(command);
        }

        let abbreviated = parent.get_subcommands().filter(|command| {
            command.get_all_aliases().chain([command.get_name()]).any(|name| name.starts_with(word))
        });
        let (own, others): (Vec<_>, Vec<_>) =
            abbreviated.partition(|command| OWN_COMMANDS.contains(&command.get_name()));

        match (&others[..], &own[..]) {
            ([only], _) | ([], [only]) => Some(*only),
            _ => None,
        }
    }

    /// Parses one flag argument into (long name, value) pairs. The argument may combine several
    /// short flags, as `-iwjson` does.
    fn flags(
        &self,
        arg: &OsStr,
        following: &mut impl Iterator<Item = OsString>,
    ) -> Option<Vec<(&'a str, Option<OsString>)>> {
        let owned = |bytes: &[u8]| Some(OsStr::from_bytes(bytes).to_owned());

        if let Some(long) = arg.as_bytes().strip_prefix(b"--") {
            let mut parts = long.splitn(2, |byte| *byte == b'=');
            let flag = self.long(parts.next()?)?;
            let value = match parts.next() {
                Some(value) => owned(value),
                None if needs_value(flag) => Some(following.next()?),
                None => None,
            };
            return Some(vec![(flag.get_long()?, value)]);
        }

        let mut flags = Vec::new();
        let mut letters = &arg.as_bytes()[1..];
        while let [letter, rest @ ..] = letters {
            let flag = self.short(*letter)?;
            let value = match rest {
                [b'=', value @ ..] => owned(value),
                [] if needs_value(flag) => Some(following.next()?),
                _ if needs_value(flag) => owned(rest),
                _ => None,
            };

            // A value takes up the rest of the argument.
            letters = if value.is_some() { &[] } else { rest };
            flags.push((flag.get_long()?, value));
        }
        Some(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_come_first_and_flags_carry_their_values() {
        let tool = crate::ctl::command();
        for (line, expected) in [
            ("--consistency s get k", "get --consistency=s k"),
            (
                "-w json mem --hex li -wsimple",
                "member list --write-out=json --hex --write-out=simple",
            ),
            ("get k --limit -0x10 -- --rev 1", "get k --limit=-16 -- --rev 1"),
            ("t -iw json", "txn --interactive --write-out=json"),
            ("--user a get --user= k", "get k"),
            ("--hex help get", "--hex help get"),
            (
                "--replicas 3 keyspace create a --enable-auth",
                "keyspace create --replicas=3 a --enable-auth",
            ),
            ("keyspace place a --members m1", "keyspace place a --members=m1"),
            ("get k --nothing 1 --rev", "get k --nothing 1 --rev"),
        ] {
            let args = std::iter::once("ctl").chain(line.split(' ')).map(OsString::from).collect();
            assert_eq!(normalize(&tool, args)[1..].join(OsStr::new(" ")), expected);
        }
    }
}
