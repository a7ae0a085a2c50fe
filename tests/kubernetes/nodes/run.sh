#!/usr/bin/env bash
# Runs the image, the static pod and the Helm chart on three real nodes (kubeadm, kubelet, containerd, runc), all on this
# machine. The procedures are read from docs/deploy/kubernetes.md and docs/deploy/helm.md.
#
#   TOOLS=DIRECTORY tests/kubernetes/nodes/run.sh [STEP...]        as root
#
#   TOOLS=DIRECTORY   what install.sh has installed
#   IMAGE=DIRECTORY   the image's files; by default target/package/image, from packaging/package.sh
#   QUORATE=FILE      for development: make the image from this binary instead
#   PREVIOUS=FILE     the previous release's binary, for the step `upgrade`; without it, only the chart is upgraded
#   CHART=DIRECTORY   another chart, to see a step fail with it
#   WORK=DIRECTORY    a new directory for the nodes' files and each STEP.log; by default below /tmp. It is kept
#
# Every user must be able to read these and the repository, and none may be below /etc, /var, /run, /opt or /root.
# The steps are in control-plane.sh, chart.sh and releases.sh; the first must be `kubeadm`.
# `a,b+c` runs a and then b, and c beside them.
#
# Everything runs as an unprivileged user, in a network without a way out, and ends with the script. No image is pulled.
# There are no cgroups, so limits on resources have no effect. Only the first node has an API server and kube-proxy.
set -euo pipefail

SELF=$(realpath "$0")
HERE=$(dirname "$SELF")
PROJECT=$(realpath "$HERE/../../..")

ALL_STEPS=(kubeadm move rejoin runbook notebook static_pod services
  "install,rollout,backup,restore,lost_volume,lost_majority,reinstall,lost_volumes+upgrade,evictions,entrypoint,releases")
# Release 0.5.0, whose chart the steps `upgrade` and `releases` start from.
PREVIOUS_RELEASE=1b4d005d

for part in helpers lab images control-plane chart releases; do
  # shellcheck source=/dev/null
  . "$HERE/$part.sh"
done

check_arguments() {
  local step
  [ "$(id -u)" = 0 ] || fail "run this as root, which is needed to map the users of the namespace"
  [ -x "${TOOLS:-}/conda/bin/kubeadm" ] || fail "set TOOLS to a directory that $HERE/install.sh has filled"

  if [ -n "${QUORATE:-}" ]; then
    [ -x "$QUORATE" ] || fail "QUORATE=$QUORATE is not an executable file"
  elif [ ! -x "$IMAGE/$ARCH/usr/bin/quorate" ]; then
    fail "$IMAGE has no image for $ARCH: run packaging/package.sh, or set QUORATE"
  fi

  [ -z "${PREVIOUS:-}" ] || [ -x "$PREVIOUS" ] || fail "PREVIOUS=$PREVIOUS is not an executable file"

  for step in $(tr +, " " <<<"$*"); do
    declare -F "step_$step" >/dev/null || fail "there is no step $step; the steps are: ${ALL_STEPS[*]}"
  done
}

# Creates WORK, with copies of the inputs, so that a build during the run changes nothing.
prepare() {
  WORK=${WORK:-/tmp/quorate-nodes.$$}
  umask 022
  mkdir "$WORK"
  WORK=$(realpath "$WORK")
  echo "the logs are in $WORK"

  if [ -n "${QUORATE:-}" ]; then
    echo "testing $QUORATE, not the packaged image"
    image_files "$QUORATE" "$WORK/image"
  else
    cp -a "$IMAGE" "$WORK/image"
  fi
  if [ -n "${PREVIOUS:-}" ]; then image_files "$PREVIOUS" "$WORK/previous-image"; fi

  # The manual's commands name the chart by this path.
  mkdir -p "$WORK/packaging/kubernetes" "$WORK/previous-chart"
  cp -r "${CHART:-$PROJECT/packaging/kubernetes/chart}" "$WORK/packaging/kubernetes/chart"
  git -C "$PROJECT" archive "$PREVIOUS_RELEASE:packaging/kubernetes/chart" | tar -x -C "$WORK/previous-chart"

  chown -hR 200000:200000 "$WORK"
}

# Runs this script again in namespaces whose root is an unprivileged user outside, and whose network has no link to the outside.
contain() {
  local holder map tools
  tools=$(realpath "$TOOLS")

  unshare --user sleep 30 &
  holder=$!
  until [ "$(readlink /proc/$holder/ns/user)" != "$(readlink /proc/$$/ns/user)" ]; do sleep 0.1; done
  for map in uid_map gid_map; do echo "0 200000 65536" >/proc/$holder/$map; done
  exec 9</proc/$holder/ns/user
  kill $holder

  local path=$WORK/bin:$tools/conda/bin:$tools/debian/usr/sbin:$tools/debian/usr/bin:$tools/debian/bin:/usr/sbin:/usr/bin:/sbin:/bin
  exec env -i PATH="$path" LD_LIBRARY_PATH="$tools/debian/usr/lib/$(uname -m)-linux-gnu" HOME="$WORK" WORK="$WORK" ARCH="$ARCH" \
    ETCD_BIN="$tools/etcd/usr/bin" CNI="$tools/debian/usr/lib/cni" KUBECONFIG="$WORK/n1/etc/kubernetes/admin.conf" \
    nsenter --user=/proc/self/fd/9 unshare --mount --net --uts --ipc --pid --fork --kill-child --mount-proc \
    bash "$SELF" --inside "$@"
}

require_containment() {
  grep -qE '^ *0 +200000 ' /proc/self/uid_map || fail "--inside and --node are for the script's own use"
}

run_step() {
  local began=$SECONDS

  # In the background, because a function that is called in a condition ignores `set -e`.
  (
    set -E
    trap 'echo "FAILED at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
    STEP=$1
    "step_$STEP"
  ) >"$1.log" 2>&1 &

  if ! wait $!; then
    tail -n 15 "$1.log"
    kubectl --request-timeout=20s describe pods --all-namespaces >pods.log 2>&1 || true
    fail "$1: see $WORK/$1.log, pods.log and n*/var/log"
  fi
  echo "ok: $1, $((SECONDS - began)) s"
}

run_steps() {
  local group chain step pid pids
  for group in "$@"; do
    pids=()
    for chain in ${group//+/ }; do
      for step in ${chain//,/ }; do run_step "$step"; done &
      pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
  done
}

case ${1:-} in
  --node)
    require_containment
    node "$2"
    ;;
  --inside)
    require_containment
    enter_lab
    name_images
    run_steps nodes images "${@:2}"
    echo "passed in $SECONDS s"
    ;;
  *)
    [ $# -gt 0 ] || set -- "${ALL_STEPS[@]}"
    ARCH=$(dpkg --print-architecture)
    IMAGE=${IMAGE:-$PROJECT/target/package/image}
    check_arguments "$@"
    prepare
    contain "$@"
    ;;
esac
