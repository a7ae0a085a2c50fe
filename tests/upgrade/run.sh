#!/usr/bin/env bash
# Takes three members under writes from the previous release to this checkout, back, forward again,
# and through finalization. upgrade.py has the steps. Needs python3 and the git history.
#
# QUORATE      the new binary (default: built from this checkout)
# QUORATE_OLD  the old binary (default: built from git history; see tests/compat/record/build.sh)
set -euo pipefail
previous_release=1b4d005d
repository=$(cd "$(dirname "$0")/../.." && pwd)

old=${QUORATE_OLD:-$("$repository/tests/compat/record/build.sh" "$previous_release")}
new=${QUORATE:-}
if [ -z "$new" ]; then
  (cd "$repository" && cargo build --release --locked --bin quorate)
  new=$(cd "$repository" && realpath "${CARGO_TARGET_DIR:-target}/release/quorate")
fi
PYTHONPATH=$repository/tests/compat/record PYTHONDONTWRITEBYTECODE=1 \
  exec python3 "$repository/tests/upgrade/upgrade.py" "$old" "$new"
