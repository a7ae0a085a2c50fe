//! Keeps names, keys and error texts that others have chosen from controlling the user's terminal.

use crate::go_text::escape_controls;
use std::io::{IsTerminal as _, Write as _};
use std::sync::LazyLock;

/// Replaces the standard macro in this crate, so that no message can be left unescaped.
macro_rules! eprint {
    ($($text:tt)*) => { $crate::terminal::write_error(&format!($($text)*)) };
}

/// Replaces the standard macro in this crate, like `eprint!`.
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::terminal::write_error(&(format!($($text)*) + "\n")) };
}

/// Escapes control characters other than line breaks and tabs.
fn escaped(text: &str) -> String {
    escape_controls(text, &['\n', '\t'])
}

pub fn write_error(text: &str) {
    // If standard error is closed, there is nowhere to report that.
    let _ = std::io::stderr().write_all(escaped(text).as_bytes());
}

/// Whether standard output is a terminal. Scripts get etcdctl's output byte for byte.
pub fn is_output() -> bool {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::stdout().is_terminal());
    *IS_TERMINAL
}

/// The text as it is for a script, and escaped for a terminal.
pub fn for_output(text: String) -> String {
    if is_output() { escaped(&text) } else { text }
}
