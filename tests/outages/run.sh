#!/usr/bin/env bash
# Runs Go, Python and Java clients through outages of Quorate and of etcd 3.7, and compares how they fare. See README.md.
#
#   tests/outages/run.sh [--password on|off|both] [--runs N] [--require-masking] [SCENARIO]...
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
work=$root/tests/clients/.work

if [ -z "${SERVER:-}" ]; then
  SERVER=$root/target/release/quorate
  [ -x "$SERVER" ] || (cd "$root" && cargo build --release --bin quorate --target-dir target)
fi
if [ -z "${ETCD:-}" ]; then
  "$root/tests/differential/build-etcd.sh" "$work/etcd37"
  ETCD=$work/etcd37/etcd
fi
"$here/install.sh"

export PYTHONPATH=$work/outages/messages:$root/tests/clients/restarts
exec "$work/outages/venv/bin/python" -B "$here/main.py" \
  --quorate "$SERVER" --etcd "$ETCD" --logs "${LOGS:-$work/logs/outages}" "$@"
