# shellcheck shell=bash
# The steps for the Helm chart (docs/deploy/helm.md). They need `services`, and form two chains:
#   install, [rollout,] backup, restore, [lost_volume,] [lost_majority,] reinstall, lost_volumes
#     the releases `store`, with the default certificates and then auth, and `copy`, with a certificate of its own
#   upgrade, evictions
#     the release `plain`, from the previous chart with its defaults

CHART_PATH=packaging/kubernetes/chart

# ---- What a cluster would provide

# create_volumes RELEASE ORDINAL...: local volumes for these pods, in the place of a provisioner.
create_volumes() {
  local ordinal node name
  for ordinal in "${@:2}"; do
    node=n$((ordinal + 1))
    name=$1-$ordinal-$SRANDOM
    mkdir "$node/var/lib/$name"

    kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: $name }
spec:
  capacity: { storage: 20Gi }
  accessModes: [ReadWriteOnce]
  claimRef: { namespace: default, name: data-$1-$ordinal }
  local: { path: /var/lib/$name }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [$node] }] }] } }
END
  done
}

# All nodes see this directory, as they would a network file system.
create_backup_claim() {
  install -d -o 65532 backups
  kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: backups }
spec: { capacity: { storage: 1Gi }, accessModes: [ReadWriteMany], hostPath: { path: $WORK/backups } }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: backups }
spec: { accessModes: [ReadWriteMany], resources: { requests: { storage: 1Gi } } }
END
}

