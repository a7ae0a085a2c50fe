# Sourced in this folder: makes $SERVER, unless it is set, and the API server $work/kubernetes.
root=$(cd ../.. && pwd)
work=$PWD/.work
mkdir -p "$work"
. ../clients/lib.sh
if [ -z "${SERVER:-}" ]; then
  (cd "$root" && cargo build --release --bins)
  SERVER=$root/target/release/quorate
fi
cp go.mod main.go "$work/"
(cd "$work" && go mod tidy >/dev/null 2>"$work/tidy.log" && go build -o kubernetes . ) || { tail -n 5 "$work/tidy.log"; exit 1; }
