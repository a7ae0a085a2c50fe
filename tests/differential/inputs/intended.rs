//! The list of inputs that Quorate intentionally treats differently from etcd.
//! docs/from-etcd/compatibility.md has the same list as a table.

use super::Outcome;

pub struct Difference {
    /// The category of inputs in which this difference occurs, such as "configuration" or
    /// "certificates". It must match the `area` argument of `compare`.
    area: &'static str,
    /// The difference applies to the inputs whose names contain one of these strings.
    forms: &'static [&'static str],
    /// Whether Quorate accepts the matching inputs.
    is_accepted: bool,
    /// `input`, `etcd` and `quorate` are the cells of the row in docs/from-etcd/compatibility.md.
    pub input: &'static str,
    etcd: &'static str,
    quorate: &'static str,
}

const INTENDED: &[Difference] = &[
    Difference {
        area: "configuration",
        forms: &[
            "flag max-txn-ops=+16;",
            "variable max-txn-ops=+16;",
            "flag max-txn-ops=09;",
            "variable max-txn-ops=09;",
            "--enable-grpc-gateway false",
        ],
        is_accepted: true,
        input: "an unsigned number written as `+16` or `09`, or a boolean flag followed by a separate `false`",
        etcd: "refuses",
        quorate: "accepts, as earlier releases did",
    },
    Difference {
        area: "configuration",
        forms: &["max-wals=many;", "--max-txn-ops=x --max"],
        is_accepted: true,
        input: "a malformed value for a flag that has no effect, or for a flag that a later occurrence overrides",
        etcd: "refuses",
        quorate: "accepts: the value is not used",
    },
    Difference {
        area: "configuration",
        forms: &[
            "http://a:1,;",
            "= true, ,;",
            "cors=;",
            "cors=https://a.example;",
            "host-whitelist=;",
            "--log-outputs=default,stdout",
        ],
        is_accepted: true,
        input: "any of these: an empty element in a list of URLs or feature gates; an empty `cors` or `host-whitelist`; a CORS origin without a port; `default` as one of several log outputs",
        etcd: "refuses, or serves no HTTP",
        quorate: "accepts: the meaning is clear",
    },
    Difference {
        area: "configuration",
        forms: &[
            "file experimental-watch-progress-notify-interval=",
            "file grpc-keepalive-",
            "-time=-1s;",
            "-duration=-1s;",
            "file watch-progress-notify-interval=10ms;",
            "file max-txn-ops=;",
            "file enable-grpc-gateway=",
            "file name=123;",
            "file auto-compaction-retention=",
            "file logger=;",
            "'false'",
            "'16'",
            "log-outputs: stdout",
        ],
        is_accepted: true,
        input: "a value in the configuration file with an unexpected YAML type: a string for a duration, number or list, or a number for a name",
        etcd: "refuses",
        quorate: "parses the value as if it were given on the command line",
    },
    Difference {
        area: "configuration",
        forms: &["# \\u{1b}"],
        is_accepted: true,
        input: "a configuration file with control characters in a comment line",
        etcd: "refuses",
        quorate: "accepts: they have no meaning",
    },
    Difference {
        area: "configuration",
        forms: &["file name=null;"],
        is_accepted: true,
        input: "a non-default peer URL, if `initial-cluster` is not set and `name` has its default value",
        etcd: "refuses",
        quorate: "starts a single-member cluster at that URL",
    },
    Difference {
        area: "configuration",
        forms: &["file initial-cluster=;"],
        is_accepted: true,
        input: "an empty string as a value in the configuration file",
        etcd: "sets the value to empty",
        quorate: "uses the default value, unless the setting is `initial-cluster-token`",
    },
    Difference {
        area: "configuration",
        forms: &["http://user@a:1;", "http://a:65536;"],
        is_accepted: false,
        input: "a URL with a user name, or with a port above 65535",
        etcd: "accepts",
        quorate: "refuses: the member would publish a credential or an unusable address",
    },
    Difference {
        area: "configuration",
        forms: &["--cert-file=missing"],
        is_accepted: false,
        input: "a certificate file without a key file, if no URL uses `https`",
        etcd: "serves without TLS",
        quorate: "refuses: TLS was probably intended",
    },
    Difference {
        area: "command lines",
        forms: &["--prefix=yes", "--command-timeout 5;"],
        is_accepted: true,
        input: "`yes` as a boolean value, or a timeout without a unit",
        etcd: "refuses",
        quorate: "accepts, as earlier releases did",
    },
    Difference {
        area: "command lines",
        forms: &["ETCDCTL_HEX=true get"],
        is_accepted: true,
        input: "a flag and its environment variable are both set",
        etcd: "refuses",
        quorate: "uses the flag",
    },
    Difference {
        area: "command lines",
        forms: &["ETCDCTL_HEX=maybe"],
        is_accepted: false,
        input: "a malformed value in an `ETCDCTL_*` variable",
        etcd: "ignores the error",
        quorate: "refuses: otherwise the command would run with a setting that you did not intend",
    },
    Difference {
        area: "command lines",
        forms: &["member unknown", "etcdctl -- get"],
        is_accepted: false,
        input: "an unknown subcommand, or a command after `--`",
        etcd: "prints help and exits with 0",
        quorate: "exits with 1, because no command was run",
    },
    Difference {
        area: "commands",
        forms: &["etcdctl migrate;", "etcdutl backup;", "etcdutl check;"],
        is_accepted: false,
        input: "etcdctl 3.4's `migrate`, etcdutl 3.5's `backup --backup-dir` and `check v2store`",
        etcd: "works on the v2 store",
        quorate: "lacks these commands, because it has no v2 store; to back up a stopped member, use `quorate utl snapshot save`",
    },
    Difference {
        area: "certificates",
        forms: &["key P-224", "key RSA-768"],
        is_accepted: false,
        input: "a P-224 key, or an RSA key below 1,024 bits",
        etcd: "accepts a P-224 key; etcd 3.5 also accepts the short RSA key",
        quorate: "refuses: too weak",
    },
    Difference {
        area: "key files",
        forms: &["key RSA-768"],
        is_accepted: false,
        input: "an RSA server key below 1,024 bits",
        etcd: "etcd 3.5 starts",
        quorate: "does not start: too weak",
    },
    Difference {
        area: "key files",
        forms: &["CA file without certificates"],
        is_accepted: false,
        input: "a trusted CA file without certificates",
        etcd: "starts and refuses every client",
        quorate: "does not start, so that the mistake is found at once",
    },
    Difference {
        area: "key files",
        forms: &["CA file with a private key"],
        is_accepted: true,
        input: "a trusted CA file that also contains a private key",
        etcd: "does not start",
        quorate: "ignores the key",
    },
    Difference {
        area: "TLS options",
        forms: &["-cipher ECDHE-ECDSA-AES128-SHA"],
        is_accepted: true,
        input: "a client that offers only CBC cipher suites for TLS 1.2",
        etcd: "accepts TLS 1.2",
        quorate: "accepts that client only over TLS 1.3, because CBC is too weak",
    },
    Difference {
        area: "TLS options",
        forms: &["=TLS_AES_128_GCM_SHA256", "WITH_CHACHA20_POLY1305"],
        is_accepted: true,
        input: "`--cipher-suites` without an ECDHE AES-128-GCM suite",
        etcd: "exits: Go's HTTP/2 server requires one",
        quorate: "serves with the named suites and with TLS 1.3",
    },
    Difference {
        area: "TLS options",
        forms: &["-sigalgs ECDSA+SHA384"],
        is_accepted: false,
        input: "a TLS 1.2 client whose signature algorithms omit the hash that matches the server's ECDSA key, such as SHA-256 for P-256",
        etcd: "signs with another hash",
        quorate: "refuses the client, as it would under TLS 1.3",
    },
    Difference {
        area: "JWT keys",
        forms: &["not a pair"],
        is_accepted: false,
        input: "`pub-key` and `priv-key` that are not a pair",
        etcd: "etcd 3.5 ignores `pub-key`; etcd 3.7 does not start",
        quorate: "does not start",
    },
    Difference {
        area: "JWT keys",
        forms: &["key that cannot sign", "ttl of zero", "negative ttl"],
        is_accepted: false,
        input: "a key that does not suit the signing method, or a `ttl` of zero or less",
        etcd: "starts, but no client can authenticate",
        quorate: "does not start, so that the mistake is found at once",
    },
    Difference {
        area: "JWT keys",
        forms: &["weak key", "zero bytes"],
        is_accepted: false,
        input: "an RSA key below 1,024 bits, or an HMAC secret in which every byte is zero",
        etcd: "accepts the all-zero secret; etcd 3.5 also accepts the short RSA key",
        quorate: "does not start: tokens could be forged",
    },
    Difference {
        area: "JWT keys",
        forms: &["trailing comma"],
        is_accepted: true,
        input: "a trailing comma in `--auth-token`",
        etcd: "does not start",
        quorate: "ignores the comma",
    },
];

pub fn of(area: &str) -> impl Iterator<Item = &'static Difference> {
    INTENDED.iter().filter(move |difference| difference.area == area)
}

pub fn find(area: &str, form: &str, quorate: &Outcome) -> Option<&'static Difference> {
    of(area).find(|difference| {
        difference.is_accepted == matches!(quorate, Outcome::Accepted(_))
            && difference.forms.iter().any(|part| form.contains(part))
    })
}

#[test]
fn the_documentation_has_the_same_list() {
    let page = include_str!("../../../docs/from-etcd/compatibility.md");
    let (_, section) =
        page.split_once("\n## Inputs that are treated differently\n").expect("a heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let documented: Vec<&str> = section.lines().filter(|it| it.starts_with('|')).skip(2).collect();
    let row =
        |it: &Difference| format!("| {} | {} | {} | {} |", it.area, it.input, it.etcd, it.quorate);
    let listed: Vec<String> = INTENDED.iter().map(row).collect();
    assert!(documented == listed, "the table's rows must be:\n{}", listed.join("\n"));
}
