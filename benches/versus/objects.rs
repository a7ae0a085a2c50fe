//! Generates Kubernetes objects as the API server stores them: protobuf messages in an envelope.
//!
//! | objects | share | size | content |
//! |---|---|---|---|
//! | pods | 53% | 8 to 20 kB | 50 share a template; each has its own name, UID, addresses and status |
//! | nodes | 3% | about 10 kB | labels, conditions and 50 images |
//! | leases | 10% | about 0.5 kB | |
//! | events | 26% | about 0.7 kB | |
//! | secrets | 8% | 10 kB on average | random bytes, as when encrypted at rest: a tenth of all bytes |
//!
//! An object depends only on its number and version, so every server gets the same data.

use bytes::Bytes;
use prost::encoding::encode_varint;
use quorate_raft::types::prng::Prng;
use std::fmt::Write as _;

const WORDS: [&str; 40] = [
    "account", "admin", "api", "audit", "auth", "batch", "billing", "cache", "cart", "catalog",
    "checkout", "config", "cron", "edge", "email", "export", "feed", "gateway", "geo", "image",
    "index", "ingest", "ledger", "log", "media", "metrics", "notify", "order", "payment", "proxy",
    "queue", "report", "router", "search", "session", "storage", "stream", "sync", "user",
    "worker",
];
const PODS_PER_TEMPLATE: u64 = 50;
const START_SECONDS: u64 = 1_760_000_000;

/// A protobuf message under construction.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn bytes(mut self, field: u64, value: impl AsRef<[u8]>) -> Message {
        encode_varint(field << 3 | 2, &mut self.0);
        encode_varint(value.as_ref().len() as u64, &mut self.0);
        self.0.extend_from_slice(value.as_ref());
        self
    }
    fn number(mut self, field: u64, value: u64) -> Message {
        encode_varint(field << 3, &mut self.0);
        encode_varint(value, &mut self.0);
        self
    }
    fn time(self, field: u64, seconds: u64) -> Message {
        self.bytes(field, message().number(1, START_SECONDS + seconds).number(2, 0))
    }
    fn pair(self, field: u64, key: &str, value: &str) -> Message {
        self.bytes(field, message().bytes(1, key).bytes(2, value))
    }
    /// Adds a managed-fields entry to an object's metadata.
    fn managed(self, manager: &str, seconds: u64, fields: &str) -> Message {
        let entry = message().bytes(1, manager).bytes(2, "Update").bytes(3, "v1").time(4, seconds);
        self.bytes(17, entry.bytes(6, "FieldsV1").bytes(7, message().bytes(1, fields)))
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

fn message() -> Message {
    Message::default()
}

/// The random choices for one object or template.
struct Draws(Prng);

impl Draws {
    fn of(kind: u64, number: u64) -> Draws {
        Draws(Prng::new(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ kind))
    }
    fn word(&mut self) -> &'static str {
        WORDS[self.0.below(WORDS.len() as u64) as usize]
    }
    fn hex(&mut self, digits: usize) -> String {
        let mut text = String::new();
        while text.len() < digits {
            write!(text, "{:016x}", self.0.below(u64::MAX)).expect("a String takes any text");
        }
        text.truncate(digits);
        text
    }
    fn uid(&mut self) -> String {
        [8, 4, 4, 4, 12].map(|digits| self.hex(digits)).join("-")
    }
    fn address(&mut self) -> String {
        format!("10.{}.{}.{}", self.0.below(256), self.0.below(256), self.0.below(256))
    }
    fn image(&mut self) -> String {
        let (team, name, minor) = (self.word(), self.word(), self.0.below(90));
        format!("registry.example.com/{team}/{name}:v1.{minor}.{}", self.0.below(20))
    }
    fn metadata(&mut self, name: &str, namespace: &str) -> Message {
        let meta = message().bytes(1, name).bytes(3, namespace).bytes(5, self.uid());
        meta.time(8, self.0.below(10_000_000))
    }
}

fn envelope(api_version: &str, kind: &str, object: Message) -> Bytes {
    let of_type = message().bytes(1, api_version).bytes(2, kind);
    Message(b"k8s\0".to_vec()).bytes(1, of_type).bytes(2, object).bytes(3, "").bytes(4, "").0.into()
}

