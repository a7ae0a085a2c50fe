#!/usr/bin/env bash
# An etcd operator's routine from the first start to disaster recovery, with one binary linked as etcd, etcdctl and
# etcdutl, under a kube-apiserver that writes steadily.
#
#   tests/kubernetes/recovery-drill.sh
#
# All three members are lost and restored three times: from a snapshot, from a copy of member/snap/db, and from a
# continuous backup. Each time workload/ compares the API server's objects with its journal of acknowledged writes.
# Everything runs on loopback in a new network namespace. Needs Go, openssl, ip, unshare, kube-apiserver and kubectl
# (conda-forge: kubernetes-server and kubernetes-client).
#
#   SERVER=FILE        the binary to test; by default target/release/quorate is built
#   KUBE_BIN=DIR       the directory of kube-apiserver and kubectl, if they are not on the PATH
#   WRITES=N           acknowledged writes before each backup; 300 by default
#   KEEP=1             keep the logs and data directories of a successful run; those of a failed run are always kept
set -euo pipefail

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

if [ "${1:-}" != --in-namespace ]; then
  here=$(cd "$(dirname "$0")" && pwd)
  [ -z "${KUBE_BIN:-}" ] || PATH=$PATH:$(realpath "$KUBE_BIN")
  for tool in go openssl ip unshare kube-apiserver kubectl; do
    command -v "$tool" >/dev/null || fail "$tool is not installed: see the head of $0"
  done
  if [ -z "${SERVER:-}" ]; then
    (cd "$here/../.." && cargo build --release --bins)
    SERVER=${CARGO_TARGET_DIR:-$here/../../target}/release/quorate
  fi
  [ -x "$SERVER" ] || fail "SERVER=$SERVER is not an executable file"
  run=$(mktemp -d "${TMPDIR:-/tmp}/quorate-recovery-drill.XXXXXX")
  mkdir "$run/bin"
  # A copy, so that a build during the run does not change the binary under test.
  cp "$SERVER" "$run/bin/quorate"
  for name in etcd etcdctl etcdutl; do ln -s quorate "$run/bin/$name"; done
  (cd "$here/workload" && go test . >&2 && go build -o "$run/bin/workload" .)
  namespaces=(--net)
  [ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
  PATH=$run/bin:$PATH exec unshare "${namespaces[@]}" "$here/recovery-drill.sh" --in-namespace "$run"
fi

run=$2
cd "$run"
unset "${!ETCD@}" "${!QUORATE@}"
export no_proxy='*' NO_PROXY='*'
ip link set lo up
# Member N is host[N]. Member and cluster IDs are derived from these addresses.
host=("" 172.17.0.2 172.17.0.3 172.17.0.4)
for n in 1 2 3; do ip address add "${host[n]}/32" dev lo; done
endpoints=https://${host[1]}:2379,https://${host[2]}:2379,https://${host[3]}:2379
tls=(--cacert ca.crt --cert node.crt --key node.key)
writes=${WRITES:-300}
bump=1000000

# ---- Processes and assertions

declare -A pids
# spawn NAME COMMAND...: runs it in the background, with its output in NAME.log.
spawn() {
  "${@:2}" >>"$1.log" 2>&1 </dev/null &
  pids[$1]=$!
}
# stop SIGNAL NAME...: signals all of them before it waits for any.
stop() {
  local name
  for name in "${@:2}"; do kill "-$1" "${pids[$name]}" 2>/dev/null || true; done
  for name in "${@:2}"; do
    wait "${pids[$name]}" || true
    unset "pids[$name]"
  done
} 2>/dev/null
finish() {
  local status=$?
  stop KILL "${!pids[@]}"
  if [ "$status" = 0 ] && [ -z "${KEEP:-}" ]; then rm -rf "$run"; else echo "logs and data are in $run" >&2; fi
}
trap finish EXIT
trap 'exit 130' INT TERM

step() { echo "== $* [${SECONDS} s]"; }
now_ms() { date +%s%3N; }
all_running() {
  local name
  for name in "${!pids[@]}"; do
    kill -0 "${pids[$name]}" 2>/dev/null || fail "$name has exited: $(tail -n 5 "$name.log")"
  done
}
# eventually COMMAND...
eventually() {
  local deadline=$((SECONDS + 180))
  until "$@" >attempt.out 2>&1; do
    all_running
    ((SECONDS < deadline)) || fail "timed out: $*: $(tail -n 5 attempt.out)"
    sleep 0.2
  done
}
# has TEXT PATTERN...: each extended regular expression matches a line of TEXT.
has() {
  local pattern
  for pattern in "${@:2}"; do grep -Eq -- "$pattern" <<<"$1" || fail "no match for '$pattern' in:"$'\n'"$1"; done
}
equal() { [ "$1" = "$2" ] || fail "expected '$2', got '$1'"; }
# refused PATTERN COMMAND...
refused() {
  local output
  if output=$("${@:2}" 2>&1); then fail "succeeded, but should have been refused: ${*:2}"; fi
  has "$output" "$1"
}
# json_number FIELD: its first value in standard input.
json_number() { grep -Eo "\"$1\": ?[0-9]+" | sed -n '1s/.*[: ]//p'; }

# ---- The store

ctl() { etcdctl --endpoints "$endpoints" "${tls[@]}" "$@"; }
ctl_at() { etcdctl --endpoints "https://${host[$1]}:2379" "${tls[@]}" "${@:2}"; }
# initial_cluster N...
initial_cluster() {
  local n list=""
  for n in "$@"; do list+="${list:+,}$prefix$n=http://${host[n]}:2380"; done
  echo "$list"
}
# start_member N [FLAG...]: later flags override the usual ones. Port 12379 serves clients without TLS.
start_member() {
  local address=${host[$1]}
  spawn "member$1" etcd --data-dir "data$1" --name "$prefix$1" \
    --initial-advertise-peer-urls "http://$address:2380" --listen-peer-urls "http://$address:2380" \
    --listen-client-urls "https://$address:2379,http://$address:12379" --advertise-client-urls "https://$address:2379" \
    --initial-cluster "$(initial_cluster 1 2 3)" --initial-cluster-state new --initial-cluster-token "$token" \
    --quota-backend-bytes 8589934592 \
    --cert-file node.crt --key-file node.key --trusted-ca-file ca.crt --client-cert-auth "${@:2}"
}
all_started() { [ "$(ctl member list | grep -c ', started, ')" = 3 ] && ctl endpoint health; }
start_cluster() {
  for n in 1 2 3; do start_member "$n"; done
  eventually all_started
}
member_ids() { ctl member list | cut -d, -f1; }
# restore_member TOOL SOURCE N [FLAG...]
restore_member() {
  "$1" snapshot restore "$2" --name "$prefix$3" --data-dir "data$3" \
    --initial-advertise-peer-urls "http://${host[$3]}:2380" --bump-revision "$bump" --mark-compacted "${@:4}"
}

# ---- Kubernetes

api=https://${host[1]}:6443
bearer=$(openssl rand -hex 16)
workload=(workload -server "$api" -ca ca.crt -token "$bearer" -journal journal)
kube() { kubectl --kubeconfig /dev/null --cache-dir kube-cache --server "$api" --certificate-authority ca.crt --token "$bearer" "$@"; }
start_apiserver() {
  spawn apiserver kube-apiserver --etcd-servers "$endpoints" --etcd-compaction-interval 30s \
    --etcd-cafile ca.crt --etcd-certfile node.crt --etcd-keyfile node.key \
    --bind-address "${host[1]}" --advertise-address "${host[1]}" --tls-cert-file node.crt --tls-private-key-file node.key \
    --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16 \
    --service-account-issuer "$api" --service-account-key-file node.key --service-account-signing-key-file node.key
  eventually kube get --raw /readyz
  eventually kube get namespace default
}
acknowledged() { grep -c '"ackedAt":[1-9][0-9]*}$' journal || true; }
has_acknowledged() { (($(acknowledged) >= $1)); }
# await_writes N: until the API server has acknowledged N more.
await_writes() { eventually has_acknowledged $(($(acknowledged) + $1)); }

# lose_everything NAME [PROCESS...]: kills the members in the middle of the writes, and moves their data away.
lose_everything() {
  all_running
  old_ids=$(member_ids)
  lost_at=$(now_ms)
  stop KILL member1 member2 member3 "${@:2}"
  stop KILL writer apiserver
  mkdir "lost-$1"
  mv data1 data2 data3 "lost-$1"
}
# recover TOOL SOURCE [FLAG...]: restores and starts every member, and sets $restored to the revision before the bump.
recover() {
  for n in 1 2 3; do
    restore_member "$1" "$2" "$n" --initial-cluster "$(initial_cluster 1 2 3)" --initial-cluster-token "$token" "${@:3}" \
      >>restore.log 2>&1 || fail "restoring member $n from $2: $(tail -n 5 restore.log)"
  done
  start_cluster
  restored=$(($(ctl get foo -w json | json_number revision) - bump))
  for n in 1 2 3; do
    equal "$(ctl_at "$n" get foo -w json | json_number revision)" $((restored + bump))
    equal "$(ctl_at "$n" get foo --print-value-only)" "hello world"
  done
  refused "required revision has been compacted" ctl get foo --rev "$restored"
  if member_ids | grep -Fx "$old_ids"; then fail "a restored member has the ID of a lost one"; fi
}
# compare TAKEN_AT_MS MAX_AGE: checks the restored objects, then resumes writing.
compare() {
  start_apiserver
  "${workload[@]}" -revision "$restored" -taken-at "$1" -max-age "$2" verify
  has "$(kube get nodes)" '^k8s-master1 +Ready' '^k8s-master2 +Ready' '^k8s-master3 +Ready'
  spawn writer "${workload[@]}" write
}

{
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=ca -keyout ca.key -out ca.crt
  openssl req -newkey rsa:2048 -nodes -subj /CN=node -keyout node.key -out node.csr
  openssl x509 -req -in node.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -out node.crt \
    -extfile <(echo "subjectAltName=IP:${host[1]},IP:${host[2]},IP:${host[3]}"$'\nextendedKeyUsage=serverAuth,clientAuth')
} >openssl.log 2>&1
echo "$bearer,admin,1,system:masters" >tokens.csv
touch journal

step "1. the version, and a start without flags"
has "$(etcd --version)" '^etcd Version: 3\.'
spawn lone etcd
eventually etcdctl put foo bar
equal "$(etcdctl get foo --print-value-only)" bar
stop TERM lone

step "2. a cluster of three under $(kube-apiserver --version), and a member that joins"
prefix=etcd token=first
refused '0\.0\.0\.0' timeout 30 etcd --data-dir unused --advertise-client-urls http://0.0.0.0:2379
start_cluster
start_apiserver
spawn writer "${workload[@]}" write
await_writes 20
stop TERM member3
eventually ctl member remove "$(ctl member list | grep ', etcd3, ' | cut -d, -f1)"
rm -r data3
eventually ctl member add etcd3 --peer-urls "http://${host[3]}:2380"
start_member 3 --initial-cluster-state existing
eventually all_started

step "3. members, status and health, without and with TLS"
has "$(etcdctl version)" '^etcdctl version: 3\.'
inspect() { # ENDPOINTS [FLAG...]
  local command=(etcdctl --endpoints "$@") status health endpoint
  has "$("${command[@]}" member list)" \
    "^[0-9a-f]+, started, etcd"{1,2,3}", http://172\.17\.0\.[234]:2380, https://172\.17\.0\.[234]:2379, false$"
  has "$("${command[@]}" member list --write-out=table)" 'ID .* STATUS .* NAME .* PEER ADDRS .* CLIENT ADDRS .* IS LEARNER'
  status=$("${command[@]}" endpoint status --write-out=table)
  has "$status" 'ENDPOINT .* ID .* VERSION .* DB SIZE .* IS LEADER .* IS LEARNER .* RAFT TERM .* RAFT INDEX .* RAFT APPLIED INDEX .* ERRORS'
  health=$("${command[@]}" endpoint health --write-out=table)
  has "$health" 'ENDPOINT .* HEALTH .* TOOK .* ERROR'
  for endpoint in ${1//,/ }; do
    has "$status" "$endpoint"
    has "$health" "$endpoint .* true"
  done
}
inspect "http://${host[1]}:12379"
inspect "http://${host[1]}:12379,http://${host[2]}:12379,http://${host[3]}:12379"
inspect "https://${host[1]}:2379" "${tls[@]}"
inspect "$endpoints" "${tls[@]}"
refused '^Error' etcdctl --endpoints "$endpoints" --cacert ca.crt --command-timeout 2s member list

step "4. keys and watches"
equal "$(ctl put foo "hello world")" OK
equal "$(ctl get foo)" $'foo\nhello world'
equal "$(ctl put foo2 more)" OK
equal "$(ctl get foo --prefix)" $'foo\nhello world\nfoo2\nmore'
has "$(ctl get / --prefix | tr -d '\0')" '^/registry/namespaces/default$' '^/registry/minions/k8s-master1$'
equal "$(ctl del foo2) $(ctl del foo2)" "1 0"
spawn watch-key etcdctl --endpoints "$endpoints" "${tls[@]}" watch foo
spawn watch-prefix etcdctl --endpoints "$endpoints" "${tls[@]}" watch foo --prefix
watches_report() {
  ctl put foo3 watched && ctl put foo "hello world" && grep -x foo3 watch-prefix.log && grep -x "hello world" watch-key.log
}
eventually watches_report
stop TERM watch-key watch-prefix
if grep foo3 watch-key.log; then fail "the watch of foo reported another key"; fi

step "5. three members tolerate one failure, and not two"
stop KILL member3
eventually ctl put survivors 2
await_writes 20
stop KILL member2
refused 'deadline exceeded|timed out|no leader' ctl_at 1 put survivors 1 --command-timeout 3s
start_member 2
start_member 3 --initial-cluster-state existing
eventually all_started
await_writes "$writes"

step "6. a snapshot; then every member is lost"
taken_at=$(now_ms)
has "$(ctl_at 1 snapshot save snapshot.db 2>&1)" 'Snapshot saved at snapshot.db'
has "$(etcdctl snapshot status snapshot.db --write-out=table)" 'HASH .* REVISION .* TOTAL KEYS .* TOTAL SIZE'
await_writes 20
lose_everything snapshot
prefix=k8s-master

step "9. members restored with different --initial-cluster values refuse each other"
token=etcd-cluster
restore_member etcdctl snapshot.db 1 --initial-cluster "$(initial_cluster 1)" >>restore.log
restore_member etcdctl snapshot.db 2 --initial-cluster "$(initial_cluster 1 2)" >>restore.log
start_member 1 --initial-cluster "$(initial_cluster 1)"
start_member 2 --initial-cluster "$(initial_cluster 1 2)"
eventually grep 'cluster ID mismatch' member1.log
has "$(grep 'cluster ID mismatch' member1.log)" \
  'local-member-id\W+69015be41c714f32' 'local-member-cluster-id\W+10e5e39849dab251' \
  'remote-peer-id\W+660aa483274d103a' 'remote-peer-cluster-id\W+14dda1c29191f104'
eventually grep 'cluster ID mismatch' member2.log
stop TERM member1 member2
rm -r data1 data2

step "7, 8. restored from the snapshot, with the same --initial-cluster everywhere"
cp snapshot.db damaged.db
printf 'not the right hash' | dd of=damaged.db bs=1 seek=$(($(stat -c %s damaged.db) - 20)) conv=notrunc status=none
token=etcd
refused 'sha256|hash|sum' restore_member etcdctl damaged.db 1 --initial-cluster "$(initial_cluster 1 2 3)"
recover etcdctl snapshot.db
equal "$restored" "$(etcdctl snapshot status snapshot.db -w json | json_number revision)"
has "$(ctl member list)" \
  '^e18d752602ba842f, started, k8s-master1, http://172\.17\.0\.2:2380, .*, false$' \
  '^119f945c36726355, started, k8s-master2, http://172\.17\.0\.3:2380, .*, false$' \
  '^92892585e2b66fcc, started, k8s-master3, http://172\.17\.0\.4:2380, .*, false$'
compare "$taken_at" 0s

step "6, 7, 8. a copy of a running member's member/snap/db; every member is lost, and restored from it"
await_writes "$writes"
# A copy that overlaps a checkpoint may be refused; the operator then takes another.
copy_store() { taken_at=$(now_ms) && cp data2/member/snap/db copied.db && etcdutl snapshot status copied.db; }
eventually copy_store
await_writes 20
lose_everything copy
token=from-copy
recover etcdutl copied.db --skip-hash-check
equal "$restored" "$(etcdutl snapshot status copied.db -w json | json_number revision)"
compare "$taken_at" 1s

step "a continuous backup; every member is lost together with the backup process, and restored from it"
lag=2
spawn backup quorate utl backup run continuous --endpoints "$endpoints" "${tls[@]}" --lag "$lag"
eventually quorate utl backup verify continuous
await_writes "$writes"
lose_everything continuous backup
quorate utl backup verify continuous >>restore.log
token=from-continuous
recover etcdutl continuous
compare "$lost_at" "${lag}s"
await_writes 20
all_running

step "passed"
