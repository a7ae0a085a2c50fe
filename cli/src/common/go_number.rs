//! Parses integers in the syntax of Go's flags and of etcd's YAML configuration.

/// Parses an integer with an optional sign, a base prefix (`0x`, `0o`, `0b`, or `0` for octal) and
/// underscores between digits. A number with a leading zero is read as decimal if it contains an 8
/// or a 9, such as `09`.
pub fn integer(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] if unsigned.contains(['8', '9']) => return text.parse().ok(),
        [b'0', ..] => (8, unsigned),
        [b'1'..=b'9', ..] => (10, unsigned),
        _ => return None,
    };

    // `from_str_radix` would accept a second sign.
    if digits.ends_with('_') || digits.contains("__") || digits.contains(['+', '-']) {
        return None;
    }

    let value = i128::from_str_radix(&digits.replace('_', ""), radix).ok()?;
    Some(if text.starts_with('-') { -value } else { value })
}

/// Parses an unquoted YAML 1.1 scalar as an integer. Underscores may appear anywhere after the
/// first character. A float with no fractional part is accepted too, because Helm writes 8 GiB as
/// `8.589934592e+09`.
pub fn yaml_integer(text: &str) -> Option<i128> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }

    let text = text.replace('_', "");
    integer(&text).or_else(|| {
        let value: f64 = text.parse().ok()?;
        // Print the float with the fewest digits that identify it, and parse that text as an
        // integer, as etcd does. A value such as 1e18 then converts exactly.
        value.to_string().parse().ok()
    })
}

/// Returns a warning if a leading zero makes `text` an octal number with a different value than in
/// decimal.
pub fn octal_warning(name: &str, text: &str) -> Option<String> {
    let (value, decimal) = (integer(text)?, text.parse::<i128>().ok()?);
    (value != decimal)
        .then(|| format!("{name}: {text} is read as {value}, because a leading zero means octal"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_take_gos_integer_literals() {
        let cases = [("0", 0), ("-5", -5), ("+5", 5), ("0x1F", 31), ("0X_1f", 31), ("010", 8)];
        let more = [("0o17", 15), ("0b11", 3), ("1_000", 1000), ("0_7", 7), ("09", 9)];
        for (text, value) in cases.into_iter().chain(more) {
            assert_eq!(integer(text), Some(value), "{text}");
        }
        for text in ["", "-", "0x", "_1", "1_", "1__0", "1e3", "1.0", "0x-1", "--1", " 1", "0b2"] {
            assert_eq!(integer(text), None, "{text}");
        }
    }

    #[test]
    fn yaml_takes_whole_floats_too() {
        for (text, value) in [("8.589934592e+09", 8 << 30), ("1e3", 1000), ("5.", 5), ("1__0_", 10)]
        {
            assert_eq!(yaml_integer(text), Some(value), "{text}");
        }
        for text in ["1.5", ".inf", "+inf", "nan", "_1", "1e400", "1:30"] {
            assert_eq!(yaml_integer(text), None, "{text}");
        }
    }
}