# create_certificate RELEASE: with the names that the chart asks of cert-manager.
create_certificate() {
  local new_key=(-config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
  local names=DNS:localhost
  local name
  for name in {"$1","*.$1-peers"}.default.svc{,.cluster.local}; do names+=,DNS:$name; done

  mkdir "$1-tls"
  openssl req -x509 "${new_key[@]}" -subj /CN=ca -addext basicConstraints=CA:TRUE -keyout "$1-ca.key" -out "$1-tls/ca.crt"
  openssl req -x509 "${new_key[@]}" -subj "/CN=$1" -addext "subjectAltName=$names" -CA "$1-tls/ca.crt" -CAkey "$1-ca.key" \
    -keyout "$1-tls/tls.key" -out "$1-tls/tls.crt"
  kubectl create secret generic "$1-tls" --from-file "$1-tls"
}

# The nodes are too small for the default requests.
lab_values() {
  echo "image: { repository: $REGISTRY/quorate, tag: $QUORATE_VERSION, pullPolicy: Never }"
  echo "resources: { requests: { cpu: 10m, memory: 64Mi } }"
}

# ctl POD ARGUMENT...
ctl() {
  kubectl exec "$1" -- quorate ctl --command-timeout 60s "${@:2}"
}

as_root() {
  ctl "$1" --user root:secret "${@:2}"
}

await_rollout() {
  kubectl rollout status "$1" --timeout="${PATIENCE}s"
}

# ---- Restarts under writes

# write_until_stopped URL TLS_FLAG...: prints each acknowledged key. Each put has a new connection, and curl never retries.
write_until_stopped() {
  local count=0
  local body
  until [ -e "$STEP.stop" ]; do
    count=$((count + 1))
    body="{\"key\": \"$(printf %s "$STEP/$count" | base64)\"}"
    if on 1 curl -sSf -m 30 "${@:2}" "$1/v3/kv/put" -d "$body" >/dev/null; then
      echo "$STEP/$count"
    else
      echo "$(date +%T) $STEP/$count" >>"$STEP.failed"
    fi
    sleep 0.2
  done
}

member_uids() {
  kubectl get pod "$1"-{0,1,2} -o custom-columns=:metadata.uid --no-headers
}

# under_writes RELEASE COMMAND...: the command replaces every pod, and no request through the Service fails.
under_writes() {
  local release=$1
  local url=http://$release.default.svc.cluster.local:2379
  local tls=()
  local writer
  if [ -d "$release-tls" ]; then
    url=${url/http/https}
    tls=(--cacert "$WORK/$release-tls/ca.crt" --cert "$WORK/$release-tls/tls.crt" --key "$WORK/$release-tls/tls.key")
  fi
  local etcdctl=("$ETCD_BIN/etcdctl" --endpoints "$url" --dial-timeout 30s "${tls[@]}")

  eventually on 1 "${etcdctl[@]}" endpoint health
  member_uids "$release" >"$STEP.uids"

  # The watch stands for the clients that keep their connection. It ends if the cluster has no leader.
  on 1 "${etcdctl[@]}" watch --prefix "$STEP/" --rev 1 >"$STEP.watched" || echo "$(date +%T) the watch" >>"$STEP.failed" &
  write_until_stopped "$url" "${tls[@]}" >"$STEP.acknowledged" &
  writer=$!

  "${@:2}"
  touch "$STEP.stop"
  wait $writer

  if member_uids "$release" | grep -Ff "$STEP.uids"; then fail "a pod was not replaced"; fi
  [ ! -e "$STEP.failed" ] || fail "these requests failed: $(cat "$STEP.failed")"

  on 1 "${etcdctl[@]}" get --prefix "$STEP/" --keys-only >"$STEP.present"
  all_present "$STEP.acknowledged" "$STEP.present"
  eventually all_present "$STEP.acknowledged" "$STEP.watched"
}

step_install() {
  create_volumes store 0 1 2
  create_backup_claim
  cat >values.yaml <<END
$(lab_values)
backup: { enabled: true, claim: backups, location: store }
END
  manual deploy/helm.md Install 1 | follow
  copy_client_certificate

  local url=https://store.default.svc.cluster.local
  local anonymous=(on 1 curl -sSf -m 30 --cacert "$WORK/store-tls/ca.crt")
  local client=("${anonymous[@]}" --cert "$WORK/store-tls/tls.crt" --key "$WORK/store-tls/tls.key")
  eventually "${client[@]}" $url:2379/v3/kv/put -d '{"key": "YQ=="}'
  prints '^quorate_server_is_current 1' "${client[@]}" $url:2381/metrics

  refused 'certificate required|reset by peer' "${anonymous[@]}" $url:2379/v3/kv/put -d '{"key": "YQ=="}'
  refused 'certificate required|reset by peer' "${anonymous[@]}" $url:2381/metrics
  refused 'connect to server' "${anonymous[@]}" "http://$(pod_address store-0):2382/metrics"
  refused 'unknown ca|reset by peer' "${client[@]}" --insecure "https://$(pod_address store-0):2380/version"
}

copy_client_certificate() {
  mkdir -p store-tls
  manual deploy/helm.md Install 2 | (cd store-tls && follow)
}

pod_address() {
  kubectl get pod "$1" -o 'jsonpath={.status.podIP}'
}

# has_moved POD OLD_ADDRESS
has_moved() {
  local address
  address=$(pod_address "$1")
  [ -n "$address" ] && [ "$address" != "$2" ]
}

# Also checks that the rollout meets cached DNS answers. Each name is looked up only after its pod has moved, because an earlier
# lookup would let the cached answer expire earlier.
restart_store() {
  local -A old_addresses
  local stale=0
  local pod address answer
  for pod in store-{0,1,2}; do old_addresses[$pod]=$(pod_address "$pod"); done

  helm upgrade store $CHART_PATH -f values.yaml
  for pod in store-{2,1,0}; do
    eventually has_moved "$pod" "${old_addresses[$pod]}"
    address=$(pod_address "$pod")

    # Without a cache, DNS would have the new address by then.
    sleep 3
    answer=$(on 1 getent ahostsv4 "$pod.store-peers.default.svc.cluster.local" | awk 'NR == 1 { print $1 }' || true)
    echo "$pod has moved from ${old_addresses[$pod]} to $address, and DNS answers ${answer:-nothing}"
    [ "$answer" = "$address" ] || stale=$((stale + 1))
  done

  await_rollout statefulset/store
  [ $stale -gt 0 ] || fail "no DNS answer was outdated, so the rollout has not met a cache"
}

step_rollout() {
  echo "autoCompactionRetention: 2h" >>values.yaml
  under_writes store restart_store
}

# upgrade_plain HELM_ARGUMENT...
upgrade_plain() {
  helm "$@"
  await_rollout statefulset/plain
}

# Clients without certificates keep working through an upgrade with the old values, and through a rollback.
step_upgrade() {
  local previous=()
  if [ -d previous-image ]; then previous=(--set image.tag=previous); fi

  create_volumes plain 0 1 2
  lab_values >plain.yaml
  helm install plain ./previous-chart -f plain.yaml "${previous[@]}"
  await_rollout statefulset/plain
  ctl plain-0 put precious data

  under_writes plain upgrade_plain upgrade plain $CHART_PATH -f plain.yaml
  STEP=rollback under_writes plain upgrade_plain rollback plain 1
  STEP=reuse under_writes plain upgrade_plain upgrade plain $CHART_PATH --reuse-values --set image.tag="$QUORATE_VERSION"
  prints '^data$' ctl plain-0 get precious
}

evict() {
  kubectl create --raw "/api/v1/namespaces/default/pods/$1/eviction" -f - <<END
{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "$1"}}
END
}

