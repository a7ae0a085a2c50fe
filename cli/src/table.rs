//! Every flag of etcd 3.5, 3.6 and 3.7, and a few of Quorate's own: names, defaults, what they are
//! for, and whether anything here acts on them.
//!
//! A row that is marked `idle` is taken, and named in one warning when it asks for something:
//! nothing is ignored in silence. Whoever makes such a flag act takes the mark away.

/// One flag of the server.
pub struct Flag {
    pub name: &'static str,
    pub value: Value,
    /// What counts when it is not given; empty where `config` derives it from other flags.
    pub default: &'static str,
    pub help: &'static str,
    pub part: Part,
    /// etcd 3.5 has it as `--experimental-NAME`, and 3.6 by both names.
    pub was_experimental: bool,
}

/// What is written after a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// True without one; then `--flag=false` needs its equals sign, as in Go.
    Switch,
    /// Needs one; what help calls it.
    Named(&'static str),
}

impl Value {
    pub fn is_integer(self) -> bool {
        matches!(
            self,
            Value::Named("N" | "MS" | "BYTES" | "MB" | "OPS" | "ENTRIES" | "SECONDS" | "YEARS")
        )
    }
    pub fn is_duration(self) -> bool {
        self == Value::Named("TIME")
    }
    pub fn is_path(self) -> bool {
        matches!(self, Value::Named("FILE" | "DIR"))
    }
}

/// What a flag does here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Acts,
    /// There is nothing to act on, or nothing acts on it yet.
    Idle,
    /// What it asks for is not here, and going on without it would be another server than the
    /// one that was asked for. Says what to do.
    Refused(&'static str),
}

impl Flag {
    const fn idle(mut self) -> Flag {
        self.part = Part::Idle;
        self
    }
    const fn refused(mut self, remedy: &'static str) -> Flag {
        self.part = Part::Refused(remedy);
        self
    }
    const fn was_experimental(mut self) -> Flag {
        self.was_experimental = true;
        self
    }
}

const fn flag(
    name: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> Flag {
    let value = Value::Named(value);
    Flag { name, value, default, help, part: Part::Acts, was_experimental: false }
}

const fn switch(name: &'static str, default: bool, help: &'static str) -> Flag {
    let default = if default { "true" } else { "false" };
    Flag { name, value: Value::Switch, default, help, part: Part::Acts, was_experimental: false }
}

/// As help shows them, by heading.
pub const GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("Certificates", CERTIFICATES),
    ("Clients", CLIENTS),
    ("Log, metrics, traces", LOGS),
    ("Storage and checks", STORAGE),
    ("Unsafe", UNSAFE),
    ("Older names of feature gates", GATES),
    ("Of etcd's v2, which is not here", V2),
];

pub fn flags() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| flags.iter())
}

/// Switches of long ago that etcd still takes and ignores.
pub const FORGOTTEN: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "retry-interval",
    "snapshot",
    "test.coverprofile",
    "test.outputdir",
    "v",
    "vv",
];

const MEMBER: &[Flag] = &[
    flag("name", "NAME", "default", "Name of this member, as in --initial-cluster"),
    flag("data-dir", "DIR", "", "Where the data lives (default: ${name}.quorate)"),
    flag("wal-dir", "DIR", "", "Another place for the log (default: below --data-dir)"),
    flag("config-file", "FILE", "", "YAML with the flags' names as keys; nothing else counts then"),
    flag("listen-peer-urls", "URLS", "http://localhost:2380", "Where other members reach it"),
    flag("listen-client-urls", "URLS", "http://localhost:2379", "Where clients reach it"),
    flag(
        "listen-client-http-urls",
        "URLS",
        "",
        "Where HTTP and JSON are served instead of --listen-client-urls",
    ),
    flag("heartbeat-interval", "MS", "100", "Milliseconds between a leader's heartbeats"),
    flag("election-timeout", "MS", "1000", "Milliseconds without a leader before an election"),
    switch("initial-election-tick-advance", true, "Begin with most of an election timeout over")
        .idle(),
    switch("pre-vote", true, "Ask whether an election could be won before beginning one"),
    flag("raft-read-timeout", "TIME", "5s", "For what other members send").idle(),
    flag("raft-write-timeout", "TIME", "5s", "For what is sent to other members").idle(),
    flag("max-learners", "N", "1", "Learners the cluster may have at a time").was_experimental(),
    switch("strict-reconfig-check", true, "Refuse membership changes that risk the quorum"),
    flag("feature-gates", "GATES", "", "Name=true,... of etcd's feature gates"),
    flag("client-threads", "N", "0", "Threads that serve clients; 0 is one per core"),
];

