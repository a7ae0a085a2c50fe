# shellcheck shell=bash
# What the chart decides from the state of the cluster: which certificates a release has after an installation, an upgrade or a
# rollback. These releases get no volumes, so their pods never start, and the step needs only `kubeadm`.

# access RELEASE: prints all that the members and their clients depend on to reach each other.
access() {
  kubectl get statefulset "$1" -o yaml | grep -E -- '--(initial-|listen-|.*cert|.*ca-file)|secretName' | sort
  kubectl get secrets -l "app.kubernetes.io/instance=$1" -o 'jsonpath={.items[*].data}' | sha256sum
}

# keeps_access RELEASE HELM_ARGUMENT...
keeps_access() {
  local before
  before=$(access "$1")
  helm "${@:2}" >/dev/null
  diff <(echo "$before") <(access "$1") || fail "helm ${*:2} changed the lines above"
}

# secret_file SECRET FILE
secret_file() {
  kubectl get secret "$1" -o go-template="{{ index .data \"$2\" | base64decode }}"
}

# is_signed_by SECRET CA_SECRET
is_signed_by() {
  openssl verify -CAfile <(secret_file "$2" tls.crt) <(secret_file "$1" tls.crt)
}

# uninstall_keeping_claims RELEASE LAST_ORDINAL
uninstall_keeping_claims() {
  eventually kubectl get pvc "data-$1-$2"
  helm uninstall "$1"
}

# check_previous_release RELEASE SCHEME HELM_ARGUMENT...
check_previous_release() {
  helm install "$1" ./previous-chart "${@:3}"
  keeps_access "$1" upgrade "$1" "$CHART_PATH" --reuse-values
  keeps_access "$1" upgrade "$1" "$CHART_PATH" --reset-values "${@:3}"
  keeps_access "$1" upgrade "$1" "$CHART_PATH" --reuse-values
  keeps_access "$1" rollback "$1" 1
  keeps_access "$1" upgrade "$1" "$CHART_PATH" --reset-values "${@:3}"
  prints "listen-client-urls=$2://" helm template "$1" "$CHART_PATH" --dry-run=server "${@:3}"

  uninstall_keeping_claims "$1" 2
  refused 'cannot tell whether its member used TLS' helm install "$1" "$CHART_PATH"
}

check_new_release() {
  helm install new "$CHART_PATH" --set backup.enabled=true,backup.location=s3://bucket/new,nodeSelector.nowhere=true
  prints --client-cert-auth=true access new
  prints --peer-client-cert-auth=true access new
  prints new-client-tls kubectl get deployment new-backup -o yaml
  is_signed_by new-client-tls new-client-ca
  is_signed_by new-peer-tls new-peer-ca
  refused 'verification failed' is_signed_by new-client-tls new-peer-ca
  refused 'verification failed' is_signed_by new-server-tls new-peer-ca

  keeps_access new upgrade new "$CHART_PATH" --reuse-values
  keeps_access new upgrade new "$CHART_PATH" --set tls.enabled=true
  keeps_access new rollback new 1
  keeps_access new upgrade new "$CHART_PATH" --reset-values
  refused 'cannot be changed after installation' helm upgrade new "$CHART_PATH" --set tls.enabled=false
  refused 'cannot be changed after installation' helm upgrade new "$CHART_PATH" --set replicas=5
  refused 'would split its members' helm upgrade new "$CHART_PATH" --set tls.secret=own
}

# Only the resource's definition stands in for the Prometheus Operator.
check_service_monitor() {
  kubectl create -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: servicemonitors.monitoring.coreos.com }
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: { plural: servicemonitors, kind: ServiceMonitor }
  versions: [{ name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }]
END
  eventually kubectl get servicemonitors

  helm upgrade new "$CHART_PATH" --set serviceMonitor.enabled=true
  prints '^https new-metrics-tls$' kubectl get servicemonitor new -o 'jsonpath={.spec.endpoints[0].scheme} {..keySecret.name}'
  is_signed_by new-metrics-tls new-client-ca
}

check_kept_cas() {
  secret_file new-client-ca tls.crt >new-client-ca.crt

  helm upgrade new "$CHART_PATH" --set 'tls.extraNames={kv.example}'
  openssl verify -CAfile new-client-ca.crt -verify_hostname kv.example <(secret_file new-server-tls tls.crt)

  kubectl delete secret new-client-ca
  refused 'new-client-ca is missing' helm upgrade new "$CHART_PATH"
  helm rollback new
  helm upgrade new "$CHART_PATH"

  uninstall_keeping_claims new 2
  refused 'tls.enabled cannot be false' helm install new "$CHART_PATH" --set tls.enabled=false
  helm install new "$CHART_PATH"
  openssl verify -CAfile new-client-ca.crt <(secret_file new-client-tls tls.crt)
  helm uninstall new
}

step_releases() {
  check_new_release
  check_service_monitor
  check_kept_cas

  check_previous_release open http
  helm install open "$CHART_PATH" --set tls.enabled=false
  refused 'cannot be changed after installation' helm upgrade open "$CHART_PATH" --set tls.enabled=true
  helm uninstall open

  check_previous_release own https --set tls.enabled=true
  helm install own "$CHART_PATH" --set tls.enabled=true
  refused 'these values name none' helm upgrade own "$CHART_PATH" --reset-values
  helm uninstall own

  helm install single "$CHART_PATH" --set replicas=1
  uninstall_keeping_claims single 0
  refused 'would start an empty cluster' helm install single "$CHART_PATH"
}
