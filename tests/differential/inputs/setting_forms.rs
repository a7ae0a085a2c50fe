//! Tables of server configurations to test. `{client}`, `{peer}` and `{spare}` are free addresses,
//! `{dir}` is the working directory, and `{ff}` is a byte that is not valid UTF-8. In a file,
//! `{base}` expands to the settings that every member needs, and `{json}` to the same settings as
//! JSON.

use super::prng;

type Encoding = fn(&str) -> Vec<u8>;

#[derive(Clone, Default)]
pub struct Input {
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Content and encoding of the configuration file, if there is one. The settings that every
    /// member needs (`BASE` in `settings`) then come from this file instead of from flags.
    pub file: Option<(String, Encoding)>,
    /// Name of a setting to omit from the settings that every member normally gets (`BASE` in
    /// `settings`).
    pub replaces: Option<&'static str>,
    /// Whether the member restarts on an existing data directory.
    pub has_data: bool,
    /// The oldest etcd release to compare with, as a minor version: 6 means etcd 3.6 and later.
    pub since: u32,
}

const INTEGERS: &[&str] = &[
    "16",
    "0",
    "-1",
    "+16",
    "0x10",
    "0X10",
    "010",
    "0o10",
    "0b1001",
    "09",
    "1_0",
    "1__0",
    "_10",
    "0x_10",
    "1e1",
    "1.6e+01",
    "16.0",
    "16.5",
    "1:30",
    "16k",
    "",
    "99999999999999999999",
];
const BOOLEANS: &[&str] = &[
    "true", "false", "True", "FALSE", "fAlse", "0", "1", "f", "T", "y", "n", "N", "no", "Off",
    "ON", "",
];
const DURATIONS: &[&str] = &[
    "10ms", "0", "0s", "-1s", "+1s", "1.5h", "1h30m", ".5s", "1.s", "100µs", "5", "5e9", "1d",
    "1S", "",
];
const EDGES: &[&str] = &["0", "-1"];
const TIME_EDGES: &[&str] = &["0", "-1s", "-1"];

/// The settings to test, as (name, `since`, values). `since` is the oldest etcd release to compare
/// with: 6 means 3.6. Each value is tested as a flag, as an environment variable and in a file.
const SETTINGS: &[(&str, u32, &[&str])] = &[
    ("max-txn-ops", 5, INTEGERS),
    (
        "quota-backend-bytes",
        5,
        &["8.589934592e+09", "0x200000000", "8_589_934_592", "0", "-1", "8GB"],
    ),
    ("enable-grpc-gateway", 5, BOOLEANS),
    ("experimental-watch-progress-notify-interval", 5, DURATIONS),
    ("watch-progress-notify-interval", 6, &["10ms", "0", "10000000"]),
    ("snapshot-count", 5, EDGES),
    ("snapshot-catchup-entries", 6, EDGES),
    ("max-concurrent-streams", 5, &["0", "4294967296"]),
    ("max-request-bytes", 5, &["2048", "0x800", "-1", "4294967296"]),
    ("max-learners", 6, EDGES),
    ("max-wals", 5, &["0", "many"]),
    ("auth-token-ttl", 5, EDGES),
    ("auth-token", 5, &["", "SIMPLE"]),
    ("bcrypt-cost", 5, &["0", "32", "18446744073709551615"]),
    ("self-signed-cert-validity", 5, EDGES),
    ("heartbeat-interval", 5, &["0", "0xa", "21", "10ms"]),
    ("election-timeout", 5, &["0", "49", "50", "50001"]),
    ("grpc-keepalive-interval", 5, TIME_EDGES),
    ("grpc-keepalive-timeout", 5, TIME_EDGES),
    ("grpc-keepalive-min-time", 5, TIME_EDGES),
    ("experimental-corrupt-check-time", 5, &["0", "-1s"]),
    ("compact-hash-check-time", 6, &["0", "-1s"]),
    ("experimental-warning-apply-duration", 5, &["0", "-1s"]),
    ("warning-unary-request-duration", 6, &["0", "-1s"]),
    ("distributed-tracing-sampling-rate", 6, &["-1", "2000000"]),
    ("auto-compaction-mode", 5, &["", "revision", "Periodic"]),
    ("auto-compaction-retention", 5, &["", "1", "1h", "-1h", "-1", "0x1", "1d"]),
    ("log-level", 5, &["", "INFO", "Warn", "dpanic", "trace"]),
    ("log-format", 6, &["", "console", "JSON"]),
    ("logger", 5, &["zap", "capnslog"]),
    ("metrics", 5, &["", "extensive", "Extensive", "all"]),
    ("initial-cluster-state", 5, &["", "new", "NEW"]),
    ("initial-cluster-token", 5, &["", "a b"]),
    ("name", 5, &["a b", "é", "123", "null", "a=b"]),
    ("data-dir", 5, &["", "./a/../b/", "a b"]),
    ("tls-min-version", 5, &["", "TLS1.3", "tls1.2", "TLS1.1"]),
    ("tls-max-version", 5, &["", "TLS1.2"]),
    ("cors", 5, &["", "http://a:1", "https://a.example"]),
    ("host-whitelist", 5, &[""]),
    (
        "feature-gates",
        6,
        &["", "LeaseCheckpoint = true, ,", "LeaseCheckpoint = 1,", "leasecheckpoint=true"],
    ),
    (
        "advertise-client-urls",
        5,
        &[
            "",
            "HTTP://{client}",
            "http://b:2, http://a:1",
            "http://[::1]:1",
            "unix://a:1",
            "http://a:1,",
            "http://a",
            "http://a:1/",
            "http://user@a:1",
            "http://a:65536",
            "{client}",
        ],
    ),
    ("advertise-client-urls", 6, &["unix:///a/b"]),
    ("log-level", 7, &["warning"]),
    ("listen-metrics-urls", 5, &["", "HTTP://{spare}", "http://a.invalid:1"]),
    (
        "initial-cluster",
        5,
        &[
            ",m=http://{peer},",
            "m= http://{peer}",
            "m=HTTP://{peer}",
            "default=http://localhost:2380",
            "m",
            "",
        ],
    ),
];