is_replaced() {
  ! member_uids plain | grep -Ff evictions.uids
}

# Evicts each pod as soon as the disruption budget allows, as drains of all nodes would.
evict_all() {
  local pod
  for pod in plain-{0,1,2}; do eventually evict "$pod"; done
  eventually is_replaced
  eventually kubectl exec plain-2 -- quorate ctl endpoint health --cluster
}

step_evictions() {
  # A real drain would also cordon the node for the other release.
  prints plain-0 kubectl drain n1 --dry-run=client --pod-selector app.kubernetes.io/instance=plain

  under_writes plain evict_all
  helm uninstall plain
}

# ---- Backups and recovery

# Runs the manual's commands on standard input with a password.
follow_as_root() {
  sed "s|quorate ctl|& --user root:secret --command-timeout 60s|; s|NAMESPACE|default|" | follow
}

# follow_for_copy HEADING N: the manual's commands for `store`, applied to `copy`.
follow_for_copy() {
  manual deploy/helm.md "$1" "$2" | sed 's/\bstore\b/copy/g; s/values.yaml/copy.yaml/' | follow_as_root
}

# has_data POD VALUE: the pod serves all keyspaces of step_backup, and asks for a password.
has_data() {
  prints "^$2\$" as_root "$1" get precious
  eventually prints '^ready$' ctl "$1" --keyspace team get plan
  eventually prints '^12$' ctl "$1" --keyspace shop get stock
  refused 'permission denied' ctl "$1" get precious
}

step_backup() {
  ctl store-0 put precious "backed up"
  ctl store-0 keyspace create team
  ctl store-0 --keyspace team put plan ready
  ctl store-0 keyspace create shop --replicas=1
  ctl store-0 --keyspace shop put stock 12

  ctl store-0 user add root:secret
  ctl store-0 user grant-role root root
  ctl store-0 auth enable

  kubectl create secret generic backup --from-literal ETCDCTL_USER=root:secret
  sed -i 's/location: store/&, secret: backup/' values.yaml
  helm upgrade store $CHART_PATH -f values.yaml
  manual deploy/helm.md "Back up" 1 | follow

  manual deploy/helm.md "Back up" 2 | follow_as_root
  prints shop quorate utl snapshot status backup.db --keyspaces
  prints '^600$' stat -c %a backup.db

  # Without the password, the snapshot fails, and the earlier file must stay.
  if manual deploy/helm.md "Back up" 2 | follow; then fail "a snapshot was saved without a password"; fi
  prints shop quorate utl snapshot status backup.db --keyspaces

  as_root store-0 snapshot save /tmp/copied.db
  kubectl cp store-0:/tmp/copied.db copied.db
  prints shop quorate utl snapshot status copied.db --keyspaces
}