const CLUSTERING: &[Flag] = &[
    flag("initial-advertise-peer-urls", "URLS", "http://localhost:2380", "What other members dial"),
    flag("advertise-client-urls", "URLS", "http://localhost:2379", "What clients are told to dial"),
    flag("initial-cluster", "MEMBERS", "", "name=URL,... of all first members, this one included"),
    flag("initial-cluster-token", "TOKEN", "etcd-cluster", "Keeps clusters apart that look alike"),
    flag("initial-cluster-state", "STATE", "new", "new, or existing when joining a cluster"),
    flag("discovery", "URL", "", "Discovery by etcd v2's API, which is gone")
        .refused("list the members in --initial-cluster instead"),
    flag("discovery-fallback", "WHAT", "exit", "What to do when discovery fails").idle(),
    flag("discovery-proxy", "URL", "", "Proxy for discovery").idle(),
    flag("discovery-srv", "DOMAIN", "", "Find the first members by the domain's SRV records"),
    flag("discovery-srv-name", "NAME", "", "Suffix of the records' service name"),
    flag("discovery-endpoints", "URLS", "", "Find the first members through an etcd that runs"),
    flag("discovery-token", "TOKEN", "", "What the first members have in common there"),
    flag("discovery-dial-timeout", "TIME", "2s", "For --discovery-endpoints").idle(),
    flag("discovery-request-timeout", "TIME", "5s", "For an answer of --discovery-endpoints"),
    flag("discovery-keepalive-time", "TIME", "2s", "For --discovery-endpoints").idle(),
    flag("discovery-keepalive-timeout", "TIME", "6s", "For --discovery-endpoints").idle(),
    switch("discovery-insecure-transport", true, "For --discovery-endpoints: http:// says it")
        .idle(),
    switch("discovery-insecure-skip-tls-verify", false, "For --discovery-endpoints").idle(),
    flag("discovery-cert", "FILE", "", "Certificate to show to --discovery-endpoints"),
    flag("discovery-key", "FILE", "", "Its key"),
    flag("discovery-cacert", "FILE", "", "Authorities for --discovery-endpoints"),
    flag("discovery-user", "USER", "", "name:password for --discovery-endpoints"),
    flag("discovery-password", "PASSWORD", "", "Password of --discovery-user, if not given there"),
];

const CERTIFICATES: &[Flag] = &[
    flag("cert-file", "FILE", "", "Certificate for clients"),
    flag("key-file", "FILE", "", "Its key"),
    flag("trusted-ca-file", "FILE", "", "Who signs clients' certificates"),
    switch("client-cert-auth", false, "Clients must show a certificate"),
    flag("client-cert-file", "FILE", "", "For a client that is not here").idle(),
    flag("client-key-file", "FILE", "", "Its key").idle(),
    flag("client-crl-file", "FILE", "", "Clients' certificates that were revoked"),
    flag("client-cert-allowed-hostname", "NAMES", "", "One must be in a client's certificate"),
    switch("auto-tls", false, "Make a certificate for clients"),
    flag("peer-cert-file", "FILE", "", "Certificate for other members"),
    flag("peer-key-file", "FILE", "", "Its key"),
    flag("peer-trusted-ca-file", "FILE", "", "Who signs members' certificates"),
    switch("peer-client-cert-auth", false, "Members must show a certificate"),
    flag("peer-client-cert-file", "FILE", "", "Shown to members that are dialled"),
    flag("peer-client-key-file", "FILE", "", "Its key"),
    flag("peer-crl-file", "FILE", "", "Members' certificates that were revoked"),
    flag("peer-cert-allowed-cn", "NAMES", "", "One must be a member's common name"),
    flag("peer-cert-allowed-hostname", "NAMES", "", "One must be in a member's certificate"),
    switch("peer-skip-client-san-verification", false, "Do not compare members' addresses")
        .was_experimental(),
    switch("peer-auto-tls", false, "Make a certificate for other members"),
    flag("self-signed-cert-validity", "YEARS", "1", "Of certificates that are made"),
    flag("cipher-suites", "NAMES", "", "Allowed for TLS 1.2 (default: all that are safe)"),
    flag("tls-min-version", "VERSION", "TLS1.2", "TLS1.2 or TLS1.3"),
    flag("tls-max-version", "VERSION", "", "TLS1.2 or TLS1.3 (default: the newest)"),
];

