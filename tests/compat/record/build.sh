#!/usr/bin/env bash
# Builds the server of an earlier commit from git history and prints the path of the binary.
#
#   build.sh COMMIT
#
# QUORATE_OLD_DIR      where sources, binaries and one shared target directory are kept; it must be outside
#                      the checkout, whose workspace cargo would find (default: ~/.cache/quorate-old)
# QUORATE_OLD_PROFILE  the cargo profile: dev (default) or release
set -euo pipefail
commit=${1:?usage: build.sh COMMIT}
repository=$(cd "$(dirname "$0")/../../.." && pwd)
profile=${QUORATE_OLD_PROFILE:-dev}
mkdir -p "${QUORATE_OLD_DIR:=${XDG_CACHE_HOME:-$HOME/.cache}/quorate-old}"
old=$(cd "$QUORATE_OLD_DIR" && pwd)
binary=$old/bin/$commit-$profile/quorate

if [ ! -x "$binary" ]; then
  if ! git -C "$repository" cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "commit $commit is not in this clone; in a shallow clone, run git fetch --unshallow" >&2
    exit 1
  fi
  mkdir -p "$old/src/$commit" "$(dirname "$binary")"
  # With -m the files are newer than anything that another commit left in the target directory.
  git -C "$repository" archive "$commit" | tar -xm -C "$old/src/$commit"
  (
    cd "$old/src/$commit"
    CARGO_TARGET_DIR=$old/target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
      cargo build --locked --profile "$profile" --bin quorate >&2
  )
  cp "$old/target/${profile/#dev/debug}/quorate" "$binary.tmp"
  mv "$binary.tmp" "$binary"
fi
echo "$binary"
