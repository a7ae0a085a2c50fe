#!/usr/bin/env bash
# Continuous backup against a real S3-compatible server (SeaweedFS), with everything on 127.0.0.1.
#
#   tests/s3/run.sh            builds the `cloud` feature, installs the server, and runs the tests
#   tests/s3/run.sh prepare    only builds and installs, which are the steps that need a network
#
# It checks backup, verify and restore; slow, broken and silent downloads; refused deletes; and that failed and
# interrupted multipart uploads are aborted. proxy.py injects the faults. The client gets static credentials and a
# loopback endpoint, and the server's telemetry is off. Needs curl 7.75 or later and python3.
#
#   CLOUD_QUORATE=PATH   a binary with the `cloud` feature, instead of building one
#   WEED=PATH            SeaweedFS's binary, instead of installing it from conda-forge with micromamba
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../..
target=${CARGO_TARGET_DIR:-$root/target}

if [ -z "${CLOUD_QUORATE:-}" ]; then
  (cd "$root" && cargo build --features cloud --bin quorate)
  CLOUD_QUORATE=$target/debug/quorate
fi
if [ -z "${WEED:-}" ]; then
  WEED=$target/seaweedfs/bin/weed
  [ -x "$WEED" ] || micromamba create -y -p "$target/seaweedfs" -c conda-forge seaweedfs
fi
[ "${1:-}" != prepare ] || exit 0
CLOUD_QUORATE=$(realpath "$CLOUD_QUORATE") WEED=$(realpath "$WEED")

work=$(mktemp -d)
finish() {
  local status=$? pid
  for pid in $(jobs -p); do kill -9 "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  [ "$status" = 0 ] || tail -n 15 "$work"/*.log "$work/requests" >&2 || true
  rm -rf "$work"
}
trap finish EXIT
cd "$work"

eventually() { # COMMAND...: repeats it until it succeeds, for up to two minutes
  local deadline=$((SECONDS + 120))
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { echo "timed out: $*" >&2; exit 1; }
    sleep 0.2
  done
}
refused() { # TEXT COMMAND...: it must fail and say TEXT
  if "${@:2}" >refusal.log 2>&1; then echo "succeeded: ${*:2}" >&2; exit 1; fi
  grep -q -- "$1" refusal.log
}
fault() { echo "$1" >mode.new && mv mode.new mode && : >requests; }

# shellcheck source=/dev/null
. "$root/tests/clients/lib.sh"
read -r master master_rpc volume volume_rpc filer filer_rpc s3 s3_rpc proxy client peer < <(free_ports 11)

# No credentials, endpoint or proxy of the caller's may apply.
for name in $(compgen -e | grep -iE '^(AWS_|AZURE_|GOOGLE_|ETCD|QUORATE_|WEED_)|_proxy$'); do unset "$name"; done
export AWS_ACCESS_KEY_ID=test-key AWS_SECRET_ACCESS_KEY=test-secret AWS_REGION=us-east-1
export AWS_ENDPOINT=http://127.0.0.1:$proxy AWS_ALLOW_HTTP=true ETCDCTL_ENDPOINTS=127.0.0.1:$client
cat >s3.json <<JSON
{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
  "credentials": [{"accessKey": "$AWS_ACCESS_KEY_ID", "secretKey": "$AWS_SECRET_ACCESS_KEY"}]}]}
JSON
mkdir weed
HOME=$work "$WEED" server -dir weed -ip 127.0.0.1 -ip.bind 127.0.0.1 -master.telemetry=false \
  -master.port "$master" -master.port.grpc "$master_rpc" -master.volumeSizeLimitMB 100 \
  -volume.port "$volume" -volume.port.grpc "$volume_rpc" -volume.max 30 -volume.minFreeSpace 0 \
  -filer.port "$filer" -filer.port.grpc "$filer_rpc" -filer.localSocket "$work/filer.sock" \
  -s3 -s3.port "$s3" -s3.port.grpc "$s3_rpc" -s3.port.iceberg 0 -s3.localSocket "$work/s3.sock" \
  -s3.config s3.json >weed.log 2>&1 &
fault none
python3 "$here/proxy.py" "$proxy" "$s3" "$work" 2>proxy.log &

