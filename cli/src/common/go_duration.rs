//! Durations in Go's syntax: `300ms`, `1h30m`, `1.5s`, `0`.

/// Parses a duration into nanoseconds. Returns `None` if it is malformed, negative or too large.
pub fn nanos(text: &str) -> Option<u64> {
    if text == "0" || text == "+0" {
        return Some(0);
    }

    let mut total = 0u64;
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest.is_empty() {
        return None;
    }

    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(number);
        let unit = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, next) = after.split_at(unit);

        let each: u64 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };

        let (whole, part) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && part.is_empty() {
            return None;
        }
        let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()? };
        let part = match part {
            "" => 0,
            // Fractions of a nanosecond are truncated.
            part => (format!("0.{part}").parse::<f64>().ok()? * each as f64) as u64,
        };

        total = total.checked_add(whole.checked_mul(each)?)?.checked_add(part)?;
        rest = next;
    }
    Some(total)
}

/// Like `nanos`, but returns 0 for a negative duration. etcd takes both a negative duration and 0
/// to mean "off".
pub fn nanos_or_zero(text: &str) -> Option<u64> {
    match text.strip_prefix('-') {
        Some(rest) if rest.starts_with('+') => None,
        Some(rest) => nanos(rest).map(|_| 0),
        None => nanos(text),
    }
}

/// Parses a duration into milliseconds. Rounds up, so that a positive duration never becomes 0.
pub fn millis(text: &str) -> Option<u64> {
    nanos_or_zero(text).map(|nanos| nanos.div_ceil(1_000_000))
}

/// Formats milliseconds in the largest unit that divides them evenly.
pub fn text(ms: u64) -> String {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (scale, unit) =
        units.into_iter().find(|unit| ms.is_multiple_of(unit.0)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gos_times() {
        for (text, ns) in [
            ("0", 0),
            ("0s", 0),
            ("5s", 5_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("1.5s", 1_500_000_000),
            (".5ms", 500_000),
            ("300ms", 300_000_000),
            ("1m0.25s", 60_250_000_000),
            ("7ns", 7),
            ("2µs", 2_000),
        ] {
            assert_eq!(nanos(text), Some(ns), "{text}");
        }
        for text in ["", "5", "s", ".s", "-1s", "1d", "1.2.3s", "1 s", "99999999999h", "+"] {
            assert_eq!(nanos(text), None, "{text}");
        }
        assert_eq!((millis("1ns"), millis("0"), millis("2ms")), (Some(1), Some(0), Some(2)));
    }
}
