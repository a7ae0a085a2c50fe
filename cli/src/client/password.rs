//! Reads a password from the terminal, or as a line of standard input if that is a pipe or a file.

use bytes::Bytes;
use quorate::api::admission::password::hash_on_this_thread;
use quorate::api::admission::tokens::AuthOptions;
use ring::rand::SystemRandom;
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
        if has_terminal() {
            return rpassword::prompt_password(prompt);
        }
        return Err(io::Error::other(
            "cannot ask for a password: there is no terminal and no password on standard input",
        ));
    }

    // etcdctl prints its prompt even when the password is piped in, and scripts expect that line.
    writeln!(io::stdout(), "{prompt}")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_string())
}

/// Returns a new password of 128 random bits.
pub fn generate() -> Result<String, String> {
    Ok(format!("{:032x}", u128::from_be_bytes(random_bytes()?)))
}

/// Returns the hash with which a member would store `password`.
pub fn hash(password: &str) -> Result<Bytes, String> {
    let hash = hash_on_this_thread(password, AuthOptions::default().bcrypt_cost, random_bytes()?);
    hash.map_err(|status| status.message().to_string())
}

fn random_bytes() -> Result<[u8; 16], String> {
    let random = ring::rand::generate(&SystemRandom::new());
    Ok(random.map_err(|_| "cannot generate a password")?.expose())
}
