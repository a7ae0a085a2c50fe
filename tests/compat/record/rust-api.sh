#!/usr/bin/env bash
# Records the public Rust items of a release, as code that uses them: interfaces/COMMIT.rs.gz.
#
#   rust-api.sh COMMIT
set -euo pipefail
commit=${1:?usage: rust-api.sh COMMIT}
cd "$(dirname "$0")/../../.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/source" "$work/$commit"
git archive "$commit" | tar -xm -C "$work/source"

for package in quorate{,-raft,-storage,-engine,-dst,-kv,-etcd-api,-backup,-cli}; do
  RUSTC_BOOTSTRAP=1 cargo rustdoc --locked --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target" \
    -p "$package" --lib -- -Zunstable-options --output-format json
  cp "$work/target/doc/${package//-/_}.json" "$work/$commit"
done

python3 tests/compat/record/rust_api.py "$work/$commit" >"$work/code.rs"
# Without a name and a time in the header, the same code always yields the same file.
gzip -9 --no-name <"$work/code.rs" >"tests/compat/interfaces/$commit.rs.gz"
