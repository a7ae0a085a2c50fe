//! `--config-file`: the flags' settings as YAML, of which JSON is a part, with etcd's keys.
//!
//! Its keys are the flags' names; certificates, socket options and discovery have maps of their
//! own. Times may be written as flags take them, or as nanoseconds, as etcd wants them. Keys that
//! mean nothing are a warning, since etcd passes over them.

use super::flags::{Typed, find, nearest};
use super::table::Value;
use yaml_rust2::yaml::Hash;
use yaml_rust2::{Yaml, YamlLoader};

/// The maps within, and what their keys are as flags.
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

/// What counts when the flags name a file: the file alone. A mistyped flag is a mistake all the
/// same.
pub fn read(path: &str, flags: Typed) -> Typed {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let mut typed = text.and_then(|text| parse(&text)).unwrap_or_else(|why| {
        let mut nothing = Typed::default();
        nothing.problems.push(format!("--config-file={path}: {why}"));
        nothing
    });
    typed.judge();
    typed.problems.splice(0..0, flags.problems);
    typed.warnings.splice(0..0, flags.warnings);
    typed
}

/// What the file sets. `Err` says why it cannot be read.
pub fn parse(text: &str) -> Result<Typed, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|error| error.to_string())?;
    let mut typed = Typed::default();
    let settings = match documents.first() {
        None | Some(Yaml::Null) => return Ok(typed),
        Some(Yaml::Hash(settings)) => settings,
        Some(_) => return Err("it is no list of \"flag: value\"".to_string()),
    };
    let mut unknown = Vec::new();
    for (key, value) in settings {
        let key = plain(key).unwrap_or_default();
        let Some(map) = MAPS.iter().find(|(map, _)| *map == key) else {
            set(&mut typed, &key, &key, value, &mut unknown);
            continue;
        };
        match value {
            Yaml::Hash(inner) => set_below(&mut typed, map, "", inner, &mut unknown),
            Yaml::Null => {}
            _ => typed.problems.push(format!("{key} must have settings of its own below it")),
        }
    }
    if !unknown.is_empty() {
        typed.warnings.push(format!("unrecognized keys in --config-file: {}", unknown.join(", ")));
    }
    // With flags, who says where to listen must say what is advertised; in a file the default
    // stands.
    if typed.given("listen-client-urls").is_some() && typed.given("advertise-client-urls").is_none()
    {
        typed.set("advertise-client-urls", typed.value("advertise-client-urls").to_string());
    }
    Ok(typed)
}

/// Sets the flags of a map. `within` is how deep in it `settings` are: empty, or names with a dot
/// after each.
fn set_below(
    typed: &mut Typed,
    map: &(&str, &[(&str, &str)]),
    within: &str,
    settings: &Hash,
    unknown: &mut Vec<String>,
) {
    for (key, value) in settings {
        let key = format!("{within}{}", plain(key).unwrap_or_default());
        let deeper = format!("{key}.");
        match value {
            Yaml::Hash(settings) if map.1.iter().any(|(name, _)| name.starts_with(&deeper)) => {
                set_below(typed, map, &deeper, settings, unknown);
            }
            value => {
                let flag = map.1.iter().find(|(name, _)| *name == key).map_or("", |(_, flag)| flag);
                set(typed, flag, &format!("{}.{key}", map.0), value, unknown);
            }
        }
    }
}

/// Sets a flag to what stands at `path`. Null and empty texts leave the default.
fn set(typed: &mut Typed, flag: &str, path: &str, value: &Yaml, unknown: &mut Vec<String>) {
    // One key of etcd's is spelled unlike its flag.
    let flag = match flag {
        "experimental-snapshot-catch-up-entries" => "snapshot-catchup-entries",
        flag => flag,
    };
    let kind = find(flag).map(|flag| flag.value);
    let text = match value {
        Yaml::Null => return,
        Yaml::Integer(nanos) if kind == Some(Value::Named("TIME")) => Some(format!("{nanos}ns")),
        Yaml::Array(parts) => {
            let parts: Option<Vec<String>> = parts.iter().map(plain).collect();
            parts.map(|parts| parts.join(","))
        }
        // Booleans of YAML 1.1, which etcd still understands.
        Yaml::String(text) if kind == Some(Value::Switch) => Some(match text.as_str() {
            "yes" | "Yes" | "YES" | "on" | "On" | "ON" => "true".to_string(),
            "no" | "No" | "NO" | "off" | "Off" | "OFF" => "false".to_string(),
            other => other.to_string(),
        }),
        value => plain(value),
    };
    match text {
        None => typed.problems.push(format!("{path} must be a text, a number or a list of them")),
        Some(text) if text.is_empty() => {}
        Some(text) => {
            if !typed.set(flag, text) {
                unknown.push(match nearest(path) {
                    Some(near) if !path.contains('.') => format!("{path} (is {near} meant?)"),
                    _ => path.to_string(),
                });
            }
        }
    }
}

/// A value that stands alone, as text.
fn plain(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(truth) => Some(truth.to_string()),
        _ => None,
    }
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
        let typed = parse(FILE).expect("YAML");
        assert_eq!((typed.warnings.as_slice(), typed.problems.as_slice()), (&[][..], &[][..]));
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
            assert_eq!(typed.given(flag), value, "{flag}");
        }
    }

    #[test]
    fn json_is_understood_and_nothing_is_too_little_to_ask() {
        let typed = parse(r#"{"name": "a", "max-learners": 2}"#).expect("JSON");
        assert_eq!((typed.given("name"), typed.given("max-learners")), (Some("a"), Some("2")));
        assert_eq!(parse("").expect("empty"), Typed::default());
        assert_eq!(parse("# nothing\n").expect("empty"), Typed::default());
    }

    #[test]
    fn what_is_wrong_is_told() {
        assert!(parse("name: [").is_err());
        assert!(parse("- a").expect_err("a list").contains("no list of"));
        let typed = parse("nmae: a\nsocket-options: {x: 1}\nname: {b: 1}").expect("YAML");
        assert_eq!(
            typed.warnings,
            ["unrecognized keys in --config-file: nmae (is name meant?), socket-options.x"]
        );
        assert_eq!(typed.problems, ["name must be a text, a number or a list of them"]);
    }
}