/// Returns the key and the value of version `version` of object number `number`.
pub fn object(number: u64, version: u64) -> (String, Bytes) {
    match number % 100 {
        0..53 => pod(number / 100 * 53 + number % 100, version),
        53..56 => node(number, version),
        56..66 => lease(number, version),
        66..92 => event(number, version),
        _ => secret(number, version),
    }
}

/// The lowest and the highest number of a pod's containers, and of each one's environment variables.
struct PodSize {
    containers: (u64, u64),
    variables: (u64, u64),
}

fn container(
    template: &mut Draws,
    name: &str,
    size: &PodSize,
    fields: &mut String,
) -> (Message, String) {
    let image = template.image();
    let mut container = message().bytes(1, name).bytes(2, &image);
    *fields +=
        &format!(r#""k:{{\"name\":\"{name}\"}}":{{".":{{}},"f:args":{{}},"f:env":{{".":{{}},"#);
    for _ in 0..template.0.between(2, 8) {
        let (first, second) = (template.word(), template.word());
        container = container.bytes(4, format!("--{first}-{second}={}", template.0.below(5_000)));
    }
    for _ in 0..template.0.between(size.variables.0, size.variables.1) {
        let (service, team) = (template.word(), template.word());
        let (suffix, value) = match template.0.below(5) {
            0 => ("URL", format!("https://{service}.{team}.svc.cluster.local:8443/v1")),
            1 => ("TIMEOUT_MS", template.0.below(60_000).to_string()),
            2 => ("ENABLED", template.0.chance(1, 2).to_string()),
            3 => ("CLIENT_ID", template.hex(20)),
            _ => ("TOPIC", format!("{team}.{service}.{}", template.word())),
        };
        let variable = format!("{team}_{service}_{suffix}").to_uppercase();
        *fields += &format!(
            r#""k:{{\"name\":\"{variable}\"}}":{{".":{{}},"f:name":{{}},"f:value":{{}}}},"#
        );
        container = container.pair(7, &variable, &value);
    }
    *fields += r#"},"f:image":{},"f:imagePullPolicy":{},"f:name":{},"f:readinessProbe":{".":{},"f:failureThreshold":{},"f:httpGet":{".":{},"f:path":{},"f:port":{},"f:scheme":{}},"f:periodSeconds":{},"f:successThreshold":{},"f:timeoutSeconds":{}},"f:resources":{".":{},"f:limits":{".":{},"f:cpu":{},"f:memory":{}},"f:requests":{".":{},"f:cpu":{},"f:memory":{}}},"f:terminationMessagePath":{},"f:terminationMessagePolicy":{},"f:volumeMounts":{".":{},"#;
    for _ in 0..template.0.between(2, 6) {
        let (volume, path) = (template.word(), format!("/etc/{}", template.word()));
        *fields += &format!(
            r#""k:{{\"mountPath\":\"{path}\"}}":{{".":{{}},"f:mountPath":{{}},"f:name":{{}}}},"#
        );
        container = container.bytes(9, message().bytes(1, volume).number(2, 1).bytes(3, path));
    }
    *fields += "}},";
    let cpu = format!("{}m", template.0.below(4_000));
    let memory = format!("{}Mi", template.0.below(8_192));
    let resources = message().pair(1, "cpu", &cpu).pair(1, "memory", &memory);
    let probe = message().bytes(1, "/readyz").number(2, 8080).bytes(4, "HTTP");
    let container =
        container.bytes(8, resources).bytes(11, probe).bytes(13, "/dev/termination-log");
    (container.bytes(14, "IfNotPresent").bytes(20, "File"), image)
}

/// Returns the key and the value of a version of pod number `number`.
pub fn pod(number: u64, version: u64) -> (String, Bytes) {
    pod_of_size(number, version, PodSize { containers: (2, 3), variables: (15, 45) })
}

/// Returns a version of a pod of 3 to 4 kB.
pub fn small_pod(number: u64, version: u64) -> Bytes {
    pod_of_size(number, version, PodSize { containers: (1, 1), variables: (0, 1) }).1
}

fn pod_of_size(number: u64, version: u64, size: PodSize) -> (String, Bytes) {
    let (mut template, mut own) = (Draws::of(1, number / PODS_PER_TEMPLATE), Draws::of(2, number));
    let namespace = format!("{}-{}", template.word(), template.0.below(30));
    let (app, hash) = (format!("{}-{}", template.word(), template.word()), template.hex(10));
    // Random suffixes would collide within a template. Multiplying by an odd number cannot.
    let name = format!("{app}-{hash}-{:05x}", number.wrapping_mul(0x9e377) & 0xfffff);
    let mut fields = String::from(
        r#"{"f:metadata":{"f:annotations":{".":{},"f:checksum/config":{}},"f:generateName":{},"f:labels":{".":{},"f:app.kubernetes.io/name":{},"f:pod-template-hash":{}},"f:ownerReferences":{".":{}}},"f:spec":{"f:containers":{"#,
    );
    let (mut spec, mut status) = (message(), message().bytes(1, "Running"));
    let mut status_fields = String::from(r#"{"f:status":{"f:conditions":{"#);
    let changed = own.0.below(10_000_000) + 61 * version;
    for kind in ["Initialized", "Ready", "ContainersReady", "PodScheduled"] {
        status = status.bytes(2, message().bytes(1, kind).bytes(2, "True").time(4, changed));
        status_fields += &format!(
            r#""k:{{\"type\":\"{kind}\"}}":{{".":{{}},"f:lastProbeTime":{{}},"f:lastTransitionTime":{{}},"f:status":{{}},"f:type":{{}}}},"#
        );
    }
    status_fields += r#"},"f:containerStatuses":{},"f:hostIP":{},"f:phase":{},"f:podIP":{}}}"#;
    for _ in 0..template.0.between(size.containers.0, size.containers.1) {
        let name = template.word();
        let (container, image) = container(&mut template, name, &size, &mut fields);
        spec = spec.bytes(2, container);
        let state = message().bytes(1, name).number(4, 1).number(5, version).bytes(6, &image);
        let state = state.bytes(7, format!("{image}@sha256:{}", template.hex(64)));
        let id = Draws::of(3 + version, own.0.below(u64::MAX)).hex(64);
        status = status.bytes(8, state.bytes(8, format!("containerd://{id}")));
    }
    fields += r#"},"f:dnsPolicy":{},"f:enableServiceLinks":{},"f:restartPolicy":{},"f:schedulerName":{},"f:securityContext":{},"f:terminationGracePeriodSeconds":{},"f:volumes":{}}}"#;
    for taint in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        let toleration = message().bytes(1, taint).bytes(2, "Exists").bytes(4, "NoExecute");
        spec = spec.bytes(22, toleration.number(5, 300));
    }
    let spec = spec.bytes(1, message().bytes(1, format!("kube-api-access-{}", own.hex(5))));
    let spec = spec.bytes(3, "Always").bytes(6, "ClusterFirst").bytes(8, &app);
    let spec = spec.bytes(10, format!("node-{}", own.hex(8))).bytes(19, "default-scheduler");
    let status = status.bytes(5, own.address()).bytes(6, own.address()).bytes(9, "Burstable");
    let owner = message().bytes(1, "ReplicaSet").bytes(3, format!("{app}-{hash}"));
    let meta = own
        .metadata(&name, &namespace)
        .pair(11, "app.kubernetes.io/name", &app)
        .pair(11, "pod-template-hash", &hash)
        .pair(12, "checksum/config", &template.hex(64))
        .bytes(13, owner.bytes(4, template.uid()).bytes(5, "apps/v1"))
        .managed("kube-controller-manager", changed / 2, &fields)
        .managed("kubelet", changed, &status_fields);
    let pod = message().bytes(1, meta).bytes(2, spec).bytes(3, status);
    (format!("/registry/pods/{namespace}/{name}"), envelope("v1", "Pod", pod))
}

fn node(number: u64, version: u64) -> (String, Bytes) {
    node_with_images(number, version, 50)
}

/// Returns a version of a node that lists enough images to take 10 to 55 kB.
pub fn large_node(number: u64, version: u64) -> Bytes {
    node_with_images(number, version, 50 + number * 37 % 250).1
}

fn node_with_images(number: u64, version: u64, images: u64) -> (String, Bytes) {
    let mut own = Draws::of(4, number);
    let name = format!("node-{}", own.hex(8));
    let mut meta = own.metadata(&name, "").pair(11, "kubernetes.io/hostname", &name);
    for _ in 0..15 {
        meta = meta.pair(11, &format!("example.com/{}", own.word()), own.word());
    }
    let mut status =
        message().pair(5, "InternalIP", &own.address()).pair(7, &own.hex(32), &own.uid());
    for kind in ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"] {
        let condition = message().bytes(1, kind).bytes(2, "False").time(3, 300 * version);
        status = status.bytes(4, condition.bytes(6, format!("kubelet has no {kind}")));
    }
    for _ in 0..images {
        let mut shared = Draws::of(5, own.0.below(2_000));
        let image = shared.image();
        let names =
            message().bytes(1, format!("{image}@sha256:{}", shared.hex(64))).bytes(1, image);
        status = status.bytes(8, names.number(2, shared.0.below(1 << 30)));
    }
    let fields =
        r#"{"f:status":{"f:allocatable":{},"f:capacity":{},"f:conditions":{},"f:images":{}}}"#;
    let node = message().bytes(1, meta.managed("kubelet", 300 * version, fields)).bytes(3, status);
    (format!("/registry/minions/{name}"), envelope("v1", "Node", node))
}

