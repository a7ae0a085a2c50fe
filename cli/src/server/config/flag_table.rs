//! The table of server flags: every flag of etcd 3.5, 3.6 and 3.7, and a few of Quorate's own, with
//! their defaults, help texts and level of support.
//!
//! A flag that is marked `ignored` is accepted, but a non-default value causes a warning, so that
//! nothing is silently ignored. Remove the mark when you implement the flag.

/// One flag of the server.
pub struct Flag {
    pub name: &'static str,
    pub value: Value,
    /// The default value. Empty if there is none, or if `Config` derives it from other flags.
    pub default: &'static str,
    pub help: &'static str,
    pub support: Support,
    /// Whether the flag is also accepted as `--experimental-NAME`. For such a flag, etcd 3.5
    /// accepts only the experimental name, and etcd 3.6 accepts both names.
    pub was_experimental: bool,
}

/// The kind of value that a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// A boolean flag, which is true if it is given without a value.
    Switch,
    /// A flag that requires a value. The string is the placeholder shown in the help.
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
        self == Value::Named("DURATION")
    }
    pub fn is_path(self) -> bool {
        matches!(self, Value::Named("FILE" | "DIR"))
    }
}

/// How far Quorate supports a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Implemented,
    /// Accepted but ignored, because the flag does not apply to Quorate or is not implemented.
    Ignored,
    /// Any non-default value is an error, because ignoring the flag would make the server behave
    /// differently from what the operator asked for. The string tells the operator what to do
    /// instead.
    Rejected(&'static str),
}

impl Flag {
    const fn ignored(mut self) -> Flag {
        self.support = Support::Ignored;
        self
    }
    const fn rejected(mut self, remedy: &'static str) -> Flag {
        self.support = Support::Rejected(remedy);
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
    Flag { name, value, default, help, support: Support::Implemented, was_experimental: false }
}

const fn switch(name: &'static str, default: bool, help: &'static str) -> Flag {
    let default = if default { "true" } else { "false" };
    Flag {
        name,
        value: Value::Switch,
        default,
        help,
        support: Support::Implemented,
        was_experimental: false,
    }
}

/// All flags, grouped under their headings in the help.
pub const GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("TLS", CERTIFICATES),
    ("Clients", CLIENTS),
    ("Logging, metrics and tracing", LOGS),
    ("Storage and corruption checks", STORAGE),
    ("Unsafe", UNSAFE),
    ("etcd 3.5 flags for feature gates", GATES),
    ("etcd v2 API (not implemented)", V2),
];

impl Support {
    /// Returns the remark, such as "no effect", that follows the description of a flag with this
    /// level of support in `--help` and in the reference pages.
    pub fn note(self) -> Option<&'static str> {
        match self {
            Support::Implemented => None,
            Support::Ignored => Some("no effect"),
            Support::Rejected(_) => Some("not supported"),
        }
    }
}

pub fn flags() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| flags.iter())
}