bucket() { # PATH [CURL FLAG...]: asks the server itself
  curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "http://127.0.0.1:$s3/backups$1"
}
bases() { bucket '?list-type=2&prefix=one' | grep -o 'base\.gz' | wc -l; }
unfinished_uploads() { bucket '?uploads=' | { grep -o '<UploadId>' || true; } | wc -l; }
quorate() { "$CLOUD_QUORATE" "$@"; }
identity=(--initial-cluster "default=http://127.0.0.1:$peer" --initial-advertise-peer-urls "http://127.0.0.1:$peer")
up() { # DIRECTORY
  "$CLOUD_QUORATE" --data-dir "$1" "${identity[@]}" --listen-peer-urls "http://127.0.0.1:$peer" \
    --listen-client-urls "http://127.0.0.1:$client" --advertise-client-urls "http://127.0.0.1:$client" 2>>member.log &
  member=$!
  eventually quorate ctl endpoint health
}
contents() { for name in default team; do quorate ctl --keyspace "$name" get "" --prefix; done | sha256sum; }
restores() { # DIRECTORY [FLAG...]: replaces the member by a restored one, which must have the same contents
  local before
  before=$(contents)
  quorate utl snapshot restore "$place" "${identity[@]}" --data-dir "$@" >restore.log
  kill "$member" && wait "$member"
  up "$1"
  [ "$(contents)" = "$before" ]
  kill "$member" && wait "$member"
  up original
}

eventually bucket "" -X PUT
eventually bucket /ready -X PUT -d ready
up original
place=s3://backups/one
quorate ctl keyspace create team >/dev/null
# More than one part of a multipart upload, even when it is compressed.
for n in $(seq 12); do head -c 1000000 /dev/urandom | quorate ctl put "large/$n" >/dev/null; done

echo "an empty location and wrong credentials are errors"
refused "no backup" quorate utl backup verify "$place"
refused "403" env AWS_SECRET_ACCESS_KEY=wrong "$CLOUD_QUORATE" utl backup run "$place" --once

echo "backup, verify and restore, with unrelated variables set"
TOKEN=unrelated REGION=unrelated TIMEOUT=unrelated quorate utl backup run "$place" --once 2>backup.log
grep -q 'partNumber=2' requests
quorate ctl --keyspace team put k 1 >/dev/null
quorate utl backup run "$place" --once 2>backup.log
quorate utl backup verify "$place" >/dev/null
quorate ctl keyspace restore copy "$place" --from team >/dev/null 2>&1
[ "$(quorate ctl --keyspace copy get k --print-value-only)" = 1 ]
quorate ctl keyspace delete copy --now >/dev/null
restores plain

echo "a download may take longer than the timeout"
fault slow
started=$SECONDS
restores slow --store-timeout 3s
[ $((SECONDS - started)) -ge 10 ]

echo "a broken download is resumed"
fault broken
restores broken
grep -q 'base.gz bytes=' requests

echo "a silent download fails"
fault silent
refused "no response within 1s" quorate utl backup verify "$place" --store-timeout 1s

echo "refused deletes are a warning"
fault no-deletes
quorate utl backup run "$place" --once --snapshot-every 0 --keep 0 2>backup.log
"$CLOUD_QUORATE" utl backup run "$place" --keep 0 --lag 1 --metrics-file metrics 2>backup.log &
follower=$!
eventually grep "warning: expired objects were not pruned" backup.log
quorate ctl --keyspace team put k 2 >/dev/null
eventually grep 'revision{keyspace="team"} 3' metrics
kill "$follower" && wait "$follower"
[ "$(bases)" = 4 ]
quorate utl backup verify "$place" >/dev/null
fault none
quorate utl backup run "$place" --once --keep 0 2>backup.log
[ "$(bases)" = 2 ]
restores pruned

echo "a failed multipart upload is aborted"
fault no-parts
refused "AccessDenied" quorate utl backup run s3://backups/two --once
[ "$(unfinished_uploads)" = 0 ]

echo "an interrupted multipart upload is aborted"
fault held-parts
"$CLOUD_QUORATE" utl backup run s3://backups/three 2>backup.log &
follower=$!
eventually grep 'partNumber=2' requests
[ "$(unfinished_uploads)" = 1 ]
kill "$follower"
if wait "$follower"; then exit 1; fi
grep -q "is not backed up to its latest revision" backup.log
[ "$(unfinished_uploads)" = 0 ]
echo "ok"
