#!/bin/sh
# Starts the server, unless that would put an empty member in the place of a restore that has not finished.
# The arguments are the server's flags.
set -eu

if [ -e "$UNFINISHED_RESTORE" ]; then
  if [ ! -e "$DATA_DIR/member/snap/db" ]; then
    echo "this volume's restore has not finished: set restore.enabled again, or delete the claim to start empty" >&2
    exit 78
  fi
  # The restore was given up before the member's data was moved aside.
  rm "$UNFINISHED_RESTORE"
fi

exec quorate "$@"
