#!/usr/bin/env bash
# Checks that the chart renders values as Kubernetes and the server expect them, whichever type YAML gives them.
# Also checks the waits of a rollout, the backup and the restore, and that wrong values are refused. Needs helm.
# What depends on the installed release, such as generated certificates, is checked by tests/kubernetes/nodes/releases.sh.
set -euo pipefail
cd "$(dirname "$0")"

rendered=$(helm template 123 chart --namespace 456 --values - <<'VALUES'
autoCompactionRetention: 1000000
image: { tag: 20270101 }
storage: { className: 7, size: 20000000000 }
priorityClassName: 8
nodeSelector: { ssd: true }
serviceMonitor: { enabled: true, labels: { release: 2000000 } }
tls: { enabled: true, secret: 9, issuer: { name: 10 } }
flags:
  snapshot-count: 1000000
  fraction: 0.5
  log-outputs: [stderr, /data/log]
  feature-gates: { LeaseCheckpoint: true, InitialCorruptCheck: false }
  log-rotation-config-json: { maxsize: 1000000 }
  text: 'a: "b" #c'
  strict-reconfig-check: false
  unset: null
VALUES
)
status=0
fail() { echo "$1" >&2; status=1; }
while IFS= read -r expected; do
  grep -qF -- "$expected" <<<"$rendered" || fail "the chart does not render $expected"
done <<'EXPECTED'
"--auto-compaction-retention=1000000"
--quota-backend-bytes=8589934592
"--snapshot-count=1000000"
"--fraction=0.5"
"--log-outputs=stderr,/data/log"
"--feature-gates=InitialCorruptCheck=false,LeaseCheckpoint=true"
"--log-rotation-config-json={\"maxsize\":1000000}"
"--text=a: \"b\" #c"
"--strict-reconfig-check=false"
image: "quorate:20270101"
app.kubernetes.io/instance: "123"
storageClassName: "7"
storage: "20000000000"
priorityClassName: "8"
secretName: "9"
name: "10"
ssd: "true"
release: "2000000"
EXPECTED
if grep -E ': (123|456|9)\b($|,)|e\+[0-9]|--unset' <<<"$rendered"; then fail "the lines above are rendered wrongly"; fi

# render ARGUMENT...: an open release, unless the arguments say otherwise.
render() {
  helm template store chart --set tls.enabled=false "$@"
}

# renders SETTINGS TEXT...
renders() {
  local text
  rendered=$(render --kube-version 1.27.0 --set "$1")
  for text in "${@:2}"; do
    grep -qF -- "$text" <<<"$rendered" || fail "with $1, the chart does not render $text"
  done
}

# omits SETTINGS PATTERN
omits() {
  rendered=$(render --set "$1")
  if grep -v '^ *#' <<<"$rendered" | grep -E -- "$2"; then fail "with $1, the chart renders the lines above"; fi
}

# refuses SETTINGS MESSAGE
refuses() {
  if rendered=$(render --set "$1" 2>&1); then
    fail "$1 is accepted"
  elif ! grep -qF -- "$2" <<<"$rendered"; then
    fail "$1 is refused for another reason: $rendered"
  fi
}

# A rollout outwaits DNS caches, the Service and the server's stop. An emptyDir would block a drain.
renders replicas=3 'initialDelaySeconds: 35' 'command: [sleep, "10"]' 'terminationGracePeriodSeconds: 71' 'mountPath: /tmp'
renders rollout.minReadySeconds=0,rollout.stopDelaySeconds=100,flags.election-timeout=10000 \
  'initialDelaySeconds: 0' 'command: [sleep, "100"]' 'terminationGracePeriodSeconds: 215'
omits replicas=1 'preStop|initialDelaySeconds: 35'
omits replicas=3 'emptyDir|Deployment|name: restore'

# As after `helm upgrade --reuse-values` from a chart that had none of these sections.
diff <(render) <(render --set rollout=null,backup=null,restore=null) ||
  fail "the defaults in the templates differ from those in values.yaml"

# Without a cluster, the chart neither opens a store unasked, nor generates CAs that the next rendering would replace.
if helm template store chart >/dev/null 2>&1; then fail "the defaults are rendered without a cluster"; fi
refuses tls.enabled=null,tls.issuer.name=ca 'tls.enabled must be set'
refuses tls.enabled=no 'true, false or null'
omits tls.enabled=true 'kind: Secret|http://0.0.0.0:23(79|80)'
renders tls.enabled=true --client-cert-auth=true 'secretName: "store-tls"'
renders 'tls.enabled=true,tls.issuer.name=ca,tls.extraNames={kv.example}' '"kv.example"]'

backup=backup.enabled=true,backup.location=s3://bucket/store
renders $backup,backup.secret=1,backup.serviceAccountName=2,backup.flags.keep=30,tls.enabled=true \
  '"s3://bucket/store"' 'secretRef: { name: "1" }' 'serviceAccountName: "2"' '"--keep=30"' 'value: /tls/tls.crt' 'value: "https://store-0'
renders backup.enabled=true,backup.claim=3,backup.location=4 'claimName: "3"' '"/backup/4"'

restore=restore.enabled=true,restore.location=s3://bucket/old
renders $restore,restore.secret=1,restore.serviceAccountName=2,flags.wal-dir=/data/wal \
  '"s3://bucket/old"' 'secretRef: { name: "1" }' 'serviceAccountName: "2"' '"--wal-dir=/data/wal"'
# A fixed number would give two restores of one backup the same revisions.
omits $restore 'bump-revision|mark-compacted'
renders $restore,restore.bumpRevision=0 --bump-revision=0
omits $restore,restore.bumpRevision=0 mark-compacted
renders $restore,restore.bumpRevision=5000000 --bump-revision=5000000 --mark-compacted
# A pod that can restore never serves.
omits $restore,$backup 'listen-client-urls|containerPort|Deployment'

refuses quotaBytes=8Gi 'without a unit'
refuses restore.bumpRevision=1M 'whole number'
refuses rollout.stopDelaySeconds=10s 'whole number'
refuses rollout.minReadySeconds=-1 'whole number'
refuses backup=true 'must be a map'
refuses backup.enable=true 'backup.enable is unknown'
refuses backup.enabled=no 'true or false'
refuses backup.enabled=true 'backup.location must be'
refuses backup.enabled=true,backup.location=/tmp/backup 'unless backup.claim is set'
refuses backup.enabled=true,backup.claim=c,backup.location=../tmp 'a path on the claim'
refuses $backup,backup.claim=c 'a path on the claim'
refuses $backup,backup.flags.once=true 'cannot be set'
refuses restore.location=s3://bucket/old 'without restore.enabled'
refuses restore.enabled=true,restore.claim=c 'a path on the claim'
refuses $restore,restore.flags.initial-cluster-token=t 'cannot be set'
exit "$status"
