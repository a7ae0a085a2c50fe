//! Reads a password from the terminal, or as a line of standard input if that is a pipe or a file.

use std::io::{self, IsTerminal as _, Write as _};

/// Whether the command needs standard input for data, such as a value, and not only for a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    Free,
    /// The command reads other data from standard input, so the password is read from the terminal
    /// (`/dev/tty`) if there is one.
    InUse,
}

pub fn ask(prompt: &str, input: Input) -> io::Result<String> {
    let has_terminal = || std::fs::File::open("/dev/tty").is_ok();
    if (io::stdin().is_terminal() || input == Input::InUse) && has_terminal() {
        return rpassword::prompt_password(prompt);
    }
    let mut line = String::new();
    if io::stdin().read_line(&mut line)? == 0 {
        return match has_terminal() {
            true => rpassword::prompt_password(prompt),
            false => Err(io::Error::other(
                "cannot ask for a password: there is no terminal and no \
                 password on standard input",
            )),
        };
    }
    // etcdctl prints its prompt even when the password is piped in, and scripts expect that line.
    writeln!(io::stdout(), "{prompt}")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_string())
}
