//! Quotes and unquotes strings in Go's syntax, as etcd's tools do.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::os::unix::ffi::OsStringExt as _;

/// Puts `bytes` in double quotes and escapes unprintable characters, like Go's `strconv.Quote`.
pub fn quote(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => out.extend(['\\', c]),
                '\x07' => out.push_str("\\a"),
                '\x08' => out.push_str("\\b"),
                '\x0b' => out.push_str("\\v"),
                '\x0c' => out.push_str("\\f"),
                '\n' | '\r' | '\t' => out.extend(c.escape_default()),
                ' '..='~' => out.push(c),
                '\0'..='\x7f' => {
                    write!(out, "\\x{:02x}", c as u32).expect("writing to memory cannot fail")
                }
                // Treat a character as printable if Rust's `escape_debug` leaves it unchanged. Go
                // does not escape such characters either.
                _ if c.escape_debug().len() == 1 && !c.is_whitespace() => out.push(c),
                _ if c as u32 > 0xffff => {
                    write!(out, "\\U{:08x}", c as u32).expect("writing to memory cannot fail");
                }
                _ => write!(out, "\\u{:04x}", c as u32).expect("writing to memory cannot fail"),
            }
        }
        out.push_str(&escape_all(chunk.invalid()));
    }
    out + "\""
}

/// Writes each byte as `\xNN`, as `--hex` asks for.
pub fn escape_all(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(4 * bytes.len());
    for byte in bytes {
        write!(out, "\\x{byte:02x}").expect("writing to memory cannot fail");
    }
    out
}

/// Escapes control characters and Unicode bidirectional controls, because a terminal would
/// interpret them. The characters in `keep` are not escaped.
pub fn escape_controls(text: &str, keep: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (c.is_control() || reorders) && !keep.contains(&c) {
            out.push_str(quote(c.encode_utf8(&mut [0; 4]).as_bytes()).trim_matches('"'));
        } else {
            out.push(c);
        }
    }
    out
}

/// Parses the quoted string at the start of `text`. Returns its bytes and the remaining text.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(inside, rest)| (inside.into(), rest));
    }

    let mut rest = text.strip_prefix('"')?;
    let mut out = Vec::new();
    loop {
        let c = rest.chars().next()?;
        rest = &rest[c.len_utf8()..];
        let escaped = match c {
            '"' => return Some((out, rest)),
            '\\' => rest.chars().next()?,
            '\n' => return None,
            _ => {
                out.extend(c.encode_utf8(&mut [0; 4]).bytes());
                continue;
            }
        };

        rest = &rest[escaped.len_utf8()..];
        let mut number = |digits: usize, radix| {
            let (number, after) = rest.split_at_checked(digits)?;
            rest = after;
            u32::from_str_radix(number, radix).ok()
        };

        match escaped {
            'a' => out.push(7),
            'b' => out.push(8),
            'f' => out.push(12),
            'n' => out.push(b'\n'),
            'r' => out.push(b'\r'),
            't' => out.push(b'\t'),
            'v' => out.push(11),
            '\\' | '"' => out.push(escaped as u8),
            'x' => out.push(number(2, 16)? as u8),
            '0'..='7' => {
                let first = escaped as u32 - '0' as u32;
                out.push(u8::try_from(first * 64 + number(2, 8)?).ok()?);
            }
            'u' | 'U' => {
                let c = char::from_u32(number(if escaped == 'u' { 4 } else { 8 }, 16)?)?;
                out.extend(c.encode_utf8(&mut [0; 4]).bytes());
            }
            _ => return None,
        }
    }
}

/// Splits a line into words, which may be in double or single quotes. As in etcdctl, an unclosed
/// quote character is skipped. Returns `None` if a double-quoted word has an invalid escape.
pub fn words(line: &str) -> Option<Vec<OsString>> {
    let is_space = |c: char| c.is_ascii_whitespace();
    let mut words = Vec::new();
    let mut rest = line.trim_start_matches(is_space);

    while let Some(first) = rest.chars().next() {
        let (word, after) = match first {
            '"' | '\'' if !rest[1..].contains(first) => (None, &rest[1..]),
            '"' => unquote(rest).map(|(word, rest)| (Some(word), rest))?,
            '\'' => rest[1..].split_once('\'').map(|(word, rest)| (Some(word.into()), rest))?,
            _ => {
                let end = rest.find(is_space).unwrap_or(rest.len());
                (Some(rest[..end].into()), &rest[end..])
            }
        };
        words.extend(word.map(OsString::from_vec));
        rest = after.trim_start_matches(is_space);
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_gos() {
        let cases: [(&[u8], &str); 6] = [
            (b"foo", r#""foo""#),
            (b"a \"b\" \\ \n\x07\0", r#""a \"b\" \\ \n\a\x00""#),
            ("ä€🦀".as_bytes(), "\"ä€🦀\""),
            ("\u{a0}\u{200b}".as_bytes(), r#""\u00a0\u200b""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            (b"", r#""""#),
        ];
        for (bytes, quoted) in cases {
            assert_eq!(quote(bytes), quoted);
            assert_eq!(unquote(quoted), Some((bytes.to_vec(), "")));
        }
        assert_eq!(unquote(r#""\101\u00e4") > "1""#), Some(("Aä".into(), r#") > "1""#)));
        assert_eq!(unquote(r#""\u{e4}""#), None);
        for wrong in ["", "a", "\"a", "\"\\", "\"\\x1", "\"\\xä\"", "\"\\q\"", "\"\\777\""] {
            assert_eq!(unquote(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn lines_have_words() {
        let words = |line| words(line).unwrap_or_default();
        assert_eq!(
            words(r#" put k1 "a b"  'c "d"' --lease=1 "#),
            ["put", "k1", "a b", "c \"d\"", "--lease=1"]
        );
        assert_eq!(words("put 'a"), ["put", "a"]);
        assert_eq!(words(r#""\xff""#), [OsString::from_vec(vec![0xff])]);
        assert!(words(r#"put "\q""#).is_empty() && words("").is_empty());
    }
}