/// Obsolete flags that etcd still accepts and ignores.
pub const OBSOLETE: &[&str] = &[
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

#[rustfmt::skip]
const MEMBER: &[Flag] = &[
    flag("name", "NAME", "default",
        "Name of this member; must match its entry in --initial-cluster"),
    flag("data-dir", "DIR", "",
        "Data directory. The default is NAME.quorate, where NAME is the value of --name. If that \
         directory has no member data but NAME.etcd does, NAME.etcd is used"),
    flag("wal-dir", "DIR", "",
        "Directory for the write-ahead log (default: member/wal in --data-dir)"),
    flag("config-file", "FILE", "",
        "YAML configuration file with flag names as keys. If set, all other flags and \
         environment variables are ignored"),
    flag("listen-peer-urls", "URLS", "http://localhost:2380",
        "URLs to listen on for traffic from other members, comma-separated"),
    flag("listen-client-urls", "URLS", "http://localhost:2379",
        "URLs to listen on for client traffic, comma-separated"),
    flag("listen-client-http-urls", "URLS", "",
        "URLs to listen on for HTTP and JSON requests, comma-separated; if set, \
         --listen-client-urls serves only gRPC"),
    flag("heartbeat-interval", "MS", "100",
        "Interval between the leader's heartbeats, in milliseconds"),
    flag("election-timeout", "MS", "1000",
        "Time without a heartbeat before a follower starts an election, in milliseconds. Must be \
         at least 5 times --heartbeat-interval, and at most 50000"),
    switch("initial-election-tick-advance", true,
        "Shorten the first election timeout after the member starts").ignored(),
    switch("pre-vote", true,
        "Use Raft's pre-vote phase, so that a rejoining member does not disrupt the leader"),
    flag("raft-read-timeout", "DURATION", "5s", "Read timeout on peer connections").ignored(),
    flag("raft-write-timeout", "DURATION", "5s", "Write timeout on peer connections").ignored(),
    flag("max-learners", "N", "1",
        "Maximum number of learners (non-voting members) in the cluster").was_experimental(),
    flag("leader-priority", "N", "50",
        "How much this member should lead, from 0 to 100. Leadership moves to the available voters \
         with the highest priority. 0 makes a tiebreaker, which hands leadership on at once"),
    switch("learner-serves-clients", false,
        "While this member is a learner, serve all requests instead of only serializable reads"),
    switch("strict-reconfig-check", true,
        "Reject membership changes that would cause a loss of quorum"),
    flag("feature-gates", "GATES", "",
        "etcd feature gates as NAME=true or NAME=false, comma-separated. Only LeaseCheckpoint and \
         InitialCorruptCheck can be turned on or off. CompactHashCheck and LeaseCheckpointPersist \
         are always on, and the other gates have no effect"),
    flag("apply-threads", "N", "0",
        "Number of threads that apply writes, up to 64; 0 means a quarter of the CPU cores, but 2 to \
         8, and beyond 2 at most one per 256 MiB of a cgroup memory limit. Each keyspace uses one of \
         them at a time"),
    flag("client-threads", "N", "0",
        "Number of threads that serve client requests; 0 means one per CPU core. If the value is \
         0 and the process has a cgroup memory limit, the member starts at most one thread per 64 \
         MiB of that limit"),
];

#[rustfmt::skip]
const CLUSTERING: &[Flag] = &[
    flag("initial-advertise-peer-urls", "URLS", "http://localhost:2380",
        "Peer URLs of this member to advertise to the other members, comma-separated"),
    flag("advertise-client-urls", "URLS", "http://localhost:2379",
        "Client URLs of this member to advertise in the member list, comma-separated"),
    flag("initial-cluster", "MEMBERS", "",
        "All members at bootstrap, including this one, as NAME=PEER_URL, comma-separated \
         (default: only this member)"),
    flag("initial-cluster-token", "TOKEN", "etcd-cluster",
        "Token from which the cluster ID is derived at bootstrap; use a different token for each \
         cluster"),
    flag("initial-cluster-state", "STATE", "new",
        "Use `new` to bootstrap a cluster, or `existing` to join a running cluster after `member \
         add`"),
    flag("discovery", "URL", "",
        "URL of an etcd v2 discovery service")
        .rejected("list the members in --initial-cluster instead"),
    flag("discovery-fallback", "MODE", "exit", "Behavior when v2 discovery fails").ignored(),
    flag("discovery-proxy", "URL", "", "HTTP proxy for v2 discovery").ignored(),
    flag("discovery-srv", "DOMAIN", "", "Domain whose DNS SRV records list the initial members"),
    flag("discovery-srv-name", "NAME", "",
        "Suffix added to the DNS SRV service name, to distinguish clusters in the same domain"),
    flag("discovery-endpoints", "URLS", "",
        "Client URLs of the etcd v3 discovery service used at bootstrap, comma-separated"),
    flag("discovery-token", "TOKEN", "",
        "Token that identifies this cluster in the discovery service"),
    flag("discovery-dial-timeout", "DURATION", "2s",
        "Timeout for connecting to the discovery service, if it is longer than \
         --discovery-request-timeout"),
    flag("discovery-request-timeout", "DURATION", "5s",
        "Timeout for each request to the discovery service"),
    flag("discovery-keepalive-time", "DURATION", "2s",
        "Interval between keepalive pings to the discovery service").ignored(),
    flag("discovery-keepalive-timeout", "DURATION", "6s",
        "Timeout for keepalive pings to the discovery service").ignored(),
    switch("discovery-insecure-transport", true,
        "In etcd, disables TLS for the discovery service. In Quorate, the scheme of each URL in \
         --discovery-endpoints decides whether TLS is used")
        .ignored(),
    switch("discovery-insecure-skip-tls-verify", false,
        "Skip verification of the discovery service's certificate").ignored(),
    flag("discovery-cert", "FILE", "", "Client certificate for the discovery service (PEM)"),
    flag("discovery-key", "FILE", "", "Private key for --discovery-cert (PEM)"),
    flag("discovery-cacert", "FILE", "",
        "CA certificates for verifying the discovery service (PEM)"),
    flag("discovery-user", "USER", "", "User for the discovery service, as NAME or NAME:PASSWORD"),
    flag("discovery-password", "PASSWORD", "",
        "Password for the discovery service, if --discovery-user does not include a password"),
];

#[rustfmt::skip]
const CERTIFICATES: &[Flag] = &[
    flag("cert-file", "FILE", "", "Server certificate for client connections (PEM)"),
    flag("key-file", "FILE", "", "Private key for --cert-file (PEM)"),
    flag("trusted-ca-file", "FILE", "",
        "CA certificates for verifying client certificates (PEM); if set, clients must present a \
         certificate"),
    switch("client-cert-auth", false,
        "Require clients to present a certificate signed by a CA in --trusted-ca-file. If \
         authentication is enabled, the certificate's common name (CN) is used as the user name"),
    flag("client-cert-file", "FILE", "",
        "Client certificate that etcd uses when it connects to its own client URLs (PEM)").ignored(),
    flag("client-key-file", "FILE", "", "Private key for --client-cert-file (PEM)").ignored(),
    flag("client-crl-file", "FILE", "",
        "Certificate revocation lists (CRLs) for client certificates; they also close open connections"),
    flag("client-cert-allowed-hostname", "NAMES", "",
        "Accept only client certificates that are valid for one of these host names, \
         comma-separated"),
    switch("auto-tls", false, "Generate a self-signed certificate for client connections"),
    flag("peer-cert-file", "FILE", "", "Certificate for peer connections (PEM)"),
    flag("peer-key-file", "FILE", "", "Private key for --peer-cert-file (PEM)"),
    flag("peer-trusted-ca-file", "FILE", "",
        "CA certificates for verifying peer certificates (PEM); if set, peers must present a \
         certificate"),
    switch("peer-client-cert-auth", false,
        "Require peers to present a certificate signed by a CA in --peer-trusted-ca-file"),
    flag("peer-client-cert-file", "FILE", "",
        "Certificate for outgoing peer connections (PEM; default: --peer-cert-file)"),
    flag("peer-client-key-file", "FILE", "", "Private key for --peer-client-cert-file (PEM)"),
    flag("peer-crl-file", "FILE", "",
        "Certificate revocation lists (CRLs) for peer certificates; they also close open connections"),
    flag("peer-cert-allowed-cn", "NAMES", "",
        "Accept only peer certificates with one of these common names (CN), comma-separated"),
    flag("peer-cert-allowed-hostname", "NAMES", "",
        "Accept only peer certificates that are valid for one of these host names, \
         comma-separated"),
    switch("peer-skip-client-san-verification", false,
        "Do not check a connecting peer's IP address against the subject alternative names in \
         its certificate").was_experimental(),
    switch("peer-auto-tls", false, "Generate a self-signed certificate for peer connections"),
    flag("self-signed-cert-validity", "YEARS", "1",
        "Validity of the certificates generated by --auto-tls and --peer-auto-tls, in years"),
    flag("cipher-suites", "NAMES", "",
        "Allowed TLS 1.2 cipher suites, comma-separated (default: all supported suites)"),
    flag("tls-min-version", "VERSION", "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3"),
    flag("tls-max-version", "VERSION", "",
        "Maximum TLS version: TLS1.2 or TLS1.3 (default: TLS1.3)"),
];

#[rustfmt::skip]
const CLIENTS: &[Flag] = &[
    flag("max-request-bytes", "BYTES", "1572864", "Maximum size of a client request, in bytes"),
    flag("max-txn-ops", "OPS", "128", "Maximum number of operations in a transaction"),
    flag("max-concurrent-streams", "N", "4294967295",
        "Maximum number of concurrent streams on one client connection"),
    flag("grpc-keepalive-min-time", "DURATION", "5s",
        "Minimum interval that a client must leave between its pings").ignored(),
    flag("grpc-keepalive-interval", "DURATION", "2h",
        "Interval between pings on an idle client connection; 0 disables pings"),
    flag("grpc-keepalive-timeout", "DURATION", "20s",
        "Time to wait for the reply to a ping before closing the connection; 0 disables pings"),
    switch("socket-reuse-port", false,
        "Set SO_REUSEPORT on listeners, so that several processes can bind the same port"),
    switch("socket-reuse-address", false, "Set SO_REUSEADDR on listeners; Quorate always sets this socket option").ignored(),
    flag("keyspace-domain", "DOMAIN", "",
        "Let clients select a keyspace by host name: a client that connects to NAME.DOMAIN uses \
         keyspace NAME. Every member honours the domains of all members"),
    flag("keyspace-lost-after", "DURATION", "5m",
        "How long a member may be unreachable before the keyspace replicas that it stores are \
         recreated on other members (minimum: 1s)"),
    switch("hold-cluster-version", false,
        "Do not finalize upgrades automatically, and start a new cluster at the previous release's \
         cluster version. Members can then be rolled back to that release until you run `quorate \
         ctl upgrade finalize`"),
    flag("finalize-upgrade-after", "DURATION", "24h",
        "Finalize an upgrade (make it permanent) once all members have run the new release for \
         this long. After that, members cannot be rolled back to the previous release"),
    flag("listen-keyspace-urls", "NAME=URL,...", "",
        "Additional client URLs, as NAME=URL, comma-separated. Clients that connect to URL use \
         keyspace NAME"),
    switch("enable-grpc-gateway", true, "Serve the JSON API (gRPC gateway) under /v3/"),
    switch("enable-console", true,
        "Serve the web console at /console; requires --enable-grpc-gateway"),
    flag("cors", "ORIGINS", "",
        "Origins of web pages that may use the API, besides the members' own, comma-separated; * \
         trusts every page"),
    flag("host-whitelist", "NAMES", "",
        "Host names that HTTP requests without TLS may use, comma-separated; * allows all. By \
         default, a browser must use an IP address, localhost, a member's host name or a name in the \
         keyspace domain, and other clients may use any name"),
    flag("watch-progress-notify-interval", "DURATION", "10m",
        "Interval between progress notifications on idle watches that requested them")
        .was_experimental(),
    flag("auth-token", "TYPE", "simple",
        "Type of authentication token: simple or jwt. Give JWT options after the type, as in \
         `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=10m`; ttl is optional"),
    flag("auth-token-ttl", "SECONDS", "300",
        "Number of seconds that a simple authentication token stays valid after its last use"),
    flag("bcrypt-cost", "N", "10", "bcrypt cost factor for hashing passwords, from 4 to 31"),
];

#[rustfmt::skip]
const LOGS: &[Flag] = &[
    flag("log-level", "LEVEL", "info",
        "Minimum level of log messages: debug, info, warn, error, panic or fatal"),
    flag("logger", "LOGGER", "zap", "Logger type, as in etcd; only zap is supported"),
    flag("log-format", "FORMAT", "json", "Format of log messages: json or console"),
    flag("log-outputs", "OUTPUTS", "default",
        "Log destinations, comma-separated: stderr, stdout, systemd/journal or file paths. The \
         value `default` means stderr"),
    switch("enable-log-rotation", false,
        "Rotate the log file; --log-outputs must name exactly one file"),
    flag("log-rotation-config-json", "JSON",
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        "Log rotation settings as JSON: maxsize (MB per file), maxage (days to keep old files), \
         maxbackups (number of old files to keep; 0 keeps all) and compress. The localtime \
         setting has no effect"),
    flag("warning-apply-duration", "DURATION", "100ms",
        "Log a warning when applying a request takes longer than this").was_experimental(),
    flag("warning-unary-request-duration", "DURATION", "300ms",
        "Log a warning when a unary request takes longer than this").was_experimental(),
    flag("metrics", "DETAIL", "basic",
        "Metrics to export: basic or extensive. The extensive set adds a latency histogram for \
         each RPC"),
    flag("listen-metrics-urls", "URLS", "",
        "Additional URLs that serve only /metrics, /health, /livez and /readyz, comma-separated. \
         They need no user, and the metrics there name all keyspaces"),
    switch("enable-pprof", false, "Serve Go profiling data").ignored(),
    switch("enable-distributed-tracing", false,
        "Export request traces with OpenTelemetry (OTLP)").was_experimental(),
    flag("distributed-tracing-address", "ADDRESS", "localhost:4317",
        "Address of the OTLP trace collector, as HOST:PORT").was_experimental(),
    flag("distributed-tracing-service-name", "NAME", "etcd",
        "Service name reported in traces").was_experimental(),
    flag("distributed-tracing-instance-id", "ID", "",
        "Service instance ID reported in traces; use a different ID for each member")
        .was_experimental(),
    flag("distributed-tracing-sampling-rate", "N", "0",
        "How many out of every million requests are traced, from 0 to 1000000").was_experimental(),
];

#[rustfmt::skip]
const STORAGE: &[Flag] = &[
    flag("quota-backend-bytes", "BYTES", "0",
        "Store size in bytes at which the NOSPACE alarm is raised and writes are rejected; 0 \
         means 2 GiB, and a negative value disables the quota"),
    flag("auto-compaction-mode", "MODE", "periodic",
        "How --auto-compaction-retention is interpreted: periodic (a duration) or revision (a \
         number of revisions)"),
    flag("auto-compaction-retention", "RETENTION", "0",
        "How much key history automatic compaction keeps; 0 disables automatic compaction. In \
         periodic mode, give a duration or a number of hours. In revision mode, give a number of \
         revisions"),
    flag("snapshot-count", "ENTRIES", "10000",
        "Number of Raft entries to apply between checkpoints. A checkpoint writes the store to \
         disk, so that the Raft log can be truncated"),
    flag("snapshot-catchup-entries", "ENTRIES", "5000",
        "Number of applied entries to keep in the Raft log, so that a slow follower can catch up \
         without a snapshot").was_experimental(),
    flag("cache-bytes", "BYTES", "268435456",
        "Size of the store's page cache, in bytes (minimum: 1048576). If this flag is not set, the \
         cache is also limited to a quarter of the cgroup memory limit"),
    flag("scrub-interval", "DURATION", "24h",
        "How often the member reads its whole store and WAL to find and repair damage. With 0s, it \
         does so only when you run `quorate ctl scrub`"),
    flag("scrub-bytes-per-second", "BYTES", "4194304",
        "Maximum read rate, in bytes per second, when the member checks its store and WAL for \
         damage (minimum: 65536)"),
    switch("memory-mlock", false,
        "Lock the process's memory in RAM, so that it is never swapped out").was_experimental(),
    flag("corrupt-check-time", "DURATION", "0s",
        "Interval between corruption checks in etcd. Quorate does not use this interval, because \
         its members compare their data hashes continuously").was_experimental(),
    flag("compact-hash-check-time", "DURATION", "1m",
        "Interval between compaction hash checks in etcd. Quorate does not use this interval, \
         because its members compare their data hashes continuously").was_experimental(),
    flag("bootstrap-defrag-threshold-megabytes", "MB", "0",
        "Defragment the store at startup if at least this many MiB would be freed; 0 disables \
         defragmentation at startup")
        .was_experimental(),
    flag("compaction-batch-limit", "N", "1000",
        "Maximum number of revisions deleted in one compaction batch").was_experimental().ignored(),
    flag("compaction-sleep-interval", "DURATION", "10ms",
        "Pause between compaction batches").was_experimental().ignored(),
    flag("downgrade-check-time", "DURATION", "5s",
        "Interval between checks of the downgrade status").was_experimental().ignored(),
    flag("backend-batch-interval", "DURATION", "0s",
        "Maximum time before a bbolt transaction is committed").ignored(),
    flag("backend-batch-limit", "N", "0",
        "Maximum number of operations in a bbolt transaction").ignored(),
    flag("backend-bbolt-freelist-type", "TYPE", "map", "Type of the bbolt freelist").ignored(),
    flag("max-snapshots", "N", "5", "Maximum number of snapshot files to keep").ignored(),
    flag("max-wals", "N", "5", "Maximum number of WAL files to keep").ignored(),
    flag("v2-deprecation", "PHASE", "not-yet", "Deprecation stage of the v2 store").ignored(),
];

#[rustfmt::skip]
const UNSAFE: &[Flag] = &[
    switch("force-new-cluster", false,
        "Remove all other members and start a one-member cluster from this data directory. You \
         lose any writes that this member did not receive, and any keyspaces that have no replica \
         on this member. The flag is ignored if another member is still reachable, or if the \
         previous start had it too"),
    switch("unsafe-no-fsync", false,
        "Disable fsync; a power failure or kernel crash can then lose or corrupt data"),
];

#[rustfmt::skip]
const GATES: &[Flag] = &[
    switch("experimental-initial-corrupt-check", false,
        "Compare this member's data with its peers before serving clients (feature gate \
         InitialCorruptCheck)"),
    switch("experimental-compact-hash-check-enabled", false,
        "Compare the members' data hashes to detect corruption (feature gate CompactHashCheck); \
         always on in Quorate"),
    switch("experimental-enable-lease-checkpoint", false,
        "Save the remaining TTL of long-lived leases every 5 minutes, so that a leader change does \
         not reset them to their full TTL (feature gate LeaseCheckpoint)"),
    switch("experimental-enable-lease-checkpoint-persist", false,
        "Keep lease checkpoints across restarts (feature gate LeaseCheckpointPersist); always on \
         in Quorate"),
    switch("experimental-stop-grpc-service-on-defrag", false,
        "Stop serving clients during defragmentation (feature gate StopGRPCServiceOnDefrag)")
        .ignored(),
    switch("experimental-txn-mode-write-with-shared-buffer", true,
        "Use a shared buffer in write transactions (feature gate TxnModeWriteWithSharedBuffer)")
        .ignored(),
];

/// The v2 flags, which etcd 3.5 itself deprecates.
#[rustfmt::skip]
pub const V2: &[Flag] = &[
    switch("enable-v2", false, "Serve the v2 API").ignored(),
    flag("experimental-enable-v2v3", "PREFIX", "",
        "Key prefix for serving the v2 API from the v3 store").ignored(),
    flag("proxy", "MODE", "off",
        "Run as a v2 proxy; only off is accepted")
        .rejected("Quorate has no v2 proxy; connect clients directly to the members"),
    flag("proxy-failure-wait", "MS", "5000",
        "Time for which the v2 proxy avoids a failed endpoint, in milliseconds").ignored(),
    flag("proxy-refresh-interval", "MS", "30000",
        "Interval between endpoint refreshes of the v2 proxy, in milliseconds").ignored(),
    flag("proxy-dial-timeout", "MS", "1000",
        "Dial timeout of the v2 proxy, in milliseconds").ignored(),
    flag("proxy-write-timeout", "MS", "5000",
        "Write timeout of the v2 proxy, in milliseconds").ignored(),
    flag("proxy-read-timeout", "MS", "0", "Read timeout of the v2 proxy, in milliseconds").ignored(),
];