const CLIENTS: &[Flag] = &[
    flag("max-request-bytes", "BYTES", "1572864", "Bound on one request"),
    flag("max-txn-ops", "OPS", "128", "Bound on the operations of one txn"),
    flag("max-concurrent-streams", "N", "4294967295", "Requests of one connection at a time"),
    flag("grpc-keepalive-min-time", "TIME", "5s", "Least time between two pings of a client")
        .idle(),
    flag(
        "grpc-keepalive-interval",
        "TIME",
        "2h",
        "How often a silent client is pinged; 0 is never",
    ),
    flag("grpc-keepalive-timeout", "TIME", "20s", "How long its answer may take"),
    switch("socket-reuse-port", false, "Several processes may listen at one port"),
    switch("socket-reuse-address", false, "Listen at a port whose connections still end"),
    flag("keyspace-domain", "DOMAIN", "", "Host names below it begin with a keyspace's name"),
    flag("keyspace-lost-after", "TIME", "5m", "When a silent member's copies are made anew"),
    switch("hold-cluster-version", false, "Finalize an upgrade only by \"ctl upgrade finalize\""),
    flag(
        "finalize-upgrade-after",
        "TIME",
        "24h",
        "Delay before an upgrade is finalized automatically",
    ),
    flag("listen-keyspace-urls", "NAME=URL,...", "", "Where one keyspace's clients reach it"),
    switch("enable-grpc-gateway", true, "Serve JSON below /v3/"),
    switch("enable-console", true, "Serve a page for browsers at /console, which needs the JSON"),
    flag("cors", "ORIGINS", "*", "Whose pages may ask, in browsers"),
    flag("host-whitelist", "NAMES", "*", "Host names that plain HTTP requests may use"),
    flag("watch-progress-notify-interval", "TIME", "10m", "How often idle watchers are told")
        .was_experimental(),
    flag("auth-token", "TYPE", "simple", "simple, or jwt,sign-method=M,pub-key=FILE,priv-key=FILE"),
    flag("auth-token-ttl", "SECONDS", "300", "How long a simple token lasts after its last use"),
    flag("bcrypt-cost", "N", "10", "Rounds (2^N) that comparing a password costs, 4 to 31"),
];

const LOGS: &[Flag] = &[
    flag("log-level", "LEVEL", "info", "debug, info, warn, error, panic or fatal"),
    flag("logger", "LOGGER", "zap", "zap is the one there is"),
    flag("log-format", "FORMAT", "json", "json or console"),
    flag("log-outputs", "OUTPUTS", "default", "stderr, stdout, systemd/journal or files"),
    switch("disable-log-sampling", false, "Write what is said very often as often").idle(),
    switch("enable-log-rotation", false, "Rotate the one file of --log-outputs"),
    flag(
        "log-rotation-config-json",
        "JSON",
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        "When a file is full (MB), and what is kept (days, files)",
    ),
    flag("warning-apply-duration", "TIME", "100ms", "Applying for longer is a warning")
        .was_experimental(),
    flag("warning-unary-request-duration", "TIME", "300ms", "Answering for longer is a warning")
        .was_experimental(),
    flag("metrics", "DETAIL", "basic", "basic, or extensive with a histogram for each RPC"),
    flag("listen-metrics-urls", "URLS", "", "Where else /metrics, /health, /livez and /readyz are"),
    switch("enable-pprof", false, "Go's profiles, which are not here").idle(),
    switch("enable-distributed-tracing", false, "Send traces of requests by OTLP")
        .was_experimental(),
    flag("distributed-tracing-address", "ADDRESS", "localhost:4317", "Who collects traces")
        .was_experimental(),
    flag("distributed-tracing-service-name", "NAME", "etcd", "Service in traces")
        .was_experimental(),
    flag("distributed-tracing-instance-id", "ID", "", "This member in traces").was_experimental(),
    flag("distributed-tracing-sampling-rate", "N", "0", "Traces out of a million requests")
        .was_experimental(),
];

