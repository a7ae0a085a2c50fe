#!/usr/bin/env bash
# Checks that the chart renders values as Kubernetes and the server expect them, whichever type YAML gives them.
# Needs helm.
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
if helm template store chart --set quotaBytes=8Gi >/dev/null 2>&1; then fail "a quota with a unit is accepted"; fi
exit "$status"
