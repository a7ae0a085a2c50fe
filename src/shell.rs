//! Quotes users' text, such as names, URLs, paths and keys, for a command that is meant to be
//! pasted into a POSIX shell or sourced by one. The result is always a single line.

use std::fmt::Display;

/// Returns `text` as one word, which the shell neither splits nor expands.
pub fn word(text: impl Display) -> String {
    // Quotes would protect a line break from the shell, but not from a `grep` that picks lines.
    let mut line = String::new();
    for c in text.to_string().chars() {
        if c.is_control() { line.extend(c.escape_default()) } else { line.push(c) }
    }

    shlex::try_quote(&line).expect("only NUL cannot be quoted, and it was escaped").into_owned()
}

/// Like `word`, for a command's last argument, which must not be mistaken for a flag.
pub fn operand(text: &str) -> String {
    if text.starts_with('-') { format!("-- {}", word(text)) } else { word(text) }
}

/// Like `word`, but always in quotes: in double ones, as etcdctl prints settings, if those suffice.
pub fn quoted(text: &str) -> String {
    let is_plain = |c: char| !c.is_control() && !matches!(c, '"' | '$' | '`' | '\\' | '!');
    if text.chars().all(is_plain) { format!("\"{text}\"") } else { word(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_text_looks_as_in_etcd() {
        assert_eq!(word("http://10.0.0.1:2380"), "http://10.0.0.1:2380");
        assert_eq!(operand("m-1"), "m-1");
        assert_eq!(
            quoted("a=http://[::1]:1,b c=http://b:2"),
            "\"a=http://[::1]:1,b c=http://b:2\""
        );
    }

    #[test]
    fn no_text_becomes_a_flag_or_a_second_line() {
        assert_eq!(operand("--prefix"), "-- --prefix");
        assert!(!quoted("a\nETCD_NAME=b\0").contains(['\n', '\0']));
    }
}
