//! Finds and parses a request's headers.

use std::time::Duration;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// Returns the values of the header `name`, which must be in lower case. A request has few headers,
/// and comparing them costs much less than `HeaderMap::get`, which validates and hashes `name`.
pub fn values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a HeaderValue> {
    headers.iter().filter(move |(key, _)| key.as_str() == name).map(|(_, value)| value)
}

/// Returns the first of `values`.
pub fn first<'a>(headers: &'a HeaderMap, name: &'a str) -> Option<&'a HeaderValue> {
    values(headers, name).next()
}

/// Returns the time that the client allows for a call, or `None` if it has stated none that is valid.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(first(headers, "grpc-timeout")?.to_str().ok()?)
}

/// Parses a `grpc-timeout` value: up to eight digits followed by a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts() {
        for (text, expected) in [
            ("1S", Some(Duration::from_secs(1))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("500m", Some(Duration::from_millis(500))),
            ("0n", Some(Duration::ZERO)),
            ("2u", Some(Duration::from_micros(2))),
            ("3M", Some(Duration::from_secs(180))),
            ("100000000S", None),
            ("", None),
            ("S", None),
            ("5", None),
            ("-1S", None),
            ("1\u{e9}", None),
        ] {
            assert_eq!(parse_timeout(text), expected, "{text}");
        }
    }
}
