//! Converts raw flag values to numbers, durations, URLs and so on, and collects every error, so
//! that the operator sees all of them at once. An invalid value is replaced by a fallback, so that
//! validation can continue.

use super::flag_table::Value;
use super::flags::{RawFlags, find, parse_bool};
use crate::common::go_duration::{millis, nanos_or_zero as nanos};
use crate::common::go_number::{integer, octal_warning};
use quorate_engine::types::url::{Url, without_zone};
use std::fmt;
use std::path::PathBuf;

/// The flags for which etcd takes 0, or a negative duration, to mean the default.
const ZERO_IS_DEFAULT: [&str; 7] = [
    "auth-token-ttl",
    "max-concurrent-streams",
    "self-signed-cert-validity",
    "snapshot-catchup-entries",
    "snapshot-count",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Reads and validates flag values, and accumulates errors and warnings.
pub(crate) struct FlagReader<'a> {
    pub raw_flags: &'a RawFlags,
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
}

impl FlagReader<'_> {
    pub fn add_error(&mut self, text: impl Into<String>) {
        self.problems.push(text.into());
    }

    /// Returns the value in `outcome`, or records the error and returns `fallback`.
    pub fn or_fallback<T>(&mut self, outcome: Result<T, impl ToString>, fallback: T) -> T {
        outcome.unwrap_or_else(|error| {
            self.add_error(error.to_string());
            fallback
        })
    }

    pub fn text(&self, name: &str) -> String {
        self.raw_flags.value(name).to_string()
    }
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.raw_flags.path(name)
    }
    /// Returns the elements of a comma-separated flag.
    pub fn list(&self, name: &str) -> Vec<String> {
        self.raw_flags.list(name)
    }

    /// Parses an integer flag with a lower bound. Returns the flag's default if the value is
    /// invalid.
    pub fn number<T>(&mut self, name: &str, min: T) -> T
    where
        T: TryFrom<i128> + PartialOrd + fmt::Display,
    {
        let text = self.raw_flags.value(name);
        self.warnings.extend(octal_warning(&format!("--{name}"), text));

        let mut value = integer(text);
        let default = || integer(RawFlags::default().value(name));
        if value == Some(0) && ZERO_IS_DEFAULT.contains(&name) {
            value = default();
            self.warn_default_used(name);
        }

        match value.and_then(|value| T::try_from(value).ok()) {
            Some(value) if value >= min => return value,
            Some(_) => {
                self.add_error(format!("--{name}={text} is too small: it must be at least {min}"));
            }
            None => {
                let unit = match find(name).map(|flag| flag.value) {
                    Some(Value::Named("BYTES")) => " of bytes",
                    Some(Value::Named("MS")) => " of milliseconds",
                    Some(Value::Named("SECONDS")) => " of seconds",
                    _ => "",
                };
                self.add_error(format!(
                    "--{name}={text} is not an integer in the allowed range: expected a whole \
                     number{unit}, written without a unit suffix"
                ));
            }
        }

        let default = default().and_then(|value| T::try_from(value).ok());
        default.unwrap_or_else(|| panic!("--{name} has no number as its default"))
    }

    /// Parses an integer flag that must be between 0 and `max`.
    pub fn number_at_most(&mut self, name: &str, max: usize) -> usize {
        let number: i64 = self.number(name, 0);
        if number > max as i64 {
            self.add_error(format!("--{name}={number} is too large: it must be at most {max}"));
        }
        number as usize
    }

    fn warn_default_used(&mut self, name: &str) {
        let text = self.raw_flags.value(name);
        let defaults = RawFlags::default();
        let default = defaults.value(name);
        self.warnings.push(format!(
            "--{name}={text} is zero or negative; using the default, {default}, instead"
        ));
    }

    pub fn switch(&mut self, name: &str) -> bool {
        let text = self.raw_flags.value(name);
        parse_bool(text).unwrap_or_else(|| {
            self.add_error(format!("--{name}={text} is not a boolean: expected true or false"));
            false
        })
    }

    /// Parses a flag that accepts one of two words, and returns the value paired with that word.
    /// Any other word is an error and yields the first value.
    pub fn choice<T>(&mut self, name: &str, [first, second]: [(&str, T); 2]) -> T {
        let text = self.raw_flags.value(name);
        if text == second.0 {
            return second.1;
        }
        if text != first.0 {
            self.add_error(format!(
                "--{name}={text} is invalid: expected {} or {}",
                first.0, second.0
            ));
        }
        first.1
    }

    /// Parses a duration flag into milliseconds, rounded up.
    pub fn duration_ms(&mut self, name: &str) -> u64 {
        let text = self.raw_flags.value(name);
        match millis(text) {
            Some(0) if ZERO_IS_DEFAULT.contains(&name) => self.warn_default_used(name),
            Some(ms) => return ms,
            None => self.add_error(format!(
                "--{name}={text} is not a duration: expected a value such as 500ms, 5s, 10m or 48h"
            )),
        }
        millis(RawFlags::default().value(name)).unwrap_or_default()
    }

    pub fn duration_ms_at_least(&mut self, name: &str, min: &str) -> u64 {
        let text = self.raw_flags.value(name);
        if nanos(text).is_some_and(|time| Some(time) < nanos(min)) {
            self.add_error(format!("--{name}={text} is too small: it must be at least {min}"));
        }
        self.duration_ms(name)
    }

    /// Parses a comma-separated list of URLs, sorted and deduplicated. The list may be empty.
    pub fn urls(&mut self, flag: &str) -> Vec<Url> {
        let mut list = Vec::new();
        for part in self.raw_flags.value(flag).split(',').filter(|part| !part.is_empty()) {
            match parse_url(part) {
                Ok(url) => list.push(url),
                Err(why) => self.add_error(format!("--{flag}: {why}")),
            }
        }
        list.sort();
        list.dedup();
        list
    }

    /// Parses URLs to listen on. Each TCP URL must have an IP address or `localhost` as its host.
    pub fn listen_urls(&mut self, flag: &str) -> Vec<Url> {
        let list = self.urls(flag);
        for url in list.iter().filter(|url| !url.scheme().is_unix()) {
            let is_address = without_zone(url.host()).parse::<std::net::IpAddr>().is_ok();
            if !is_address && url.host() != "localhost" {
                self.add_error(format!(
                    "--{flag}: expected IP in URL for binding ({url}): use an IP address of this \
                     machine, or 0.0.0.0 for all interfaces"
                ));
            }
        }
        list
    }

    /// Parses URLs to advertise. There must be at least one, and each TCP URL needs a host.
    pub fn advertised_urls(&mut self, flag: &str) -> Vec<Url> {
        let list = self.urls(flag);

        // After an error, the list may be empty only because its URLs were invalid.
        if list.is_empty() && self.problems.is_empty() {
            self.add_error(format!(
                "--{flag} is empty: set it to a URL at which this member can be reached"
            ));
        }

        for url in &list {
            if url.host().is_empty() && !url.scheme().is_unix() {
                self.add_error(format!(
                    "--{flag}: {url} has no host: add this member's host name or IP address"
                ));
            } else if url.is_unspecified() {
                self.warnings.push(format!(
                    "--{flag}: other machines cannot connect to {url}, which is a wildcard \
                     address. Advertise this machine's IP address or host name instead"
                ));
            }
        }
        list
    }
}

/// Parses a URL, including two forms that Go accepts: a scheme in any letter case, and
/// `unix:/path`.
pub(crate) fn parse_url(text: &str) -> Result<Url, String> {
    let Some((scheme, rest)) = text.trim().split_once(':') else { return Url::parse(text) };

    let scheme = scheme.to_ascii_lowercase();
    let is_bare_path =
        scheme.starts_with("unix") && rest.starts_with('/') && !rest.starts_with("//");
    let slashes = if is_bare_path { "//" } else { "" };
    Url::parse(&format!("{scheme}:{slashes}{rest}"))
}
