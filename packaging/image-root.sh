#!/usr/bin/env bash
# Puts the server and its other names into the directory that becomes the root of the image (packaging/Dockerfile).
#
#   image-root.sh BINARY DIRECTORY
set -euo pipefail
binary=${1:?usage: image-root.sh BINARY DIRECTORY} root=${2:?usage: image-root.sh BINARY DIRECTORY}

mkdir -p "$root"/usr/{bin,local/bin}
cp "$binary" "$root/usr/bin/quorate"
for name in quoratectl quorateutl etcd etcdctl etcdutl; do ln -s quorate "$root/usr/bin/$name"; done
# etcd's image has its programs here, and operators start them by their full paths.
for name in etcd etcdctl etcdutl; do ln -s ../../bin/quorate "$root/usr/local/bin/$name"; done
