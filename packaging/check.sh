#!/usr/bin/env bash
# What is shipped beside the program, each file read by the tool that will read it. Needs helm and promtool; the
# packages, once packaging/package.sh has made them, are read by dpkg, lintian and systemd-analyze.
set -euo pipefail
cd "$(dirname "$0")"

promtool check rules monitoring/alerts.yaml
promtool test rules monitoring/alerts_test.yaml
all=(--set tls.enabled=true --set tls.issuer.name=ca --set serviceMonitor.enabled=true)
helm lint --strict kubernetes/chart
helm lint --strict kubernetes/chart "${all[@]}"
helm template store kubernetes/chart "${all[@]}" >/dev/null
kubernetes/check-chart.sh

for package in ../target/package/*.deb; do
  [ -e "$package" ] || continue
  root=$(mktemp -d)
  dpkg -x "$package" "$root"
  sed "s#=/usr/bin/#=$root/usr/bin/#" "$root/usr/lib/systemd/system/quorate.service" >"$root/quorate.service"
  systemd-analyze verify --man=no "$root/quorate.service"
  rm -r "$root"
  # It is static on purpose, a Rust library has libyaml's messages, and the project has no address yet.
  known=statically-linked-binary,embedded-library,bogus-mail-host,bogus-mail-host-in-debian-changelog
  lintian --allow-root --suppress-tags "$known" "$package"
done