/// Returns the key and the value of a version of the Lease object of node number `number`.
pub fn lease(number: u64, version: u64) -> (String, Bytes) {
    lease_with_labels(number, version, 0)
}

/// Returns a version of a node's Lease object of 0.9 kB.
pub fn long_lease(number: u64, version: u64) -> Bytes {
    lease_with_labels(number, version, 14).1
}

fn lease_with_labels(number: u64, version: u64, labels: usize) -> (String, Bytes) {
    let mut own = Draws::of(6, number);
    let (name, owner) = (format!("node-{}", own.hex(8)), own.uid());
    let fields = format!(
        r#"{{"f:metadata":{{"f:ownerReferences":{{".":{{}},"k:{{\"uid\":\"{owner}\"}}":{{}}}}}},"f:spec":{{"f:holderIdentity":{{}},"f:leaseDurationSeconds":{{}},"f:renewTime":{{}}}}}}"#
    );
    let mut meta = own.metadata(&name, "kube-node-lease");
    for _ in 0..labels {
        meta = meta.pair(11, &format!("example.com/{}", own.word()), own.word());
    }
    let meta = meta.bytes(13, message().bytes(1, "Node").bytes(3, &name).bytes(4, owner));
    let spec = message().bytes(1, &name).number(2, 40).time(4, 10 * version);
    let lease = message().bytes(1, meta.managed("kubelet", 10 * version, &fields)).bytes(2, spec);
    let key = format!("/registry/leases/kube-node-lease/{name}");
    (key, envelope("coordination.k8s.io/v1", "Lease", lease))
}