/// The command lines to test, as (`since`, space-separated arguments). `since` is the oldest etcd
/// release to compare with: 6 means 3.6. A word of the form `ETCD_X=y` sets an environment
/// variable.
const LINES: &[(u32, &str)] = &[
    (5, "--"),
    (5, "-- --name=a"),
    (5, "---name=a"),
    (5, "-"),
    (5, "-name a"),
    (5, "--NAME=a"),
    (5, "--name --"),
    (5, "--name a --name b"),
    (5, "--name"),
    (5, "--version=false"),
    (5, "--enable-grpc-gateway false"),
    (5, "--vv --test.outputdir=a"),
    (5, "--max-txn-ops=x --max-txn-ops=16"),
    (5, "--data-dir=a{ff}"),
    (5, "--wal-dir a{ff}"),
    (5, "--config-file="),
    (5, "--config-file=missing"),
    (5, "--cert-file=missing"),
    (5, "--auto-compaction-mode=revision --auto-compaction-retention=1h"),
    (5, "--auto-compaction-mode=revision --auto-compaction-retention=1000"),
    (5, "--auto-compaction-mode=revision --auto-compaction-retention="),
    (5, "--advertise-client-urls=http://a:1 --advertise-client-urls="),
    (5, "--log-outputs=file://{dir}/out"),
    (5, "--log-outputs=stdout,stderr"),
    (5, "--log-outputs=default,stdout"),
    (
        5,
        "--log-outputs=out --enable-log-rotation --log-rotation-config-json={\"MaxAge\":-1,\"maxsize\":null}",
    ),
    (5, "--log-outputs=out --enable-log-rotation --log-rotation-config-json={"),
    (6, "--feature-gates=LeaseCheckpoint=true --feature-gates=LeaseCheckpointPersist=true"),
    (5, "ETCD_WAL_DIR=a{ff}"),
    (5, "ETCD_NAME=a"),
    (5, "ETCD_NAME="),
    (5, "ETCD_VERSION=3.5 ETCD_UNKNOWN=1 ETCD_VV=1 etcd_name=a"),
    (5, "ETCD_CONFIG_FILE="),
    (6, "ETCD_EXPERIMENTAL_MAX_LEARNERS=2 --max-learners=3"),
];

const RESTARTS: &[&str] =
    &["--initial-cluster=", "--initial-cluster=m", "--initial-cluster-state=existing"];

const FILES: &[&str] = &[
    "---\n{base}...\n",
    "%YAML 1.1\n---\n{base}",
    "{base}---\nname: b\n",
    "{base}---\n[",
    "{{json}}",
    "{\n\t{json},\n\t\"max-txn-ops\":\t16\n}",
    "{{json},\"name\":\"a\\u00e9\",}",
    "{base}name: a\nname: b",
    "{base}max-txn-ops: 8\nmax-txn-ops:",
    "{base}Max-Txn-Ops: 16",
    "{base}max-txn-ops: 8\nMAX-TXN-OPS: 16",
    "{base}max_txn_ops: 16",
    "{base}'max-txn-ops': 16",
    "{base}? max-txn-ops\n: 16",
    "{base}max-txn-ops:\t16\t# tabs",
    "{base}max-txn-ops: '16'",
    "{base}max-txn-ops: !!int '0x10'",
    "{base}max-txn-ops: !!float 16",
    "{base}max-txn-ops: NULL",
    "{base}max-txn-ops: {a: 1}",
    "{base}max-txn-ops: .inf",
    "{base}enable-grpc-gateway: 'false'",
    "{base}enable-grpc-gateway: !!bool 'no'",
    "{base}name: !!str 010",
    "{base}name: !!binary YWJj",
    "{base}name: !custom a",
    "{base}name: 2001-02-03",
    "{base}name: \"a\"#comment",
    "{base}name: \"a\nb\"",
    "{base}name: 'it''s'",
    "{base}name: >-\n  a\n  b\n",
    "{base}name: |\n  a",
    "{base}name: a: b",
    "{base}name: \"a",
    "{base}name: *missing",
    "{base}\tname: a",
    "{base}# \u{1b}",
    "{base}\0name: a",
    "{base}x: &n 16\nmax-txn-ops: *n",
    "{base}x: &a.b 16\nmax-txn-ops: *a.b",
    "{base}x: &a [*a]",
    "x: &common {max-txn-ops: 8, name: a}\n<<: *common\n{base}",
    "{base}<<: [{max-txn-ops: 8}, {max-txn-ops: 16, name: a}]",
    "{base}<<: 1",
    "{base}unknown: {a: [b, {c: d}]}\n1: 2\ntrue: x",
    "{base}snapshot: {a: b}",
    "{base}log-outputs: [\nstdout,\nstderr\n]",
    "{base}log-outputs: [\n\tstdout,\n]",
    "{base}log-outputs:\n- stdout",
    "{base}log-outputs: []",
    "{base}log-outputs: stdout",
    "{base}cipher-suites:\nclient-transport-security:\n  cert-file:\n  auto-tls: no",
    "{base}client-transport-security: {unknown: {a: b}}",
    "{base}client-transport-security: a",
    "{base}Socket-Options: {Reuse-Port: y}",
    "- a",
];

