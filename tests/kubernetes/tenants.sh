#!/usr/bin/env bash
# Eight Kubernetes API servers on eight keyspaces of three members, each a stranger to the others.
#
#   KUBE_APISERVER=/path/to/kube-apiserver tests/kubernetes/tenants.sh      (needs curl and openssl)
#
# All make objects of the same names and compact what is theirs. Then one keyspace is asked for far more than its
# limits allow, one is lost and restored, and one moves from member to member, while six API servers go on writing.
#
#   SERVER=FILE             another binary than target/release/quorate
set -euo pipefail
cd "$(dirname "$0")"
. ../clients/lib.sh
SERVER=${SERVER:-$PWD/../../target/release/quorate}
run=$(mktemp -d)
servers=()
trap 'touch "$run/over"; kill -9 "${servers[@]}" 2>/dev/null || true; stop_cluster "$run"; rm -rf "$run"' EXIT
trap 'exit 130' INT TERM
trap 'echo "FAILED at line $LINENO" >&2' ERR

# Ports: of the keyspaces (on each member's own address), of the members, of their peers, of the API servers.
read -r -a ports <<<"$(free_ports 22)"
cluster="m0=http://127.0.0.1:${ports[11]},m1=http://127.0.0.1:${ports[12]},m2=http://127.0.0.1:${ports[13]}"
for n in 0 1 2; do
  urls=""
  for t in {0..7}; do urls+="${urls:+,}t$t=http://127.0.0.$((n + 1)):${ports[t]}"; done
  _spawn "$run" "$n" "${ports[8 + n]}" "${ports[11 + n]}" --initial-cluster "$cluster" --listen-keyspace-urls "$urls"
done
wait_healthy 30 "${ports[@]:8:3}"
openssl genrsa -out "$run/key" 2048 2>/dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >"$run/tokens"

ctl() { "$SERVER" ctl --endpoints "127.0.0.1:${ports[8]}" "$@"; }
api() { # TENANT PATH [CURL'S ARGUMENTS]
  curl -fsSk -m 20 -H "Authorization: Bearer $token" -H 'Content-Type: application/json' \
    "https://127.0.0.1:${ports[14 + $1]}$2" "${@:3}"
}
maps=/api/v1/namespaces/kube-system/configmaps
make() { api "$1" $maps -o /dev/null -d "{\"metadata\":{\"name\":\"$2\"},\"data\":{\"of\":\"tenant-$1\"}}"; }
owners() { api "$1" $maps | grep -o 'tenant-[0-9]' | sort | uniq -c | xargs; }
soon() { for _ in {1..240}; do "$@" >/dev/null 2>&1 && return; sleep 0.5; done; "$@"; }
is_compacted() { [[ $(ctl --keyspace="t$1" get any --rev=2 2>&1) = *compacted* ]]; }

for t in {0..7}; do
  ctl keyspace create "t$t" --quota=200MB --replicas=3 >/dev/null
  endpoints=$(printf ",http://127.0.0.%s:${ports[t]}" 1 2 3)
  # Every other one never compacts.
  "$KUBE_APISERVER" --etcd-servers="${endpoints#,}" --etcd-compaction-interval=$((t % 2 * 5))s \
    --bind-address=127.0.0.1 --secure-port="${ports[14 + t]}" --advertise-address=192.0.2.1 --cert-dir="$run/certs$t" \
    --token-auth-file="$run/tokens" --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://t \
    --service-account-key-file="$run/key" --service-account-signing-key-file="$run/key" 2>"$run/api$t.log" &
  servers+=($!)
  disown
  soon api "$t" /readyz
  soon make "$t" same
done
for t in {0..7}; do [ "$(owners "$t")" = "1 tenant-$t" ]; done
echo "ok eight objects of one name"
for t in 1 3 5 7; do soon is_compacted $t; ctl --keyspace=t$((t - 1)) get any --rev=2; done
echo "ok each compacts its own"

work() { # TENANT: no write may fail, and all are there in the end
  local count=1
  until [ -e "$run/over" ]; do make "$1" "map-$((count++))"; sleep 0.2; done
  [ "$(owners "$1")" = "$count tenant-$1" ]
  echo "ok tenant $1 has made $count objects without a failure"
}
working=()
for t in {1..6}; do work "$t" & working+=($!); done
ctl keyspace limit t7 --requests-per-second=100 >/dev/null
timeout 20 "$SERVER" ctl --endpoints "127.0.0.1:${ports[7]}" check perf --load=l >/dev/null 2>&1 &
flood=$!

ctl keyspace export t0 "$run/t0.db" >/dev/null
make 0 after-the-backup
ctl keyspace delete t0 --now >/dev/null
ctl keyspace restore t0 "$run/t0.db" --bump-revision=1000000 >/dev/null
is_restored() { [ "$(owners 0)" = "1 tenant-0" ]; }
soon is_restored
make 0 after-the-backup
echo "ok one was restored under its running API server"
for on in m0 m1 m2 m0,m1,m2; do ctl keyspace place t1 --members=$on >/dev/null; done
echo "ok one has moved four times"
wait $flood || true
curl -s "http://127.0.0.1:${ports[8]}/metrics" | grep 'refused_total{keyspace="t7"} [1-9]'
soon make 7 after-the-flood
echo "ok one was overloaded, and works again"
touch "$run/over"
for pid in "${working[@]}"; do wait "$pid"; done