/// Returns the key and the value of a version of event number `number`.
pub fn event(number: u64, version: u64) -> (String, Bytes) {
    let mut own = Draws::of(7, number);
    let namespace = format!("{}-{}", own.word(), own.0.below(30));
    let pod = format!("{}-{}-{}-{}", own.word(), own.word(), own.hex(10), own.hex(5));
    let name = format!("{pod}.{}", own.hex(16));
    let fields = r#"{"f:count":{},"f:firstTimestamp":{},"f:involvedObject":{},"f:lastTimestamp":{},"f:message":{},"f:reason":{},"f:source":{"f:component":{},"f:host":{}},"f:type":{}}"#;
    let about = message().bytes(1, "Pod").bytes(2, &namespace).bytes(3, pod).bytes(4, own.uid());
    let text = format!("Successfully pulled image {:?} in {}ms", own.image(), own.0.below(90_000));
    let event = message()
        .bytes(1, own.metadata(&name, &namespace).managed("kubelet", version, fields))
        .bytes(2, about)
        .bytes(3, "Pulled")
        .bytes(4, text)
        .pair(5, "kubelet", &format!("node-{}", own.hex(8)))
        .time(7, own.0.below(10_000_000) + version)
        .number(8, version + 1)
        .bytes(9, "Normal");
    (format!("/registry/events/{namespace}/{name}"), envelope("v1", "Event", event))
}

fn secret(number: u64, version: u64) -> (String, Bytes) {
    let mut own = Draws::of(8, number);
    let key = format!("/registry/secrets/{}-{}/{}", own.word(), own.0.below(30), own.hex(12));
    let (mut value, mut cipher) =
        (b"k8s:enc:aesgcm:v1:key1:".to_vec(), Draws::of(9 + version, number));
    for _ in 0..own.0.between(100, 2_400) {
        value.extend(cipher.0.below(u64::MAX).to_le_bytes());
    }
    (key, value.into())
}