const ENCODINGS: &[(&str, Encoding)] = &[
    ("UTF-8 with BOM", |text| format!("\u{feff}{text}").into()),
    ("UTF-16LE with BOM", |text| utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)),
    ("UTF-16BE with BOM", |text| utf16(&format!("\u{feff}{text}"), u16::to_be_bytes)),
    ("UTF-16LE without BOM", |text| utf16(text, u16::to_le_bytes)),
    ("CRLF", |text| text.replace('\n', "\r\n").into()),
    ("CR", |text| text.replace('\n', "\r").into()),
    ("Latin-1", |text| text.chars().map(|c| c as u8).collect()),
];

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

fn file(text: String, encoding: Encoding) -> Input {
    Input {
        args: vec!["--config-file=config".into()],
        file: Some((text, encoding)),
        ..Input::default()
    }
}

pub fn forms() -> Vec<(String, Input)> {
    let utf8: Encoding = |text| text.into();
    let mut forms = Vec::new();
    for &(key, since, values) in SETTINGS {
        let variable = format!("ETCD_{}", key.to_uppercase().replace('-', "_"));
        for value in values {
            let yaml = format!("{key}: {}", if value.is_empty() { "''" } else { value });
            let flag = format!("--{key}={value}");
            let env = vec![(variable.clone(), value.to_string())];
            for (name, input) in [
                (format!("flag {key}={value};"), Input { args: vec![flag], ..Input::default() }),
                (format!("variable {key}={value};"), Input { env, ..Input::default() }),
                (format!("file {key}={value};"), file(format!("{{base}}{yaml}"), utf8)),
            ] {
                forms.push((name, Input { replaces: Some(key), since, ..input }));
            }
        }
    }
    for &(since, line) in LINES {
        let mut input = Input { since, ..Input::default() };
        for word in line.split(' ') {
            match word.split_once('=').filter(|_| word.to_uppercase().starts_with("ETCD_")) {
                Some((name, value)) => input.env.push((name.into(), value.into())),
                None => input.args.push(word.into()),
            }
        }
        forms.push((format!("line {line};"), input));
    }
    for flag in RESTARTS {
        let input = Input { args: vec![flag.to_string()], has_data: true, ..Input::default() };
        forms.push((format!("restart {flag};"), input));
    }
    forms.extend(FILES.iter().map(|text| (format!("yaml {text:?}"), file(text.to_string(), utf8))));
    for (name, encoding) in ENCODINGS {
        forms.push((format!("encoding {name}"), file("{base}name: é\n".into(), *encoding)));
    }
    forms.extend(combinations());
    forms
}

/// Generates configuration files that combine valid syntax: keys in any case, repeated keys, YAML
/// merges and different encodings.
fn combinations() -> Vec<(String, Input)> {
    const KEYS: [&str; 3] = ["max-txn-ops", "Max-Txn-Ops", "\"MAX-TXN-OPS\""];
    const VALUES: [&str; 7] = ["8", "0x10", "011", "1e3", "1_0", "~", "!!int '17'"];
    let mut prng = prng();
    let mut pick = |count: usize| prng.below(count as u64) as usize;
    let combination = |_| {
        let mut text = "{base}".to_string();
        for _ in 0..=pick(4) {
            let pair = format!("{}:{}{}", KEYS[pick(3)], [" ", "\t"][pick(2)], VALUES[pick(7)]);
            text += &[format!("{pair}\n"), format!("<<: {{ {pair} }}\n")][pick(2)];
        }
        let (name, encoding) = ENCODINGS[[0, 1, 2, 4, 5][pick(5)]];
        (format!("combination {name} {text:?}"), file(text, encoding))
    };
    (0..20).map(combination).collect()
}