const STORAGE: &[Flag] = &[
    flag("quota-backend-bytes", "BYTES", "0", "Bound on the store; 0 is 2 GiB, below 0 is none"),
    flag("auto-compaction-mode", "MODE", "periodic", "periodic or revision"),
    flag(
        "auto-compaction-retention",
        "LENGTH",
        "0",
        "History that is kept: hours or a time, or a number of revisions; 0 is all",
    ),
    flag("snapshot-count", "ENTRIES", "10000", "Applied entries after which the log is trimmed"),
    flag("snapshot-catchup-entries", "ENTRIES", "5000", "Kept for members that lag")
        .was_experimental(),
    flag("cache-bytes", "BYTES", "268435456", "Memory for pages of the store"),
    switch("memory-mlock", false, "Keep the member's memory out of swap").was_experimental(),
    flag("corrupt-check-time", "TIME", "0s", "Members are compared all the time, whatever it says")
        .was_experimental(),
    flag("compact-hash-check-time", "TIME", "1m", "The same").was_experimental(),
    flag("bootstrap-defrag-threshold-megabytes", "MB", "0", "Free space to give back at the start")
        .was_experimental(),
    flag("compaction-batch-limit", "N", "1000", "Revisions compacted in one step")
        .was_experimental()
        .idle(),
    flag("compaction-sleep-interval", "TIME", "10ms", "Pause between two such steps")
        .was_experimental()
        .idle(),
    flag("downgrade-check-time", "TIME", "5s", "Between two looks at a downgrade")
        .was_experimental()
        .idle(),
    flag("backend-batch-interval", "TIME", "0s", "Between two commits of bbolt").idle(),
    flag("backend-batch-limit", "N", "0", "Operations in a commit of bbolt").idle(),
    flag("backend-bbolt-freelist-type", "TYPE", "map", "Of bbolt").idle(),
    flag("max-snapshots", "N", "5", "Snapshot files to keep").idle(),
    flag("max-wals", "N", "5", "Log files to keep").idle(),
    flag("v2-deprecation", "PHASE", "not-yet", "How far the v2 store is gone").idle(),
];

const UNSAFE: &[Flag] = &[
    switch("force-new-cluster", false, "Become a cluster of one with the data that is here"),
    switch("unsafe-no-fsync", false, "Do not wait for the disk: a crash loses data"),
];

const GATES: &[Flag] = &[
    switch("experimental-initial-corrupt-check", false, "InitialCorruptCheck"),
    switch("experimental-compact-hash-check-enabled", false, "CompactHashCheck"),
    switch("experimental-enable-lease-checkpoint", false, "LeaseCheckpoint"),
    switch("experimental-enable-lease-checkpoint-persist", false, "LeaseCheckpointPersist"),
    switch("experimental-stop-grpc-service-on-defrag", false, "StopGRPCServiceOnDefrag").idle(),
    switch("experimental-txn-mode-write-with-shared-buffer", true, "TxnModeWriteWithSharedBuffer")
        .idle(),
];

/// etcd 3.5 itself calls these deprecated.
pub const V2: &[Flag] = &[
    switch("enable-v2", false, "Serve v2 requests").idle(),
    flag("experimental-enable-v2v3", "PREFIX", "", "Serve v2 requests from v3 data").idle(),
    flag("proxy", "MODE", "off", "Be a v2 proxy")
        .refused("there is no proxy here: point clients at the members"),
    flag("proxy-failure-wait", "MS", "5000", "Of the proxy").idle(),
    flag("proxy-refresh-interval", "MS", "30000", "Of the proxy").idle(),
    flag("proxy-dial-timeout", "MS", "1000", "Of the proxy").idle(),
    flag("proxy-write-timeout", "MS", "5000", "Of the proxy").idle(),
    flag("proxy-read-timeout", "MS", "0", "Of the proxy").idle(),
];
