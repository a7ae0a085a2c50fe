//! Generates man pages and shell completions from the definitions that parse the command lines.

use crate::server::config::flag_table::{Flag, GROUPS, Support, Value};
use clap::{Arg, ArgAction, Command};
use clap_complete::Shell;
use std::io;
use std::path::Path;

#[derive(clap::Args)]
pub struct Completion {
    /// Shell to generate the script for
    pub shell: Shell,
    /// Accepted for compatibility with etcdctl 3.4 and 3.5; has no effect
    #[arg(long, hide = true)]
    no_descriptions: bool,
}

/// Builds a clap command from the server's flag table. It is used only to generate man pages and
/// completions; the server parses its flags with the `flags` module, not with clap.
fn server() -> Command {
    let arg = |heading: &'static str, flag: &Flag| {
        let arg = Arg::new(flag.name).long(flag.name).help(flag.help).help_heading(heading);
        let arg = match flag.value {
            Value::Switch => arg.action(ArgAction::SetTrue),
            Value::Named(value) => arg.value_name(value),
        };
        match flag.default {
            "" | "false" => arg,
            value => arg.default_value(value),
        }
    };
    let groups = GROUPS.iter().flat_map(|(heading, flags)| {
        let implemented = flags.iter().filter(|flag| flag.support == Support::Implemented);
        implemented.map(|flag| arg(heading, flag))
    });

    let about = "A replicated key-value store that is compatible with the etcd v3 API";
    let more = "Runs one member of a Quorate cluster in the foreground. SIGTERM or SIGINT stops the \
                member. Every flag can also be set by an environment variable, such as \
                ETCD_INITIAL_CLUSTER for --initial-cluster. For `quorate ctl` see quoratectl(1), \
                and for `quorate utl` see quorateutl(1).";
    Command::new("quorate").about(about).long_about(more).args(groups)
}

/// The clap definitions of `quoratectl` and `quorateutl`. The `quorate` binary offers the same
/// definitions as its `ctl` and `utl` subcommands.
pub struct ToolCommands {
    pub ctl: Command,
    pub utl: Command,
}

impl ToolCommands {
    /// Describes the whole `quorate` binary: the server's flags, `ctl` and `utl`.
    fn with_server(&self) -> Command {
        server().subcommands([self.ctl.clone().name("ctl"), self.utl.clone().name("utl")])
    }
}

/// Returns the shell completion script for the name under which the program was invoked. For
/// `quorate`, the script covers the whole binary. For any other name, it covers only `tool`.
pub fn completion_as_called(tool: Command, tools: ToolCommands, shell: Shell) -> String {
    let called = std::env::args_os().next().unwrap_or_default();
    match Path::new(&called).file_name().and_then(|name| name.to_str()) {
        Some("quorate") => completion(tools.with_server(), shell),
        Some("etcdctl") => completion(tool.name("etcdctl"), shell),
        Some("etcdutl") => completion(tool.name("etcdutl"), shell),
        _ => completion(tool, shell),
    }
}

fn completion(mut command: Command, shell: Shell) -> String {
    let name = command.get_name().to_string();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    String::from_utf8(script).expect("a script is text")
}

/// Writes all man pages and completion scripts into `dir`, creating it if necessary.
pub fn write(dir: &Path, tools: ToolCommands) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;

    for command in [tools.with_server(), tools.ctl.clone(), tools.utl.clone()] {
        let name = command.get_name().to_string();
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = completion(command.clone(), shell);
            std::fs::write(dir.join(format!("{name}.{shell}")), script)?;
        }
    }

    // The tools have their own man pages, so the server's page has no subcommands.
    for command in [server(), tools.ctl, tools.utl] {
        clap_mangen::generate_to(command, dir)?;
    }

    // clap_mangen titles a command's `after_help` text "EXTRA". Here that text holds the examples.
    for page in std::fs::read_dir(dir)? {
        let page = page?.path();
        if page.extension().is_some_and(|ending| ending == "1") {
            let text = std::fs::read_to_string(&page)?;
            std::fs::write(&page, text.replace(".SH EXTRA\nExamples:\n", ".SH EXAMPLES\n.nf\n"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tool_has_its_pages() {
        let dir = std::env::temp_dir().join(format!("quorate-manual-{}", std::process::id()));
        write(&dir, crate::tool_commands()).expect("it can be written");
        let read = |name: &str| std::fs::read_to_string(dir.join(name)).expect(name);
        assert!(read("quorate.1").contains("initial\\-cluster"));
        assert!(read("quoratectl-snapshot-save.1").contains("FILE"));
        assert!(read("quorateutl-verify.1").contains(".SH EXAMPLES"));
        assert!(read("quorateutl.bash").contains("verify"));
        assert!(read("quorate.fish").contains("quota-backend-bytes"));
        assert!(read("quorate.bash").contains("move-leader"));
        std::fs::remove_dir_all(dir).expect("remove the test directory");
    }
}