step_restore() {
  local time lost_revision pod
  time=$(date -u +%FT%T.%3NZ)
  lost_revision=$(as_root store-0 put precious "too late" -w json | grep -oP '"revision":\K[0-9]+')
  eventually quorate utl backup verify backups/store --to-time "$time"

  create_volumes copy 0 1 2
  create_certificate copy
  # This release has no rollout, so it need not wait.
  cat >copy.yaml <<END
$(lab_values)
tls: { enabled: true }
backup: { enabled: true, claim: backups, location: copy, secret: backup }
rollout: { minReadySeconds: 0, stopDelaySeconds: 0 }
END

  local install=(helm install copy "$CHART_PATH" -f copy.yaml --set restore.enabled=true --set restore.location=store)
  refused 'store-backup still writes' "${install[@]}" --set restore.claim=backups
  refused 'cannot be mounted on several nodes' "${install[@]}" --set restore.claim=data-store-0

  manual deploy/helm.md "Restore into a new release" 1 | sed "s/TIME/$time/" | follow
  helm uninstall store
  manual deploy/helm.md "Restore into a new release" 2 | follow

  for pod in copy-{0,1,2}; do has_data "$pod" "backed up"; done
  refused compacted as_root copy-0 get precious --rev "$lost_revision"
  if [ -e rollout.acknowledged ]; then
    as_root copy-0 get --prefix rollout/ --keys-only >copy.present
    all_present rollout.acknowledged copy.present
  fi

  # The next steps lose the other pods' volumes.
  as_root copy-0 keyspace place shop --members=copy-0
}

# lose_volumes ORDINAL...: the pods come back empty, and are refused.
lose_volumes() {
  local pod
  local pods=("${@/#/copy-}")
  create_volumes copy "$@"
  kubectl delete pvc "${pods[@]/#/data-}" --wait=false
  kubectl delete pod "${pods[@]}" --wait=false

  for pod in "${pods[@]}"; do
    eventually prints 'exitCode: 78' kubectl get pod "$pod" -o yaml
  done
}

step_lost_volume() {
  as_root copy-0 put precious "newer than the backup"
  lose_volumes 2

  create_volumes copy 2
  follow_for_copy "Replace a pod that lost its volume" 1
  has_data copy-2 "newer than the backup"
}

step_lost_majority() {
  local heading="Recover from the loss of a majority"
  local pod
  as_root copy-0 put precious "from the survivor"
  lose_volumes 1 2

  follow_for_copy "$heading" 1
  eventually prints "holds a member's data" kubectl logs copy-0
  refused 'the restore has not finished' helm upgrade copy $CHART_PATH -f copy.yaml

  follow_for_copy "$heading" 2
  follow_for_copy "$heading" 3
  follow_for_copy "$heading" 4

  for pod in copy-{0,1,2}; do has_data "$pod" "from the survivor"; done
  as_root copy-1 put precious "after the recovery"
  await_rollout deployment/copy-backup
}

# from_node_as_root CERTIFICATE_DIRECTORY ARGUMENT...: a client of `store` outside its pods.
from_node_as_root() {
  on 1 quorate ctl --endpoints https://store.default.svc.cluster.local:2379 --cacert "$WORK/store-tls/ca.crt" \
    --cert "$WORK/$1/tls.crt" --key "$WORK/$1/tls.key" --user root:secret --dial-timeout 10s --command-timeout 10s "${@:2}"
}

# The step `restore` has uninstalled `store`. Its volumes and its clients' certificates work again, until the CAs are replaced.
step_reinstall() {
  helm uninstall copy
  echo "rollout: { minReadySeconds: 0, stopDelaySeconds: 0 }" >>values.yaml
  manual deploy/helm.md Install 1 | follow
  eventually prints '^too late$' from_node_as_root store-tls get precious

  mv store-tls leaked-tls
  manual deploy/helm.md "Replace the CAs" 1 | follow
  copy_client_certificate
  eventually prints '^too late$' from_node_as_root store-tls get precious
  refused 'unknown certificate authority|connection was closed|reset by peer' from_node_as_root leaked-tls get precious
}

step_lost_volumes() {
  local heading="Recover from the loss of all volumes"
  local time history pod
  as_root store-0 put precious "before the loss"
  time=$(date -u +%FT%T.%3NZ)
  eventually quorate utl backup verify backups/store --to-time "$time"
  history=$(basename backups/store/*-*/)

  create_volumes store 0 1 2
  kubectl delete pvc data-store-{0,1,2} --wait=false
  kubectl delete pod store-{0,1,2} --wait=false
  eventually ctl store-0 put precious "in the empty cluster"

  manual deploy/helm.md "$heading" 1 | follow
  manual deploy/helm.md "$heading" 2 | sed "s/HISTORY/$history/; s/TIME/$time/" | follow
  manual deploy/helm.md "Recover from the loss of a majority" 4 | follow

  for pod in store-{0,1,2}; do has_data "$pod" "before the loss"; done
  prints before- kubectl exec store-0 -- ls /data
}
