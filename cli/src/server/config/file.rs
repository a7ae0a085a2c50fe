//! Reads `--config-file`: the server's settings as YAML (or JSON), with etcd's keys.
//!
//! The keys are the flag names, except that TLS, socket and discovery settings are in nested maps.
//! A duration may have a unit, as in a flag, or be a number of nanoseconds, as etcd requires. An
//! unknown key only causes a warning, because etcd ignores it. Keys are case-insensitive. If two
//! keys differ only in case, the later one in byte order wins, as in etcd.

use super::flag_table::{OBSOLETE, Value};
use super::flags::{RawFlags, closest_flag, find};
use super::yaml::{self, FILE_BYTES_MAX, Node};
use crate::common::go_number::{octal_warning, yaml_integer};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::rc::Rc;

/// Maximum number of unknown keys that the warning lists. Each is cut to `UNKNOWN_CHARS_MAX`
/// characters.
const UNKNOWN_NAMED_MAX: usize = 20;
const UNKNOWN_CHARS_MAX: usize = 80;

type Settings = BTreeMap<String, Rc<Node>>;

/// The nested maps of the configuration file, as (map name, entries). Each entry is (key in the
/// map, flag that the key sets).
const MAPS: &[(&str, &[(&str, &str)])] = &[
    (
        "client-transport-security",
        &[
            ("allowed-hostname", "client-cert-allowed-hostname"),
            ("auto-tls", "auto-tls"),
            ("cert-file", "cert-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("key-file", "key-file"),
            ("trusted-ca-file", "trusted-ca-file"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("auto-tls", "peer-auto-tls"),
            ("cert-file", "peer-cert-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("key-file", "peer-key-file"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
        ],
    ),
    // etcd documents no configuration keys for certificate revocation lists. It accepts
    // `clienttlsinfo` and `peertlsinfo` anyway, because they match field names in its Go
    // configuration struct.
    ("clienttlsinfo", &[("crlfile", "client-crl-file")]),
    ("peertlsinfo", &[("crlfile", "peer-crl-file")]),
    (
        "socket-options",
        &[("reuse-address", "socket-reuse-address"), ("reuse-port", "socket-reuse-port")],
    ),
    (
        "discovery-config",
        &[
            ("client.auth.password", "discovery-password"),
            ("client.auth.username", "discovery-user"),
            ("client.dial-timeout", "discovery-dial-timeout"),
            ("client.endpoints", "discovery-endpoints"),
            ("client.keepalive-time", "discovery-keepalive-time"),
            ("client.keepalive-timeout", "discovery-keepalive-timeout"),
            ("client.request-timeout", "discovery-request-timeout"),
            ("client.secure.cacert", "discovery-cacert"),
            ("client.secure.cert", "discovery-cert"),
            ("client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
            ("client.secure.insecure-transport", "discovery-insecure-transport"),
            ("client.secure.key", "discovery-key"),
            ("token", "discovery-token"),
        ],
    ),
];

/// Reads the settings from the configuration file at `path`. They replace the command-line settings
/// in `flags`; only the errors and warnings in `flags` are kept.
pub fn read(path: &Path, flags: RawFlags) -> RawFlags {
    // One byte beyond the limit is enough for the parser to refuse a file that is too large.
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));

    let parsed = read.map_err(|error| error.to_string()).and_then(|_| parse(bytes));
    let mut raw_flags = parsed.unwrap_or_else(|why| {
        let mut nothing = RawFlags::default();
        nothing.problems.push(format!("--config-file={}: {why}", path.display()));
        nothing
    });

    raw_flags.check_support();
    raw_flags.check_replaced_restrictions(&flags);
    raw_flags.problems.splice(0..0, flags.problems);
    raw_flags.warnings.splice(0..0, flags.warnings);
    raw_flags
}

/// Parses the content of a configuration file. Returns `Err` unless it is a YAML mapping or empty.
pub fn parse(bytes: impl AsRef<[u8]>) -> Result<RawFlags, String> {
    let document = yaml::parse(bytes.as_ref())?;
    let mut raw_flags = RawFlags::default();
    let settings = match &*document {
        Node::Null => return Ok(raw_flags),
        Node::Map(settings) => settings,
        _ => return Err("the file must be a YAML mapping of \"flag: value\" entries".to_string()),
    };

    let mut unknown = Vec::new();
    for (key, value) in settings {
        let key = key.to_lowercase();
        let Some(map) = MAPS.iter().find(|(map, _)| *map == key) else {
            set(&mut raw_flags, &key, &key, value, &mut unknown);
            continue;
        };
        match &**value {
            Node::Map(inner) => set_nested(&mut raw_flags, map, "", inner, &mut unknown),
            Node::Null => {}
            _ => raw_flags.problems.push(format!(
                "{key} must be a mapping of nested settings, not \
                a single value or a list"
            )),
        }
    }

    if !unknown.is_empty() {
        raw_flags.warnings.push(unknown_keys_warning(&unknown));
    }

    // On the command line, `--listen-client-urls` requires `--advertise-client-urls`. A
    // configuration file has no such requirement, so fill in the default of
    // `--advertise-client-urls`.
    if raw_flags.given("listen-client-urls").is_some()
        && raw_flags.given("advertise-client-urls").is_none()
    {
        raw_flags
            .set("advertise-client-urls", raw_flags.value("advertise-client-urls").to_string());
    }
    Ok(raw_flags)
}

fn unknown_keys_warning(unknown: &[String]) -> String {
    let named = unknown.iter().take(UNKNOWN_NAMED_MAX).map(|path| match closest_flag(path) {
        Some(near) if !path.contains('.') => format!("{path} (did you mean {near}?)"),
        _ => path.clone(),
    });
    let mut named: Vec<String> = named.collect();
    if unknown.len() > named.len() {
        named.push(format!("and {} more", unknown.len() - named.len()));
    }

    format!("unrecognized keys in --config-file: {}", named.join(", "))
}

/// Sets the flags for the keys in `settings`. `map` is the entry of `MAPS` that says which flag
/// each key sets. `settings` may be nested inside that map: `within` is then the path of keys that
/// leads to it, such as `a.b.`, and is otherwise empty.
fn set_nested(
    raw_flags: &mut RawFlags,
    map: &(&str, &[(&str, &str)]),
    within: &str,
    settings: &Settings,
    unknown: &mut Vec<String>,
) {
    let (map_name, entries) = map;
    for (key, value) in settings {
        let key = format!("{within}{}", key.to_lowercase());
        let deeper = format!("{key}.");
        match &**value {
            Node::Map(settings) if entries.iter().any(|(name, _)| name.starts_with(&deeper)) => {
                set_nested(raw_flags, map, &deeper, settings, unknown);
            }
            value => {
                // No flag has the empty name, so `set` reports such a key as unknown.
                let entry = entries.iter().find(|(name, _)| *name == key);
                let flag = entry.map_or("", |(_, flag)| flag);
                set(raw_flags, flag, &format!("{map_name}.{key}"), value, unknown);
            }
        }
    }
}

/// Sets `flag` to `value`, which the configuration file has at the key `path`. A null value leaves
/// the flag at its default. For most flags, an empty string does too.
fn set(raw_flags: &mut RawFlags, flag: &str, path: &str, value: &Node, unknown: &mut Vec<String>) {
    // etcd spells this configuration key with `catch-up`, but the flag with `catchup`.
    let name = match flag {
        "experimental-snapshot-catch-up-entries" => "snapshot-catchup-entries",
        flag => flag,
    };
    let Some(flag) = find(name) else {
        if *value != Node::Null && !OBSOLETE.contains(&name) {
            unknown.push(path.chars().take(UNKNOWN_CHARS_MAX).collect());
        }
        return;
    };

    let text = match value {
        Node::Null => return,
        Node::List(parts) => {
            let parts: Option<Vec<String>> = parts.iter().map(|part| string(part)).collect();
            // Keep the names in `peer-cert-allowed-cn` as a list instead of joining them with
            // commas, because a certificate's common name may itself contain a comma: "Example,
            // Inc."
            if let (Some(parts), "peer-cert-allowed-cn") = (&parts, flag.name) {
                raw_flags.set_list(flag.name, parts.clone());
                return;
            }
            parts.map(|parts| parts.join(","))
        }
        Node::Plain(text) | Node::Text(text) if flag.value == Value::Switch => {
            Some(match text.as_str() {
                "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => "true".to_string(),
                "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => "false".to_string(),
                other => other.to_string(),
            })
        }
        Node::Plain(text) if flag.value.is_integer() || flag.value.is_duration() => {
            raw_flags.warnings.extend(octal_warning(path, text));
            let unit = if flag.value.is_duration() { "ns" } else { "" };
            Some(yaml_integer(text).map_or_else(|| text.clone(), |it| format!("{it}{unit}")))
        }
        // Parse a quoted number as decimal, even with a leading zero. etcd reads a leading zero as
        // octal, but it accepts only unquoted numbers, so there is no etcd behavior to match here.
        Node::Text(text) if flag.value.is_integer() => {
            Some(text.parse::<i128>().map_or_else(|_| text.clone(), |it| it.to_string()))
        }
        value => string(value),
    };

    match (flag.name, text.as_deref()) {
        (_, None) => {
            raw_flags.problems.push(format!("{path} must be a string, a number or a list of them"));
        }
        ("self-signed-cert-validity", Some("0")) => {}
        // An empty string leaves the flag at its default. The exception is `initial-cluster-token`:
        // replacing an empty token with the default would change the cluster and member IDs, which
        // are derived from the token.
        (name, Some("")) if name != "initial-cluster-token" => {}
        (name, Some(text)) => raw_flags.set(name, text.to_string()),
    }
}

/// Converts a scalar to a string. Numbers and booleans are accepted too, although etcd rejects them
/// where it expects a string.
fn string(value: &Node) -> Option<String> {
    match value {
        Node::Text(text) => Some(text.clone()),
        Node::Plain(text) => Some(canonical(text)),
        _ => None,
    }
}

/// Writes an unquoted integer in decimal, and a boolean in lower case. The result must never change:
/// the default data directory and the cluster ID are derived from such strings.
fn canonical(text: &str) -> String {
    if matches!(text, "True" | "TRUE" | "False" | "FALSE") {
        return text.to_lowercase();
    }

    let number = match text.split_at_checked(2) {
        Some(("0x", digits)) => i64::from_str_radix(digits, 16),
        Some(("0o", digits)) => i64::from_str_radix(digits, 8),
        _ => text.parse(),
    };
    number.map_or_else(|_| text.to_string(), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
# As etcd's own sample has it.
name: 'a'
data-dir:
snapshot-count: 5000
wal-dir: ""
listen-client-urls: http://10.0.0.1:2379,http://127.0.0.1:2379
watch-progress-notify-interval: 5000000000
grpc-keepalive-interval: 1h
strict-reconfig-check: off
log-outputs: [stderr, /var/log/q]
auto-compaction-retention: "1"
experimental-snapshot-catch-up-entries: 7
client-transport-security:
  cert-file: c
  key-file: k
  client-cert-auth: true
peer-transport-security:
  allowed-cn: [x, y]
  auto-tls: true
socket-options:
  reuse-port: true
discovery-config:
  token: t
  client:
    endpoints: [http://a:1, http://b:1]
    secure: {cacert: ca}
"#;

    #[test]
    fn etcds_keys_units_and_nesting() {
        let raw_flags = parse(FILE).expect("YAML");
        assert_eq!(
            (raw_flags.warnings.as_slice(), raw_flags.problems.as_slice()),
            (&[][..], &[][..])
        );
        for (flag, value) in [
            ("name", Some("a")),
            ("data-dir", None),
            ("wal-dir", None),
            ("snapshot-count", Some("5000")),
            ("watch-progress-notify-interval", Some("5000000000ns")),
            ("grpc-keepalive-interval", Some("1h")),
            ("strict-reconfig-check", Some("false")),
            ("log-outputs", Some("stderr,/var/log/q")),
            ("auto-compaction-retention", Some("1")),
            ("snapshot-catchup-entries", Some("7")),
            ("cert-file", Some("c")),
            ("client-cert-auth", Some("true")),
            ("peer-cert-allowed-cn", Some("x,y")),
            ("peer-auto-tls", Some("true")),
            ("socket-reuse-port", Some("true")),
            ("discovery-token", Some("t")),
            ("discovery-endpoints", Some("http://a:1,http://b:1")),
            ("discovery-cacert", Some("ca")),
            ("advertise-client-urls", Some("http://localhost:2379")),
        ] {
            assert_eq!(raw_flags.given(flag), value, "{flag}");
        }
    }

    #[test]
    fn json_and_empty_files_are_accepted() {
        let raw_flags = parse(r#"{"name": "a", "max-learners": 2}"#).expect("JSON");
        assert_eq!(
            (raw_flags.given("name"), raw_flags.given("max-learners")),
            (Some("a"), Some("2"))
        );
        assert_eq!(parse("").expect("empty"), RawFlags::default());
        assert_eq!(parse("# nothing\n").expect("empty"), RawFlags::default());
    }

    #[test]
    fn yaml_1_1_forms_have_etcds_meaning() {
        for (text, flag, value) in [
            ("\u{feff}data-dir: d", "data-dir", "d"),
            ("Data-Dir: d", "data-dir", "d"),
            ("name: b\nNAME: a", "name", "b"),
            ("log-level: info\nlog-level: warn", "log-level", "warn"),
            ("quota-backend-bytes: 8.589934592e+09", "quota-backend-bytes", "8589934592"),
            ("snapshot-count: 1_0", "snapshot-count", "10"),
            ("snapshot-count: 010", "snapshot-count", "8"),
            ("snapshot-count: '010'", "snapshot-count", "10"),
            ("grpc-keepalive-timeout: 2e9", "grpc-keepalive-timeout", "2000000000ns"),
            ("name: 0x10", "name", "16"),
            ("name: 0o10", "name", "8"),
            ("name: +010", "name", "10"),
            ("name: 1.50", "name", "1.50"),
            ("name: TRUE", "name", "true"),
            ("name: '0x10'", "name", "0x10"),
            ("pre-vote: n", "pre-vote", "false"),
            ("x: &x {name: a}\n<<: *x", "name", "a"),
            ("ClientTLSInfo: {CRLFile: c}", "client-crl-file", "c"),
        ] {
            let raw_flags = parse(text).expect(text);
            assert_eq!(
                (raw_flags.given(flag), raw_flags.problems.len()),
                (Some(value), 0),
                "{text}"
            );
        }
        let raw_flags =
            parse("peer-transport-security: {allowed-cn: ['A, Inc.', b]}").expect("YAML");
        assert_eq!(raw_flags.list("peer-cert-allowed-cn"), ["A, Inc.", "b"]);
    }

    #[test]
    fn errors_and_unknown_keys_are_reported() {
        assert!(parse("name: [").is_err());
        assert!(parse("- a").expect_err("a list").contains("must be a YAML mapping"));
        let raw_flags = parse("nmae: a\nsocket-options: {x: 1}\nname: {b: 1}").expect("YAML");
        assert_eq!(
            raw_flags.warnings,
            ["unrecognized keys in --config-file: nmae (did you mean name?), socket-options.x"]
        );
        assert_eq!(raw_flags.problems, ["name must be a string, a number or a list of them"]);
    }
}
