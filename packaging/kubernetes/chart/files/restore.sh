#!/bin/sh
# Runs in the place of the server while restore.enabled is set, and restores this pod's volume. It deletes no data.
# The arguments are the flags of `snapshot restore`.
set -eu
trap 'exit 0' TERM

# The readiness probe looks for this file. It names the pod, so that an earlier restore is not taken for this one.
marker=$DATA_DIR/restored-by-$POD_UID

# While this file exists, server.sh starts no empty member on this volume.
[ -e "$marker" ] || touch "$UNFINISHED_RESTORE"

last_report=
report() {
  [ "$1" = "$last_report" ] || echo "$1"
  last_report=$1
}

# The shell handles a signal only between commands, or in `wait`.
interruptible() {
  "$@" &
  wait $!
}

is_url() {
  [ "${1#/}" = "$1" ]
}

# The container outlives a failure, because the remedies need `kubectl exec` or `kubectl cp`.
while interruptible sleep 1; do
  if [ -e "$marker" ]; then
    report "restored: once all pods are ready, upgrade the release without the restore settings, and delete the pods"
  elif [ -e "$DATA_DIR/member/snap/db" ]; then
    report "waiting: $DATA_DIR holds a member's data. To replace it with the backup, move that directory aside"
  elif ! is_url "$LOCATION" && [ ! -e "$LOCATION" ]; then
    report "waiting: $LOCATION does not exist"
  elif interruptible quorate utl snapshot restore "$LOCATION" "$@"; then
    touch "$marker"
    rm "$UNFINISHED_RESTORE"
  else
    echo "the restore failed, and is tried again in 30 s"
    interruptible sleep 30
  fi
done
